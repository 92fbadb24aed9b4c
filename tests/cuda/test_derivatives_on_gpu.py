"""Operations on GPU tensors have the derivatives of their dense forms."""

from __future__ import annotations

import pytest

from tests.cuda.checks import checked
from tests.derivatives import operations

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]

HOW = {"topology": operations.GRAPH, "ranks_per_node": 2, "timeout": 120}


@pytest.mark.parametrize("name", operations.ROWS)
def test_derivatives_equal_the_dense_form(name, gpus):
    values = gpus.run(checked, args=(operations.run_row, name), **HOW).values
    operations.check_row(name, values, "mpi")


def test_what_is_not_differentiable_is_refused(gpus):
    operations.check_refusals(gpus.run(checked, args=(operations.list_refusals,), **HOW).values[0])
