"""The argument ``device`` of a solve: its checks, and the GPU that it means in each process."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, cached_property
from typing import TYPE_CHECKING, Any, final

from dectool._batched._graph_breaks import NotVectorized
from dectool._solve.arguments._offload import check_offload
from dectool._utils._optional import require
from dectool.communicator.arrays._devices import install, shares_device
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.problems.objectives._no_problem import NoProblem

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice

_RECORDS_SHARE = 1 / 8
"""Share of a GPU's memory that the records of a ``TorchAlgorithm`` may take."""


class DeviceError(ArgumentError):
    """A run lacks the GPU or memory that it needs. No key has that, so no study stores it."""


@final
class SolveDevice:
    """The device of a run, which each process opens at its first use.

    Attributes:
        name: Such as "cuda".
        runs_steps: Whether the steps of a real process run there too, and not only the problem.
        batch_size: That of the run.
        stacks_ranks: Whether it has the state of all ranks of "stacked".
        is_tentative: Whether that state moves to the host if a check fails, as it does by default.
        fallbacks: A warning for each line of code that has needed the host in this process.
        sizes: Those of the opened device; before that, those of a resumed history.
        round_bytes: Size of the iterates of a simulated ``TorchAlgorithm``, if the device may
            measure them [byte].
        records: Number of records that it has measured.
    """

    def __init__(
        self,
        name: str,
        runs_steps: bool,
        batch_size: int | None,
        stacks_ranks: bool,
        is_tentative: bool,
    ) -> None:
        self.name = name
        self.runs_steps = runs_steps
        self.batch_size = batch_size
        self.stacks_ranks = stacks_ranks
        self.is_tentative = is_tentative
        self._notes: dict[str, str] = {}
        self.fallbacks: list[str] = []
        self.sizes: dict[str, int] = {}
        self.round_bytes = 0
        self.records = 0
        self._opened: ArrayDevice | None = None

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "fallbacks": [], "_opened": None}

    def describe(self) -> dict[str, Any]:
        """Return the entries of ``history.about`` that the device has found during the run."""
        return {**self._notes, "sizes": dict(self.sizes)} if self.sizes else dict(self._notes)

    def offload(self, reason: str) -> None:
        """Keep the state on the host from now on, and start with an empty device."""
        self.close()
        self._opened = None
        self.stacks_ranks = False
        self._notes = {"offload": reason}

    def _note_fallback(self, message: str) -> None:
        if self.is_tentative:
            line, what, *_ = re.split(r": |; |, which", message)
            raise NotVectorized(f"needs the CPU ({os.path.basename(line)}: {what})")
        self.fallbacks.append(message)

    def open(self) -> ArrayDevice:
        """Return the device of this process.

        Raises:
            DeviceError: There is none.
            MissingDependencyError: PyTorch is not installed.
        """
        if self._opened is None:
            torch_device = find_gpu(self.name)
            from dectool._device_arrays._device import ArrayDevice

            codec = None
            if self.stacks_ranks:
                from dectool.backends.devices._row_codec import RowCodec

                codec = RowCodec()
            self._opened = ArrayDevice(torch_device, self._note_fallback, self.batch_size, codec)
            self._opened.sizes = self.sizes
            self._opened.notes = self._notes
        return self._opened

    @cached_property
    def most_pending(self) -> int:
        """The number of records whose iterates may wait on the device for those of other ranks.

        It is 0 if the host measures the iterates. A record holds three more copies of them.
        """
        if not self.round_bytes:
            return 0
        return max(0, int(_RECORDS_SHARE * self.open().memory / self.round_bytes) - 3)

    @contextmanager
    def accept_tensors(self) -> Iterator[None]:
        """Let simulated ranks communicate tensors on this GPU, as real processes can."""
        from dectool.backends.devices._arrays import Arrays
        from dectool.backends.devices._torch_device import TorchGpu

        with self.open().selected():
            previous = install(Arrays(TorchGpu()))
            try:
                with shares_device.set(True):
                    yield
            finally:
                install(previous)

    def confirm_graphs(self) -> None:
        """Raise an ``ArgumentError`` if a CUDA graph of this process has given wrong gradients."""
        if self._opened is not None:
            self._opened.confirm_graphs()

    def close(self) -> None:
        """Free the problem's data on the device."""
        self.is_tentative = False
        if self._opened is not None:
            self._opened.release()


def name_device(device: object) -> str:
    """Return the name of a device, and "cpu" for ``None``.

    Raises:
        ArgumentError: It names no device.
    """
    name = "cpu" if device is None else str(device)
    if not re.fullmatch(r"(cpu|cuda)(:\d+)?", name):
        raise ArgumentError(
            f"device={device!r} is not supported; expected 'cpu', 'cuda' (also for AMD GPUs), or a "
            "GPU such as 'cuda:1'"
        )
    return name


def check_device(
    device: Any,
    problem: Problem,
    backend: str,
    batch_size: int | None = None,
    *,
    offload: Any = None,
    has_channel: bool = False,
) -> SolveDevice | None:
    """Return the device of a run, or ``None`` for the CPU; the ranks check that it exists.

    Raises:
        ArgumentError: It names no device, or the problem or ``offload`` does not suit it.
    """
    name = name_device(device)
    has_device = name.startswith("cuda")
    stacks_ranks = check_offload(offload, backend, has_device=has_device, has_channel=has_channel)
    if not has_device:
        return None
    check_problem(name, problem)
    if isinstance(problem, NoProblem) and backend != "mpi" and (has_channel or not stacks_ranks):
        raise ArgumentError(
            f"device={name!r}, but there is no problem, which is all that backend={backend!r} "
            "evaluates on a device; use backend='mpi' to run the steps there, or omit device"
        )
    is_tentative = stacks_ranks and offload is None
    return SolveDevice(name, backend == "mpi", batch_size, stacks_ranks, is_tentative)


def is_out_of_memory(error: BaseException | None) -> bool:
    """Return whether an error, or one that has caused it, is that of a full GPU."""
    torch = require("torch", extra="torch", purpose="a device")
    while error is not None and not isinstance(error, torch.OutOfMemoryError):
        error = error.__cause__
    return error is not None


def check_problem(name: str, problem: Problem) -> None:
    """Raise an ``ArgumentError`` if a problem cannot be evaluated on the device of this name."""
    if reason := problem._explain_cpu_only():
        raise ArgumentError(f"device={name!r}, but {reason}, or omit device")


def find_gpu(name: str) -> Any:
    """Return the ``torch.device`` of this process."""
    from dectool.backends.devices._selection import read_local_rank

    torch = require("torch", extra="torch", purpose=f"device={name!r}")
    if os.environ.get("DECTOOL_DEVICE", "cuda") != "cuda":  # a mock, whose arrays are CPU tensors
        return torch.device("cpu")
    if not torch.cuda.is_available():
        why = "finds no GPU; run on a machine with one, and check it with `dectool doctor`"
        if not torch.backends.cuda.is_built():
            why = "is built without CUDA; install a CUDA build of PyTorch"
        raise DeviceError(f"device={name!r}, but PyTorch {torch.__version__} {why}, or omit device")
    try:
        torch.cuda.init()
    except RuntimeError as error:
        error.add_note(
            "A forked process, such as a rank of 'sim-processes', cannot start CUDA if its parent "
            "has looked for a GPU. Use backend='sim', or set DECTOOL_START_METHOD=spawn."
        )
        raise
    count = torch.cuda.device_count()
    index = torch.device(name).index
    if index is None:
        # A rank that still sees all GPUs of its node may not have selected its own.
        index = torch.cuda.current_device() or (read_local_rank() or 0) % count
    if index >= count:
        raise DeviceError(
            f"device={name!r}, but the last GPU of this process is 'cuda:{count - 1}'; pass "
            "device='cuda', which gives each process its own"
        )
    return torch.device("cuda", index)


@cache  # once per process
def mention_idle_gpus() -> None:
    """Log that a run on the CPU could use the GPUs that this process sees, if there are any."""
    from dectool.backends.devices._visibility import visible

    if visible(os.environ):
        logging.getLogger("dectool").warning(
            "solve computes on CPUs, although its ranks have GPUs; pass device='cuda' (--device "
            "cuda) to use them, or device='cpu' to hide this note"
        )
