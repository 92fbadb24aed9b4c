"""The MPI backend: ranks are processes, started by dectool or by ``mpiexec``.

Between hosts, MPI carries the header of every message, which orders and matches it. The processes
of one node run a collective in shared memory, a *rendezvous*, with the same result as its rounds of
messages.
"""

__all__: list[str] = []
