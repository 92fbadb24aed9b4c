"""Models, training steps and their timing, shared by the training benchmarks."""

from __future__ import annotations

import inspect
import itertools
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn import functional

import dectool
from benchmarks._harness.emulated_hosts import Lab
from dectool import optim

Step = Callable[[Any, Any], None]

_DDP_OPTIONS = inspect.signature(torch.nn.parallel.DistributedDataParallel).parameters
_SYNC_BUFFERS: Any = (
    "forward_sync_buffers" if "forward_sync_buffers" in _DDP_OPTIONS else "broadcast_buffers"
)
"""DDP's option to broadcast buffers in each forward pass, which PyTorch has renamed."""


class Transformer(torch.nn.Module):
    """Predicts the next of 1,000 words: five layers, 9.7 million parameters."""

    def __init__(self, words: int = 1000, width: int = 384, layers: int = 5) -> None:
        super().__init__()
        self.embedding = torch.nn.Embedding(words, width)
        self.layers = torch.nn.ModuleList(
            torch.nn.TransformerEncoderLayer(width, 6, 4 * width, 0.0, batch_first=True)
            for _ in range(layers)
        )
        self.out = torch.nn.Linear(width, words)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        x = self.embedding(text)
        for layer in self.layers:
            x = layer(x)
        scores: torch.Tensor = self.out(x).flatten(0, 1)
        return scores


def mlp() -> torch.nn.Module:
    """Four layers, 10 million parameters."""
    widths = (784, 2048, 2048, 2048, 10)
    layers: list[torch.nn.Module] = []
    for before, after in itertools.pairwise(widths):
        layers += [torch.nn.Linear(before, after), torch.nn.ReLU()]
    return torch.nn.Sequential(*layers[:-1])


def images(batch: int) -> tuple[torch.Tensor, torch.Tensor]:
    return torch.randn(batch, 784), torch.randint(10, (batch,))


def text(batch: int) -> tuple[torch.Tensor, torch.Tensor]:
    return torch.randint(1000, (batch, 16)), torch.randint(1000, (batch * 16,))


class Residual(torch.nn.Sequential):
    """A bottleneck block of ResNet."""

    def __init__(self, width: int) -> None:
        layers: list[torch.nn.Module] = []
        inner = width // 4
        for before, after, side in ((width, inner, 1), (inner, inner, 3), (inner, width, 1)):
            convolution = torch.nn.Conv2d(before, after, side, padding=side // 2, bias=False)
            layers += [convolution, torch.nn.BatchNorm2d(after), torch.nn.ReLU()]
        super().__init__(*layers[:-1])

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return functional.relu(x + super().forward(x))


def resnet(width: int = 128) -> torch.nn.Module:
    """The stages of ResNet-50 in 154 tensors; at half its width, 6.1 million parameters."""
    widths = 3, width, 2 * width, 4 * width, 8 * width
    layers: list[torch.nn.Module] = []
    for (before, after), blocks in zip(itertools.pairwise(widths), (3, 4, 6, 3), strict=True):
        layers.append(torch.nn.Conv2d(before, after, 1, stride=2))
        layers += [Residual(after) for _ in range(blocks)]
    head = torch.nn.AdaptiveAvgPool2d(1), torch.nn.Flatten(), torch.nn.Linear(widths[-1], 10)
    return torch.nn.Sequential(*layers, *head)


def pictures(batch: int) -> tuple[torch.Tensor, torch.Tensor]:
    return torch.randn(batch, 3, 32, 32), torch.randint(10, (batch,))


MODELS: dict[str, tuple[Callable[[], torch.nn.Module], Callable[[int], Any], int]] = {
    "MLP": (mlp, images, 64),
    "transformer": (Transformer, text, 8),
    "ResNet": (resnet, pictures, 8),
}
"""The model, its batches, and a small batch size."""


class DDP(NamedTuple):
    """Options of ``DistributedDataParallel``, which always gets ``gradient_as_bucket_view``."""

    bucket_cap_mb: int = 4
    hook: str | None = None
    static_graph: bool = False

    def wrap(self, model: torch.nn.Module) -> torch.nn.Module:
        ddp = torch.nn.parallel.DistributedDataParallel(
            model,
            bucket_cap_mb=self.bucket_cap_mb,
            gradient_as_bucket_view=True,
            **{_SYNC_BUFFERS: False},
            static_graph=self.static_graph,
        )
        if self.hook == "fp16":
            ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)
        elif self.hook == "PowerSGD":
            state = powerSGD_hook.PowerSGDState(None, 2, start_powerSGD_iter=2)
            ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
        return ddp


def step_with(
    way: Any, comm: Any, make: Callable[[], torch.nn.Module], *, compiled: bool = False
) -> Step:
    """Return a function that takes a step of a model of its own.

    Args:
        way: A strategy, a :class:`DDP`, or ``None`` for a step without communication.
        comm: The communicator.
        make: Makes the model.
        compiled: Whether a strategy's model is compiled. The backend is ``aot_eager``, whose
            kernels are the eager ones, so that only the overlap can differ.
    """
    torch.manual_seed(0)
    model = make()
    optimizer: torch.optim.Optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    if isinstance(way, DDP):
        model = way.wrap(model)
    elif compiled:
        module: Any = torch.compile(model, backend="aot_eager")
        model = optim.DistributedDataParallel(module, way, comm)
    elif way is not None:
        optimizer = optim.DistributedOptimizer(optimizer, comm, way, model=model, sync="backward")

    def step(x: Any, y: Any) -> None:
        functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def in_turn(
    comm: Any, steps: Mapping[Any, Step], batch: Any, rounds: int, warm_up: int = 0
) -> dict[Any, float]:
    """Return the median time of each step on the slowest rank [s]."""
    return {name: one[0] for name, one in timed(comm, steps, batch, rounds, warm_up).items()}


def timed(
    comm: Any, steps: Mapping[Any, Step], batch: Any, rounds: int, warm_up: int = 0
) -> dict[Any, tuple[float, float]]:
    """Return the medians of each step's time and CPU time, on the slowest rank [s].

    The steps take turns in a random order, so that disturbances affect all alike.
    """
    names, order = list(steps), np.random.default_rng(0)
    found: dict[Any, list[Any]] = {name: [] for name in names}
    for _ in range(warm_up + rounds):
        for index in order.permutation(len(names)):
            comm.barrier()
            start, used = time.perf_counter(), time.process_time()
            steps[names[index]](*batch)
            seconds = np.array([time.perf_counter() - start, time.process_time() - used])
            found[names[index]].append(comm.allreduce(seconds, "max"))
    return {name: tuple(np.median(one[warm_up:], axis=0).tolist()) for name, one in found.items()}


def with_gloo(comm: Any, store: str, program: Callable[..., Any], *args: Any) -> Any:
    """Call a program whose ranks form a Gloo process group, through the file ``store``."""
    torch.set_num_threads(1)
    torch.distributed.init_process_group(
        "gloo", init_method=f"file://{store}", rank=comm.rank, world_size=comm.size
    )
    try:
        return program(comm, *args)
    finally:
        torch.distributed.destroy_process_group()


def on_hosts(
    program: Callable[..., Any], hosts: int, ranks: int, rate: float | None, *args: Any, **how: Any
) -> Any:
    """Return rank 0's value of a program whose ranks also form a Gloo process group.

    Args:
        program: Takes the communicator and ``args``.
        hosts: Number of network namespaces.
        ranks: Ranks on each.
        rate: Rate of their links [byte/s], or ``None`` for no limit; one host then is this machine.
        *args: Arguments of the program.
        **how: Arguments of :func:`dectool.run`.
    """
    env = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    with ExitStack() as stack:
        job = f"{stack.enter_context(tempfile.TemporaryDirectory())}/store", program, *args
        if rate is None and hosts == 1:
            how |= {"n": ranks}
        else:
            lab = stack.enter_context(Lab(hosts, rate=rate, mtu=9000))
            how |= {"hosts": [f"{one}:{ranks}" for one in lab.addresses], "launcher": lab.launcher}
            env |= {**lab.variables, "GLOO_SOCKET_IFNAME": "eth0"}
        return dectool.run(with_gloo, backend="mpi", args=job, env=env, **how).values[0]
