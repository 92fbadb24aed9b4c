"""Stochastic gradient push with late messages."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, final

import numpy as np

from dectool import algorithms
from dectool._utils._checks import check_int
from dectool._utils._fields import OPTIONAL, format_call
from dectool.algorithms import State
from dectool.communicator import Window
from dectool.compression import Compressor
from dectool.errors import ArgumentError
from dectool.optim._replica import Replica
from dectool.optim._strategy import Tolerance
from dectool.optim._traits import Traits
from dectool.optim.strategies._on_window import OnWindow
from dectool.optim.strategies._options import as_compressor


@final
@dataclass(frozen=True)
class OverlapSGP(OnWindow):
    r"""Stochastic gradient push whose messages may be τ steps late.

    Like :class:`SGP`, but a rank adds the messages that have arrived and waits only for those that
    are τ steps old; the push-sum weights correct for the delays. See
    :class:`dectool.algorithms.OSGP` for the equation. The topology may be any directed graph or a
    schedule, such as ``topology.one_peer_exponential(n)``, the default of the authors' code. Each
    rank sends one model per out-neighbor and step.

    The error of a compressor also moves parameters that have no gradient.

    Args:
        delay: Maximum staleness τ of a message, in steps.
        compressor: A compressor with a relative error below 10%, such as ``"minmax8"``.
            The sender keeps what compression drops, so push-sum's mass is conserved. Ranks agree
            only up to that error.

    References:
        M. Assran, N. Loizou, N. Ballas & M. Rabbat, Stochastic gradient push for distributed deep
        learning, ICML 2019, Algorithm 2.
    """

    delay: int = 1
    compressor: Compressor | str | None = field(default=None, metadata=OPTIONAL)

    tolerance = Tolerance(frozenset({"loss", "restart", "join"}))
    """It waits for every message of a live rank, and cannot reopen its window."""

    def __post_init__(self) -> None:
        """Check the delay, and look up the compressor."""
        check_int(f"{self.name}: delay", self.delay, 0, type_error=ArgumentError)
        object.__setattr__(self, "compressor", as_compressor(self.name, self.compressor))

    __repr__ = format_call

    @property
    def traits(self) -> Traits:
        """Those of the algorithm."""
        return super().traits._replace(
            needs_whole="the shards of a worker would add messages of different steps, and have "
            "different push-sum weights; use SGP",
        )

    @property
    def algorithm(self) -> algorithms.OSGP:
        """The underlying algorithm."""
        return algorithms.OSGP(lr=1.0, delay=self.delay, compressor=self.compressor)

    def init(self, r: Replica) -> State:
        """Open the window, which holds the push-sum numerator s.

        The state's field ``s`` is therefore ``None``, except directly after a checkpoint is loaded.
        """
        return super().init(r).replace(s=None)

    def communicate(self, r: Replica, window: Window, s: State, g: Any) -> State:
        """Take a push-sum step: subtract g, send shares to the neighbors, and add those received.

        The numerator is the window's value, or ``s.s`` directly after a checkpoint is loaded. The
        new model x is the numerator over the push-sum weight. The memory of g is reused.
        """
        g *= -1.0
        # u is the numerator minus the step.
        u = window._add_value_to(g, 1.0) if s.s is None else g + s.s
        s = self.algorithm._push(r.comm, window, u, s)
        # Sum the share that this rank has kept and those that have arrived, in the memory of u.
        x = window._collect_into(u)
        x /= window.weight
        # s=None marks that the window holds the numerator from now on.
        return s.replace(x=x, s=None, w=np.array([window.weight]), k=s.k + 1)

    def saved(self, r: Replica, s: State) -> dict[str, Any]:
        """Return the state, with the window's value."""
        value = r.comm.windows[self.algorithm.name].value if s.s is None else s.s
        return super().saved(r, s.replace(s=value))
