"""Two sites behind one-to-one NAT and firewalls train through an outage, resets and a rejoin.

Each site can reach only the other's public address, on the stated ports, and not its own. The link
is cut for three timeouts within a round of DiLoCo, the firewalls then reset the open connections,
and a worker is killed. Needs root and ``nft``, and takes a minute.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks._harness.emulated_hosts import Lab, why_no_lab
from benchmarks._harness.tables import Row, compare, main
from benchmarks.elastic._sites import EVERY, WIDE, Sites, launch, open_sites, train

PUBLIC, TIMEOUT, ROUNDS = ("198.51.100.1", "203.0.113.1"), 2.0, 12

RULES = """
table ip cloud {{
  chain public {{ type filter hook prerouting priority -200; iif eth0 ip daddr != {public} ct state new drop; }}
  chain inward {{ type nat hook prerouting priority -100; ip daddr {public} dnat to {private}; }}
  chain outward {{ type nat hook postrouting priority 100; oif eth0 snat to {public}; }}
  chain group {{ type filter hook input priority 0; policy drop;
    iif lo accept; ct state established accept; tcp dport {first}-29404 accept; }}
  chain names {{ type filter hook output priority 0; udp dport 53 reject; }}
}}
"""  # noqa: E501
"""The lab has no name server, for which PyTorch's store would wait at each start of a worker."""

RESET = """
table ip amnesia {
  chain input { type filter hook input priority -1;
    iif eth0 tcp flags & syn == syn ct mark set 1 accept;
    iif eth0 ct mark 0 tcp sport != 29400 reject with tcp reset; }
}
"""
"""Resets the connections that were opened before it, as a NAT would that has lost its table."""


def inside(lab: Lab, host: int, *command: str, text: str | None = None) -> None:
    subprocess.run(
        ["ip", "netns", "exec", lab.names[host], *command], input=text, text=True, check=True
    )


def pace(comm: Any, step: int) -> None:
    """Sleep, and stay in the middle of a round while the file "hold" exists."""
    time.sleep(0.25)
    while step % EVERY == 2 and Path(os.environ["TMPDIR"], "hold").exists():
        Path(os.environ["TMPDIR"], f"held {comm.rank}").touch()
        time.sleep(0.05)


def disturb(sites: Sites, lab: Lab) -> list[Row]:
    def list_pids() -> set[int]:
        return {entry.pid for rank in range(4) for entry in sites.read("DiLoCo", rank)}

    def await_step(step: int) -> None:
        ranks = range(4)
        sites.wait(
            lambda: all(any(e.step >= step for e in sites.read("DiLoCo", r)) for r in ranks),
            f"step {step}",
            90.0,
        )

    await_step(EVERY - 1)
    (hold := sites.folder / "hold").touch()
    sites.wait(lambda: len([*sites.folder.glob("held *")]) == 4, "the middle of a round", 60.0)
    lab.cut(1, True)
    time.sleep(3 * TIMEOUT)
    lab.cut(1, False)
    hold.unlink()
    await_step(4 * EVERY)
    after_outage = len(list_pids()) - 4
    inside(lab, 1, "nft", "-f", "-", text=RESET)
    await_step(6 * EVERY)
    after_reset = len(list_pids()) - 4
    os.kill(sites.read("DiLoCo", 3)[-1].pid, signal.SIGKILL)
    await_step(ROUNDS * EVERY - 1)
    last = {sites.read("DiLoCo", rank)[-1].checksum for rank in range(4)}
    return [
        compare("workers restarted after the outage", after_outage, at_most=0),
        compare("after the resets", after_reset, at_most=0),
        compare("after the kill", len(list_pids()) - 4, at_least=1, at_most=1),
        compare("different models after the last round", len(last), at_most=1),
    ]


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Run the two sites."""
    if reason := why_no_lab() or (not shutil.which("nft") and "nft is not installed"):
        return [], [f"Nothing was measured: {reason}"]
    with open_sites(lab := Lab(2, rate=125e6)) as sites:
        runs = {"DiLoCo": (train, "DiLoCo", ROUNDS * EVERY, sites.folder, pace, 0, 0, WIDE)}
        for host, (public, private) in enumerate(zip(PUBLIC, lab.addresses, strict=True)):
            inside(lab, host, "ip", "route", "add", "default", "via", lab.addresses[1 - host])
            rules = RULES.format(public=public, private=private, first=29400 + host)
            inside(lab, host, "nft", "-f", "-", text=rules)
            options = {
                "address": public,
                "ports": range(29401, 29405),
                "collective_timeout": TIMEOUT,
            }
            options["gossip_timeout"] = TIMEOUT / 4
            slots, join = [2 * host, 2 * host + 1], f"{PUBLIC[0]}:29400"
            sites.start(host, launch, sites.folder, slots, 4, runs, join, options)
        return disturb(sites, lab), []


if __name__ == "__main__":
    main("Two clouds", measure, unit="numbers")
