"""A GPU as a compute model."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, ClassVar, final

import numpy as np

from dectool._gpu_work import ATTENTION, Operator
from dectool._utils import _units as units
from dectool.compression._compressor import find_kernel_info
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.sim import _validation as values
from dectool.sim.compute import ComputeModel, Times
from dectool.sim.gpu import _presets

_DTYPES = ("float64", "float32", "tf32", "float16", "bfloat16")

HOST_CODEC, HOST_COPY = 1e9, 12e9
"""Assumed rates of compressors that run on the host, and of the copy to it [byte/s]."""

_HOST_PER_LAUNCH = 4
"""Time of Python, the dispatcher and autograd per kernel, in bare launches; assumed."""


@final
@dataclasses.dataclass(frozen=True, repr=False)
class GPU(ComputeModel):
    """A GPU that times each operator by a roofline.

    An operator takes ``launch`` plus the larger of its FLOPs over the effective peak rate and its
    memory traffic over the effective bandwidth. The host issues operators ahead of the device,
    which waits for it if they are small. The host waits for the device once per pass. Compression
    and sums queue on the same device, and 16-bit values are timed as reduced in 16 bits. See
    ``benchmarks/README.md`` for the sources of the presets' constants, and for the error.

    As the ``compute`` of a run, it times the operators of :func:`dectool.optim.count_flops`, or a
    plain FLOP count at the fastest rate.

    Args:
        name: Name in reports.
        flops: Peak rate of matrix products [FLOP/s] by dtype: "float32", and any of "float64",
            "tf32", "float16" and "bfloat16". A missing dtype has the rate of float32.
        bandwidth: Peak bandwidth of the memory [byte/s].
        memory: Size of the memory [byte].
        compute_efficiency: Fraction of the peak rate that operators reach, in (0, 1].
        float32_factor: Factor on that fraction in float32 and float64, without tensor cores.
        attention_factor: Factor on that fraction in fused attention.
        memory_efficiency: Fraction of the bandwidth that operators reach, in (0, 1].
        launch: Fixed time per kernel [s].
        host: Time in which the host issues one kernel [s]; default: 4 times ``launch``.
        interference: Time by which communication delays the computation that it overlaps with, as a
            fraction of the overlap.
        jitter: Random variation of a step's time: sigma of a log-normal distribution.
        source: Where the numbers come from; stored in cluster files.

    Raises:
        ArgumentError: A value is out of range, or a dtype or a unit is unknown.
        ArgumentTypeError: A value has the wrong type.

    Example:
        >>> gpu = GPU.preset("a100", compute_efficiency=0.5, launch=0)
        >>> gpu.seconds(1.0, flops=156e12)
        1.0
        >>> GPU("mine", {"float32": "20TFLOPS"}, bandwidth="500GB/s", memory="16GiB").memory
        17179869184.0
    """

    name: str
    flops: Mapping[str, Any]
    bandwidth: Any
    memory: Any
    _: dataclasses.KW_ONLY
    compute_efficiency: float = 1.0
    float32_factor: float = 1.0
    attention_factor: float = 1.0
    memory_efficiency: float = 0.64
    launch: Any = 5e-6
    host: Any = None
    interference: float = 0.02
    jitter: float = 0.02
    source: str = ""

    _revision: ClassVar[int] = 2  # a part of the keys of stored runs, so it never changes

    def __post_init__(self) -> None:
        """Check the arguments, and convert units."""
        checked = {key: check(key, getattr(self, key)) for key, check in _CHECKS.items()}
        vars(self).update(checked)

    @classmethod
    def preset(cls, name: str, **changes: Any) -> GPU:
        """Return one of :meth:`presets`, with the arguments in ``changes`` replaced.

        Raises:
            ArgumentError: The name is unknown, or a change is invalid.
        """
        return cls(**_presets.arguments(values.text("name", name))).replace(**changes)

    @staticmethod
    def presets() -> tuple[str, ...]:
        """Return the names of the presets; the ``source`` of each says what is assumed."""
        return _presets.NAMES

    def replace(self, **changes: Any) -> GPU:
        """Return this GPU with some arguments replaced."""
        values.check_keys(changes, _CHECKS)
        return dataclasses.replace(self, **changes)

    def to_dict(self) -> dict[str, Any]:
        """Return the arguments that a cluster file stores; of a preset, those that differ."""
        given = {key: getattr(self, key) for key in _CHECKS}
        if self.name not in _presets.NAMES:
            return {key: one for key, one in given.items() if one is not None}
        base = vars(GPU.preset(self.name))
        return {key: one for key, one in given.items() if key == "name" or one != base[key]}

    def __hash__(self) -> int:
        return hash(self.name)

    def __repr__(self) -> str:
        given = [f"{k}={v!r}" for k, v in self.to_dict().items() if k not in ("name", "source")]
        call = "GPU.preset" if self.name in _presets.NAMES else "GPU"
        return f"{call}({', '.join([repr(self.name), *given])})"

    # -- time --------------------------------------------------------------------------------------

    def time(self, operators: Iterable[Operator]) -> float:
        """Return the total time of some operators on the device, without the host's [s]."""
        return sum(map(self._time_one, operators), 0.0)

    def _time_one(self, operator: Operator) -> float:
        nbytes, flops, dtype, kernels, *kind = operator
        seconds = nbytes / (self.bandwidth * self.memory_efficiency)
        if flops:
            dtype = dtype if dtype in self.flops else "float32"
            rate = self.flops[dtype] * self.compute_efficiency
            rate *= self.float32_factor if dtype in ("float32", "float64") else 1.0
            rate *= self.attention_factor if ATTENTION in kind else 1.0
            seconds = max(seconds, flops / rate)
        return float(kernels * self.launch + seconds)

    @property
    def _host(self) -> float:
        return float(_HOST_PER_LAUNCH * self.launch if self.host is None else self.host)

    def _issue(self, operator: Operator, host: float, device: float) -> tuple[float, float]:
        """Return the times of the host and of the device after one more operator [s]."""
        host += operator[3] * self._host
        return host, max(host, device + self._time_one(operator))

    def _finish_times(self, operators: Iterable[Operator]) -> list[float]:
        """Return 0, and the time at which each operator ends [s], on a device that was idle."""
        host, ends = 0.0, [0.0]
        for operator in operators:
            host, end = self._issue(operator, host, ends[-1])
            ends.append(end)
        return ends

    def codec_time(self, compressor: str, what: str, nbytes: float) -> float:
        """Return the time [s] to "compress", "decompress" or "sum" some uncompressed bytes."""
        if what == "sum":
            return self.time([Operator(3 * nbytes)])
        kernels = find_kernel_info(compressor)
        if kernels is None:
            return nbytes / HOST_COPY + (0.0 if compressor == "identity" else nbytes / HOST_CODEC)
        phase = what != "compress"
        traffic = kernels.traffic[phase] * nbytes
        return self.time([Operator(traffic, kernels=kernels.launches[phase])])

    def draw(self, rng: np.random.Generator, size: int) -> Times:
        """Return each rank's factor of jitter, whose mean is 1."""
        return np.exp(self.jitter * rng.standard_normal(size) - self.jitter**2 / 2)

    def seconds(self, drawn: Any, flops: float | None) -> Any:
        """Return the time [s] of a count's operators, or of plain FLOPs at the fastest rate."""
        if flops is None:
            raise ArgumentError(
                "GPU requires the work of a computation: use comm.computing(flops=...), or pass "
                "flops=optim.count_flops(model, batch) to DistributedOptimizer"
            )
        if operators := getattr(flops, "operators", None):
            return drawn * self._finish_times(operators)[-1]
        if not np.all((np.asarray(flops) >= 0.0) & (np.asarray(flops) < math.inf)):
            raise ArgumentError(f"computing: flops={flops!r} must be finite and at least 0")
        return drawn * flops / (max(self.flops.values()) * self.compute_efficiency)

    @property
    def needs_work(self) -> bool:
        """True, since the time is that of the operators."""
        return True

    def gpu(self, rank: int) -> GPU:
        """Return this GPU, which all ranks have."""
        return self


@final
class OnGPUs(ComputeModel):
    """The times of another model, on ranks with GPUs: one for each rank, or one for all."""

    def __init__(self, base: ComputeModel, gpus: Sequence[GPU]) -> None:
        self.base = base
        self._gpus = gpus

    def draw(self, rng: np.random.Generator, size: int) -> Times:
        """Return the base model's times."""
        return self.base.draw(rng, size)

    def seconds(self, drawn: Any, flops: float | None) -> Any:
        """Apply the base model's ``seconds``."""
        return self.base.seconds(drawn, flops)

    @property
    def needs_work(self) -> bool:
        """Whether the base model does."""
        return self.base.needs_work

    def gpu(self, rank: int) -> GPU:
        """Return the GPU of a rank."""
        return self._gpus[rank % len(self._gpus)]


def as_gpu(key: str, value: Any) -> GPU:
    """Return the GPU given as a ``GPU``, a name, or a mapping of arguments.

    If a mapping's name is that of a preset, the other arguments default to the preset's.
    """
    if isinstance(value, GPU):
        return value
    if not isinstance(value, (str, Mapping)):
        raise ArgumentTypeError(f"{key}={value!r} must be a name such as 'a100', or a sim.GPU")
    with values.prefix_errors(key):
        if isinstance(value, str):
            return GPU.preset(value)
        values.check_keys(value, _CHECKS)
        given = {"name": "GPU", **value}
        if {"flops", "bandwidth", "memory"} <= given.keys():
            return GPU(**given)
        if "name" not in value:
            raise ArgumentError("specify the name of a preset, or flops, bandwidth and memory")
        return GPU.preset(**given)


def _rates(key: str, given: Any) -> dict[str, float]:
    if not isinstance(given, Mapping) or "float32" not in given:
        raise ArgumentError(f"{key}={given!r} must map dtypes to rates, as {{'float32': 2e13}}")
    with values.prefix_errors(key):
        values.check_keys(given, _DTYPES)
        return {
            dtype: values.factor(dtype, units.operations(rate) if isinstance(rate, str) else rate)
            for dtype, rate in given.items()
        }


def _fraction(key: str, value: Any) -> float:
    if values.error(key, value) > 1.0 or (not value and key.endswith("efficiency")):
        raise ArgumentError(f"{key}={value} must be a fraction up to 1, such as 0.5")
    return float(value)


_CHECKS: dict[str, Callable[[str, Any], Any]] = {
    "name": values.text,
    "flops": _rates,
    "bandwidth": values.rate,
    "memory": lambda key, value: values.factor(key, values.size(key, value)),
    "compute_efficiency": _fraction,
    "float32_factor": values.factor,
    "attention_factor": values.factor,
    "memory_efficiency": _fraction,
    "launch": values.seconds,
    "host": lambda key, value: None if value is None else values.seconds(key, value),
    "interference": _fraction,
    "jitter": _fraction,
    "source": values.text,
}
