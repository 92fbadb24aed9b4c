"""Published results that the planner predicts; ``benchmarks.published`` has all of them."""

from __future__ import annotations

import pytest

pytest.importorskip("torch", reason="needs the extra torch")

from benchmarks.published import _measurements as published, _slow_links, reproductions


def test_orderings_count_clear_differences_and_ties():
    curves = [
        reproductions.Curve("", "a", "predicted", (1, 2, 3, 4), (1, 1, 1, 1), (1, 1, 1, 1)),
        reproductions.Curve("", "b", "predicted", (1, 2, 3, 4), (2, 2, 2, 1.05), (3, 1, 0.5, 0.5)),
    ]
    assert reproductions.orderings(curves) == (3, ["a = b at 2", "a / b at 3"])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Decentralized", "LowPrecisionDecentralized"])
def test_bagua_at_one_gigabit_with_the_efficiency_of_its_baseline(name):
    network = reproductions.Tcp(0.94, 22.3e9 / 8, 1.65e6).cluster(1)
    strategy, seconds = reproductions.BAGUA[name], reproductions.BERT_STEP
    epoch = published.SQUAD_STEPS * reproductions.step_time(
        "bert-large", network, seconds, strategy
    )
    assert epoch == pytest.approx(published.BAGUA_BANDWIDTH[name][0], rel=0.25)


@pytest.mark.slow
def test_streaming_diloco_at_half_utilization():
    name = "4 bits, overlap of one step"
    found = reproductions.needed(reproductions.STREAMING[name], 0.5)
    assert found == pytest.approx(published.STREAMING[name][0], rel=0.2)


@pytest.mark.slow
def test_open_diloco_is_planned_as_a_ring_at_the_rate_of_one_connection():
    (point,) = _slow_links.open_diloco()
    seconds = 1.5 * 2.2e9 * 8 / 127e6 + 6 * 0.05
    assert point[2:] == pytest.approx((seconds, 0.9 * seconds, 1.45 * seconds), rel=2e-3)
    assert "1 of 2 in range" in _slow_links.summarize([point, point._replace(published=100)])
