"""The first site of an elastic run, on a host that cannot reach its own public address."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import dectool

site = dectool.Elastic("203.0.113.4:29400", address="203.0.113.4", store_timeout=30)
print(dectool.run(lambda comm: comm.allreduce(1, "sum"), 2, backend=site).values)
"""


def test_a_site_behind_nat_hosts_the_store(lab):
    inside = ["ip", "netns", "exec", lab.names[0]]
    route = ["203.0.113.4", "via", lab.addresses[1]]  # which forwards nothing
    subprocess.run([*inside, "ip", "route", "add", *route], check=True)
    try:
        env = {**os.environ, "DECTOOL_TOKEN": "0123456789abcdef"}
        command = [*inside, sys.executable, "-c", PROGRAM]
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    finally:
        subprocess.run([*inside, "ip", "route", "del", *route], check=True)
    assert done.stdout == "[2, 2]\n", done.stderr
