"""The operations of any backend on the links of ``topology.imperfect``.

Every message is really sent, at once, and its receiver decides when it counts (``_inbox.py``). The
same lines serve the edges of one rank and those of all, so all backends agree bitwise.

Draws depend only on the seed, the step and the link, so ranks agree on them without messages. An
idle rank runs the step, and its result is dropped. The schedule's ``at`` raises, so code that has
not called ``open_links`` cannot answer for the perfect graph.
"""
