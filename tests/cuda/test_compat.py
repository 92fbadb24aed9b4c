"""BlueFog's and BAGUA's operations and optimizers give the same results on GPUs as on CPUs."""

from __future__ import annotations

import inspect
import re
import subprocess
from pathlib import Path

import pytest

from dectool.compat.bluefog.common import topology_util
from dectool.compat.bluefog.torch import _basics
from tests.cuda import compat_cases
from tests.cuda.checks import checked
from tests.cuda.compat_cases import BAGUA, BLUEFOG, bagua, bf
from tests.cuda.conftest import RANKS
from tests.integrations.launch import DECTOOL, ENV

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]

LAYERS = {"bluefog": BLUEFOG, "bagua": BAGUA}


def list_used(alias):
    """Return the attributes of a module that the cases spell out."""
    source = inspect.getsource(compat_cases)
    return set(re.findall(rf"\b{alias}\.(?:contrib\.|data_parallel\.)?(\w+)", source))


def test_the_cases_cover_bluefog():
    without_tensors = {
        *vars(_basics),
        *vars(topology_util),
        "InferDestinationFromSourceRanks",
        "InferSourceFromDestinationRanks",
        "get_current_created_window_names",
    }
    assert set(bf.__all__) - without_tensors - list_used("bf") - BLUEFOG.keys() == set()


def test_the_cases_cover_bagua():
    public = {*bagua.__all__, *bagua.contrib.__all__, *bagua.data_parallel.__all__}
    for name, algorithm in bagua.algorithms.GlobalAlgorithmRegistry.items():
        if algorithm.__module__.startswith("dectool."):
            public.add(name)
    without_tensors = {
        *vars(bagua.env),
        "CommMember",
        "LoadBalancingDistributedBatchSampler",
        "LoadBalancingDistributedSampler",
        "init_process_group",
        "is_fused_optimizer",
        "new_group",
    }
    used = list_used("bagua") | {"BaguaModule", "BaguaTensor"}  # as methods of PyTorch's classes
    # On GPUs this is PyTorch's own layer, whose operators have no CPU kernels for the stub to call.
    assert public - without_tensors - used - BAGUA.keys() == {"SyncBatchNorm"}


def run(gpus, layer, **how):
    gpus.run(checked, args=(compat_cases.compare, LAYERS[layer]), timeout=120, **how)


@pytest.mark.parametrize("n", [2, 4])
@pytest.mark.parametrize("layer", LAYERS)
def test_a_program_on_two_nodes(gpus, layer, n):
    run(gpus, layer, n=n, ranks_per_node=n // 2)


@pytest.mark.parametrize("n", [2, 4])
@pytest.mark.parametrize("layer", LAYERS)
def test_a_program_with_cupy(cupy_gpus, layer, n):
    run(cupy_gpus, layer, n=n, ranks_per_node=n // 2)


def test_a_script_over_the_collectives_of_nccl(stub_env):
    script = Path(__file__).parent / "scripts" / "compat.py"
    command = [*DECTOOL, script, "-n", "2", "--backend", "mpi", "--compat", "bagua"]
    env = ENV | stub_env | RANKS | {"BLUEFOG_NODES_PER_MACHINE": "1", "DECTOOL_DETERMINISTIC": "0"}
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=470)
    assert (done.returncode, done.stdout.count("all equal")) == (0, 2), done.stdout + done.stderr
