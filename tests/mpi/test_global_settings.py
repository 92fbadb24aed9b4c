"""The global settings of a script hold on its ranks."""

from __future__ import annotations

import os
from contextlib import ExitStack
from typing import Any

import numpy as np
import pytest

import dectool
from tests.mpi.user_modules import Load, both

pytestmark = pytest.mark.slow

pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")


def read_settings(comm: Any = None) -> Any:
    import torch

    backends = torch.backends
    return (
        torch.ones(1).dtype,
        torch.are_deterministic_algorithms_enabled(),
        torch.is_deterministic_algorithms_warn_only_enabled(),
        backends.cuda.matmul.fp32_precision,
        backends.cudnn.conv.fp32_precision,
        backends.cudnn.deterministic,
        np.geterr(),
    )


def test_global_settings_go_with_a_job(cluster: dectool.Cluster) -> None:
    torch = pytest.importorskip("torch")
    before = read_settings()
    backends = torch.backends
    with ExitStack() as undo:
        undo.enter_context(np.errstate(divide="raise", over="ignore"))
        undo.callback(torch.set_default_dtype, torch.get_default_dtype())
        undo.callback(torch.set_deterministic_debug_mode, torch.get_deterministic_debug_mode())
        torch.set_default_dtype(torch.float64)
        torch.set_deterministic_debug_mode("warn")
        for owner, name, value in (
            (backends.cuda.matmul, "fp32_precision", "tf32"),
            (backends.cudnn.conv, "fp32_precision", "ieee"),
            (backends.cudnn, "deterministic", True),
        ):
            undo.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)
        assert all(now != old for now, old in zip(read_settings(), before, strict=True))
        assert both(read_settings, cluster) == (read_settings(),) * 2
    assert both(read_settings, cluster) == (before,) * 2


def test_a_setting_of_an_earlier_program_stays_on_a_cluster(cluster: dectool.Cluster) -> None:
    before = cluster.run(lambda comm: np.seterr(under="raise"), 1).values[0]
    assert cluster.run(lambda comm: np.seterr(**before), 1).values[0]["under"] == "raise"


def test_a_cluster_follows_the_environment(
    cluster: dectool.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def program(comm: Any) -> Any:
        return os.environ.get("LR_OF_A_TEST"), os.environ.get("CUDA_VISIBLE_DEVICES")

    devices = cluster.run(program, 1).values[0][1]
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "7")
    for size in (3, 2):
        monkeypatch.setenv("LR_OF_A_TEST", str(size))
        assert cluster.run(program, size).values == [(str(size), devices)] * size
    monkeypatch.delenv("LR_OF_A_TEST")
    assert cluster.run(program, 3).values == [(None, devices)] * 3


def test_a_module_keeps_what_it_has_read_from_an_earlier_environment(
    load: Load, cluster: dectool.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    module: Any = load("environment_here", "import os\nLR = os.getenv('LR_OF_A_TEST')")
    for value in ("1", "2"):
        monkeypatch.setenv("LR_OF_A_TEST", value)
        assert cluster.run(lambda comm: module.LR, 2).values == [None] * 2
