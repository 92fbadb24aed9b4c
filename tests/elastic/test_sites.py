"""Sites that meet at an address, on loopback; nobody without the token changes their run."""

from __future__ import annotations

import contextlib
import os
import random
import re
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest
import torch
import zmq
from zmq.utils import z85

import dectool
from dectool import optim
from dectool.backends.bulk._connection import Address, AuthenticationError, dial
from dectool.backends.bulk._credentials import Credentials
from dectool.backends.bulk._frames import HEADER
from dectool.backends.elastic._options import derive_key
from dectool.backends.elastic._wire import FRAME, Packet, encode
from dectool.errors import BackendError
from tests.elastic import programs

pytestmark = pytest.mark.slow

TOKEN = "0123456789abcdef-of-this-test"
EXAMPLE = Path(__file__).parents[2] / "examples" / "train_ddp.py"


def wait_until(condition):
    while not condition():
        time.sleep(0.02)


def push(address, server_key, token, frames):
    """Send frames to a worker as a client whose key is derived from a token."""
    with zmq.Context() as context, context.socket(zmq.PUSH) as client:
        client.linger, client.curve_serverkey = 300, server_key.encode()
        client.curve_secretkey = secret = z85.encode(derive_key(token, "client"))
        client.curve_publickey = zmq.curve_public(secret)
        client.connect(f"tcp://{address}")
        client.send_multipart(frames, zmq.DONTWAIT)
        time.sleep(0.3)


def list_listening(pid):
    """Return the addresses on which a process accepts TCP connections, in hexadecimal."""
    own = {os.readlink(one) for one in Path(f"/proc/{pid}/fd").iterdir() if one.exists()}
    files = [Path(f"/proc/{pid}/net/{name}") for name in ("tcp", "tcp6")]
    rows = [
        row.split() for one in files if one.exists() for row in one.read_text().splitlines()[1:]
    ]
    return {row[1].split(":")[0] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in own}


def test_strangers_change_nothing(elastic, port, tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("DECTOOL_TOKEN", TOKEN)
    join, options = f"127.0.0.1:{port}", {"args": [tmp_path], "missing": "self"}
    with ThreadPoolExecutor() as pool:
        running = pool.submit(dectool.run, programs.serve, 2, backend=elastic(join), **options)
        try:
            wait_until(lambda: running.done() or len([*tmp_path.glob("address *")]) == 2)
            address, key, pid, stream_port, name = (tmp_path / "address 0").read_text().split()
            assert list_listening(pid) == {"0100007F"}
            assert TOKEN.encode() not in Path(f"/proc/{pid}/cmdline").read_bytes()

            # With the token, this packet would make rank 0 drop rank 1.
            forged = encode(Packet((1, 0), "lost", []))
            push(address, key, "another token", forged)
            push(address, key, TOKEN, [*forged, bytes(4 * FRAME)])
            push(address, key, TOKEN, [random.Random(0).randbytes(999)])
            with zmq.Context() as context, context.socket(zmq.PUSH) as plain:
                plain.linger = 300
                plain.connect(f"tcp://{address}")
                plain.send_multipart(forged)
            for seed in range(5):
                with socket.create_connection(("127.0.0.1", address.split(":")[1])) as raw:
                    raw.sendall(b"\xff" * seed + random.Random(seed).randbytes(4000))

            streams = Address("127.0.0.1", int(stream_port), name)
            hello = {"service": "stream", "from": "a stranger", "index": 0}
            for token in ("another token", TOKEN):
                credentials = Credentials(derive_key(token, "streams"), encrypts=True)
                with closing(dial(streams, 5.0, 5.0)) as link, suppress(AuthenticationError):
                    link.greet(credentials, name, hello)
                    assert token == TOKEN
                    link.write(HEADER.pack(0, 1 << 62, 0) + bytes(999))
            with socket.create_connection(streams[:2]) as raw:
                raw.sendall(random.Random(0).randbytes(4000))

            def attempt(text, n=2, **more):
                with pytest.raises(BackendError, match=text):
                    dectool.run(print, n, backend=elastic(join, [1]), missing="self", **more)

            attempt(f"rank 1 is already taken by process .* on {socket.gethostname()}")
            attempt("has n=2, but this site has n=3", 3)
            attempt("has seed=0, but this site has seed=1", seed=1)
            with monkeypatch.context() as patch:
                patch.setattr(dectool, "__version__", "9.9")
                attempt("but this site has dectool='9.9'")
                patch.setenv("DECTOOL_TOKEN", TOKEN[::-1])
                with pytest.raises(BackendError, match="not signed with this DECTOOL_TOKEN"):
                    dectool.run(print, 2, backend=dectool.Elastic(join, [1]))
        finally:
            (tmp_path / "stop").touch()
        result = running.result()
    assert (result.values, result.faults.outages) == ([{3}, {3}], ())
    # Only the random bytes from a holder of the token got as far as the parser.
    assert caplog.text.count("ignores a malformed message") == 1
    assert TOKEN not in caplog.text


def test_a_run_on_one_machine_opens_no_port(elastic):
    def program(comm):
        comm.barrier()
        return list_listening(os.getpid())

    assert dectool.run(program, 2, backend=elastic()).values == [set(), set()]


@pytest.fixture
def store(port):
    """A ``TCPStore`` in a process of its own."""
    code = (
        "import sys; from dectool.backends.elastic import _options, _store;"
        "kept = _store.host_store(_options.parse_join(sys.argv[1])); print(flush=True); input()"
    )
    command = [sys.executable, "-c", code, f"127.0.0.1:{port}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        yield process
        process.kill()


def test_without_the_store_training_goes_on_until_a_worker_is_lost(elastic, store, port, tmp_path):
    pid, strategy = store.pid, optim.DiLoCo(every=4)
    plan = {(0, 2): lambda: os.kill(pid, signal.SIGKILL), (2, 21): signal.SIGKILL}
    backend = elastic(f"127.0.0.1:{port}", store_timeout=2.0, checkpoint_dir=tmp_path)
    with pytest.raises(BackendError, match="stops, because the members have changed") as raised:
        dectool.run(programs.train, 3, backend=backend, missing="self", args=(strategy, 99, plan))
    assert f"checkpoint after step 24 is {tmp_path / 'rank-0.pt'}" in str(raised.value.__notes__)
    for rank in (0, 1):
        saved = torch.load(tmp_path / f"rank-{rank}.pt", weights_only=True)
        assert (saved["step"], saved["optimizer"]["distributed"]["step"]) == (24, 24)
        assert [*saved["model"]] == ["0.weight", "0.bias", "2.weight", "2.bias"]


def test_two_sites_train_an_unchanged_script(port):
    command = [
        sys.executable,
        "-m",
        "dectool",
        "run",
        EXAMPLE,
        "-n",
        "3",
        "--strategy",
        "diloco:10",
    ]
    with contextlib.ExitStack() as stack:
        sites = [
            stack.enter_context(
                subprocess.Popen(
                    [*command, "--slots", slots, "--join", f"127.0.0.1:{port}"],
                    env={**os.environ, "DECTOOL_TOKEN": TOKEN},
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    text=True,
                )
            )
            for slots in ("0-1", "2")
        ]
        first, second = (site.communicate()[0] for site in sites)
    assert [site.returncode for site in sites] == [0, 0], first + second
    assert "step 150" in first
    for output in (first, second):
        assert "rank 2 has joined: process" in output
        assert float(re.search(r"consensus distance +(\S+)", output)[1]) < 1e-6  # a mean rounds
        assert "goodput 100.0%; no stalls" in output


LOSES_RANK_0 = """
import os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank, model = dist.get_rank(), torch.nn.Linear(1, 1, bias=False)
dist.broadcast_object_list(name := [os.getpid()], 1)
assert (name == [os.getpid()]) == (rank == 1)
if rank == 0 and os.path.exists("died"):
    raise ValueError("no valid checkpoint")
torch.nn.init.zeros_(model.weight)
net = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
for step in range(8):
    net(torch.ones(1)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if (rank, step) == (0, 2):
        open("died", "w").close()
        os.kill(os.getpid(), 9)
while rank == 1 and not os.path.exists("seen"):
    time.sleep(0.05)
"""


def test_the_model_is_saved_if_rank_0_never_returns(elastic, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    Path("script.py").write_text(LOSES_RANK_0)
    options = {"strategy": "allreduce", "backend": elastic(max_restarts=1), "missing": "self"}
    with ThreadPoolExecutor() as pool:
        running = pool.submit(dectool.run_script, "script.py", 2, **options)
        wait_until(lambda: running.done() or "since max_restarts=1" in caplog.text)
        Path("seen").touch()
        assert running.result().result.faults.crashed == (0,)
    assert "ValueError: no valid checkpoint" in caplog.text  # after the broadcast was repeated
    saved = torch.load("dectool-checkpoint/rank-1.pt")
    assert (saved["model"]["weight"].item(), saved["step"]) == (-8, 8)


SCRIPT = """
import os, signal, time, dectool
comm = dectool.init(backend=dectool.Elastic(collective_timeout=30, progress_timeout=1))
for step in comm.steps(1000):
    if (comm.rank, step, comm.restarts) == (1, 3, 0) and os.environ.get("HANGS"):
        time.sleep(600)
    members = comm.allreduce(1, "sum")
    if step > 3 and members == comm.size:
        break
    time.sleep(0.2)
print(f"rank {comm.rank} of {comm.size} on {comm.backend}, restarts: {comm.restarts}\\n", end="")
"""


def test_init_under_torchrun_restarts_only_the_worker_that_hangs(port, tmp_path):
    (script := tmp_path / "script.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2"]
    command += ["--master-addr", "127.0.0.1", "--master-port", str(port), script]
    done = subprocess.run(command, env={**os.environ, "HANGS": "1"}, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    lines = [f"rank {rank} of 2 on elastic, restarts: {rank}" for rank in (0, 1)]
    assert sorted(done.stdout.splitlines()) == lines
    assert "rank 1 has rejoined after step" in done.stderr


def test_init_reads_the_variables_of_srun(port, tmp_path):
    (script := tmp_path / "script.py").write_text(SCRIPT)
    step = {"STEP_NUM_TASKS": 2, "STEP_NUM_NODES": 1, "NODEID": 0}
    tasks = [
        subprocess.Popen(
            [sys.executable, script],
            env=os.environ
            | {f"SLURM_{k}": str(v) for k, v in {**step, "PROCID": rank, "LOCALID": rank}.items()}
            | {"MASTER_PORT": str(port)},
            stdout=subprocess.PIPE,
            text=True,
        )
        for rank in (0, 1)
    ]
    outputs = [task.communicate()[0] for task in tasks]
    assert outputs == [f"rank {rank} of 2 on elastic, restarts: 0\n" for rank in (0, 1)]
