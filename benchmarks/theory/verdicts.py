"""Verdicts of ``theory.compare`` on correct runs, and on runs with a deliberate error.

Every built-in algorithm that ``theory.predict`` accepts runs on three real datasets, for three
numbers of steps. Those with a compressor run with the identity. No correct run may disagree, and a
run that is too short must agree at the length that it asks for. A run with another matrix or
another learning rate than its history states must disagree. More than 1,000 steps ahead,
``steps_needed`` can be several times too large.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

import dectool
from benchmarks._harness.tables import Row, compare, main
from dectool import algorithms, problems, theory, topology
from dectool.errors import ArgumentError, TopologyError

RANKS = 6
LENGTHS = (10, 200, 3000)
MISTAKE = 0.05
"""Relative size of the planted mistakes."""
RETRIES = 3
"""Times that a run may be extended to ``steps_needed``, which is an estimate far ahead."""


def breast_cancer() -> problems.Problem:
    """Return logistic regression on all 30 features."""
    data = problems.breast_cancer()
    return problems.LogisticRegression(data.X, data.y, n=RANKS, l2=0.05)


def digits() -> problems.Problem:
    """Return softmax regression of three digits on one row of pixels."""
    data = problems.digits()
    rows = data.y < 3
    return problems.SoftmaxRegression(data.X[rows, 33:39], data.y[rows], n=RANKS, l2=0.01)


def diabetes() -> problems.Problem:
    """Return least squares on all 10 features."""
    from sklearn.datasets import load_diabetes

    X, y = load_diabetes(return_X_y=True)
    return problems.LeastSquares(X / X.std(axis=0), (y - y.mean()) / y.std(), n=RANKS)


DATASETS = (breast_cancer, digits, diabetes)


def predict(name: str, problem: problems.Problem) -> tuple[theory.Prediction, topology.Topology]:
    """Return the prediction for an algorithm with its suggested settings, and the topology.

    Raises:
        ArgumentError: ``theory.predict`` refuses the algorithm.
    """
    kind = algorithms.ALGORITHMS[name]
    graph = topology.ring(RANKS)
    try:
        algorithms.check_needs(name, kind.needs, topology.as_schedule(graph))
    except TopologyError:
        graph = topology.path(RANKS)
    fields = {field.name for field in dataclasses.fields(kind)}
    exact: dict[str, Any] = {"compressor": "identity"} if "compressor" in fields else {}
    algorithm = kind.for_problem(problem, graph, **exact)
    # Averaging has nothing to do from a common start.
    x0 = None
    if not kind.uses_gradient:
        x0 = np.random.default_rng(0).normal(size=(RANKS, *problem.shape))
    return theory.predict(algorithm, problem, graph, x0), graph


def run(prediction: theory.Prediction, steps: int, graph: Any, algorithm: Any = None) -> Any:
    """Return the verdict on a run whose history states the predicted settings."""
    problem = prediction.problem
    history = dectool.solve(
        algorithm or prediction.algorithm,
        problem,
        topology=graph,
        steps=steps,
        x0=prediction.x0.reshape(RANKS, *problem.shape),
        record_every=1 if steps <= 200 else 5,
    )
    history.about["parameters"] = prediction.algorithm.parameters()
    return theory.compare(history, prediction)


def extend(agreement: theory.Agreement, graph: topology.Topology) -> theory.Agreement:
    """Return the verdict on a run of the length that a short one asks for."""
    for _ in range(RETRIES):
        if agreement.steps_needed is not None:
            agreement = run(agreement.prediction, agreement.steps_needed, graph)
    return agreement


def plant_mistakes(
    prediction: theory.Prediction, graph: topology.Topology, steps: int
) -> Iterator[tuple[str, theory.Agreement]]:
    """Yield the verdicts on runs with a wrong matrix and a wrong learning rate, if those matter."""
    algorithm = prediction.algorithm
    # One edge changes, because Chebyshev acceleration undoes a change of all edges alike.
    edge = np.eye(RANKS)[0] - np.eye(RANKS)[1]
    W = graph.to_dense()
    W = W + MISTAKE * W[0, 1] * np.outer(edge, edge)
    right = run(prediction, steps, graph).history
    wrong = run(prediction, steps, topology.from_matrix(W, name=graph.name))
    # All-reduce, ADMM and relaying do not use the weights.
    if not np.array_equal(wrong.history["distance"], right["distance"]):
        yield "wrong matrix", wrong
    if hasattr(algorithm, "lr"):
        slower = dataclasses.replace(algorithm, lr=(1 - MISTAKE) * algorithm.lr)  # type: ignore[call-arg]
        yield "wrong learning rate", run(prediction, steps, graph, slower)


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Count the verdicts on each dataset."""
    rows, notes, refused = [], [], set()
    for load in DATASETS:
        problem, dataset = load(), load.__name__
        counts: dict[str, Counter[str]] = {}
        for name in algorithms.ALGORITHMS:
            tell(f"{name} on {dataset}")
            try:
                prediction, graph = predict(name, problem)
            except ArgumentError:
                refused.add(name)
                continue
            found = {f"{steps} steps": run(prediction, steps, graph) for steps in LENGTHS}
            found["steps needed"] = extend(found[f"{LENGTHS[0]} steps"], graph)
            found.update(plant_mistakes(prediction, graph, LENGTHS[1]))
            for case, agreement in found.items():
                counts.setdefault(case, Counter())[agreement.outcome] += 1
            if not (last := found["steps needed"]):
                notes.append(f"{name} on {dataset}: {last.reason}")
        for case, count in counts.items():
            title = f"{dataset}, {case}: of {count.total()},"
            if case.startswith("wrong"):
                rows.append(
                    compare(f"{title} disagree", count["disagrees"], at_least=count.total())
                )
            elif case == "steps needed":
                rows.append(compare(f"{title} agree", count["agrees"], at_least=count.total()))
            else:
                title += f" {count['agrees']} agree; disagree"
                rows.append(compare(title, count["disagrees"], at_most=0))
    return rows, [*notes, f"predict refuses {len(refused)}: {', '.join(sorted(refused))}"]


if __name__ == "__main__":
    main("Verdicts of theory.compare", measure, unit="algorithms")
