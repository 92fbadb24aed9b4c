"""An array on a GPU in a user's module is compared by a sample, and is never sent."""

from __future__ import annotations

import importlib
import sys

import numpy as np
import pytest

import dectool
from dectool._user_code._variables import digest_roots
from dectool._user_code.hashing._digest import Digest
from dectool.backends._jobs._changed_variables import Imports
from dectool.errors import ArgumentTypeError
from tests.clusters import import_module
from tests.cuda.conftest import RANKS

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


@pytest.fixture(scope="module")
def own_rank(stub_env):
    """Unlike the shared ranks, it may open a second GPU, and has no modules of other tests."""
    with dectool.Cluster(1, env=stub_env | RANKS) as cluster:
        cluster.run(import_module, args=["tests.cuda.stub.kernels"])
        yield cluster


def check_hashes(comm, library):
    module = importlib.import_module(library)

    def create(values, gpu=0):
        if library == "torch":
            return module.tensor(values, device=f"cuda:{gpu}")
        with module.cuda.Device(gpu):
            return module.asarray(values)

    def digest(array):
        found = Digest({"weights": array}, ())
        assert [*map(id, found.local)] == [id(array)]
        assert not found.has_arrays
        return found.text

    ones = np.ones((20, 50))  # a sample of more would need one of CuPy's kernels
    edited = ones.copy()
    edited[7, 3] = 2
    assert digest(create(ones)) == digest(create(ones, gpu=1))
    others = [ones, edited, ones.reshape(50, 20), ones.astype(np.float32), ones[:0]]
    assert len({digest(create(values)) for values in others}) == len(others)


def test_the_hash_of_a_tensor_has_its_values_but_not_its_gpu(own_rank):
    own_rank.run(check_hashes, args=["torch"])


def test_so_has_that_of_a_cupy_array(cupy_gpus):
    cupy_gpus.run(check_hashes, 1, args=["cupy"])


def check_changes(comm, folder):
    """Be the script, with a rank and a new process that have the module as it was imported."""
    sys.path.append(folder)
    module = importlib.import_module("on_gpu_here")
    roots = {("on_gpu_here", name) for name in ("__name__", "LR", "W")}
    imported = digest_roots(roots, ["on_gpu_here"], set())
    hashes = {place: text for place, text in imported.items() if place[0] == "on_gpu_here"}

    def find_changes():
        imports = Imports(lambda call: (hashes, set()))
        return imports.find_changes(lambda: module.LR * module.W, lambda call: [hashes], 1).values

    module.LR = 2
    assert find_changes() == {("on_gpu_here", "LR"): 2}
    module.W *= 2
    with pytest.raises(ArgumentTypeError, match=r"on_gpu_here\.W was changed.*Tensor"):
        find_changes()
    del sys.modules["on_gpu_here"]


def test_a_tensor_stays_unless_the_script_has_changed_it(own_rank, tmp_path):
    text = "import torch\nLR = 1\nW = torch.ones(5000, device='cuda')"
    (tmp_path / "on_gpu_here.py").write_text(text)
    own_rank.run(check_changes, args=[str(tmp_path)])
