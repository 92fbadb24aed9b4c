"""Four algorithms on real data: simulated with a straggler, proved, and repeated on MPI processes.

Eight ranks on a ring train a logistic regression on scikit-learn's breast cancer dataset. The proof
is derived from each algorithm's own ``step``. It needs the extras ``data``, ``plot`` and ``opt``,
and ``mpi`` for the last part.

    python -m examples.demo [--output DIRECTORY]
"""

from __future__ import annotations

import argparse
import sys
from functools import partial
from pathlib import Path
from typing import NamedTuple

from matplotlib.figure import Figure

import dectool
from dectool import algorithms, problems, sim, theory, topology

RANKS = 8
STEPS = 2500
REAL_STEPS = 200
TOLERANCE = 1e-6
NETWORK = sim.AlphaBeta(latency=1e-4, bandwidth=125e6)
HEALTHY = sim.Exponential(1e-3)
STRAGGLER = sim.PerRank({0: 10.0}, HEALTHY)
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
    """The rates of one algorithm; its histories, with and without a straggler, measure one."""

    algorithm: algorithms.Algorithm
    proved: float
    is_exact: bool
    predicted: float
    history: dectool.History
    healthy: dectool.History


def analyze(
    algorithm: algorithms.Algorithm, problem: problems.Problem, graph: topology.Topology
) -> Row:
    """Prove and predict the rate of an algorithm, and run it until its iterates are at rest."""
    proof = theory.certify(algorithm, problem=problem, topology=graph)
    predicted = theory.rate(algorithm, problem, graph)
    simulate = partial(
        dectool.solve,
        algorithm,
        problem,
        topology=graph,
        network=NETWORK,
        steps=STEPS,
        record_every=1,
        stop={"change": 1e-10},
    )
    histories = simulate(compute=STRAGGLER), simulate(compute=HEALTHY)
    return Row(algorithm, proof.rate, proof.exact, predicted, *histories)


def format_times(rows: list[Row]) -> str:
    """Return the simulated time in which each algorithm gets close to the optimum."""

    def format_time(history: dectool.History) -> str:
        times = history["time"][history["distance"] <= TOLERANCE]
        return f"{times[0]:.2f} s" if len(times) else "never"

    lines = [
        f"Simulated time to a distance of {TOLERANCE:g}, at 1 Gbit/s and about 1 ms per gradient:",
        f"{'':<31} equal ranks  rank 0 ten times slower",
    ]
    for row in rows:
        times = f"{format_time(row.healthy):>11}  {format_time(row.history):>23}"
        lines.append(f"  {row.algorithm!r:<29} {times}")
    return "\n".join(lines)


def repeat_on_mpi(problem: problems.Problem, graph: topology.Topology) -> str:
    """Run each algorithm on one process per rank, and compare the iterates with simulated ones."""
    solve = partial(dectool.solve, problem=problem, topology=graph, steps=REAL_STEPS)
    with dectool.Cluster(RANKS) as cluster:
        are_equal = all(
            (solve(algorithm, backend=cluster).x == solve(algorithm, backend="sim").x).all()
            for algorithm in ALGORITHMS
        )
    return f"{REAL_STEPS} steps on {RANKS} MPI processes; bitwise identical: {are_equal}"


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
    """Plot the distance from the optimum against the simulated time with a straggler."""
    figure = Figure(figsize=(7, 4.2), layout="constrained")
    axes = figure.add_subplot()
    for row in rows:
        row.history.plot(y="distance", x="time", ax=axes, label=repr(row.algorithm))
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
    print(f"{format_table(rows)}\n\n{LEGEND}\n\n{format_times(rows)}\n")
    draw(rows, title, output / "demo.png")
    print(f"Figure: {output / 'demo.png'}\n", flush=True)
    if sys.platform == "win32":
        print("The last part, on MPI processes, needs WSL on Windows.")
    else:
        print(repeat_on_mpi(problem, graph))


if __name__ == "__main__":
    main()
