"""Operations and training on PyTorch's CUDA stack are bitwise identical to the simulator's."""

from __future__ import annotations

import contextlib
import dataclasses
import gc

import numpy as np
import pytest
import torch

import dectool
from dectool import algorithms, optim
from dectool.errors import UnsupportedOperation
from dectool.testing.strategies import builtin_cases
from tests.cuda.checks import check_that_an_error_is_not_pending_work, checked, read_counters
from tests.devices import programs
from tests.devices.programs import drawing, train, trainer, values
from tests.optim.test_checkpoint import ASYNCHRONOUS, EVERY_STEP, IN_ROUNDS, OWN_STEPS

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]

BUCKETS = optim.AllReduce(bucket_bytes=100)
LEAD = algorithms.LEAD(lr=1.0, compressor="qsgd:4")
COMBINATIONS = [
    optim.AllReduce(compressor="minmax8", bucket_bytes=100),
    optim.ATC("minmax8", overlap=True),
    optim.Hierarchical(compressor="minmax8", update="awc"),
    optim.PerNode(optim.AWC()),
    optim.DiLoCo(3, compressor="minmax8", offload=True),
]
SYNCHRONOUS = [
    *((one, "SGD") for one in (*EVERY_STEP, *IN_ROUNDS, *COMBINATIONS, LEAD)),
    *OWN_STEPS,
    (optim.QAdam(warmup=3), "AdamW"),
]
GOSSIP = [kind for kind in algorithms.ALGORITHMS.values() if kind.is_gossip]
TWO_NODES = {"n": 4, "ranks_per_node": 2}


def run(gpus, program, *args, **how):
    return gpus.run(checked, args=(program, *args), timeout=60, **how)


def check_bits(gpus, program, *args, extra_bytes=0, **how):
    real = run(gpus, program, *args, **how)
    expected = dectool.run(program, args=("cpu", *args), **how)
    assert np.array(real.values).tobytes() == np.array(expected.values).tobytes()
    assert (real.messages, real.bytes) == (expected.messages, expected.bytes + extra_bytes)
    assert set(real.transports.values()) == {"torch"}


def test_every_strategy_is_listed():
    listed = {type(one) for one, _ in SYNCHRONOUS} | {*map(type, ASYNCHRONOUS)}
    assert {type(one.strategy) for one in builtin_cases().values()} <= listed


@pytest.mark.parametrize("program", [programs.operations, programs.windows])
def test_operations(gpus, program):
    how = {"n": 2, "ranks_per_node": 1}
    assert run(gpus, program, **how).values == dectool.run(program, args=["cpu"], **how).values


def resumed(comm, where, strategy, kind, folder):
    model, optimizer, _, step = trainer(comm, where, strategy, kind)
    for k in range(22 if kind == "AdamW" else 15):
        step()
        if k == 7:
            optim.save(f"{folder}/{where[:3]}", optimizer)
            optim.load(f"{folder}/{where[:3]}", optimizer)
    optimizer.state_dict()  # completes a deferred average
    own = values(model)
    with optimizer.averaged():
        return own, values(model)


@pytest.mark.sample(3)
@pytest.mark.parametrize(("strategy", "kind"), SYNCHRONOUS, ids=lambda x: getattr(x, "name", x))
def test_strategies_with_a_checkpoint(gpus, strategy, kind, tmp_path):
    # A save sends the tensors' names to the three other ranks. LEAD's four vectors are stored as
    # buckets from a GPU, and as NumPy arrays from the CPU.
    names = 3 * 4 * (len("__buckets__.0") - len("__array__")) if strategy is LEAD else 0
    check_bits(gpus, resumed, strategy, kind, str(tmp_path), extra_bytes=names, **TWO_NODES)


@pytest.mark.sample(3)
@pytest.mark.parametrize("algorithm", GOSSIP)
def test_algorithms_whose_state_stays_on_the_gpu(gpus, algorithm):
    check_bits(gpus, train, algorithm(lr=1.0), 4, n=2)


@pytest.mark.sample(3)
@pytest.mark.parametrize("strategy", ASYNCHRONOUS, ids=lambda one: one.name)
def test_asynchronous_strategies_descend(gpus, strategy):
    def program(comm, where):
        model, _, x, step = trainer(comm, where, strategy)
        x.copy_(comm.broadcast(x))
        before = model(x).square().mean().item()
        for _ in range(14):
            step()
            comm.barrier()
        return model(x).square().mean().item() / before

    assert max(run(gpus, program, n=3).values) < 1


def wrapped_training(comm, where, strategy, precision):
    """Train as a DDP script does, with gradient accumulation and clipping."""
    dtype = torch.bfloat16 if precision == "bfloat16" else torch.float32
    x = drawing(comm, where)(4, 5).to(dtype)
    torch.manual_seed(comm.rank)
    layers = torch.nn.Linear(5, 7), torch.nn.Tanh(), torch.nn.Linear(7, 3)
    module = torch.nn.Sequential(*layers).to(where, dtype)
    model = optim.DistributedDataParallel(module, strategy, comm)
    # PyTorch's default for `foreach` depends on the device, and changes the rounding of bfloat16.
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, foreach=False)
    for _ in range(8):
        for accumulates in (True, False):
            with model.no_sync() if accumulates else contextlib.nullcontext():
                with torch.autocast(x.device.type, torch.bfloat16, precision == "autocast"):
                    y = model(x)
                assert (y.dtype == torch.bfloat16) == (precision != "float32")
                y.float().square().mean().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=False)
        optimizer.step()
        optimizer.zero_grad()
    return torch.cat([p.detach().cpu().float().flatten() for p in model.parameters()]).numpy()


@pytest.mark.sample
@pytest.mark.parametrize("precision", ["float32", "bfloat16", "autocast"])
@pytest.mark.parametrize(
    "strategy", [BUCKETS, optim.AWC(), optim.AWC("minmax8"), optim.DiLoCo(3)], ids=repr
)
def test_the_ddp_wrapper(gpus, strategy, precision):
    check_bits(gpus, wrapped_training, strategy, precision, n=2)


@pytest.mark.parametrize("wrapper", [False, True])
@pytest.mark.parametrize(
    "strategy", [BUCKETS, optim.AWC(), optim.ATC("minmax8"), optim.DiLoCo(2)], ids=repr
)
def test_the_host_does_not_wait_for_the_gpu(gpus, strategy, wrapper):
    def program(comm, where):
        x, model = drawing(comm, where)(4, 5), torch.nn.Linear(5, 3).to(where)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        if wrapper:
            model = optim.DistributedDataParallel(model, strategy, comm)
        else:
            optimizer = optim.DistributedOptimizer(optimizer, comm, strategy, model)
        waits = []
        for _ in range(8):
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            waits.append(read_counters().waits)
        return waits[-1] - waits[3]

    assert run(gpus, program, n=2).values == [0, 0]


def test_offloaded_state_stays_on_the_host(gpus):
    def program(comm, where):
        _, optimizer, _, step = trainer(comm, where, optim.DiLoCo(1, offload=True))
        step()
        optimizer.load_state_dict(optimizer.state_dict())
        step()
        return {flat.device.type for field in optimizer._state.values() for flat in field.flats}

    assert run(gpus, program, n=2).values == [{"cpu"}] * 2


@pytest.mark.parametrize(
    "strategy", [optim.SparseLoCo(2), optim.SparseLoCo(2, delay=1), optim.DeMo()], ids=repr
)
def test_offloading_changes_no_bit_and_holds_no_copy_of_the_model(gpus, strategy):
    layers = 16
    width = 64

    def measure(comm, where, offload):
        torch.manual_seed(0)
        linear = (torch.nn.Linear(width, width, bias=False) for _ in range(layers))
        model = torch.nn.Sequential(*linear).to(where)
        torch.manual_seed(comm.rank)
        for parameter in model.parameters():
            parameter.grad = torch.randn(width, width).to(where)
        sgd = torch.optim.SGD(model.parameters(), lr=0.1, foreach=False)
        chosen = dataclasses.replace(strategy, offload=offload)
        optimizer = optim.DistributedOptimizer(sgd, comm, chosen, model, check=False)
        gc.collect()
        torch.cuda.reset_peak_memory_stats(where)
        held = torch.cuda.memory_allocated(where)
        for _ in range(2):
            optimizer.step()
            optimizer.load_state_dict(optimizer.state_dict())
        optimizer.step()
        transient = torch.cuda.max_memory_allocated(where) - held
        fields = [field for field in optimizer._state.values() if hasattr(field, "flats")]
        devices = {flat.device.type for field in fields for flat in field.flats}
        return values(model).tobytes(), devices, transient / (4 * layers * width**2)

    def program(comm, where):
        return measure(comm, where, False), measure(comm, where, True)

    for resident, offloaded in run(gpus, program, n=2).values:
        assert offloaded[0] == resident[0]
        assert (offloaded[1], resident[1]) == ({"cpu"}, {"cuda"})
        assert offloaded[2] < 1 <= resident[2]


@pytest.mark.parametrize("strategy", [optim.DiLoCo(3), optim.GradientTracking(), LEAD], ids=repr)
def test_a_checkpoint_resumes_with_or_without_a_gpu(gpus, strategy, tmp_path):
    def program(comm, where, resumes):
        model, optimizer, _, step = trainer(comm, where, strategy)
        if resumes:
            optim.load(tmp_path, optimizer)
        step()
        step()
        optim.save(tmp_path, optimizer)
        return values(model)

    expected = dectool.run(train, n=2, args=("cpu", strategy, 4)).values
    run(gpus, program, False, n=2)
    assert np.array_equal(dectool.run(program, n=2, args=("cpu", True)).values, expected)
    dectool.run(program, n=2, args=("cpu", False))
    assert np.array_equal(run(gpus, program, True, n=2).values, expected)


def test_a_checkpoint_has_the_rng_state_of_the_gpu(gpus, tmp_path):
    def program(comm, where):
        optimizer = trainer(comm, where, optim.ATC())[1]
        before = torch.cuda.get_rng_state(where)
        optim.save(tmp_path, optimizer)
        torch.manual_seed(77)
        assert not torch.equal(before, torch.cuda.get_rng_state(where))
        optim.load(tmp_path, optimizer)
        return torch.equal(before, torch.cuda.get_rng_state(where))

    assert run(gpus, program, n=2).values == [True, True]


def test_a_run_ends_by_aborting_its_communicator(gpus, launch_logs):
    """Destroying it would wait for the transfers of a failed run."""
    run(gpus, lambda comm, where: comm.allreduce(torch.ones(3, device=where)).sum().item(), n=2)
    gpus.run(lambda comm: None, n=2)  # starts only after the ranks have cleaned up
    assert [log[-1][0].name for log in launch_logs.read().values()] == ["leave"] * 2


def test_a_cuda_error_is_not_taken_for_pending_work(gpus):
    run(gpus, check_that_an_error_is_not_pending_work, n=1)


def test_a_model_on_two_devices_is_refused(gpus):
    def program(comm, where):
        x = drawing(comm, where)(3)
        sgd = torch.optim.SGD([torch.nn.Parameter(x), torch.nn.Parameter(x.cpu())], lr=0.1)
        optim.DistributedOptimizer(sgd, comm, optim.ATC())

    with pytest.raises(UnsupportedOperation, match="0 on 'cuda:0' and 1 on 'cpu'"):
        run(gpus, program, n=1)
