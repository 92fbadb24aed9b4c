"""Checks each collective on 3 ranks, of which rank 0 is lost for some steps and returns."""

import os

import torch
import torch.distributed as dist

import dectool

dist.init_process_group("gloo")
rank = dist.get_rank()
comm = dectool.init()
dist.broadcast_object_list(name := [os.getpid(), rank])
dist.broadcast(seed := torch.tensor([os.getpid()]), 0)
dist.scatter_object_list(shard := [None], None if rank else [(os.getpid(), k) for k in range(3)])
net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
mine = torch.tensor([rank + 1.0])


def check_step():
    began_dry = comm.rejoining
    net(torch.ones(1)).sum().backward()
    dist.all_reduce(in_pass := torch.tensor(1 << rank))
    optimizer.step()
    dist.all_reduce(mask := torch.tensor(1 << rank), dist.ReduceOp.BXOR)
    live = [k for k in range(3) if int(mask) >> k & 1]
    filled = [k if k in live else live[0] for k in range(3)]
    dist.broadcast(x := mine.clone(), 0)
    dist.broadcast_object_list(word := ["a" * rank], 0)
    try:
        dist.scatter(part := mine.clone(), None if rank else [mine * k for k in (5, 6, 7)], 0)
    except dectool.errors.PeerLostError:
        part = None
    dist.scatter_object_list(item := [None], None if rank else ["a", "bb", "ccc"], 0)
    dist.gather(mine, rows := [mine * 0 for _ in range(3)] if rank == 2 else None, 2)
    dist.gather(mine, None if rank else [mine * 0 for _ in range(3)], 0)
    dist.gather_object("b" * rank, words := [None] * 3 if rank == 2 else None, 2)
    dist.all_gather_object(everyone := [None] * 3, "c" * rank)
    dist.reduce(total := mine.clone(), 2)
    dist.reduce(mine.clone(), 0)
    dist.reduce_scatter(share := torch.zeros(1), [mine * k for k in (1, 10, 100)])
    dist.all_to_all_single(traded := torch.ones(3), mine * torch.tensor([1, 10, 100]))
    reduced = []
    for op in ("AVG", "MIN", "PRODUCT"):
        dist.all_reduce(y := mine + 1, getattr(dist.ReduceOp, op))
        reduced.append(float(y))
    dist.all_reduce(whole := torch.tensor(10 * rank + 1), dist.ReduceOp.AVG)
    dist.all_gather(gathered := [mine * 0 for _ in range(3)], mine)
    if len(live) == 1:  # a dry step gets what the others got
        print("dry", int(x), word)
        assert (share, whole, reduced) == (1, 1, [2, 2, 2])  # a sum has only its own part
        return
    # A rank's values count exactly from its first real pass on.
    assert (rank in live) != began_dry
    assert began_dry or int(in_pass) >> rank & 1
    assert reduced == ([3, 2, 24] if 0 in live else [3.5, 3, 12])
    assert whole == (11 if 0 in live else 16)
    assert torch.cat(gathered).tolist() == [k + 1 for k in filled]
    assert x == live[0] + 1
    assert word == ["a" * live[0]]
    assert part == (5 + rank if 0 in live else None)
    assert item == (["a", "bb", "ccc"][rank : rank + 1] if 0 in live else [None])
    assert everyone == ["c" * k for k in filled]
    assert share == sum(k + 1 for k in live) * 10**rank
    assert traded.tolist() == [(k + 1) * 10**rank * (k in live) for k in range(3)]
    if rank == 2:
        assert torch.cat(rows).tolist() == [k + 1 for k in filled]
        assert words == ["b" * k for k in filled]
        assert total == sum(k + 1 for k in live)
        print("among", live)


for _ in range(7):
    check_step()  # dectool: metric
print("set-up", name, int(seed), shard[0][0])
