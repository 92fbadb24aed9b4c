"""Runs scripts as users do."""

import os
import subprocess
import sys
import textwrap
from pathlib import Path

from tests.integrations import preloaded

SCRIPTS = Path(__file__).parent / "scripts"
DECTOOL = [sys.executable, "-m", "dectool", "run"]
ENV = {**os.environ, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
ENV["PYTHONPATH"] = f"{Path(__file__).parents[2]}:{ENV.get('PYTHONPATH', '')}".rstrip(":")
FRAMEWORKS = {
    "plain.py": [],
    "with_accelerate.py": ["accelerate"],
    "with_lightning.py": ["lightning"],
    "with_trainer.py": ["transformers.trainer"],
}
"""By training script, the modules that it spends seconds importing, besides PyTorch."""


def torchrun(n, *options):
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    return [*launcher, "--local-addr=127.0.0.1", f"--nproc-per-node={n}", *options]


def forking_torchrun(n, *modules):
    """Return a torchrun that imports modules once, and forks its ranks where that is safe.

    Only for reference results from scripts without dectool, whose start-up is not under test.
    """
    if sys.platform != "linux":
        return torchrun(n)
    launcher = [sys.executable, "-m", "tests.integrations.forking_torchrun", ",".join(modules)]
    return [*launcher, *torchrun(n, "--start-method=fork", "--run-path")[3:]]


def call(*command, succeeds=True, preload=None):
    """Return standard output and standard error.

    With ``preload``, the command is forked from an interpreter that has imported PyTorch. That is
    the default for ``dectool run --strategy``, which itself imports PyTorch before it patches
    anything. Without a strategy the patches come first, which only a new interpreter tests; pass
    ``preload=True`` where that order is not under test.
    """
    command = [*map(str, command)]
    if preload is None:
        preload = command[:4] == DECTOOL and any(one.startswith("--strategy") for one in command)
    if preload and sys.platform == "linux":
        done = preloaded.run(command, ENV, timeout=470)
    else:
        done = subprocess.run(command, capture_output=True, text=True, env=ENV, timeout=470)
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
        call(*forking_torchrun(2, *FRAMEWORKS[script]), SCRIPTS / script, out, *args, preload=True)
    return [(out / f"{rank}.digest").read_text() for rank in range(2)]
