"""The BlueFog layer saves copies and groups, and its results do not show it."""

import tracemalloc
from unittest import mock

import numpy as np
import pytest
import torch

import dectool
import dectool.compat.bluefog.torch as bf
from dectool.compat.bluefog.torch import _session
from tests.compat.ranks import same, vector

TENSORS = {
    "float32": lambda x: x.float(),
    "float64": lambda x: x,
    "bfloat16": lambda x: x.bfloat16(),
    "transposed": lambda x: x.T,
    "integers": lambda x: x.long(),
    "parameter": torch.nn.Parameter,
}


def simulate(program, n):
    return dectool.run(program, n=n, backend="sim").values


def draw(rank, shape=(3, 4)):
    return torch.from_numpy(100 * np.random.default_rng(rank).random(shape))


@pytest.mark.sample
@pytest.mark.parametrize("kind", TENSORS)
def test_an_update_has_the_bits_of_an_average_in_the_tensor_and_the_window(kind):
    """With five ranks, a rank's own term takes each position in the sum."""

    def program(comm):
        bf.init(bf.FullyConnectedGraph)
        x = TENSORS[kind](draw(comm.rank))
        bf.win_create(x, "x")
        bf.win_put(x, "x")
        bf.barrier()
        x.data.mul_(3)  # no version counter shows this
        exact = x.detach() if x.is_floating_point() else x.double()
        with comm.window(exact, "native", _session.current().graph.topology) as native:
            native.put(TENSORS[kind](draw(comm.rank)).detach().to(exact.dtype))
            native.fence()
            native.set(exact)
            expected = native.update()
        assert torch.equal(bf.win_update("x", clone=True), expected.to(x.dtype))
        version = x._version
        assert bf.win_update("x") is x
        assert x._version > version
        assert torch.equal(x, expected.to(x.dtype))
        assert torch.equal(comm.windows["x"].value[0], expected)
        bf.win_free()

    simulate(program, 5)


def test_a_window_follows_its_tensor_to_other_memory():
    def program(comm):
        bf.init()
        bf.win_create(x := vector(2, 2), "x")
        bf.win_update("x")
        former = x.data
        x.data = vector(4, 6)
        same(bf.win_update("x"), [3, 4])
        same(former, 2)
        with pytest.raises(dectool.errors.ContractError, match=r"float64\[2\].*float64\[1\]"):
            bf.win_put(vector(1), "x")
        bf.win_free()

    simulate(program, 2)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_an_update_allocates_no_copy_of_the_tensor(dtype):
    pytest.importorskip("dectool._kernels._native")

    def program(comm):
        bf.init()
        bf.win_create(x := torch.ones(600_000, dtype=dtype), "x", zero_init=True)
        tracemalloc.start()
        try:
            bf.win_update("x", 0.5, {})
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        same(x, 0.5)
        bf.win_free()
        return peak / x.nbytes

    assert simulate(program, 1)[0] < 0.1


def test_the_group_of_a_name_is_built_once_and_a_rank_may_sit_out():
    def program(comm):
        bf.init()
        for pair in ({0, 1}, {1, 2}, {0, 2}, {0, 1}):
            if comm.rank in pair:
                (peer,) = pair - {comm.rank}
                handle = bf.neighbor_allreduce_nonblocking(
                    vector(comm.rank),
                    self_weight=0.5,
                    src_weights={peer: 0.5},
                    dst_weights=[peer],
                    enable_topo_check=False,
                    name="x",
                )
                same(bf.synchronize(handle), sum(pair) / 2)

    original = dectool.Communicator.subgroup
    with mock.patch.object(
        dectool.Communicator, "subgroup", autospec=True, side_effect=original
    ) as subgroup:
        simulate(program, 3)
    assert subgroup.call_count == 3


def test_the_groups_of_names_that_never_recur_do_not_pile_up(monkeypatch):
    monkeypatch.setattr(_session, "_MOST_GROUPS", 3)

    def program(comm):
        bf.init()
        for _ in range(2):
            names = "abcde" if comm.rank else "edcba"
            handles = {
                name: bf.neighbor_allreduce_nonblocking(vector(ord(name) + comm.rank), name=name)
                for name in names
            }
            for name, handle in handles.items():
                same(bf.synchronize(handle), ord(name) + 0.5)
        return len(_session.current()._groups)

    assert max(simulate(program, 2)) <= 3
