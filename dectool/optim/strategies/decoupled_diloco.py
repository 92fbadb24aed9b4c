"""DiLoCo for workers of unequal speed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, final

import numpy as np
import torch

from dectool import topology
from dectool._utils._checks import check_int, check_real
from dectool._utils._fields import OPTIONAL, format_call
from dectool._utils._scopes import set_attribute
from dectool.communicator.arrays._devices import brief_work
from dectool.compression import Compressor
from dectool.errors import ArgumentError
from dectool.optim._params._chunks import by_pieces
from dectool.optim._pipeline._mean import average
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds, OuterState, Strategy, Tolerance, change, nesterov
from dectool.optim._traits import ASYNCHRONY, RARE, Traits
from dectool.optim.strategies._options import as_compressor
from dectool.optim.strategies._window_updates import add_update, clear_padding, open_sum


class _DecoupledState(OuterState):
    steps: int  # in this round
    version: int  # of the global model; only with a quorum


@final
@dataclass(frozen=True)
class DecoupledDiLoCo(Strategy[_DecoupledState]):
    r"""DiLoCo that weights workers by their sample counts, with an optional quorum.

    .. math:: w_i = \frac{b_i^2}{h_i} \Big/ \sum_j \frac{b_j^2}{h_j}, \qquad
       d = \sum_i w_i (x_i^0 - x_i^{h_i}), \qquad
       m \leftarrow \mu m + d, \qquad x^0 \leftarrow x^0 - \gamma (d + \mu m)

    where worker i has taken :math:`h_i` steps on :math:`b_i` samples. Without a quorum, the mean is
    a blocking collective. With one, rank 0 holds the global model in a window, and the worker that
    completes a quorum of K reports takes the outer step there. The others keep training, and load
    the global model when they next report. A late report counts toward the next outer step. The
    topology is not used. Each rank sends 2(n-1)/n models per round; with a quorum, it sends one and
    receives one.

    With a quorum, a run in which rank 0 may fail raises an error. With another ``every`` for each
    rank, the strategy survives crashes, but no other fault.

    Args:
        every: Local steps per round: one value, or one per rank.
        quorum: K, less than the world size; by default, a round waits for all ranks.
        lr: Outer learning rate γ.
        momentum: Outer momentum μ.
        batch: Batch size: one value, or one per rank.
        compressor: A contractive compressor for the pseudo-gradients, such as ``"minmax8"``,
            ``"sign"`` or ``"topk:0.01"``, with error feedback. The global model is read
            uncompressed. It needs a quorum.

    References:
        A. Douillard et al., Decoupled DiLoCo for resilient distributed pre-training, 2026,
        arXiv:2604.21428; here the whole model is one fragment.
    """

    every: int | Sequence[int] = 100
    quorum: int | None = None
    lr: float = 0.7
    momentum: float = 0.9
    batch: float | Sequence[float] = 1.0
    compressor: Compressor | str | None = field(default=None, metadata=OPTIONAL)

    common: ClassVar[tuple[str, ...]] = ("start", "m")
    kinds: ClassVar[Kinds] = {
        "start": "anchor",
        "m": "shared",
        "steps": "counter",
        "error": "local",
    }

    def __post_init__(self) -> None:
        """Validate the arguments."""
        for steps in np.atleast_1d(np.asarray(self.every, object)):
            check_int(f"{self.name}: every", steps, 1)
        for samples in np.atleast_1d(np.asarray(self.batch, object)):
            check_real(f"{self.name}: batch", samples, above=0)
        if self.quorum is not None:
            check_int(f"{self.name}: quorum", self.quorum, 1)
        check_real(f"{self.name}: lr", self.lr, above=0)
        check_real(f"{self.name}: momentum", self.momentum, least=0, below=1)
        if self.compressor is not None and self.quorum is None:
            raise ArgumentError(
                f"{self.name}: compressor={self.compressor!r} applies to the reports of a quorum; "
                "pass quorum, or use DiLoCo(compressor=...)"
            )
        object.__setattr__(self, "compressor", as_compressor(self.name, self.compressor))

    __repr__ = format_call

    @property
    def traits(self) -> Traits:
        """It is asynchronous with a quorum."""
        if self.quorum is None:
            # Rounds may differ in length, so ranks do not all do the same at the same time.
            return Traits(RARE, symmetric=False, shards="elements")
        # Ranks report to rank 0, whatever the topology, and fast ones do not wait, although all
        # take the same number of steps in the end. `tile=1` tells the planner that messages do not
        # depend on the shapes of the tensors.
        return Traits(
            ASYNCHRONY,
            uses_topology=False,
            own_pace=True,
            equal_steps=True,
            tile=1,
            needs_whole="each shard would form its own quorum, so a worker would hold parts of "
            "different global models; omit quorum",
        )

    @property
    def tolerance(self) -> Tolerance:
        """With a quorum it needs rank 0 and all reports; a rejoin needs equal rounds."""
        # The faults that end the run: "loss" is a lost message, "join" a rank that starts late.
        # With one `every` per rank, a rank cannot continue the round of a peer.
        fatal = set() if np.ndim(self.every) == 0 else {"restart", "join"}
        if self.quorum is not None:
            fatal |= {"loss", "join", "loss of rank 0"}
        return Tolerance(frozenset(fatal))

    @property
    def round_length(self) -> int | None:
        """``every``, if that is the same for all ranks and they wait for each other."""
        return self.every if self.quorum is None and isinstance(self.every, int) else None

    def init(self, r: Replica) -> _DecoupledState:
        """Begin a round at x; with a quorum, open the windows of the global model."""
        n = r.comm.size
        for name in ("every", "batch"):
            values = getattr(self, name)
            if np.ndim(values) and len(values) != n:
                raise ArgumentError(
                    f"{self.name}: {name} has {len(values)} values for {n} ranks; pass one per rank"
                )
        s = _DecoupledState(start=r.snapshot(), m=r.zeros(), steps=0)
        if self.quorum is None:
            return s
        if self.quorum >= n:
            raise ArgumentError(
                f"{self.name}: quorum={self.quorum} must be below the {n} ranks; omit it to "
                "wait for all ranks"
            )
        # Only rank 0's copy of each window is used, and a star connects all ranks to it.
        # Rank 0 holds the global model, its momentum, the sum of the reported pseudo-gradients, and
        # a tally of three numbers; see _report.
        star = topology.star(n)
        for name, x in (("model", s.start), ("momentum", s.m)):
            r.comm.window(x.flats, f"{self.name} {name}", star, zero_init=True)
        s = open_sum(r, s, s.m, f"{self.name} reports", self.compressor)
        r.comm.window(np.zeros(3), f"{self.name} tally", star)
        # `version` counts the outer steps of the global model that this rank has last loaded.
        return s.replace(version=0)

    def step(self, r: Replica, s: _DecoupledState) -> _DecoupledState:
        """Take a local step; at the end of this rank's round, contribute to the outer step.

        Without a quorum, all ranks take the outer step together, on the weighted mean of their
        pseudo-gradients.
        """
        r.descend()
        s = s.replace(steps=s.steps + 1)
        # Each option is one number for all ranks, or one per rank; take this rank's.
        every, batch = (
            float(np.broadcast_to(np.asarray(option), r.comm.size)[r.comm.rank])
            for option in (self.every, self.batch)
        )
        if s.steps < every:
            return s
        # The unnormalized weight b² / h, for b = h * batch samples in h steps.
        weight = float(s.steps * batch**2)
        if self.quorum is not None:
            return self._report(r, s, weight)
        # The pseudo-gradient d = x⁰ - x.
        d = change(s.start, r.position(s.start))
        # allreduce returns the mean weight, so the scale is n wᵢ. The mean over ranks that follows
        # divides by n, which gives Σ wᵢ dᵢ.
        scale = weight / r.comm.allreduce(weight)
        by_pieces(lambda d: d.mul_(scale), d)
        average(r, d)
        nesterov(s.start, d, s.m, self.lr, self.momentum)
        r.x = s.start
        return s.replace(steps=0)

    def resharded(self, r: Replica, saved: dict[str, Any]) -> _DecoupledState:
        """Keep the global model and momentum; with a quorum they are in windows, and restart."""
        return super().resharded(r, saved if self.quorum is None else {})

    def _report(self, r: Replica, s: _DecoupledState, weight: float) -> _DecoupledState:
        """Report a pseudo-gradient, step if that completes a quorum, and fetch the global model.

        A report adds ``weight`` times x⁰ - x to a sum on rank 0. The rank that completes a quorum
        takes the outer step for all. Windows are changed by adding to them, under one lock.
        """
        d = s.start  # the round is over, so its start serves as scratch memory
        by_pieces(lambda d, x: d.sub_(x).mul_(weight), d, r.position(s.start))
        windows = r.comm.windows
        model, momentum, reports, tally = (
            windows[f"{self.name} {name}"] for name in ("model", "momentum", "reports", "tally")
        )
        # Raise for a lost message, since half a report would corrupt the global model.
        with brief_work(), set_attribute(r.comm, "missing", "error"), tally.lock([0]):
            s = add_update(r, s, reports, d)
            # The tally holds the reports' total weight, their number, and the model's version.
            tally.add(np.array([weight, 1.0, 0.0]), [0])
            total_weight, count, version = (
                float(entry) for entry in tally._read_into(np.zeros(3), 0)
            )
            if has_quorum := count >= self.quorum:  # type: ignore[operator]
                d = d.of(reports._read_into(d.flats, 0))
                # Clear the sum of the reports by adding its negative.
                by_pieces(torch.Tensor.neg_, d)
                reports.add(d.flats, [0])
                d = clear_padding(reports, d)
                # x is about to be replaced, so its memory is free too.
                dm = d.of(momentum._read_into(r.position().flats, 0))

                def outer_step(d: torch.Tensor, m: torch.Tensor) -> None:
                    """Replace the negated reports and the momentum by the changes of x and m."""
                    new_momentum = self.momentum * m + d.div_(-total_weight)
                    d.add_(new_momentum, alpha=self.momentum).mul_(-self.lr)
                    torch.sub(new_momentum, m, out=m)

                by_pieces(outer_step, d, dm)
                model.add(d.flats, [0])
                momentum.add(dm.flats, [0])
                # Reset the weight and the count, and advance the version.
                tally.add(np.array([-total_weight, -count, 1.0]), [0])
                version += 1
            # If the global model has not changed, this rank continues from its local model.
            if has_quorum or version != s.version:
                r.x = d.of(model._read_into(d.flats, 0))
        # The next round starts at the model.
        by_pieces(torch.Tensor.copy_, s.start, r.x)
        return s.replace(steps=0, version=int(version))
