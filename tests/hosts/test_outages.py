"""Elastic sites on two hosts, with TLS: an outage, and an address that leads nowhere."""

from __future__ import annotations

import json
import time

import numpy as np
import pytest

import dectool
from benchmarks._harness.emulated_hosts import Lab
from benchmarks.elastic._sites import launch, open_sites
from dectool.backends.elastic._launcher import Launcher
from dectool.errors import BackendError

pytestmark = [pytest.mark.slow, pytest.mark.timed, pytest.mark.usefixtures("rights")]

NOWHERE = "203.0.113.9"
TIMEOUTS = {"gossip_timeout": 0.5, "collective_timeout": 2.0, "max_restarts": 0}


def two_rounds(comm, folder):
    x = np.full(1 << 20, comm.rank + 1.0)
    first = comm.allreduce(x, "sum")
    (folder / f"idle {comm.rank}").touch()
    while not (folder / "go").exists():
        time.sleep(0.02)
    return np.unique([first, comm.allreduce(x, "sum")]).tolist()


def start(sites, *options):
    runs, join = {"run": (two_rounds, sites.folder)}, f"{sites.lab.addresses[0]}:29400"
    for rank, more in enumerate(options):
        sites.start(rank, launch, sites.folder, [rank], 2, runs, join, TIMEOUTS | more)


def test_an_outage_between_two_rounds_evicts_nobody():
    with open_sites(Lab(2)) as sites:
        start(sites, *[{"ports": range(29401, 29403)}] * 2)
        sites.wait(lambda: len([*sites.folder.glob("idle *")]) == 2, "the first round", 60.0)
        sites.lab.cut(1, True)
        time.sleep(2 * TIMEOUTS["collective_timeout"])
        sites.lab.cut(1, False)
        (sites.folder / "go").touch()
        sites.wait(lambda: len([*sites.folder.glob("*.json")]) == 2, "both results", 60.0)
        assert [json.loads(one.read_text()) for one in sites.folder.glob("*.json")] == [[3.0]] * 2


@pytest.mark.parametrize("first", [0, 1])
def test_a_site_whose_address_leads_nowhere_is_told_so(first, monkeypatch):
    def start_late(launcher, rank, start=Launcher._start):
        time.sleep(0.0 if rank == first else 5.0)
        start(launcher, rank)

    monkeypatch.setattr(Launcher, "_start", start_late)

    def join(sites):
        backend = dectool.Elastic(
            f"{sites.lab.addresses[0]}:29400/run", [1], address=NOWHERE, **TIMEOUTS
        )
        with pytest.raises(BackendError, match=f"rank 0 .* cannot connect to rank 1 at {NOWHERE}:"):
            dectool.run(two_rounds, 2, backend=backend, args=(sites.folder,), missing="self")

    with open_sites(Lab(2)) as sites:
        start(sites, {})
        sites.start(1, join, sites)
        sites.processes[1].join(60.0)
        assert sites.processes[1].exitcode == 0, sites.read_output()
