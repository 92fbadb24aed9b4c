"""The backend registry: the name, start function and capabilities of each backend."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from dectool._utils._system import require_posix
from dectool._utils._text import nearest
from dectool.errors import ArgumentError, ArgumentTypeError, UnsupportedOperation

if TYPE_CHECKING:
    from dectool.communicator import Outcome, Settings

Start = Callable[[Callable[..., Any], Sequence[Any], "Settings"], "Outcome"]
"""Runs ``program(comm, *args)`` on all ranks: ``start(program, args, settings)``."""

ABILITIES = {
    "network": "network models",
    "faults": "simulated faults",
    "trace": "traces",
    "windows": "one-sided windows",
    "processes": "launching processes with hosts or environment variables",
    "cluster": "persistent processes",
}
"""Optional capabilities of a backend, with their descriptions for error messages."""


@dataclass(frozen=True)
class Backend:
    """An entry of the backend registry.

    Attributes:
        name: The value of ``run(backend=...)``.
        starter: The function that starts a run, or its "module:function", imported on first use.
        offers: The supported keys of :data:`ABILITIES`.
        why: For each unsupported key, the text after "trace=True" in the error message.
    """

    name: str
    starter: Start | str
    offers: frozenset[str]
    why: Mapping[str, str] = field(default_factory=dict)

    def start(
        self, program: Callable[..., Any], args: Sequence[Any], settings: Settings
    ) -> Outcome:
        """Run ``program(comm, *args)`` on all ranks."""
        if not isinstance(self.starter, str):
            return self.starter(program, args, settings)
        check_system(self.name)
        module, _, name = self.starter.partition(":")
        outcome: Outcome = getattr(importlib.import_module(module), name)(program, args, settings)
        return outcome

    def require(self, ability: str, given: str) -> None:
        """Check that the backend supports a capability.

        Args:
            ability: One of :data:`ABILITIES`.
            given: The argument that needs it, such as "trace=True".

        Raises:
            UnsupportedOperation: It does not; the message lists the backends that do.
        """
        if ability in self.offers:
            return
        supporting = [
            repr(backend.name) for backend in _BACKENDS.values() if ability in backend.offers
        ]
        reason = (
            self.why.get(ability)
            or f"requires {ABILITIES[ability]}, which this backend does not support"
        )
        raise UnsupportedOperation(f"{given} {reason}; use backend={' or '.join(supporting)}")


_BACKENDS: dict[str, Backend] = {}
_POSIX_ONLY = ("mpi", "elastic", "sim-processes")
_RESERVED = {"nccl": "'mpi' uses NCCL for arrays on GPUs"}


def check_system(name: str) -> None:
    """Raise a ``BackendError`` if a backend cannot run on this operating system."""
    if name in _POSIX_ONLY:
        require_posix(f"backend={name!r}")


def register(
    name: str,
    start: Start | str,
    *,
    offers: Collection[str] = (),
    why: Mapping[str, str] | None = None,
) -> Backend:
    """Register a backend, so that ``run``, ``solve`` and the command line accept its name.

    Args:
        name: Name of the backend, such as "threads".
        start: ``start(program, args, settings)`` runs ``program(comm, *args)`` on
            ``settings.size`` ranks, each with a :class:`dectool.Communicator` on the backend's
            :class:`dectool.communicator.Operations`, and returns a
            :class:`dectool.communicator.Outcome`.
        offers: Optional capabilities: "network", "faults", "trace", "windows", "processes".
        why: For each unsupported capability, the text after "trace=True" in the error message.

    Raises:
        ArgumentError: The name is taken, or ``offers`` or ``why`` names an unknown capability.
        ArgumentTypeError: ``name`` is empty or not a string, or ``start`` is neither callable nor a
            "module:function" string.

    Example:
        >>> from dectool import backends
        >>> from dectool.communicator import Outcome
        >>> def start(program, args, settings):  # doctest: +SKIP
        ...     values = my_engine.run(program, args, settings)
        ...     return Outcome(values, times=[0.0] * settings.size)
        >>> backends.register("mine", start)  # doctest: +SKIP
    """
    if not name or type(name) is not str:
        raise ArgumentTypeError(f"register: name is {name!r}; expected a string, such as 'threads'")
    # A reserved name, such as "nccl", is one that users may mistake for a backend.
    if name in _BACKENDS or name in _RESERVED:
        raise ArgumentError(
            f"register: backend {name!r} is already registered; choose another name"
        )
    if not (callable(start) or ":" in str(start)):
        raise ArgumentTypeError(
            f"register: start is {start!r}; expected a function of program, args and settings, or "
            "'module:function'"
        )
    for ability in (*offers, *(why or {})):
        if ability not in ABILITIES:
            raise ArgumentError(
                f"register: {ability!r} is not a known capability; "
                f"{nearest(str(ability), ABILITIES)}"
            )
    _BACKENDS[name] = Backend(name, start, frozenset(offers), dict(why or {}))
    return _BACKENDS[name]


def unregister(name: str) -> None:
    """Remove a backend that :func:`register` has added.

    Raises:
        ArgumentError: No backend has this name.
    """
    backend_of(name)
    del _BACKENDS[name]


def names() -> tuple[str, ...]:
    """Return the names of all backends.

    Example:
        >>> names()
        ('stacked', 'sim', 'mpi', 'elastic', 'sim-processes')
    """
    return tuple(_BACKENDS)


def backend_of(name: Any) -> Backend:
    """Return the backend with this name.

    Raises:
        ArgumentError: No backend has this name.
        UnsupportedOperation: The name is reserved.
    """
    backend = _BACKENDS.get(name) if isinstance(name, str) else None
    if backend is not None:
        return backend
    if isinstance(name, str) and name in _RESERVED:
        raise UnsupportedOperation(
            f"backend {name!r} is not available in this version ({_RESERVED[name]}); use one of "
            f"{', '.join(map(repr, _BACKENDS))}"
        )
    raise ArgumentError(f"backend={name!r} is unknown; {nearest(str(name), _BACKENDS)}")


register(
    "stacked",
    "dectool.sim._start:run_stacked",
    offers=("network",),
    why={
        "faults": "is not supported by backend 'stacked': its ranks are rows of one array, and all "
        "participate in every step",
        "trace": "requires individual ranks, which backend 'stacked' does not have",
        "windows": "is asynchronous, but backend='stacked' runs all ranks in lockstep",
        "processes": "applies to processes, which backend 'stacked' does not start",
        "cluster": "requires persistent processes, which a simulation does not have",
    },
)
register(
    "sim",
    "dectool.sim._start:run_sim",
    offers=("network", "faults", "trace", "windows"),
    why={
        "processes": "applies to processes, which backend 'sim' does not start",
        "cluster": "requires persistent processes, which a simulation does not have",
    },
)
register(
    "mpi",
    "dectool.backends.mpi.job._launch:run_mpi",
    offers=("trace", "windows", "processes", "cluster"),
    why={
        "network": "is a simulation model, but backend 'mpi' uses the real network",
        "faults": "is not supported by backend 'mpi': real processes have no fault injection",
    },
)
register(
    "elastic",
    "dectool._runtime._elastic:run_elastic",
    offers=("trace", "windows", "processes"),
    why={
        "network": "is a simulation model, but backend 'elastic' uses the real network",
        "faults": "is not supported by backend 'elastic': real processes have no fault injection",
        "cluster": "is not supported; `with dectool.Elastic() as backend:` speeds up later runs",
    },
)
register(
    "sim-processes",
    "dectool._training.processes._backend:run_simulated",
    offers=("network", "faults", "trace", "windows"),
    why={
        "processes": "applies to real jobs, but backend 'sim-processes' is a simulation",
        "cluster": "requires persistent processes, which a simulation does not have",
    },
)
