"""Arrays and tensors that share memory in the script do so on each rank, simulated or real."""

import pickle

import numpy as np
import pytest

import dectool
from dectool.backends._jobs._pickling import dumps


def freeze(x):
    view = x.view()
    view.flags.writeable = False
    return view


ARRAYS = {
    "a slice": lambda x: (x, x[2:5]),
    "reversed with a stride": lambda x: (x[::-3], x),
    "transposed": lambda x: (x, x.reshape(4, -1).T),
    "without the base": lambda x: (x[:5], x[3:]),
    "strided without the base": lambda x: (x[::4], x[::6]),
    "another dtype": lambda x: (x[1:], x.view(np.uint8)[3:]),
    "read-only": lambda x: (x, freeze(x[1:])),
    "broadcast": lambda x: (x, np.broadcast_to(x[:2], (3, 2))),
}
TENSORS = {
    "a slice": lambda torch, x: (x, x[2:]),
    "transposed": lambda torch, x: (x[4:], x.view(4, -1).T),
    "a parameter": lambda torch, x: (x, torch.nn.Parameter(x[2:5])),
    "an array": lambda torch, x: (x, x.numpy()[1:]),
}


def write_and_read(comm, written, read):
    written[...] = comm.rank + 1
    comm.barrier()
    is_writable = read.flags.writeable if isinstance(read, np.ndarray) else None
    return read.tolist(), type(read), getattr(read, "requires_grad", None), is_writable


class Alone:
    def __init__(self, rank):
        self.rank = rank

    def barrier(self):
        pass


def check(create, backend):
    """Compare the ranks, and a pickled copy, with plain Python."""
    expected = [write_and_read(Alone(rank), *create()) for rank in range(2)]
    pair = create()
    assert list(dectool.run(write_and_read, 2, args=pair, backend=backend).values) == expected
    assert write_and_read(Alone(0), *pickle.loads(dumps(pair))) == expected[0]
    assert not pair[0].any()


@pytest.mark.parametrize("size", [12, 6000])
@pytest.mark.parametrize("name", ARRAYS)
def test_a_write_to_an_array_shows_in_its_views(name, size):
    check(lambda: ARRAYS[name](np.zeros(size)), "sim")


@pytest.mark.parametrize("size", [12, 6000])
@pytest.mark.parametrize("name", TENSORS)
def test_a_write_to_a_tensor_shows_in_its_views(name, size):
    torch = pytest.importorskip("torch")
    check(lambda: TENSORS[name](torch, torch.zeros(size)), "sim")


@pytest.mark.slow
def test_views_stay_views_on_real_ranks(cluster):
    check(lambda: ARRAYS["transposed"](np.zeros(12)), cluster)


def test_only_memory_that_is_used_is_sent_and_only_once():
    table = np.zeros((1000, 100))
    assert len(dumps(table[:10])) < 9_000
    assert len(dumps([table[:, 0], table[:, 1]])) < 17_000
    assert len(dumps([table[:10], table[5:15]])) < 13_000
    assert len(dumps([table, *np.split(table, 10)])) < 1.01 * table.nbytes


def test_shards_and_their_base_are_mapped_and_not_copied():
    data = np.zeros((40, 100))
    shards = list(data)

    def program(comm):
        shards[comm.rank][:] = 1.0
        comm.barrier()
        return data.sum(), data.base.flags.owndata

    assert dectool.run(program, 40).values == [(100.0, False)] * 40
