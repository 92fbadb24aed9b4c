"""A run means the same whenever the user's modules are imported, and whatever holds its values."""

import importlib
import itertools
import pickle
import sys
import warnings

import numpy as np
import pytest

import dectool
from dectool import problems, theory, topology
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.backends._jobs._pickling import dumps
from dectool.errors import DectoolError, UnsupportedOperation

HELPER = """
import numpy as np

rng = np.random.default_rng(0)
seen = []


def perturb(x):
    return x + rng.normal(size=x.shape)


def delay(x):
    seen.append(x)
    return seen[-2:][0]
"""

METHOD = """
from dectool.algorithms import Algorithm, State
{top}


class Method(Algorithm):
    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        {inside}
        return State(x={call}(comm.neighbor_allreduce(s.x - 0.1 * grad(s.x))))
"""

EAGER = "from PAPER.helper import perturb", "", "perturb"
FORMS = {
    "in the step": ("", "from PAPER.helper import perturb", "perturb"),
    "relative": ("", "from . import helper", "helper.perturb"),
    "in a function of a late module": ("", "from PAPER import relay", "relay.perturb"),
}
if sys.version_info >= (3, 15):
    FORMS |= {
        "lazy name": ("lazy from PAPER.helper import perturb", "", "perturb"),
        "lazy submodule": ("lazy import PAPER.helper", "", "PAPER.helper.perturb"),
        "lazy in a module": ("from PAPER import lazily", "", "lazily.perturb"),
    }

MODULES = {
    "__init__": "",
    "helper": HELPER,
    "relay": "def perturb(x):\n    from PAPER import helper\n    return helper.perturb(x)\n",
    "lazily": "lazy from PAPER.helper import perturb\n",
    "broken": "raise RuntimeError('no license')\n",
}
PROBLEM = problems.Quadratic.random(4, 2, seed=1)
RING = topology.ring(4)
_numbers = itertools.count()


@pytest.fixture
def load(tmp_path, monkeypatch):
    """A function that writes a new package, and imports only the module with some source."""
    monkeypatch.syspath_prepend(tmp_path)

    def load(source):
        package = f"deferred_{next(_numbers)}"
        (tmp_path / package).mkdir()
        for name, text in (MODULES | {"main": source}).items():
            (tmp_path / package / f"{name}.py").write_text(text.replace("PAPER", package))
        importlib.invalidate_caches()
        return importlib.import_module(f"{package}.main")

    yield load
    for name in [name for name in sys.modules if name.startswith("deferred_")]:
        del sys.modules[name]


def create_method(load, form):
    top, inside, call = form
    return load(METHOD.format(top=top, inside=inside, call=call)).Method()


def solve(method, steps=5, **options):
    return dectool.solve(method, PROBLEM, topology=RING, steps=steps, **options)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
@pytest.mark.parametrize("form", FORMS)
def test_each_rank_has_its_own_stream_of_a_late_modules_generator(load, form, backend):
    history = solve(create_method(load, FORMS[form]), backend=backend)
    assert history.last["consensus_error"] > 1.0
    assert np.array_equal(history.x, solve(create_method(load, EAGER)).x)


@pytest.mark.slow
def test_so_has_each_process(load):
    history = solve(create_method(load, FORMS["in the step"]), backend="mpi")
    assert np.array_equal(history.x, solve(create_method(load, EAGER)).x)


@pytest.mark.parametrize("form", FORMS)
def test_a_resumed_run_continues_those_streams(load, form):
    begun = solve(create_method(load, FORMS[form]), steps=2)
    resumed = solve(create_method(load, FORMS[form]), resume=begun, check=False)
    assert np.array_equal(resumed.x, solve(create_method(load, EAGER)).x)


@pytest.mark.parametrize("form", FORMS)
def test_theory_sees_that_the_step_is_random(load, form):
    messages = []
    for each in (EAGER, FORMS[form]):
        with pytest.raises(DectoolError, match="random") as caught:
            theory.rate(create_method(load, each), PROBLEM, RING)
        messages.append(str(caught.value))
    assert messages[0] == messages[1]


def test_ranks_cannot_share_a_late_modules_variable(load):
    method = create_method(load, ("", "from PAPER.helper import delay", "delay"))
    with pytest.raises(UnsupportedOperation, match="reads and changes 'seen'"):
        solve(method, backend="sim")


@pytest.mark.parametrize("form", FORMS)
def test_a_run_does_not_change_the_key(load, form):
    method = create_method(load, FORMS[form])
    key = fingerprint(method)
    solve(method)
    assert fingerprint(method) == key


def test_only_an_import_that_the_step_reaches_raises(load):
    solve(create_method(load, ("", "if grad.step > 9: import PAPER.broken", "+")))
    with pytest.raises(RuntimeError, match="no license"):
        solve(create_method(load, ("", "import PAPER.broken", "+")))


def test_the_running_script_is_not_imported_ahead(load, monkeypatch):
    method = create_method(load, ("", "if grad.step > 9: import PAPER.helper", "+"))
    package = importlib.import_module(method.__module__.partition(".")[0])
    monkeypatch.setitem(
        vars(sys.modules["__main__"]), "__file__", f"{package.__path__[0]}/helper.py"
    )
    solve(method)
    assert not hasattr(package, "helper")


if sys.version_info >= (3, 15):

    def test_a_lazy_import_that_the_code_does_not_name_stays_lazy(load):
        method = create_method(load, ("lazy from PAPER.helper import perturb", "", "+"))
        solve(method)
        assert method.__module__.replace("main", "helper") not in sys.modules

    def test_a_function_with_a_lazy_import_can_be_sent(load):
        module = load("lazy from PAPER.helper import delay\ncreate = lambda: lambda: delay(1)")
        assert pickle.loads(dumps(module.create()))() == 1

    def test_simulated_ranks_have_their_own_lazily_imported_generator(load):
        source = "from PAPER.helper import rng\ndef draw(comm):\n    return rng.random()"
        lazy = dectool.run(load(f"lazy {source}").draw, n=3)
        assert lazy.values == dectool.run(load(source).draw, n=3).values

    def test_a_frozendict_may_hold_a_generator(load):
        top = "import numpy as np\nC = frozendict(rng=np.random.default_rng(0))"
        method = create_method(load, (top, "", "C['rng'].normal(size=2) + "))
        assert np.array_equal(solve(method).x, solve(create_method(load, EAGER)).x)

    def test_an_edit_of_an_array_in_a_frozendict_renews_the_graphs():
        settings = frozendict(W=np.eye(2))  # noqa: F821
        schedule = topology.Schedule(lambda k: settings["W"].copy(), size=2, period=1, name="W")
        assert schedule.at(0).W[0, 0] == 1.0
        settings["W"][:] = 0.5
        with warnings.catch_warnings(action="ignore"):
            assert schedule.at(0).W[0, 0] == 0.5
