"""Command that runs another one on a host of an ``emulated_hosts.Lab``, called like ``ssh``."""

from __future__ import annotations

import os
import sys

_WITH_VALUE = ("-F", "-i", "-l", "-o", "-p")


def main(network: str, names: str, table: str, hidden: str, *words: str) -> None:
    """Replace this process by a command on a host.

    Args:
        network: Prefix of the hosts' addresses, which end in a number.
        names: Prefix of the names of their namespaces.
        table: The file that the command sees as ``/etc/hosts``.
        hidden: "address=folder" for a folder to hide on that host, or empty.
        words: Options, an address, and the command.
    """
    left = list(words)
    while left[0].startswith("-"):
        del left[: 2 if left[0] in _WITH_VALUE else 1]
    address, *command = left
    if not address.startswith(network):
        sys.exit(f"cannot resolve hostname {address}")
    name = names + address.removeprefix(network)
    where, _, folder = hidden.partition("=")
    hide = f"mount -t tmpfs none {folder} && " if where == address else ""
    # As ssh does: sockets on which mpiexec listens must not stay open in its helpers.
    os.closerange(3, 1024)
    setup = ["ip", "netns", "exec", name, "unshare", "--uts", "sh", "-c"]
    script = f'{hide}mount --bind {table} /etc/hosts && hostname "$0" && cd / && exec sh -c "$*"'
    os.execvp(setup[0], [*setup, script, name, *command])


if __name__ == "__main__":
    main(*sys.argv[1:])
