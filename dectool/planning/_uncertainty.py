"""How far real steps may be from planned ones, and which orders of candidates survive that.

Computation and communication have separate errors. That of the computation is common to all
candidates; that of the network depends on the pattern, so each candidate has its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from dectool.optim._traits import ASYNCHRONY
from dectool.planning._result import Prediction
from dectool.sim.fabric._calibration import count_doublings
from dectool.sim.fabric._presets import CLOUD_SOURCE

if TYPE_CHECKING:
    from dectool.planning._simulation import Scenario
    from dectool.sim import Fabric


class Errors(NamedTuple):
    """Factors on a planned time between which about 80% of real times lie, and their basis."""

    low: float
    high: float
    basis: str


MODELED = Errors(0.8, 1.35, "published steps, planned from the name of their GPU")
CARRIED = Errors(0.85, 1.18, "published steps, planned from another step of the same code")
"""Both are printed by ``benchmarks.gpu_model.training_steps``."""

MEASURED = Errors(0.97, 1.05, "assumed for a step that was measured as planned")
PART_OF_NODE = MODELED._replace(
    basis="a step on fewer GPUs than a node has; time a full node, and add its n= to --measured"
)
"""The GPUs of a node share processors, loaders and power, which a step on one does not show."""

OTHER_MODEL = MODELED._replace(basis="a step of another model; time the planned one to narrow this")
"""On published runs, such a step does not lower the error."""

NOMINAL = Errors(0.9, 1.45, "published clusters, planned from the nominal rates of their links")
CALIBRATED = Errors(0.95, 1.15, "calibrated clusters")
"""See "Published results" and "Calibration from logs" in benchmarks/README.md."""


CLOUD = Errors(0.5, 2.0, "the spread of the rates between cloud regions; measure your own links")
"""The preset's rates of one flow lie within a factor of 1.9 of the middle of their range."""

_MOST_DOUBLINGS = 5
"""After these, the high end has doubled: the most that NCCL's tree is taken to lose to its ring."""


def get_measured_errors(fabric: Fabric, ranks: int, *, is_same: bool = True) -> Errors:
    """Return the errors of the computation after a step was measured on some ranks.

    ``is_same`` says whether that step had the planned model, batch and recipe.
    """
    if ranks < max(fabric.node_sizes):
        return PART_OF_NODE
    return MEASURED if is_same else CARRIED


def get_network_errors(scenario: Scenario) -> Errors:
    """Return the errors of the communication.

    Each doubling or halving of the nodes, or of their ranks, from the nearest measured collective
    is assumed to add the error of a calibration once more.
    """
    fabric = scenario.fabric
    if any(wire.link.source == CLOUD_SOURCE for wire in fabric._wiring.wires):
        return CLOUD
    doublings = count_doublings(fabric)
    if doublings is None:
        return NOMINAL
    if not doublings:
        return CALIBRATED
    power = 1 + min(doublings, _MOST_DOUBLINGS)
    return Errors(
        round(CALIBRATED.low**power, 2),
        round(CALIBRATED.high**power, 2),
        f"assumed for a cluster whose shape differs {2**doublings:.3g}-fold from the calibrated "
        "one; calibrate nearer to it",
    )


def _rescale(scenario: Scenario, one: Prediction, computing: float, sending: float) -> float:
    """Return the step [s] if computation and communication take some factors longer.

    The exposed time scales with the network, and so does the time for which the bottleneck is busy,
    below which no step can be.
    """
    exposed = max(0.0, one.exposed - one.arithmetic)
    if scenario.errors == MEASURED:  # the measurement includes it
        exposed = max(0.0, exposed - scenario.sharding_time)
    if one.bottleneck is None and not scenario.sharding_time:  # it is waiting for other ranks
        exposed = 0.0
    busy = (one.utilization or 0.0) * one.step_time
    is_waited_for = exposed > 0 or one.changes != ASYNCHRONY
    scaled = computing * (one.step_time - exposed) + sending * exposed
    return max(scaled, sending * busy if is_waited_for else 0.0)


def find_range(scenario: Scenario, one: Prediction) -> tuple[float, float]:
    """Return the low and the high end of a step's time [s]."""
    own, network = scenario.errors, get_network_errors(scenario)
    return _rescale(scenario, one, own.low, network.low), _rescale(
        scenario, one, own.high, network.high
    )


def find_speedups(scenario: Scenario, base: Prediction, one: Prediction) -> tuple[float, float]:
    """Return the least and the largest factor by which a candidate is faster than another."""
    network = get_network_errors(scenario)
    ratios = [
        _rescale(scenario, base, computing, a) / _rescale(scenario, one, computing, b)
        for computing in (scenario.errors.low, scenario.errors.high)
        for a, b in ((network.low, network.high), (network.high, network.low))
    ]
    return min(ratios), max(ratios)


def find_ties(scenario: Scenario, one: Prediction, others: Sequence[Prediction]) -> tuple[str, ...]:
    """Return the names of the other candidates that may be either faster or slower."""
    ranges = {other.name: find_speedups(scenario, other, one) for other in others}
    close = 1.0 + max((gpu.jitter for gpu in scenario.fabric._gpus()), default=1e-9)
    return tuple(
        name
        for name, (low, high) in ranges.items()
        if name != one.name and low <= close and high >= 1 / close
    )
