"""Scripts that are timed again from their logs, and those whose use of the clock forbids it."""

import functools
import itertools
import re
import textwrap

import numpy as np
import pytest

import dectool
from dectool import sim
from dectool._studies._retimed_runs import Families
from dectool._studies._storage import Reader
from dectool._training.retiming._bandwidth import slow_down
from dectool.integrations.script.clock._printed_values import find_printed
from tests.integrations.launch import written

pytest.importorskip("torch")
from dectool.integrations.script.study._metrics import Metrics
from dectool.integrations.script.study._study import ScriptRunner
from tests.training_studies.test_retiming import SYNCHRONOUS, assert_same, list_networks

compare = functools.partial(dectool.compare, processes=1)

SCRIPT = """
import logging, os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
torch.manual_seed(0)
net = torch.nn.Sequential(torch.nn.Linear(16, 48), torch.nn.Tanh(), torch.nn.Linear(48, 8))
model = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.001)
kind = torch.optim.AdamW if "Adam" in os.getcwd() else torch.optim.SGD  # that names the strategy
optimizer = kind(model.parameters(), lr=0.1)
x = torch.randn(4, 16, generator=torch.Generator().manual_seed(dist.get_rank()))
start = time.time()
for step in range(1, 10):
    loss = model(x).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 3 == 0:
        total = loss.detach().clone()
        dist.all_reduce(total)
        elapsed = time.time() - start
        if dist.get_rank() == 0:
            logging.warning(f"step {step}: val loss {total.item():.5f}, took {elapsed:.4f} s")
    MORE
"""
LOADS = "step > 1 or [*torch.utils.data.DataLoader([1], num_workers=1)]"
STRATEGIES = {name: case.strategy for name, case in SYNCHRONOUS.items()} | {
    text: text for text in ("fp16", "ddp:compressor=minmax8", "diloco:2,compressor=topk:0.1")
}
PARTS = 13
VAL_LOSS = r"val loss ([\d.]+)"
LINKS = {"slow": sim.AlphaBeta(1e-3, 1e4), "fast": sim.AlphaBeta(1e-4, 1e6)}


def count_trainings(comparison):
    return len({run.directory for run in comparison})


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("timer", ["passes", "operators", "calibrated"])
@pytest.mark.parametrize("part", range(PARTS))
def test_a_script_timed_again_equals_the_full_simulation(part, timer, tmp_path, monkeypatch):
    """Every run trains, and the log of each must give the costs of those on the other networks."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Families, "has_source", lambda self, number: False)
    script = written(tmp_path, SCRIPT.replace("MORE", ""))
    loggp, ethernet, sites, calibrated = list_networks(2, 2)
    networks, compute = {"loggp": loggp, "ethernet": ethernet, "sites": sites}, sim.Constant(0.01)
    if timer == "operators":
        compute = sim.GPU.preset("v100")
        networks["loggp"] = ethernet.replace(overhead=1e-5, nic="100Gbps")
    elif timer == "calibrated":
        compute = sim.LogNormal(0.01, 0.3)
        networks = {f"{factor}": slow_down(calibrated, factor) for factor in (0.01, 1.0, 30.0)}
    names = [*STRATEGIES][part::PARTS]
    strategies = {name: STRATEGIES[name] for name in names}
    options = {"ranks_per_node": 2, "compute": compute, "topology": dectool.topology.ring(4)}
    comparison = compare(strategies, script, networks=networks, directory="study", **options)
    for name in names:
        runs = comparison.select(strategy=name).runs
        assert len({run.records["time"][-1] for run in runs}) == len(networks)
        for logged, full in itertools.permutations(runs, 2):
            stored = Reader().load(tmp_path / "study" / logged.directory)
            assert stored["timing"]["doubt"] == ""
            outcome = ScriptRunner.retime(stored, {**options, "network": networks[full.network]})
            assert_same(Metrics([]).read(outcome)["records"], full.records)


def study_on_links(tmp_path, monkeypatch, more="", strategies=("ddp",), **options):
    monkeypatch.chdir(tmp_path)
    script = written(tmp_path, SCRIPT.replace("MORE", more))
    options = {"networks": LINKS, "computes": [sim.Constant(0.1)], "metric": VAL_LOSS, **options}
    return compare([*strategies], script, n=2, directory="study", **options)


@pytest.mark.slow
def test_a_script_that_stops_by_the_clock_is_not_timed_again(tmp_path, monkeypatch):
    more = (
        "late = torch.tensor(float(time.time() - start > 2.0)); dist.all_reduce(late)\n"
        "    if late: break"
    )
    comparison = study_on_links(tmp_path, monkeypatch, more)
    slow, fast = (run.records["step"][-1] for run in comparison)
    assert slow < fast == 9
    reason = r"Trained again.*ddp, since script.py:\d+ reads the clock, and may act on it"
    assert re.search(reason, str(comparison.about["assumptions"]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reason", "options"),
    [
        ("the metric took is printed where", {"metric": [VAL_LOSS, r"took (\S+)"]}),
        (r"script.py:22 sleeps", {"more": "time.sleep(0.01)"}),
        ("DataLoader's workers", {"more": LOADS, "computes": [None]}),
        ("time that logging reads", {"more": "logging.root.addFilter(lambda r: r.created)"}),
        ("reads the clock, and may", {"more": "def info(seconds): pass"}),
        ("uses a store", {"more": "dist.distributed_c10d._get_default_store().add('k', 1)"}),
        ("tests whether", {"more": "dist.all_reduce(x.clone(), async_op=True).is_completed()"}),
        ("time sums", {"networks": [sim.AlphaBeta(), sim.AlphaBeta(codec=sim.Codec(1e6))]}),
        (
            "but not the work behind them",
            {"networks": [None], "computes": [sim.Constant(1), sim.Constant(2)]},
        ),
    ],
)
def test_a_script_trains_again_and_the_study_says_why(reason, options, tmp_path, monkeypatch):
    comparison = study_on_links(tmp_path, monkeypatch, **options)
    assert count_trainings(comparison) == 2
    assert re.search(f"Trained again.* since .*{reason}", str(comparison.about["assumptions"]))


@pytest.mark.slow
def test_a_break_even_bandwidth_states_its_assumption(tmp_path, monkeypatch):
    strategies = ["localsgd:3", "ddp"]
    options = {"networks": [LINKS["slow"]], "target": 0.085}
    comparison = study_on_links(tmp_path, monkeypatch, "[time.time()]", strategies, **options)
    report = comparison.to_html(tmp_path / "report.html").read_text()
    assert "assuming that the runs stay the same, although script.py:22 reads the clock" in report


@pytest.mark.slow
def test_measured_times_are_replayed_as_they_were_logged(tmp_path, monkeypatch):
    same = {"first": LINKS["slow"], "second": LINKS["slow"]}
    first, second = study_on_links(tmp_path, monkeypatch, networks=same, computes=[None])
    assert np.all(np.diff(first.records["time"]) > 0)
    assert_same(second.records, first.records)


def find_patterns(source, *, is_main=True):
    source = textwrap.dedent(source)
    before = source[: source.index("now()") + len("now()")].splitlines()
    return find_printed(source, (len(before), len(before[-1])), is_main=is_main)


PRINTS = [
    "t = now() - s\nprint(f'loss {loss}, took {t:.1f} s')",
    "t = now()\nprint('loss %s, took %.1f s' % (loss, 1000 * t))",
    "t = now()\nprint('loss {}, took {:.1f} s'.format(loss, t))",
    "def f():\n    t, k = now(), 0\n    if k: log.info('loss %s, took %s s', loss, round(t, 1))",
    "total = 0\ntotal += now()\nprint('loss', f'{loss}, took', total / n, 's')",
    "m, s = divmod(now(), 60)\nprint(f'loss {loss}, took {timedelta(seconds=s)} s')",
]


def test_a_time_that_is_only_printed_is_found_in_the_output():
    for source in PRINTS:
        (pattern,) = find_patterns(source)
        assert re.search(pattern, "loss 0.25, took 1.5 s").groups() == ("1.5",), source
    (pattern,) = find_patterns("print(loss, now())")
    assert re.search(pattern, "0.25 1.5")[1] == "0.25 1.5"


ESCAPES = [
    "if now() > 60: stop()",
    "t = now()\nu = t - 1\nwhile u: pass",
    "t = now()\nprint(t)\ndef f(): return t",
    "def f():\n    global t\n    t = now()\ndef g(): stop(t)",
    "self.t = now()",
    "times.append(now())",
    "print('late' if now() else '')",
    "print(losses[int(now())])",
    "def print(x): stop(x)\nprint(now())",
    "from helpers import round\nprint(round(now()))",
    "print(now(), file=state)",
    "w = weights\nw *= now()",
    "def f(w):\n    w += now()",
    "t = now()\nstop(globals()['t'])",
    "class Timer:\n    t = now()",
    "def f(t=now()): stop(t)",
    "print(max(now(), 0, key=stop))",
    "print(t := now())",
]


def test_any_other_use_of_a_time_may_act_on_it():
    assert [source for source in ESCAPES if find_patterns(source) is not None] == []
    assert find_patterns("t = now()") == []
    assert find_patterns("t = now()", is_main=False) is None  # another file may import it


@pytest.mark.slow
def test_the_clock_of_a_library_repeats_runs_but_stays_out_of_the_verdict(tmp_path, monkeypatch):
    more = "__import__('email.utils').utils.formatdate()"
    comparison = study_on_links(tmp_path, monkeypatch, more)
    assert count_trainings(comparison) == 2
    assert comparison.ranking()._bandwidths.doubts == {}
