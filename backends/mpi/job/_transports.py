"""Keeps MPI, NCCL and Gloo off the network if all ranks of a job are on one machine.

They have no authentication, and would listen on a network address even if no rank needs it. Each
rank decides, since only the launcher knows where it has placed the ranks.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

from dectool.backends._interfaces import LOOPBACK, find_interface

_COUNTS = (
    ("MPI_LOCALNRANKS", "PMI_SIZE"),
    ("OMPI_COMM_WORLD_LOCAL_SIZE", "OMPI_COMM_WORLD_SIZE"),
    ("LOCAL_WORLD_SIZE", "WORLD_SIZE"),
    ("SLURM_STEP_TASKS_PER_NODE", "PMI_SIZE"),
)
"""The variables with the number of ranks on this machine and in the job, for each launcher.

Slurm comes last, because the other launchers may run inside one of its steps.
"""


def is_on_one_machine() -> bool:
    """Return whether the launcher's variables say that all ranks are on this machine."""
    env = os.environ
    return next((env[here] == env.get(total) for here, total in _COUNTS if here in env), False)


@contextmanager
def confine_transports(*, is_wheel: bool) -> Iterator[None]:
    """Initialize MPI in this block; on one machine, it then opens no port to the network.

    A library for which the user has chosen transports or interfaces keeps that choice.

    Args:
        is_wheel: Whether MPI is the MPICH wheel, which is a job of one rank without PMI or PMIx.
    """
    env = os.environ
    loopback = find_interface(LOOPBACK) or "lo"
    is_alone = is_wheel and not any(name.startswith(("PMI_", "PMIX_")) for name in env)
    if is_on_one_machine():
        # These libraries read their variables later, when the program first uses them.
        env.setdefault("NCCL_SOCKET_IFNAME", loopback)
        env.setdefault("GLOO_SOCKET_IFNAME", loopback)
    # The variable, its value, and the prefix of another by which a user selects interfaces.
    settings = (
        ("UCX_TLS", "^tcp", "UCX_NET_DEVICES"),
        ("FI_TCP_IFACE", loopback, "FI_TCP_IFACE"),
        ("FI_SOCKETS_IFACE", loopback, "FI_SOCKETS_IFACE"),
        # This replaces the line in Debian's configuration file, which excludes the last three.
        ("OMPI_MCA_btl", "^tcp,uct,openib,ofi", "OMPI_MCA_btl_tcp_if_"),
    )
    added = {
        name: value
        for name, value, choice in (settings if is_alone or is_on_one_machine() else ())
        if name not in env and not any(given.startswith(choice) for given in env)
    }
    env.update(added)
    try:
        yield
    finally:
        # A job that this process launches may span machines.
        for name in added:
            del env[name]
