"""The state of a run at the end of a step, and the message in which it travels.

Invariant: its keys are also those of the run's checkpoint, so they are a stored format.

A message has the encoding of checkpoints, JSON and the bytes of each tensor, so that nothing is
unpickled. The tensors of a GPU pass through host memory, since training may leave no room for a
second copy there.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypedDict

import numpy as np
import torch

from dectool.communicator import Message
from dectool.communicator.arrays._packing import Phantom
from dectool.optim._checkpoint._storage import flatten, unflatten

logger = logging.getLogger("dectool.elastic")


class Setup(TypedDict):
    """What must be equal on ranks that train together, as text for error messages."""

    strategy: str
    parameters: dict[str, str]
    optimizers: list[str]


class RunState(TypedDict, total=False):
    """Where a program is at the end of a step, and its state there; dicts go by stepper number."""

    rank: int
    after: tuple[int, int]  # the stepper that has ended this step, and its position
    positions: dict[int, int]
    progress: tuple[int, object] | None  # the number of a framework's loop, and its counters
    counters: dict[str, int]  # StepCounters.offsets
    outer_loop: dict[str, int]  # the result of read_outer_loop, such as the epoch
    mark: Any  # an IterationStart, or in a message its plain form; None outside of comm.steps
    setups: dict[int, Setup]
    steppers: dict[int, dict[str, Any]]  # results of Trainable.capture or Trainable.save
    objects: dict[str, object] | None  # the registry's; None in a mere description of the run
    session: Sequence[Any] | None  # in a message, the fields of the run's RunSession
    is_exact: bool  # whether it is of Trainable.save, and so needs Trainable.resume
    rng: dict[str, Any] | None  # from this rank's own checkpoint, its random generators
    earlier_rng: tuple[int, dict[str, Any]] | None  # the position an iteration before, and theirs


class SavedStepper(NamedTuple):
    """A :class:`Trainable` in a checkpoint.

    Attributes:
        state: What :meth:`Trainable.restore` and :meth:`Trainable.resume` take.
        parts: For each optimizer, the same tensors as ``optim.save`` arranges them.
        strategy: The name and the fields of the strategy.
    """

    state: dict[str, Any]
    parts: list[dict[str, Any]]
    strategy: Any


class Trainable(Protocol):
    """A model with its optimizers and its strategy. What it returns shares the live tensors."""

    @property
    def awaits_step(self) -> bool:
        """Whether it holds averaged gradients for an optimizer that has yet to step."""

    @property
    def is_in_join(self) -> bool:
        """Whether the program is inside ``join()``, where ranks take different steps."""

    @property
    def device(self) -> torch.device:
        """Where its parameters are."""

    def count_optimizers(self) -> int:
        """Return how many optimizers are known to train it."""

    def describe(self) -> Setup:
        """Return what must be equal on ranks that train together."""

    def list_tensors(self) -> tuple[Sequence[torch.Tensor], Sequence[torch.Tensor]]:
        """Return the trained parameters, and all tensors that it restores; none of shards."""

    def check_finite(self) -> None:
        """Raise a ``BackendError`` if its parameters are not finite."""

    def should_skip_step(self) -> bool:
        """Return whether all ranks skip this step; raise before sharing non-finite values."""

    def capture_shown(self) -> dict[str, Any] | None:
        """Return what a joiner needs before it is admitted, if anything."""

    def capture(self) -> dict[str, Any]:
        """Return what a joiner gets; it waits for the means in flight."""

    def note_step_end(self) -> None:
        """Keep what :meth:`save` needs if the program has gone on before it is called."""

    def release(self) -> None:
        """Undo :meth:`note_step_end`."""

    def save(self, *, is_late: bool) -> SavedStepper:
        """Return this rank's whole state at the last step end, without communication.

        Raises:
            BackendError: It ``is_late``, and the program has changed the weights since.
        """

    def export(self, path: Path) -> None:
        """Write a plain PyTorch checkpoint."""

    def list_differences(self, saved: Mapping[str, Any]) -> list[str]:
        """Return the options that a saved state was begun with, and this one was not."""

    def restore_model(self, saved: Mapping[str, Any]) -> None:
        """Write the parameters and buffers of a state."""

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Continue from a state, without communication."""

    def resume(self, saved: Mapping[str, Any] | None) -> None:
        """Continue the strategy from a saved state, or from one that was loaded; collective."""


def find_mismatch(own: Setup, theirs: Setup, *, complete: bool) -> tuple[str, str, str] | None:
    """Return the first thing in which two set-ups differ, with both descriptions of it.

    Until a rank has taken a step, its set-up is not ``complete``: it may yet cast its model, or
    create optimizers. Even then it may add parameters, as the peer has.
    """
    # A state from a checkpoint has an empty strategy text, which matches any.
    pairs = [("strategy", own["strategy"], theirs["strategy"] or own["strategy"])]
    for name, text in own["parameters"].items():
        other = theirs["parameters"].get(name, "nowhere" if complete else text)
        # The dtype, which follows " in ", counts only once the set-up is complete.
        mine, other = (
            description if complete else description.split(" in ")[0]
            for description in (text, other)
        )
        pairs.append((name, mine, other))
    if complete and not {*own["optimizers"]} <= {*theirs["optimizers"]}:
        mine, other = (", ".join(setup["optimizers"]) for setup in (own, theirs))
        pairs.append(("the optimizer", mine, other))
    return next((pair for pair in pairs if pair[1] != pair[2]), None)


def encode(state: RunState, *, copy: bool) -> Message:
    """Return a state as a message: a JSON header, then one buffer of bytes per tensor.

    A meta tensor becomes a placeholder that counts with the size that it stands for. Without
    ``copy``, the buffers may share the memory of live CPU tensors.
    """
    flat = flatten(state, lenient=True)
    buffers = list[Any]()
    described = {}
    for name, x in flat.tensors.items():
        # In memory order, which needs no copy of a tensor in another memory format.
        order = sorted(range(x.ndim), key=x.stride, reverse=True)
        packed = x.permute(order).to("meta" if x.is_meta else "cpu", copy=copy).contiguous()
        described[name] = str(x.dtype).removeprefix("torch."), packed.shape, order
        buffers.append(Phantom((x.nbytes,), 1) if x.is_meta else _view_bytes(packed))
    text = json.dumps([flat.structure, described]).encode()
    return Message((np.frombuffer(text, np.uint8), *buffers), None)


def _view_bytes(x: torch.Tensor) -> Any:
    # Unlike numpy(), DLPack leaves the tensor's storage resizable.
    flat = x.reshape(-1)
    return np.from_dlpack(flat.view(torch.uint8)) if flat.numel() else np.empty(0, np.uint8)


def decode(message: Message, *, copy: bool) -> RunState:
    """Rebuild a state from a message of :func:`encode`.

    Without ``copy``, the tensors use the message's memory where possible.
    """
    # The first buffer is a JSON header; each further one has the bytes of one tensor.
    structure, described = json.loads(np.asarray(message.buffers[0]).tobytes())
    tensors = {}
    for (name, (dtype_name, shape, order)), data in zip(
        described.items(), message.buffers[1:], strict=True
    ):
        dtype = vars(torch)[dtype_name]
        # Meta tensors (Phantom) and empty ones have no bytes to view.
        if isinstance(data, Phantom) or not data.size:
            x = torch.empty(shape, dtype=dtype, device="meta" if data.size else "cpu")
        else:
            # from_numpy warns of read-only memory, and a view in a wider dtype must be aligned.
            is_usable = data.flags.writeable and not data.ctypes.data % dtype.itemsize
            x = torch.from_numpy(data if is_usable and not copy else data.copy())
            x = x.view(dtype).view(shape)
        # The dimensions were sent in memory order; undo that permutation.
        tensors[name] = x.permute(np.argsort(order).tolist())
    state: RunState = unflatten(structure, tensors)
    return state
