"""What the host does in a training step on GPUs: launches, waits, NCCL calls and CPU time.

No GPU is used. On the CUDA stub, PyTorch's and dectool's code runs up to each launch. The model has
the 161 parameter tensors of ResNet-50, and computes nothing. Figures are those of rank 0, beyond a
step without communication. Each strategy takes turns with PyTorch's DDP, which its time refers to.
The messages of windows really pass between the hosts, so their tensors have a 16th of the size.
Their launches include a background thread's copies; their time does not, but it includes polling,
which varies widely. ``QAdam`` and ``OneBitAdam`` replace the step of AdamW, which is subtracted.

    .venv-cuda/bin/python -m benchmarks.cuda_stub.host_time [--ranks 2 4 8] [--only minmax8]
"""

from __future__ import annotations

import argparse
import gc
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist

import dectool
from dectool import optim, topology
from dectool.compat.bagua.torch_api.algorithms.async_model_average import AsyncModelAverageAlgorithm
from dectool.integrations.ddp import compression_hook
from tests.clusters import import_module
from tests.cuda import stub

COMPRESSORS = ("cast:bfloat16", "minmax8", "sign", "qsgd:4", "topk:0.01")

WINDOWS: dict[str, Any] = {
    "WindowAverage": optim.WindowAverage(),
    "WindowAverage, minmax8": optim.WindowAverage("minmax8"),
    "OverlapSGP": optim.OverlapSGP(),
    "ADPSGD": optim.ADPSGD(),
    "AsynchronousLocalSGD, a round": optim.AsynchronousLocalSGD(1),
    "DecoupledDiLoCo, a round": optim.DecoupledDiLoCo(1, quorum=1),
    "asynchronous model average": AsyncModelAverageAlgorithm(sync_interval_ms=0),
}

WAYS: dict[str, Any] = {
    "DDP": "",
    **{f"hook, {name}": name for name in COMPRESSORS},
    "AllReduce": optim.AllReduce(),
    **{f"AllReduce, {name}": optim.AllReduce(compressor=name) for name in COMPRESSORS},
    "AllReduce, minmax8, 25 MiB": optim.AllReduce(compressor="minmax8", bucket_bytes=25 << 20),
    "QAdam": optim.QAdam(warmup=1),
    "OneBitAdam": optim.OneBitAdam(warmup=1),
    "PowerSGD": optim.PowerSGD(),
    "SparseLoCo, a round": optim.SparseLoCo(1),
    "LocalSGD, a round": optim.LocalSGD(1),
    "DiLoCo, minmax8, a round": optim.DiLoCo(1, compressor="minmax8"),
    "AWC": optim.AWC(),
    "ATC": optim.ATC(),
    "ATC, minmax8": optim.ATC("minmax8"),
    "Hierarchical": optim.Hierarchical(),
    "SGP": optim.SGP(),
    **WINDOWS,
}
"""A strategy, or a string for DDP: the compressor of its hook, if any."""

TRANSPORTS = {"CuPy": "auto", "PyTorch": "torch"}
ROUNDS = 9


class Costs(NamedTuple):
    """The costs of a step; ``host`` is CPU time relative to DDP's, which is ``ddp_ms``."""

    launches: float
    waits: float
    nccl_calls: float
    host: float
    ddp_ms: float


def list_shapes() -> Iterator[tuple[int, ...]]:
    """Yield the shapes of ResNet-50's parameters."""

    def layer(inputs: int, outputs: int, side: int) -> list[tuple[int, ...]]:
        return [(outputs, inputs, side, side), (outputs,), (outputs,)]  # with its batch norm

    yield from layer(3, channels := 64, 7)
    for width in [64] * 3 + [128] * 4 + [256] * 6 + [512] * 3:
        yield from layer(channels, width, 1) + layer(width, width, 3) + layer(width, 4 * width, 1)
        if channels != 4 * width:
            yield from layer(channels, channels := 4 * width, 1)
    yield from [(1000, channels), (1000,)]


class _Layer(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
        context.weight = weight
        return x.view(())

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return gradient, torch.empty_like(context.weight)


class Model(torch.nn.Module):
    """A chain of layers that only allocate their gradients."""

    def __init__(self, device: str, divisor: int = 1) -> None:
        super().__init__()
        shapes = [(rows // divisor, *rest) for rows, *rest in list_shapes()]
        self.weights = torch.nn.ParameterList(torch.empty(s, device=device) for s in shapes)

    def forward(self, batch: Any) -> Any:
        """Return a loss without a value."""
        x = self.weights[0].new_empty(())
        for weight in self.weights.parameters():
            x = _Layer.apply(x, weight)
        return x


def build_step(comm: Any, way: Any, kind: type) -> Callable[[], Any]:
    """Return a function that takes a step after a warm-up, and returns its costs."""
    from tests.cuda.stub.dry_run import is_dry, read_costs

    has_windows = type(way) in map(type, WINDOWS.values())
    model: Any = Model("cuda", 16 if has_windows else 1)
    optimizer = kind(model.parameters(), 1e-3)
    if is_ddp := isinstance(way, str):
        model = torch.nn.parallel.DistributedDataParallel(
            model, init_sync=False, gradient_as_bucket_view=True
        )
        if way:
            model.register_comm_hook(None, compression_hook(way))
    elif way is not None:
        strategy = way if isinstance(way, optim.Strategy) else way.strategy(comm)
        model = optim.DistributedDataParallel(model, strategy, comm)

    def step(*, moves_data: bool = False) -> Any:
        before = read_costs()
        if has_windows:  # another thread copies the neighbors' messages, which belong to this step
            comm.barrier()
            before[-1] = read_costs()[-1]
        is_dry.value = not moves_data
        loss = model(comm.rank)
        is_dry.value = True
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        after = read_costs()
        if has_windows:
            model._steppers[0].lifecycle.fence()
            after[0] = read_costs()[0]
        return after - before

    # DDP broadcasts the order of its buckets in its second step, and times its first ten.
    for k in range(12 if is_ddp else 5):
        step(moves_data=is_ddp and k == 1)
    return step


def _measure(comm: Any, way: Any, rounds: int, store: str) -> Costs:
    kind = torch.optim.AdamW if "Adam" in type(way).__name__ else torch.optim.SGD
    dist.init_process_group("nccl", store, world_size=comm.size, rank=comm.rank)
    # The hooks then run on this thread, whose time is measured.
    with torch.autograd.set_multithreading_enabled(False):
        steps = [build_step(comm, other, kind) for other in (None, "", way)]
        gc.collect()
        costs = np.array([[step() for step in steps] for _ in range(rounds)])
    dist.destroy_process_group()
    ddp, own = np.median(costs[:, 1:] - costs[:, :1], axis=0).tolist()
    return Costs(*own[:3], own[3] / ddp[3], ddp[3])


def _select(comm: Any, transport: str) -> None:
    os.environ["DECTOOL_TRANSPORT"] = transport


def measure(
    cluster: dectool.Cluster, way: Any, n: int, transport: str, rounds: int = ROUNDS, local: int = 1
) -> Costs:
    """Return the costs on a ring of n ranks, with ``local`` on each node."""
    cluster.run(_select, args=[TRANSPORTS[transport]])
    with tempfile.TemporaryDirectory() as folder:
        args = way, rounds, f"file://{folder}/store"
        result = cluster.run(
            _measure, n=n, args=args, ranks_per_node=local, topology=topology.ring(n), timeout=300
        )
    return Costs(*result.values[0])


@contextmanager
def start_ranks(n: int, stub_env: dict[str, str]) -> Iterator[dectool.Cluster]:
    """Start ranks that each have a GPU of the stub, and share no memory."""
    paths = os.environ.get("PYTHONPATH"), os.path.join(sys.prefix, "cupy-wheel")
    env = {
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(n))),
        "DECTOOL_GPUS": "all",
        "MPIR_CVAR_NOLOCAL": "1",
        "OMP_NUM_THREADS": "1",
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),
    }
    with dectool.Cluster(n, env=stub_env | env) as cluster:
        for name in ("cupy_runtime", "dry_run"):
            cluster.run(import_module, args=[f"tests.cuda.stub.{name}"])
        cluster.run(lambda comm: torch.cuda.set_device(comm.rank))
        yield cluster


def main() -> None:
    """Print a row for each way and transport, with a figure for each number of ranks."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4, 8])
    parser.add_argument("--only", nargs="+", default=[""], help="parts of the names of rows")
    options = parser.parse_args()
    print("| way | transport | launches | waits | NCCL calls | host time / DDP's | DDP [ms] |")
    with (
        tempfile.TemporaryDirectory() as folder,
        start_ranks(max(options.ranks), stub.build(Path(folder))) as cluster,
    ):
        for name, way in WAYS.items():
            local = 2 if name == "Hierarchical" else 1
            for transport in TRANSPORTS if any(part in name for part in options.only) else ():
                rows = [measure(cluster, way, n, transport, local=local) for n in options.ranks]
                cells = [
                    ", ".join(f"{round(x, 1):g}" for x in column)
                    for column in zip(*rows, strict=True)
                ]
                print(f"| {name} | {transport} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
