"""Scripts on the stub's GPUs: under torchrun and ``dectool run``, on one node and on two."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from dectool.testing.strategies import builtin_cases
from tests.integrations.launch import DECTOOL, ENV
from tests.optim.test_checkpoint import ASYNCHRONOUS

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]

SCRIPTS = Path(__file__).parent / "scripts"


def find_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def launch(stub_env, folder, *commands):
    """Run one command per node; return the ranks' reports, none with a race or a foreign GPU."""
    env = ENV | stub_env | {"GLOO_SOCKET_IFNAME": "lo", "DECTOOL_TOKEN": "a token for this test"}
    with (folder / "log").open("w+") as log:
        nodes = [
            subprocess.Popen(
                [*map(str, command), folder],
                env=env | {"CUDA_STUB_NODE": str(node)},
                cwd=folder,
                stdout=log,
                stderr=log,
            )
            for node, command in enumerate(commands)
        ]
        try:
            statuses = [one.wait() for one in nodes]
        finally:
            for one in nodes:
                one.terminate()
    output = (folder / "log").read_text()
    assert not any(statuses), output
    assert "RACE" not in output
    reports = [json.loads(path.read_text()) for path in sorted(folder.glob("*.json"))]
    assert [one["contexts"] for one in reports] == [[0], [1]] * len(commands), output
    assert not any(one["skipped_kernels"] for one in reports)
    return reports


def test_all_strategies_and_fsdp2_on_two_nodes(stub_env, tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", "--nproc-per-node=2"]
    torchrun += ["--master-addr=127.0.0.1", f"--master-port={find_port()}"]
    nodes = [[*torchrun, f"--node-rank={k}", SCRIPTS / "two_nodes.py"] for k in range(2)]
    # Without a quorum, DecoupledDiLoCo does not depend on timing, as the others do.
    unrepeatable = {f"DDP {one.name}" for one in ASYNCHRONOUS if one.name != "DecoupledDiLoCo"}
    on_shards = [case for case in builtin_cases().values() if case.strategy.traits.shards]
    for report in launch(stub_env, tmp_path, *nodes):
        assert report["nodes"] == 2
        assert len(report["scenarios"]) == 1 + len(builtin_cases()) + len(on_shards)
        for name, (races, nccl_calls, distance) in report["scenarios"].items():
            assert (name, races) == (name, 0)
            assert nccl_calls > 0, name
            assert distance < 1e-6 or name in unrepeatable, name


@pytest.mark.parametrize("backend", ["mpi", "elastic"])
def test_a_script_without_set_device(stub_env, tmp_path, backend):
    options = ["-n", 2, "--backend", backend, "--strategy", "localsgd:every=8"]
    reports = launch(stub_env, tmp_path, [*DECTOOL, SCRIPTS / "no_set_device.py", *options, "--"])
    assert [one["weight"] for one in reports] == [-8 * (1 + 2) / 2] * 2
    for waits in (one["waits by step"] for one in reports):
        assert waits[6] == waits[1]  # local steps do not wait for the GPU


def test_a_scripts_own_update_stays_within_the_worker_over_nccl(stub_env):
    options = ["-n", "2", "--backend", "mpi", "--strategy", "localsgd:every=4"]
    command = [*DECTOOL, SCRIPTS / "reduces_itself.py", *options]
    env = ENV | stub_env | {"GLOO_SOCKET_IFNAME": "lo"}
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=470)
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert "RACE" not in output
    assert "rank 1: [(1.0, 1.0), (1.5, 1.5), (1.75, 1.75), (0.9375, 0.9375)]" in output
    assert "kept within a worker" in output


def test_a_rank_in_nccl_learns_that_another_has_ended_before_its_round(stub_env):
    options = ["-n", "2", "--backend", "mpi", "--strategy", "localsgd:every=4"]
    command = [*DECTOOL, SCRIPTS / "skips_a_step.py", *options]
    env = ENV | stub_env | {"GLOO_SOCKET_IFNAME": "lo"}
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=470)
    assert done.returncode != 0
    assert "rank 1 has ended the script before a round of LocalSGD" in done.stderr, done.stderr
    assert "rank 1 has taken 11 optimizer steps and rank 0 has taken 12" in done.stderr


@pytest.mark.sample(1)
@pytest.mark.parametrize("strategy", ["allreduce", "diloco:every=3"])
def test_generated_fsdp2_programs(stub_env, tmp_path, strategy):
    options = ["-n", "4", "--ranks-per-worker", "2", "--backend", "mpi", "--strategy", strategy]
    command = [*DECTOOL, SCRIPTS / "generated_fsdp2.py", *options, "--", tmp_path]
    done = subprocess.run(command, env=ENV | stub_env, capture_output=True, text=True, timeout=470)
    assert ": 2 equal" in done.stdout, done.stdout + done.stderr
    reports = [json.loads(path.read_text()) for path in tmp_path.glob("*.json")]
    assert [(one["races"], one["skipped_kernels"]) for one in reports] == [(0, 0)] * 4


def test_a_sharded_worker_rejoins_and_keeps_its_collectives_on_the_gpus(stub_env, tmp_path):
    run = [*DECTOOL, SCRIPTS / "sharded_rejoin.py", "-n", 4, "--ranks-per-node", 2]
    run += ["--join", f"127.0.0.1:{find_port()}", "--strategy", "diloco:every=4"]
    reports = launch(stub_env, tmp_path, *([*run, "--slots", one, "--"] for one in ("0-1", "2-3")))
    assert len({one["weight"] for one in reports}) == 1
    for one in reports:  # in a local step, FSDP2 gathers twice and scatters once
        assert one["local step"] == {"nccl_calls": 3, "waits": 0}


def test_a_node_rejoins_without_gpu_memory_of_its_peer(stub_env, tmp_path):
    run = [*DECTOOL, SCRIPTS / "rejoin.py", "-n", 4, "--ranks-per-node", 2]
    run += ["--join", f"127.0.0.1:{find_port()}"]
    reports = launch(stub_env, tmp_path, *([*run, "--slots", one, "--"] for one in ("0-1", "2-3")))
    assert len({one["weight"] for one in reports}) == 1
    peaks = reports[0]["peaks"]
    assert peaks[-1] < 1.1 * peaks[4]
