"""Times a finished run again, on another network or compute model, without its arithmetic.

A run logs what each task asks of the simulator (``_recording``), in terms that no network affects
(``_log``). The same engine then executes those calls on phantoms (``_replay``), so it performs the
same floating-point operations as a full run would.

The invariant: a log is used only if no call has returned anything that depends on time. Each call
that could gives the log an *obstacle*, which is the reason why another network needs a new run.
"""
