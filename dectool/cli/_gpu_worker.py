"""The checks of ``dectool doctor --gpu``: each trains a small CNN on the GPU and on the CPU."""

from __future__ import annotations

import copy
import faulthandler
import gc
import json
import sys
import time
import traceback
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, final

import numpy as np
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

import dectool
from dectool import compression, problems, topology
from dectool.algorithms import Algorithm, State, TorchAlgorithm
from dectool.cli._gpu_check import COMPRESSORS, PLAIN, ROUNDS, Result
from dectool.errors import AdviceWarning

_RANKS = 8
_BATCH = 16
_WIDTH = 32
_LR = 0.05
_TOLERANCE = 1e-3
_TIMED = 0.5
"""Least time of the steps that are timed [s]."""
_TIMEOUT = 300
"""Time after which a check counts as hanging [s]."""
_FRAMES = 8


@final
@dataclass(frozen=True)
class _Step(Algorithm):
    """A variant of decentralized SGD, written for one rank as a user would."""

    __module__ = "__main__"  # the steps of dectool's own classes get the arrays of all ranks

    kind: str
    compressor: Any = None

    def init(self, comm: Any, x: Any, grad: Any) -> State:
        if self.kind == "tracking":
            return State(x=x, y=np.zeros_like(x), g=np.zeros_like(x))
        return State(x=x)

    def step(self, comm: Any, s: State, grad: Any) -> State:
        g = grad(s.x)
        if self.compressor is not None:
            return State(x=comm.neighbor_allreduce(comm.compress(s.x, self.compressor)) - _LR * g)
        if self.kind == "tracking":
            y = comm.neighbor_allreduce(s.y + g - s.g)
            return State(x=comm.neighbor_allreduce(s.x - _LR * y), y=y, g=g)
        if self.kind == "layer-wise":
            for layer in grad.layers(g).values():
                layer /= 1 + np.linalg.norm(layer)
            return State(x=s.x - _LR * comm.allreduce(g))
        x = s.x - _LR * g
        if self.kind == "median":
            return State(x=np.median(np.vstack([x, comm.neighbor_allgather(x)]), axis=0))
        return State(x=comm.neighbor_allreduce(x))


@final
@dataclass(frozen=True)
class _Round(TorchAlgorithm):
    """Decentralized SGD in PyTorch."""

    __module__ = "__main__"

    def configure_optimizer(self, model: Any) -> Any:
        return torch.optim.SGD(model.parameters(), _LR)

    def train_round(self, comm: Any, local: Any) -> None:
        _descend(local.model, local.optimizer, *local.batch())
        local.model.load_state_dict(comm.neighbor_allreduce(local.model.state_dict()))


def _descend(model: Any, optimizer: Any, inputs: Any, labels: Any) -> None:
    optimizer.zero_grad()
    torch.autograd.backward(nn.functional.cross_entropy(model(inputs), labels))
    optimizer.step()


@final
class _Workload:
    """The model and the data of all checks."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        self._model = nn.Sequential(
            nn.Conv2d(3, _WIDTH, 3),
            nn.Tanh(),  # at the kink of a ReLU, rounding could change a gradient
            nn.Flatten(),
            nn.Linear(36 * _WIDTH, 4 * _WIDTH),
            nn.Tanh(),
            nn.Linear(4 * _WIDTH, 10),
        )
        self._data = torch.randn(_RANKS * _BATCH, 3, 8, 8), torch.arange(_RANKS * _BATCH) % 10
        self._ring = topology.ring(_RANKS)
        self.problem = problems.Network(self._model, self._data, n=_RANKS)
        shape = _RANKS, self.problem.dim
        self._apart = 0.02 * np.random.default_rng(0).standard_normal(shape, np.float32)

    def train(self, check: str, device: str, steps: int) -> tuple[Any, Any, float]:
        """Return the first and the last iterates of a check, and the bytes that it has sent."""
        if check == PLAIN:
            return self.problem.initial(0), self._train_plainly(device, steps), 0
        kind, _, option = check.partition(", ")
        compressor = compression.get(kind) if kind in COMPRESSORS else None
        history = dectool.solve(
            _Round() if check == ROUNDS else _Step(kind, compressor),
            self.problem,
            topology=self._ring,
            steps=steps,
            record_every=steps,
            batch_size=_BATCH,
            x0=None if compressor is None else self._apart,
            device=device,
            offload=None if check == ROUNDS else option == "offload=True",
            progress=False,
        )
        if history.step < steps:
            raise FloatingPointError(f"the run on {device} has diverged at step {history.step}")
        return history.x0, history.x, history.last["bytes"]

    def _train_plainly(self, device: str, steps: int) -> Any:
        """Return the iterates of decentralized SGD with a model and an optimizer for each rank."""
        models = [copy.deepcopy(self._model).to(device) for _ in range(_RANKS)]
        optimizers = [torch.optim.SGD(model.parameters(), _LR) for model in models]
        shards = [values.to(device).chunk(_RANKS) for values in self._data]
        W = torch.tensor(self._ring.to_dense(), dtype=torch.float32).to(device)
        for _ in range(steps):
            for arguments in zip(models, optimizers, *shards, strict=True):
                _descend(*arguments)
            with torch.no_grad():
                X = W @ torch.stack([parameters_to_vector(one.parameters()) for one in models])
                for x, model in zip(X, models, strict=True):
                    nn.utils.vector_to_parameters(x, model.parameters())
        return X.cpu().numpy()


def _time_step(train: Callable[[int], object]) -> float:
    """Return the time of a step [s], without the setup and the records of a run."""

    def measure(steps: int) -> float:
        start = time.perf_counter()
        train(steps)  # its download of the result waits for the GPU
        return time.perf_counter() - start

    setup = measure(1)
    steps = 2
    while (seconds := measure(1 + steps) - setup) <= _TIMED:
        steps *= 4
    return seconds / steps


def _measure(check: str) -> Result:
    train = partial(_Workload().train, check)
    # A compressor needs the same input on both devices, since it magnifies their rounding.
    steps = 1 if check in COMPRESSORS else 3
    x0, expected, expected_bytes = train("cpu", steps)
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    with warnings.catch_warnings():
        if check in COMPRESSORS:  # a fallback to the CPU would pass without the kernels
            warnings.filterwarnings("error", ".*falls back to the CPU", AdviceWarning)
        _, x, sent = train("cuda", steps)
    peak = torch.cuda.max_memory_allocated()
    error = float(np.abs(x - expected).max() / np.abs(expected - x0).max())
    if not np.isfinite(error):
        return Result(check, "the result is not finite")
    if error > _TOLERANCE:
        return Result(check, f"the error against the CPU exceeds {_TOLERANCE:.0e}", error)
    if sent != expected_bytes:
        return Result(check, f"it sends {sent} bytes, but {expected_bytes} on the CPU", error)
    return Result(check, None, error, _time_step(partial(train, "cuda")), peak)


def run_check(check: str) -> Result:
    """Compare one check with the CPU, and time it. This turns TF32 off in the process."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", RuntimeWarning)
        warnings.simplefilter("always", AdviceWarning)
        try:
            torch.backends.cudnn.allow_tf32 = False
            torch.backends.cuda.matmul.allow_tf32 = False
            result = _measure(check)
        except Exception as error:
            result = Result(check, f"{type(error).__name__}: {error}", notes=_list_frames(error))
    messages = dict.fromkeys(str(warning.message) for warning in caught)
    return result._replace(notes=[*result.notes, *messages])


def _list_frames(error: BaseException) -> list[str]:
    """Return the innermost frames of an error's first cause, with modules in place of files."""
    while error.__cause__ is not None:
        error = error.__cause__
    frames = [*traceback.walk_tb(error.__traceback__)][-_FRAMES:]
    return [
        f"{frame.f_globals.get('__name__')}, line {line}, in {frame.f_code.co_name}"
        for frame, line in frames
    ]


def _describe_gpu() -> dict[str, str]:
    """Return the head of the report, or exit with the reason why there is no GPU."""
    version = torch.__version__
    if not (torch.version.cuda or torch.version.hip):
        sys.exit(f"PyTorch {version} is built without CUDA; install a CUDA build of PyTorch")
    if not torch.cuda.is_available():
        sys.exit(f"PyTorch {version} finds no GPU; check nvidia-smi and CUDA_VISIBLE_DEVICES")
    gpu = torch.cuda.get_device_properties(0)
    dim = _Workload().problem.dim
    return {
        "torch": version,
        "cuda": torch.version.cuda or f"ROCm {torch.version.hip}",
        "gpu": f"{gpu.name}, capability {gpu.major}.{gpu.minor}, {gpu.total_memory >> 20} MiB",
        "workload": f"{_RANKS} ranks, a CNN of {dim:,} parameters, batch size {_BATCH}",
    }


def main(path: str, *checks: str) -> None:
    """Write a line of JSON for the GPU, and one for each check up to the first that fails."""
    faulthandler.enable()
    faulthandler.dump_traceback_later(_TIMEOUT, exit=True)
    with open(path, "w", encoding="utf-8") as file:
        print(json.dumps(_describe_gpu()), file=file, flush=True)
        for check in checks:
            faulthandler.dump_traceback_later(_TIMEOUT, exit=True)
            result = run_check(check)
            print(json.dumps(result._asdict()), file=file, flush=True)
            if result.failure:
                return
