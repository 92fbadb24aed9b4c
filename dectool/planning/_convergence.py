"""Published runs at the scale of a plan, and how many more tokens DiLoCo needed in some.

The losses are from tables 4 and 5 of Z. Charles et al., Communication-efficient language model
training scales reliably and robustly, arXiv:2503.09799: dense transformers on IID text with AdamW,
20 tokens per parameter, and each method's batch and learning rates tuned. They are interpolated,
since the paper's own fit has the wrong sign at its edge.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from dectool import optim
from dectool.comparison.verdict._verdict import LEAST_ROUNDS
from dectool.compression import Identity
from dectool.planning._candidates import Candidate, workers
from dectool.planning._recipe import OPTIMIZERS

if TYPE_CHECKING:
    from dectool.planning._simulation import Scenario

PUBLISHED_PERIOD = 30

_LOSSES = {
    # parameters: data parallel, and DiLoCo with 1, 2, 4 and 8 replicas
    35e6: (3.485, 3.482, 3.508, 3.554, 3.621),
    90e6: (3.167, 3.162, 3.182, 3.213, 3.265),
    180e6: (2.950, 2.943, 2.957, 2.981, 3.019),
    335e6: (2.784, 2.777, 2.788, 2.808, 2.841),
    550e6: (2.653, 2.645, 2.657, 2.673, 2.698),
    1.3e9: (2.460, 2.451, 2.464, 2.472, 2.493),
    2.4e9: (2.326, 2.317, 2.323, 2.332, 2.351),
    4e9: (2.224, 2.219, 2.220, 2.230),
    10e9: (2.090, 2.086, 2.086, 2.096),
}

_TOKEN_EXPONENT = 0.042
"""The loss falls as tokens^-0.042 in the baseline of arXiv:2501.18512, table 1."""

COVERAGE = (
    "DiLoCo with every=30, AdamW and over 100 rounds, pretraining a dense language model of 35M to "
    "10B parameters on up to 4 replicas, or of up to 2.4B on 8"
)


class Evidence(NamedTuple):
    """A published pretraining run of a language model.

    Attributes:
        name: Its short name.
        strategy: The class of its strategy.
        parameters: The size of its model.
        workers: The most workers that it had at once.
        every: Its steps per round.
        compressors: The names of the compressors that lose no more than its own; ``None`` if the
            strategy has its own codec.
        description: What it was, with the source.
    """

    name: str
    strategy: type
    parameters: float
    workers: int
    every: int
    compressors: tuple[str, ...] | None
    description: str


_EXACT = ("None", "identity")

_RUNS = (
    Evidence(
        "OpenDiLoCo",
        optim.DiLoCo,
        1.1e9,
        4,
        500,
        (*_EXACT, "cast:float16"),
        "1.1B parameters on 4 workers, DiLoCo in float16 with rounds of 500 (arXiv:2407.07852)",
    ),
    Evidence(
        "INTELLECT-1",
        optim.DiLoCo,
        10e9,
        14,
        100,
        (*_EXACT, "cast:float16", "minmax8"),
        "10B parameters on up to 14 nodes, DiLoCo in 8 bits with rounds of 100 (arXiv:2412.01152)",
    ),
    Evidence(
        "Covenant-72B",
        optim.SparseLoCo,
        72.7e9,
        20,
        30,
        None,
        "72.7B parameters on 20 peers, SparseLoCo with rounds of 30 (arXiv:2603.08163, as quoted "
        "by robirahman/miri-decentralized-training-report)",
    ),
)


def find_evidence(scenario: Scenario, strategy: Any) -> Evidence | None:
    """Return a published run with at least this model's size, workers, round and compression.

    Such a run shows that the method can train at this scale, not that it needs no more tokens.
    """
    model = scenario.model
    candidate = Candidate(strategy)
    between = candidate.between
    kind = type(between)
    if not model.length or model.frozen or getattr(between, "topology", None) is not None:
        return None
    replicas = workers(scenario.simulated) if candidate.traits.by_node else scenario.simulated.size
    for run in _RUNS:
        if kind is not run.strategy:
            continue
        if run.compressors is None:
            is_milder = between.keep >= run.strategy().keep and not between.delay
        else:
            is_milder = str(between.compressor) in run.compressors
        is_smaller = model.parameters <= run.parameters and replicas <= run.workers
        if is_milder and is_smaller and PUBLISHED_PERIOD <= between.every <= run.every:
            return run
    return None


def find_published_factor(scenario: Scenario, strategy: Any) -> float | None:
    """Return the tokens that published runs needed for the loss of data parallel, as a factor.

    Returns:
        ``None`` unless the model, the strategy and the number of replicas are like theirs.
    """
    model, recipe, replicas = scenario.model, scenario.recipe, scenario.simulated.size
    if isinstance(strategy, optim.PerNode):
        strategy, replicas = strategy.between, workers(scenario.simulated)
    if (
        not isinstance(strategy, optim.DiLoCo)
        or (strategy.every, strategy.topology) != (PUBLISHED_PERIOD, None)
        or not isinstance(strategy.compressor, Identity | None)
        or not model.length
        or model.frozen
        or any(".experts." in one.name for one in model.tensors)
        or recipe.optimizer not in (OPTIMIZERS["adamw"], OPTIMIZERS["fused-adamw"])
    ):
        return None
    if scenario.work is not None and model.samples:
        steps = scenario.work / (model.samples * recipe.accumulate * scenario.fabric.size)
        if steps < LEAST_ROUNDS * strategy.every:
            return None
    doublings = math.log2(replicas)
    rows = {size: row for size, row in _LOSSES.items() if doublings <= len(row) - 2}
    if not rows or not min(rows) <= model.parameters <= max(rows):
        return None
    ratios = [np.interp(doublings, range(len(row) - 1), row[1:]) / row[0] for row in rows.values()]
    ratio = np.interp(math.log(model.parameters), np.log([*rows]), ratios)
    return float(ratio ** (1 / _TOKEN_EXPONENT))
