"""``dectool run --check``: short runs that show whether a strategy trains a script correctly.

``_verdict`` starts the runs and judges them. In each rank, ``_trial`` records the steps and stops
the script, and ``_shards`` makes tensors comparable however they are sharded. A study's probe is
such a run too, which ``_step_timer`` times.
"""
