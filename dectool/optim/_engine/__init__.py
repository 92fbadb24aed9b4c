"""Runs a strategy on a set of parameters, for both wrappers; start reading at ``_step``.

A strategy is an update rule plus state, and it declares the kind of each state field. This engine
handles every other event of a training loop, for all strategies. ``DistributedOptimizer`` gives it
the parameters of an optimizer, and ``DistributedDataParallel`` those of a module.

The parts of ``optim``:

- ``_strategy``, ``_replica``: the contract of a strategy, and the operations that it is written in.
- ``_optimizer``, ``_ddp``: the two wrappers. The second suspends the strategy in a greenlet while
  the script's optimizer steps.
- ``_engine/_step``: the order of backward pass, gradient averaging, loss scaling and step.
- ``_engine/_lifecycle``: loaded weights, new parameters, ``state_dict`` and another world size.
- ``_params``: parameters in flat buffers, and the hooks that report their gradients.
- ``_pipeline``: buckets, and what happens to each.
- ``_recovery``: a rank's roles after a restart: ``Joiner``, ``Donor`` and ``Checkpointer``.
- ``_checkpoint``, ``_data``: ``optim.save`` and ``optim.load``; ``optim.loader``.
"""
