"""Which run a command continues, and from which checkpoint; ``test_schedules`` adds the faults."""

from __future__ import annotations

import dataclasses
import errno
import hashlib
import json
import subprocess
import sys
from unittest import mock

import pytest
import torch

from dectool import optim
from dectool._io._run_directory import ResumeError, RunDirectory, RunRecord
from dectool._runtime._command import describe_call, describe_script
from dectool.errors import DataError
from dectool.optim._checkpoint import _elastic_run, _storage
from dectool.optim._checkpoint._manifest import ShardPosition
from dectool.optim._engine import _initial_options
from tests.elastic.commands import invoke


def save(directory, step, ranks, *, members=(0, 1), reason="interval", shards=None):
    """Write a step as some ranks would; "common" is equal on all."""
    path = directory.name_step(step, "ab")
    for rank in ranks:
        flat = _storage.flatten({"common": torch.ones(100), "own": torch.tensor([rank])})
        shard = shards and ShardPosition(rank // shards, rank % shards, shards)
        part = _elastic_run.Part(rank, 4, None, step, reason, members, shard)
        _elastic_run.publish_part(path, _elastic_run.write_part(path, flat, part, may_share=True))
        _elastic_run.prune(directory, members)
    return path


def choose(ranks, *directories):
    listings = [
        {
            name: dataclasses.asdict(manifest)
            for name, manifest in _elastic_run.read_steps(d).items()
        }
        for d in directories
    ]
    steps = _elastic_run.merge_steps(listings)
    name = _elastic_run.choose_step(steps, ranks)
    return name and steps[name].step


def test_a_site_stores_common_tensors_once_and_keeps_two_complete_steps(tmp_path):
    directory = RunDirectory(tmp_path)
    for step in (10, 20, 30):
        path = save(directory, step, [1, 0])
    assert _storage.read(path / "rank-0001.safetensors").tensors.keys() == {"common", "own"}
    assert _storage.read(path / "rank-0000.safetensors").tensors.keys() == {"own"}
    for step in (40, 50, 60):  # the disk of rank 1 is full
        save(directory, step, [0])
    assert [saved.step for saved in directory.list_steps()] == [60, 50, 30, 20]


def test_an_interrupted_step_yields_only_to_one_that_has_every_rank(tmp_path):
    first = RunDirectory(tmp_path / "a")
    second = RunDirectory(tmp_path / "b")
    save(first, 10, [0])
    save(second, 10, [1])
    save(first, 20, [0])
    assert choose([0, 1], first, second) == 10
    assert choose([0, 1], first) == 20
    save(first, 25, [0], members=[0], reason="stop")
    assert choose([0, 1], first, second) == 25


def test_shards_count_only_as_a_whole_worker(tmp_path):
    directory = RunDirectory(tmp_path)
    save(directory, 10, [0, 3], reason="stop", shards=2)
    assert choose(range(4), directory) is None
    assert directory.find_newest() is None
    save(directory, 10, [2], reason="stop", shards=2)
    assert _elastic_run.read_steps(directory)["step-10-ab"].saved_ranks == [2, 3]


def test_a_name_ignores_the_path_and_the_code_but_a_resume_does_not(tmp_path):
    def describe(folder, text, *arguments):
        (tmp_path / folder).mkdir(exist_ok=True)
        (tmp_path / folder / "train.py").write_bytes(text)
        return describe_script(tmp_path / folder / "train.py", arguments, strategy="awc", seed=0)

    command = describe("here", b"pass\n", "--lr", "1")
    assert command.name == "train-6592780a"  # a later version must find the same directory
    directory = RunDirectory(tmp_path / command.name)
    directory.write_record(RunRecord("a", [], 4, command.settings, command.hash_code(["train.py"])))
    save(directory, 1230, [0, 1])
    directory.check_command(describe("moved", b"pass\r\n", "--lr", "1"), 4)
    edited = describe("here", b"pass  # a comment\n", "--lr", "1")
    assert edited.name == command.name
    with pytest.raises(ResumeError, match=r"at step 1,230 with 4 workers and another train\.py\."):
        directory.check_command(edited, 3)
    other = describe("moved", b"pass\n", "--lr", "2")
    assert other.name != command.name
    with pytest.raises(ResumeError, match="with arguments --lr 1"):
        directory.check_command(other, 4)


def test_the_name_of_a_function_has_its_arguments_and_closure():
    def name(lr, *arguments):
        return describe_call(lambda comm, *_: lr, arguments, 0).name

    assert name(1, optim.DiLoCo(5), torch.ones(2)) == name(1, optim.DiLoCo(5), torch.ones(2))
    calls = [(1,), (2,), (1, optim.DiLoCo(5)), (1, optim.DiLoCo(6)), (1, torch.ones(2))]
    assert len({name(*call) for call in [*calls, (1, torch.zeros(2))]}) == 6


def test_a_rank_has_one_process_and_sites_may_share_the_directory(tmp_path):
    directory = RunDirectory(tmp_path)
    assert directory.lock(1)
    probe = (
        "import fcntl, sys; file = open(sys.argv[1], 'w'); flags = fcntl.LOCK_EX | fcntl.LOCK_NB; "
        "fcntl.lockf(file, flags, 1, 0); print('got 0', flush=True); fcntl.lockf(file, flags, 1, 1)"
    )
    other = subprocess.run(
        [sys.executable, "-Sc", probe, tmp_path / "lock"], capture_output=True, check=False
    )
    directory.unlock()
    assert (other.stdout, other.returncode) == (b"got 0\n", 1)


def test_a_new_learning_rate_scales_the_restored_schedule():
    def create(lr, momentum):
        sgd = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=lr, momentum=momentum)
        return sgd, torch.optim.lr_scheduler.LambdaLR(sgd, lambda step: 0.5**step)

    old, old_scheduler = create(1.0, 0.9)
    old.step()
    old_scheduler.step()
    new, scheduler = create(0.25, 0.8)
    new.load_state_dict(old.state_dict())
    scheduler.load_state_dict(old_scheduler.state_dict())
    _initial_options.apply_changes(new, _initial_options.read(old), [scheduler])
    assert (new.param_groups[0]["lr"], new.param_groups[0]["momentum"]) == (0.125, 0.8)
    new.step()
    scheduler.step()
    assert scheduler.get_last_lr() == [0.0625]


def test_a_later_format_is_refused(tmp_path):
    (tmp_path / "run.json").write_text(json.dumps({"format": 3}))
    with pytest.raises(DataError, match="upgrade dectool"):
        RunDirectory(tmp_path).read_record()


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ("--name a", "need --backend elastic"),
        ("--backend elastic --resume --restart", "pass only one"),
        ("--backend elastic --name a/b", "must be the name of one directory"),
    ],
)
def test_options_that_do_not_fit(options, text):
    code, output = invoke(f"run train.py {options}")
    assert code == 2
    assert text in output


def write_large_part(directory):
    flat = _storage.flatten({"x": torch.ones(_elastic_run._LARGE_BYTES, dtype=torch.uint8)})
    part = _elastic_run.Part(0, 1, None, 1, "stop", [0])
    return _elastic_run.write_part(directory, flat, part, may_share=False)


@pytest.mark.parametrize("is_exiting", [False, True])
def test_a_large_file_has_its_checksum(tmp_path, is_exiting):
    with mock.patch("concurrent.futures.thread._shutdown", is_exiting):
        part = write_large_part(tmp_path)
    (file,) = tmp_path.glob("*.safetensors")
    assert part.checksum == hashlib.sha256(file.read_bytes()).hexdigest()


def test_a_large_file_is_dropped_if_its_first_flush_fails(tmp_path):
    # Linux reports a failed write to only one fsync.
    failure = mock.patch("os.fsync", side_effect=[OSError(errno.EIO, "I/O error"), None])
    with failure, pytest.raises(OSError, match="I/O error"):
        write_large_part(tmp_path)
    assert not [*tmp_path.glob("*.safetensors")]
