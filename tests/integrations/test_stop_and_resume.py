"""A command that is stopped by signals and repeated ends as one that was never stopped."""

import re
import signal
import subprocess
import sys
import time

import pytest

from tests.integrations.launch import SCRIPTS

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def run(folder, options, *, stop=None):
    """Run the script in a folder, and send the signal of ``stop`` in its step; return the log."""
    folder.mkdir(exist_ok=True)
    backend = "elastic:gossip_timeout=60,collective_timeout=60"
    command = [sys.executable, "-m", "dectool", "run", SCRIPTS / "stopped.py", "--name", "run"]
    command += ["--backend", backend, "--strategy", "diloco:every=5", *options.split()]
    with subprocess.Popen(
        command,
        cwd=folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler),
    ) as process:
        if stop is not None:
            step, number = stop
            while not (folder / f"step-{step}").exists() and process.poll() is None:
                time.sleep(0.01)
            process.send_signal(number)
        output = process.communicate()[0]
    assert "kill" not in output.replace("a second Ctrl-C kills", ""), output
    assert "bitwise" not in output, output
    assert (process.returncode == 0) == (stop is None), output
    return output


def check_resumes(folder, options, signals):
    run(folder / "whole", options)
    step = 1
    for number in signals:
        output = run(folder / "stopped", options, stop=(step, number))
        saved = re.search(r"saved step (\d) in dectool-checkpoint/run; the same", output)
        assert saved, output
        assert int(saved[1]) > step
        print(f"{signal.Signals(number).name} in step {step + 1}: {saved[0]} command continues it")
        step = int(saved[1])
    assert f"resumes from step {step} " in run(folder / "stopped", options)
    files = [*(folder / "whole").glob("weights-*"), *(folder / "whole").glob("log-*")]
    assert len(files) >= 4
    for file in files:
        assert (folder / "stopped" / file.name).read_text() == file.read_text(), file.name


@pytest.mark.sample(1)
@pytest.mark.parametrize("strategy", ["diloco:every=5", "sparse_loco:every=5,keep=2"])
def test_fsdp_continues_in_the_middle_of_a_round(tmp_path, strategy):
    options = f"-n 4 --ranks-per-worker 2 --strategy {strategy} -- 7 0.7 fsdp"
    check_resumes(tmp_path, options, [signal.SIGINT])


@pytest.mark.timed  # a step and the save of 2 GB must fit in the default shutdown_timeout
@pytest.mark.timeout(1200)
def test_a_state_of_1_gb_with_steps_of_7_s_survives_each_signal(tmp_path):
    signals = [signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2]
    check_resumes(tmp_path, "-n 2 -- 5200 7 ddp", signals)
    newest = max((tmp_path / "stopped/dectool-checkpoint/run").glob("step-*"))
    assert (newest / "rank-0001.safetensors").stat().st_size > 1e9
