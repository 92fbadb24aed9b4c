"""The convergence rates of four algorithms on real data: proved, predicted and measured.

Eight ranks on a ring train a logistic regression on scikit-learn's breast cancer dataset. The proof
is derived from each algorithm's own ``step``, and needs the ``opt`` extra.

    python -m examples.demo [--output DIRECTORY]
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import NamedTuple

from matplotlib.figure import Figure

import dectool
from dectool import algorithms, problems, theory, topology

RANKS = 8
STEPS = 2500
ALGORITHMS = (
    algorithms.DGD(lr=0.1),
    algorithms.ATCGradientTracking(lr=0.1),
    algorithms.EXTRA(lr=0.15),
    algorithms.ExactDiffusion(lr=0.25),
)
LEGEND = """\
Each step multiplies the distance from the limit by the rate, so lower is faster.
proved     theory.certify: the worst case for all functions and graphs of this class
predicted  theory.rate: for this problem, without running it
measured   dectool.solve: the slope at the end of a run"""


class Row(NamedTuple):
    """The rates of one algorithm; its history has the measured one."""

    algorithm: algorithms.Algorithm
    proved: float
    is_exact: bool
    predicted: float
    history: dectool.History


def analyze(
    algorithm: algorithms.Algorithm, problem: problems.Problem, graph: topology.Topology
) -> Row:
    """Prove and predict the rate of an algorithm, and run it until its iterates are at rest."""
    proof = theory.certify(algorithm, problem=problem, topology=graph)
    predicted = theory.rate(algorithm, problem, graph)
    history = dectool.solve(
        algorithm, problem, topology=graph, steps=STEPS, record_every=1, stop={"change": 1e-10}
    )
    return Row(algorithm, proof.rate, proof.exact, predicted, history)


def format_table(rows: list[Row]) -> str:
    """Return the rates, and where each run has ended."""
    lines = [f"{'algorithm':<29} proved  predicted  measured  limit"]
    for row in rows:
        distance = row.history.last["distance"]
        limit = "the optimum (proved)" if row.is_exact else f"{distance:.2g} from the optimum"
        rates = f"{row.proved:6.4f}  {row.predicted:9.4f}  {row.history.rate():8.4f}"
        lines.append(f"{row.algorithm!r:<29} {rates}  {limit}")
    return "\n".join(lines)


def draw(rows: list[Row], title: str, target: Path) -> None:
    """Plot the distance from the optimum against steps."""
    figure = Figure(figsize=(7, 4.2), layout="constrained")
    axes = figure.add_subplot()
    for row in rows:
        row.history.plot(y="distance", ax=axes, label=repr(row.algorithm))
    axes.set_title(title)
    figure.savefig(target, dpi=140)


def main() -> None:
    """Run the demo."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else None)
    parser.add_argument("--output", type=Path, default=Path("demo-output"))
    output = parser.parse_args().output
    output.mkdir(parents=True, exist_ok=True)
    data = problems.breast_cancer()
    problem = problems.LogisticRegression.from_data(data, n=RANKS, l2=0.3, bias=True)
    graph = topology.ring(RANKS)
    title = f"Logistic regression on the breast cancer data, on a {graph.name}"
    print(f"{title}; mu = {problem.mu_min:.3g}, L = {problem.L_max:.3g}\n")
    rows = [analyze(algorithm, problem, graph) for algorithm in ALGORITHMS]
    print(f"{format_table(rows)}\n\n{LEGEND}\n")
    draw(rows, title, output / "demo.png")
    print(f"Figure: {output / 'demo.png'}\n")


if __name__ == "__main__":
    main()
