"""The recorder, which turns the reports of the ranks into a history.

Each rank sends a ``Report`` to one process::

    execution/_reporter --> _recorder --> _records         the table, and the rules that end a run
                               |--------> _history_writer  checkpoints
                               '--------> _monitor         on_record and the bar, in the caller

A report has x and the costs. It has the whole state only if the run may end or be saved there, or
if a metric reads it. On "stacked", most records skip the report, and a metric copies only the
fields that it reads (``_lazy_state``). On "sim", equal arrays in reports exist once
(``execution/_equal_copies``), and a rank that is far ahead waits at its record (``holds_back``).

The recorder outlives a fallback other than that of a spot check, so metrics see each record once.
An exception in the monitor ends the run as a stop rule does, and ``solve`` raises it afterwards.

**Meters.** Which one measures the iterates depends on where they are:

- ``_meter``: in one process, as usual. It measures blocks of records.
- ``_iterate_rows``: those of a large ``Network``, in the arrays that the ranks have reported.
- ``_device_meter``: on one GPU that has the state of all ranks.
- ``_shard_meter``: in processes with GPUs, their own shards or ``gather=False``. Each rank measures
  itself, and collectives combine the numbers.

The name of a new metric goes into ``_history_columns``, and its formula into ``dectool.metrics``.
All meters take a distance from ``_list_origins`` there, and any other metric needs a line in each.

**Timed runs.** With ``duration=``, synchronous ranks report every step, and ``_timer`` selects the
records. Ranks that measure themselves agree on the time of each step, and measure only the selected
ones. With ``waits = False``, the simulator takes a record between two events, so records cannot
change the iterates (``_sampler``). ``execution/_handles`` infers which window holds a rank's model.

**On MPI**, only rank 0 has the recorder. It sends each rank its starting state, and returns only
the history. With ``gather=False``, each rank keeps its state and writes its part of a checkpoint
(``execution/_local_state``). The recorder then gets only numbers, the mean and the names of the
parts.
"""
