"""The few strategies that a study tries if the user names none."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch

from dectool import optim, sim
from dectool.optim._parsing import parse_candidate
from dectool.planning._advice import WORTH_A_RISK
from dectool.planning._candidates import Candidate, workers
from dectool.planning._model import ModelSpec, Tensor
from dectool.planning._result import TIE
from dectool.planning._simulation import Scenario

_EIGHT_BITS = "ddp:compressor=minmax8"


_LEAST_ROUNDS = 10
_LEAST_OUTER_STEPS = 100
"""Rounds that local SGD, and the outer momentum of DiLoCo, need in a run."""


def shortlist(
    shapes: Sequence[Sequence[int]],
    nbytes: int,
    network: sim.NetworkModel,
    ranks: int,
    *,
    step_time: float,
    steps: int,
) -> list[str]:
    """Return up to four strategies whose steps are predicted to be faster than an all-reduce's.

    They are 8-bit gradients, PowerSGD if it is much faster still, gossip, and the shortest rounds
    that are about as fast as any that fit into the run.

    Args:
        shapes: Those of the trained parameters.
        nbytes: Their size [byte].
        network: The network.
        ranks: The number of ranks.
        step_time: Time of a step without communication [s].
        steps: Number of steps in a run.
    """
    is_half = nbytes < 3 * sum(map(math.prod, shapes))
    dtype = torch.bfloat16 if is_half else torch.float32
    tensors = tuple(Tensor(str(k), tuple(shape), dtype) for k, shape in enumerate(shapes))
    fabric = _to_fabric(network, ranks)
    scenario = Scenario(ModelSpec("script", tensors), fabric, step_time, bare=True)

    def predict(text: str) -> float:
        candidate = Candidate(*parse_candidate(text, ranks, workers(fabric)))
        return scenario.predict(text, candidate).step_time

    gossip = "awc@one_peer_exponential"
    rounds = _list_rounds(steps)
    times = {text: predict(text) for text in (_EIGHT_BITS, "powersgd:4", gossip, *rounds)}
    chosen = [_EIGHT_BITS]
    if times["powersgd:4"] * WORTH_A_RISK < times[_EIGHT_BITS]:
        chosen.append("powersgd:4")
    chosen.append(gossip)
    if rounds:
        fastest = min(times[text] for text in rounds)
        chosen.append(next(text for text in rounds if times[text] < WORTH_A_RISK * fastest))
    baseline = scenario.predict("", Candidate(optim.AllReduce())).step_time
    return [text for text in chosen if times[text] * TIE < baseline]


def _to_fabric(network: sim.NetworkModel, ranks: int) -> sim.Fabric:
    """Return a fabric as it is, and for another model one rank per node with its link."""
    if isinstance(network, sim.Fabric):
        return network._fit(ranks)
    latency, per_byte, _ = network.message_cost(1, ranks)
    return sim.Fabric(ranks, nic=sim.Link(1 / per_byte if per_byte else math.inf, latency))


def _list_rounds(steps: int) -> list[str]:
    """Return strategies with rounds that fit into a run, the shortest rounds first.

    Example:
        >>> _list_rounds(60), _list_rounds(6000)
        (['localsgd:4', 'localsgd:6'], ['localsgd:4', 'localsgd:8', 'diloco:30'])
        >>> _list_rounds(50)
        ['localsgd:5']
    """
    lengths = []
    for usual in (4, 8):
        if (longest := min(usual, steps // _LEAST_ROUNDS)) > 1:
            divisors = (every for every in range(longest, usual // 2, -1) if steps % every == 0)
            lengths.append(next(divisors, longest))
    # A run that ends with a round ends with the mean of the models.
    lengths = [every for every in lengths if steps % every == 0] or lengths
    texts = [f"localsgd:{every}" for every in lengths]
    texts += [f"diloco:{every}" for every in (30, 100) if steps >= _LEAST_OUTER_STEPS * every]
    return list(dict.fromkeys(texts))
