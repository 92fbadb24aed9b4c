"""Proved and found rates, drawn against rho or a hyperparameter."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool._display._progress import search_progress
from dectool.algorithms import Algorithm
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.theory._arguments import as_floats, check_algorithm, check_fields, replace_fields
from dectool.theory.proofs._certify import certify
from dectool.topology import Schedule, Topology

if TYPE_CHECKING:
    from matplotlib.axes import Axes

Method = Algorithm | Callable[[float], Algorithm]


def plot_rates(
    algorithms: Method | Iterable[Method] | Mapping[str, Method],
    *,
    topology: Topology | Schedule | None = None,
    rho: float | Iterable[float] | None = None,
    mu: float | None = None,
    L: float | None = None,
    problem: Problem | None = None,
    ax: Axes | None = None,
    **hyperparameter: Iterable[float],
) -> Axes:
    """Plot the proved rate and that of the slowest problem found, for several algorithms.

    The worst case lies between the two. The horizontal axis is ``rho``, if that is a sequence, or a
    hyperparameter such as ``lr=np.linspace(0.01, 0.2, 20)``. Each point takes one :func:`certify`.

    Args:
        algorithms: Algorithms, or a dict of them by label. An entry may be a function that returns
            the algorithm for a value of the axis, such as one tuned for that ``rho``.
        topology: As for :func:`certify`.
        rho: As for :func:`certify`, or the values of the axis.
        mu: As for :func:`certify`.
        L: As for :func:`certify`.
        problem: As for :func:`certify`.
        ax: Axes to draw on; default: new axes.
        hyperparameter: The name and the values of the axis, unless that is ``rho``.

    Returns:
        The axes. A curve has gaps where there is no proof, or where the problem diverges.

    Raises:
        ArgumentError: There is not exactly one sequence, or an algorithm has no linear system.
        MissingDependencyError: matplotlib or Clarabel is not installed.

    Example:
        >>> from dectool import algorithms
        >>> ax = plot_rates([algorithms.NIDS(lr=0.1)], rho=[0.0, 0.5], mu=1, L=10)
        >>> ax.lines[0].get_ydata().round(3)
        array([0.9, 0.9])
    """
    from dectool.plotting._labels import distinguish_labels
    from dectool.plotting._rates import draw_rates

    axes: dict[str, Any] = {**hyperparameter, **({"rho": rho} if isinstance(rho, Iterable) else {})}
    if len(axes) != 1 or not all(
        np.size(values) and isinstance(values, Iterable) for values in axes.values()
    ):
        raise ArgumentError(
            f"plot_rates needs one sequence for its axis, got {axes or 'none'}; pass rho=[...] or "
            "a hyperparameter, such as lr=[...]"
        )
    name, values = next((name, np.asarray([*values]).tolist()) for name, values in axes.items())
    x = as_floats(name, values)
    given: Any = [algorithms] if not isinstance(algorithms, Iterable) else algorithms
    labeled = given.items() if isinstance(given, Mapping) else [("", method) for method in given]
    names = []
    curves = []
    with search_progress("plot_rates", "proofs", len(labeled) * len(values)) as count:
        for label, method in labeled:
            proofs = []
            for value in values:
                algorithm = (
                    method(value) if callable(method) else _vary(method, hyperparameter, value)
                )
                bound: Any = rho if hyperparameter else value
                proofs.append(
                    certify(algorithm, topology=topology, rho=bound, mu=mu, L=L, problem=problem)
                )
                count()
            if all(proof.slowest is None for proof in proofs):
                raise ArgumentError(
                    f"{proofs[0].algorithm.name} has no rates to plot; "
                    f"{proofs[0].reason or 'a linear rate needs mu > 0'}"
                )
            rates = [
                (proof.rate, proof.slowest.rate if proof.slowest else np.inf) for proof in proofs
            ]
            first = proofs[0].algorithm
            # A parameter that changes along the axis does not describe the curve.
            last = proofs[-1].algorithm.parameters()
            fixed = {k: v for k, v in first.parameters().items() if repr(v) == repr(last.get(k))}
            names.append((str(label or first.name), fixed))
            curves.append(np.array(rates))
    return draw_rates(name, x, [*zip(distinguish_labels(names), curves, strict=True)], ax)


def _vary(algorithm: Algorithm, names: Iterable[str], value: float) -> Algorithm:
    check_algorithm(algorithm)
    check_fields(algorithm, names)
    return replace_fields(algorithm, **dict.fromkeys(names, value))
