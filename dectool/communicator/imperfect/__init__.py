"""The operations of any backend on the links of ``topology.imperfect``.

Every message is really sent, at once, and its receiver decides when it counts (``_inbox.py``). The
same lines serve the edges of one rank and those of all, so every backend gives the same bits.
"""

__all__: list[str] = []
