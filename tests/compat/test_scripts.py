"""Scripts with the old imports, launched as users do."""

import ast
import re
import sys
from pathlib import Path

import pytest

from dectool import compat
from dectool.errors import ArgumentError
from dectool.integrations.script._source import library
from tests.integrations.launch import DECTOOL, call, written

EXAMPLES = Path(__file__).parents[2] / "examples" / "compat"


@pytest.mark.parametrize(
    ("source", "given", "found"),
    [
        ("import bluefog.torch as bf", "bluefog", "bluefog"),
        ("import bluefog.torch as bf", None, None),
        ("import dectool.compat.bluefog.torch as bf", None, "bluefog"),
        ("from dectool.compat import bagua", None, "bagua"),
        ("import dectool.compat.bluefog.common\ndef program(comm): ...", None, None),
    ],
)
def test_a_script_names_its_library(source, given, found):
    assert library(ast.parse(source), given) == found


def test_unknown_libraries_are_refused():
    with pytest.raises(ArgumentError, match="--compat horovod"):
        library(ast.parse(""), "horovod")
    with pytest.raises(ArgumentError, match="'horovod'"):
        compat.install("horovod")


@pytest.mark.slow
@pytest.mark.processes
def test_install_provides_the_old_names_under_plain_python(tmp_path):
    script = """
        import dectool.compat, networkx as nx, pytest, torch
        for name in dectool.compat.LIBRARIES:
            dectool.compat.install(name)
        import bagua.torch_api as bagua, bluefog.torch as bf
        from bagua.torch_api.algorithms.q_adam import QAdamOptimizer
        from bluefog.common.topology_util import RingGraph
        assert bf is dectool.compat.bluefog.torch and RingGraph is bf.RingGraph
        assert nx.to_numpy_matrix(RingGraph(2))[0].shape == (1, 2)
        with pytest.raises(NotImplementedError, match="deepspeed"):
            import bagua.torch_api.model_parallel.moe
        with pytest.raises(ModuleNotFoundError, match="bluefog.nothing"):
            import bluefog.nothing
        bf.init()
        bagua.init_process_group()
        print("sizes", bf.size(), torch.distributed.get_world_size())
    """
    assert "sizes 1 1" in call(sys.executable, written(tmp_path, script))


@pytest.mark.slow
@pytest.mark.processes
def test_consensus_and_push_sum_on_processes():
    options = ("-n", 3, "--compat", "bluefog", "--backend", "mpi")
    printed = call(*DECTOOL, EXAMPLES / "bluefog_consensus.py", *options)
    errors = [float(error) for error in re.findall(r"error (\S+)", printed)]
    assert len(errors) == 3
    assert max(errors) < 1e-8


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("name", compat.LIBRARIES)
def test_mnist_in_the_simulator(name):
    options = ("-n", 2, "--compat", name, "--ranks-per-node", 1, "--", "--epochs", 1)
    printed = call(*DECTOOL, EXAMPLES / f"{name}_mnist.py", *options)
    assert float(re.search(r"accuracy (\S+)%", printed)[1]) > 80
    # 63 steps of 101,770 parameters on 2 ranks: in full precision, or in 8 bits between two nodes.
    sent = float(re.search(r"sent +(\S+) MB", printed)[1])
    assert sent == pytest.approx(63 * 2 * 0.10177 * {"bluefog": 4, "bagua": 1}[name], rel=0.05)
