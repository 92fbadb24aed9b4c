"""Parameters of a model as views of flat buffers.

Parameters keep their addresses, so views that a program holds stay valid: averages on a node are
summed in place, and other results are copied back. Two alternating slots in shared memory would
break such views, and are slower than the averages of `backends/mpi/operations/_cliques.py`.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any, final

import torch
from torch.utils.dlpack import from_dlpack

from dectool.communicator.arrays._buckets import Buckets
from dectool.communicator.arrays._devices import ON_DEVICE, lives_on_device
from dectool.communicator.arrays._packing import Buffer
from dectool.communicator.arrays._spec import Spec
from dectool.errors import ArgumentError
from dectool.optim._params._recurrent import WeightBlock, rearrange


@final
class Parameters:
    """The parameters of an optimizer; those that are trained are views of flat buffers.

    Args:
        optimizer: The optimizer.
        names: Names of the parameters in the model, for messages and checkpoints.
        room: Returns the memory for a flat buffer, from zeros like it.
        align: Alignment of each parameter [byte].
        blocks: cuDNN's weight buffers, which stay whole. The caller may add some later.

    Attributes:
        all: All parameters of the optimizer, in its order.
        trained: Those that require a gradient.
        x: The trained ones as flat buffers, one for each dtype.
        keeps_frozen: Whether a parameter stays among the trained when it is frozen.
        previous: The trained parameters before the last change of the layout.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        names: Mapping[torch.nn.Parameter, str],
        room: Callable[[Buffer], Buffer],
        align: int,
        blocks: Sequence[WeightBlock],
    ) -> None:
        """Move an optimizer's trained parameters into flat buffers, of which they become views."""
        self._align = align  # of each parameter [byte]
        self._blocks = blocks
        self._room = room  # returns the memory for a flat buffer, given zeros like it
        self._optimizer = optimizer
        self._names = names
        self.keeps_frozen = False  # whether a parameter stays in the buffers when it is frozen
        self.all = parameters_of(optimizer)
        self.trained: list[torch.nn.Parameter] = []
        # Each parameter with its view and the view's address, to notice if its data is replaced.
        self._views: list[tuple[torch.nn.Parameter, torch.Tensor, int]] = []
        self.lay_out(self.trainable())

    def name(self, parameter: torch.nn.Parameter) -> str:
        """Return a parameter's name in the model, or its number in the optimizer."""
        known = self._names.get(parameter)
        if known is not None:
            return f"parameter {known!r}"
        index = next(i for i, other in enumerate(self.all) if other is parameter)
        return f"parameter {index} of the optimizer"

    def trainable(self) -> list[torch.nn.Parameter]:
        """Return the optimizer's parameters that require a gradient now, or still have one."""
        # StyleGAN freezes a model between the backward pass and the step, which still updates it.
        kept = {id(p) for p in self.trained if self.keeps_frozen or p.grad is not None}
        return [p for p in parameters_of(self._optimizer) if p.requires_grad or id(p) in kept]

    def outdated(self) -> bool:
        """Call :meth:`take_back`; return whether parameters were added, frozen or unfrozen.

        While all parameters are frozen, the layout stays as it is.
        """
        self.take_back()
        trainable = self.trainable()
        return bool(trainable) and not same(trainable, self.trained)

    def is_converted(self) -> bool:
        """Return whether the dtype, device or shape of a parameter has changed."""
        # A parameter that still has the address of its view of the flat buffer is not examined.
        return any(
            parameter.data_ptr() != address and _find_difference(parameter, view)
            for parameter, view, address in self._views
        )

    def undo_conversion(self) -> None:
        """Give the parameters that were only cast or moved their positions in the buffers back."""
        for parameter, view, address in self._views:
            if parameter.data_ptr() != address and not parameter.is_meta:
                # It may have been cast to a shorter type, and back again.
                dtypes = parameter.dtype, torch.float16, torch.bfloat16
                if any(torch.equal(parameter, view.to(dtype).to(parameter)) for dtype in dtypes):
                    parameter.data = view

    def take_back(self) -> None:
        """Move parameters back into the flat buffers, if a cast or an assignment moved them out.

        Raises:
            ArgumentError: The shape, dtype or device of a parameter has changed.
        """
        for parameter, view, address in self._views:
            if parameter.data_ptr() != address or parameter.dtype != view.dtype:
                if attribute := _find_difference(parameter, view):
                    raise ArgumentError(
                        f"{self.name(parameter)} has {attribute} {getattr(parameter, attribute)}, "
                        f"but had {getattr(view, attribute)} when it was wrapped; cast and move "
                        "the model before creating the DistributedOptimizer"
                    )
                view.copy_(parameter.data)
                parameter.data = view

    def lay_out(self, trained: list[torch.nn.Parameter]) -> None:
        """Move the given parameters into new flat buffers, of which their ``data`` become views."""
        self.all = parameters_of(self._optimizer)
        self.previous = self.trained
        self.trained = trained
        staying = set(trained)
        for parameter, _, address in self._views:
            if parameter not in staying and parameter.data_ptr() == address:
                # It is no longer trained, and as a view it would keep the whole old buffer alive.
                parameter.data = parameter.data.clone()
        for block in self._blocks:
            if staying.isdisjoint(block.offsets) and block.offsets.keys() & self.previous:
                block.move_to(next(iter(block.offsets)).new_zeros(block.elements))
        if not self.trained:
            raise ArgumentError(
                "no parameter of the optimizer requires a gradient, so there is nothing to train; "
                "set requires_grad on some"
            )
        self._refuse_shared_memory()
        specs = [spec(parameter) for parameter in trained]
        x = Buckets(specs, bucket_bytes=None, align=self._align)
        # A frozen parameter must stay outside of the buffers, so it separates its block.
        blocks = [block for block in self._blocks if staying.issuperset(block.offsets)]
        x = x._like([rearrange(bucket, trained, blocks) for bucket in x])
        # The backend provides the memory, in which it may be able to average in place.
        self.x = x._in(self._room)
        arrays: dict[Any, torch.Tensor] = dict(zip(trained, self.x.views, strict=True))
        memories = {parameter: _with_own_storage(array) for parameter, array in arrays.items()}
        self._absent_biases = []
        for block in blocks:
            first = arrays[next(iter(block.offsets))]
            memory = _with_own_storage(first.as_strided((block.elements,), (1,)))
            memories.update({p: memory[offset:] for p, offset in block.offsets.items()})
            self._absent_biases += [memory[start:stop] for start, stop in block.find_gaps()]
        self._views = []
        for parameter, memory in memories.items():
            # The view has the parameter's shape and strides, in the memory of the new buffer.
            view = view_like(memory, parameter)
            view.copy_(parameter.data)
            parameter.data = view
            # The address later shows whether the program has replaced ``parameter.data``.
            self._views.append((parameter, view, view.data_ptr()))

    def clear_absent_biases(self) -> None:
        """Zero the padding that cuDNN reads as biases, in case a strategy has written to it."""
        for padding in self._absent_biases:
            padding.zero_()

    def _refuse_shared_memory(self) -> None:
        """Raise if two parameters share memory, which moving them would separate.

        Raises:
            ArgumentError: Names both.
        """
        seen: dict[int, torch.nn.Parameter] = {}
        for parameter in self.trained:
            other = seen.setdefault(parameter.data_ptr(), parameter)
            if other is not parameter and parameter.numel() and not parameter.is_meta:
                raise ArgumentError(
                    f"{self.name(other)} and {self.name(parameter)} share their memory; tie "
                    "weights by sharing one Parameter instead: b.weight = a.weight"
                )


def _with_own_storage(x: torch.Tensor) -> torch.Tensor:
    """Return the same memory under a new storage object, where DLPack supports the device.

    safetensors and Accelerate take tensors with a common storage for tied weights, and save only
    one of them.
    """
    if x.device.type not in ("cpu", "cuda"):
        return x
    # DLPack exports only from the current GPU.
    with torch.cuda.device(x.device) if x.device.type == "cuda" else nullcontext():
        return from_dlpack(x)


def _find_difference(a: torch.Tensor, b: torch.Tensor) -> str | None:
    """Return the name of the first of dtype, device and shape in which two tensors differ."""
    return next((x for x in ("dtype", "device", "shape") if getattr(a, x) != getattr(b, x)), None)


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.nn.Parameter]:
    """Return the parameters of all groups, in order."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def same(a: Sequence[torch.Tensor], b: Sequence[torch.Tensor]) -> bool:
    """Return whether two sequences hold the same tensor objects."""
    return len(a) == len(b) and all(map(operator.is_, a, b, strict=True))


def spec(tensor: torch.Tensor) -> Spec:
    """Return the specification of a flat array for a tensor."""
    return Spec((tensor.numel(),), dtype_name(tensor), origin(tensor))


def dtype_name(tensor: torch.Tensor) -> str:
    """Return the name of a tensor's dtype, such as "float32"."""
    return str(tensor.dtype).removeprefix("torch.")


def origin(tensor: torch.Tensor) -> str:
    """Return the origin of a tensor for :class:`Spec`: "meta" without data, else "torch"."""
    if tensor.is_meta:
        return "meta"
    return f"torch{ON_DEVICE}" if lives_on_device(tensor) else "torch"


def memory_format(tensor: torch.Tensor) -> tuple[int, ...]:
    """Return the strides that a tensor has without gaps.

    Example:
        >>> image = torch.zeros(2, 3, 4, 5)
        >>> memory_format(image), memory_format(image.to(memory_format=torch.channels_last))
        ((60, 20, 5, 1), (60, 1, 15, 3))
    """
    if tensor.is_contiguous():  # a hundred times faster, and the case of nearly all parameters
        sizes = [max(1, size) for size in tensor.shape]
        return tuple(math.prod(sizes[index + 1 :]) for index in range(len(sizes)))
    return torch.empty_like(tensor, device="meta").stride()


def view_like(flat: torch.Tensor, tensor: torch.Tensor) -> torch.Tensor:
    """Return a view of a flat array with the shape and memory format of a tensor."""
    return flat.as_strided(tensor.shape, memory_format(tensor), flat.storage_offset())
