"""Dry steps of a restarted script: its files, its batches, its passes and its collectives."""

import csv
import itertools
import logging
import os
import pickle
import re
import shutil
import subprocess
import sys
import tempfile
import types
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch
from torch.utils.data import DataLoader

from dectool._training.replay import _dry_batches, _dry_files, _file_routes
from dectool._training.replay._cached_forward import CachedForward
from dectool._training.replay._earlier_versions import versions
from dectool.integrations.script._user_lines import is_in_source
from tests.integrations.launch import DECTOOL, SCRIPTS, call


def contents(folder="."):
    """Read a tree from another process, which sees the real files."""
    command = ["find", folder, "-mindepth", "1", "-printf", "%P\\n"]
    names = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    with _file_routes._real_files():
        paths = {name: Path(folder, name) for name in names}
        return {name: one.read_bytes() if one.is_file() else None for name, one in paths.items()}


@pytest.fixture
def rank(tmp_path, monkeypatch):
    """A rank whose calls are routed; the functions are put back afterwards."""
    (tmp_path / "run").mkdir()
    monkeypatch.chdir(tmp_path / "run")
    state = types.SimpleNamespace(rejoining=False, restarted_at=None)
    files = _dry_files.DryFiles(
        lambda: state.rejoining, str(tmp_path), get_restart_time=lambda: state.restarted_at
    )

    def restart():
        state.rejoining = True
        with _file_routes._real_files():
            files.update()

    state.restart, state.train = restart, lambda: _file_routes.begin_pass(True)
    monkeypatch.setattr(_file_routes, "install", _file_routes.install.__wrapped__)
    monkeypatch.setattr(_file_routes, "_follow_backward", lambda torch: None)
    monkeypatch.delitem(_file_routes._ROUTES, "cv2")
    # What cffi puts there for a library: it claims to be a module, and has no dict.
    library = type("Lib", (), {"__slots__": (), "__class__": types.ModuleType})()
    monkeypatch.setitem(sys.modules, "a_binding.lib", library)
    with _file_routes.routed(files):
        yield state
    _file_routes.active = None
    versions.__init__()
    for module in [one for one in sys.modules.values() if issubclass(type(one), types.ModuleType)]:
        names = object.__getattribute__(module, "__dict__")
        routed = {
            key: one for key, one in names.items() if type(one) is _file_routes._RoutedFunction
        }
        names.update({key: one.__wrapped__ for key, one in routed.items()})


def restarted(rank):
    """Begin a new life, in which nothing has been trained yet."""
    _file_routes.active._has_begun = False
    rank.restart()


@pytest.mark.slow
def test_dry_steps_read_back_their_changes_and_leave_none(rank):
    Path("old/deep").mkdir(parents=True)
    for name in ("a.txt", "b.txt", "old/deep/c.txt"):
        Path(name).write_text(name)
    torch.save(1, "last.pt")
    Path("latest").symlink_to(Path("old").absolute())
    before = contents()
    restarted(rank)
    rank.train()

    torch.save(2, "last.pt")
    assert torch.load("last.pt") == torch.load("last.pt", mmap=True) == 2
    safetensors.torch.save_file({"x": torch.ones(2)}, "m.safetensors")
    assert safetensors.torch.load_file("m.safetensors")["x"].sum() == 2
    np.save("array.npy", np.arange(3))
    assert np.load("array.npy", mmap_mode="r").sum() == 3
    with open("a.txt", "a") as file:
        file.write("!")
    assert (file.name, Path("a.txt").read_text()) == ("a.txt", "a.txt!")
    Path("latest/deep/c.txt").write_text("through a link")
    shutil.copytree("old", "copy")
    os.rename("old", "moved")
    assert Path("moved/deep/c.txt").read_text() == "through a link"
    shutil.rmtree("copy/deep")
    with tempfile.NamedTemporaryFile(dir=".", delete=False) as file:
        file.write(b"atomic")
    os.replace(file.name, "b.txt")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "t").write_text("temporary")
        assert contents(folder) == {"t": b"temporary"}
        shutil.move(Path(folder, "t"), "copy/t")
    os.truncate("b.txt", 4)
    assert Path("b.txt").read_text() == "atom"
    Path("a.txt").unlink()
    Path("latest").unlink()
    Path("latest").symlink_to("moved")
    assert Path("latest/deep/c.txt").is_file()
    with pytest.raises(FileNotFoundError):
        Path("a.txt").read_text()
    with pytest.raises(FileNotFoundError):
        Path("old/new.txt").touch()
    with pytest.raises(OSError, match="not empty"):
        os.rmdir("moved")
    seen = {os.path.join(top, name)[2:] for top, _, names in os.walk(".") for name in names}
    assert seen == {"array.npy", "b.txt", "copy/t", "last.pt", "m.safetensors", "moved/deep/c.txt"}
    assert contents() == before

    rank.rejoining = False
    rank.train()
    assert contents() == before
    assert os.listdir("..") == ["run"]
    os.remove("array.npy")  # the script believes that these exist
    Path("moved/deep/real.txt").touch()
    assert contents().keys() - before.keys() == {"moved", "moved/deep", "moved/deep/real.txt"}


@pytest.mark.slow
@pytest.mark.parametrize("resumes", [False, True], ids=["restarted", "after an outage"])
def test_open_logs_keep_true_rows_and_lose_dry_ones(rank, resumes):
    for name in ("w.csv", "a.log", "each.txt"):
        Path(name).write_text("true\n")
    if not resumes:
        restarted(rank)
    with open("w.csv", "w") as table, open("events", "wb") as events:
        handler = logging.FileHandler("a.log")
        events.write(b"header\n")
        Path("config").write_text("set-up")

        def log(row):
            csv.writer(table, lineterminator="\n").writerow([row])
            handler.emit(logging.makeLogRecord({"msg": row}))
            events.write(f"{row}\n".encode())
            with open("each.txt", "a") as file:
                print(row, file=file)

        rank.train()
        rank.rejoining = True
        rank.train()
        log("dry")
        os.mkdir("samples")
        with open("slow.pkl", "wb") as save:
            rank.rejoining = False
            log("the last dry step")
            rank.train()
            save.write(b"the end of a dry save")
        log("real")
        handler.close()
    assert contents() == {
        "w.csv": b"real\n" if resumes else b"true\nreal\n",
        "a.log": b"true\nreal\n",
        "each.txt": b"true\nreal\n",
        "events": b"header\nreal\n",
        "config": b"set-up",
        "samples": None,
    }


@pytest.mark.slow
def test_a_torn_checkpoint_is_hidden_and_a_failed_save_tears_none(rank):
    torch.save(torch.ones(99), "whole.pt")
    safetensors.torch.save_file({"x": torch.ones(99)}, "whole.safetensors")
    Path("whole.pkl").write_bytes(pickle.dumps([*range(99)]))
    whole = contents()
    with pytest.raises(TypeError, match="pickle"):
        torch.save((x for x in ()), "whole.pt")
    assert contents() == whole
    for name, data in whole.items():
        Path(name.replace("whole", "torn")).write_bytes(data[:-30])
    Path("empty.pt").touch()
    restarted(rank)
    with pytest.warns(RuntimeWarning, match="empty.pt is incomplete"):
        assert not os.path.exists("empty.pt")
    with pytest.warns(RuntimeWarning, match="torn"):
        assert set(os.listdir()) == whole.keys()


class Numbers(torch.utils.data.Dataset):
    def __init__(self):
        self.loads = torch.zeros(62, dtype=torch.int).share_memory_()

    def __len__(self):
        return 62

    def __getitem__(self, index):
        self.loads[index] += 1
        return index


@pytest.fixture
def behind(monkeypatch):
    module, state = torch.utils.data.dataloader, types.SimpleNamespace(now=False)
    for kind in (module._SingleProcessDataLoaderIter, module._MultiProcessingDataLoaderIter):
        for name in ("_reset", "_next_data"):
            monkeypatch.setattr(kind, name, getattr(kind, name))
    monkeypatch.setattr(_dry_batches, "_is_behind", lambda comm: state.now)
    monkeypatch.setattr(_dry_batches, "subscribe_to_backward", lambda subscriber: None)
    _dry_batches.install(None, is_in_source)
    return state


def backward():
    _dry_batches._count_pass(None)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
@pytest.mark.parametrize("workers", [{}, {"num_workers": 1, "persistent_workers": True}])
def test_dry_steps_load_few_batches_and_real_ones_get_their_own(behind, workers):
    def train(dry):
        torch.manual_seed(0)
        loader, batches = DataLoader(Numbers(), 4, shuffle=True, **workers), []
        behind.now = dry > 0
        for batch in itertools.chain(loader, loader):
            batches.append(batch.tolist())
            backward()
            behind.now = len(batches) < dry
        return batches, torch.rand(1), int(loader.dataset.loads.sum())

    (true, draw, loads), (found, same_draw, fewer) = train(0), train(28)
    assert found[28:] == true[28:]
    assert [*map(len, found)] == [*map(len, true)]
    assert (draw, loads) == (same_draw, 124)
    assert fewer <= 2 * 5 * 4 + 2 + 14  # the start of each epoch, a short batch, the real ones


@pytest.mark.parametrize("use", ["no training", "kept", "read ahead"])
def test_batches_that_may_outlive_a_dry_step_are_loaded(behind, use):
    behind.now = True
    batches, kept, seen = iter(DataLoader(Numbers())), [], []
    if use == "read ahead":
        seen = [int(next(batches)) for _ in range(3)]
    for batch in batches:
        seen.append(int(batch))
        kept += [batch] * (use == "kept")
        if use != "no training":
            backward()
    assert seen == [*range(62)]


class Decoder(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.head, self.calls = torch.nn.Linear(3, 5), 0

    def forward(self, batch, scale):
        self.calls += 1
        logits = self.head(batch["x"]) * scale
        cache = types.SimpleNamespace(keys=[logits[:, 1:]], owner=self)
        return {"flat": logits.flatten(0, 1), "loss": logits.sum(), "cache": cache}


def test_a_cached_forward_has_the_type_and_shapes_of_the_output_without_computing():
    model = Decoder()
    cached_forward, gradients = CachedForward(model), set()
    for step, (rows, length) in enumerate([(2, 7), (3, 4), (6, 9), (4, 2), (8, 11), (1, 6)] * 2):
        x = torch.ones(rows, length, 3, requires_grad=True)
        output = cached_forward(({"x": x},), {"scale": 1 / (1 + step)})
        assert output["flat"].shape == (rows * length, 5)
        assert output["cache"].keys[0].shape == (rows, length - 1, 5)
        assert output["cache"].owner is model
        (slope,) = torch.autograd.grad(output["loss"], x, create_graph=True)
        (output["loss"] + output["cache"].keys[0].sum() + slope.sum()).backward()
        if step >= 4:
            assert not model.head.weight.grad.any()
            gradients.add(model.head.weight.grad.add_(1))
        model.zero_grad()
    assert model.calls == 4
    assert len({gradient.data_ptr() for gradient in gradients}) == 1


@pytest.mark.slow
def test_every_collective_has_a_rule_while_its_root_is_lost():
    faults = "--missing", "self", "--fault", "crash:0,at=2.5,restart_after=2"
    options = "-n", 3, "--compute", "constant:1", "--strategy", "allreduce", *faults
    output = call(*DECTOOL, SCRIPTS / "lost_root.py", *options)
    assert re.findall(r"among (.*)", output) == (
        ["[0, 1, 2]"] * 2 + ["[1, 2]"] * 3 + ["[0, 1, 2]"] * 2
    )
    assert re.findall(r"dry (\d.*)", output) == ["1 ['']"] * 2 + ["2 ['a']"] * 2
    assert "dectool: metric" not in output
    first, *others = re.findall(r"set-up (.*)", output)
    assert others == [first] * 2
