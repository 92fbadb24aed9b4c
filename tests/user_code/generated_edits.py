"""Generated edits between calls on objects that live on, against objects that were never used.

``python -m tests.user_code.generated_edits FIRST COUNT`` runs the sessions of these seeds.
"""

import functools
import random
import re
import sys
import tempfile
import warnings
from pathlib import Path

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, theory, topology

CELLS = """
RIDGE = 0.5
shift = 0.0
laziness = 1.0
CENTER = np.ones(2)
MATRIX = np.full((4, 4), 0.25)
DATA = np.arange(16.0).reshape(4, 2, 2)


def create_gain(value=1.0):
    def assign(new):
        nonlocal value
        value = new

    return lambda: value, assign


gain, set_gain = create_gain()


class Model:
    def pull(self):
        return 1.0


model = Model()


def loss(x, a):
    fit = np.mean(np.sum((x - a) ** 2, axis=1))
    return (gain() * fit + RIDGE * np.sum((x - model.pull() * CENTER) ** 2)) / 2


def gradient(x, a):
    return gain() * (x - a.mean(axis=0)) + RIDGE * (x - model.pull() * CENTER)


def load(rank):
    return DATA[rank] + np.load(FILE) + shift


class Own(problems.Problem):
    def value(self, x, rank):
        return loss(x, DATA[rank])

    def grad(self, x, rank):
        return gradient(x, DATA[rank])


def make(k):
    return topology.from_matrix((MATRIX + k * laziness * np.eye(4)) / (1 + k * laziness))


def experiment(method, seed):
    return dectool.solve(method(0.1), problem, topology=schedule, steps=4, optimum=True)


@functools.cache
def build():
    return problems.Quadratic(np.full((4, 2), RIDGE), DATA[:, 0] + np.load(FILE))


def cached_experiment(method, seed):
    return dectool.solve(method(0.1), build(), topology=schedule, steps=4, x0=np.full(2, seed))


schedule = topology.Schedule(make, size=4, period=2, name="own")
"""
PROBLEMS = {
    "loader": "problem = problems.from_functions(loss, load, n=4, shape=2, grad=gradient)",
    "arrays": "problem = problems.from_functions(loss, DATA, shape=2, grad=gradient)",
    "subclass": "problem = Own(4, (2,), 'own')",
}
EDITS = {
    "global": "RIDGE = {0}",
    "closure": "set_gain({0})",
    "method": "Model.pull = lambda self: {0}",
    "array": "CENTER[1] = {0}",
    "data": "DATA[2, 0, 0] = {0}",
    "file": "np.save(FILE, {0})",
    "matrix": "MATRIX[:] = (1 - {0}) * np.eye(4) + {0} / 4",
    "reused in the loss": "for RIDGE in (1.0, {0}): pass",
    "reused in the loader": "shift, other = {0}, None",
    "reused in the schedule": "for laziness in (2.0, {0}): pass",
}
NAMES = {
    "global": "RIDGE",
    "closure": "value",
    "method": "Model.pull",
    "reused in the loss": "RIDGE",
    "reused in the loader": "shift",
    "reused in the schedule": "laziness",
}
OF_LOADERS = ("file", "reused in the loader")
OF_SCHEDULES = ("matrix", "reused in the schedule")
CALLS = ("solve", "study", "cached_study", "compare", "resume", "theory", "read")


class Notebook:
    """The variables and files of a kernel that has run some cells."""

    def __init__(self, root, cells, processes=1):
        self.folder = Path(tempfile.mkdtemp(dir=root))
        self.processes = processes
        self.scope = {"__name__": "__main__", "FILE": str(self.folder / "offset.npy")}
        self.scope.update(np=np, dectool=dectool, problems=problems, topology=topology)
        self.scope.update(functools=functools)
        np.save(self.scope["FILE"], 0.0)
        for cell in cells:
            exec(cell, self.scope)
        self.problem = self.scope["problem"]
        self.schedule = self.scope["schedule"]

    def solve(self, **options):
        options.update(topology=self.schedule, steps=4, optimum=True)
        return summarize(dectool.solve(algorithms.ATC(0.1), self.problem, **options))

    def resume(self):
        path = self.folder / "run.npz"
        return self.solve(checkpoint=path, checkpoint_every=4, resume=path)

    def study(self):
        options = {"seeds": 1, "processes": self.processes, "directory": self.folder / "study"}
        result = dectool.study(self.scope["experiment"], {algorithms.ATC: {}}, **options)
        return summarize(result.runs[0])

    def cached_study(self):
        options = {"seeds": 3, "processes": self.processes, "directory": self.folder / "cached"}
        result = dectool.study(self.scope["cached_experiment"], {algorithms.ATC: {}}, **options)
        return [*map(summarize, result.runs)]

    def compare(self):
        result = dectool.compare(
            [algorithms.ATC(0.1), algorithms.ATC(0.2)],
            self.problem,
            topologies=[self.schedule],
            steps=4,
            optimum=True,
            processes=self.processes,
            directory=self.folder / "compare",
        )
        return [*map(summarize, result.runs)]

    def theory(self):
        return theory.rate(algorithms.ATC(0.1), theory.linearize(self.problem), self.schedule)

    def read(self):
        return self.problem.heterogeneity, self.problem.optimum, self.schedule.contraction()

    def list_stored(self):
        """Return the time at which each stored run was written."""
        files = self.folder.rglob("result.json")
        return {file: file.stat().st_mtime_ns for file in files}


def summarize(run):
    return [run.records[name] for name in ("objective", "gap", "distance")]


def check_repetition(notebook, call, expected):
    """Check that a call without an edit computes no cache and stores no run again."""
    optimum = notebook.problem.optimum
    graph = notebook.schedule.at(0)
    stored = notebook.list_stored()
    assert stored or call not in ("study", "compare")
    np.testing.assert_equal(getattr(notebook, call)(), expected)
    assert notebook.problem.optimum is optimum
    assert notebook.schedule.at(0) is graph
    assert notebook.list_stored() == stored


def check_refusal(notebook, parts):
    """Check that a resume names the edited parts and no other, and delete its checkpoint."""
    with (
        warnings.catch_warnings(record=True, action="always") as named,
        pytest.raises(dectool.errors.ArgumentError, match="resume") as refusal,
    ):
        notebook.resume()
    text = str(refusal.value)
    assert all(list_named([warning]) for warning in named)
    assert {part for part in ("problem", "topology") if part in text} == parts, text
    (notebook.folder / "run.npz").unlink()
    return named


def list_named(caught):
    """Return the variables that some warnings name as assigned."""
    matches = (re.match("an assignment to (.*) makes", str(warning.message)) for warning in caught)
    return [name for match in matches if match for name in match[1].split(", ")]


def run_session(seed, processes=1):
    """Make each call twice, in a random order and after random edits."""
    rng = random.Random(seed)
    kind = [*PROBLEMS][seed % len(PROBLEMS)]
    cells = [CELLS, PROBLEMS[kind]]
    with (
        tempfile.TemporaryDirectory() as root,
        warnings.catch_warnings(record=True, action="error") as caught,
    ):
        warnings.filterwarnings("always", "an assignment to")
        assigned = set()
        notebook = Notebook(root, cells, processes)
        notebook.resume()
        edited = set()
        for call in rng.sample(2 * CALLS, 2 * len(CALLS)):
            for edit in rng.sample([*EDITS], rng.choice([0, 1, 1, 2])):
                cells.append(EDITS[edit].format(rng.uniform(0.3, 0.9)))
                exec(cells[-1], notebook.scope)
                if edit not in OF_LOADERS or kind == "loader":
                    edited.add("topology" if edit in OF_SCHEDULES else "problem")
                    assigned.add(NAMES.get(edit))
            try:
                if call == "resume" and edited:
                    caught += check_refusal(notebook, edited)
                    edited.clear()
                expected = getattr(Notebook(root, cells), call)()
                np.testing.assert_equal(getattr(notebook, call)(), expected)
                check_repetition(notebook, call, expected)
                assert sorted(list_named(caught)) == sorted(assigned - {None})
            except Exception as error:
                error.add_note(f"seed {seed}, {call} after {cells[1:]}")
                raise


CACHED_CELL = """
OFFSET = 0.0
rng = np.random.default_rng({seed})


@{decorator}
def draw(dim):
    return {source} + np.zeros((2, dim))


def experiment(method, seed, dim):
    return dectool.solve(method(), problems.Averaging(draw({argument}).copy()), steps=0)
"""
DECORATORS = ("functools.cache", "functools.lru_cache", "functools.lru_cache(4, typed=True)")
SOURCES = {
    "random": "np.random.random(dim)",
    "generator": "rng.random(dim)",
    "variable": "np.random.random(dim) + OFFSET",
    "file": "np.random.random(dim) + np.load(FILE)",
    "fixed": "np.arange(dim) / dim + OFFSET",
}
"""Each result lies between the offset and 1 more, until 0.25 is subtracted in place."""


def run_cache_session(seed, processes=1):
    """Run studies on cached data, which are drawn, changed in place and edited between them."""
    rng = random.Random(seed)
    kind = [*SOURCES][seed % len(SOURCES)]
    argument = rng.choice(["dim", "dim=dim"])
    cell = CACHED_CELL.format(
        seed=seed, decorator=rng.choice(DECORATORS), source=SOURCES[kind], argument=argument
    )
    with tempfile.TemporaryDirectory() as root:
        scope = {"__name__": "__main__", "FILE": f"{root}/offset.npy", "functools": functools}
        scope.update(np=np, dectool=dectool, problems=problems)
        np.save(scope["FILE"], 0.0)
        exec(cell, scope)
        is_stored = kind == "file" or rng.random() < 0.7
        options = {"processes": processes, "directory": root if is_stored else None}
        dims = (2, 3)
        offset = 0.0
        if kind == "generator":  # a study then knows the variable
            dectool.study(scope["experiment"], {algorithms.Gossip: {"dim": [1]}}, processes=1)
        for number in range(4):
            events = rng.sample(["edit", "draw", "change"], rng.choice([0, 1, 1, 2, 3]))
            is_edited = "edit" in events and kind in ("variable", "file", "fixed")
            if is_edited:
                offset = scope["OFFSET"] = offset + 10
                np.save(scope["FILE"], offset)
            held = {}
            for dim in (
                rng.sample(dims, rng.choice([1, 2])) if {"draw", "change"} & {*events} else ()
            ):
                result = eval(f"draw({argument})", scope, {"dim": dim})
                if "change" in events:
                    result -= 0.25
                held[dim] = result.copy()
            for dim in dims if kind == "generator" else ():  # a run must not change a variable
                held[dim] = eval(f"draw({argument})", scope, {"dim": dim}).copy()
            with warnings.catch_warnings(record=True, action="always") as caught:
                runs = dectool.study(
                    scope["experiment"],
                    [algorithms.Gossip],
                    across={"dim": dims},
                    seeds=2 + number,
                    **options,
                ).runs
            is_uncertain = is_edited or kind == "file" or (not number and "OFFSET" in SOURCES[kind])
            try:
                check_cached_runs(runs, caught, held, offset, kind, is_uncertain=is_uncertain)
            except Exception as error:
                error.add_note(f"seed {seed}, study {number} after {events} of {cell}")
                raise


def check_cached_runs(runs, caught, held, offset, kind, *, is_uncertain):
    """Check that all runs have the user's data of the present offset, or that advice says not."""
    assert all(warning.category is dectool.errors.AdviceWarning for warning in caught)
    texts = [str(warning.message) for warning in caught]
    emptied = sum("empties the cache of draw" in text for text in texts)
    mixed = sum("same result of draw" in text for text in texts)
    assert emptied + mixed == len(texts)
    assert emptied <= is_uncertain
    assert mixed <= (kind != "fixed" and (len(held) < 2 or emptied or kind == "file"))
    data = {}
    for run in runs:
        dim = run.across["dim"]
        assert (offset - 1 <= run.x).all()
        assert (run.x < offset + 1).all()
        if dim in held and not emptied and not (mixed and kind == "file"):
            # A result of the previous study that the user has only looked at may be outdated.
            assert np.array_equal(run.x, held[dim]) or held[dim].max() < offset - 1
        assert mixed or np.array_equal(data.setdefault(dim, run.x), run.x)


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    for seed in range(first, first + count):
        run_session(seed, processes=2 if seed % 4 == 3 else 1)
        run_cache_session(seed, processes=2 if seed % 4 == 3 else 1)
    print(f"{2 * len(CALLS) * count} calls equal those on new objects")
    print(f"the studies of {count} sessions have the user's cached data, or give advice")
