"""Generated programs that leave parameters unused, under error feedback.

Error feedback only delays: what the optimizer has got, plus the stored error, is the sum of the
gradients. Both sides are means over the ranks.
"""

import dataclasses
import random

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from dectool import optim
from dectool.integrations.ddp import compression_hook
from tests.optim.differential.programs import Program, Training

MODULES = {"tied", "frozen", "batch norm", "recomputed"}
LOOPS = {"zeros", "scaler", "scheduler", "optimizer first"}
EVENTS = {"no_sync", "two forwards", "evaluate"}
"""The ingredients that neither edit nor drop a gradient, and do not reset the error."""


def draw(seed):
    """Return a program whose branch is used by one rank, by the other or by none, in turn."""
    program = Program.draw(seed)
    return dataclasses.replace(
        program,
        modules=program.modules & MODULES | {"unused"},
        optimizer="momentum",
        part="all",
        loop=program.loop & LOOPS,
        events=tuple(events & EVENTS for events in program.events),
    )


class Accounts(Training):
    """A run in which ``owed`` has each parameter's local gradients minus the means that it got."""

    def __init__(self, program, wrap, rank):
        super().__init__(program, wrap, rank, rank)
        self.owed = {p: torch.zeros_like(p) for p in self.model.parameters() if p.requires_grad}
        for p in self.owed:
            p.register_hook(lambda g, p=p: self.book(p, g))

    def book(self, p, g):
        self.owed[p] += g / self.scaler.get_scale()

    def compute_gradients(self, step, events):
        loss = super().compute_gradients(step, events)
        for p in self.owed:
            if p.grad is not None:
                self.book(p, -p.grad)
        return loss


def spread(parameters, error, mean_error, start):
    """Return a bucket's errors by parameter; one of two ranks holds each block of the mean's."""
    total = error.clone()
    block = total[start:][: len(mean_error)]
    block += 2 * mean_error[: len(block)]
    return zip(parameters, total.split([p.numel() for p in parameters]), strict=True)


def run_strategy(comm, program, compressor, rng):
    strategy = optim.AllReduce(compressor=compressor, bucket_bytes=rng.choice([None, 400]))

    def wrap(module, **options):
        return optim.DistributedDataParallel(module, strategy, comm, **options)

    run = Accounts(program, wrap, comm.rank)
    run.run()
    (stepper,) = run.wrappers[0]._steppers
    r, s = stepper.r, stepper.lifecycle.state
    stored = {}
    for span, mean_error in zip(strategy._buckets(r).spans, s.mean_error, strict=True):
        parameters = [r.trained[part.parameter] for part in span.parts]
        start = comm.rank * len(mean_error)
        stored.update(spread(parameters, span.read(s.error), mean_error, start))
    return run, stored, 4.0 if run.has("scaler") else 1.0


def run_hook(comm, program, compressor, rng):
    is_view = rng.random() < 0.5

    def wrap(module, **options):
        return DistributedDataParallel(
            module, bucket_cap_mb=0.0004, gradient_as_bucket_view=is_view, **options
        )

    run = Accounts(program, wrap, comm.rank)
    hook = compression_hook(compressor, scaler=run.scaler)
    run.wrappers[0].register_comm_hook(state := {}, hook)
    run.run()
    by_number = {hook._numbers[id(p)]: p for p in run.owed}
    stored = {}
    for key, (_, start, error, mean_error) in state["errors"].items():
        stored.update(spread([by_number[k] for k in key], error, mean_error, start))
    return run, stored, state["scale"]


def check(comm, seed):
    """Yield the name and the verdict of the strategy and of the hook, on two ranks."""
    rng = random.Random(seed)
    compressor = ("topk:0.1", "sign", "minmax8")[seed % 3]
    for name, train in (("feedback", run_strategy), ("hook", run_hook)):
        run, stored, scale = train(comm, draw(seed), compressor, rng)
        lost = torch.cat([owed.flatten() - stored[p] / scale for p, owed in run.owed.items()])
        dist.all_reduce(lost)
        worst = float(lost.abs().max())
        yield name, "conserved" if worst < 1e-12 else f"WRONG: {worst:.1e} of a gradient is lost"


def check_some(comm, where):
    for seed in range(6):
        verdicts = dict(check(comm, seed))
        assert set(verdicts.values()) == {"conserved"}, (seed, verdicts)
