"""Variables outside the state: counters are right, a hidden state raises, and a log gets advice."""

import sys
from types import ModuleType

import numpy as np
import pytest

import dectool
from dectool._solve.execution import _attributes
from dectool.errors import AdviceWarning, UnsupportedOperation

NOTEBOOK = """
import collections, functools, logging, types
import numpy as np
from dectool import problems
from dectool.algorithms import Algorithm, State
{setup}

class Mine(Algorithm):
    calls = 0

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        {line}
        return s
"""
CLOSURE = "def make(n):\n def count():\n  nonlocal n\n  n += 1\n return count\ncount = make(0)"
CHANGES = [
    ("bits", "bits = 0", "global bits; bits += grad.step == 13"),
    ("log", "log = []", "log.append(s.x.sum())"),
    ("log", "log = []", "log.append(1)"),
    ("log", "log = {}", "log[grad.step] = (1, s.x)"),
    ("log", "def note(log=[]): log.append(1)", "note()"),
    ('d["n"]', "d = {}", "d['n'] = d.get('n', 0) + 1"),
    ('d["n"]', "d = {}", "d.setdefault('n', []).append(1)"),
]
COUNTERS = [
    ("d.total()", "d = collections.Counter()", "d[grad.step] += 1"),
    ("bits", "bits = 0", "global bits; bits += 1"),
    ("a[1]", "a = np.zeros(3)", "a[1] += 1"),
    ("a[-1]", "a = np.zeros(100_000)", "a[:] += 1"),
    ("count.__closure__[0].cell_contents", CLOSURE, "count()"),
    ("Mine.calls", "", "Mine.calls += 1"),
    ("o.n", "o = types.SimpleNamespace(n=0)", "o.n += 1"),
    ("tally.n", "import tally", "tally.n += 1"),
    ("tally.n", "import tally", "tally.count()"),
    ("count.__globals__['n']", "from tally import count", "count()"),
]
HIDDEN_STATES = [
    ("m = 0.0", "global m; m = m / 2 + s.x; s = State(x=s.x - m)"),
    ("d = {'m': 0.0}", "d['m'] = d['m'] / 2 + s.x; s = State(x=s.x - d['m'])"),
    ("", "Mine.calls += 1; s = State(x=s.x / Mine.calls)"),
    ("m = np.zeros(2)", "m[:] = m / 2 + s.x; s = State(x=s.x - m)"),
]
CACHES = [
    ("@functools.cache\ndef f(k): return np.ones(k)", "f(grad.step)"),
    ("d = {}", "d.setdefault(grad.step, np.ones(2))"),
    ("W = None", "global W; W = np.eye(2) if W is None else W"),
    ("log = logging.getLogger('mine')", "log.debug('step')"),
    ("p = problems.Quadratic.random(4, 2)", "p.optimum"),
]


def define(setup, line):
    cell = {"__name__": "__main__"}
    exec(NOTEBOOK.format(setup=setup, line=line), cell)
    return cell


def solve(setup, line, steps=15, **options):
    cell = define(setup, line)
    options |= {name: cell[name] for name in ("metrics", "stop") if name in cell}
    return dectool.solve(cell["Mine"](), x0=np.eye(4, 2), steps=steps, **options)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
@pytest.mark.parametrize(("total", "setup", "line"), COUNTERS)
def test_a_counter_counts_the_steps_of_all_ranks(
    total, setup, line, backend, monkeypatch, tmp_path
):
    tally = ModuleType("tally")
    tally.__file__ = str(tmp_path / "tally.py")
    exec("n = 0\ndef count():\n global n\n n += 1", vars(tally))
    monkeypatch.setitem(sys.modules, "tally", tally)
    cell = define(setup, line)
    dectool.solve(cell["Mine"](), x0=np.eye(4), steps=15, backend=backend)
    assert eval(total, cell) == 4 * 15


@pytest.mark.parametrize(("setup", "line"), HIDDEN_STATES)
def test_a_state_that_the_ranks_would_share_is_refused(setup, line):
    with pytest.raises(UnsupportedOperation, match=r"ranks share that.*in the State.*check=False"):
        solve(setup, line, backend="sim")
    with pytest.warns(AdviceWarning, match="outside its state"):
        solve(setup, line, backend="sim", check=False)


def run_script(folder, setup, line):
    script = folder / "script.py"
    script.write_text(NOTEBOOK.format(setup=setup, line=line), encoding="utf-8")
    cell = {"__name__": "__main__"}
    exec(compile(script.read_bytes(), script, "exec"), cell)
    dectool.solve(cell["Mine"](), x0=np.eye(4), steps=15, backend="sim")
    return cell


def test_a_counter_that_only_decides_a_print_is_no_state(capsys, tmp_path):
    line = "Mine.calls += 1\n        if Mine.calls % 30 == 0: print(Mine.calls)"
    with pytest.warns(AdviceWarning, match="outside its state"):
        run_script(tmp_path, "", line)
    assert capsys.readouterr().out.split() == ["30", "60"]


def test_a_variable_that_only_its_own_update_reads_is_no_state(tmp_path):
    line = "global best; best = min(best, -grad.step)"
    with pytest.warns(AdviceWarning, match="outside its state"):
        assert run_script(tmp_path, "best = 0", line)["best"] == -14
    with pytest.raises(UnsupportedOperation, match="reads and changes 'best'"):
        run_script(tmp_path, "best = 0", line + "; s = State(x=comm.allreduce(s.x) + best)")


def test_a_log_is_refused_only_if_the_ranks_read_it(tmp_path):
    assert len(run_script(tmp_path, "log = []", "log.append(len(log))")["log"]) == 60
    with pytest.raises(UnsupportedOperation, match="reads and changes 'log'"):
        run_script(tmp_path, "log = []", "log.append(s.x); s = State(x=s.x / len(log))")


def test_a_table_by_step_that_the_ranks_extend_is_not_refused(tmp_path):
    line = "if len(t) <= grad.step: t.append(t[-1] + 1)\n        s = State(x=s.x / t[grad.step])"
    with pytest.warns(AdviceWarning, match="'t' outside its state"):
        assert run_script(tmp_path, "t = [1]", line)["t"] == [*range(1, 16)]


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_a_state_that_a_checkpoint_would_lack_is_refused(backend, tmp_path):
    line = "self.calls += 1; s = State(x=comm.allreduce(s.x) / self.calls)"
    with pytest.raises(UnsupportedOperation, match=r"'self\.calls'.*a resumed run lacks that"):
        solve("", line, backend=backend, checkpoint=tmp_path / "run.npz", checkpoint_every=5)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_the_next_run_starts_from_the_same_attributes(backend):
    line = "self.calls += 1; self.last = grad.step; s = State(x=s.x / self.calls)"
    algorithm = define("", line)["Mine"]()
    for _ in range(2):
        with pytest.warns(AdviceWarning, match=r"assigns self\.calls"):
            history = dectool.solve(algorithm, x0=np.full((4, 1), 6.0), steps=3, backend=backend)
        assert (history.x == 1.0).all()
    assert vars(algorithm) == {"last": 2}


@pytest.mark.parametrize(("name", "setup", "line"), CHANGES)
def test_a_change_is_named_once(name, setup, line):
    with pytest.warns(RuntimeWarning, match="in the State") as caught:
        solve(setup, line)
    (warning,) = caught
    assert f"changes '{name}' outside" in str(warning.message)
    assert warning.filename == __file__


@pytest.mark.parametrize(("setup", "line"), CACHES)
def test_a_cache_is_no_change(setup, line):
    assert solve(setup, line).about["backend"] == "stacked"


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_metrics_and_stop_functions_may_change_what_a_step_reads(backend):
    setup = "d = dict(n=0)\nmetrics = dict(m=lambda X: d.update(n=d['n'] + 1) or 0)"
    solve(setup, "d['n']", backend=backend)
    solve("d = dict(n=0)\nstop = lambda r: d.update(n=r['step'])", "d['n']", backend=backend)
    with pytest.warns(RuntimeWarning, match="outside its state"):
        solve("d = dict(n=0)\nmetrics = dict(m=lambda X: d['n'])", "d['n'] += 1", backend=backend)


@pytest.mark.filterwarnings("ignore:.*it runs on 'sim' instead")
def test_a_log_warns_only_if_it_has_entries_for_all_ranks_at_once():
    solve("log = []", "log.append(float(s.x[0]))")
    solve("log = []", "log.append(s.x); float(s.x[0])")  # that entry is undone
    with pytest.warns(RuntimeWarning, match="changes 'log'"):
        solve("log = []", "log.append(s.x)")


def test_a_longer_run_takes_no_more_snapshots(monkeypatch):
    taken = []
    monkeypatch.setattr(_attributes, "take_snapshot", lambda root: taken.append(root) or {})
    solve("stop = lambda record: False", "pass")
    short = len(taken)
    solve("stop = lambda record: False", "pass", steps=150)
    assert len(taken) == 2 * short
