"""How a rank that restarts, joins late or resumes after an outage reaches the state of the run.

Invariant: state is captured at the end of a step, and replaces the receiver's at the end of that
same step of its own loop. Until then the receiver's steps are *dry*: they do nothing.

- ``_recovery``: the events of a training loop, which it passes to the three roles.
- ``_joiner``: asks for a state, runs dry up to it, and applies it.
- ``_donor``: hands this rank's state to joiners, and pauses while too few ranks are present.
- ``_checkpointer``: saves the state, and stops the rank after a signal. ``_identity`` decides
  which run a directory holds, and ``_newest_state`` finds the state from which all ranks continue.
- ``_progress``: where the program is, and what it trains. ``_run_state`` describes that state.

Nothing here knows a model or an optimizer, other than as a ``Trainable``.
"""
