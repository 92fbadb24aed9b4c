"""The sentence with which a plan opens, and the instructions with which it ends."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dectool._utils._text import duration, format_size
from dectool.optim._traits import NOTHING
from dectool.planning import _advice, _memory

if TYPE_CHECKING:
    from dectool.planning._plan import Plan
    from dectool.planning._result import Prediction
    from dectool.planning._simulation import Scenario

_MOST_HOSTS = 8
"""Hosts up to which each has its command printed."""


def get_useful_share(prediction: Prediction) -> float | None:
    """Return the goodput with failures, by surviving them or else from checkpoints."""
    return prediction.checkpoint_goodput if prediction.goodput is None else prediction.goodput


def count_steps(prediction: Prediction) -> float:
    """Return the steps of the whole run, or else 1, with those that failures cost."""
    steps = (prediction.duration or prediction.step_time) / prediction.step_time
    useful = get_useful_share(prediction)
    if useful is None:
        return steps
    return steps * prediction.efficiency / useful if useful else float("inf")


def advise(plan: Plan, scenario: Scenario) -> str:
    """Return which candidate to use, and what it and the exact all-reduce take."""
    gpus = scenario.fabric._gpus()
    if (advice := plan.advice) is None:
        if not len(plan):
            return "No candidate can run; see the notes."
        least = min(p.memory for p in plan)
        return (
            f"Nothing fits: the smallest candidate needs {format_size(least)}, and a GPU has "
            f"{format_size(_memory.get_capacity(scenario))}."
        )
    steps = count_steps(advice)
    low, high = (duration(steps * end) for end in advice.step_range)
    time = duration(steps * advice.step_time)
    unit = f" {time.partition(' ')[2]}"
    if low.endswith(unit) and high.endswith(unit):
        low = low.removesuffix(unit)
        high = high.removesuffix(unit)
    per_step = " per step" if advice.duration is None else ""
    failures = " including failures" if scenario.failures is not None else ""
    busy = get_useful_share(advice) or advice.efficiency
    memory = f"{format_size(advice.memory)} per rank"
    if gpus:
        capacity = format_size(_memory.get_capacity(scenario))
        used = format_size(advice.memory).removesuffix(f" {capacity.partition(' ')[2]}")
        memory = f"{used} of {capacity}"
        if advice.tight:
            memory += ", which is tight"
    if not (scenario.model.profile and scenario.model.has_batch):
        memory += " before activations"
    verb = f"Use {advice.name}" if scenario.simulated.size > 1 else "One worker needs no strategy"
    sentence = (
        f"{verb}: {time}{per_step} ({low} to {high}){failures}, with "
        f"{'GPUs' if gpus else 'ranks'} busy {busy:.0%} of the time and {memory}."
    )
    if advice.changes == NOTHING or scenario.simulated.size == 1:
        return sentence
    base = plan._baseline
    return f"{sentence} All-reduce would take {duration(count_steps(base) * base.step_time)}."


def instruct(plan: Plan, scenario: Scenario) -> list[str]:
    """Return the lines that say how to start the advised candidate."""
    if plan.advice is None or scenario.simulated.size == 1:
        return []
    commands = _advice.list_commands(scenario, plan.advice)
    if not commands:
        return ["To use it:", f"  {plan.advice.code}"]
    if not _advice.spans_sites(scenario):
        sizes = scenario.fabric.node_sizes
        hosts = f" and hosts, as a:{sizes[0]},b:{sizes[1]}" if len(sizes) > 1 else ""
        return [f"To start it, with your own script{hosts}:", f"  {commands['']}"]
    lines = [f"  {host}$ {command}" for host, command in commands.items()]
    if len(lines) > _MOST_HOSTS:
        lines[2:-1] = ["  ... and so on, each host with its own slots"]
    return [
        f"Hosts behind a firewall need {_advice.format_ports(scenario)}, with these ports open.",
        "To start it, with your own script, and the first host's address in --join:",
        "  export DECTOOL_TOKEN=...  # the same on every host, such as from: openssl rand -hex 32",
        *lines,
    ]
