r"""Mean-square predictions on graphs that are drawn independently in each step.

On a quadratic problem and graph k, which has probability :math:`p_k`, an affine step is

.. math:: z^+ = A_k z + G_k \xi, \qquad z = (s, 1),

for the state s and gradient noise ξ of unit variance. The graph and the noise are independent of z,
so the second moment :math:`S = E[z z^\top]` follows a linear recursion of its own:

.. math:: S^+ = T(S) = \sum_k p_k (A_k S A_k^\top + G_k G_k^\top)

A mean squared error is a linear function of a power of T, the steady state is the fixed point of T,
and the squared rate is its spectral radius on the part of s that decays. Jensen's inequality gives
:math:`T(S) \succeq \bar A S \bar A^\top` for the mean :math:`\bar A`, so a step whose mean is
stable can still diverge.

A coin that all ranks share is a part of the outcome k. ``_distribution`` chooses between a list of
the graphs, their law and a sample. ``_steps`` and ``_exchanges`` extract the matrices, ``_moments``
and ``_law_moments`` apply T, ``_subspaces`` removes conserved quantities, and ``_solvers`` has the
linear algebra. ``_decay`` gives the rate, ``_errors`` the errors, and ``_analysis`` adds the
standard errors.

References:
    O. L. V. Costa, M. D. Fragoso & R. P. Marques, Discrete-time Markov jump linear systems,
    Springer, 2005, chapter 3.
"""

from __future__ import annotations

__all__: list[str] = []
