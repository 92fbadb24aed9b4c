"""Runs scripts as users do."""

import os
import subprocess
import sys
import textwrap
from pathlib import Path

SCRIPTS = Path(__file__).parent / "scripts"
DECTOOL = [sys.executable, "-m", "dectool", "run"]
ENV = {**os.environ, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
ENV["PYTHONPATH"] = f"{Path(__file__).parents[2]}:{ENV.get('PYTHONPATH', '')}".rstrip(":")


def torchrun(n, *options):
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    return [*launcher, "--local-addr=127.0.0.1", f"--nproc-per-node={n}", *options]


def call(*command, succeeds=True):
    """Return standard output and standard error."""
    done = subprocess.run(
        [*map(str, command)], capture_output=True, text=True, env=ENV, timeout=470
    )
    assert (done.returncode == 0) == succeeds, done.stdout + done.stderr
    return done.stdout + done.stderr


def written(folder, text):
    path = folder / "script.py"
    path.write_text(textwrap.dedent(text))
    return path


def weights(script, out, *options, args=()):
    """Train on 2 ranks, under torchrun if there are no options; return each rank's digest."""
    if options:
        call(*DECTOOL, SCRIPTS / script, "-n", 2, *options, "--", out, *args)
    else:
        call(*torchrun(2), SCRIPTS / script, out, *args)
    return [(out / f"{rank}.digest").read_text() for rank in range(2)]
