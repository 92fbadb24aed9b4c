"""Runs a step that is written for one rank on all ranks at once; start reading at ``_plans``.

Invariant: each rank gets the bits that it would compute alone. Built-in algorithms and problems
work on arrays with or without a rank axis, but a user's code must never see that axis.

**Paths of a step.** A path that cannot continue raises ``NotVectorized``, and the run starts over
on the next::

    vectorized   or   batched -> indexed -> either, split up   ->   lockstep -> per rank
                      '------- try_plans in _plans --------'        '--- the caller ---'

- "vectorized": once, on arrays with a rank axis. This is the path of built-in algorithms, and of
  classes with ``vectorized = True``.
- "batched": on the values of ``dectool._batched``, once, or once for each subset of the ranks at a
  branch (``_vectorize``).
- "indexed": the same, with the arrays and containers that the step indexes by rank batched too
  (``_by_rank``).
- "lockstep": in a greenlet for each rank, which stops at every call of the communicator or the
  oracle. One call then serves all ranks that make it (``_lockstep``, ``_lockstep_rank``). The
  step's changes must be ones that can be undone.
- "per rank": on each rank by itself, on "sim".

``try_plans`` is the only chain of fallbacks among the batched paths. It serves ``solve``, the joint
runs of ``compare`` and ``theory``, and all three get the spot check. It adds an option to the
``Plan`` only after the step has stopped for want of it, since each makes a step slower. A run skips
further plans once they would repeat too much (``Retries`` in ``_budget``), as for a late branch
with costly gradients.

A collective whose result is equal on all ranks returns one plain array. If the step stops after
that, the same plan is tried again with a row for each rank.

A path that falls back logs any error of dectool's own code (``_fallbacks``), and the tests fail on
such a record.

**The spot check.** Lists of what to decline are never complete, so ``_spot_check`` also compares on
the user's own run. A checked call writes a few ranks' arguments and answers on tapes (``_tape``,
``_one_row``), and each of these ranks then repeats it on plain values. Only numbers come from the
tape: an answer gets its form from the real communicator's ``close_array``, or it would repeat the
fault. ``_special_ranks`` picks the ranks whose lookups are unusual, and ``_repeatable`` decides
whether the further call can be hidden. In ``solve``, a ``Mismatch`` goes straight to lockstep, with
a new recorder.

**Branch splitting.** At a branch, ``_groups`` drops the call and repeats it for each part of the
ranks, a ``Group``, with the earlier answers from a log. This needs code without side effects, so
``_captured_constants`` keeps its data constant during a call. ``_row_columns`` copies and joins the
groups' states, and ``_budget`` decides by counts when lockstep is cheaper. Branch splitting and
lockstep share one oracle for any subset of the ranks (``_subset``).

**Joint runs.** Several runs of ``compare`` become further rows of "stacked" (``_joint_backend``,
``_joint_oracle``), and one algorithm stands for all their settings (``_variants``). On a random
schedule, each has its own graphs (``_joint_graphs``).

``communicator/_members`` describes each member of ``Communicator`` for the classes here that
imitate it. A new operation needs a line there, and a row in ``tests/derivatives/operations.py``.
"""
