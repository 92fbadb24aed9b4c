"""PyTorch's reduction operators, in the terms of a communicator."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from dectool.errors import UnsupportedOperation

_OPERATORS = {"SUM": "sum", "AVG": "mean", "MAX": "max", "MIN": "min", "PRODUCT": "prod"}
BITWISE = {"BAND": torch.bitwise_and, "BOR": torch.bitwise_or, "BXOR": torch.bitwise_xor}
"""The operators that a communicator lacks, which are applied to gathered tensors."""


def parse_reduction(opts: object) -> tuple[str, float | Tensor | None]:
    """Return the name of a reduction, and the factor on its inputs."""
    # ProcessGroup.allreduce also accepts a bare ReduceOp in place of the options.
    op: Any = getattr(opts, "reduceOp", dist.ReduceOp.SUM if opts is None else opts)
    for name in (*_OPERATORS, *BITWISE):
        if op == getattr(dist.ReduceOp, name):
            return _OPERATORS.get(name, name), None
    if op == dist.ReduceOp.RedOpType.PREMUL_SUM:  # type: ignore[attr-defined]
        return "sum", op.__getstate__()[1]
    raise UnsupportedOperation(f"the reduction {op} is not supported; scale first, and use SUM")
