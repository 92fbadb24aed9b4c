"""The range of a plan reflects how much is known about its cluster."""

from types import SimpleNamespace

import pytest

pytest.importorskip("torch", reason="needs the extra torch")

import torch

import dectool
from dectool import optim, sim
from dectool.planning import _uncertainty

TIMES = {8: "50us", "1GB": "60ms"}


def get_factors(fabric):
    return _uncertainty.get_network_errors(SimpleNamespace(fabric=fabric))[:2]


def test_the_range_widens_with_the_distance_from_the_nearest_measurement():
    measured = [sim.CollectiveTimes("allreduce", TIMES, nodes=n, ranks_per_node=2) for n in (4, 8)]
    cluster = sim.Fabric(4, 2, nic="100Gbps", collectives=measured)
    for nodes, ranks, doublings in ((4, 2, 0), (8, 2, 0), (2, 2, 1), (8, 1, 1), (32, 4, 3)):
        expected = (0.95 ** (1 + doublings), 1.15 ** (1 + doublings))
        shaped = cluster.replace(nodes=nodes, ranks_per_node=ranks)
        assert get_factors(shaped) == pytest.approx(expected, abs=0.005)
    assert get_factors(cluster.replace(nodes=256, ranks_per_node=1)) == (0.74, 2.31)
    for unmeasured in ({"nodes": 1}, {"sites": ["a", "b"], "uplink": "1Gbps"}):
        assert get_factors(cluster.replace(**unmeasured)) == _uncertainty.NOMINAL[:2]


def test_the_links_of_the_cloud_preset_are_good_to_a_factor_of_two(tmp_path):
    cloud = sim.Fabric.preset("cloud-regions", sites=["Ohio", "Tokyo"])
    assert get_factors(sim.Fabric.load(cloud.save(tmp_path / "cloud.toml"))) == (0.5, 2)
    assert get_factors(cloud.replace(wan="1Gbps")) == _uncertainty.NOMINAL[:2]


@pytest.mark.parametrize(("ranks", "expected"), [(1, (0.97, 1.05)), (2, (0.8, 1.35))])
def test_only_a_step_on_a_full_node_narrows_the_range(ranks, expected):
    model = torch.nn.Linear(2, 2, device="meta")
    network = sim.Fabric(2, ranks, nic="100Gbps")
    plan = dectool.plan(model, network=network, step_time=1, candidates=[optim.AllReduce()])
    assert plan[0].step_range == pytest.approx(expected, rel=1e-6)
