"""Recurrent modules keep their weights in one buffer, as cuDNN reads them.

The stub has no cuDNN, so the tests build its buffer, and check it as PyTorch does in each call.
``tests/gpu/test_strategies_on_gpu.py`` has the same for cuDNN itself.
"""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

import dectool
from dectool import optim
from dectool.algorithms import State
from tests.cuda.checks import checked
from tests.cuda.test_training import SYNCHRONOUS, TWO_NODES
from tests.optim.test_checkpoint import ASYNCHRONOUS

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


def place(rnn):
    """Return the offset of each parameter, and the size of the buffer.

    The order is cuDNN's choice, so there are two here. Absent biases have room in the buffer too.
    """
    parameters = [*rnn.parameters()]
    if rnn.bias:
        parameters.sort(key=lambda p: -p.dim())
    offsets = {}
    end = 0
    for k, p in enumerate(parameters):
        offsets[p] = end
        end += p.numel() + (k % 2 and not rnn.bias) * 2 * len(p)
    return offsets, end


def flatten(rnn):
    """Do what ``flatten_parameters`` does with cuDNN."""
    offsets, size = place(rnn)
    buffer = rnn.weight_ih_l0.new_zeros(size)
    for p, start in offsets.items():
        p.data = buffer[start : start + p.numel()].view_as(p).copy_(p.data)


def is_flat(rnn):
    """Return whether the weights lie in the storage of the first, and the rest of it is zero."""
    offsets, size = place(rnn)
    buffer = rnn.weight_ih_l0.new_empty(0).set_(rnn.weight_ih_l0.untyped_storage())
    rest = buffer.cpu()
    for p, start in offsets.items():
        if p.data_ptr() != buffer.data_ptr() + start * p.element_size():
            return False
        rest[start : start + p.numel()] = 0
    return len(buffer) == size and not rest.any()


def build(comm, where, strategy, kind="SGD", *, flat=True, wraps_model=False):
    """Return a model with odd sizes, its optimizer, and a function that takes a step."""
    torch.manual_seed(comm.rank)
    layers = nn.Linear(2, 3), nn.GRU(3, 5, 2), nn.RNN(5, 3, 2, bias=False), nn.Linear(3, 1)
    model = nn.ModuleList(layers).to(where)
    if flat:
        flatten(model[1])
        flatten(model[2])
    model.forward = lambda: sum(
        (p - float(comm.rng("target").normal())).square().sum() for p in model.parameters()
    )
    # As for weight decay, the optimizer's order is neither the module's nor cuDNN's.
    groups = [{"params": [p for p in model.parameters() if p.dim() == dim]} for dim in (1, 2)]
    optimizer = getattr(torch.optim, kind)(groups, lr=0.05)
    if wraps_model:
        wrapped = optim.DistributedDataParallel(model, strategy, comm)
    else:
        wrapped = model
        optimizer = optim.DistributedOptimizer(optimizer, comm, strategy, model, check=False)

    def step():
        wrapped().backward()
        optimizer.step()
        optimizer.zero_grad()

    return model, optimizer, step


def read(model):
    return torch.cat([p.detach().cpu().flatten() for p in model.parameters()]).numpy()


def train(comm, where, strategy, kind, folder):
    model, optimizer, step = build(comm, where, strategy, kind, flat=where != "cpu")
    for k in range(7):
        step()
        if k == 3:
            optim.save(f"{folder}/{where[:3]}", optimizer)
            optim.load(f"{folder}/{where[:3]}", optimizer)
    optimizer.state_dict()  # completes a deferred average
    assert where == "cpu" or (is_flat(model[1]) and is_flat(model[2]))
    return read(model)


@pytest.mark.sample(1)
@pytest.mark.parametrize(("strategy", "kind"), SYNCHRONOUS, ids=lambda x: getattr(x, "name", x))
def test_weights_stay_flat_and_train_as_on_the_cpu(gpus, strategy, kind, tmp_path):
    args = strategy, kind, str(tmp_path)
    real = gpus.run(checked, args=(train, *args), timeout=60, **TWO_NODES)
    expected = dectool.run(train, args=("cpu", *args), **TWO_NODES)
    # The order of an all-reduce's sum depends on an element's offset.
    np.testing.assert_allclose(real.values, expected.values, rtol=1e-5, atol=1e-6)


@pytest.mark.sample(1)
@pytest.mark.parametrize("strategy", ASYNCHRONOUS, ids=lambda one: one.name)
def test_saved_windows_do_not_depend_on_the_offsets(gpus, strategy):
    """Versions up to 0.12, and the CPU, have the order of a model that is not flat."""

    def program(comm, where):
        def save_after_loading(saved, *, flat):
            model, optimizer, step = build(comm, where, strategy, flat=flat)
            if saved is None:
                for _ in range(6):
                    step()
            else:
                model.load_state_dict(saved[0])
                optimizer.load_state_dict(saved[1])
                optimizer._lifecycle.resume()
            optimizer._lifecycle.fence()
            assert is_flat(model[1]) == is_flat(model[2]) == flat
            state = optimizer.state_dict()
            windows = state["distributed"]["windows"].values()
            contents = [cell["content"] for window in windows for cell in window["cells"].values()]
            return (model.state_dict(), state), contents

        saved, contents = save_after_loading(None, flat=False)
        _, again = save_after_loading(saved, flat=True)
        torch.testing.assert_close(again, contents, rtol=0, atol=0)
        return len(contents)

    assert gpus.run(checked, args=[program], timeout=60, **TWO_NODES).values[0]


def test_freezing_and_the_module_wrapper(gpus):
    def program(comm, where):
        model, _, step = build(comm, where, optim.ATC(), wraps_model=True)
        found = []
        for frozen in ([], [*model[1].parameters()], [model[1].bias_hh_l0], []):
            model.requires_grad_(True)
            for p in frozen:
                p.requires_grad_(False)
            step()
            found.append(is_flat(model[1]))
        return found

    assert gpus.run(checked, args=[program], n=2).values == [[True, True, False, True]] * 2


def test_ranks_whose_weights_lie_differently_still_average_them(gpus):
    def program(comm, where):
        model, _, step = build(comm, where, optim.AWC(), flat=where != "cpu" and comm.rank == 1)
        step()
        step()
        return read(model)

    real = gpus.run(checked, args=[program], n=2).values
    assert np.array_equal(real, dectool.run(program, n=2, args=["cpu"]).values)


def test_a_strategy_that_writes_to_the_padding_adds_no_biases(gpus):
    def program(comm, where):
        class Shift(optim.Strategy):
            def init(self, r):
                return State()

            def step(self, r, s):
                r.x.flats[0].add_(1.0)
                return s

        model, _, step = build(comm, where, Shift())
        step()
        return is_flat(model[2])

    assert gpus.run(checked, args=[program], n=1).values == [True]
