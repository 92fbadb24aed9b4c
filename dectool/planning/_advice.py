"""The candidate that a plan advises, and the commands that start it."""

from __future__ import annotations

import itertools
import re
from typing import TYPE_CHECKING

from dectool import optim
from dectool.optim._traits import COMPRESSED, NOTHING, RARE
from dectool.optim.strategies._from_algorithm import as_strategy
from dectool.planning import _search
from dectool.planning._candidates import Candidate
from dectool.planning._result import GROUPS, TIE, Prediction
from dectool.sim.fabric._sites import site_of_nodes

if TYPE_CHECKING:
    from dectool.planning._plan import Plan
    from dectool.planning._simulation import Scenario

_USUAL = (NOTHING, COMPRESSED, RARE)
"""The changes with which large models are commonly trained, from the least to the most."""

WORTH_A_RISK = 1.25
"""Speedup from which another kind of candidate is advised."""

_PORT = 29400


def choose(plan: Plan, scenario: Scenario) -> Prediction | None:
    """Return the candidate that changes training least among those that keep the GPUs busy.

    If none does, it is chosen among the fastest. After training, it is the first of the ranking.

    Returns:
        ``None`` if no candidate fits.
    """
    able = [p for p in plan if p.fits is not False]
    if reached := [p for p in plan.ranking if p in able and p.time_to_target != float("inf")]:
        return reached[0]
    if not able:
        return None
    able = [p for p in able if p.goodput is not None] or able
    fastest = min(p.step_time for p in able)
    limit = max(_search.ABOUT * _search.find_allowed_step(scenario), TIE * fastest)
    usual = [p for p in able if _rank_change(p) < len(_USUAL)]
    if usual and min(p.step_time for p in usual) <= WORTH_A_RISK * fastest:
        able = usual
        limit = max(limit, TIE * min(p.step_time for p in able))

    def order(p: Prediction) -> tuple[float, ...]:
        every = as_strategy(p.strategy).round_length or 1
        last = p.step_time if p.changes == NOTHING else -p.bytes
        return _rank_change(p), p.tight, every, last

    return min((p for p in able if p.step_time <= limit), key=order)


def _rank_change(prediction: Prediction) -> int:
    changes = prediction.changes
    if changes in _USUAL and (changes != COMPRESSED or _is_rounded(prediction.strategy)):
        return _USUAL.index(changes)
    return len(_USUAL) + [*GROUPS].index(changes)


def _is_rounded(strategy: object) -> bool:
    """Return whether a strategy is an all-reduce of all gradients in at least 8 bits."""
    return isinstance(strategy, optim.AllReduce) and bool(
        re.fullmatch(r"minmax8|cast:\w+|bf16|fp16", str(strategy.compressor))
    )


def spans_sites(scenario: Scenario) -> bool:
    """Return whether the run is started at several sites, and so uses the elastic backend."""
    return len(scenario.fabric.sites or ()) > 1


def format_options(scenario: Scenario, prediction: Prediction) -> str:
    """Return the options of ``dectool run`` that select a candidate and its workers."""
    if scenario.shards == 1 or scenario.recipe.shard == "optimizer":
        return prediction.options
    options = prediction.options.replace(" --topology ", " --worker-topology ")
    return f"{options} --ranks-per-worker {scenario.shards}"


def list_commands(scenario: Scenario, prediction: Prediction | None) -> dict[str, str]:
    """Return by host the command that starts a run; without sites, one host starts all ranks.

    Returns:
        Nothing without a candidate, for one worker, or if options cannot express the candidate.
    """
    fabric = scenario.fabric
    if prediction is None or scenario.simulated.size == 1:
        return {}
    if not prediction.options or "GRAPH" in prediction.options:
        return {}
    command = f"dectool run train.py {format_options(scenario, prediction)} -n {fabric.size}"
    if not spans_sites(scenario):
        hosts = " --hosts HOSTS" if len(fabric.node_sizes) > 1 else ""
        backend = "mpi" if scenario.failures is None else "elastic"
        return {"": f"{command} --backend {backend}{hosts}"}
    sites = site_of_nodes(fabric.sites, len(fabric.node_sizes))  # type: ignore[arg-type]
    name = _simplify(scenario.model.name).lower() or "run"
    shared = f"--join {_simplify(sites[0])}:{_PORT} --name {name}"
    candidate = Candidate(prediction.strategy)
    if candidate.traits.by_node and len(set(fabric.node_sizes)) == 1:
        shared += f" --ranks-per-node {fabric.node_sizes[0]}"  # sites may share a machine
    if not candidate.survives:
        shared += " --missing error"
    ends = itertools.accumulate(fabric.node_sizes)
    commands = {}
    for node, (site, size, end) in enumerate(zip(sites, fabric.node_sizes, ends, strict=True)):
        slots = f"{end - size}-{end - 1}" if size > 1 else f"{end - 1}"
        host = site if sites.count(site) == 1 else f"{site}/{node - sites.index(site)}"
        commands[host] = f"{command} --slots {slots} {shared}"
    return commands


def format_ports(scenario: Scenario) -> str:
    """Return the option that fixes a host's address, and two ports for each of its ranks."""
    last = _PORT + 2 * max(scenario.fabric.node_sizes)
    return f"--backend elastic:address=PUBLIC_IP,ports={_PORT + 1}-{last}"


def _simplify(name: str) -> str:
    """Return a name that a shell need not quote."""
    return re.sub(r"[^\w.-]+", "-", name).strip("-.")
