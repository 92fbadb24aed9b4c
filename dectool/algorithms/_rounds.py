"""Several rounds of gossip within one step of an algorithm."""

from __future__ import annotations

import math
from typing import Any

from dectool._utils._checks import check_int, check_real
from dectool.algorithms._algorithm import Algorithm
from dectool.communicator import Communicator
from dectool.errors import ArgumentError
from dectool.topology import Topology


def run_gossip(comm: Communicator, x: Any, gossip: Algorithm, rounds: Any) -> Any:
    """Return ``x`` after ``rounds`` steps of an averaging algorithm, from a fresh state."""
    nothing: Any = _no_gradient
    s = gossip.init(comm, x, nothing)
    for _ in range(rounds):
        s = gossip.step(comm, s, nothing)
    return s.x


def chebyshev_spectrum(W: Topology, rounds: int | None = None) -> tuple[int, float, float]:
    r"""Return the number of Chebyshev gossip rounds K and bounds on the resulting spectrum.

    The nonzero eigenvalues of I minus K rounds of Chebyshev gossip on the tight interval lie within
    :math:`1 \pm \delta`. The second and third return values are the endpoints of this range.

    .. math:: \delta = \frac{2 c^K}{1 + c^{2K}}, \qquad c = \frac{\sqrt\chi - 1}{\sqrt\chi + 1},
       \qquad \chi = \frac{1 - \lambda_n}{1 - \lambda_2}

    Args:
        W: Topology with symmetric weights.
        rounds: K; default: :math:`\lfloor \sqrt\chi \rfloor`.
    """
    root = math.sqrt((1 - W.lambda_min) / (1 - W.lambda_2)) if W.size > 1 else 1.0
    # Rounding error may put an integer square root just below its exact value.
    rounds = math.floor(root + 1e-9) if rounds is None else rounds
    power = ((root - 1) / (root + 1)) ** rounds
    delta = 2 * power / (1 + power**2)
    return rounds, 1 - delta, 1 + delta


def check_rounds(name: str, rounds: Any) -> None:
    """Check that ``rounds`` is an integer, at least 1, or a function of the step number.

    Raises:
        ArgumentError: It is neither.
    """
    if not callable(rounds):
        check_int(f"{name}: rounds", rounds, 1, type_error=ArgumentError)


def check_condition(name: str, condition: Any) -> None:
    """Check that ``condition`` is a number, at least 1.

    Raises:
        ArgumentTypeError: It is not a number.
        ArgumentError: It is below 1 or not finite.
    """
    check_real(f"{name}: condition", condition, least=1, hint="pass L / mu, or more")


def _no_gradient(x: Any) -> Any:
    raise AssertionError("averaging does not use gradients")
