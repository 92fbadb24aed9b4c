import pytest

from dectool import sim

pytest.importorskip("torch")
from dectool.planning._shortlist import shortlist

SHAPES = [(256, 784), (256,), (10, 256), (10,)]


def choose(bandwidth, steps):
    network = sim.AlphaBeta(1e-6, bandwidth)
    return shortlist(SHAPES, 814_120, network, 4, step_time=1e-3, steps=steps)


def test_a_slow_network_gets_one_strategy_of_each_kind_that_fits_into_the_run():
    compressed = ["ddp:compressor=minmax8", "powersgd:4"]
    assert choose(1e7, 70) == [*compressed, "awc@one_peer_exponential", "localsgd:7"]
    assert choose(1e7, 3000)[-1] == "diloco:30"  # its outer momentum has 100 rounds
    assert choose(1e7, 19)[-1] == "awc@one_peer_exponential"


def test_a_fast_network_gets_none():
    assert choose(1e12, 3000) == []
