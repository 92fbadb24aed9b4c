"""Checks that passes as CUDA graphs train as ordinary ones; on a GPU, or with a stand-in."""

import functools
import gc
import importlib
import io
import itertools
import math
import sys
import tempfile
import threading
import time
import weakref
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset, default_collate

import dectool
from dectool import algorithms, problems, sim, topology
from dectool.problems.torch import _capture, _rank_passes
from tests.problems.models import BATCH, INPUTS, LABELS, create_model

SETTINGS = {"temperature": 1.0, "calls": 0}
STEPS = 5


class Branches(nn.Module):
    def forward(self, x):
        return x.tanh() if x[0, 0, 0] > 0 else x


class CountsCalls(nn.Module):
    """Its output changes only long after the checks of the constructor."""

    calls = 0

    def forward(self, x):
        self.calls += self.training
        return 0.5 * x if self.calls > 10 else x


class CountsInGlobal(nn.Module):
    def forward(self, x):
        SETTINGS["calls"] += self.training and x.is_cuda
        return 0.5 * x if SETTINGS["calls"] > 10 else x


class DrawsFromNumPy(nn.Module):
    def forward(self, x):
        return 0.5 * x if self.training and np.random.random() < 0.2 else x  # noqa: NPY002


class HasTemperature(nn.Module):
    def forward(self, x):
        return x / SETTINGS["temperature"]


class Iterates(nn.Module):
    def __init__(self):
        super().__init__()
        self.factors = iter([1.0] * 12 + [0.5] * 100)

    def forward(self, x):
        return next(self.factors) * x if self.training else x


class ReadsClock(nn.Module):
    def forward(self, x):
        return x if time.time() > 0 else -x


@functools.cache
def load_settings():
    return {"temperature": 1.0}


class ReadsCache(nn.Module):
    def forward(self, x):
        return x / load_settings()["temperature"]


class ReadsTable(nn.Module):
    table = np.ones(1 << 17)

    def forward(self, x):
        return x / float(self.table[12345])


class Prints(nn.Module):
    def forward(self, x):
        print(end=" ")
        return x


class UploadsWithoutWait(nn.Module):
    def forward(self, x):
        factors = torch.linspace(0.5, 1.5, x.shape[-1], pin_memory=x.is_cuda)
        return x * factors.to(x.device, non_blocking=True)


class UploadsList(nn.Module):
    def forward(self, x):
        return x * torch.tensor([0.5, 1.0, 1.5, 2.0], device=x.device)


class SelectsByMask(nn.Module):
    def forward(self, x):
        return x + x[x > 0].mean()


class AssignsByMask(nn.Module):
    def forward(self, x):
        clipped = x.clone()
        clipped[x > 1] = x.mean()
        return clipped


DECLINED = {
    Branches: "a pass waits for the GPU",
    CountsCalls: "a pass changes an attribute or a variable",
    CountsInGlobal: "a pass changes an attribute or a variable",
    DrawsFromNumPy: "a pass draws random numbers on the host",
    HasTemperature: "any more, since a value that the model or the loss reads has changed",
    Iterates: "can read an object of type list_iterator",
    ReadsClock: "can read the module time",
    ReadsCache: "can read the results that a function has cached",
    ReadsTable: "can read a large NumPy array",
    Prints: "a pass prints",
    UploadsWithoutWait: "a pass copies values between the host and the GPU",
    UploadsList: "a pass copies values between the host and the GPU",
    SelectsByMask: "a pass waits for the GPU",
    AssignsByMask: "a pass waits for the GPU",
}
"""Layers whose passes a graph cannot repeat, with the reason that the history gives."""


@dataclass(frozen=True)
class Annealing(algorithms.Algorithm):
    """Diffusion, which raises the temperature from the fourth step on."""

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        SETTINGS["temperature"] = max(1.0, grad.step - 1.0)
        return algorithms.State(x=comm.neighbor_allreduce(s.x - 0.2 * grad(s.x)))


@contextmanager
def without_graphs():
    with patch.object(_capture, "can_capture", lambda place: False):
        yield


def create_problem(*layers, n=3, extra=None, dtype=torch.float64, **options):
    """Return a problem with some of ``models.LAYERS``, and optionally a further layer."""
    model = create_model(*layers)
    if extra is not None:
        model.insert(1, extra())
    return problems.Network(model.to(dtype), (INPUTS, LABELS), n=n, **options)


def solve(problem, algorithm=None, **options):
    SETTINGS.update(temperature=1.0, calls=0)
    options = {"steps": STEPS, "record_every": 100, "device": "cuda", **options}
    graph = topology.ring(problem.size)
    algorithm = algorithm or algorithms.ATC(lr=0.2)
    return dectool.solve(algorithm, problem, topology=graph, batch_size=BATCH, **options)


def compare_with_ordinary(problem, algorithm=None, tolerance=1e-12, **options):
    """Check a run against one with ordinary passes, and return which passes it took."""
    found = solve(problem, algorithm, **options)
    with without_graphs():
        expected = solve(problem, algorithm, **options)
    assert "graphs" not in expected.about["passes"]
    np.testing.assert_allclose(found.x, expected.x, rtol=0, atol=tolerance)
    np.testing.assert_allclose(found["objective"], expected["objective"], rtol=0, atol=tolerance)
    return found.about["passes"]


def check_declined(layer):
    problem = create_problem("batch norm", extra=layer)
    algorithm = Annealing() if layer is HasTemperature else None
    passes = compare_with_ordinary(problem, algorithm)
    assert passes.startswith("one for each rank, not as CUDA graphs")
    assert DECLINED[layer] in passes


def check_temperature_under_vmap():
    passes = compare_with_ordinary(create_problem(extra=HasTemperature), Annealing())
    assert passes.startswith("vmap, not as CUDA graphs any more")


@dataclass(frozen=True)
class Reweighting(Annealing):
    """Diffusion, which changes the weight of a class in the fourth step."""

    loss: nn.Module

    def step(self, comm, s, grad):
        self.loss.weight = torch.tensor([1.0, 2.0, 5.0 if grad.step > 2 else 3.0]).double()
        return algorithms.State(x=comm.neighbor_allreduce(s.x - 0.2 * grad(s.x)))


def check_changed_loss():
    """The GPU has a copy of a loss with tensors, which must follow the original."""
    histories = []
    for device in ("cuda", None):
        loss = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0]).double())
        problem = create_problem("batch norm", loss=loss)
        histories.append(solve(problem, Reweighting(loss), device=device))
    np.testing.assert_allclose(histories[0].x, histories[1].x, atol=1e-12)


class HidesTemperature(nn.Module):
    """Reads an attribute of a library, which no search for the user's values follows."""

    def forward(self, x):
        return x / getattr(math, "temperature", 1.0)


def check_hidden_change():
    """A run raises instead of returning the steps that a stale graph has computed."""

    def anneal(X):
        math.temperature += 1.0
        return 0.0

    problem = create_problem("batch norm", extra=HidesTemperature)
    stale = pytest.raises(dectool.errors.ArgumentError, match="changed unnoticed")
    with patch.object(math, "temperature", 1.0, create=True), stale:
        solve(problem, steps=10, record_every=5, metrics={"anneal": anneal}, backend="sim")


LATE_CHANGES = {
    "last step": {"steps": 5, "record_every": 1},
    "stop rule": {"steps": 20, "record_every": 1, "stop": lambda record: record["step"] >= 5},
    "duration": {"steps": None, "record_every": None, "duration": 5.5, "record_interval": 1.1},
}
"""Runs that end before the first regular comparison of their graphs."""


def anneal_from_the_third_step(record):
    math.temperature = 2.0 if record["step"] >= 3 else 1.0


def check_hidden_change_at_the_end(name, backend):
    problem = create_problem("batch norm", extra=HidesTemperature)
    options = {"on_record": anneal_from_the_third_step, **LATE_CHANGES[name]}
    stale = pytest.raises(dectool.errors.ArgumentError, match="changed unnoticed")
    with patch.object(math, "temperature", 1.0, create=True), stale:
        solve(problem, backend=backend, compute=sim.PerRank([1.0] * 3), **options)


def check_hidden_change_before_a_checkpoint():
    """The file keeps the last step that was right."""
    problem = create_problem("batch norm", extra=HidesTemperature)
    options = {"on_record": anneal_from_the_third_step, "record_every": 1, "checkpoint_every": 2}
    stale = pytest.raises(dectool.errors.ArgumentError, match="changed unnoticed")
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "run.npz")
        with patch.object(math, "temperature", 1.0, create=True), stale:
            solve(problem, steps=7, checkpoint=path, **options)
        assert dectool.History.load(path).step == 2


INSTALLED = """
import torch

TEMPERATURE = 1.0

class Gate(torch.nn.Module):
    sharpness = 1.0

    def forward(self, x):
        return x * (self.sharpness * x / TEMPERATURE).sigmoid()
"""


@contextmanager
def install_layers():
    with tempfile.TemporaryDirectory() as folder:
        site = Path(folder, "site-packages")
        site.mkdir()
        (site / "installed_layers.py").write_text(INSTALLED)
        try:
            with patch.object(sys, "path", [str(site), *sys.path]):
                yield importlib.import_module("installed_layers")
        finally:
            sys.modules.pop("installed_layers", None)


def check_installed_setting(name):
    with install_layers() as module:
        owner = module if name == "TEMPERATURE" else module.Gate

        def anneal(record):
            setattr(owner, name, 2.0 if record["step"] == 3 else 1.0)

        problem = create_problem("batch norm", extra=module.Gate)
        passes = compare_with_ordinary(problem, record_every=1, on_record=anneal)
    assert "any more, since a value that the model or the loss reads has changed" in passes


class Mixup(nn.Module):
    """Its collator draws the share that its loss reads."""

    share = 1.0

    def draw(self):
        self.share = torch.rand(()).item()

    def read(self, device):
        return self.share

    def collate(self, samples):
        self.draw()
        return default_collate(samples)

    def forward(self, model, batch):
        scores, labels = model(batch[0]), batch[1]
        share = self.read(scores.device)
        own = nn.functional.cross_entropy(scores, labels)
        return share * own + (1 - share) * nn.functional.cross_entropy(scores, labels.flip(0))


class MixupWithBuffer(Mixup):
    """The GPU gets a copy of it."""

    def __init__(self):
        super().__init__()
        self.register_buffer("weights", torch.ones(3))


class MixupOnGpu(Mixup):
    """Neither the address nor the version of its share changes."""

    def __init__(self):
        super().__init__()
        self.share = torch.ones((), dtype=torch.float64, device="cuda")

    def draw(self):
        self.share.data.fill_(torch.rand(()).item())

    def read(self, device):
        return self.share.to(device)


MIXUPS = Mixup, MixupWithBuffer, MixupOnGpu


def check_collator(kind):
    mixup = kind()
    options = {"n": 3, "collate_fn": mixup.collate, "compute_loss": mixup}
    problem = problems.Network(create_model(), TensorDataset(INPUTS, LABELS), **options)
    np.testing.assert_allclose(solve(problem).x, solve(problem, device=None).x, atol=1e-12)


def check_shared_write(replaces_memory):
    """A loss adds itself to a tensor through ``.data``, exactly once for each gradient."""
    total = torch.zeros((), dtype=torch.float64, device="cuda")

    def compute_loss(model, batch):
        loss = nn.functional.cross_entropy(model(batch[0]), batch[1])
        if loss.is_cuda and loss.requires_grad and replaces_memory:
            total.data = total.data + loss.data
            total.data = total.data + 1.0
        elif loss.is_cuda and loss.requires_grad:
            total.data.add_(loss.data)
        return loss

    problem = create_problem("batch norm", compute_loss=compute_loss)
    assert "not as CUDA graphs" in solve(problem).about["passes"]
    found = total.item()
    total.zero_()
    with without_graphs():
        solve(problem)
    assert found == pytest.approx(total.item(), rel=1e-12)


class MovesWeights(nn.Linear):
    """Gives its weights new memory in each pass, as ``flatten_parameters()`` does on a GPU."""

    def __init__(self):
        super().__init__(4, 4)

    def forward(self, x):
        packed = torch.cat([self.weight.data.flatten(), self.bias.data])
        self.weight.data = packed[:16].view(4, 4)
        self.bias.data = packed[16:]
        return super().forward(x)


def check_other_thread():
    """A thread reads a tensor and prints during every pass, also during those of a capture."""
    value = torch.ones((), device="cuda")
    errors = []
    asked, answered = threading.Semaphore(0), threading.Semaphore(0)
    is_over = threading.Event()

    def log():
        while asked.acquire() and not is_over.is_set():
            try:
                print(value.item())
            except RuntimeError as error:
                errors.append(error)
            answered.release()

    def write_gradient(*arguments):
        write(*arguments)
        asked.release()
        answered.acquire()
        calls.append(None)

    write, calls = _rank_passes._write_gradient, []
    thread = threading.Thread(target=log)
    thread.start()
    try:
        with (
            patch.object(_rank_passes, "_write_gradient", write_gradient),
            redirect_stdout(io.StringIO()) as printed,
        ):
            passes = solve(create_problem("batch norm")).about["passes"]
    finally:
        is_over.set()
        asked.release()
        thread.join()
    assert not errors
    assert printed.getvalue() == "1.0\n" * len(calls)
    assert passes == "one for each rank, as CUDA graphs on 3 streams"


def check_interrupted_replay(backend):
    """No graph outlives its run, although a notebook keeps the traceback."""
    alive, replays = weakref.WeakSet(), []
    capture = _capture.capture

    class Graph:
        def __init__(self, work, generator):
            self.replay = capture(work, generator)
            alive.add(self)

        def __call__(self):
            replays.append(None)
            if len(replays) == 8:
                raise KeyboardInterrupt
            self.replay()

    gc.disable()
    try:
        with patch.object(_capture, "capture", Graph), pytest.raises(KeyboardInterrupt) as caught:
            solve(create_problem("batch norm"), backend=backend)
        assert caught.tb is not None
        assert not alive
    finally:
        gc.enable()


def check_rounding(size):
    """Each pass has another relative error of some size, as from atomic sums under TF32."""
    write, signs = _rank_passes._write_gradient, itertools.cycle([1, -1, 0])

    def write_gradient(*arguments):
        write(*arguments)
        arguments[-1].mul_(1 + size * next(signs))

    with patch.object(_rank_passes, "_write_gradient", write_gradient):
        passes = solve(create_problem("batch norm"), steps=12).about["passes"]
    assert passes.endswith("on 3 streams" if size < 0.01 else "than an ordinary pass")


def check_nested_run():
    """The graphs of a run within a record have other streams, which later runs use again."""
    capture, streams = _capture.capture, []

    def note_stream(work, generator):
        streams.append(torch.cuda.current_stream())
        return capture(work, generator)

    def personalize(record):
        if record["step"] in (2, 3):
            solve(create_problem("batch norm"), steps=2)

    with patch.object(_capture, "capture", note_stream):
        solve(create_problem("batch norm"), record_every=1, on_record=personalize)
    outer, first, second = itertools.batched(streams[-9:], 3, strict=True)
    assert first == second
    assert len({*outer, *first}) == 6


class NamesGpu(nn.Module):
    def forward(self, x):
        return x + torch.zeros(4, device="cuda")


def check_named_gpu():
    line = NamesGpu.forward.__code__.co_firstlineno + 1
    with pytest.raises(dectool.errors.ArgumentError, match=rf"graphs.py:{line} .*device=x.device"):
        create_problem(extra=NamesGpu)


def compute_smoothed_loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0].mul_(2.0)), batch[1], label_smoothing=0.1)


CAPTURED = {
    "vmap": (lambda: create_problem("tied", "frozen"), "vmap, as CUDA graphs"),
    "batch norm": (
        lambda: create_problem("batch norm"),
        "one for each rank, as CUDA graphs on 3 streams",
    ),
    "more ranks than streams": (
        lambda: create_problem("batch norm", n=11),
        "one for each rank, as CUDA graphs on 8 streams",
    ),
    "moved weights": (
        lambda: create_problem("batch norm", extra=MovesWeights),
        "one for each rank, as CUDA graphs on 3 streams",
    ),
    "compute_loss": (
        lambda: create_problem("frozen", compute_loss=compute_smoothed_loss),
        "one for each rank, as CUDA graphs on 3 streams",
    ),
}
"""Problems whose passes become graphs, with what the history says."""


def check_captured(name, **options):
    create, passes = CAPTURED[name]
    assert compare_with_ordinary(create(), **options) == passes
