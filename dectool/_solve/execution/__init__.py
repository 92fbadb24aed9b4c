"""The program that the ranks run (``_program``), and the choice of a step's path (``_execute``).

The docstring of ``_vectorizer`` describes the paths. On "stacked", ``_execute`` calls its
``try_plans``, and then ``fall_back`` tries lockstep and "per rank". During an attempt, the step's
arrays are read-only, and ``_rollback`` restores its other data if the run starts over. With a
device, the first attempts keep the state there, unless ``_device_support`` declines the code. If
they stop, the same paths follow with the state on the host, or with ``offload=False`` an error.

Other backends run "per rank", with one exception. The paths "vectorized", "batched" and "indexed"
also serve a ``channel`` (``sim/stacked/_altered``) and randomly lost messages
(``sim/stacked/_lossy``), the latter even on "sim". ``arguments/_message_loss`` decides which faults
qualify, and requires ``missing="self"``. ``run_like_sim`` has the conditions on the code, such as
having no side effects.

``topology.imperfect`` is written once, above the backends: during a step, ``_imperfect`` replaces
the communicator's operations with those of ``communicator/imperfect``. Such runs use neither branch
splitting, lockstep nor joint runs.

On real processes:

- ``_placement`` decides when the recorder gets the records, and ``arguments/_shards`` which process
  evaluates which shard.
- ``_process_report`` takes a rank's records while its clock stands still, and ``_timed_report``
  those of given times, whenever the rank waits, polls or sleeps.
- ``backends/mpi/messages/_records`` moves them in blocks, and then restores each rank's lead, so
  the recorded time still includes the waits for stragglers.
- ``_signals`` leads the ranks to a common step after a signal, and saves it.
- ``_tasks`` compares what the tasks of ``mpiexec`` or ``srun`` have built.
  ``_studies/_launcher_tasks`` finds out whether they share a study.
"""
