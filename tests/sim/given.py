"""A module that programs import, with state that each rank must have for itself."""

import numpy as np

START = np.zeros(3)
MINE = np.zeros(3)
TOTALS = {"steps": 0}


def wander(comm):
    for _ in range(3):
        MINE[:] += comm.rank + 1
        comm.allreduce(1.0)
    return float(MINE[0])
