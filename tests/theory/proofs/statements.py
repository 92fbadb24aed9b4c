"""Checks printed statements on long runs: ``python -m tests.theory.proofs.statements FIRST COUNT``.

Of a proof, only its text is read. Every seed counts, however slow its rate, and a draw without a
proof runs too, so that the diverging ones are counted. It exits with 1 if a statement is false.
"""

import math
import re
import sys
import time
import warnings
from collections import Counter, defaultdict

import numpy as np

import dectool
from dectool import theory
from tests.theory.proofs.drawn import DIM, Draw

FEWEST_STEPS = 650
"""Enough for a rounding error that grows by 5 % per step to show."""
MOST_STEPS = 3000
FLOOR_STEPS = 2000
SLACK = 30
"""Factor by which the constant C of a rate may exceed what the first third of a run needs."""
NUMBER = r"(\d[\d.]*(?:e[-+]?\d+)?)"


def find_optimum(draw):
    """Return the minimizer, by the proximal gradient method."""
    x = np.zeros(DIM)
    for _ in range(int(40 * draw.L / draw.mu)):
        x = x - draw.smooth.gradient(x) / draw.L
        x = np.sign(x) * np.maximum(np.abs(x) - draw.l1 / draw.L, 0)
    return x


def run(draw, problem, x0, steps, stride):
    """Return the iterates of every ``stride`` steps, or None if they or the state diverge."""
    iterates = []
    history = dectool.solve(
        draw.algorithm,
        problem,
        topology=draw.graphs,
        steps=stride * math.ceil(steps / stride),
        x0=x0,
        seed=1,
        record_every=stride,
        optimum=False,
        check=False,
        metrics={"size": lambda X: iterates.append(X.copy()) or np.abs(X).max()},
        stop=lambda record: not record["size"] < 1e8,
    )
    arrays = [value for value in history.state.values() if isinstance(value, np.ndarray)]
    if not all(np.all(np.abs(array) < 1e12) for array in arrays):
        return None
    return np.array(iterates) if np.abs(history.x).max() < 1e8 else None


def keeps_rate(differences, factor, growth):
    """Return whether norms stay below C factor^k, up to rounding, with the C of their beginning.

    The C that they need must also not grow by ``growth`` in each of the last three sixths.
    """
    norms = np.linalg.norm(differences, axis=(1, 2))
    decay = np.maximum(factor ** np.arange(len(norms)), 1e-100)
    needed = (norms / decay)[norms > 1e-9]
    if len(needed) >= 6:
        peaks = np.array([part.max() for part in np.array_split(needed, 6)])
        if np.all(peaks[3:] > growth * peaks[2:-1]):
            return False
    early = max(3, np.count_nonzero(decay > 1e-9) // 3)
    return bool(np.all(norms <= SLACK * np.max((norms / decay)[:early]) * decay + 1e-9))


def keeps_floor(errors, floor):
    """Return whether the late mean square is at most the floor, within four standard errors."""
    squares = np.sum(errors[len(errors) // 4 :] ** 2, axis=2).mean(axis=1)
    means = [part.mean() for part in np.array_split(squares, 9)]
    return bool(np.mean(means) - 4 * np.std(means, ddof=1) / 3 <= floor + 1e-18)


def choose_start(draw, assumptions):
    x0 = 3 * np.random.default_rng(0).normal(size=(draw.n, DIM))
    return x0[[0] * draw.n] if "that all ranks share" in assumptions else x0


def judge(draw, statement):
    """Return what a statement claims and what the run does; false claims begin with "FALSE"."""
    on_rate, _, on_floor = statement.partition("The long-run average")
    verdicts = [] if on_rate.startswith("No ") else judge_rate(draw, on_rate)
    x0 = choose_start(draw, statement)
    if on_floor:
        floor = float(re.search(f"at most {NUMBER}", on_floor)[1])
        X = run(draw, draw.problem, x0, FLOOR_STEPS, 7)
        holds = X is not None and keeps_floor(X - find_optimum(draw), floor)
        verdicts.append("floor" if holds else "FALSE: floor")
    if verdicts:
        return verdicts
    return ["no proof"] + ["diverges"] * (run(draw, draw.problem, x0, FEWEST_STEPS, 50) is None)


def judge_rate(draw, statement):
    claim = statement.replace(repr(draw.algorithm), "").splitlines()[0]
    x0 = choose_start(draw, statement)
    rate = float(re.search(f"rate {NUMBER}", claim)[1])
    cycle = re.search(r"cycle of (\d+) steps", claim)
    # No drawn period is a multiple of 7, so a cycle that is called a limit keeps moving.
    stride = (int(cycle[1]) if cycle else 1) * (7 if rate > 0.5 else 1)
    steps = int(np.clip(21 / (1 - rate), FEWEST_STEPS, MOST_STEPS))
    X = run(draw, draw.noiseless if "Without noise" in claim else draw.problem, x0, steps, stride)
    if X is None:
        return ["FALSE: diverges"]
    growth = 2.0 if "mean square" in claim else 1.3  # k r^k grows by 6/5 in the last sixth
    if not keeps_rate(np.diff(X, axis=0), rate**stride, growth):
        return ["FALSE: rate"]
    remarks = ["too slow to refute"] * (rate**steps > 1e-4)
    if "may not" in claim:
        return ["cycle" if cycle else "fixed point", *remarks]
    limit = re.search("the (optimum|mean)", claim)[1]
    errors = X - (find_optimum(draw) if limit == "optimum" else x0.mean(axis=0))
    return [limit if keeps_rate(errors, rate**stride, growth) else f"FALSE: {limit}", *remarks]


def check(seed):
    """Return the draw of a seed, its statement, and the verdicts."""
    with warnings.catch_warnings(action="ignore"):  # of divergence, and of the speed of own code
        draw = Draw(seed)
        try:
            run(draw, draw.problem, None, 2, 1)
        except dectool.DectoolError as error:  # such as a directed graph for a dual method
            return draw, str(error), ["rejected by solve"]
        statement = str(theory.certify(draw.algorithm, topology=draw.graphs, problem=draw.problem))
        return draw, statement, judge(draw, statement)


def main(first, count):
    totals = defaultdict(Counter)
    for seed in range(first, first + count):
        start = time.process_time()
        draw, statement, verdicts = check(seed)
        totals[draw.kind].update(["draws", *verdicts])
        lines = statement.replace(repr(draw.algorithm), "").splitlines()
        print(
            f"{seed} [{draw.kind}] {', '.join(verdicts)} ({time.process_time() - start:.1f} s): "
            f"{draw.algorithm.name}, {draw.graphs.name}, {draw.smooth.name}: "
            f"{lines[statement.startswith('No ')].strip()[:110]}",
            flush=True,
        )
    totals["all"] = sum(totals.values(), Counter())
    for kind, counts in totals.items():
        print(f"{kind}: {', '.join(f'{number} {name}' for name, number in counts.most_common())}")
    return any(verdict.startswith("FALSE") for verdict in totals["all"])


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
