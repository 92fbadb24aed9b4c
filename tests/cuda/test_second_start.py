"""Which scripts start again with ``--device cuda``, where PyTorch has a GPU."""

from __future__ import annotations

import pytest

from tests.devices import one_card

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]

START = """
import contextlib, os, torch, torch.distributed as dist
from tests.devices.one_card import prepare_stub

prepare_stub()
dist.init_process_group("gloo")
"""
SCRIPTS = {
    "a tensor on the GPU": ("dist.all_reduce(torch.ones(1).cuda())", True),
    "a second GPU": ("torch.ones(1, device=f'cuda:{dist.get_rank()}')", True),
    "a handled refusal": (
        "with contextlib.suppress(Exception): torch.cuda.set_device(7)\n"
        "raise ValueError(f'no GPU hours are left, though {torch.cuda.is_available()=}')",
        False,
    ),
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_only_a_failure_for_the_gpu_starts_the_script_again(name, stub_env, tmp_path):
    text, needs_gpu = SCRIPTS[name]
    (script := tmp_path / "script.py").write_text(START + text)
    env = stub_env | {"CUDA_VISIBLE_DEVICES": "0"}
    done = one_card.call(env, tmp_path / "run", "run", script, "-n", 2, *one_card.CONSTANT)
    assert ("starts again" in done.stderr) == needs_gpu, done.stderr
    assert (done.returncode == 0) == needs_gpu, done.stderr
