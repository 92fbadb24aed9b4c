"""The program that the ranks run, and the paths on which a step runs for all of them.

On real processes:

- ``_placement`` decides when the recorder gets the records, and ``arguments/_shards`` which process
  evaluates which shard.
- ``_process_report`` takes a rank's records while its clock stands still, and ``_timed_report``
  those of given times, whenever the rank waits, polls or sleeps.
- ``backends/mpi/messages/_records`` moves them in blocks, and then restores each rank's lead, so
  the recorded time still includes the waits for stragglers.
- ``_signals`` leads the ranks to a common step after a signal, and saves it.
- ``_tasks`` compares what the tasks of ``mpiexec`` or ``srun`` have built. ``studies/_in_job``
  finds out whether they share a study.
"""

__all__: list[str] = []
