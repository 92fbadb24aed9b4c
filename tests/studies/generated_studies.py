"""Generated studies, with edits in between, against a plain loop over ``solve``.

``python -m tests.studies.generated_studies FIRST COUNT`` runs the sessions of these seeds.
"""

import importlib
import itertools
import math
import os
import random
import sys
import tempfile
import warnings
from collections import Counter
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from unittest import mock

import numpy as np

import dectool
from dectool import algorithms, problems, sim, topology

METHODS = """
import dataclasses
import importlib
import os
import numpy as np
from dectool import algorithms

DAMPING = {constant}
WEIGHTS = np.ones(2)
_PULL = 0.0
OFFSET = 0.0


def scale(g, factor={default}):
    return {body} * factor * g


@dataclasses.dataclass(frozen=True)
class Mine(algorithms.Algorithm):
    lr: float
    boost = 1.0

    @staticmethod
    def clip(g):
        return {decorated} * g

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        import {name}_late as late

        g = late.GAIN * self.boost * DAMPING * WEIGHTS * self.clip(scale(grad(s.x))) + _PULL * s.x
        return algorithms.State(x=comm.neighbor_allreduce(s.x) - self.lr * g)


def read_skew():
    named = importlib.import_module("{name}" + "_named")
    return named.SKEW * float(os.environ.get("GENERATED_SKEW", 1))
"""
CELL = """
def spread(X):
    return {factor} * np.abs(X).max() + methods.OFFSET


def experiment(method, seed, n, lr):
    problem = problems.Quadratic.random(n, 2, heterogeneity=methods.read_skew(), seed=seed)
    return dectool.solve(method(lr), problem, seed=seed, metrics={{"spread": spread}}, **OPTIONS)
"""
EDITS = [
    *("DAMPING", "WEIGHTS", "_PULL", "OFFSET", "boost", "GAIN", "late file", "cell"),
    *("constant", "default", "body", "decorated", "reload", "variable", "named file"),
    *("network", "compute", "x0", "steps", "stop", "grid", "nothing"),
]


class Session:
    """A notebook that imports its method from a file."""

    def __init__(self, folder, seed):
        self.folder = Path(folder)
        self.random = random.Random(seed)
        self.name = f"generated_methods_{seed}"
        self.texts = dict.fromkeys(("constant", "default", "body", "decorated"), 1.0)
        self.writes = 0
        self.write(f"{self.name}_late", "GAIN = 1.0")
        self.write(f"{self.name}_named", "SKEW = 1.0")
        self.write(self.name, METHODS.format(name=self.name, **self.texts))
        self.methods = importlib.import_module(self.name)
        self.options = {"steps": 12, "record_every": 2}
        self.rates = [0.02, 0.06]
        self.reached = {}  # the step and the status of each run's checkpoint
        self.scope = {"__name__": "__main__", "methods": self.methods, "OPTIONS": self.options}
        self.scope.update(np=np, dectool=dectool, problems=problems)
        exec(CELL.format(factor=1.0), self.scope)

    def write(self, name, text):
        file = self.folder / f"{name}.py"
        file.write_text(text)
        self.writes += 1
        os.utime(file, (self.writes, self.writes))  # Python's cache has a resolution of seconds
        importlib.invalidate_caches()

    def edit(self, kind):
        value = round(self.random.uniform(0.3, 0.95), 3)
        if kind in self.texts:
            self.texts[kind] = value
            self.write(self.name, METHODS.format(name=self.name, **self.texts))
        match kind:
            case "DAMPING" | "_PULL" | "OFFSET":
                setattr(self.methods, kind, value)
            case "WEIGHTS":
                self.methods.WEIGHTS[0] = value
            case "boost":
                self.methods.Mine.boost = value
            case "GAIN":
                importlib.import_module(f"{self.name}_late").GAIN = value
            case "late file":
                self.write(f"{self.name}_late", f"GAIN = {value}")
                importlib.reload(importlib.import_module(f"{self.name}_late"))
            case "named file":
                self.write(f"{self.name}_named", f"SKEW = {value}")
                importlib.reload(importlib.import_module(f"{self.name}_named"))
            case "variable":
                os.environ["GENERATED_SKEW"] = str(value)
            case "cell":
                exec(CELL.format(factor=value), self.scope)
            case "reload":
                importlib.reload(self.methods)
            case "network":
                self.options["network"] = sim.AlphaBeta(value, 1e3)
            case "compute":
                self.options["compute"] = sim.Constant(value)
            case "x0":
                self.options["x0"] = np.full(2, value)
            case "steps":
                self.options["steps"] += 4
            case "stop":
                self.options["stop"] = {"distance": 2 * value}
            case "grid":
                self.rates = sorted({*self.rates[-2:], value / 8})

    def check(self, way, sizes=(3, 4), seeds=(0, 1), **execution):
        """Compare one call with the loop; return the number of runs."""
        kinds = {"Mine": self.methods.Mine, "NIDS": algorithms.NIDS}
        if way == "resumed":
            saved = self.folder / "checkpoints"
            skew = self.methods.read_skew()
            result = dectool.compare(
                [kind(1.0) for kind in kinds.values()],
                lambda n, seed: problems.Quadratic.random(n, 2, heterogeneity=skew, seed=seed),
                topologies=[topology.ring],
                sweep={"n": sizes, "lr": self.rates},
                seeds=seeds,
                metrics={"spread": self.scope["spread"]},
                checkpoint=saved,
                resume=saved,
                checkpoint_every=4,
                **self.options,
                **execution,
            )
        else:
            result = dectool.study(
                self.scope["experiment"],
                {kind: {"lr": self.rates} for kind in kinds.values()},
                across={"n": sizes},
                seeds=seeds,
                directory=self.folder / "results" if way == "stored" else None,
                **execution,
            )
        assert len(result) == len(kinds) * len(sizes) * len(self.rates) * len(seeds)
        target = None if "stop" in self.options else self.random.choice([None, 1.0, 2.0])
        best = result.best(target=target)
        for (name, kind), n in itertools.product(kinds.items(), sizes):
            scores = {}
            for lr in self.rates:
                histories = [self.scope["experiment"](kind, seed, n, lr) for seed in seeds]
                runs = result.select(algorithm=name, n=n, lr=lr)
                if way == "resumed":
                    histories = [
                        *map(partial(self.continue_past_stop, kind), runs, histories, strict=True)
                    ]
                for run, history in zip(runs, histories, strict=True):
                    assert_same(run, history, way)
                scores[lr] = score(histories, self.options.get("stop", {}).get("distance", target))
            for run in best.select(algorithm=name, n=n):
                np.testing.assert_allclose(scores[run.settings["lr"]], min(scores.values()), 1e-12)
        return len(result)

    def continue_past_stop(self, kind, run, history):
        """Return the loop's history, with the steps of a checkpoint from before ``stop``."""
        key = run.algorithm, run.seed, run.settings["n"], run.settings["lr"]
        step, status = self.reached.get(key, (-1, ""))
        end = self.reached[key] = run.records["step"][-1], run.status
        if history.status != "stopped" or history.step > step or end == (history.step, "stopped"):
            return history
        limit = self.options["stop"]["distance"]
        first = step if status == "stopped" else step + 1

        def stop(record):
            return record["step"] >= first and record["distance"] <= limit

        with mock.patch.dict(self.options, stop=stop):
            return self.scope["experiment"](kind, *key[1:])


def assert_same(run, history, way):
    assert (run.status, [*run.records]) == (history.status, [*history.records]), run.error
    for name, column in history.records.items():
        if way == "resumed" and name == "time":  # it is the sum of two clocks
            np.testing.assert_allclose(run.records[name], column, 1e-12)
        elif way == "resumed" and name == "spread":
            blank = np.isnan(run.records[name]).sum()  # those from before an edit of its module
            np.testing.assert_array_equal(run.records[name][blank:], column[blank:])
        else:
            np.testing.assert_array_equal(run.records[name], column, name)
    assert way == "resumed" or np.array_equal(run.x, history.x)


def score(histories, target):
    """Return the total cost to a target, which both seeds must reach, and the final value."""
    finals = [history.last["distance"] for history in histories]
    if target is None or max(finals) > target:
        return math.inf, sum(finals)
    return sum(find_cost(history, target) for history in histories), sum(finals)


def find_cost(history, target):
    hits = np.flatnonzero(history["distance"] <= target)
    first = hits[1] if len(hits) > 1 and hits[0] == 0 and hits[1] > 1 else hits[0]
    return history["time"][first] or history["step"][first]


@contextmanager
def open_session(seed):
    with tempfile.TemporaryDirectory() as folder:
        sys.path.insert(0, folder)
        try:
            yield Session(folder, seed)
        finally:
            sys.path.remove(folder)
            os.environ.pop("GENERATED_SKEW", None)
            for suffix in ("", "_late", "_named"):
                sys.modules.pop(f"generated_methods_{seed}{suffix}", None)


def run_session(seed):
    """Edit and call at random; return the runs of each way."""
    counts = Counter()
    with open_session(seed) as session, warnings.catch_warnings(action="error"):
        warnings.filterwarnings("ignore", ".* so the study runs in this one")
        warnings.filterwarnings("ignore", ".*(at step 0 although resume=|earlier values are NaN)")
        way = ("stored", "resumed", "stored", "resumed", "plain")[seed % 5]
        for kind in ["nothing", *session.random.sample(EDITS, 7)]:
            session.edit(kind)
            processes = session.random.choice([1, 1, 2])
            try:
                counts[f"{way}, processes={processes}"] += session.check(way, processes=processes)
            except Exception as error:
                error.add_note(f"seed {seed}, {way}, processes={processes}, after {kind}")
                raise
    return counts


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    totals = sum(map(run_session, range(first, first + count)), Counter())
    print(f"{8 * count} studies equal the loop; runs: {dict(sorted(totals.items()))}")
