"""Several traces on one time axis, and link utilization."""

from __future__ import annotations

import numpy as np
import pytest

import dectool
from dectool import plotting, sim
from dectool.errors import ArgumentError, ArgumentTypeError

Figure = pytest.importorskip("matplotlib.figure").Figure


def incast(rate):
    def program(comm):
        comm.exchange({0: np.zeros(1)} if comm.rank else {}, [] if comm.rank else [1, 2])

    return dectool.run(program, network=sim.Fabric(nodes=3, nic=sim.Link(rate)), trace=True).trace


def test_traces_share_the_time_axis():
    ax = plotting.draw_trace({"fast": incast(16.0), "slow": incast(4.0)}, Figure().subplots())
    bars = [c for c in ax.collections if c.get_label() == "communication"]
    fast, slow = (bar.get_paths()[0].get_extents() for bar in bars)
    assert (fast.width, slow.width) == (1.0, 4.0)
    assert slow.y0 > fast.y1 + 2
    assert [text.get_text() for text in ax.texts] == ["fast", "slow"]


def test_links_are_filled_to_their_utilization():
    ax = incast(8.0).plot_links(Figure().subplots(), top=2)
    full, half = (c.get_paths()[0].get_extents().height for c in ax.collections)
    assert full == pytest.approx(2 * half)
    assert ax.get_yticklabels()[0].get_text() == "node0.nic0.in (100%)"


def test_errors_name_the_missing_argument():
    with pytest.raises(ArgumentTypeError, match="trace=True"):
        plotting.draw_trace({"measured": None})
    with pytest.raises(ArgumentError, match="Fabric"):
        sim.Trace(2).plot_links()
