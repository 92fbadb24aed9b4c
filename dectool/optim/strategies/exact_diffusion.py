"""Exact diffusion."""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

from dectool import algorithms
from dectool.optim._strategy import Tolerance
from dectool.optim.strategies._coordinatewise import Coordinatewise


@final
@dataclass(frozen=True)
class ExactDiffusion(Coordinatewise):
    r"""Exact diffusion: adapt, correct, combine.

    .. math:: \psi^{k+1} = \mathrm{step}(x^k, \nabla f(x^k)), \qquad
       x^{k+1} = \tfrac12 (I + W) (\psi^{k+1} + x^k - \psi^k)

    with :math:`\psi^0 = x^0`. With SGD it removes the bias of :class:`ATC` (adapt-then-combine) on
    non-IID data, at the same communication cost. It is :class:`dectool.algorithms.ExactDiffusion`;
    D² uses W instead of (I + W)/2. Each rank sends one model per neighbor and step.

    References:
        K. Yuan, B. Ying, X. Zhao & A. H. Sayed, Exact diffusion for distributed optimization and
        learning, IEEE TSP 67(3), 2019.
    """

    tolerance = Tolerance(biased=True)
    """A fault leaves an error in the correction term."""

    @property
    def algorithm(self) -> algorithms.Algorithm:
        """The underlying algorithm."""
        return algorithms.ExactDiffusion(lr=1.0)
