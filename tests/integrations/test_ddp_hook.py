"""The communication hook of PyTorch's DDP, over Gloo."""

from __future__ import annotations

import pytest

from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.integrations.ddp import compression_hook
from tests.integrations.hook_checks import CHECKS, run_check


@pytest.mark.parametrize("check", CHECKS)
def test_the_hook(cluster, check, tmp_path):
    cluster.run(run_check, n=4, args=("cpu", check, str(tmp_path)), timeout=120)


def test_wrong_arguments_are_named():
    with pytest.raises(ArgumentError, match="compressor='natural' has no fused kernels; use"):
        compression_hook("natural")
    with pytest.raises(ArgumentTypeError, match="scaler=1024 must be a GradScaler"):
        compression_hook(scaler=1024)
