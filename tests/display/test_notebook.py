"""Notebooks: functions defined in cells run on each kind of backend, and our notebooks run."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

nbclient = pytest.importorskip("nbclient", reason="needs the extra dev")
nbformat = pytest.importorskip("nbformat", reason="needs the extra dev")

NOTEBOOKS = sorted((Path(__file__).resolve().parents[2] / "notebooks").glob("*.ipynb"))
CHECKED = (
    "validating_theory",
    "first_steps",
    "paper_to_figure",
    "byzantine_attack",
    "equations_to_proof",
)
"""The notebooks that have a test of their own."""

CELLS = [
    "import numpy as np, dectool\n"
    "scale = 2.0\n"
    "def f(comm):\n"
    "    if comm.rank == 3:\n"
    "        print('hello from a cell')\n"
    "    return float(comm.allreduce(np.array([scale * comm.rank]), 'sum')[0])",
    "dectool.run(f, n=4, backend=BACKEND).values",
    "def g(comm):\n    return comm.recv(0)\n"
    "try:\n"
    "    dectool.run(g, n=2, backend=BACKEND, timeout=1)\n"
    "except dectool.DeadlockError as error:\n"
    "    print(error)",
]


def executed(backend: str) -> list[str]:
    """Run the notebook; return what its cells show."""
    cells = [nbformat.v4.new_code_cell(c.replace("BACKEND", repr(backend))) for c in CELLS]
    notebook = nbformat.v4.new_notebook(cells=cells)
    nbclient.NotebookClient(notebook, timeout=50, kernel_name="python3").execute()
    shown = []
    for cell in notebook.cells:
        outputs = [o.get("text") or o["data"]["text/plain"] for o in cell.outputs]
        shown.append("".join(outputs))
    return shown


@pytest.mark.timed
@pytest.mark.processes
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("backend", ["sim", "mpi"])
def test_a_cell_runs_its_function(backend: str) -> None:
    if backend == "mpi":
        pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")
    _, values, deadlock = executed(backend)
    assert values.endswith("[12.0, 12.0, 12.0, 12.0]")
    assert ("[3] hello from a cell" in values) == (backend == "mpi")
    assert "in g: return comm.recv(0)" in deadlock


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_what_a_reader_sees() -> None:
    cells = [
        "import time, dectool\nfrom dectool import algorithms, problems, topology\n"
        "problem, ring = problems.Averaging([[0.0], [1.0]]), topology.ring(2)\n"
        "def slow(record):\n    time.sleep(0.2)\n"
        "def ratio(x):\n    return 1 / x\n"
        "def program(comm):\n    return ratio(comm.rank - 1)",
        "dectool.solve(algorithms.Gossip(), problem, topology=ring, steps=5, stop=slow)",
        "dectool.run(program, n=2)",
        "%tb",
        "topology.ring(-3)",
        "%tb",
        "%env DECTOOL_TRACEBACK=full\ntopology.ring(-3)",
    ]
    notebook = nbformat.v4.new_notebook(cells=list(map(nbformat.v4.new_code_cell, cells)))
    nbclient.NotebookClient(
        notebook, timeout=50, kernel_name="python3", allow_errors=True
    ).execute()
    _, solved, failed, everything, refused, *unabridged = (cell.outputs for cell in notebook.cells)
    bar, history = solved
    assert not any(bar.data.values())
    assert "<table" in history.data["text/html"]
    lines = re.sub(r"\x1b\[\d+m", "", "\n".join(failed[0].traceback)).splitlines()
    assert lines[0] == ("Cell In[1], line 7, in ratio, on rank 1 of 2 at t = 0 s of virtual time")
    assert lines[1].strip() == "return 1 / x"
    assert "ZeroDivisionError: division by zero" in lines
    assert len(lines) <= 12
    assert "_scheduler.py" in "\n".join(everything[0].traceback)
    _, line, _, message, _, _ = refused[0].traceback
    assert line.strip() == "topology.ring(-3)"
    assert message.endswith(refused[0].evalue)
    for shown in unabridged:
        assert ", in ring" in "\n".join(shown[-1].traceback)


def outputs(cell: Any, kind: str) -> list[str]:
    """Return what a cell shows of a kind, "text/plain" (or printed) or "image/png"."""
    texts = [o["text"] for o in cell.outputs if o.output_type == "stream" and o.name == "stdout"]
    shown = [o["data"][kind] for o in cell.outputs if kind in o.get("data", {})]
    return [*(texts if kind == "text/plain" else []), *shown]


def with_outputs(name: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Execute one of our notebooks; a cell that raises fails the test."""
    (path,) = (path for path in NOTEBOOKS if path.stem == name)
    # The matrices are small, and other tests may be running.
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    notebook = nbformat.read(path, as_version=4)
    return nbclient.NotebookClient(notebook, timeout=250, kernel_name="python3").execute()


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_theory_is_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    notebook = with_outputs("validating_theory", monkeypatch)
    checks = [cell for cell in notebook.cells if "\ncheck(" in f"\n{cell.source}"]
    assert len(checks) >= 10
    for cell in checks:
        (verdict,) = outputs(cell, "text/plain")[:1]
        head, *lines = verdict.strip().splitlines()
        assert "agrees" in head
        assert lines
        assert all(line.startswith("ok ") for line in lines)
        assert len(outputs(cell, "image/png")) == 1
    (summary,) = outputs(notebook.cells[-1], "text/plain")
    assert summary.strip().endswith(f"{len(checks)} of {len(checks)} agree")


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(200)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_first_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")
    notebook = with_outputs("first_steps", monkeypatch)
    code = [cell for cell in notebook.cells if cell.cell_type == "code"]
    shown = [cell for cell in code if outputs(cell, "text/plain")]
    table, figure, same_bits, same_table = (outputs(cell, "text/plain")[-1] for cell in shown)
    assert "30 runs (30 completed)" in table
    assert "Figure" in figure
    assert len(outputs(shown[1], "image/png")) == 1
    assert (same_bits, same_table) == ("True", "True")


@pytest.mark.slow
@pytest.mark.timeout(200)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_destress_beats_its_baselines(monkeypatch: pytest.MonkeyPatch) -> None:
    *_, runs, figure = (
        c for c in with_outputs("paper_to_figure", monkeypatch).cells if "outputs" in c
    )
    losses = dict(re.findall(r"(\S+) +(\S+) \(lr=", "".join(outputs(runs, "text/plain"))))
    assert sorted(losses, key=lambda name: float(losses[name])) == ["DESTRESS", "GT-SARAH", "DSGD"]
    assert len(outputs(figure, "image/png")) == 1


@pytest.mark.slow
@pytest.mark.timeout(200)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_bridge_withstands_the_attack_that_stops_dgd(monkeypatch: pytest.MonkeyPatch) -> None:
    *_, runs, figure = (
        c for c in with_outputs("byzantine_attack", monkeypatch).cells if "outputs" in c
    )
    found = re.findall(r"(\w+), (\S+): (\S+)%", "".join(outputs(runs, "text/plain")))
    accuracy = {(setting, name): float(value) for setting, name, value in found}
    assert len(accuracy) == 6
    assert accuracy.pop(("faulty", "DGD")) < 30
    assert min(accuracy.values()) > 75
    assert len(outputs(figure, "image/png")) == 1


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_new_method_runs_on_mpi_as_fast_as_proved(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")
    cells = with_outputs("equations_to_proof", monkeypatch).cells
    _, proved, refused, figure, _, run = (cell for cell in cells if "outputs" in cell)
    assert "converges to the optimum" in outputs(proved, "text/markdown")[0]
    assert "No proof" in outputs(refused, "text/markdown")[0]
    assert len(outputs(figure, "image/png")) == 1
    printed = "".join(outputs(run, "text/plain"))
    assert "bitwise identical: True" in printed
    measured, bound = map(float, re.findall(r"0\.\d{4}\b", printed)[:2])
    assert measured <= bound < 1


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("name", [path.stem for path in NOTEBOOKS if path.stem not in CHECKED])
def test_the_other_notebooks_run_and_draw(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    code = [cell for cell in with_outputs(name, monkeypatch).cells if cell.cell_type == "code"]
    assert any(outputs(cell, "image/png") for cell in code)
