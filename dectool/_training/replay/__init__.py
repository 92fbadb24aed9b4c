"""Replay: how an unchanged script reaches the step of its run after a restart.

The script runs again from the top. Until it has taken as many optimizer steps as the state that it
will get, its steps are *dry*: they train nothing, and the rank is alone in collectives. These
modules keep such steps harmless and cheap:

- ``_file_routes`` sends the script's calls on files to ``_dry_files``, which keeps their changes in
  an ``_overlay`` and hides a ``_partial_checkpoint``; ``_databases`` copies SQLite files there;
- ``_earlier_versions`` keeps the files that the script overwrites outside of its dry steps;
- ``_collectives`` repeats what a root has sent;
- ``_dry_batches`` skips the loading of data, and ``_cached_forward`` the model's computation;
- ``_frames`` finds the script's step counters and its other variables.

All of them infer what the script means, so each can be wrong. Replay therefore gets no new
heuristics: a script that it does not serve uses ``comm.steps`` and ``register``.

What they need of a script, they take as arguments. Those that handle files do not import PyTorch.
"""
