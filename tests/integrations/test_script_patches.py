"""The table of patches lists everything that changes in the process of a script."""

import sys

import pytest

from tests.integrations.launch import call

FIND_UNLISTED = """
import multiprocessing.spawn, shutil, timeit
import safetensors.torch, torch._dynamo, torch.distributed.fsdp, torch.utils.cpp_extension
from dectool import optim
from dectool._training.replay import _file_routes
from dectool.integrations.script.clock import _clock
from dectool.integrations.script import _rank
from dectool.integrations.script import _sharding
from dectool.integrations.script import _state
from dectool.integrations.script import _training
from tests.patches import Snapshot, _patches, _script_patches, find_rows, list_rows

def find_unlisted():
    changes, rows = snapshot.take_changes(), list_rows(_patches, _script_patches)
    listed = {path for path, (owner, name, _) in changes.items() if find_rows(rows, owner, name)}
    assert listed
    originals = {id(changes[path][2]) for path in listed} - {id(None)}  # some have other names too
    return [path for path in changes.keys() - listed if id(changes[path][2]) not in originals]

snapshot = Snapshot("torch", "safetensors", "builtins", "datetime", "os", "shutil", "time")
_rank.prepare(_state.Options("", cuda_is_cpu=True, curve=True, zeros=_clock.read_zeros()))
_file_routes.install()
unlisted = find_unlisted()
_training.replace_ddp()  # from here on, DDP's path leads to another class
_sharding.install()
print("unlisted:", *sorted(unlisted + find_unlisted()))
"""

BY_PUBLIC_CALLS = [
    "torch._dynamo.eval_frame._stance",  # set_stance
    "torch.distributed.distributed_c10d.Backend.DECTOOL",  # register_backend
]


@pytest.mark.slow
def test_every_change_has_a_row():
    output = call(sys.executable, "-c", FIND_UNLISTED)
    assert output.partition("unlisted:")[2].splitlines()[0].split() == BY_PUBLIC_CALLS


@pytest.mark.slow
def test_every_target_exists():
    assert "missing: []" in call(sys.executable, "-m", "tests.patches")
