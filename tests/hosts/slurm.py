"""A real Slurm with two nodes, in a private network of this machine.

``python -m tests.hosts.slurm FOLDER MPI_DEFAULT`` runs it until its input ends, and prints a line
when it is ready. It needs new network and mount namespaces. Each node sees its own
``FOLDER/NODE/local`` as ``FOLDER/local``.
"""

import os
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

INTERFACES = 16
"""As on a GPU node. UCX's address grows with each, and then exceeds what Slurm's PMI reads."""

CONFIGURATION = """
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmUser=root
AuthInfo=socket={folder}/munge.socket
StateSaveLocation={folder}
SlurmdSpoolDir={folder}/%n
TmpFS={folder}/%n
SlurmctldPidFile={folder}/controller.pid
SlurmdPidFile={folder}/%n.pid
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0
MpiDefault={default}
NodeName=first NodeHostname={host} NodeAddr=127.0.0.1 Port=7001 CPUs=8
NodeName=second NodeHostname={host} NodeAddr=127.0.0.1 Port=7002 CPUs=8
PartitionName=all Nodes=first,second Default=YES
"""


def build_network():
    # UCX lists interfaces from /sys, and Slurm must not touch the machine's control groups.
    subprocess.run(["mount", "-t", "sysfs", "sysfs", "/sys"], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/sys/fs/cgroup"], check=True)
    commands = ["link set lo up"]
    for k in range(INTERFACES):
        commands.append(f"link add eth{k} up type veth peer name switch{k}")
        commands.append(f"link set switch{k} up")
        commands.append(f"address add 10.0.{k}.1/24 dev eth{k}")
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def await_condition(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "Slurm has not started"
        time.sleep(0.05)


def is_idle():
    states = subprocess.run(["sinfo", "-h", "-o", "%D %t"], capture_output=True, text=True)
    return states.stdout.strip() == "2 idle"


def main(folder, default):
    build_network()
    host = socket.gethostname().partition(".")[0]
    configuration = CONFIGURATION.format(host=host, folder=folder, default=default)
    (folder / "slurm.conf").write_text(configuration)
    (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
    (folder / "munge.key").write_bytes(os.urandom(1024))
    with ExitStack() as stack, (folder / "daemons.log").open("w") as log:

        def start(*command):
            daemon = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            stack.enter_context(daemon)
            stack.callback(daemon.terminate)

        files = [f"--{name}-file={folder}/munge.{name}" for name in ("key", "pid", "seed")]
        start("munged", "--foreground", "--force", f"--socket={folder}/munge.socket", *files)
        await_condition((folder / "munge.socket").exists)
        start("slurmctld", "-D")
        (folder / "local").mkdir()
        for node in ("first", "second"):
            (folder / node / "local").mkdir(parents=True)
            mount = f"mount --bind {folder / node / 'local'} {folder / 'local'}"
            start("unshare", "--mount", "sh", "-c", f"{mount} && exec slurmd -D -N {node}")
        await_condition(is_idle)
        print("ready", flush=True)
        sys.stdin.read()
        subprocess.run(["scancel", "--signal=KILL", "--full", "--partition=all"], check=False)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
