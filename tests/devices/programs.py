"""Programs for arrays that live on "cpu", "cuda", in "cupy", or on the stand-in "gpu"."""

from __future__ import annotations

import numpy as np
import torch

from dectool import algorithms, compression, optim, topology
from dectool.testing.strategies import builtin_cases

COMPRESSORS = ["minmax8", "sign", "topk:0.1", "cast:bfloat16", "qsgd:4"]
CAPTURED = [optim.AllReduce(), optim.AllReduce(bucket_bytes=100), optim.AWC(), optim.ATC("minmax8")]
SOME = [*CAPTURED, optim.DiLoCo(3), algorithms.EXTRA(lr=1.0)]
ASYNCHRONOUS = (
    optim.ADPSGD,
    optim.AsynchronousLocalSGD,
    optim.DecoupledDiLoCo,
    optim.OverlapSGP,
    optim.WindowAverage,
)


def drawing(comm, where):
    """Return a function that draws an array of a shape there."""
    if where == "gpu":
        from tests.devices import fake_gpu

        fake_gpu.use(comm)

    def draw(*shape, dtype="float32"):
        x = comm.rng("values").normal(size=shape).astype(dtype)
        if where == "cupy":
            import cupy

            return cupy.asarray(x)
        return torch.from_numpy(x).to(where)

    return draw


def bits(x, where):
    """Return the bytes of the arrays of a result, which must still be there."""
    if isinstance(x, dict):
        return {name: bits(one, where) for name, one in x.items()}
    if where == "cupy":
        return x.get().tobytes()
    assert x.device.type == torch.device(where).type
    return x.detach().cpu().numpy().tobytes()


def between_devices(comm, draw, size, i):
    """Return the results of all that NCCL carries, blocking or with ``i`` started."""
    n, found = comm.size, {}

    def call(name, x, *given, **named):
        result = getattr(comm, i + name)(x, *given, **named)
        if i and hasattr(x, "shape"):
            x *= 0
        found[f"{len(found)}: {i}{name}"] = result

    for name in ("neighbor_allreduce", "neighbor_allgather", "allreduce", "broadcast"):
        call(name, draw(2, size).T)
        call(name, {"a": draw(3), "b": draw(size, dtype="float16"), "c": draw(2, 2)})
        for compressor in COMPRESSORS:
            call(name, draw(size), compressor=compression.get(compressor))
            if size < 1000:
                call(name, draw(size, dtype="float16"), compressor=compression.get(compressor))
    for algorithm in ("ring", "rabenseifner", "tree"):
        call("allreduce", draw(size), "sum", algorithm)
    for name in ("allgather", "alltoall", "reduce_scatter"):
        call(name, draw(n, size))
    call("neighbor_alltoall", draw(len(comm.topology.out_neighbors(comm.rank)), size))
    # A path, whose first rank hears nobody.
    before, after = ({j: 0.3} if 0 <= j < n else {} for j in (comm.rank - 1, comm.rank + 1))
    call("neighbor_allreduce", draw(size), self_weight=0.7, src_weights=before, dst_weights=after)
    return {name: one.wait() if i else one for name, one in reversed(found.items())}


def operations(comm, where):
    draw, n, found = drawing(comm, where), comm.size, {}
    for size in (3, 20_001):
        for i in ("", "i"):
            found[size, i] = between_devices(comm, draw, size, i)
    x, nodes = draw(1001), topology.complete(comm.num_nodes)
    peer = min(comm.rank ^ 1, n - 1)
    for name in (None, "minmax8", "natural"):
        how = {"compressor": name and compression.get(name)}
        found["pair", name] = comm.pair_gossip(x, peer, **how)
        found["nodes", name] = comm.hierarchical_neighbor_allreduce(x, nodes, **how)
        found["laplacian", name] = comm.laplacian(x, **how)
        found["buckets", name] = comm.allreduce(comm.buckets({"x": x, "y": draw(5)}), **how).views
    found["max"] = comm.iallreduce(x, "max").wait()
    found["message"] = comm.sendrecv(x, peer, peer)
    return bits(found, where)


def collectives(comm, where):
    """Return the results of what NCCL has collectives for, with the rounding error of each."""
    draw, n, found = drawing(comm, where), comm.size, []
    for dtype in (torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.complex64):
        for i in ("", "i"):
            x = draw(n, 1001, dtype="float64").to(dtype)
            before = x.clone()
            for name, *given in (
                ("allreduce", "mean"),
                ("allreduce", "sum"),
                ("reduce_scatter", "mean"),
                ("reduce_scatter", "sum"),
                ("allgather",),
                ("broadcast", n - 1),
            ):
                result = getattr(comm, i + name)({"x": x, "y": draw(n, 2).double()}, *given)
                error = 4 * n * torch.finfo(dtype).eps if "reduce" in name else 0.0
                found += [(y.cpu(), error) for y in (result.wait() if i else result).values()]
            assert torch.equal(x, before)
    return found


def check_collectives(real, expected):
    for ours, theirs in zip(real.values, expected.values, strict=True):
        for (x, error), (y, _) in zip(ours, theirs, strict=True):
            torch.testing.assert_close(x, y, rtol=0.0, atol=error)


def windows(comm, where):
    draw, found = drawing(comm, where), {}
    for name in (None, "minmax8", "qsgd:4", "natural"):
        with comm.window(draw(1001), str(name), compressor=name and compression.get(name)) as win:
            win.put(draw(1001))
            win.accumulate(draw(1001), self_weight=0.5)
            win.fence()
            found["written", name] = win.update(reset=True)
            win.fence()
            win.get()
            win.fence()
            found["read", name] = win.collect()
    with comm.window({"a": draw(3), "b": draw(2, dtype="float16")}, "mass", push_sum=True) as win:
        win.accumulate()
        win.fence()
        win.collect()
        found["push-sum"] = win.debiased
    return bits(found, where)


def trainer(comm, where, strategy, kind="SGD", width=7):
    """Return a model, its optimizer, its input, and a function that takes a step."""
    x = drawing(comm, where)(4, 5)
    torch.manual_seed(comm.rank)
    layers = torch.nn.Linear(5, width), torch.nn.Tanh(), torch.nn.Linear(width, 3)
    model = torch.nn.Sequential(*layers).to(where)
    inner = getattr(torch.optim, kind)(model.parameters(), lr=0.35 / width)
    optimizer = optim.DistributedOptimizer(inner, comm, strategy, model=model, check=False)

    def step():
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    return model, optimizer, x, step


def values(model):
    return torch.cat([p.detach().flatten() for p in model.parameters()]).cpu().numpy()


def train(comm, where, strategy, steps=8, *how):
    model, _, _, step = trainer(comm, where, strategy, *how)
    for _ in range(steps):
        step()
    return values(model)


def list_strategies():
    """Return every strategy, and some with other options."""
    return [
        *(case.strategy for case in builtin_cases().values()),
        *SOME[1:],
        optim.AllReduce(compressor="minmax8"),
        optim.ATC("topk:0.5", overlap=True),
        optim.Hierarchical(compressor="minmax8"),
    ]


def measure_training(comm, where, strategy):
    """Return the parameters before and after eight steps, and the factor by which the loss fell."""
    kind = "AdamW" if isinstance(strategy, (optim.OneBitAdam, optim.QAdam)) else "SGD"
    model, optimizer, x, step = trainer(comm, where, strategy, kind)
    before = values(model)
    loss = model(x).square().mean().item()
    for _ in range(8):
        step()
        if isinstance(strategy, ASYNCHRONOUS):
            comm.barrier()
    optimizer.state_dict()  # completes a deferred average
    return before, values(model), loss / model(x).square().mean().item()


def compare_training(strategy, found, expected):
    """Return a line if a result of ``measure_training`` is not the expected one."""
    _, x, gain = found
    start, y, _ = expected
    error = np.abs(x - y).max() / np.abs(y - start).max()
    # Rounding may change a quantized value by a level, and timing an asynchronous run.
    tolerance = 0.05 if getattr(strategy, "compressor", None) else 1e-3
    is_right = gain > 1 if isinstance(strategy, ASYNCHRONOUS) else error < tolerance
    return [] if is_right else [f"{strategy}: error of {error:.1e} updates, gain {gain:.2f}"]
