"""Launching, supervising and terminating the processes of an MPI job, and sending them work."""
