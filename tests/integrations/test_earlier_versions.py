"""What a restarted script overwrites stays beside the new file."""

import errno
import glob
import os
import shutil
import time
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch

from dectool._training.replay._earlier_versions import EarlierVersions, is_version, versions
from dectool.errors import DataError
from tests.integrations.launch import DECTOOL, call, written
from tests.integrations.test_replay import contents, rank as rank


def restart(rank):
    versions.__init__()
    rank.restarted_at = time.time()


def read_versions():
    return [data for name, data in sorted(contents().items()) if ".earlier-" in name and data]


def write(number, name="best/model.pt"):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(str(number))


def write_draft(number):
    write(number, "draft")
    return "draft", "best/model.pt"


WRITERS = {
    "open": write,
    "torch": lambda k: torch.save(k, "best/model.pt"),
    "safetensors": lambda k: safetensors.torch.save_file({"x": torch.ones(k)}, "best/model.pt"),
    "replace": lambda k: os.replace(*write_draft(k)),
    "move": lambda k: shutil.move(*write_draft(k)),
    "copy": lambda k: shutil.copy2(*write_draft(k)),
    "unlink": lambda k: (os.unlink("best/model.pt"), write(k)),
    "rmtree": lambda k: (shutil.rmtree("best/"), write(k)),
    "rmdir": lambda k: (os.unlink("best/model.pt"), os.rmdir("best"), write(k)),
    "swap": lambda k: (os.rename("best", "old"), write(k), shutil.rmtree("old")),
}


@pytest.mark.slow
@pytest.mark.sample(4)
@pytest.mark.parametrize("how", WRITERS)
def test_only_the_first_overwrite_keeps_a_version(rank, caplog, how):
    write(0)
    write(1)
    restart(rank)
    for number in (2, 3):
        WRITERS[how](number)
        rank.train()
    assert read_versions() == [b"1"]
    assert Path("best/model.pt").read_bytes() != b"1"
    (message,) = caplog.messages
    assert Path(min(filter(is_version, contents()))).name in message
    assert "register" in message
    assert glob.glob("best*/*") == ["best/model.pt"]
    assert os.listdir("best") == ["model.pt"]


@pytest.mark.slow
def test_the_oldest_and_the_two_newest_versions_stay(rank, caplog):
    write(0)
    os.chmod("best/model.pt", 0o600)
    for number in range(1, 6):
        restart(rank)
        write(number)
    assert read_versions() == [b"0", b"3", b"4"]
    assert sum(message.startswith("removed") for message in caplog.messages) == 2
    assert os.stat("best/model.pt").st_mode & 0o777 == 0o600


@pytest.mark.slow
def test_changes_that_keep_no_version(rank):
    longest = "x" * 255
    for name in ("log", "step-1.pt", "last.pt", longest):
        write(1, name)
    restart(rank)
    with open("log", "a") as log:
        log.write("2")
    os.unlink("step-1.pt")
    with pytest.raises(FileNotFoundError):
        os.replace("missing", "last.pt")
    with pytest.raises(NotADirectoryError):
        os.rmdir("last.pt")
    with pytest.raises(DataError, match="earlier version cannot be kept"):
        write(2, longest)
    rank.train()
    assert contents() == {"log": b"12", "last.pt": b"1", longest: b"1"}


def test_a_checkpoint_in_a_read_only_parent_keeps_its_version_inside(tmp_path, monkeypatch):
    write(1, tmp_path / "manifest")
    monkeypatch.setattr(os, "access", lambda path, mode: False)
    EarlierVersions().keep_files(str(tmp_path), ["manifest"], time.time() + 1)
    assert [path.read_text() for path in tmp_path.glob("*.earlier-*/manifest")] == ["1"]


def test_a_checkpoint_whose_version_cannot_be_kept_is_refused_each_time(tmp_path):
    folder = tmp_path / ("x" * 255)
    write(1, folder / "manifest")
    kept = EarlierVersions()
    for _ in range(2):
        with pytest.raises(DataError, match="earlier version cannot be kept"):
            kept.keep_files(str(folder), ["manifest"], time.time() + 1)


@pytest.mark.slow
def test_versions_give_way_to_a_save_and_the_oldest_goes_last(rank, monkeypatch, caplog):
    write(1)
    os.utime("best/model.pt", (1, 1))
    write(2, "last.pt")
    restart(rank)
    write(3)
    original = os.write

    def write_within_quota(descriptor, data):
        if len(read_versions()) > 1 or len(data) > 1:
            raise OSError(errno.EDQUOT, "full")
        return original(descriptor, data)

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", write_within_quota)
        write(4, "last.pt")
        assert (read_versions(), contents()["last.pt"]) == ([b"1"], b"4")
        with pytest.raises(OSError, match="full"):
            write(55, "last.pt")
    assert caplog.text.count("a save needs its space") == 2


@pytest.mark.slow
@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_the_errors_of_native_writers_for_a_full_disk_remove_versions(rank):
    write(0)
    for name in ("full.npy", f".last.pt.partial-{os.environ.get('RANK', 0)}"):
        os.symlink("/dev/full", name)
    for save in (
        lambda: torch.save(torch.ones(9999), "last.pt"),
        lambda: np.save("full.npy", np.ones(9999)),
        lambda: shutil.copyfile("best/model.pt", "full.npy"),
    ):
        restart(rank)
        write(1)
        with pytest.raises(TypeError):
            torch.save((x for x in ()), "other.pt")
        assert read_versions()
        with pytest.raises((OSError, RuntimeError)):
            save()
        assert not read_versions()


SCRIPT = """
    import os, signal, sys, torch, dectool
    folder, loop, ending = sys.argv[1:]
    torch.distributed.init_process_group("gloo")
    comm = dectool.init()
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    net = torch.nn.parallel.DistributedDataParallel(model)
    sgd = torch.optim.SGD(model.parameters(), lr=1.0)
    if comm.rank == 0:
        torch.save(0.0, f"{folder}/early.pt")
    for step in comm.steps(12) if loop == "steps" else range(12):
        (-net(torch.ones(1))).sum().backward()
        sgd.step()
        sgd.zero_grad()
        if step in (1, 10, 11):
            dectool.optim.save(f"{folder}/best", net.optimizers[0])
            if comm.rank == 0:
                torch.save(model.weight.item(), f"{folder}/best.pt")
                torch.save(model.weight.item(), f"{folder}/early.pt")
        if step == 3 and ending == "stop" and not os.path.exists(f"{folder}/stopped"):
            open(f"{folder}/stopped", "w").close()
            os.kill(os.getpid(), signal.SIGTERM)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "loop"),
    [
        ("stop", "range"),
        ("stop", "steps"),
        ("crash", "range"),
        ("crash", "steps"),
    ],
)
def test_a_restarted_script_keeps_its_best_model(tmp_path, monkeypatch, ending, loop):
    monkeypatch.chdir(tmp_path)
    command = [*DECTOOL, written(tmp_path, SCRIPT), "--strategy", "allreduce"]
    arguments = "--", tmp_path, loop, ending
    if ending == "stop":
        command += ["-n", 1, "--backend", "elastic"]
        call(*command, *arguments, succeeds=False)
    else:
        command += ["-n", 2, "--compute", "constant:1", "--missing", "self"]
        command += ["--fault", "crash:0,at=3.5,restart_after=2"]
    output = call(*command, *arguments)
    directory, *files = sorted(tmp_path.glob("*.earlier-*"))
    assert [torch.load(file) for file in files] == [2, 2]
    assert safetensors.torch.load_file(directory / "rank-0000.safetensors")["model.weight"] == 2
    assert (directory / "checkpoint.json").exists()
    assert all(path.name in output for path in [directory, *files])
    assert torch.load("best.pt") == 12
