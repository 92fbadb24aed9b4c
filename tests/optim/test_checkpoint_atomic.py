"""An interrupted save leaves the previous checkpoint or the new one, on all ranks."""

import builtins
import errno
import io
import itertools
import os
import shutil
import warnings
from pathlib import Path

import greenlet
import pytest
import safetensors.torch
import torch

import dectool
from dectool import optim, sim
from dectool.errors import DataError

OPERATIONS = [
    *(
        (os, name)
        for name in [
            "mkdir",
            "open",
            "chmod",
            "fsync",
            "replace",
            "unlink",
            "rmdir",
            "listdir",
            "scandir",
        ]
    ),
    (builtins, "open"),
    (io, "open"),
    (safetensors.torch, "save_file"),
]
LAYOUTS = {"shared": "aa", "per rank": "ab"}
"""The directory of each rank."""


class Killed(BaseException):
    pass


def build(comm, version):
    """Return a model whose weight encodes version and rank, and its frozen bias the version."""
    model = torch.nn.Linear(1, 1)
    torch.nn.init.constant_(model.weight, 10 * version + comm.rank)
    torch.nn.init.constant_(model.bias.requires_grad_(False), version)
    sgd = torch.optim.SGD([model.weight], lr=0.1)
    return model, optim.DistributedOptimizer(sgd, comm, optim.ATC(), model=model, broadcast=False)


def save(root, layout, version, **options):
    def program(comm):
        optimizer = build(comm, version)[1]
        comm.elapse(100.0 - comm.now())
        optim.save(root / layout[comm.rank], optimizer, version=version)

    return dectool.run(program, len(layout), **options)


def load(root, layout):
    def program(comm):
        model, optimizer = build(comm, 0)
        assert optim.has_checkpoint(root / layout[comm.rank], comm)
        version = optim.load(root / layout[comm.rank], optimizer)["version"]
        return version, model.weight.item(), model.bias.item()

    return dectool.run(program, len(layout)).values


def whole_version(root, layout):
    loaded = load(root, layout)
    version = loaded[0][0]
    assert loaded == [(version, 10 * version + rank, version) for rank in range(len(layout))]
    return version


def interrupted_save(root, layout, version, rank, index, error):
    """Fail a rank's file operations from the index-th on; return the one that failed first.

    A killed rank falls silent, and the others continue for as long as they can.
    """
    victim, calls = [], []

    def failing(function):
        def call(*args, **kwargs):
            if greenlet.getcurrent() in victim:
                calls.append(function.__name__)
                if len(calls) > index:
                    if function.__name__ == "save_file":
                        victim.pop()
                        Path(args[1]).write_bytes(b"torn")
                        victim.append(greenlet.getcurrent())
                    raise error(errno.ENOSPC, "No space left on device")
            return function(*args, **kwargs)

        return call

    def program(comm):
        optimizer = build(comm, version)[1]
        if comm.rank == rank:
            victim.append(greenlet.getcurrent())
        try:
            optim.save(root / layout[comm.rank], optimizer, version=version)
        except (Killed, OSError) as raised:
            return raised.args[0]
        finally:
            if comm.rank == rank:
                victim.clear()

    with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*complete, but old files remain")
        for module, name in OPERATIONS:
            patch.setattr(module, name, failing(getattr(module, name)))
        try:
            assert set(dectool.run(program, len(layout)).values) in ({None}, {errno.ENOSPC})
        except dectool.errors.DeadlockError:
            assert error is Killed
    return calls[index] if len(calls) > index else None


@pytest.fixture(autouse=True)
def no_disk_flushes(monkeypatch):
    def fsync(descriptor):
        pass

    monkeypatch.setattr(os, "fsync", fsync)


@pytest.mark.slow
@pytest.mark.sample
@pytest.mark.parametrize("error", [Killed, OSError])
@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_a_save_interrupted_at_any_file_operation_loads_whole(tmp_path, layout, error):
    save(tmp_path / "first", layout, 1)
    for rank in range(len(layout)):
        versions, operations = [], set()
        for index in itertools.count():
            root = shutil.copytree(tmp_path / "first", tmp_path / f"{rank}-{index}")
            if not (operation := interrupted_save(root, layout, 2, rank, index, error)):
                break
            operations.add(operation)
            versions.append(whole_version(root, layout))
        assert versions == sorted(versions)
        assert set(versions) == {1, 2}
        assert operations >= {"mkdir", "save_file", "fsync", "replace", "rmdir"}


@pytest.mark.slow
def test_repeated_interruptions_lose_nothing_and_the_next_save_cleans_up(tmp_path):
    save(tmp_path, "ab", 1)
    (tmp_path / "a/notes.txt").touch()
    last = 1
    for version in range(2, 26):
        interrupted_save(tmp_path, "ab", version, version % 2, 17 * version % 53, Killed)
        previous, last = last, whole_version(tmp_path, "ab")
        assert last in (previous, version)
    save(tmp_path, "ab", 0)
    assert whole_version(tmp_path, "ab") == 0
    names = sorted(path.stem.split("-")[0] for path in (tmp_path / "a").iterdir())
    assert names == ["checkpoint", "frozen", "notes", "rank"]


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["rank-0001*", "frozen*"])
@pytest.mark.parametrize("damage", ["mixed", "missing", "truncated", "bit flip"])
def test_a_damaged_file_is_detected(tmp_path, pattern, damage):
    save(tmp_path, "aa", 1)
    save(tmp_path, "bb", 2)
    old, file = sorted(tmp_path.glob(f"*/{pattern}"))
    data = file.read_bytes()
    flipped = data[:-1] + bytes([data[-1] ^ 1])
    file.write_bytes({"mixed": old.read_bytes(), "bit flip": flipped}.get(damage, data[:-1]))
    if damage == "missing":
        file.unlink()
    with pytest.raises(DataError, match=f"{file.name} is missing, corrupt or from another save"):
        load(tmp_path, "bb")
    save(tmp_path, "bb", 2)
    assert whole_version(tmp_path, "bb") == 2


def test_ranks_fetch_their_files_from_other_nodes(tmp_path):
    save(tmp_path, "aab", 1)
    assert whole_version(tmp_path, "bca") == 1
    assert load(tmp_path, "ab") == [(1, 11, 1)] * 2
    assert load(tmp_path, "cabd") == [(1, 11, 1)] * 4


def test_an_interrupted_first_save_is_no_checkpoint(tmp_path):
    interrupted_save(tmp_path, "aa", 1, 1, 3, Killed)
    assert (tmp_path / "a").exists()
    found = dectool.run(lambda comm: optim.has_checkpoint(tmp_path / "a", comm), 2)
    assert found.values == [False, False]


@pytest.mark.slow
def test_survivors_finish_a_save_whenever_a_rank_crashes(tmp_path):
    network = sim.AlphaBeta(latency=1.0, bandwidth=1e9)
    end = save(tmp_path, "aaa", 1, network=network).time
    first_weights = set()
    for at in range(99, int(end) + 4, 3):
        faults = [sim.Crash(rank=0, at=at + 0.5), sim.MessageLoss(0.3)]
        save(tmp_path, "aaa", at, network=network, faults=faults, missing="self")
        first, *survivors = load(tmp_path, "aaa")
        assert survivors == [(at, 10 * at + rank, at) for rank in (1, 2)]
        first_weights.add(first[1] - 10 * at)
    assert first_weights == {1.5, 0.0}  # the survivors' mean, or its own if it crashed afterwards
