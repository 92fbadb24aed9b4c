"""Base classes of strategies: gossip and outer steps."""

from __future__ import annotations

import warnings
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from dectool._utils._checks import check_real
from dectool.algorithms import Needs, State
from dectool.compression import Compressor
from dectool.optim._pipeline._exchange import Exchange
from dectool.optim._pipeline._gossip import (
    REPLICAS,
    CompressedAverage,
    NeighborAverage,
    init_replicas,
    restore_replicas,
)
from dectool.optim._replica import Replica
from dectool.optim._strategy import (
    NEEDS_ALL_MESSAGES,
    Kinds,
    Periodic,
    S,
    Strategy,
    Tolerance,
)
from dectool.optim._traits import GOSSIP, Traits, shards_under
from dectool.optim.strategies._options import as_compressor, resolved


@dataclass(frozen=True)
class GossipStrategy(Strategy[State]):
    """A strategy whose ranks average their models, or compressed differences of them."""

    compressor: Compressor | str | None = None

    needs: ClassVar[Needs] = Needs("doubly stochastic")
    kinds: ClassVar[Kinds] = REPLICAS

    def __post_init__(self) -> None:
        """Look up the compressor."""
        object.__setattr__(self, "compressor", as_compressor(self.name, self.compressor))

    @property
    def traits(self) -> Traits:
        """Ranks gossip."""
        return Traits(GOSSIP, tile=1, shards=shards_under(self.compressor))

    @property
    def tolerance(self) -> Tolerance:
        """A compressed difference has no substitute."""
        return Tolerance() if self.compressor is None else NEEDS_ALL_MESSAGES

    @property
    def capturable(self) -> bool:
        """True; a compressor that runs on the host raises when it is called."""
        return not self.defers

    def init(self, r: Replica) -> State:
        """Return zero estimates of the models, from which compressed differences are taken.

        There is no state without a compressor, or on a schedule, whose neighbors change. Whole
        models are then compressed, so the compressor must be accurate.
        """
        if self.compressor is not None and r._schedule is None:
            return init_replicas(r)
        check_accurate(self.name, resolved(self.compressor))
        return State()

    def restored(self, r: Replica, saved: dict[str, Any]) -> State:
        """Return the saved replicas."""
        return restore_replicas(r, saved)

    def _exchange(self, r: Replica, s: State, *, later: bool) -> Exchange:
        if self.compressor is None:
            return NeighborAverage(r, r.comm.topology, later=later)
        return CompressedAverage(r, r.comm.topology, resolved(self.compressor), s, later=later)


def check_accurate(who: str, compressor: Compressor | None) -> None:
    """Warn if a compressor is too coarse for whole models, whose consensus its error limits.

    The relative error is measured on a fixed Gaussian vector, and may be up to 20%. ``who`` names
    the strategy in the warning.
    """
    if compressor is None:
        return
    rng = np.random.default_rng(0)
    x = rng.standard_normal(1 << 14, np.float32)
    error = np.linalg.norm(compressor.decompress(compressor.compress(x, rng)) - x)
    if (relative := float(error / np.linalg.norm(x))) > 0.2:
        warnings.warn(
            f"{who} compresses whole models here, and the error of {compressor.name} is "
            f"{relative:.0%}, so the replicas will not agree; use 'minmax8' or a cast, or CHOCO on "
            "a fixed topology",
            RuntimeWarning,
            stacklevel=1,
        )


@dataclass(frozen=True)
class OuterSteps(Periodic[S]):
    """Rounds of local steps, after which an outer step moves the model that started the round."""

    lr: float = 0.7
    momentum: float = 0.9

    def __post_init__(self) -> None:
        """Check the parameters."""
        super().__post_init__()
        check_real(f"{self.name}: lr", self.lr, above=0)
        check_real(f"{self.name}: momentum", self.momentum, least=0, below=1)
