"""Ranks that fail together, as those of a sharded replica do."""

import dectool
from dectool import sim


def test_a_mean_continues_with_the_other_unit():
    def program(comm):
        comm._operations.fail_together([0, 1] if comm.rank < 2 else [2, 3])
        comm.elapse(1.0)
        return comm.allreduce(float(comm.rank)), comm.members

    values = dectool.run(program, 4, faults=[sim.Crash(3, 0.5)], missing="self").values
    assert values[:2] == [(0.5, (0, 1))] * 2
