"""A plan as text and as HTML."""

from __future__ import annotations

import math
import statistics
import textwrap
from collections.abc import Iterator, Sequence
from html import escape
from typing import TYPE_CHECKING

from dectool._utils._text import digits, duration, format_size, format_table
from dectool.planning._result import ASYNCHRONY, GROUPS, NOTHING, TIE, Prediction
from dectool.sim.fabric._calibration import compressor_name
from dectool.sim.gpu._gpu import HOST_CODEC, runs_on_host

if TYPE_CHECKING:
    from dectool.planning._plan import Plan
    from dectool.planning._simulation import Scenario

_Table = list[list[str]]
"""A header and rows; a row of one cell is a heading."""

_WIDTH, _NAME = 110, 45
"""Columns of a line, and of a name in a table."""


def _title(scenario: Scenario) -> str:
    model, nodes = scenario.model, len(scenario.fabric.node_sizes)
    gpus = " and ".join(dict.fromkeys(gpu.name for gpu in scenario.fabric._gpus()))
    return (
        f"{model.name} ({model.parameters:,} {'trained ' * bool(model.frozen)}parameters, "
        f"{format_size(model.nbytes)}) on "
        f"{scenario.fabric.size} {gpus or 'ranks'} in {nodes} node{'s' * (nodes > 1)}, "
        f"{duration(scenario.step_time)} of compute per step"
    )


def _throughput(plan: Plan) -> _Table:
    def row(one: Prediction) -> list[str]:
        return [
            f"{'*' if one.name in finalists else ' '} {one.name}",
            duration(one.step_time),
            f"{one.efficiency:.0%}",
            duration(one.exposed),
            format_size(one.memory) + "!" * (one.fits is False),
            "-" if one.spectral_gap is None else f"{one.spectral_gap:.2g}",
            "-" if one.bottleneck is None else f"{one.bottleneck} {one.utilization:4.0%}",
        ]

    finalists = {one.name for one in plan.finalists}
    table = [["", "step", "efficiency", "exposed", "memory", "gap", "bottleneck"]]
    for changes, members in plan.groups.items():
        heading = "changes nothing" if changes == NOTHING else changes
        table += [[f"{heading}: {GROUPS[changes]}"], *map(row, members)]
    return table


def _ranking(plan: Plan) -> _Table:
    table = [[f"time to a loss of {plan.target:g}", "median", "min", "max", "steps", "reached"]]
    for place, one in enumerate(plan.ranking, 1):
        runs = one.steps_to_target
        steps = [statistics.median(runs), min(runs), max(runs)]
        table.append(
            [
                f"{place}. {one.name}",
                *("never" if k == math.inf else duration(k * one.step_time) for k in steps),
                "-" if steps[0] == math.inf else f"{steps[0]:g}",
                f"{sum(map(math.isfinite, runs))} of {len(runs)}",
            ]
        )
    return table


def _durations(plan: Plan) -> _Table:
    return [["for the same amount of data", "duration", "GPU-hours"]] + [
        [f"  {one.name}", duration(one.duration or 0), digits(one.gpu_hours or 0)]
        for members in plan.groups.values()
        for one in members
    ]


def _goodput(plan: Plan) -> _Table:
    return [["useful throughput with failures", "surviving", "stall", "from checkpoints"]] + [
        [
            f"  {one.name}",
            "-" if one.goodput is None else f"{one.goodput:.1%}",
            "-" if one.stall is None else duration(one.stall),
            f"{one.checkpoint_goodput:.1%}",
        ]
        for members in plan.groups.values()
        for one in members
    ]


def _failures(scenario: Scenario) -> Iterator[str]:
    """Yield what the useful throughput assumes."""
    from dectool.planning._goodput import WORKERS, best_checkpointing, checkpoint_time

    if (failures := scenario.failures) is None:
        return
    yield (
        f"Failures: a node every {duration(failures.mtbf)}, noticed after "
        f"{duration(failures.detection)} and restarted after {duration(failures.restart)}. The "
        f"stall per failure is simulated on up to {WORKERS} nodes of one rank; '-' cannot survive."
    )
    assumed = "" if failures.checkpoint is not None else " (assumed: over one node's link)"
    yield (
        f"Checkpoints: {duration(checkpoint_time(scenario, failures))} to write or read{assumed}, "
        f"best every {duration(best_checkpointing(scenario, failures)[0])}."
    )


def _tables(plan: Plan) -> list[_Table]:
    tables = [_throughput(plan)]
    if any(one.duration for one in plan):
        tables.append(_durations(plan))
    if any(one.checkpoint_goodput is not None for one in plan):
        tables.append(_goodput(plan))
    return [*tables, _ranking(plan)] if plan.ranking else tables


def _memory(plan: Plan, scenario: Scenario) -> Iterator[str]:
    """Yield the verdict on memory, and its parts for the candidate that needs least."""
    gpus, model = scenario.fabric._gpus(), scenario.model
    if not gpus or not len(plan):
        return
    gpu, least = min(gpus, key=lambda gpu: gpu.memory), min(plan, key=lambda one: one.memory)
    parts = ", ".join(f"{key} {format_size(n)}" for key, n in least.memory_parts.items() if n)
    over = sum(one.fits is False for one in plan)
    verdict = "all candidates fit"
    if over:
        fixes = ["a smaller batch with accumulate", "activation checkpointing"]
        if least.memory - least.memory_parts["activations"] > gpu.memory / 2:
            fixes = ["more GPUs per node" if scenario.shards > 1 else "shard='node'", *fixes]
        verdict = "NO CANDIDATE FITS" if over == len(plan) else "candidates marked ! do not fit"
        verdict += f" (try {' or '.join(fixes)})"
    elif not (model.profile and model.has_batch):
        verdict = "all candidates fit if the activations do, which need a batch"
    total = format_size(gpu.memory)
    yield f"Memory: of the {total} of one {gpu.name}, {verdict}. At least: {parts}."


def _costs(plan: Plan, scenario: Scenario) -> Iterator[str]:
    """Yield the terms of the compute model, and the work that takes no time."""
    fabric, step, gpus = scenario.fabric, scenario.alone[0], scenario.fabric._gpus()
    for gpu in dict.fromkeys(gpus):
        yield (
            f"GPU: {gpu.name} ({gpu.source or 'given'}) at {gpu.compute_efficiency:.0%} of its "
            f"peak rate and {gpu.memory_efficiency:.0%} of its bandwidth, {gpu.launch * 1e6:.3g} "
            f"us per kernel. Overlapped communication delays computation by {gpu.interference:.0%}"
            + (f"; steps vary by {gpu.jitter:.0%}." if scenario.jitter is None else ".")
        )
    if gpus:
        half = scenario.model.half
        mode = f"in mixed precision ({str(half).removeprefix('torch.')})" if half else "as stored"
        yield (
            f"Step: {step.accumulate} x {duration(step.passes)} forward and backward {mode}"
            + (f", of which FSDP2 adds {duration(step.sharding)}" if step.sharding else "")
            + f", and {duration(step.optimizer)} for the optimizer; "
            + (
                "scaled to the given step time."
                if scenario.given_time
                else "without torch.compile."
            )
        )
    if fabric.collective_efficiency < 1:
        yield f"Cluster: collectives reach {fabric.collective_efficiency:.0%} of the links' speed."
    if fabric.interference:
        yield f"Cluster: overlapped communication delays computation by {fabric.interference:.0%}."
    if fabric.bucket_overhead:
        yield f"Cluster: each bucket costs {duration(float(fabric.bucket_overhead))} more."
    names = {
        compressor_name(C)
        for one in plan
        if (C := getattr(getattr(one.strategy, "between", one.strategy), "compressor", None))
        and one.strategy.name != "SparseLoCo"
    } - {"identity", *(fabric.compressors or ())}
    if fabric.codec.compress < math.inf:
        names = set()
    if gpus and (hosted := sorted(filter(runs_on_host, names))):
        yield f"Assumed: {', '.join(hosted)} runs on the host, at {format_size(HOST_CODEC)}/s."
    if not gpus:
        others = [one for one in plan if one.changes != NOTHING and not one.arithmetic]
        free = ["compression"] * bool(names and "codec" not in (fabric.assumed or ()))
        if free := free + ["the strategies' own arithmetic"] * bool(others):
            yield f"Assumed: no time for {' and '.join(free)}; name a GPU to time all work."


def notes(plan: Plan, scenario: Scenario) -> Iterator[str]:
    """Yield what a reader must know to judge a plan."""
    ranking, fabric = plan.ranking, scenario.fabric
    exact = plan.groups.get(NOTHING, [])[:1]
    if (
        exact
        and len(plan.groups) > 1
        and exact[0].step_time <= TIE * min(p.step_time for p in plan)
    ):
        yield f"No candidate is 5% faster than {exact[0].name}, which changes nothing."
    if not ranking and set(plan.groups) != {NOTHING}:
        yield (
            "Step times do not compare convergence: only candidates that change nothing are sure "
            "to need as many steps as DDP. Pass a training function and a target loss to rank them."
        )
    elif ranking and ranking[0].time_to_target == math.inf:
        yield "No candidate reached the target in most runs; train longer, or raise the target."
    elif len(ranking) > 1:
        first, second = ranking[:2]
        slowest = max(first.steps_to_target) * first.step_time
        if slowest >= min(second.steps_to_target) * second.step_time:
            yield f"The runs of {first.name} and {second.name} overlap; their order is uncertain."
    yield from _failures(scenario)
    yield from _memory(plan, scenario)
    yield from scenario.model.notes
    yield from _costs(plan, scenario)
    for one in plan:
        if one.changes == ASYNCHRONY and (one.utilization or 0.0) > 0.95 and one.efficiency > 0.95:
            yield f"{one.name} saturates {one.bottleneck} without waiting, so its models are stale."
        if getattr(getattr(one.strategy, "between", one.strategy), "warmup", 0):
            yield f"{one.name} is timed after its uncompressed warm-up."
    yield from (f"Cluster: {caveat}." for caveat in fabric.caveats())
    sources = dict.fromkeys(wire.link.source for wire in fabric._wiring.wires)
    yield from (f"Cluster: {source}." for source in sources if "assumed" in source.lower())


def _format_rows(table: _Table) -> list[str]:
    """Return the lines of a table, in which long names continue below."""
    first = min(_NAME, max(len(name) for name, *cells in table if cells))
    rows: _Table = []
    for name, *cells in table:
        width = first if cells else _WIDTH
        top, *rest = textwrap.wrap(name, width, subsequent_indent="    ") or [""]
        rows += [[top, *cells], *([line] for line in rest)]
    return format_table(rows, "<" + ">" * (max(map(len, rows)) - 1), [first])


def text(plan: Plan, scenario: Scenario, *, options: bool = False) -> str:
    """Return the report; with ``options``, finalists also have their options of ``dectool run``."""
    lines = ["* finalists:"]
    for one in plan.finalists:
        shown = options and bool(one.options) and scenario.shards == 1
        lines += [f"  {one.code}", *[f"    or: dectool run train.py {one.options}"] * shown]
    remarks = [textwrap.fill(f"- {note}", _WIDTH, subsequent_indent="  ") for note in plan.notes]
    parts: list[Sequence[str]] = [
        [_title(scenario)],
        *map(_format_rows, _tables(plan)),
        lines,
        remarks,
    ]
    return "\n\n".join("\n".join(part) for part in parts if part)


def html(plan: Plan, scenario: Scenario) -> str:
    """Return the report for a notebook."""

    def cells(row: list[str], tag: str) -> str:
        if len(row) == 1:
            return f'<tr><th colspan="7" style="text-align: left">{escape(row[0])}</th></tr>'
        first, *rest = map(escape, row)
        others = "".join(f'<{tag} style="white-space: nowrap">{one}</{tag}>' for one in rest)
        return f'<tr><{tag} style="text-align: left">{first}</{tag}>{others}</tr>'

    tables = "".join(
        f"<table>{cells(header, 'th')}{''.join(cells(row, 'td') for row in rows)}</table>"
        for header, *rows in _tables(plan)
    )
    code = escape("\n".join(one.code for one in plan.finalists))
    remarks = "".join(f"<li>{escape(note)}</li>" for note in plan.notes)
    title = escape(_title(scenario))
    return f"<div>{title}{tables}* finalists:<pre>{code}</pre><ul>{remarks}</ul></div>"
