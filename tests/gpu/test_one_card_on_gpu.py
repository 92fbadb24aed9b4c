"""Scripts whose simulated ranks share the GPU, against the virtual GPU."""

from __future__ import annotations

import pytest

from tests.devices import one_card


@pytest.mark.parametrize("transport", ["auto", "torch"])
def test_operations_and_strategies(tmp_path, transport):
    one_card.check_library({"DECTOOL_TRANSPORT": transport}, tmp_path)


@pytest.mark.parametrize("mode", ["plain", "amp", "syncbn"])
def test_a_script_with_the_operator_clock(tmp_path, mode):
    options = ["--strategy", "allreduce", "--gpu", "a100"]
    one_card.check_training({}, tmp_path, mode, options, time_tolerance=0.05)


@pytest.mark.parametrize("framework", one_card.FRAMEWORKS)
def test_a_framework(tmp_path, framework):
    options = ["--strategy", "localsgd:4", *one_card.CONSTANT]
    one_card.check_training({}, tmp_path, framework, options, time_tolerance=0.01)


def test_a_script_that_needs_cuda_gets_the_gpu(tmp_path):
    _, ranks = one_card.train({}, tmp_path / "run", "plain", *one_card.CONSTANT)
    assert all(rank["is_cuda"] for rank in ranks)
