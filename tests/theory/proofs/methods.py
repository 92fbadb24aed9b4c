"""Algorithms as a user would write them."""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from dectool.algorithms import Algorithm, State


@dataclass(frozen=True)
class HeavyBall(Algorithm):
    lr: float
    momentum: float = 0.0
    lookahead: float = 0.0

    def init(self, comm, x, grad):
        return State(x=x, last=x)

    def step(self, comm, s, grad):
        g = grad(s.x + self.lookahead * (s.x - s.last))
        x = comm.neighbor_allreduce(s.x - self.lr * g + self.momentum * (s.x - s.last))
        return State(x=x, last=s.x)


@dataclass(frozen=True)
class Tracking(Algorithm):
    """Gradient tracking, in which ``change(comm, grad, x)`` may alter the new iterate."""

    lr: float = 0.05
    change: Callable[[object, object, object], object] = lambda comm, grad, x: x
    first: float = 1.0
    mixing: float = 1.0

    def init(self, comm, x, grad):
        g = grad(x)
        return State(x=x, y=self.first * g, g=g)

    def mix(self, comm, z):
        return z + self.mixing * (comm.neighbor_allreduce(z) - z)

    def step(self, comm, s, grad):
        x = self.change(comm, grad, self.mix(comm, s.x - self.lr * s.y))
        g = grad(x)
        return State(x=x, y=self.mix(comm, s.y + g - s.g), g=g)


@dataclass(frozen=True)
class SVL(Algorithm):
    """Sundararajan, Van Scoy & Lessard, IEEE Trans. Control Netw. Syst. 7(4), 2020."""

    alpha: float
    beta: float

    def init(self, comm, x, grad):
        return State(x=x, w=np.zeros_like(x))

    def step(self, comm, s, grad):
        v = s.x - comm.neighbor_allreduce(s.x)
        u = grad(s.x - v)
        return State(x=s.x + self.beta * s.w - self.alpha * u - (1 + self.beta) * v, w=s.w - v)


def design_svl(rate, kappa):
    """Return SVL for a rate and mu = 1, and the largest ||W - J|| at which the paper proves it."""
    r, eta = rate, 1 + rate - kappa * (1 - rate)
    cubic = [
        (2 * r**2 + eta) * (2 * r**3 - eta),
        3 * eta * (1 - r) ** 2 * (1 + r) * (2 * r**2 + eta),
        -(1 - r**2)
        * (
            eta**3 * r
            + 4 * r**5
            - 2 * eta * r**2 * (2 * r**2 + r - 3)
            + eta**2 * (4 * r**3 - 4 * r**2 - 6 * r + 3)
        ),
        eta * (1 - r**2) ** 2 * (eta - (3 - eta) * eta * r + 2 * (1 - eta) * r**2 + 2 * r**3),
    ]
    roots = [root.real for root in np.roots(cubic) if abs(root.imag) < 1e-9]
    (beta,) = (b for b in roots if (2 * b - (1 - r) * (kappa + 1)) * (b - 1 + r**2) < 0)
    square = r**2 * (beta - 1 + r**2) / (beta - 1 + r)
    square *= (2 - eta - 2 * beta) / (2 * r**2 * beta - (1 - r**2) * eta)
    square *= (2 * r**2 + eta) * beta - (1 - r**2) * eta
    square /= (1 + r) * (eta - 2 * eta * r + 2 * r**2) - (2 * r**2 + eta) * beta
    return SVL(1 - r, beta), float(np.sqrt(square))
