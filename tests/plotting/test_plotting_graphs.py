"""Schedules are drawn step by step, and ranks at their coordinates."""

import itertools
import pickle

import matplotlib as mpl
import networkx as nx
import numpy as np
import pytest
from matplotlib import pyplot
from matplotlib.figure import Figure

from dectool import topology
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.errors import ArgumentError, ArgumentTypeError

mpl.use("Agg")


@pytest.fixture(autouse=True)
def _closed():
    yield
    pyplot.close("all")


def places(axes):
    return np.asarray(axes.collections[-1].get_offsets())


def edges(axes):
    ranks = {tuple(at): rank for rank, at in enumerate(places(axes))}
    segments = [one for lines in axes.collections[:-1] for one in lines.get_segments()]
    return {tuple(sorted(ranks[tuple(end)] for end in segment)) for segment in segments}


@pytest.mark.slow
def test_each_step_has_a_panel_with_the_same_layout():
    schedule = topology.base_k(5, 1)
    panels = schedule.plot_steps().axes
    assert [panel.get_title() for panel in panels] == [f"step {k}" for k in range(5)]
    for k, panel in enumerate(panels):
        assert edges(panel) == set(schedule.at(k).graph.edges)
        np.testing.assert_array_equal(places(panel), places(panels[0]))
    # Takezawa et al., 2023: one rank joins four with the weight 4/5.
    assert "4/5" in [text.get_text() for text in panels[2].texts]


@pytest.mark.slow
def test_a_random_schedule_is_cut_off_and_keeps_the_layout_of_its_graph():
    schedule = topology.random_pair(topology.grid(3, 3))
    assert len(schedule.plot_steps().axes) == 12
    panels = schedule.plot_steps([70, 3], columns=1).axes
    assert edges(panels[0]) == set(schedule.at(70).graph.edges)
    assert panels[0].get_gridspec().get_geometry() == (2, 1)
    np.testing.assert_array_equal(places(panels[1]), places(topology.grid(3, 3).plot()))


@pytest.mark.parametrize("steps", [0, 65, [], [-1], itertools.count(), 2.5, "all"])
def test_invalid_steps(steps):
    with pytest.raises((ArgumentError, ArgumentTypeError), match="steps"):
        topology.base_k(5, 1).plot_steps(steps)


def test_a_geometric_graph_is_drawn_at_its_points():
    graph = pickle.loads(pickle.dumps(topology.geometric(12, 0.5).lazy()))
    at = places(graph.plot(Figure().subplots()))
    near = np.linalg.norm(at[:, None] - at, axis=2) <= 0.5
    np.testing.assert_array_equal(near, graph.to_dense() > 0)
    for schedule in (topology.random_matching(graph), topology.geographic_gossip(12, 0.5)):
        np.testing.assert_array_equal(schedule.positions, at)


def test_a_map_is_projected_and_its_gaps_are_filled():
    graph = nx.path_graph(5)
    for node, (east, north) in enumerate([(0, 59), (20, 60), (40, 61)]):
        graph.add_node(node, Longitude=east, Latitude=north)
    found = topology.from_graph(graph)
    at = places(found.plot(Figure().subplots()))
    np.testing.assert_allclose(at[:3], [[0, 59], [10, 60], [20, 61]])
    assert np.isnan(found.positions[3:]).all()
    assert 0 < np.linalg.norm(at[3] - at[2]) < 2 > np.linalg.norm(at[4] - at[3]) > 0


@pytest.mark.parametrize("attributes", [{"x": 0.0, "y": 0.0}, {"pos": "noun"}, {"x": [1, 2]}])
def test_attributes_that_are_no_coordinates(attributes):
    graph = nx.Graph()
    graph.add_nodes_from(range(3), **attributes)
    nx.add_path(graph, range(3))
    assert topology.from_graph(graph).positions is None


def test_positions_do_not_invalidate_stored_runs():
    graph = topology.geometric(6, 0.9)
    bare = topology.Topology(graph.W, name=graph.name, weights=graph.weights)
    assert fingerprint(graph) == fingerprint(bare)
