"""dectool.study, and the code that the workers of any study run."""

import functools
import importlib
import json
import multiprocessing
import os
import sys
import warnings
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import nullcontext

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, sim, topology
from dectool._io._run_directory import RunRecord
from dectool._runtime._command import describe_call
from dectool._studies import _checkpoints, _storage
from dectool._user_code.hashing._fingerprint import Fingerprint, fingerprint
from dectool.backends._jobs._pickling import pack_code, unpack_code
from dectool.errors import ArgumentError, ArgumentTypeError, TopologyError
from tests.studies.generated_studies import EDITS, open_session, run_session

SMALL = {"sizes": (3,), "seeds": (0,)}
QUADRATIC = problems.Quadratic.random(4, 2, seed=1)


def experiment(method, seed, skew=1, lr=0.05):
    problem = problems.Quadratic.random(4, 2, heterogeneity=skew, seed=seed)
    return dectool.solve(method(lr), problem, steps=30, record_every=3, seed=seed)


@pytest.fixture(scope="module")
def study():
    tune = {algorithms.DGD: {"lr": [0.003, 0.03, 3.0]}, algorithms.NIDS: {"lr": [0.01, 0.1]}}
    return dectool.study(experiment, tune, across={"skew": [1, 8]}, seeds=2, processes=1)


def test_the_table_has_the_mean_and_deviation_of_the_best_setting(study):
    table = study.table()
    assert ([*table.index], [*table.columns]) == (["DGD", "NIDS"], [1, 8])
    finals = [experiment(algorithms.NIDS, seed, 8, 0.1).last["distance"] for seed in (0, 1)]
    mean, _, deviation, chosen = table.loc["NIDS", 8].split()
    assert float(mean) == pytest.approx(np.mean(finals), 5e-3)
    assert float(deviation) == pytest.approx(np.std(finals, ddof=1), 5e-2)
    assert (chosen, table.loc["DGD", 1].split()[-1]) == ("(lr=0.1*)", "(lr=0.03)")
    assert f"NIDS & {table.loc['NIDS', 1]} & " in table.to_latex()
    assert study.best().table().equals(table)
    for text in (str(study), study._repr_html_(), str(study.best())):
        assert "fewest steps to distance" in text
        assert "edge of its grid" in text


@pytest.mark.slow
def test_the_figure_has_a_panel_per_column_and_one_legend(study):
    from matplotlib.figure import Figure

    figure = study.plot(x="rounds", ax=Figure().add_subplot()).figure
    assert [panel.get_title() for panel in figure.axes] == ["skew=1", "skew=8"]
    assert not any(panel.get_legend() for panel in figure.axes)
    (legend,) = figure.legends
    assert legend.get_texts()[1].get_text() == "NIDS, lr=0.1"
    histories = [experiment(algorithms.NIDS, seed, 8, 0.1) for seed in (0, 1)]
    x, y = figure.axes[1].lines[1].get_data()
    np.testing.assert_array_equal(x, histories[0]["communication_rounds"])
    np.testing.assert_allclose(y, np.median([history["distance"] for history in histories], 0))
    axes = study.plot_sweep("skew", ax=Figure().add_subplot())
    assert any(np.isclose(y[-1], line.get_ydata()).any() for line in axes.lines)


def test_a_saved_study_keeps_its_columns_and_iterates(study, tmp_path):
    loaded = dectool.Comparison.load(study.save(tmp_path / "study.json"))
    assert str(loaded) == str(study)
    for ours, theirs in zip(loaded, study, strict=True):
        np.testing.assert_array_equal(ours.x, theirs.x, strict=True)
    baselines = [s for s in loaded.ranking() if s.final_verdict == "baseline"]
    assert [standing.runs[0].across for standing in baselines] == [{"skew": 1}, {"skew": 8}]


def test_methods_may_be_names_and_an_unsupported_graph_costs_one_cell():
    def run(name, seed, topology):
        return dectool.solve(getattr(algorithms, name)(0.01), QUADRATIC, topology=topology, steps=4)

    graphs = {"ring": topology.ring(4), "exponential": topology.exponential(4)}
    result = dectool.study(run, ["EXTRA", "DGD"], across={"topology": graphs}, processes=1)
    assert (result.table() == "refused").to_numpy().tolist() == [[False, True], [False, False]]
    with pytest.raises(TopologyError):
        dectool.study(run, ["EXTRA"], across={"topology": [graphs["exponential"]]})


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"tune": {algorithms.DGD: [0.1]}}, r"tune\[DGD\] is \[0.1\]; expected values by name"),
        ({"tune": {algorithms.DGD: {"lr": 0.1}}}, "expected a list"),
        ({"tune": {algorithms.DGD: {"eta": [1]}}}, "cannot be called for DGD.*'eta'"),
        ({"tune": {"a": {"lr": [1]}}, "across": {"lr": [2]}}, "lr is in both"),
        ({"across": {"lr": [lambda k: 1, lambda k: 2]}}, "name them in a dict"),
        ({"seeds": 0}, "seeds"),
        ({"experiment": lambda method, seed: 0.5}, "returned 0.5; it must return the History"),
    ],
)
def test_invalid_arguments(options, message):
    with pytest.raises((ArgumentError, ArgumentTypeError), match=message):
        dectool.study(**{"experiment": experiment, "tune": [algorithms.DGD], **options})


def test_a_stored_run_is_reused_with_its_warnings(tmp_path):
    problem = problems.Quadratic.random(4, 2)
    graph = topology.one_peer_exponential(4)

    def run(method, seed):
        warnings.warn("mind this", RuntimeWarning, stacklevel=1)
        with (tmp_path / "calls").open("a") as file:
            file.write(str(seed))
        return dectool.solve(method(0.01), problem, topology=graph, steps=4)

    for seeds in (2, 3, 3):
        with pytest.warns(RuntimeWarning, match="mind this") as caught:
            dectool.study(run, [algorithms.DGD], seeds=seeds, directory=tmp_path, processes=1)
        assert len(caught) == 1
    assert (tmp_path / "calls").read_text() == "012"


def test_runs_that_share_a_generator_are_not_stored(tmp_path):
    rng = np.random.default_rng(0)

    def run(method, seed):
        return dectool.solve(method(0.01), QUADRATIC, x0=rng.normal(size=2), steps=1)

    with pytest.warns(RuntimeWarning, match="experiment changes rng"):
        dectool.study(run, [algorithms.DGD], seeds=2, directory=tmp_path, processes=1)
    assert not any(tmp_path.rglob("result.json"))


def test_a_cache_does_not_outlive_the_values_that_it_was_filled_with():
    scale = [1.0]

    @functools.cache
    def start():
        return np.full(2, scale[0])

    def run(method, seed):
        return dectool.solve(method(0.01), QUADRATIC, x0=start(), steps=0)

    for scale[0] in (1.0, 8.0):
        result = dectool.study(run, [algorithms.DGD], processes=1)
        assert result.select(method=algorithms.DGD).runs[0].x[0, 0] == scale[0]


def test_compare_takes_matrices_without_names():
    W = topology.ring(4).to_dense()
    options = {"topologies": [W, W @ W], "steps": 2, "processes": 1}
    _, run = dectool.compare([algorithms.DGD(0.01)], QUADRATIC, **options)
    alone = dectool.solve(algorithms.DGD(0.01), QUADRATIC, topology=W @ W, steps=2)
    np.testing.assert_array_equal(run.records["distance"], alone["distance"])


def test_global_generators_follow_the_seed():
    def run(method, seed):
        x0 = np.random.normal(size=2)  # noqa: NPY002
        return dectool.solve(algorithms.DGD(0.01), QUADRATIC, x0=x0, steps=0)

    starts = [run.x[0, 0] for run in dectool.study(run, ["a", "b"], seeds=2, processes=1)]
    assert starts[0] == starts[2] != starts[1] == starts[3]


def test_a_sweep_that_replaces_a_schedule_warns():
    with pytest.warns(RuntimeWarning, match=r"schedule that algorithms\['DGD'\] has as lr"):
        compare(algorithms.DGD(lambda k: 0.01), sweep={"lr": [0.01]})


def compare(algorithm, **options):
    options = {"topology": topology.ring(4), "steps": 4, "processes": 1, **options}
    return dectool.compare([algorithm], QUADRATIC, **options).runs[0]


# -- edits -----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*(at step 0 although resume=|earlier values are NaN)")
@pytest.mark.parametrize("way", ["stored", "resumed"])
def test_a_study_equals_the_loop_after_every_kind_of_edit(way):
    with open_session(0) as session:
        for kind in ["nothing", *EDITS]:
            session.edit(kind)
            session.check(way, **SMALL, processes=1)


@pytest.mark.slow
def test_workers_run_the_callers_version_of_a_module():
    with open_session(1) as session:
        for kind in ("DAMPING", "WEIGHTS", "_PULL", "OFFSET", "boost", "GAIN", "body", "default"):
            session.edit(kind)
        session.check("stored", **SMALL, processes=2)
        session.edit("decorated")
        session.check("stored", **SMALL, processes=2)


TIED = """
import contextvars, functools, logging

first, second = [0], [0]
train = test = {}
log = logging.getLogger(__name__)
MODE = contextvars.ContextVar("mode", default=0)
convert = functools.singledispatch(lambda x: 0)
class Base: ...

def read():
    is_tied = first is second, train is test
    return *is_tied, log.level, MODE.get(), convert(1), len(Base.__subclasses__())
"""


@pytest.mark.slow
def test_workers_have_the_ties_and_the_hidden_state_of_a_module(tmp_path, monkeypatch):
    (tmp_path / "tied_here.py").write_text(TIED)
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("tied_here")
    monkeypatch.setitem(sys.modules, "tied_here", sys.modules.pop("tied_here"))
    module.second = module.first
    module.test = {}
    module.log.setLevel(10)
    module.MODE.set(2)
    module.convert.register(int, lambda x: 3)
    module.unread = type("Mine", (module.Base,), {"__module__": "__main__"})
    caller = os.getpid()

    def experiment(method, lr, seed):
        assert os.getpid() != caller
        assert module.read() == (True, False, 10, 2, 3, 1)
        return dectool.solve(method(lr), QUADRATIC, topology=topology.ring(4), steps=1)

    study = dectool.study(experiment, {algorithms.DGD: {"lr": [0.01]}}, seeds=2, processes=2)
    assert len(study.runs) == 2


@pytest.mark.slow
def test_an_executor_that_outlives_an_edit():
    context = multiprocessing.get_context("spawn")
    with open_session(2) as session, ProcessPoolExecutor(1, context) as executor:
        for kinds in (["DAMPING"], ["reload"], ["decorated", "reload"], ["late file"]):
            for kind in kinds:
                session.edit(kind)
            session.check("stored", **SMALL, executor=executor)
        session.edit("WEIGHTS")
        session.check("stored", **SMALL, executor=executor)
        with ThreadPoolExecutor(1) as threads:
            session.check("stored", **SMALL, executor=threads)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_generated_sessions(seed):
    assert run_session(seed).total() >= 128


def test_the_key_follows_a_directory_without_an_init_file(tmp_path, monkeypatch):
    (tmp_path / "loose").mkdir()
    (tmp_path / "loose" / "config.py").write_text("LR = 0.1")
    monkeypatch.syspath_prepend(tmp_path)
    importlib.import_module("loose.config")
    loose = sys.modules.pop("loose")

    def read():
        return loose.config.LR

    before = fingerprint(read)
    loose.config.LR = 0.2
    assert fingerprint(read) != before
    del sys.modules["loose.config"]


def fingerprint_as_version_0_5(*args, **options):
    found = Fingerprint(*args, **options)
    found.key = found.earlier_key
    return found


@pytest.mark.parametrize("is_changed", [False, True])
def test_a_run_of_version_0_5_holds_unless_its_workers_missed_a_change(
    tmp_path, monkeypatch, is_changed
):
    with open_session(3) as session:
        session.edit("DAMPING" if is_changed else "nothing")
        with monkeypatch.context() as patch:
            patch.setattr(_storage, "Fingerprint", fingerprint_as_version_0_5)
            old = compare(session.methods.Mine(0.01), directory=tmp_path)
        file = tmp_path / old.directory / "result.json"
        content = json.loads(file.read_text().replace("completed", "stored"))
        del content["is_verified"], content["outcome"]["records"]["communication_rounds"]
        file.write_text(json.dumps(content))
        run = compare(session.methods.Mine(0.01), directory=tmp_path)
    assert run.directory != old.directory
    assert run.status == ("completed" if is_changed else "stored")


@pytest.mark.parametrize(("latency", "resumes"), [(0.5, True), (2.0, False)])
def test_a_checkpoint_of_version_0_5_continues_only_on_its_network(tmp_path, latency, resumes):
    algorithm = algorithms.DGD(0.01)
    files = {"checkpoint": tmp_path, "resume": tmp_path, "checkpoint_every": 2}
    run = compare(algorithm, networks={"wan": sim.AlphaBeta(0.5)}, **files)
    (file,) = tmp_path.iterdir()
    history = dectool.History.load(file)
    history.records["gap"][0] = 7.0
    file.unlink()
    options = {"topology": topology.ring(4), "seed": 0}
    key = next(_checkpoints._list_earlier_keys(run, (algorithm, QUADRATIC), options))
    history.save(file.with_stem(file.stem[:-16] + key[:12]))
    with nullcontext() if resumes else pytest.warns(RuntimeWarning, match="network changed"):
        run = compare(algorithm, networks={"wan": sim.AlphaBeta(latency)}, steps=8, **files)
    assert (run.records["gap"][0] == 7.0, run.records["time"][-1]) == (resumes, 8 * latency)


def test_an_elastic_run_keeps_its_name_and_notices_an_edited_helper():
    def describe(expression, level):
        scope = {"__name__": "__main__", "LEVEL": level}
        exec(f"def loss(w): return {expression}\ndef train(comm): return loss(1)", scope)
        return describe_call(scope["train"], (), 0)

    first, edited, moved = (describe(*x) for x in [("w - LEVEL", 1), ("w", 1), ("w - LEVEL", 2)])
    assert first.name == edited.name == moved.name
    record = RunRecord("id", (), 2, first.settings, first.sent_code)
    assert (record.list_edits(edited), record.list_edits(moved)) == (["definition of loss()"], [])
    assert first.sent_code["value of LEVEL"] != moved.sent_code["value of LEVEL"]
    earlier = record._replace(code={"train()": first.sent_code["train()"]})
    assert earlier.list_edits(first) == []


def test_a_ufunc_of_scipy_is_not_sent_as_a_name_of_the_script(monkeypatch):
    from scipy.special import expit

    with monkeypatch.context() as patch:
        patch.setattr(sys.modules["__mp_main__"], "expit", expit, raising=False)
        packed = pack_code(expit, None)
    assert unpack_code(packed) is expit
