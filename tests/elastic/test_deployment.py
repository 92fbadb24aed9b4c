"""The commands of the manual's Slurm script and Kubernetes manifest, with a scheduler's variables.

The test plays the scheduler: it kills a site with all its processes, and starts it again.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import yaml

from dectool.cli._errors import RETRY
from tests.elastic.commands import TOKEN, await_status, have_states
from tests.elastic.test_etcd import start_etcd

EXAMPLES = Path(__file__).parents[2] / "examples" / "deploy"

PROGRAM = """
import os, time

def program(comm):
    for _ in comm.steps(10**6):
        if comm.allreduce(os.path.exists("stop"), "max"):
            return
        time.sleep(0.02)
"""


def read_job():
    return yaml.safe_load((EXAMPLES / "elastic-job.yaml").read_text())["spec"]


def describe_task(index, etcd):
    """Return the command and the variables of a task of the array, and the name of its run."""
    env = {"SLURM_ARRAY_TASK_ID": str(index), "SLURM_ARRAY_TASK_COUNT": "2", "ETCD": etcd}
    env |= {"SLURM_ARRAY_JOB_ID": "7", "WORKERS_PER_NODE": "2", "DECTOOL_TOKEN": TOKEN}
    return ["bash", EXAMPLES / "elastic.sbatch"], env, "slurm-7"


def describe_pod(index, etcd):
    """Return the same for a pod of the Job."""
    (container,) = read_job()["template"]["spec"]["containers"]
    fields = {"status.podIP": "127.0.0.1"}
    fields["metadata.labels['batch.kubernetes.io/controller-uid']"] = "0a-1b"
    env = {"JOB_COMPLETION_INDEX": str(index)}
    for one in container["env"]:
        match one:
            case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                env[one["name"]] = fields[path]
            case {"valueFrom": {"secretKeyRef": _}}:
                env[one["name"]] = TOKEN
            case _:
                env[one["name"]] = one["value"]
    changed = {"PODS": "2", "WORKERS": "2", "ETCD": etcd, "CHECKPOINTS": "checkpoints"}
    assert changed.keys() <= env.keys()
    return container["command"], env | changed, "job-0a-1b"


def test_the_numbers_of_the_manifest_agree():
    job = read_job()
    (container,) = job["template"]["spec"]["containers"]
    env = {one["name"]: one.get("value") for one in container["env"]}
    assert int(env["PODS"]) == job["completions"] == job["parallelism"]
    assert int(env["WORKERS"]) == container["resources"]["limits"]["nvidia.com/gpu"]
    # Kubernetes itself would replace $(NAME) and $$.
    assert not re.search(r"\$\(\w+\)|\$\$", " ".join(container["command"]))


def test_the_job_retries_without_a_limit_only_what_is_worth_it():
    job = read_job()
    (container,) = job["template"]["spec"]["containers"]
    disrupted, transient = job["podFailurePolicy"]["rules"]
    assert disrupted["action"] == transient["action"] == "Ignore"
    assert [one["type"] for one in disrupted["onPodConditions"]] == ["DisruptionTarget"]
    codes = {"containerName": container["name"], "operator": "In", "values": [RETRY]}
    assert transient["onExitCodes"] == codes
    # Otherwise the other pods would wait for a failed one, and be retried for ever.
    assert job["maxFailedIndexes"] == 0
    assert job["backoffLimitPerIndex"] > 0
    assert "backoffLimit" not in job


@pytest.mark.slow
@pytest.mark.etcd
@pytest.mark.sample(1)
@pytest.mark.parametrize("describe", [describe_task, describe_pod])
def test_the_first_site_is_lost_and_rejoins(describe, tmp_path, monkeypatch):
    monkeypatch.setenv("DECTOOL_TOKEN", TOKEN)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("TMPDIR", str(tmp_path))  # a killed site leaves its directory
    (tmp_path / "program.py").write_text(PROGRAM)
    with start_etcd(tmp_path) as (port,), ExitStack() as stack:
        etcd = f"127.0.0.1:{port}"
        join = f"etcd://{etcd}/{describe(0, etcd)[2]}"

        def start(index):
            command, env, _ = describe(index, etcd)
            site = subprocess.Popen([*command, "program.py"], env=os.environ | env, cwd=tmp_path)
            stack.callback(stack.enter_context(site).kill)
            return site

        def await_states(*states):
            return await_status(join, have_states(*states), lambda: second.poll() is None)

        first, second = start(0), start(1)
        slots = await_states(*["training"] * 4)[1]["slots"]
        for pid in (first.pid, slots[0]["pid"], slots[1]["pid"]):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        first = start(0)
        slots = await_status(
            join,
            lambda slots: (
                [(one["state"], one["restarts"]) for one in slots[:2]] == [("training", 1)] * 2
            ),
            lambda: first.poll() is None,
        )[1]["slots"]
        assert [(one["state"], one["restarts"]) for one in slots[2:]] == [("training", 0)] * 2
        (tmp_path / "stop").touch()
        assert first.wait() == second.wait() == 0
        assert await_states(*["finished"] * 4)[0] == 0
        assert start(0).wait() == 0
