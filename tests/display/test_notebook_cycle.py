"""The cycle of edit, run and interrupt, in an IPython kernel under ``%autoreload``."""

import re
import textwrap

import pytest

nbclient = pytest.importorskip("nbclient", reason="needs the extra dev")
nbformat = pytest.importorskip("nbformat", reason="needs the extra dev")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

MODULE = """
import dataclasses, os, signal
import numpy as np
from dectool import algorithms, topology

def center(b):
    return b + {shift}

def loss(x, b):
    return np.sum((x - center(b)) ** 2) / 2

def gradient(x, b):
    return x - center(b)

def graph(step):
    return topology.from_matrix([[1 - {weight}, {weight}], [{weight}, 1 - {weight}]])

@dataclasses.dataclass(frozen=True)
class Descent(algorithms.Algorithm):
    kernel: int = 0

    def init(self, comm, x0, grad):
        return algorithms.State(x=x0)

    def step(self, comm, state, grad):
        if self.kernel and grad.step == 20:
            try:
                os.remove("button")  # only one rank presses it
                os.kill(self.kernel, signal.SIGINT)
            except FileNotFoundError:
                pass
        return state.replace(x=comm.neighbor_allreduce(state.x - {lr} * grad(state.x)))
"""

SETUP = """
%load_ext autoreload
%autoreload 2
import os, warnings
import numpy as np, psutil
import dectool, mine
from dectool import problems, topology

warnings.simplefilter("error", RuntimeWarning)
B = np.array([[1.0], [3.0]])
problem = problems.from_functions(mine.loss, list(B), grad=mine.gradient, shape=1)
schedule = topology.Schedule(mine.graph, size=2, period=1, name="mine")
method = mine.Descent()
interrupted_history = "mine"

def solve(method=method, seed=0, steps=10, **options):
    options |= {"topology": schedule, "optimum": True, "record_every": 1}
    return dectool.solve(method, problem, steps=steps, seed=seed, **options)

def study():
    return dectool.study(solve, {method: {}}, seeds=1, processes=1, directory="study").runs[0]

def check(result, shift, weight, lr):
    W = np.array([[1 - weight, weight], [weight, 1 - weight]])
    X = np.zeros((2, 1))
    assert len(result.records["distance"]) > 10
    for distance in result.records["distance"]:
        np.testing.assert_allclose(distance, np.linalg.norm(X - B.mean() - shift), atol=1e-6)
        X = W @ (X - lr * (X - B - shift))
"""


@pytest.fixture
def cell(tmp_path):
    """Runs code in a kernel; returns the traceback of the error that it must raise, if any."""
    notebook = nbformat.v4.new_notebook()
    client = nbclient.NotebookClient(
        notebook, timeout=120, kernel_name="python3", allow_errors=True
    )

    def run(code, raises=None):
        notebook.cells.append(nbformat.v4.new_code_cell(textwrap.dedent(code)))
        outputs = client.execute_cell(notebook.cells[-1], len(notebook.cells) - 1).outputs
        errors = [output for output in outputs if output.output_type == "error"]
        text = "\n".join(line for error in errors for line in error.traceback)
        assert [error.ename for error in errors] == ([raises] if raises else []), text
        return text

    with client.setup_kernel(cwd=str(tmp_path)):
        yield run


@pytest.mark.parametrize("backend", ["stacked", "mpi"])
def test_results_follow_edits_and_survive_interrupts(backend, cell, tmp_path):
    if backend == "mpi":
        pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")
    values = {"shift": 1.0, "weight": 0.5, "lr": 0.1}
    (tmp_path / "mine.py").write_text(MODULE.format(**values))
    cell(SETUP)
    kept = {}
    # Each edit changes the file's size, by which Python tells two versions of the same second.
    for edit in ({}, {"shift": 10.0}, {"weight": 0.25}, {"lr": 0.05}):
        values |= edit
        if edit:
            (tmp_path / "mine.py").write_text(MODULE.format(**values))
            cell("solve(resume='run.npz')", raises="ArgumentError")
            (tmp_path / "run.npz").unlink()
        cell(f"check(solve(checkpoint='run.npz', checkpoint_every=5), **{values})")
        cell(f"check(solve(resume='run.npz'), **{values})")
        cell(f"check(study(), **{values})")
        (tmp_path / "button").touch()
        endless = f"solve(mine.Descent(kernel=os.getpid()), steps=10**8, backend={backend!r})"
        message = cell(endless, raises="KeyboardInterrupt")
        kept[re.search(r"in the variable (\w+)", message)[1]] = dict(values)
        cell("misspelled", raises="NameError")
    assert len(kept) == 4
    for name, earlier in kept.items():
        cell(f"check({name}, **{earlier})\nassert {name}.about['backend'] == {backend!r}")
    cell("assert interrupted_history == 'mine'\nassert not psutil.Process().children()")
