"""Scripts that launch their own ranks on a real Slurm, with MPICH and with Open MPI."""

from __future__ import annotations

import re
import sys

import pytest

from tests.hosts.slurm import OPEN_MPI, Slurm
from tests.hosts.test_slurm import list_ranks
from tests.mpi.test_srun import TRAIN

pytestmark = [pytest.mark.slow, pytest.mark.slurm]

TWO_NODES = "--nodes=2 --ntasks-per-node=2"
DRIVER = """
import os, socket, sys, dectool

def host(comm):
    comm.barrier()
    return socket.gethostname()

def show(result):
    os.write(1, f"hosts: {' '.join(result.values)}\\n".encode())
"""
RUN = """
show(dectool.run(host, int(sys.argv[1]), backend="mpi"))
"""
BESIDE_A_CLUSTER = """
with dectool.Cluster(2) as cluster:
    show(cluster.run(host))
    show(dectool.run(host, 2, backend="mpi"))
    show(cluster.run(host))
"""


@pytest.fixture(params=[sys.prefix, OPEN_MPI], ids=["default", "openmpi"])
def slurm(request):
    with Slurm(request.param) as slurm:
        (slurm.home / "driver.py").write_text(DRIVER + RUN)
        yield slurm


def list_hosts(result):
    status, output = result
    assert status == 0, output
    return re.findall(r"hosts: (.*)", output)


def test_sbatch_spreads_the_ranks(slurm):
    result = slurm.submit(f"sbatch {TWO_NODES} --wrap 'python driver.py 4'")
    assert list_hosts(result) == ["n1 n1 n2 n2"]


def test_salloc_spreads_the_ranks(slurm):
    result = slurm.run(f"salloc {TWO_NODES} python driver.py 4")
    assert list_hosts(result) == ["n1 n1 n2 n2"]


def test_a_shell_spreads_the_ranks(slurm):
    result = slurm.run_in_shell(f"srun {TWO_NODES} --pty bash", "python driver.py 4")
    assert list_hosts(result) == ["n1 n1 n2 n2"]


@pytest.mark.parametrize(
    ("options", "line", "hosts"),
    [
        ("--ntasks=2", "python driver.py 2", "n1 n1"),
        ("--nodes=2 --mpi=pmi2", "python driver.py 2", "n1 n2"),
        ("--nodes=2 --mpi=pmix", "python driver.py 2 < /dev/null", "n1 n2"),
    ],
    ids=["one node", "pmi2", "pmix without a terminal"],
)
def test_other_shells_launch_ranks(slurm, options, line, hosts):
    assert list_hosts(slurm.run_in_shell(f"srun {options} --pty bash", line)) == [hosts]


def test_init_in_a_shell_names_the_command_that_works(slurm):
    (slurm.home / "train.py").write_text(TRAIN)
    shell = "srun --nodes=2 --mpi=pmi2 --pty bash"
    status, output = slurm.run_in_shell(shell, "python train.py")
    assert status != 0
    # In a terminal, Python ends the message of an exception with a color code.
    advice = re.search(r"Launch all with: ([^\x1b\n]*)", output)[1].replace("SCRIPT", "train.py")
    status, output = slurm.run_in_shell(shell, f"python -m {advice}")
    assert status == 0, output
    assert list_ranks(output) == [f"rank {k} of 2 on node {k}: 0.5" for k in range(2)], output


@pytest.mark.sample(1)
def test_a_run_starts_beside_an_open_cluster(slurm):
    (slurm.home / "driver.py").write_text(DRIVER + BESIDE_A_CLUSTER)
    assert list_hosts(slurm.run("salloc --nodes=2 python driver.py")) == ["n1 n2"] * 3


@pytest.mark.sample(1)
def test_tasks_that_hold_the_nodes_are_told_the_command_that_works(slurm):
    status, output = slurm.run("srun --nodes=2 python driver.py 1")
    assert status != 0
    assert "cannot launch n=1 ranks, because srun has started this script as 2 tasks" in output
    advice = re.search(r"sbatch .*?SCRIPT'", output)[0].replace("SCRIPT", "driver.py 1")
    assert list_hosts(slurm.submit(advice)) == ["n1"]


@pytest.mark.parametrize(
    "srun", ["srun --ntasks=2", "salloc --nodes=2 srun --overlap", "SLURM_OVERLAP=1 srun --nodes=2"]
)
def test_tasks_that_need_not_wait_launch_their_own_ranks(slurm, srun):
    assert len(list_hosts(slurm.run(f"{srun} python driver.py 1"))) == 2


def test_the_tasks_of_srun_are_the_ranks_with_pmix(slurm):
    result = slurm.run("PMIX_MCA_psec=native srun --nodes=2 --mpi=pmix python driver.py 2")
    assert list_hosts(result) == ["n1 n2"] * 2
