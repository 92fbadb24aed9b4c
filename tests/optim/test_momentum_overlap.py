"""QAdam and 1-bit Adam send during the backward pass, with the results that they have without."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import pytest
import torch

import dectool
from dectool import optim, sim
from dectool.optim._params._spans import split_by_tensors

STRATEGIES = [optim.QAdam, optim.OneBitAdam]


def once(edit):
    """Return an edit that only rank 1 makes, and only in step 4."""
    return lambda k, rank, *objects: (k, rank) == (4, 1) and edit(*objects)


EDITS = {
    "none": lambda *_: None,
    "clipping": lambda k, rank, weights, group: torch.nn.utils.clip_grad_norm_(weights, 0.01),
    # With 1024 elements, this leaves the sum of the bits unchanged.
    "once through data": once(lambda weights, group: weights[2].grad.data.div_(2)),
    "once dropped": once(lambda weights, group: setattr(weights[0], "grad", None)),
    "betas": lambda k, rank, weights, group: k == 4 and group.update(betas=(0.5, 0.999)),
}
"""What a script does between its backward pass and its step."""


class Run(NamedTuple):
    weights: np.ndarray
    overlapped: list[int]  # the steps whose backward pass has sent buckets, on real processes
    last_step: float  # its duration
    last_bytes: int


def use_small_buckets(r):
    r.auto_bytes = 1100
    r.spans = split_by_tensors(r.x, 1100)


def train(comm, where, kind, edit, overlap=True):
    torch.manual_seed(0)
    layers = [torch.nn.Linear(*shape) for shape in ((5, 32), (32, 32), (32, 31), (31, 33))]
    module = torch.nn.Sequential(*layers).to(where)
    optimizer = torch.optim.AdamW(module.parameters(), 1e-3)
    model = optim.DistributedDataParallel(module, kind(warmup=2, overlap=overlap), comm)
    overlapped = []
    for k in range(7):
        rng = np.random.default_rng([comm.rank, k])
        x = torch.from_numpy(rng.standard_normal((4, 5), np.float32)).to(where)
        start = comm.now()
        sent = comm.bytes_sent
        model(x).square().mean().backward()
        if comm.bytes_sent - sent > 200:
            overlapped.append(k)
        edit(k, comm.rank, [*module.parameters()], optimizer.param_groups[0])
        optimizer.step()
        optimizer.zero_grad()
        if k == 0:
            use_small_buckets(model._steppers[0].r)
    weights = torch.cat([p.detach().cpu().flatten() for p in module.parameters()])
    return Run(weights.numpy(), overlapped, comm.now() - start, comm.bytes_sent - sent)


@pytest.mark.slow
@pytest.mark.sample
@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("kind", STRATEGIES)
def test_overlap_changes_only_the_time(kind, edit):
    options = {"n": 5, "network": sim.Fabric(5, nic=1e4), "compute": sim.Constant(1.0)}
    early, late = (
        dectool.run(train, args=("cpu", kind, EDITS[edit], overlap), **options).values[0]
        for overlap in (True, False)
    )
    assert early.weights.tobytes() == late.weights.tobytes()
    if edit == "clipping":
        # Nothing is sent in vain but one more flag, in at most 8 rounds of an all-reduce.
        assert 0 <= early.last_bytes - late.last_bytes <= 8
    else:
        assert early.last_step - 1.0 < 0.75 * (late.last_step - 1.0)


@pytest.mark.slow
@pytest.mark.processes
def test_processes_between_hosts_send_from_the_backward_pass():
    def program(comm, overlap):
        return [
            train(comm, "cpu", kind, EDITS["once through data"], overlap) for kind in STRATEGIES
        ]

    env = {"MPIR_CVAR_NOLOCAL": "1"}
    real = dectool.run(program, n=2, backend="mpi", args=[True], env=env).values[0]
    for run, expected in zip(real, dectool.run(program, n=2, args=[False]).values[0], strict=True):
        assert run.weights.tobytes() == expected.weights.tobytes()
        assert run.overlapped == [3, 4, 6]
