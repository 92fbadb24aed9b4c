"""Collective operations that set up and coordinate training, outside of any update rule."""

from __future__ import annotations

import hashlib
import itertools
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch

from dectool.communicator import Communicator
from dectool.communicator.arrays._digest import digest_numbers
from dectool.errors import ContractError
from dectool.optim._params._chunks import in_parts


def check_agreement(
    comm: Communicator, lines: Sequence[str], *, vote: bool = False, proposal: object = None
) -> tuple[bool, bool]:
    """Raise if ranks describe their model differently; all ranks must call this.

    Args:
        comm: The communicator.
        lines: The description, with one line for each part that may differ.
        vote: A flag that travels in the same message.
        proposal: A value that is compared in that message too, but may differ.

    Returns:
        Whether ``vote`` is true on all ranks, and whether all have the same ``proposal``.

    Raises:
        ContractError: Names a rank, and the first line in which it differs from rank 0.
    """
    first_half, second_half = digest_numbers(list(lines))
    # The proposal's checksum and the vote replace the last bits of the halves of the 128-bit hash.
    first_half = first_half >> 32 << 32 | zlib.crc32(repr(proposal).encode())
    local_digest = np.array([first_half, second_half & ~1 | vote], np.uint64)
    # The maximum of the inverted bits gives their minimum; the two are equal if all ranks agree.
    highest, inverted_lowest = comm.allreduce((local_digest, ~local_digest), "max")
    differences = highest ^ ~inverted_lowest
    # The shift drops the bits that may differ. The minimum of the vote's is the AND of all votes.
    if not (differences >> np.array([32, 1], np.uint64)).any():
        return bool(~inverted_lowest[1] & 1), not differences[0]
    # The digests differ. Exchange the full descriptions, to name the difference in the error.
    text = np.frombuffer("\n".join(lines).encode(), np.uint8)
    padded = np.zeros(int(comm.allreduce(len(text), "max")), np.uint8)
    padded[: len(text)] = text
    texts = [bytes(row).rstrip(b"\0").decode().split("\n") for row in comm.allgather(padded)]
    rank = next(rank for rank, other in enumerate(texts) if other != texts[0])
    pairs = itertools.zip_longest(texts[0], texts[rank], fillvalue="nothing more")
    here, there = next((a, b) for a, b in pairs if a != b)
    raise ContractError(
        f"ranks have different set-ups: rank 0 has {here}, rank {rank} has {there}; use the same "
        "model, dtype, memory format and strategy on all ranks, and load saved state on all "
        "of them"
    )


def broadcast(comm: Communicator, tensors: Sequence[torch.Tensor], root: int = 0) -> None:
    """Copy the values of ``root`` into the tensors of all ranks."""
    for part in in_parts(tensors):
        for tensor, values in zip(part, comm.broadcast(part, root), strict=True):
            tensor.copy_(values)


def run_among_survivors(comm: Communicator, work: Callable[[Communicator], Any]) -> Any:
    """Run collectives among the live ranks, without simulated message loss."""
    return comm._among_survivors("training", lambda group, ranks: work(group))


def allreduce_survivors(comm: Communicator, x: Any, op: str = "mean") -> Any:
    """Return the all-reduce of ``x`` among the live ranks."""
    return run_among_survivors(comm, lambda group: group.allreduce(x, op))


def fetch_from_leader(
    comm: Communicator, priority: int, values: Sequence[float]
) -> list[float] | None:
    """Return the values of the rank with the highest priority; ``None`` if all are negative.

    It is collective among the live ranks. A rank with nothing to offer passes a negative priority.
    Of equal priorities, the lowest rank wins.
    """
    rows = run_among_survivors(
        comm, lambda group: group.allgather(np.array([priority, *values], float))
    )
    highest, *chosen = rows[rows[:, 0].argmax()].tolist()
    return chosen if highest >= 0 else None


def find_differing(comm: Communicator, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Return the tensors whose values differ between ranks, by exchanging hashes; collective."""
    if not tensors or comm.size == 1:
        return []
    digests = np.frombuffer(b"".join(map(digest_tensor, tensors)), np.uint64).copy()
    # The maximum of the inverted bits gives the minimum, so one all-reduce yields both extremes.
    highest, inverted_lowest = allreduce_survivors(comm, (digests, ~digests), "max")
    return [
        tensor
        for tensor, equal in zip(tensors, highest == ~inverted_lowest, strict=True)
        if not equal
    ]


def digest_tensor(tensor: torch.Tensor) -> bytes:
    """Return an 8-byte hash of a tensor's values; zeros if it has none."""
    if tensor.is_meta or not tensor.numel():
        return bytes(8)
    # A copy, because NumPy's view of a tensor makes its storage impossible to resize.
    values = tensor.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)
    return hashlib.sha256(values.view(-1).view(torch.uint8).numpy().data).digest()[:8]


def broadcast_model(comm: Communicator, tensors: Sequence[torch.Tensor]) -> None:
    """Copy rank 0's parameters and buffers to all ranks, except frozen weights that are equal."""
    parameters = [t for t in tensors if t.requires_grad or isinstance(t, torch.nn.Parameter)]
    known = set(parameters)
    buffers = [tensor for tensor in tensors if tensor not in known]
    # Frozen weights are often a large pretrained model, whose hashes are much cheaper to send.
    frozen = find_differing(comm, [p for p in parameters if not p.requires_grad])
    sent = [p.detach() for p in (*frozen, *(p for p in parameters if p.requires_grad))]
    # Sending a buffer itself would make its storage impossible to resize, so send a copy.
    copies = [buffer.clone() for buffer in buffers]
    broadcast(comm, [*sent, *copies])
    for buffer, values in zip(buffers, copies, strict=True):
        buffer.copy_(values)
