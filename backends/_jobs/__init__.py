"""What runs on real processes share: starting workers, shipping programs, failures and traces.

- ``_pickling``: how a user's code reaches a child. What a script defines is pickled by value. The
  worker imports other modules, and receives the values that the script has changed in them.
- ``_changed_variables``: decides which values those are. ``_global_settings`` adds those of
  libraries.
- ``_manifest``: checks that the worker of a study has the same code.
- ``_workers``: assigns jobs to worker processes. ``_worker_handles`` starts and ends one, and
  ``_worker_process`` runs in it.
- ``_deadlock_probe``: ranks whose step counts differ prove a deadlock by passing a token. The
  simulator needs no proof: it has a deadlock when no event is left.

``_utils/_processes`` defines how a child starts, dies with its parent, exits and is killed, and
says who creates each kind. A signal stops a run through ``communicator/_supervision`` in the
launcher, and ``communicator/_stop`` in each rank.
"""
