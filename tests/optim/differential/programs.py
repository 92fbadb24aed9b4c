"""Seeded training programs for two ranks, composed of modules, optimizers and loop events."""

import contextlib
import copy
import random
from dataclasses import dataclass

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from tests.optim.differential.optimizers import LINEAR, OPTIMIZERS, PLAIN

MODULES = (
    *("tied", "frozen", "ignored", "outside", "two wrappers"),
    *("batch norm", "running center", "unused", "recomputed"),
)
PARTS = ("all", "all", "reversed groups", "head only", "two optimizers", "overlapping")
LOOPS = ("closure", "scaler", "clip", "scheduler", "zeros", "optimizer first")
EVENTS = (
    *("accumulate", "no_sync", "two forwards", "two backwards", "overflow", "skip"),
    *("evaluate", "saliency", "load weights", "reload optimizer", "export", "copy", "freeze"),
    *("new optimizer", "new wrapper"),
)
BUFFER_EVENTS = (
    "shift in place",
    "shift data",
    "shift replaced",
    "shift on one rank",
    "shift last",
)
"""Ways to change a buffer between steps; only the last comes after an evaluation."""
NONLINEAR = {"clip", "overflow", "running center", "unused", "overlapping", *BUFFER_EVENTS}
"""With these, averaging parameters equals averaging gradients only on equal batches."""


@dataclass(frozen=True)
class Program:
    modules: frozenset
    optimizer: str
    part: str
    loop: frozenset
    events: tuple  # one set for each step

    @classmethod
    def draw(cls, seed):
        rng = random.Random(seed)

        def some(names, chance):
            return {name for name in names if rng.random() < chance}

        kind, part = rng.choice([*OPTIMIZERS, *sorted(PLAIN)]), rng.choice(PARTS)
        modules, loop = some(MODULES, 0.25), some(LOOPS, 0.3)
        if kind not in PLAIN:
            loop -= {"scaler", "scheduler"}
        if kind in ("lbfgs", "sam"):
            loop.add("closure")
        if kind in ("master weights", "by hand") or "scaler" in loop:
            loop.discard("closure")
        if kind in ("zero", "lbfgs"):  # they need the same gradients and tensors on all ranks
            modules -= {"outside", "ignored"}
        events = [frozenset(some(EVENTS, 0.07)) for _ in range(6)]
        if "unused" in modules or any("freeze" in one for one in events):
            # find_unused_parameters counts a local pass as a use, and DDP then fails on one rank.
            events = [one - {"saliency", "two backwards"} for one in events]
        if rng.random() < 0.5:
            for k in range(len(events)):
                change = rng.choice(BUFFER_EVENTS)
                # An evaluation sends nothing, so ranks must agree before it or keep still after it.
                if change == "shift last" and k and {change, "evaluate"} <= events[k - 1]:
                    continue
                if rng.random() < 0.4:
                    events[k] |= {change}
        return cls(frozenset(modules), kind, part, frozenset(loop), tuple(events))

    @property
    def changes_buffers(self):
        return any(events.intersection(BUFFER_EVENTS) for events in self.events)

    @property
    def is_linear(self):
        used = self.modules.union(self.loop, [self.part], *self.events)
        return self.optimizer in LINEAR and used.isdisjoint(NONLINEAR)


class Body(nn.Module):
    def __init__(self, options):
        super().__init__()
        self.options = options
        self.first, self.second, self.third = (nn.Linear(6, 6) for _ in range(3))
        self.norm = nn.BatchNorm1d(6) if "batch norm" in options else nn.Identity()
        self.branch = nn.Linear(6, 6) if "unused" in options else None
        self.expert = nn.Linear(6, 6) if "ignored" in options else nn.Identity()
        self.register_buffer("center", torch.zeros(6))
        self.register_buffer("shift", torch.zeros(6))
        if "tied" in options:
            self.third.weight = self.second.weight
        self.first.requires_grad_("frozen" not in options)

    def forward(self, x, branches):
        x = (self.norm(self.first(x)) + self.shift).tanh()
        if "running center" in self.options:
            x = x - self.center.clone()
            if self.training:
                self.center.lerp_(x.detach().mean(0), 0.5)
        recomputed = "recomputed" in self.options
        x = checkpoint(self.second, x, use_reentrant=False) if recomputed else self.second(x)
        if self.branch is not None and branches:
            x = x + self.branch(x)
        return self.expert(self.third(x.tanh()))


class Whole(nn.Module):
    def __init__(self, body, head):
        super().__init__()
        self.body, self.head = body, head

    def forward(self, x, branches):
        return self.head(self.body(x, branches))


class Training:
    """One rank's run of a program.

    Args:
        program: The program.
        wrap: The class of the wrapper, or a function like it.
        rank: This rank.
        shard: Selects the batches and the local parameters; the rank, or 0 on both.
    """

    def __init__(self, program, wrap, rank, shard):
        self.program, self.wrap, self.rank, self.shard = program, wrap, rank, shard
        torch.manual_seed(shard)
        self.model = Whole(Body(program.modules), nn.Linear(6, 3)).double()
        self.outside = nn.Linear(3, 3).double() if "outside" in program.modules else nn.Identity()
        self.scaler = torch.amp.GradScaler(
            "cpu", 4.0, growth_interval=2, enabled=self.has("scaler")
        )
        # Master weights and slow weights are copied at creation, so they need rank 0's values.
        early = self.has("optimizer first") and program.optimizer in PLAIN
        for create in (self.create_optimizers, self.create_wrappers)[:: 1 if early else -1]:
            create()
        self.initial = copy.deepcopy(self.model.state_dict())

    def has(self, name):
        return name in self.program.loop

    def create_wrappers(self):
        model, options = self.model, self.program.modules
        parts = [model.body, model.head] if "two wrappers" in options else [model]
        self.wrappers = []  # PyTorch's earlier wrappers stop when they are freed
        for part in parts:
            names = [name for name, _ in part.named_parameters() if "expert" in name]
            part._ddp_params_and_buffers_to_ignore = names
        unused = "unused" in options or any("freeze" in events for events in self.program.events)
        self.wrappers = [self.wrap(part, find_unused_parameters=unused) for part in parts]
        # With batch normalization, changes are followed only once a probe has seen one.
        if "batch norm" in options and self.program.changes_buffers:
            model.body.shift.add_(0.25 * self.shard)

    def create_optimizers(self):
        body, head = [*self.model.body.parameters()], [*self.model.head.parameters()]
        head += self.outside.parameters()
        groups = {
            "all": [[body + head]],
            "reversed groups": [[head, body[::-1]]],
            "head only": [[head]],
            "two optimizers": [[body], [head]],
            "overlapping": [[body + head[:1]], [body[-2:] + head]],
        }[self.program.part]
        create = OPTIMIZERS[self.program.optimizer]
        self.optimizers = [create([{"params": one} for one in some]) for some in groups]
        scheduled = self.optimizers if self.has("scheduler") else []
        self.schedulers = [torch.optim.lr_scheduler.ExponentialLR(one, 0.9) for one in scheduled]

    def loss(self, k, modules=None):
        generator = torch.Generator().manual_seed(2 * k + self.shard)
        x = torch.randn(5, 6, generator=generator, dtype=torch.float64)
        first, *others = modules or self.wrappers
        y = first(x, (k + self.shard) % 3 == 0)
        for module in (*others, self.outside):
            y = module(y)
        return (y - x[:, :3]).square().mean()

    def zero_grad(self):
        for optimizer in self.optimizers:
            optimizer.zero_grad(set_to_none=not self.has("zeros"))
        self.model.zero_grad(set_to_none=not self.has("zeros"))

    def compute_gradients(self, step, events):
        self.zero_grad()
        scale, k = self.scaler.scale, 10 * step
        if "no_sync" in events:
            with contextlib.ExitStack() as stack:
                for wrapper in self.wrappers:
                    stack.enter_context(wrapper.no_sync())
                scale(self.loss(k + 1)).backward()
        if "accumulate" in events:
            scale(self.loss(k + 2)).backward()
        loss = self.loss(k)
        # DDP's broadcast before the second forward pass invalidates BatchNorm's saved buffers.
        if "two forwards" in events and "batch norm" not in self.program.modules:
            loss = loss + self.loss(k + 3)
        if "overflow" in events and self.has("scaler") and self.shard == 0:
            loss = loss * float("inf")
        twice = "two backwards" in events and not self.has("scaler")
        scale(loss).backward(retain_graph=twice)
        if twice:
            if self.is_pytorchs:  # it averages a further pass only if it is told to expect one
                for wrapper in self.wrappers:
                    wrapper.reducer._rebuild_buckets()
                    wrapper.reducer.prepare_for_backward([])
            (0.5 * loss).backward()
        if self.has("clip"):
            for optimizer in self.optimizers:
                self.scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(self.model.parameters(), 0.3)
        return loss

    def step(self, k, events):
        def closure():
            return self.compute_gradients(k, events)

        named = {"batch_size": 8} if self.program.optimizer == "argument" else {}
        if not self.has("closure") or self.program.optimizer == "sam":
            closure()
        if "skip" in events and not self.has("scaler"):
            return
        for index, optimizer in enumerate(self.optimizers):
            if not self.has("closure"):
                self.scaler.step(optimizer, **named)
            elif index:
                optimizer.step(closure=closure, **named)
            else:
                optimizer.step(closure, **named)
        self.scaler.update()
        for scheduler in self.schedulers:
            scheduler.step()

    def between_steps(self, k, events):
        model, plain = self.model, self.program.optimizer in PLAIN
        offset = 0.125 * (1 + k + self.shard)
        if "shift in place" in events or ("shift on one rank" in events and self.shard == k % 2):
            model.body.shift.add_(offset)
        if "shift data" in events:
            model.body.shift.data.add_(offset)
        if "shift replaced" in events:
            model.body.shift = model.body.shift + offset
        if "evaluate" in events:
            with torch.no_grad():
                model.eval()
                self.loss(100 + k)
                model.train()
        if "shift last" in events:
            model.body.shift.add_(offset)
        if "saliency" in events and self.rank == 0:
            self.loss(200 + k, [model.eval()]).backward()
            model.train()
        if "saliency" in events:
            model.zero_grad()
            self.outside.zero_grad()
        if "load weights" in events:
            model.load_state_dict(self.initial)
        if "reload optimizer" in events and plain:
            saved = [copy.deepcopy(one.state_dict()) for one in self.optimizers]
            self.create_optimizers()
            for optimizer, state in zip(self.optimizers, saved, strict=True):
                optimizer.load_state_dict(state)
        if "copy" in events:
            copy.deepcopy(model)
        if "freeze" in events:
            model.body.third.bias.requires_grad_(False).grad = None
        if "new optimizer" in events:
            self.create_optimizers()
        if "export" in events:
            model.float().double()
        # A cast replaces the autograd nodes that PyTorch's DDP has hooked.
        if "new wrapper" in events or ("export" in events and (self.is_pytorchs or self.drifts)):
            self.create_wrappers()

    @property
    def is_pytorchs(self):
        return type(self.wrappers[0]) is nn.parallel.DistributedDataParallel

    @property
    def drifts(self):
        """Whether ranks may differ, so that it shows if only one of two runs wraps again."""
        used = self.program.modules.union(self.program.loop, *self.program.events)
        return {"clip", "ignored"} <= used or not used.isdisjoint(
            {"running center", *BUFFER_EVENTS}
        )

    def run(self):
        """Return the final parameters as one vector."""
        for k, events in enumerate(self.program.events):
            self.step(k, events)
            self.between_steps(k, events)
        self.model.state_dict()  # completes an average that overlaps with the next forward pass
        parameters = (*self.model.parameters(), *self.outside.parameters())
        return torch.cat([p.detach().flatten() for p in parameters])
