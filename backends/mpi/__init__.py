"""The MPI backend: ranks are processes, started by dectool or by ``mpiexec``."""

from dectool.backends.mpi.job._launch import run_mpi
from dectool.backends.mpi.job._processes import Processes
from dectool.backends.mpi.job._variables import inside_job

__all__ = ["Processes", "inside_job", "run_mpi"]
