"""Keeps the weights of an ``nn.LSTM``, ``nn.GRU`` or ``nn.RNN`` as cuDNN reads them.

cuDNN takes all weights of a module in one buffer, in an order of its own, with zeros for absent
biases. ``flatten_parameters`` builds that buffer when the module moves to a GPU. PyTorch copies
weights that lie elsewhere in every call, so the flat model holds such a buffer as a whole. Only the
offsets change: compressed means and gossip, and checkpoints, keep the optimizer's order.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch

from dectool.communicator.arrays._bucket import Bucket, layout_of, place_buffer, zeros
from dectool.communicator.arrays._buckets import Buckets
from dectool.communicator.arrays._devices import lives_on_device
from dectool.communicator.arrays._layout import BufferLayout, lay_out

_ALIGN = 256
"""Alignment of cuDNN's buffer, as that of a new allocation [byte]."""


class WeightBlock(NamedTuple):
    """The buffer of a recurrent module.

    Attributes:
        offsets: Index of each parameter's first element, in ascending order.
        elements: Number of all elements.
    """

    offsets: dict[torch.Tensor, int]
    elements: int

    def find_gaps(self) -> list[tuple[int, int]]:
        """Return the end of each parameter, with the start of the next if that is elsewhere."""
        ends = [offset + parameter.numel() for parameter, offset in self.offsets.items()]
        starts = [*self.offsets.values(), self.elements][1:]
        return [(end, start) for end, start in zip(ends, starts, strict=True) if end != start]

    def move_to(self, memory: torch.Tensor) -> None:
        """Move the parameters into a flat tensor, which must begin its storage."""
        for parameter, offset in self.offsets.items():
            view = memory[offset : offset + parameter.numel()].view(parameter.shape)
            parameter.data = view.copy_(parameter.data)


def find_blocks(parameters: Iterable[torch.Tensor]) -> list[WeightBlock]:
    """Return the buffers that ``flatten_parameters`` has made, which needs no module."""
    by_storage: dict[int, list[torch.Tensor]] = {}
    for parameter in filter(lives_on_device, parameters):
        by_storage.setdefault(parameter.untyped_storage().data_ptr(), []).append(parameter)
    blocks = []
    for members in by_storage.values():
        members.sort(key=torch.Tensor.storage_offset)
        elements = members[0].untyped_storage().nbytes() // members[0].element_size()
        block = WeightBlock({p: int(p.storage_offset()) for p in members}, elements)
        if _is_recurrent(block):
            blocks.append(block)
    return blocks


def _is_recurrent(block: WeightBlock) -> bool:
    """Return whether a storage begins with two matrices, and has only what an RNN may have."""
    first, *others = block.offsets
    if block.offsets[first] or not others or (first.dim(), others[0].dim()) != (2, 2):
        return False
    # The gates are the rows of the input's and the state's matrix, and the length of each bias.
    has_gates = len(others[0]) == len(first)
    has_gates &= all(p.dim() == 2 or p.shape == first.shape[:1] for p in others)
    is_plain = all(p.is_contiguous() and p.dtype == first.dtype for p in block.offsets)
    is_disjoint = all(end < start for end, start in block.find_gaps())
    is_filled = block.elements <= 2 * sum(p.numel() for p in block.offsets)
    return has_gates and is_plain and is_disjoint and is_filled


def rearrange(
    bucket: Bucket, trained: Sequence[torch.Tensor], blocks: Sequence[WeightBlock]
) -> Bucket:
    """Return zeros like ``bucket``, in which each block lies in place of its first parameter."""
    parameters = [trained[i] for i in bucket.indices]
    block_of = {p: block for block in blocks for p in block.offsets}
    if block_of.keys().isdisjoint(parameters):
        return bucket
    itemsize = parameters[0].element_size()
    starts: dict[torch.Tensor, int] = {}
    end = 0
    for p in parameters:
        if p not in starts:
            block = block_of.get(p) or WeightBlock({p: 0}, p.numel())
            start = end + -end % ((_ALIGN if p in block_of else bucket.layout.align) // itemsize)
            starts.update({member: start + offset for member, offset in block.offsets.items()})
            end = start + block.elements
    # By its length, such a buffer is told from one in the usual order, with or without padding.
    elements = max(end, len(bucket.flat) + 1)
    offsets = *(starts[p] for p in parameters), elements
    layout = layout_of(bucket.layout.leaves, bucket.layout.align, offsets)
    buffer = zeros((elements,), bucket.dtype, layout.align, bucket.opened(0))
    return Bucket(place_buffer(buffer, layout), layout, bucket.indices)


def to_usual_order(value: Any, x: Buckets) -> Any:
    """Return a value, or a list of them, with flat buffers like those of ``x`` not rearranged."""
    if type(value) is list:
        return [to_usual_order(item, x) for item in value]
    if (bucket := _find_rearranged(value, x)) is None:
        return value
    return _reorder(value, bucket.layout.groups[0], _usual_layout(bucket))


def from_usual_order(value: Any, like: Any, x: Buckets) -> Any:
    """Invert :func:`to_usual_order`; ``like`` is a value of the form that the result must have."""
    if type(value) is type(like) is list:
        return [from_usual_order(*pair, x) for pair in zip(value, like, strict=True)]
    if (bucket := _find_rearranged(like, x)) is None:
        return value
    usual = _usual_layout(bucket)
    # Checkpoints of format 1 have no padding.
    source = usual if len(value) == usual.elements else lay_out(bucket.layout.leaves)[0]
    return _reorder(value, source, bucket.layout.groups[0])


def _find_rearranged(value: Any, x: Buckets) -> Bucket | None:
    """Return the rearranged bucket that has the shape of a value, if there is one."""
    shape = value.shape if isinstance(value, torch.Tensor) else None
    return next((b for b in x if b.layout.places and b.flat.shape == shape), None)


def _usual_layout(bucket: Bucket) -> BufferLayout:
    return lay_out(bucket.layout.leaves, bucket.layout.align)[0]


def _reorder(flat: torch.Tensor, old: BufferLayout, new: BufferLayout) -> torch.Tensor:
    result = flat.new_zeros(new.elements)
    for count, here, there in zip(old.counts, old.starts, new.starts, strict=True):
        result[there : there + count] = flat[here : here + count]
    return result
