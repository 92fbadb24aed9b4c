"""Compares optim.DistributedDataParallel with PyTorch's class over Gloo, on generated programs.

``AllReduce`` must give bitwise identical weights. ``ATC`` and ``DiLoCo`` with rounds of one step
must agree up to rounding, or reject the optimizer; programs that are not linear in the gradients
get equal batches on both ranks for that. Before a second backward pass, a program tells DDP's
reducer to expect it, so that DDP averages it too. Each seed also gives a program of `feedback.py`.

    torchrun --standalone --nproc-per-node=2 -m tests.optim.differential.compare FIRST COUNT
"""

import collections
import functools
import sys
import traceback
import warnings
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import dectool
from dectool import optim, topology
from dectool.errors import UnsupportedOperation
from tests.optim.differential import feedback
from tests.optim.differential.optimizers import REFUSED
from tests.optim.differential.programs import Program, Training

# On two ranks and with SGD, all of these have DDP's update.
GRADIENTS = [optim.AllReduce(), optim.AllReduce(bucket_bytes=256)]
GOSSIP = [optim.ATC(), optim.ATC(overlap=True)]
DILOCO = optim.DiLoCo(every=1, lr=1.0, momentum=0.0)


def train(program, wrap, shard):
    """Return the final parameters, or the exception."""
    try:
        return Training(program, wrap, dist.get_rank(), shard).run()
    except Exception as error:
        if "--debug" in sys.argv:
            print(program, traceback.format_exc(), flush=True)
        return error.with_traceback(None)


class Reference:
    """Trains with PyTorch's DDP, in a process group that is replaced after a failure."""

    def __init__(self, comm):
        self.comm, self.group = comm, None

    def train(self, program, shard):
        self.group = self.group or dist.new_group(timeout=timedelta(seconds=20))
        wrap = functools.partial(DistributedDataParallel, process_group=self.group)
        result = train(program, wrap, shard)
        if self.comm.allreduce(float(isinstance(result, Exception)), "max"):
            self.group = None
            return result if isinstance(result, Exception) else RuntimeError("on the other rank")
        return result


def judge(program, strategy, expected, found):
    """Return "equal", "refused", "fails like DDP", or what is wrong."""
    if isinstance(expected, Exception):
        verdict = "fails like DDP" if isinstance(found, Exception) else "works where DDP fails"
        return f"{verdict}: {expected!r}"
    exact = strategy.only_averages_gradients
    names = [] if exact else [strategy.name, REFUSED.get(program.optimizer)]
    if (
        isinstance(found, UnsupportedOperation)
        and names
        and all(x and x in str(found) for x in names)
    ):
        return "refused"
    if isinstance(found, Exception):
        return f"WRONG: {found!r}"
    if torch.allclose(found, expected, 0, 0 if exact else 1e-9, equal_nan=True):
        return "equal"
    return f"WRONG: {(found - expected).abs().max():.1e} from DDP"


def compare(comm, reference, seed):
    """Yield each strategy with its verdict on a program."""
    program, expected = Program.draw(seed), {}
    for strategy in (GRADIENTS[seed % 2], GOSSIP[seed // 2 % 2], DILOCO):
        equal_batches = not (strategy.only_averages_gradients or program.is_linear)
        shard = 0 if equal_batches else comm.rank
        if equal_batches not in expected:
            expected[equal_batches] = reference.train(program, shard)

        def wrap(module, strategy=strategy, **options):
            return optim.DistributedDataParallel(module, strategy, comm, **options)

        yield (
            strategy,
            judge(program, strategy, expected[equal_batches], train(program, wrap, shard)),
        )


def main(first, count):
    warnings.simplefilter("ignore")
    comm = dectool.init(topology.complete, timeout=60)
    dist.init_process_group("gloo", timeout=timedelta(seconds=60))
    reference, verdicts = Reference(comm), collections.Counter()
    for seed in range(first, first + count):
        compared = [(one.name, verdict) for one, verdict in compare(comm, reference, seed)]
        for name, verdict in (*compared, *feedback.check(comm, seed)):
            verdicts[name, verdict.partition(":")[0]] += 1
            if ":" in verdict:
                print(f"rank {comm.rank}, seed {seed}, {name}: {verdict}", flush=True)
    if comm.rank == 0:
        for (name, verdict), number in sorted(verdicts.items()):
            print(f"{name}: {number} {verdict}")
    dist.destroy_process_group()
    return any(verdict == "WRONG" for _, verdict in verdicts)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), int(sys.argv[2])))
