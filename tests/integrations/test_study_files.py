"""A study changes no file of the user's, and does not continue the user's training."""

import json
import pickle
import sqlite3
import textwrap
from contextlib import ExitStack, closing

import pytest

import dectool
from dectool._user_code._files import digest, find_edited
from dectool.errors import ContractError
from tests.integrations.launch import written

torch = pytest.importorskip("torch")

pytestmark = pytest.mark.slow

SCRIPT = """
import glob, os, shutil, tempfile, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank, home = dist.get_rank(), {home!r}
net = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
{before}
model = torch.nn.parallel.DistributedDataParallel(net)
for step in range(globals().get("first", 0), 2):
    model(torch.ones(1)).square().sum().backward()
    optimizer.step()
{after}
"""


@pytest.fixture
def home(tmp_path, monkeypatch):
    """A directory with the user's checkpoints, beside the working directory."""
    net = torch.nn.Linear(1, 1, bias=False)
    state = {"net": net.state_dict(), "sgd": torch.optim.SGD(net.parameters()).state_dict()}
    for name in ("home/last.pt", "home/epoch9.pt", "home/old/a.pt", "code/last.pt", "runs/a.pt"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        torch.save(state, tmp_path / name)
    (tmp_path / "home/log.txt").write_text("mine,")
    (tmp_path / "home/model.pkl").write_bytes(pickle.dumps(state))
    (tmp_path / "home/losses.pkl").write_bytes(pickle.dumps({"loss": [0.5, torch.tensor(0.4)]}))
    monkeypatch.chdir(tmp_path / "code")
    return tmp_path.resolve() / "home"


def study(home, before, after, n=1, seeds=1, strategy="ddp", **options):
    """Run a study, check that the earlier files are unchanged, and return the runs' directories."""
    parts = {"before": textwrap.dedent(before), "after": textwrap.dedent(after)}
    written(home.parent / "code", SCRIPT.format(home=str(home), **parts))
    files = {path: path.read_bytes() for path in home.parent.rglob("*") if path.is_file()}
    directory = home.parent / "study"
    try:
        runs = dectool.compare(
            [strategy], "script.py", n=n, seeds=seeds, directory=directory, processes=1, **options
        )
    finally:
        assert {path: path.read_bytes() for path in files} == files
    return [directory / run.directory for run in runs]


def test_each_run_changes_its_own_view_and_shares_only_its_downloads(home):
    before = """
    if rank == 0:
        assert not os.path.exists(f"{home}/new.pt") and open(f"{home}/log.txt").read() == "mine,"
        open(f"{home}/log.txt", "a").write("early,")
        if not os.path.exists(f"{home}/data"):
            os.mkdir(f"{home}/part")
            open(f"{home}/part/x", "w").write("data")
            os.rename(f"{home}/part", f"{home}/data")
            print("downloaded")
        log = open(f"{home}/new.log", "w")
    """
    after = """
    folder = [tempfile.mkdtemp(dir=tempfile.gettempdir()) if rank == 0 else None]
    dist.broadcast_object_list(folder)
    open(f"{folder[0]}/{rank}", "w").close()
    if rank == 0:
        print("trained", file=log, flush=True)
        open("../home/log.txt", "a").write("late")
        torch.save("best", f"{home}/last.pt")
        torch.save("new", f"{home}/new.tmp")
        os.replace(f"{home}/new.tmp", f"{home}/new.pt")
        os.rename(f"{home}/epoch9.pt", f"{home}/moved.pt")
        os.remove(f"{home}/moved.pt")
        shutil.rmtree(f"{home}/old")
        shutil.rmtree("../runs")
    dist.barrier()
    assert sorted(os.listdir(folder[0])) == ["0", "1"]
    names = ["data", "last.pt", "log.txt", "losses.pkl", "model.pkl", "new.log", "new.pt"]
    assert sorted(os.listdir(home)) == names
    assert [torch.load(f"{home}/{name}.pt") for name in ("last", "new")] == ["best", "new"]
    assert not os.path.exists("../runs")
    """
    runs = study(home, before, after, n=2, seeds=2)
    assert sum("downloaded" in (run / "rank-0.log").read_text() for run in runs) == 1
    assert (home / "new.log").read_text() == ""
    assert not (home / "new.pt").exists()
    for saved in (run / "overlay" / home.relative_to("/") for run in runs):
        assert torch.load(saved / "last.pt") == "best"
        assert (saved / "log.txt").read_text() == "mine,early,late"
        assert (saved / "new.log").read_text() == "trained\n"


def test_a_new_interpreter_and_a_tokenizer_write_to_the_overlay(home):
    pytest.importorskip("tokenizers")
    after = """
    import multiprocessing, pathlib, sys, tokenizers
    os.mkdir(f"{home}/step2")
    tokenizers.Tokenizer(tokenizers.models.BPE()).save(f"{home}/step2/tokenizer.json")
    assert "BPE" in open(f"{home}/step2/tokenizer.json").read()
    del sys.modules["__main__"].__file__  # or the child would run this script
    for name in ("log.txt", "new.txt"):
        write = pathlib.Path(home, name).write_text
        child = multiprocessing.get_context("spawn").Process(target=write, args=("child",))
        child.start()
        child.join()
        assert open(f"{home}/{name}").read() == "child"
    """
    study(home, "", after)
    assert not (home / "new.txt").exists()


def test_native_writers_of_pytorch_and_a_pickled_log_go_to_the_overlay(home):
    before = """
    import pickle
    losses = pickle.load(open(f"{home}/losses.pkl", "rb"))
    """
    after = """
    pickle.dump(losses, open(f"{home}/losses.pkl", "wb"))
    if torch.__version__ < "2.16":  # that release has no torch.jit.trace
        traced = torch.jit.trace(net, torch.ones(1))
        for path in ("last.pt", f"{home}/last.pt"):
            traced.save(path)
            assert torch.jit.load(path).weight == net.weight
    with torch.package.PackageExporter(f"{home}/epoch9.pt") as exporter:
        exporter.save_text("notes", "text", "trained")
    """
    [run] = study(home, before, after)
    saved = torch.package.PackageImporter(run / "overlay" / home.relative_to("/") / "epoch9.pt")
    assert saved.load_text("notes", "text") == "trained"


def test_the_mean_is_saved_in_the_overlay(home):
    after = """
    print(net.weight.item())
    if rank == 0:
        torch.save(net.state_dict(), f"{home}/last.pt")
        with open(f"{home}/epoch9.pt", "wb") as file:
            torch.save(net.state_dict(), file)
    """
    before = "net.register_forward_hook(lambda module, x, y: y - rank)"
    names = {*home.iterdir()}
    [run] = study(home, before, after, n=2, strategy="localsgd:5")
    mean = sum(float((run / f"rank-{rank}.log").read_text().split()[-1]) for rank in (0, 1)) / 2
    for name in ("last.pt", "epoch9.pt"):
        saved = torch.load(run / "overlay" / home.relative_to("/") / name)
        assert saved["weight"].item() == pytest.approx(mean)
    assert {*home.iterdir()} == names


def test_a_run_has_its_own_copy_of_each_database(home):
    for name in ("home/a b.db", "code/near.db"):
        with closing(sqlite3.connect(home.parent / name)) as database:
            database.executescript("create table result (x); insert into result values (1);")
    before = """
    import pytest, sqlite3
    names = f"{home}/a b.db", f"file:{home}/a%20b.db?mode=rw", "file:near.db", f"{home}/log.db"
    sqlite3.connect(f"{home}/new.db").execute("create table result (x)")
    """
    after = """
    for name, count in zip(names, (2, 3, 2, 2)):
        with sqlite3.connect(name, uri=True) as database:
            database.execute("insert into result values (2)")
            assert len(database.execute("select x from result").fetchall()) == count
    database.execute("vacuum")
    database.execute(f"attach '{home}/a b.db' as other")
    assert database.execute("select x from other.result").fetchall() == [(1,)]
    with pytest.raises(sqlite3.DatabaseError, match="not authorized"):
        database.execute("drop table other.result")
    with pytest.raises(NotImplementedError, match="call sqlite3.connect"):
        sqlite3.Connection(names[0])
    """
    # The rows of an open database may be only in its log.
    script = "pragma journal_mode=wal; create table result (x); insert into result values (1);"
    with closing(sqlite3.connect(home / "open.db")) as database:
        database.executescript(script)
        for suffix in ("", "-wal"):
            (home / f"open.db{suffix}").copy(home / f"log.db{suffix}")
    [run] = study(home, before, after)
    assert not (home / "new.db").exists()
    assert sorted(path.name for path in run.rglob("*.db")) == [
        *("a b.db", "log.db", "near.db", "new.db")
    ]


OPENED = {
    "home/absolute.db": "read(pathlib.Path(home, 'absolute.db'))",
    "code/relative.db": "read(b'relative.db')",
    "home/read only%.db": "read(f'file://localhost{home}/read%20only%25.db?mode=ro', uri=True)",
    "home/immutable.db": "read('file:../home/immutable.db?immutable=1', uri=True)",
    "home/target.db": "read('link.db')",
    "home/live.db": "read(f'{home}/live.db')",
    "home/direct.db": "sqlite3.Connection(f'file:{home}/direct.db?mode=ro', uri=True)",
    "home/attached.db": "read('').execute(f'attach \"{home}/attached.db\" as other')",
    "home/bound.db": "read('').execute('attach ? || ? as other', (home, '/bound.db'))",
    "home/child.db": "(child := Process(target=read, args=[f'{home}/child.db'])).start()",
    "home/missing.db": "sqlite3.connect(f'{home}/missing.db')",
    "code/missing.db": "sqlite3.connect('missing.db')",
}
"""By database, the line that opens it."""


def test_each_database_that_a_run_opens_is_its_input_and_leaves_no_copy(home):
    before = """
    import pathlib, sqlite3
    from multiprocessing import Process

    def read(name, **options):
        database = sqlite3.connect(name, **options)
        assert not name or database.execute("select x from data").fetchall() == [(1,)]
        return database
    """
    before = "\n".join([textwrap.dedent(before), *OPENED.values(), "child.join()"])
    (home.parent / "code/link.db").symlink_to(home / "target.db")
    with ExitStack() as stack:
        databases = {}
        for name in (name for name in OPENED if "missing" not in name):
            databases[name] = stack.enter_context(closing(sqlite3.connect(home.parent / name)))
            # While these stay open, their rows are only in their logs.
            if name in ("home/live.db", "home/target.db"):
                databases[name].execute("pragma journal_mode=wal")
            databases[name].executescript("create table data (x); insert into data values (1);")
        [run] = study(home, before, "")
        assert not [path for path in run.rglob("*.db*") if path.stat().st_size]
        inputs = json.loads((run / "result.json").read_text())["outcome"]["inputs"]
        inputs = {path: known for path, known in inputs.items() if ".db" in path}
        assert not find_edited(inputs)
        for name in OPENED:
            database = databases.get(name) or sqlite3.connect(home.parent / name)
            stack.callback(database.close)
            database.executescript("create table more (x);")
            assert find_edited(inputs).startswith(str(home.parent / name)), name
            inputs = {path: digest(path) for path in inputs}


@pytest.mark.parametrize(
    "search", ["glob.glob('../home/epoch9*')", "pathlib.Path(home).rglob('epoch9*.pt')"]
)
def test_a_next_number_that_the_glob_would_not_find_is_another_stage(home, search):
    study(home, f"import pathlib; torch.load(max({search}))", "torch.save(0, '../home/epoch10.pt')")


CONTINUED = {
    "in the mirror": ("torch.load('last.pt')", "torch.save(0, 'last.pt')", "code/last.pt"),
    "by a rename": (
        "torch.load(open(f'{home}/last.pt', 'rb'))",
        "torch.save(0, f'{home}/tmp'); os.replace(f'{home}/tmp', f'{home}/last.pt')",
        "home/last.pt",
    ),
    "by a rename above the mirror": (
        "torch.load('../home/last.pt')",
        "torch.save(0, '../home/tmp'); os.replace('../home/tmp', '../home/last.pt')",
        "home/last.pt",
    ),
    "pickled": (
        "import pickle; pickle.load(open('../home/model.pkl', 'rb'))",
        "open('../home/model.pkl', 'wb')",
        "home/model.pkl",
    ),
    "numbered": (
        "torch.load(max(glob.glob('../home/epoch*.pt')))",
        "torch.save(0, '../home/epoch10.pt')",
        "home/epoch9.pt",
    ),
    "numbered, and listed": (
        "os.listdir(home); glob.glob(f'{home}/*.txt'); torch.load(f'{home}/epoch9.pt')",
        "torch.save(0, f'{home}/epoch10.pt')",
        "home/epoch9.pt",
    ),
    "with its optimizer, and caught": (
        "try: optimizer.load_state_dict(torch.load('last.pt')['sgd'])\nexcept Exception: pass",
        "",
        "code/last.pt",
    ),
    "finished": ("torch.load('last.pt'); first = 2", "", "code/last.pt"),
}


@pytest.mark.parametrize(("before", "after", "name"), CONTINUED.values(), ids=CONTINUED)
def test_a_study_does_not_continue_the_users_checkpoint(home, before, after, name):
    with pytest.raises(ContractError, match=f"resumes from {home.parent / name},"):
        study(home, before, after)


def test_pretrained_weights_named_checkpoints_and_the_runs_own_files_load(home):
    before = """
    net.load_state_dict(torch.load(f"{home}/epoch9.pt")["net"])
    optimizer.load_state_dict(optimizer.state_dict())
    optimizer.load_state_dict(torch.load(f"{home}/last.pt")["sgd"])
    torch.save(optimizer.state_dict(), "last.pt")
    optimizer.load_state_dict(torch.load("last.pt"))
    """
    after = """
    for path in (f"{home}/epoch10.pt", f"{home}/last.pt", "last.pt"):
        torch.save(0, path)
    """
    study(home, before, after, args=[f"--resume={home}/last.pt"])


def test_a_restarted_rank_does_not_save_the_steps_that_it_replays(home):
    after = """
    if rank == 0:
        torch.save(net.state_dict(), "early.pt")
    for step in range(8):
        model(torch.ones(1)).square().sum().backward()
        optimizer.step()
    """
    faults = [dectool.sim.Crash(0, at=4.5, restart_after=1.0)]
    options = {"faults": faults, "missing": "self", "compute": dectool.sim.Constant(1.0)}
    with pytest.raises(dectool.errors.UnsupportedOperation, match="saves a model while it replays"):
        study(home, "", after, n=2, strategy="allreduce", **options)
