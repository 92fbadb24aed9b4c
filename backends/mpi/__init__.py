"""The MPI backend: ranks are processes, started by dectool or by ``mpiexec``.

Between hosts, MPI carries the header of every message, which orders and matches it. The processes
of one node run a collective in shared memory, a *rendezvous*, with the same result as its rounds of
messages.
"""

from dectool.backends.mpi.job._launch import run_mpi
from dectool.backends.mpi.job._processes import Processes
from dectool.backends.mpi.job._variables import inside_job

__all__ = ["Processes", "inside_job", "run_mpi"]
