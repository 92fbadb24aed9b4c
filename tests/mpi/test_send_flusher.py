"""Messages arrive while their sender is blocked in another library."""

import time

import numpy as np

import dectool


def test_a_send_completes_without_further_calls_of_the_sender(cluster, tmp_path):
    def program(comm):
        stuck = []
        # MPICH needs the sender only for packets near the size of its cells, 8 KiB.
        for size in range(7_600, 8_400, 100):
            received = tmp_path / str(size)
            if comm.rank:
                comm.recv(0)
                received.touch()
            else:
                comm.isend(np.ones(size, np.uint8), 1).wait()
                deadline = time.monotonic() + 10
                while not received.exists() and time.monotonic() < deadline:
                    time.sleep(0.002)
                stuck += [] if received.exists() else [size]
            comm.barrier()
        return stuck

    assert dectool.run(program, 2, backend=cluster).values == [[], []]
