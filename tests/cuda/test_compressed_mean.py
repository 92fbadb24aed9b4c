"""The fused compressed mean has the bits of the simulator's, in a fixed number of launches."""

from __future__ import annotations

from unittest import mock

import numpy as np
import pytest
import torch

import dectool
from dectool import compression, optim
from dectool.backends.devices import _kernel_module
from dectool.errors import BackendError
from dectool.optim._params import _spans
from dectool.optim._params._chunks import PIECE
from dectool.optim._pipeline import _stages
from tests.cuda.checks import checked, natively
from tests.integrations.hook_checks import CHECKS, run_check
from tests.optim.test_momentum_overlap import EDITS, STRATEGIES, train

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]

NAMES = ["bf16", "minmax8", "minmax8:100", "sign", "qsgd:4", "topk:0.1"]


def means(comm, where, sizes):
    """Return the bytes of sums in each dtype, and of two means with error feedback."""
    results = {}
    for C in map(compression.get, NAMES):
        for size in sizes:
            x = torch.from_numpy(comm.rng("x").standard_normal(size))
            tensors = [
                comm.allreduce(x.to(where, getattr(torch, dtype)), "sum", "flat", compressor=C)
                for dtype in C.device_dtypes
            ]
            error = 0.0
            mean_error = None
            for blocking in (True, False):
                z = x.float().to(where) + error
                mean, error, mean_error = _stages.mean_with_feedback(
                    comm, z, mean_error, C, 7, hierarchical=False, blocking=blocking
                ).wait()
            tensors += [mean, error, mean_error]
            results[repr(C), size] = [t.cpu().double().numpy().tobytes() for t in tensors]
    return results


@pytest.mark.parametrize(
    ("wrappers", "sizes"),
    [
        # Some blocks are empty, or all padding.
        pytest.param([natively], (2, 301), id="nccl"),
        pytest.param([], (4,), id="messages"),
        # The blocks are on either side of the sizes at which kernels change their grids.
        pytest.param([natively], [3 * k + 1 for k in (1024, 4096, 16384, 65536)], id="large"),
    ],
)
def test_results_are_those_of_the_simulator(gpus, wrappers, sizes):
    real = gpus.run(checked, args=(*wrappers, means, sizes), n=3, timeout=300).values
    for rank, expected in zip(
        real, dectool.run(means, n=3, args=("cpu", sizes)).values, strict=True
    ):
        assert [case for case in expected if rank[case] != expected[case]] == []


GROUPED = [
    ("minmax8", True, torch.float32),
    ("topk:0.1", False, torch.float32),
    ("qsgd:7,norm=max,block=64", True, torch.bfloat16),
    ("qsgd:4", False, torch.float32),
]


def train_in_groups(comm, where, cases, scale):
    """Return the bytes of weights and errors, and the buckets and groups of the last case."""
    results = []
    for compressor, feedback, dtype in cases:
        # One tensor spans several groups, one bucket has empty blocks, and most leave padding.
        sizes = [scale * size for size in (31, 7, 50, 700, 90, 13, 40, 64, 33, 80)] + [1]
        model = torch.nn.ParameterList(torch.zeros(n, dtype=dtype, device=where) for n in sizes)
        sgd = torch.optim.SGD(model.parameters(), 1.0, foreach=False)
        strategy = optim.AllReduce(compressor=compressor, error_feedback=feedback)
        optimizer = optim.DistributedOptimizer(sgd, comm, strategy, model, sync="backward")
        for k in range(3):
            optimizer.zero_grad()
            # In the second step, no rank uses the first parameter, and only one the second.
            used = [*model][(k == 1) * (1 + bool(comm.rank)) :]
            draw = comm.rng("g", k).standard_normal
            sum((p * torch.from_numpy(draw(len(p))).to(p)).sum() for p in used).backward()
            optimizer.step()
        s = optimizer._state
        tensors = [*model, *([*s.error.views, *s.mean_error] if feedback else [])]
        results.append([t.detach().cpu().double().numpy().tobytes() for t in tensors])
    buckets = optimizer._replica.pipeline.buckets
    return results, len(buckets.spans), len(buckets._groups)


@pytest.mark.parametrize(
    ("cases", "scale"),
    [
        pytest.param(GROUPED, 1, id="small"),
        # The blocks of one launch are on either side of the sizes at which grids change.
        pytest.param(
            [(name, True, torch.float32) for name in [*NAMES[:4], "qsgd:7,norm=max", NAMES[5]]],
            701,
            id="large",
        ),
    ],
)
@pytest.mark.parametrize("n", [1, 3])
def test_buckets_that_share_launches_give_the_results_of_the_simulator(gpus, cases, scale, n):
    def small_buckets():
        return mock.patch.multiple(_spans, SMALLEST=64, UNSPLIT=400 * scale)

    def program(comm, where):
        with small_buckets():
            return natively(comm, where, train_in_groups, cases, scale)

    real = gpus.run(checked, args=[program], n=n, timeout=300).values
    with small_buckets():
        expected = dectool.run(train_in_groups, n=n, args=("cpu", cases, scale)).values
    for (results, buckets, groups), (simulated, *_) in zip(real, expected, strict=True):
        assert [case for case, a, b in zip(cases, results, simulated, strict=True) if a != b] == []
        assert groups == 3 <= buckets // 2  # a group has at most half of the model


def test_exact_buckets_that_share_an_all_reduce_give_the_results_of_the_simulator(gpus):
    """The sum of two ranks does not depend on the order."""
    cases = [(None, False, torch.float32)]
    sizes = {"SMALLEST": 64, "UNSPLIT": 400}

    def program(comm, where):
        with mock.patch.multiple(_spans, **sizes):
            return natively(comm, where, train_in_groups, cases, 1)

    real = gpus.run(checked, args=[program], n=2, timeout=60)
    with mock.patch.multiple(_spans, **sizes):
        expected = dectool.run(train_in_groups, n=2, args=("cpu", cases, 1))
    assert real.values == expected.values
    assert real.messages < expected.messages


@pytest.mark.parametrize("strategy", [optim.ATC("minmax8"), optim.AWC("bf16")], ids=repr)
def test_gpus_gossip_in_large_buckets_with_the_results_of_small_ones(gpus, strategy):
    sizes = {"SMALLEST": 4 * PIECE, "ON_GPUS": 12 * PIECE}

    def gossip(comm, where):
        counts = 3, PIECE + 1, 2 * PIECE, 5
        model = torch.nn.ParameterList(torch.zeros(n, device=where) for n in counts)
        sgd = torch.optim.SGD(model.parameters(), 1.0, foreach=False)
        optimizer = optim.DistributedOptimizer(sgd, comm, strategy, model)
        for _ in range(2):
            for p in model:
                p.grad = torch.from_numpy(comm.rng("g").standard_normal(len(p))).to(p)
            optimizer.step()
        return torch.cat([p.detach().cpu() for p in model]).numpy().tobytes()

    def program(comm, where):
        with mock.patch.multiple(_spans, **sizes):
            return gossip(comm, where)

    real = gpus.run(checked, args=[program], n=2, timeout=60)
    with mock.patch.multiple(_spans, **sizes):
        expected = dectool.run(gossip, n=2, args=["cpu"])
    assert real.values == expected.values
    # In each of two steps, two ranks send two buckets in place of four.
    assert real.messages == expected.messages - 8


@pytest.mark.parametrize("kind", STRATEGIES)
def test_momentum_overlaps_unless_a_gradient_is_edited(gpus, kind):
    def program(comm, where):
        with torch.cuda.device(where):  # the step of AdamW opens the current GPU
            runs = [train(comm, where, kind, EDITS[edit]) for edit in ("none", "once through data")]
            return runs, natively(comm, where, train, kind, EDITS["none"])

    (plain, edited), native = gpus.run(checked, args=[program], n=3, timeout=60).values[0]
    for run, edit in ((plain, "none"), (edited, "once through data")):
        expected = dectool.run(train, n=3, args=("cpu", kind, EDITS[edit], False)).values[0]
        assert run.weights.tobytes() == expected.weights.tobytes()
    assert np.allclose(native.weights, plain.weights, atol=1e-5)
    assert plain.overlapped == native.overlapped == [3, 4, 5, 6]
    assert edited.overlapped == [3, 4, 6]


@pytest.mark.parametrize(
    "strategy",
    [
        optim.SparseLoCo(1, 4, 16),
        optim.SparseLoCo(2, 4, 16, senders=True, delay=1, offload=True),
        optim.PowerSGD(2),
    ],
    ids=["SparseLoCo", "delayed", "PowerSGD"],
)
def test_stacks_of_tensors_give_the_results_of_single_ones(gpus, strategy):
    def program(comm, where):
        ones = [torch.ones(8, 3, 2, 2).to(memory_format=torch.channels_last), torch.ones(6)] * 3
        model = torch.nn.ParameterList(x.to(where, copy=True) for x in [*ones, torch.ones(64, 64)])
        sgd = torch.optim.SGD(model.parameters(), lr=0.1, foreach=False)
        optimizer = optim.DistributedOptimizer(sgd, comm, strategy, model, check=False)
        for k in range(4):
            for p in model:
                g = torch.from_numpy(comm.rng("g").standard_normal(p.shape, np.float32))
                p.grad = torch.empty_like(p).copy_(g)
            if k == 0 and isinstance(strategy, optim.PowerSGD):
                model[0].grad.zero_()  # whose Q must be drawn again
            optimizer.step()
        return torch.cat([p.detach().cpu().flatten() for p in model]).numpy()

    real = gpus.run(checked, args=[program], n=3, timeout=60).values
    assert np.array_equal(real, dectool.run(program, n=3, args=["cpu"]).values)


@pytest.mark.parametrize("check", CHECKS)
def test_the_ddp_hook(gpus, check, tmp_path):
    gpus.run(checked, args=(run_check, check, str(tmp_path)), n=4, timeout=120)


@pytest.mark.parametrize("cluster", ["gpus", "cupy_gpus"])
def test_a_rank_without_nvrtc_uses_operators_and_the_host(cluster, request):
    gpus = request.getfixturevalue(cluster)

    def program(comm, where):
        x = torch.linspace(-1, 1 + comm.rank, 100).to(where)
        results = [comm.allreduce(x, compressor=compression.get(C)) for C in ("sign", "minmax8")]
        return torch.cat(results).tolist()

    def without_nvrtc(comm, where):
        with mock.patch.object(
            _kernel_module, "load_module", side_effect=BackendError("no NVRTC")
        ) as load:
            return program(comm, where), load.call_count

    expected = dectool.run(program, n=2, args=["cpu"]).values[0]
    assert gpus.run(checked, args=[without_nvrtc], n=2, timeout=60).values[0] == (expected, 1)
