"""The backend "sim-processes": one process per rank, with the simulator as their clock.

Each simulated rank is a proxy (``_proxy``) that executes the calls of its process
(``_remote_calls``) on phantoms, so times and bytes are those of "sim". The values pass between the
processes (``_values``, ``_dataflow``) through one file in memory (``_shared_file``).

The processes of a program run one at a time. Those of a script run ahead of the simulator
(``_clock``, ``_lookahead``): they wait only for values (``_rank``), while others compute
(``_dispatch``).
"""
