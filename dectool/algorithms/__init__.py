"""Decentralized algorithms; each is a frozen dataclass with ``init`` and ``step``.

Importing an algorithm here registers it with :func:`get` and the command line.
"""

from __future__ import annotations

import dataclasses as _dataclasses
import inspect as _inspect
from typing import Any

from dectool._utils._aliases import resolve_aliases as _resolve_aliases
from dectool._utils._text import nearest as _nearest
from dectool.algorithms._algorithm import Algorithm, Gradient, State
from dectool.algorithms._needs import Needs, check_needs
from dectool.algorithms._periodic import PeriodicAlgorithm as PeriodicAlgorithm
from dectool.algorithms._torch_algorithm import TorchAlgorithm as TorchAlgorithm
from dectool.errors import ArgumentError as _ArgumentError

# The import order is the order of listings, with related algorithms next to each other.
# isort: off
from dectool.algorithms.gossip import (
    Gossip as Gossip,
    ChebyshevGossip as ChebyshevGossip,
    ShiftRegisterGossip as ShiftRegisterGossip,
    PushSum as PushSum,
)
from dectool.algorithms.robust_push_sum import RobustPushSum as RobustPushSum
from dectool.algorithms.diffusion import DGD as DGD, ATC as ATC, CTA as CTA
from dectool.algorithms.extra import EXTRA as EXTRA
from dectool.algorithms.pg_extra import PGEXTRA as PGEXTRA
from dectool.algorithms.exact_diffusion import (
    ExactDiffusion as ExactDiffusion,
    NIDS as NIDS,
    D2 as D2,
)
from dectool.algorithms.gradient_tracking import (
    DIGing as DIGing,
    SemiATCGradientTracking as SemiATCGradientTracking,
    ATCGradientTracking as ATCGradientTracking,
)
from dectool.algorithms.variance_reduction import GTSAGA as GTSAGA, GTSARAH as GTSARAH
from dectool.algorithms.push_pull import AB as AB, PushPull as PushPull, ATCPushPull as ATCPushPull
from dectool.algorithms.push_diging import PushDIGing as PushDIGing, ADDOPT as ADDOPT
from dectool.algorithms.gradient_push import SubgradientPush as SubgradientPush, SGP as SGP
from dectool.algorithms.near_dgd import NEARDGD as NEARDGD, DGDt as DGDt
from dectool.algorithms.dlm import DLM as DLM
from dectool.algorithms.admm import DecentralizedADMM as DecentralizedADMM
from dectool.algorithms.dual_accelerated import SSDA as SSDA, MSDA as MSDA
from dectool.algorithms.accelerated import Mudag as Mudag, OPAPC as OPAPC
from dectool.algorithms.allreduce import AllReduceGD as AllReduceGD
from dectool.algorithms.momentum import (
    DmSGD as DmSGD,
    QuasiGlobalMomentum as QuasiGlobalMomentum,
    DecentLaM as DecentLaM,
)
from dectool.algorithms.periodic_averaging import (
    LocalSGD as LocalSGD,
    CooperativeSGD as CooperativeSGD,
    GossipPGA as GossipPGA,
    SlowMo as SlowMo,
)
from dectool.algorithms.proxskip import ProxSkip as ProxSkip
from dectool.algorithms.byzantine import (
    ClippedGossip as ClippedGossip,
    ClippedGossipSGD as ClippedGossipSGD,
    BRIDGE as BRIDGE,
)
from dectool.algorithms.choco import CHOCOGossip as CHOCOGossip, CHOCO as CHOCO, choco_gamma
from dectool.algorithms.dcd import (
    DCD as DCD,
    ECD as ECD,
    LowPrecisionDecentralized as LowPrecisionDecentralized,
)
from dectool.algorithms.deepsqueeze import DeepSqueeze as DeepSqueeze
from dectool.algorithms.moniqua import Moniqua as Moniqua
from dectool.algorithms.lead import LEAD as LEAD, CEDAS as CEDAS
from dectool.algorithms.beer import BEER as BEER
from dectool.algorithms.power_gossip import PowerGossip as PowerGossip
from dectool.algorithms.compressed_gradients import (
    QSGD as QSGD,
    EFSGD as EFSGD,
    EF21 as EF21,
    DGC as DGC,
    ByteGrad as ByteGrad,
)
from dectool.algorithms.compressed_adam import OneBitAdam as OneBitAdam, QAdam as QAdam
from dectool.algorithms.relay import RelaySum as RelaySum, RelaySGD as RelaySGD
from dectool.algorithms.asynchronous import (
    AsynchronousPushSum as AsynchronousPushSum,
    AsynchronousGradientPush as AsynchronousGradientPush,
    OSGP as OSGP,
    RandomizedGossip as RandomizedGossip,
    BroadcastGossip as BroadcastGossip,
    ADPSGD as ADPSGD,
    SwarmSGD as SwarmSGD,
    BlockingSwarmSGD as BlockingSwarmSGD,
    BoundedStaleness as BoundedStaleness,
    AsynchronousModelAverage as AsynchronousModelAverage,
    NewestModelAverage as NewestModelAverage,
    AsynchronousRelaySum as AsynchronousRelaySum,
    AsynchronousRelaySGD as AsynchronousRelaySGD,
    AsynchronousADMM as AsynchronousADMM,
)
# isort: on

ALGORITHMS: dict[str, type[Algorithm]] = {
    name: kind
    for name, kind in list(globals().items())
    if isinstance(kind, type) and issubclass(kind, Algorithm) and not _inspect.isabstract(kind)
}
"""All algorithms, keyed by class name."""

__all__ = ["ALGORITHMS", "Algorithm", "Needs", "State", "check_needs", "choco_gamma", "get"]
__all__ += ["Gradient", "PeriodicAlgorithm", "TorchAlgorithm", *ALGORITHMS]


def get(name: str, **parameters: Any) -> Algorithm:
    """Create an algorithm by name (case-insensitive) with the given hyperparameters.

    Raises:
        ArgumentError: The name or a parameter is unknown, or a required parameter is missing.

    Example:
        >>> get("extra", lr=0.1)
        EXTRA(lr=0.1)
    """
    by_lower = {known.lower(): kind for known, kind in ALGORITHMS.items()}
    kind = by_lower.get(name.lower())
    if kind is None:
        raise _ArgumentError(f"algorithm {name!r} is unknown; {_nearest(name, ALGORITHMS)}")
    fields = {field.name: field for field in _dataclasses.fields(kind)}
    parameters = _resolve_aliases(kind, parameters)
    for given in parameters:
        if given not in fields:
            choices = _nearest(given, fields) if fields else "it has none"
            raise _ArgumentError(f"{kind.__name__} has no parameter {given!r}; {choices}")
    for name, field in fields.items():
        if field.default is _dataclasses.MISSING and name not in parameters:
            raise _ArgumentError(f"{kind.__name__} needs {name}, such as {name}=0.1")
    return kind(**parameters)
