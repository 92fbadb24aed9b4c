"""The queries, streams, events and statistics of ``torch.cuda`` and ``torch.accelerator``.

An operator has finished on the CPU when its call returns. So streams and events never wait, and
only collectives can be in flight when the script synchronizes.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from types import FrameType
from typing import Self

import torch

from dectool._training._script_patches import GPU_QUERIES, GPU_RUNTIME
from dectool._utils._memory import resident_bytes
from dectool.errors import ArgumentError
from dectool.integrations.script import _state
from dectool.integrations.script._user_lines import serve_by_caller
from dectool.integrations.script.clock import _clock, _readings
from dectool.integrations.script.distributed import finish_collectives
from dectool.integrations.script.gpu._patching import answer, is_outside, replace
from dectool.sim.gpu import GPU, _presets

_NOTHING_TO_DO = (
    *("init", "empty_cache", "empty_host_cache", "ipc_collect", "set_stream"),
    *("set_per_process_memory_fraction", "set_sync_debug_mode", "reset_accumulated_memory_stats"),
    *("reset_accumulated_host_memory_stats", "reset_peak_host_memory_stats"),
    # The CPU's generator serves as the GPU's, and torch.manual_seed seeds it.
    *("manual_seed", "manual_seed_all", "seed", "seed_all"),
)

_DTYPES = frozenset(value for value in vars(torch).values() if isinstance(value, torch.dtype))
"""The dtypes of tensors on the virtual GPU, which are those of the CPU."""


@dataclass
class Properties:
    """What ``torch.cuda.get_device_properties`` returns; by default an A100's numbers."""

    name: str = "Virtual GPU"
    total_memory: int = 80 << 30
    major: int = 8
    minor: int = 0
    multi_processor_count: int = 108
    max_threads_per_multi_processor: int = 2048
    warp_size: int = 32
    L2_cache_size: int = 40 << 20
    is_integrated: int = 0
    is_multi_gpu_board: int = 0
    uuid: str = "virtual"

    def describe(self, gpu: GPU) -> None:
        """Take the numbers of a simulated GPU; without bfloat16, a custom one is like a V100."""
        like = _presets.recognize(gpu.name) or ("a100" if "bfloat16" in gpu.flops else "v100")
        self.major, self.minor, self.multi_processor_count = _presets.get_device(like)
        self.name = gpu.name
        self.total_memory = int(gpu.memory)
        if gpu.name in _presets.NAMES:  # scripts look for "H100" to report their utilization
            self.name = f"{'AMD' if gpu.name.startswith('mi') else 'NVIDIA'} {gpu.name.upper()}"


properties = Properties()

on_synchronize: list[Callable[[], None]] = []
"""Called when the host waits for the GPU."""


def count_gpus() -> int:
    """Return the number of GPUs that the script sees."""
    return _state.rank.local_size if _state.rank else 1


def find_index(device: object = None) -> int:
    """Return the index of a GPU, or that of the current one."""
    if isinstance(device, str):
        device = torch.device(device)
    index = device if isinstance(device, int) else getattr(device, "index", None)
    if index is None:
        return _DeviceGuard.current
    if index >= count_gpus():
        raise ArgumentError(
            f"the script selects GPU {index}, but this node has {count_gpus()}, one for each of "
            "its ranks; raise -n or --ranks-per-node, or change the script's list of devices"
        )
    return int(index)


class _DeviceGuard:
    """``torch.cuda.device``: a block in which another GPU is the current one."""

    current = 0

    def __init__(self, device: object) -> None:
        self.idx = find_index(getattr(device, "device", device))
        self._previous = self.idx

    def __enter__(self) -> None:
        self._previous = _DeviceGuard.current
        set_device(self.idx)

    def __exit__(self, *error: object) -> None:
        _DeviceGuard.current = self._previous


def set_device(device: object) -> None:
    """Make a GPU the script's current one."""
    if (index := find_index(device)) >= 0:  # PyTorch ignores a negative index
        _DeviceGuard.current = index


def synchronize(*args: object, **named: object) -> None:
    """Wait for the collectives in flight, and for the simulated GPU."""
    finish_collectives()
    for function in on_synchronize:
        function()


class Event:
    """An event that records the time of the script's clock."""

    def __init__(self, *args: object, **named: object) -> None:
        self._time: float | None = None

    def record(self, stream: object = None) -> None:
        """Note the time; earlier work is done, as it runs on the CPU."""
        self._time = _clock.active.read() if _clock.active else time.perf_counter()

    def elapsed_time(self, end_event: Event) -> float:
        """Return the time from this event to another [ms]."""
        if self._time is None or end_event._time is None:
            raise ArgumentError("both events must be recorded before calculating elapsed time")
        if _readings.active is not None:
            # A script may act on this time, as on that of any clock.
            _readings.active.note_reading()
        return 1e3 * (end_event._time - self._time)

    def query(self) -> bool:
        """Return true."""
        return True

    def wait(self, stream: object = None) -> None:
        """Do nothing."""

    synchronize = wait


class Stream:
    """A stream whose work is done when it is submitted."""

    cuda_stream = 0
    stream_id = 0

    def __init__(self, device: object = None, priority: int = 0, **named: object) -> None:
        self.device_index = find_index(device)
        self.priority = priority
        self.device = torch.device("cuda", self.device_index)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        """Do nothing: the virtual GPU has only one stream."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Stream)

    def __hash__(self) -> int:
        return 0

    def record_event(self, event: Event | None = None) -> Event:
        """Record an event, and return it."""
        (event := event or Event()).record()
        return event

    def query(self) -> bool:
        """Return true."""
        return True

    def wait_event(self, event: object = None) -> None:
        """Do nothing."""

    wait_stream = synchronize = wait_event


class _StreamContext(nullcontext[None]):
    def __init__(self, stream: Stream | None) -> None:
        super().__init__()


class _Memory:
    """Statistics of the GPU's memory, for which that of the rank's process stands in."""

    def __init__(self) -> None:
        self._inherited = 0  # the resident bytes at the last rebase(), which do not count
        self._peak = 0  # the largest reading since the last reset [byte]

    def rebase(self) -> None:
        """Count from the memory that the process has now."""
        self._inherited = resident_bytes(os.getpid())
        self._peak = 0

    def current(self, device: object = None) -> int:
        """Return the growth of the resident memory, at least 1 MiB, and update the peak."""
        # A reading takes system calls, which a GPU's does not.
        with _clock.pause_timing():
            now = max(1 << 20, resident_bytes(os.getpid()) - self._inherited)
        self._peak = max(self._peak, now)
        return now

    def peak(self, device: object = None) -> int:
        self.current()
        return self._peak

    def reset(self, device: object = None) -> None:
        self._peak = 0

    def free_and_total(self, device: object = None) -> tuple[int, int]:
        return max(0, properties.total_memory - self.current()), properties.total_memory

    def statistics(self, device: object = None) -> dict[str, int]:
        """Stand in for ``torch.cuda.memory_stats``; any other counter reads as zero."""
        values = {"current": self.current(), "peak": self.peak()}
        kinds = ("allocated", "reserved", "active", "requested")
        named = {f"{kind}_bytes.all.{k}": v for kind in kinds for k, v in values.items()}
        return defaultdict(int, named)

    def summary(self, device: object = None, abbreviated: bool = False) -> str:
        return f"{properties.name}: {self.current() >> 20} MiB, at most {self.peak() >> 20} MiB"


memory = _Memory()


def _functions() -> dict[str, Callable[..., object]]:
    """Return the replacements of the functions that only a caller who sees a GPU calls."""
    groups: dict[tuple[str, ...], Callable[..., object]] = {
        _NOTHING_TO_DO: lambda *args, **named: None,
        ("set_device", "set_device_index", "set_device_idx"): set_device,
        ("current_device", "current_device_index", "current_device_idx"): find_index,
        ("synchronize",): synchronize,
        ("current_stream", "default_stream"): lambda device=None: Stream(device),
        ("stream",): _StreamContext,
        ("get_device_properties",): lambda device=None: properties,
        ("get_device_name",): lambda device=None: properties.name,
        ("get_arch_list",): lambda: [f"sm_{properties.major}{properties.minor}"],
        ("is_bf16_supported", "is_tf32_supported"): lambda *a, **k: properties.major >= 8,
        ("can_device_access_peer",): lambda device, peer_device: True,
        ("is_current_stream_capturing",): lambda: False,
        ("utilization", "memory_usage", "temperature", "power_draw", "clock_rate"): lambda *a: 0,
        ("memory_allocated", "memory_reserved", "memory_cached"): memory.current,
        ("device_memory_used",): memory.current,
        ("max_memory_allocated", "max_memory_reserved", "max_memory_cached"): memory.peak,
        ("reset_peak_memory_stats", "reset_max_memory_allocated"): memory.reset,
        ("reset_max_memory_cached",): memory.reset,
        ("mem_get_info", "get_memory_info"): memory.free_and_total,
        ("memory_stats",): memory.statistics,
        ("host_memory_stats",): lambda: defaultdict(int),  # nothing is pinned
        ("get_allocator_backend",): lambda: "native",
        ("get_per_process_memory_fraction",): lambda device=None: 1.0,
        ("get_sync_debug_mode",): lambda: 0,
        ("memory_summary",): memory.summary,
        ("memory_snapshot",): lambda *args: [],
        ("initial_seed",): lambda device=None: torch.initial_seed(),
        ("get_rng_state",): lambda device="cuda": torch.get_rng_state(),
        ("get_rng_state_all",): lambda: [torch.get_rng_state() for _ in range(count_gpus())],
        ("set_rng_state",): _set_rng_state,
        ("set_rng_state_all",): lambda states: [*map(_set_rng_state, states)] and None,
    }
    return {name: function for names, function in groups.items() for name in names}


def _set_rng_state(new_state: torch.Tensor, device: object = "cuda") -> None:
    if len(new_state) == len(torch.get_rng_state()):  # else it was saved on a real GPU
        torch.set_rng_state(new_state)


def _list_generators(frame: FrameType, real: object) -> object:
    return (torch.default_generator,) * count_gpus() if is_outside(frame) else real


def _forward_to(function: Callable[..., object]) -> Callable[..., object]:
    """Return a new function, since ``replace`` gives each the name of its own original."""
    return lambda *args, **named: function(*args, **named)


def install() -> None:
    """Replace the runtime API of ``torch.cuda`` and ``torch.accelerator`` by the virtual GPU's.

    Queries such as ``is_available`` report a GPU only to the script and its frameworks. PyTorch and
    dectool see none, and so use their CPU code.
    """
    cuda = torch.cuda
    accelerator = torch.accelerator
    memory.rebase()
    # GPU memory is reported as the growth of this process; a forked rank counts anew.
    os.register_at_fork(after_in_child=memory.rebase)
    # Each function is replaced in all of these modules that export it.
    functions = _functions()
    submodules = [
        getattr(package, name, None)
        for package in (cuda, accelerator)
        for name in ("memory", "random")
    ]
    for module in (cuda, accelerator, *submodules):
        for name, function in functions.items():
            replace(GPU_RUNTIME, module, name, _forward_to(function))
    # answer() takes the result for the script, and then that for PyTorch and dectool.
    for module in (cuda, accelerator):
        answer(module, "is_available", lambda: True, False)
        answer(module, "device_count", count_gpus, 0)
    answer(cuda, "is_initialized", lambda: True, False)
    answer(accelerator, "current_accelerator", lambda: torch.device("cuda"), None)
    answer(torch.backends.cuda, "is_built", lambda: True, False)
    answer(torch.distributed, "is_nccl_available", lambda: True, False)
    answer(torch.backends.mps, "is_available", lambda: False, False)
    name = "get_device_capability"  # the only function whose result differs between the two
    replace(GPU_RUNTIME, cuda, name, lambda device=None: (properties.major, properties.minor))
    replace(GPU_RUNTIME, accelerator, name, lambda device=None: {"supported_dtypes": _DTYPES})
    replace(GPU_RUNTIME, cuda.nccl, "version", lambda: (2, 27, 3))
    # Profiling has nothing to record.
    for name in ("range_push", "range_pop", "range_start", "range_end", "mark"):
        replace(GPU_RUNTIME, cuda.nvtx, name, lambda *args, **named: 0)
    for name in ("start", "stop"):
        replace(GPU_RUNTIME, cuda.profiler, name, lambda: None)
    classes = {"Stream": Stream, "Event": Event, "StreamContext": _StreamContext}
    for name, kind in {**classes, "device": _DeviceGuard, "device_of": _DeviceGuard}.items():
        GPU_RUNTIME.set(cuda, name, kind)
    GPU_RUNTIME.set(accelerator, "device_index", _DeviceGuard)
    if torch.version.cuda is None:  # torchvision compares a CUDA build's version with its own
        serve_by_caller(
            GPU_QUERIES, torch.version, {"cuda": lambda f, _: "12.8" if is_outside(f) else None}
        )
    serve_by_caller(GPU_QUERIES, cuda, {"default_generators": _list_generators})
