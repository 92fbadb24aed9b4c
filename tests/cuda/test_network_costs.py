"""What a step and a record of a network cost on one GPU, and runs on a GPU that is too small."""

from __future__ import annotations

import gc
from contextlib import contextmanager

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset, default_collate

import dectool
from dectool import algorithms, problems, topology
from tests.cuda.checks import checked, read_counters
from tests.problems import models
from tests.problems.models import BATCH, INPUTS, LABELS

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


def run_on_one_gpu(gpus, program, *args):
    job = (lambda comm, where: program(*args),)
    return gpus.run(checked, n=1, args=job, timeout=120).values[0]


def solve(problem, steps=2, **options):
    options = {"record_every": steps, "batch_size": BATCH, "device": "cuda", **options}
    graph = topology.ring(problem.size)
    return dectool.solve(algorithms.ATC(lr=0.01), problem, topology=graph, steps=steps, **options)


def assert_equals_cpu(history, problem, steps=2, **options):
    expected = solve(problem, steps, device=None, **options)
    np.testing.assert_allclose(history.x, expected.x, atol=1e-12)
    np.testing.assert_allclose(history["objective"], expected["objective"], atol=1e-12)
    np.testing.assert_allclose(history["accuracy"], expected["accuracy"], atol=1e-12)


def count_costs(problem, steps, **options):
    """Return the launches, copied bytes and waits of a run; ``cudaFree`` does not count."""

    def read():
        counters = read_counters()
        frees = torch.cuda.memory_stats().get("num_device_free", 0)
        return np.array([counters.launches, counters.host_bytes, counters.waits - frees])

    before = read()
    history = solve(problem, steps, offload=False, **options)
    costs = read() - before
    assert_equals_cpu(history, problem, steps, **options)
    return costs


def count_step(problem):
    solve(problem, 1)  # what a process does once
    return (count_costs(problem, 2) - count_costs(problem, 1)).tolist()


def compute_loss(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def collate_on_cpu(samples):
    assert not any(part.is_cuda for sample in samples for part in sample)
    return default_collate(samples)


FORMS = {
    "pairs": ((INPUTS, LABELS), {}),
    "compute_loss": ((INPUTS, LABELS), {"compute_loss": compute_loss}),
    "three tensors": (TensorDataset(INPUTS, LABELS, LABELS), {"compute_loss": compute_loss}),
    "a function": (lambda rank: (INPUTS[rank::3], LABELS[rank::3]), {}),
    "random transforms": (models.Jittered(), {}),
    "collate_fn": ((INPUTS, LABELS), {"collate_fn": collate_on_cpu}),
}


@pytest.mark.parametrize("form", FORMS)
def test_a_step_uploads_only_indices_unless_the_host_makes_the_batch(gpus, form):
    def program():
        dataset, options = FORMS[form]
        model = models.create_model("batch norm")
        return count_step(problems.Network(model, dataset, n=3, **options))

    _, copied, waits = run_on_one_gpu(gpus, program)
    sample = INPUTS[0].nbytes + 8 if form in ("random transforms", "collate_fn") else 8
    assert (copied, waits) == (3 * BATCH * sample, 0)


def test_the_launches_of_vmap_do_not_grow_with_the_ranks(gpus):
    def program(n):
        model = nn.Sequential(nn.Flatten(), nn.Linear(16, 1 << 14)).double()  # 2 MB for each rank
        return count_step(problems.Network(model, (INPUTS, LABELS), n=n))[0]

    assert run_on_one_gpu(gpus, program, 3) == run_on_one_gpu(gpus, program, 18)


def test_the_extra_launches_of_an_ordinary_pass_do_not_grow_with_the_layers(gpus):
    def program(layers):
        model = models.create_model(*["batch norm"] * layers)
        ours = count_step(problems.Network(model, (INPUTS, LABELS), n=3))[0]
        batch = INPUTS[:BATCH].cuda(), LABELS[:BATCH].cuda()
        model.cuda()
        before = read_counters().launches
        compute_loss(model, batch).backward()
        return ours - 3 * (read_counters().launches - before)

    assert run_on_one_gpu(gpus, program, 1) == run_on_one_gpu(gpus, program, 5)


@pytest.mark.parametrize("options", [{}, {"compute_loss": compute_loss}], ids=["pairs", "loop"])
def test_the_launches_of_a_record_do_not_grow_with_the_samples(gpus, options):
    def program(copies):
        dataset = INPUTS.repeat(copies, 1, 1), LABELS.repeat(copies)
        problem = problems.Network(models.create_model(), dataset, n=3, **options)
        solve(problem, 1)
        launches, _, waits = count_costs(problem, 2, record_every=1) - count_costs(problem, 2)
        return launches, waits

    assert run_on_one_gpu(gpus, program, 1) == run_on_one_gpu(gpus, program, 150)


def test_a_random_collator_gives_the_objective_of_the_cpu(gpus):
    def scale_randomly(samples):
        inputs, labels = default_collate(samples)
        return torch.rand(()) * inputs, labels

    def program():
        model = models.create_model("batch norm")
        problem = problems.Network(model, (INPUTS, LABELS), n=3, collate_fn=scale_randomly)
        assert_equals_cpu(solve(problem), problem)

    run_on_one_gpu(gpus, program)


def test_channels_last_survives(gpus):
    def program():
        model = nn.Sequential(nn.Conv2d(2, 3, 2), nn.BatchNorm2d(3), nn.Flatten()).double()
        images = INPUTS.view(-1, 2, 2, 4).to(memory_format=torch.channels_last)
        formats = set()

        @model[0].register_forward_pre_hook
        def note_formats(layer, inputs):
            if layer.training and inputs[0].is_cuda:
                formats.update(x.stride(1) for x in (layer.weight, *inputs))

        model.to(memory_format=torch.channels_last)
        problem = problems.Network(model, (images, LABELS), n=3)
        assert_equals_cpu(solve(problem), problem)
        return formats

    assert run_on_one_gpu(gpus, program) == {1}


@contextmanager
def limit_memory(nbytes):
    gc.collect()
    torch.cuda.empty_cache()
    total = torch.cuda.mem_get_info()[1]
    torch.cuda.set_per_process_memory_fraction((torch.cuda.memory_reserved() + nbytes) / total)
    try:
        yield
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)


class Expands(nn.Module):
    """Takes 1 MB for each sample on a GPU, which no layer's output shows."""

    def forward(self, x):
        copies = x[..., None].expand(*x.shape, 1 << 13 if x.is_cuda else 1)
        return x + torch.zeros_like(copies)[..., 0]


def test_passes_shrink_to_the_memory_and_a_resume_keeps_their_sizes(gpus):
    def program():
        model = models.create_model().insert(0, Expands())
        problem = problems.Network(model, (INPUTS.repeat(2, 1, 1), LABELS.repeat(2)), n=12)
        with limit_memory(36 << 20):
            small = solve(problem)
        assert_equals_cpu(small, problem)
        resumed = solve(problem, 4, resume=small)
        return [history.about["sizes"] for history in (small, resumed, solve(problem))]

    small, resumed, large = run_on_one_gpu(gpus, program)
    assert small == resumed
    assert small["ranks per gradient of 4 samples"] < 12 <= large["ranks per gradient of 4 samples"]
    assert small["samples per evaluation pass"] < 72 <= large["samples per evaluation pass"]


@pytest.mark.parametrize("options", [{}, {"compute_loss": compute_loss}], ids=["pairs", "loop"])
def test_data_that_do_not_fit_stay_on_the_host(gpus, options):
    def program():
        torch.manual_seed(0)
        inputs = torch.randn(len(LABELS) * 20, 1 << 13).double()  # 47 MB
        model = nn.Linear(1 << 13, 3).double()
        problem = problems.Network(model, (inputs, LABELS.repeat(20)), n=3, **options)
        with limit_memory(32 << 20):
            history = solve(problem)
        assert_equals_cpu(history, problem)

    run_on_one_gpu(gpus, program)
