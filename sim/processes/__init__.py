"""The backend "sim-processes": one process per rank, with the simulator as their clock.

Each simulated rank is a stand-in that carries out the primitive operations of its process
(``_peer``), so results, times and bytes are those of "sim".

The processes of a program run one at a time. Those of a script run ahead of the simulator: they
predict their clock, and wait only for messages (``_rank``), while others compute (``_dispatch``).
"""

__all__: list[str] = []
