"""PyTorch's reduction operators, in the terms of a communicator."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from dectool.communicator import Communicator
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
        # PyTorch exposes the factor only as the second item of the operator's pickled state.
        return "sum", op.__getstate__()[1]
    raise UnsupportedOperation(f"the reduction {op} is not supported; scale first, and use SUM")


def reduce_givers(
    members: Communicator,
    ranks: Sequence[int],
    givers: Sequence[int],
    x: Tensor,
    *,
    op: str,
    scatter: bool,
) -> Any:
    """Reduce the tensors of some survivors for all; for a bitwise operator, only stack them.

    Args:
        members: The survivors.
        ranks: Their ranks in the group.
        givers: Those of ``ranks`` whose tensors count.
        x: This rank's tensor; with ``scatter``, a row for each rank of the group.
        op: A result of :func:`parse_reduction`.
        scatter: Whether each rank gets only the reduction of its row.
    """
    # Drop the rows that were meant for lost ranks.
    if scatter and len(ranks) < len(x):
        x = x[list(ranks)]
    giver_places = [ranks.index(rank) for rank in givers]
    if op in BITWISE:
        rows = members.alltoall(x) if scatter else members.allgather(x)
        return rows if len(givers) == len(ranks) else rows[giver_places]
    reduce = members.reduce_scatter if scatter else members.allreduce
    if len(givers) == len(ranks):
        return reduce(x, op)
    # Ranks whose tensors do not count must still take part, so they pass a value that leaves the
    # result unchanged: a giver's tensor for max and min, 1 for a product, and 0 for a sum.
    if op in ("max", "min"):
        neutral = members.broadcast(x, giver_places[0])
    else:
        neutral = torch.full_like(x, op == "prod")
    x = x if members.rank in giver_places else neutral
    if op != "mean":
        return reduce(x, op)
    # The mean is over the givers only, so it is a sum and a division. The sum has at least 32 bits,
    # since it may overflow in half precision.
    total = reduce(x.to(torch.promote_types(x.dtype, torch.float32)), "sum")
    return (total / len(givers)).to(x.dtype)
