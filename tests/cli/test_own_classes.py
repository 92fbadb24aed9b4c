"""``FILE.py:NAME`` names a user's algorithm or strategy wherever a strategy is text."""

import json
import os
import shlex
import sys
import warnings
from pathlib import Path

import numpy as np
import pytest

import dectool
from dectool import sim
from dectool._runtime import _file_objects
from dectool.errors import AdviceWarning, ArgumentError, ArgumentTypeError, DataError
from tests.integrations.launch import DECTOOL, call

torch = pytest.importorskip("torch", reason="needs the extra torch")

from dectool import optim  # noqa: E402
from dectool.integrations.script._state import Options  # noqa: E402
from dectool.integrations.script.check._verdict import check_script  # noqa: E402
from dectool.optim._parsing import parse_candidate  # noqa: E402

METHOD = """
from dataclasses import dataclass
from dectool import optim
from dectool.algorithms import Algorithm, State
import own_scale

with open("imports", "a") as log:
    log.write("x")

@dataclass(frozen=True)
class Descent(Algorithm):
    lr: float
    betas: object = None
    exact_mean: bool = False
    label: str = ""
    compressor: object = None

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=comm.neighbor_allreduce(s.x - 1 * own_scale.FACTOR * self.lr * grad(s.x)))

@dataclass(frozen=True)
class Shrink(optim.Periodic):
    by: float = 0.5
    kinds = {}

    def outer(self, r, s):
        r.vector = self.by * r.comm.allreduce(r.vector)
        return s

class Unfinished(Algorithm):
    pass

tuned = Descent(0.25)
number = 3
"""
# The gradient is 1 on rank 0 and 3 on rank 1, so Descent ends at -8 lr, and plain SGD at -8.
SCRIPT = """
import torch, torch.distributed as dist

dist.init_process_group("gloo")
net = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(net.weight)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
for step in range(4):
    optimizer.zero_grad()
    model(torch.tensor([1.0 + 2 * dist.get_rank()])).sum().backward()
    optimizer.step()
print(f"weight of {dist.get_rank()}: {net.weight.item()}")
"""
DESCENT = "method.py:Descent:lr=0.25"
ADVICE = "method.py:Descent runs as AsOptimizer"

pytestmark = pytest.mark.filterwarnings("ignore:.* runs as AsOptimizer")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path[:])
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    monkeypatch.setattr(_file_objects, "_loaded", {})
    monkeypatch.setattr(_file_objects, "_siblings", {})
    Path("method.py").write_text(METHOD)
    Path("own_scale.py").write_text("FACTOR = 1\n")
    Path("train.py").write_text(SCRIPT)
    yield tmp_path
    sys.modules.pop("own_scale", None)


def parse(text):
    return parse_candidate(text, 4, 2)


def edit(file, old, new):
    """Change a file, but neither its size nor its time, by which Python caches its bytecode."""
    path = Path(file)
    before = path.stat()
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def train(comm, strategy):
    x = torch.nn.Parameter(torch.zeros(1))
    optimizer = optim.DistributedOptimizer(torch.optim.SGD([x], lr=1.0), comm, strategy)
    for _ in range(4):
        optimizer.zero_grad()
        ((1 + 2 * comm.rank) * x).sum().backward()
        optimizer.step()
        yield {"loss": x.item()}


def compare(*strategies, **more):
    return dectool.compare(strategies, train, n=2, compute=sim.Constant(1), processes=1, **more)


def list_final_losses(comparison):
    return sorted(row.final for row in comparison.ranking())


def list_results():
    return {path: path.stat().st_mtime_ns for path in Path("study").glob("runs/*/*.json")}


def list_repeated(stored):
    """Return the first word of each run that is new since ``list_results`` returned these."""
    return [path.parent.name.split("-")[0] for path, _ in list_results().items() - stored.items()]


def test_a_class_takes_options_and_a_topology():
    options = "lr=0.1,betas=[0.9,0.99],exact_mean=true,label=12,compressor=minmax8"
    strategy, graph = parse(f"method.py:Descent:{options}@ring")
    assert isinstance(strategy, optim.AsOptimizer)
    own = strategy.algorithm
    assert (own.lr, list(own.betas), own.exact_mean, own.label) == (0.1, [0.9, 0.99], True, "12")
    assert isinstance(own.compressor, dectool.compression.Compressor)
    assert graph.name == dectool.topology.ring(4).name
    plain = parse("method.py:Descent:lr=1,betas=none,compressor=none")[0].algorithm
    assert (plain.betas, plain.compressor) == (None, None)


def test_an_object_a_strategy_and_a_strategy_between_nodes():
    Path("me@lab").mkdir()
    Path("me@lab/mine.py").write_text(METHOD.replace("import own_scale", ""))
    assert parse("me@lab/mine.py:tuned")[0].algorithm.lr == 0.25
    with warnings.catch_warnings(action="error"):
        shrink = parse("method.py:Shrink:every=2,by=0.1")[0]
    assert (type(shrink).__name__, shrink.every, shrink.by) == ("Shrink", 2, 0.1)
    for text in (f"pernode:{DESCENT}", f"pernode:between=[{DESCENT},label=a],topology=ring"):
        assert parse(text)[0].between.algorithm.lr == 0.25
    assert Path("imports").read_text() == "xx", "each file runs once"


@pytest.mark.parametrize(
    ("text", "kind", "message"),
    [
        ("absent.py:Descent", ArgumentError, "there is no file .*absent.py"),
        ("method.py", ArgumentError, "needs a name, as in method.py:NAME; name one of Descent"),
        ("method.py:Descend", ArgumentError, "no Algorithm or Strategy 'Descend'.*Descent"),
        ("method.py:number", ArgumentTypeError, "method.py:number is no Algorithm or Strategy"),
        ("method.py:Unfinished", ArgumentTypeError, "is abstract; define init"),
        ("method.py:Shrink", ArgumentError, "needs every; write method.py:Shrink:every=VALUE"),
        ("method.py:Descent:rate=1", ArgumentError, "rate.*lr"),
        ("method.py:Descent:lr=fast", ArgumentError, "lr='fast' must be a number"),
        (f"{DESCENT},exact_mean=ja", ArgumentError, "exact_mean='ja' must be true or false"),
        ("method.py:tuned:lr=1", ArgumentError, "takes no options; omit lr=1, or name its class"),
        ("Descent", ArgumentError, "name your own class as FILE.py:NAME"),
    ],
)
def test_a_wrong_text_is_refused_with_its_fix(text, kind, message):
    with pytest.raises(kind, match=message):
        parse(text)


def test_an_error_in_the_file_names_its_line(refused):
    Path("method.py").write_text("x = (\n")
    with pytest.raises(DataError, match=r"method\.py, line 1"):
        parse(DESCENT)
    Path("method.py").write_text("x = 1\ny = x / 0\n")
    assert "method.py, line 2: y = x / 0" in refused(f"solve {DESCENT}", status=1)


def test_a_sibling_may_not_hide_one_of_the_script():
    Path("other").mkdir()
    Path("other/own_scale.py").write_text("")
    Path("other/train.py").write_text("import own_scale\n")
    with pytest.raises(ArgumentError, match="the module 'own_scale' is already"):
        dectool.compare([DESCENT], "other/train.py", n=2)


@pytest.mark.parametrize(
    "words",
    [DESCENT, "method.py:Descent --lr 0.25", "method.py:Descent --set lr=0.25", "method.py:tuned"],
    ids=["class", "--lr", "--set", "object"],
)
def test_solve_takes_an_algorithm(cli, words):
    common = "--problem quadratic:d=3,kappa=2 -n 4 --steps 3 --save"
    result = cli(f"solve {words} {common} own.npz")
    assert result.exit_code == 0, result.output
    assert "AsOptimizer" not in result.output
    assert cli(f"solve ATC --lr 0.25 {common} twin.npz").exit_code == 0
    own, twin = map(dectool.History.load, ["own.npz", "twin.npz"])
    np.testing.assert_allclose(own.x, twin.x, atol=1e-14)


def test_solve_refuses_a_strategy_and_two_values(refused):
    assert "is no Algorithm" in refused("solve method.py:Shrink:every=2")
    assert "lr is given after method.py:Descent" in refused(
        f"solve {DESCENT} --lr 1 --problem quadratic"
    )


def test_a_class_without_lr_follows_the_optimizer_and_a_study_names_one_that_does_not():
    comparison = compare("allreduce", "method.py:Descent:exact_mean=true", DESCENT)
    baseline, following, own = list_final_losses(comparison)
    assert following == baseline != own
    (note,) = [text for text in comparison.about["assumptions"] if "ignores" in text]
    assert note.startswith(f"{DESCENT} ignores the optimizer's learning rate, schedule")
    assert repr(parse("method.py:Descent")[0]) == "AsOptimizer(Descent)"


def test_a_study_sweeps_an_option_and_advises_once_at_the_callers_line():
    with warnings.catch_warnings(record=True, action="default") as caught:
        comparison = compare("method.py:Descent:lr={lr}", sweep={"lr": [0.25, 0.5]}, seeds=2)
    assert sorted(run.records["loss"][-1] for run in comparison) == [-4, -4, -2, -2]
    advice = [(w.category, w.filename) for w in caught if ADVICE in str(w.message)]
    assert advice == [(AdviceWarning, __file__)]


@pytest.mark.parametrize(
    "change", [("method.py", "- 1 *", "- 2 *"), ("own_scale.py", "1", "2")], ids=["file", "sibling"]
)
@pytest.mark.filterwarnings("ignore::dectool.errors.AdviceWarning")
def test_a_stored_study_follows_edits(change):
    def study():
        return list_final_losses(compare("allreduce", DESCENT, directory="study"))

    first = study()
    stored = list_results()
    assert study() == first
    assert list_results() == stored != {}
    edit(*change)
    assert study() == [first[0], 2 * first[1]]
    assert list_repeated(stored) == ["method.py"]


def test_plan_takes_a_text(cli):
    Path("cluster.toml").write_text('nodes = 4\nnic = "10MB/s"\n')
    model = torch.nn.Linear(50, 50)
    texts = [f"{DESCENT}@ring", "method.py:Shrink:every=4"]
    plan = dectool.plan(model, network="cluster.toml", step_time=0.05, candidates=texts)
    assert "AsOptimizer(Descent(lr=0.25)) on ring" in str(plan)
    Path("model.py").write_text("import torch\ndef build():\n    return torch.nn.Linear(50, 50)\n")
    words = "plan model.py:build --network cluster.toml --step-time 50ms"
    result = cli(f"{words} --strategy {DESCENT}@ring --strategy method.py:Descent:lr=0.5")
    assert result.exit_code == 0, result.output
    assert result.output.count(ADVICE) == 1


@pytest.mark.slow
def test_opening_a_stored_result_runs_no_file_that_it_names(cli):
    comparison = compare("allreduce", DESCENT, directory="study")
    comparison.save("saved.json")
    assert cli(f"solve {DESCENT} --problem quadratic --steps 2 --save run.npz").exit_code == 0

    def save(comm, strategy):
        x = torch.nn.Parameter(torch.zeros(1))
        optimizer = optim.DistributedOptimizer(torch.optim.SGD([x]), comm, strategy)
        x.sum().backward()
        optimizer.step()
        optim.save("checkpoint", optimizer)

    dectool.run(save, 2, args=[parse(DESCENT)[0]])
    _file_objects._loaded.clear()
    sys.modules.pop("own_scale")
    Path("imports").unlink()

    loaded = dectool.Comparison.load("saved.json")
    assert list_final_losses(loaded) == list_final_losses(comparison)
    assert DESCENT in str(loaded.ranking())
    loaded.to_html("report.html")
    assert list_final_losses(compare("allreduce", directory="study")) == [-8]
    assert "Descent" in repr(dectool.History.load("run.npz"))

    def load(comm):
        x = torch.nn.Parameter(torch.zeros(1))
        optim.load(
            "checkpoint", optim.DistributedOptimizer(torch.optim.SGD([x]), comm, optim.AWC())
        )

    with pytest.raises(dectool.errors.DectoolError, match=r"AsOptimizer\.Descent"):
        dectool.run(load, 2)
    assert not Path("imports").exists()
    assert "own_scale" not in sys.modules


@pytest.mark.slow
def test_run_script_advises_once_at_the_callers_line(capfd):
    with warnings.catch_warnings(record=True, action="always") as caught:
        dectool.run_script("train.py", 2, strategy=DESCENT)
    assert [(w.category, w.filename) for w in caught] == [(AdviceWarning, __file__)]
    assert ADVICE in str(caught[0].message)
    assert "weight of 1: -2.0" in capfd.readouterr().out


@pytest.mark.slow
def test_the_callers_filters_apply_to_the_advice(capfd):
    with warnings.catch_warnings(action="error"):
        with pytest.raises(AdviceWarning, match=ADVICE):
            dectool.run_script("train.py", 2, strategy=DESCENT)
        assert "weight of" not in capfd.readouterr().out, "it comes before the run"
        warnings.simplefilter("ignore", AdviceWarning)
        dectool.run_script("train.py", 2, strategy=DESCENT)
    assert "weight of 0: -2.0" in capfd.readouterr().out


@pytest.mark.parametrize(
    ("options", "weight"),
    [
        pytest.param(["--strategy", "method.py:Shrink:every=4"], -4.0, marks=pytest.mark.slow),
        pytest.param(["--strategy", "method.py:tuned@ring"], -2.0, marks=pytest.mark.slow),
        pytest.param(
            ["--strategy", f"pernode:{DESCENT}", "--ranks-per-node", 1],
            -2.0,
            marks=pytest.mark.slow,
        ),
    ],
    ids=["strategy", "object", "pernode"],
)
def test_run_trains_a_script(options, weight):
    assert f"weight of 1: {weight}" in call(*DECTOOL, "train.py", "-n", 2, *options)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("backend", ["mpi", "elastic"])
def test_ranks_get_the_code_and_never_read_the_file(backend):
    Path("methods").mkdir()
    Path("own_scale.py").rename("methods/own_scale.py")
    Path("method.py").unlink()
    Path("methods/method.py").write_text(f"{METHOD}\nimport os\nos.remove(__file__)\n")
    options = ["-n", 2, "--backend", backend, "--strategy", f"methods/{DESCENT}"]
    output = call(*DECTOOL, "train.py", *options)
    assert "weight of 0: -2.0" in output
    assert "weight of 1: -2.0" in output
    assert output.count(ADVICE) == 1
    assert Path("imports").read_text() == "x"


@pytest.mark.slow
def test_the_check_notes_what_the_algorithm_overrides():
    output = call(*DECTOOL, "train.py", "-n", 2, "--strategy", DESCENT, "--check")
    assert output.count(ADVICE) == 1
    assert "The script is safe." in output


@pytest.mark.slow
def test_the_check_fails_a_script_whose_edit_is_lost():
    decay = "    optimizer.step()\n    net.weight.data.mul_(0.9)\n"
    Path("train.py").write_text(SCRIPT.replace("    optimizer.step()\n", decay))
    result = check_script(Options("train.py", strategy=DESCENT), 2, {})
    assert any("the change would be lost" in fault for fault in result.faults)


STUDIED = """
import torch, torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
net = torch.nn.Linear(8, 4096)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=100)
torch.manual_seed(1 + dist.get_rank())
for step in range(12):
    model(torch.randn(16, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if dist.get_rank() == 0:
        print(f"Val Loss: {net.weight.square().mean().item():.6f}")
"""


@pytest.mark.slow
@pytest.mark.processes
def test_a_study_of_a_script_follows_edits_and_advises_a_command_that_works():
    Path("train.py").write_text(STUDIED)
    # Without messages, its steps are the faster ones.
    Path("method.py").write_text(METHOD.replace("comm.neighbor_allreduce", ""))
    command = [*DECTOOL[:3], "compare", "train.py", "-n", 2, "--network", "10Mbps", "-o", "study"]
    command += ["--strategy", "ddp", "--strategy", "method.py:Descent:lr={lr}@ring"]
    command += ["--sweep", "lr=50,100", "--compute", "constant:10ms", "--target", 0.02]

    def study():
        output = call(*command, "--seeds", 3, preload=True)
        assert output.count(ADVICE) == 1
        assert " ".join(output.split()).count("@ring ignores the optimizer's learning rate") == 1
        assert "@ring ignores the optimizer" in Path("study/report.html").read_text("utf-8")
        return output

    (advised,) = [line for line in study().splitlines() if line.startswith("Use it: dectool ")]
    assert "method.py:Descent:lr=100@ring" in advised
    assert "Val Loss: 0.012" in call(*DECTOOL[:3], *shlex.split(advised)[3:])
    stored = list_results()
    study()
    assert list_results() == stored != {}
    for file, old, new in [("method.py", "- 1 *", "- 2 *"), ("own_scale.py", "1", "0.75")]:
        before = json.loads(Path("study/comparison.json").read_text())
        Path(file).write_text(Path(file).read_text().replace(old, new))
        study()
        assert json.loads(Path("study/comparison.json").read_text()) != before
        repeated = list_repeated(stored)
        assert repeated.count("method.py") == 6
        # The baseline also follows the modules that its process has imported for other runs.
        assert "ddp" not in repeated or file == "own_scale.py"
        stored = list_results()
