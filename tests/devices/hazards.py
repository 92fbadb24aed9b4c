"""Programs that invite a deadlock, a race or a crossed sum, for any device.

``where`` is the device of their tensors: "cpu" on a mock, or a GPU.
"""

from __future__ import annotations

import time

import numpy as np
import torch

from dectool import compression
from dectool.backends.devices import _watchdog
from dectool.backends.devices._cuda import use_torch_stream

REQUESTS = {
    "neighbors": lambda comm, x: comm.ineighbor_allreduce(x),
    "alone": lambda comm, x: comm.ineighbor_allreduce(
        x + 0.5 - comm.rank, self_weight=1.0, src_weights={}, dst_weights={}
    ),
    "compressed": lambda comm, x: comm.ineighbor_allreduce(x, compressor=compression.MinMax8()),
    "gather": lambda comm, x: comm.ineighbor_allgather(x + 0.5 - comm.rank),
    "allreduce": lambda comm, x: comm.iallreduce(x),
}
"""Requests whose result is 1.5 on two ranks, if x is 1 on the first and 2 on the second."""


def wait_on_another_stream(comm, where, delay, size):
    """Return the extremes of results that another stream reads late, after calls of ``delay``."""
    side = torch.cuda.Stream(where)
    x = torch.full((size,), comm.rank + 1.0, device=where)
    found = set()
    for start in 2 * [*REQUESTS.values()]:  # the first calls connect, and fill the pools
        request = start(comm, x)
        with use_torch_stream(side):
            delay()
            y = request.wait()
            delay()
            extremes = torch.stack([y.min(), y.max()])
        del request, y
        unrelated = [torch.full_like(x, 1000.0) for _ in range(8)]  # these reuse what was freed
        torch.cuda.synchronize(where)
        found.update(extremes.tolist())
        del unrelated
    with comm.window(x, "x") as window:
        request = window.iget()
        with use_torch_stream(side):
            request.wait()
        del request
        torch.full_like(x, 1000.0)
        torch.cuda.synchronize(where)
        window.fence()
        found.update(window.update().tolist())
    return found


def log_on_one_rank(comm, where):
    """Rank 0 waits for the mean of a number, while the others already wait for their device."""
    early = comm.iallreduce(float(comm.rank))  # from before the devices are connected
    x = comm.allreduce(torch.ones(4, device=where))
    x[0].item()
    time.sleep(0.2 * (comm.rank == comm.size - 1))
    loss = comm.iallreduce(float(comm.rank))
    if comm.rank == 0:
        loss.wait()
    return comm.allreduce(x)[0].item(), loss.wait(), early.wait()


def swap_equal_groups(comm, where, how, folder):
    """Use two groups of the same ranks, from the third step on in another order on rank 1."""
    names = "weights", "momenta"
    groups = [comm.split(0) if how == "split" else comm.subgroup(name) for name in names]
    values = [torch.full((4,), value, device=where) for value in (1.0, 100.0)]
    for step in range(3):
        order = (1, 0) if (step, comm.rank) == (2, 1) else (0, 1)
        requests = {k: groups[k].iallreduce(values[k]) for k in order}
        for k in order:
            mean = requests[k].wait()[0].item()
            (folder / f"{names[k]} {mean:g}").touch()


def average_in_random_groups(comm, where, steps, connects_all=True):
    """Return averages in new groups in each step, and the numbers of connections and IPC slots."""
    x = torch.arange(12.0, device=where) * (comm.rank + 1)
    found = [comm.allreduce(x).tolist()] if connects_all else []
    rng = np.random.default_rng(0)
    for step in range(steps):
        place = int(rng.permutation(comm.size)[comm.rank])
        group = comm.split(place * 2 // comm.size if step % 3 else 0, place)
        x += step
        found.append(group.iallreduce(x, "sum").wait().tolist())
        found.append(group.broadcast(x, 1).tolist())
        found.append(group.allgather(x).tolist())
    devices = getattr(getattr(comm._operations, "engine", None), "devices", None)
    return found, devices and (devices.watchdog.count_connections(), len(devices.sharing._own))


def save_while_a_rank_hangs(comm, where, path, waits_in_dectool):
    """Save after each step, and also on an error; in step k all weights are 10 ** k."""
    _watchdog.GRACE = 1.5
    try:
        for step in range(3):
            if (step, comm.rank) == (2, 1):
                time.sleep(600)
            activations = [torch.full((1 << 18,), 777.0, device=where) for _ in range(4)]
            del activations
            weights = comm.neighbor_allreduce(torch.full((1 << 18,), 10.0**step, device=where))
            if waits_in_dectool:
                comm.allreduce(weights, "max")  # which copies to the host
            if comm.rank == 0:
                torch.save(weights, path)
    finally:
        if comm.rank == 0:
            torch.save(torch.tensor(step), path.with_name("step.pt"))
            torch.save(weights, path)
