"""The compressed mean of `backends/devices/_mean_plan.py` on a ``torch.distributed`` group."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, final

import numpy as np
import torch
from torch import Tensor

from dectool._utils._torch_compat import start_all_gather, start_all_to_all
from dectool.backends.devices import _reference_kernels
from dectool.backends.devices._mean_plan import MeanOperands, MeanPlan
from dectool.backends.devices._torch_device import TorchGpu
from dectool.communicator.arrays._devices import MeanSpec
from dectool.communicator.operations._rounds import blocks
from dectool.compression import Compressor
from dectool.errors import ArgumentError


@final
class GroupMean:
    """The mean of flat tensors like ``like``; on a GPU, create and call it on one stream.

    Attributes:
        start: The first element of the block that this rank reduces.
        width: The elements of that block.

    Raises:
        ArgumentError: The compressor has no kernel for this dtype on this device.
    """

    def __init__(self, group: Any, C: Compressor, like: Tensor, *, error_feedback: bool) -> None:
        self._group = group
        n = group.size()
        dtype = str(like.dtype).removeprefix("torch.")
        self._gpu = gpu = None if like.is_cpu else TorchGpu()
        if gpu and not (gpu.owns(like) and dtype in C.device_dtypes and gpu.can_compress(C)):
            raise ArgumentError(
                f"compression_hook: compressor={C.name!r} has no kernel for {dtype} on "
                f"{like.device}; use 'minmax8', on a CPU or on a GPU of NVIDIA or AMD"
            )
        padding = -len(like) % n if error_feedback else 0
        cuts = tuple(blocks(len(like) + padding, n).tolist())
        self._plan = MeanPlan(MeanSpec(C, dtype, len(like), cuts, group.rank(), n, error_feedback))
        self._tables = [_upload(table, like) for table in self._plan.tables]
        self.start = cuts[group.rank()]
        self.width = self._plan.width

    def __call__(
        self,
        z: Tensor,
        out: Tensor,
        y: Tensor,
        mean_error: Tensor,
        generators: Sequence[np.random.Generator],
    ) -> None:
        """Write the mean to ``out``; see :class:`MeanOperands` for the arguments."""
        plan = self._plan
        group = self._group
        slots = group.size() * plan.slot_bytes
        sizes = [slots, slots, plan.workspace_bytes]
        sent, received, workspace = z.new_empty(sum(sizes), dtype=torch.uint8).split_with_sizes(
            sizes
        )
        states = _upload(plan.pack_generators(generators), z) if generators else sent
        operands = MeanOperands(z, out, sent, received, y, mean_error, states, workspace)
        gpu = self._gpu
        memory: list[Any] = [gpu.memory(x) if gpu else x.numpy().view(np.uint8) for x in operands]
        stream = gpu and gpu.program("torch")

        def launch(phase: int) -> None:
            if gpu is None:
                _reference_kernels.run(plan.phases[phase], *memory)
            else:
                inputs = [*memory[1:], gpu.memory(self._tables[phase])]
                gpu.launch(plan.phases[phase], memory[0], inputs, stream)

        # On NCCL, `wait` makes only the current stream wait.
        launch(0)
        start_all_to_all(group, received, sent).wait()
        launch(1)
        own = sent.narrow(0, group.rank() * plan.slot_bytes, plan.slot_bytes)
        start_all_gather(group, sent, own).wait()
        launch(2)


def _upload(values: np.ndarray[Any, Any], like: Tensor) -> Tensor:
    """Copy an array to the device of a tensor, without a wait."""
    tensor = torch.from_numpy(values)
    return tensor if like.is_cpu else tensor.pin_memory().to(like.device, non_blocking=True)
