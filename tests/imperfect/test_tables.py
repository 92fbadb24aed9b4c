"""Tables as people have them give the network that they mean, or an error."""

from __future__ import annotations

import networkx as nx
import numpy as np
import pandas as pd
import pytest

from dectool import topology
from dectool.errors import AdviceWarning, ArgumentError

CITIES = ["rome", "oslo", "bern", "riga"]
GRAPH = topology.from_graph(nx.cycle_graph(CITIES))
LABELS = [*GRAPH.labels]
DELAYS = np.arange(16).reshape(4, 4)
AWAKE = np.array([[1, 0, 1, 1], [1, 1, 1, 0]])


def name_network(graph=GRAPH, **tables):
    """Return the name, which has a checksum of each table."""
    return topology.imperfect(graph, receive="newest", **tables).name


def test_pandas_objects_are_matched_by_their_labels():
    frame = pd.DataFrame(DELAYS, LABELS, LABELS).iloc[[2, 0, 3, 1], ::-1]
    assert (
        name_network(delay=frame) == name_network(delay=DELAYS) != name_network(delay=frame.values)
    )
    chances = np.array([0.1, 0.2, 0.3, 0.4])
    assert name_network(active=pd.Series(chances, LABELS)[::-1]) == name_network(active=chances)
    by_step = pd.DataFrame(AWAKE, columns=LABELS).iloc[:, ::-1]
    assert name_network(active=by_step) == name_network(active=AWAKE)
    assert name_network(delay=pd.DataFrame(DELAYS)) == name_network(delay=DELAYS)


def test_other_labels_and_ambiguous_keys_are_refused():
    with pytest.raises(ArgumentError, match="has the labels a, b, c"):
        name_network(delay=pd.DataFrame(DELAYS, [*"abcd"], [*"abcd"]))
    with pytest.raises(ArgumentError, match="ranks or the labels"):
        name_network(nx.cycle_graph([1, 2, 3, 4]), delay={(1, 2): 3})


def test_a_transposed_table_is_refused():
    adjacency = np.roll(np.eye(4), 1, 1)
    with pytest.raises(ArgumentError, match="pass the transpose"):
        name_network(adjacency, delay=3 * adjacency)
    assert "delay=table" in name_network(adjacency, delay=3 * adjacency.T)


def test_a_dead_link_would_freeze_its_first_message():
    with pytest.warns(AdviceWarning, match="use the first one forever"):
        name_network(topology.ring(4), loss={(0, 1): 1})
    topology.imperfect(topology.ring(4), receive="self", loss={(0, 1): 1})
