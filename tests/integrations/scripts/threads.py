"""Communicates in other threads while it trains; arguments: a directory, and whether to do so."""

import queue
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

directory = sys.argv[1]
uses_threads = sys.argv[2] == "threads"
dist.init_process_group("cpu:gloo,cuda:nccl")
rank = dist.get_rank()
size = dist.get_world_size()
group = dist.new_group(backend="gloo")
impatient = dist.new_group(timeout=timedelta(seconds=0.1))
pool = ThreadPoolExecutor(1, "metrics")
torch.manual_seed(rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(20, 20).cuda())
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)


def reduce_metrics(step):
    dist.all_reduce(total := torch.tensor(step + rank), group=group)
    assert total == size * step + sum(range(size))
    dist.all_gather_object(names := [None] * size, "x" * rank, group=group)
    assert names == ["x" * k for k in range(size)]
    receive = dist.irecv(previous := torch.zeros(1), (rank - 1) % size, group=group)
    dist.send(torch.tensor([1.0 * rank]), (rank + 1) % size, group=group)
    assert receive.wait()
    assert previous == (rank - 1) % size
    return step


pending = []
for step in range(6):
    model(torch.randn(3, 20)).sum().backward()
    optimizer.step()
    time.sleep(0.01 * rank)  # so a rank waits for threads of ranks that are later in simulated time
    if uses_threads:
        pending.append(pool.submit(reduce_metrics, step))
        if step % 2 and (step == 1 or rank == 0):
            assert pending[-1].result() == step
    dist.all_reduce(torch.ones(1), group=group)  # the main thread uses the same group meanwhile

if uses_threads:
    assert [future.result() for future in pending] == [*range(6)]
    results = queue.Queue()
    threading.Thread(target=lambda: results.put(reduce_metrics(6))).start()
    assert results.get() == 6
    if rank == 0:
        print("alone:", pool.submit(lambda: dist.barrier(impatient)).exception())

work = dist.all_reduce(torch.ones(1), async_op=True)
if uses_threads and rank == 0:
    print("foreign:", pool.submit(lambda: work.wait()).exception())
work.wait()
if uses_threads:
    dcp.async_save({f"rank {rank}": torch.tensor(rank)}, checkpoint_id=directory)  # nobody waits
