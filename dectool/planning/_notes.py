"""The notes of a plan: what a reader must know to judge it."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from dectool import _gpu_work
from dectool._utils._text import duration, format_size
from dectool.compression._compressor import find_kernel_info
from dectool.optim._traits import ASYNCHRONY, NOTHING
from dectool.optim.strategies._from_algorithm import as_strategy
from dectool.planning import _advice, _convergence, _memory, _strategy_memory, _uncertainty
from dectool.planning._result import TIE, Prediction
from dectool.sim.fabric._calibration import compressor_name
from dectool.sim.gpu._gpu import HOST_CODEC

if TYPE_CHECKING:
    from dectool.planning._plan import Plan
    from dectool.planning._simulation import Scenario

_CPU_PER_BYTE = 5e-9
"""CPU time of a large mean with TLS per byte sent [s/byte].

It is that of ``benchmarks.communication.bulk`` on a 2.0 GHz Xeon.
"""


def _failures(scenario: Scenario) -> Iterator[str]:
    """Yield what the useful throughput assumes."""
    from dectool.planning._goodput import WORKERS, best_checkpointing, checkpoint_time

    if (failures := scenario.failures) is None:
        return
    yield (
        f"Failures: a node every {duration(failures.mtbf)}, noticed after "
        f"{duration(failures.detection)} and restarted after {duration(failures.restart)}. The "
        f"stall per failure is simulated on up to {WORKERS} nodes of one rank; '-' cannot survive."
        + (" A sharded worker fails and rejoins as a whole." if scenario.shards > 1 else "")
    )
    assumed = "" if failures.checkpoint is not None else " (assumed: over one node's link)"
    yield (
        f"Checkpoints: {duration(checkpoint_time(scenario, failures))} to write or read{assumed}, "
        f"best every {duration(best_checkpointing(scenario, failures)[0])}."
    )


def _fit(plan: Plan, scenario: Scenario) -> Iterator[str]:
    """Yield the verdict on memory, its parts for the candidate that needs least, and a remedy."""
    gpus, model = scenario.fabric._gpus(), scenario.model
    if not gpus or not len(plan):
        return
    gpu, least = min(gpus, key=lambda gpu: gpu.memory), min(plan, key=lambda one: one.memory)
    parts = ", ".join(f"{key} {format_size(n)}" for key, n in least.memory_parts.items() if n)
    over = [one for one in plan if one.fits is False]
    verdicts = ["candidates marked ! do not fit"] if over else []
    if any(one.tight for one in plan):
        verdicts.append("candidates marked ? are tight, so try one step")
    if len(over) == len(plan):
        verdicts = ["NO CANDIDATE FITS"]
    if not (verdicts or (model.profile and model.has_batch)):
        verdicts = ["all candidates fit if the activations do, which need a batch"]
    yield (
        f"Memory: of the {format_size(gpu.memory)} of one {gpu.name}, "
        f"{', and '.join(verdicts) or 'all candidates fit'}. At the peak of the smallest: {parts}."
    )
    if _memory.is_hopeless(scenario):
        yield "The weights and the optimizer alone do not fit, so times are rough."
    yield from list_offloads(plan)
    if min(scenario.shards, scenario.simulated.size) > 1 and any(
        _strategy_memory.is_plain_hsdp(scenario, candidate)
        for candidate in plan._candidates.values()
    ):
        yield (
            "AllReduce() has the memory of PyTorch's own HSDP; as a strategy it holds "
            f"{format_size(2 * model.nbytes / scenario.shards)} more."
        )
    yield from describe_remedy(plan, scenario)


def list_offloads(predictions: Iterable[Prediction]) -> Iterator[str]:
    """Yield what ``offload=True`` saves the candidates that are tight or do not fit."""
    savings = [
        f"{p.name} needs {format_size(p.memory - p.offloadable)}"
        for p in predictions
        if p.offloadable and (p.tight or p.fits is False)
    ]
    if savings:
        yield f"With offload=True, which keeps state in host memory, {', and '.join(savings)}."


def describe_remedy(plan: Plan, scenario: Scenario) -> Iterator[str]:
    """Yield the recipe that makes room for a candidate, if one needs it."""
    if plan._cramped is None:
        return
    name = plan._cramped.name
    model = scenario.model
    if (remedy := plan._remedy) is not None:
        flags = " ".join(f"--{key} {value}" for key, value in remedy.changes.items())
        flags = flags.replace("_", "-")
        yield (
            f"The cheapest recipe that fits {name} is {flags}: {format_size(remedy.memory)}, and "
            f"{duration(remedy.step_time)} per step."
        )
    elif model.profile and model.has_batch:
        yield (
            f"No sharding, checkpointing or accumulation fits {name} on this cluster, even with a "
            "fused loss; it needs more or larger GPUs, shorter samples, or less state, as with "
            "--lora, or --dtype bfloat16 --no-master-weights."
        )


def _recipe(scenario: Scenario) -> Iterator[str]:
    """Yield how a worker trains, and where the time of its passes goes."""
    recipe, model, step = scenario.recipe, scenario.model, scenario.alone[0]
    gpus, stored = scenario.fabric._gpus(), model.tensors[0].dtype
    stated = {
        "checkpointing": recipe.checkpointing,
        "tf32": recipe.tf32 and scenario.given_time is not None,
        "compile": recipe.compile,
        "fused_attention": not recipe.fused_attention,
        "fused_loss": recipe.fused_loss,
    }
    if not (model.profile and gpus) and (ignored := [key for key, one in stated.items() if one]):
        yield f"Ignored: {', '.join(ignored)}; they need a GPU and the model's operators."
    if recipe.reduce_dtype and not recipe.uses_fsdp(scenario.fabric):
        yield "Ignored: reduce_dtype, which is FSDP2's; without it, use a compressor such as bf16."
    if not gpus:
        return
    words = [f"{str(stored).removeprefix('torch.')} parameters"]
    if stored.itemsize == 2:
        words[0] += " with master weights" if recipe.master_weights else " without master weights"
    if model.half:
        words.append(f"mixed precision ({str(model.half).removeprefix('torch.')})")
    if recipe.lora:
        words.append(f"LoRA of rank {recipe.lora} on all linear layers of the blocks")
    if scenario.shards > 1:
        kind = "ZeRO-1" if recipe.shard == "optimizer" else "FSDP2"
        words.append(f"{kind} over {scenario.shards} GPUs, which adds {duration(step.sharding)}")
    if recipe.reduce_dtype and recipe.uses_fsdp(scenario.fabric):
        words.append(f"gradients reduced in {str(recipe.reduce_dtype).removeprefix('torch.')}")
    if isinstance(recipe.checkpointing, float):
        words.append(f"activation checkpointing of {recipe.checkpointing:.0%} of the blocks")
    else:
        words.append(f"{recipe.checkpointing or 'no added'} activation checkpointing")
    if recipe.fused_loss:
        words.append(f"a fused loss ({recipe.fused_loss})")
    words.append("torch.compile" if recipe.compile else "no added torch.compile")
    yield (
        f"Step: {step.accumulate} x {duration(step.passes)} forward and backward, and "
        f"{duration(step.optimizer)} for the optimizer"
        f"{', scaled to the given step time' if scenario.given_time else ''}; {', '.join(words)}."
    )
    if model.profile is None:
        return
    gpu, operators, times = gpus[0], model.profile.operators, Counter[str]()
    for one in operators:
        dtype = one.dtype if one.dtype in gpu.flops else f"{one.dtype} at the rate of float32"
        dtype = "float32" if one.dtype == "tf32" and "tf32" not in gpu.flops else dtype
        name = "other operators" if one.kind == _gpu_work.OTHER else f"{one.kind} in {dtype}"
        times[name] += gpu.time([one])  # type: ignore[assignment]
    if total := gpu._finish_times(operators)[-1]:
        times["waiting for the host"] = total - times.total()  # type: ignore[assignment]
        shares = [f"{name} {n / total:.0%}" for name, n in times.most_common() if n > total / 200]
        yield f"Computation in the passes: {', '.join(shares)}."


def _hardware(scenario: Scenario) -> Iterator[str]:
    """Yield the constants of the GPUs, and what the ranges rest on."""
    fabric = scenario.fabric
    for gpu in dict.fromkeys(fabric._gpus()):
        yield (
            f"GPU: {gpu.name} ({gpu.source or 'given'}) at {gpu.compute_efficiency:.0%} of its "
            f"peak rate ({gpu.compute_efficiency * gpu.attention_factor:.0%} in attention) and "
            f"{gpu.memory_efficiency:.0%} of its bandwidth; per kernel {gpu.launch * 1e6:.3g} us, "
            f"and {gpu._host * 1e6:.3g} us on the host. Overlapped communication delays "
            f"computation by {gpu.interference:.0%}"
            + (f"; steps vary by {gpu.jitter:.0%}." if scenario.jitter is None else ".")
        )
    errors = {
        "computation": scenario.errors,
        "communication": _uncertainty.get_network_errors(scenario),
    }
    ranges = [
        f"{name} takes {low:g} to {high:g} times as long as planned ({basis})"
        for name, (low, high, basis) in [*errors.items()][: 1 + (fabric.size > 1)]
    ]
    is_modeled = scenario.errors == _uncertainty.MODELED
    advice = " Narrow them with a measured step (--measured)." if is_modeled else ""
    yield f"Ranges: in about 80% of cases, {', and '.join(ranges)}.{advice}"
    if max(fabric.node_sizes) > 1 and fabric.intra_node is None:
        yield "Assumed: links within a node are infinitely fast; set the cluster's intra_node."
    if scenario.simulated.size > 1 and scenario.shards > fabric.node_sizes[0]:
        yield "Assumed: sharding and the strategy do not slow each other on a node's links."


def _costs(plan: Plan, scenario: Scenario) -> Iterator[str]:
    """Yield the cluster's extra costs, and the work that takes no time."""
    fabric, gpus = scenario.fabric, scenario.fabric._gpus()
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
    hosted = sorted(name for name in names if find_kernel_info(name) is None)
    if gpus and hosted:
        yield f"Assumed: {', '.join(hosted)} runs on the host, at {format_size(HOST_CODEC)}/s."
    if not gpus:
        others = [one for one in plan if one.changes != NOTHING and not one.arithmetic]
        free = []
        if names and "codec" not in (fabric.assumed or ()):
            free.append("compression")
        if others:
            free.append("the strategies' own arithmetic")
        if free:
            yield f"Assumed: no time for {' and '.join(free)}; name a GPU to time all work."


def _convergence_of(plan: Plan, scenario: Scenario) -> Iterator[str]:
    """Yield what is known about the number of steps."""
    ranking, exact = plan.ranking, plan.groups.get(NOTHING, [])[:1]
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
    if any(_convergence.find_published_factor(scenario, one.strategy) for one in plan):
        yield (
            "Published: the tokens that tuned runs of this size needed for the loss of data "
            "parallel training (arXiv:2503.09799, interpolated; 1% of loss counts as 27% of "
            f"tokens). It is no prediction, and covers only {_convergence.COVERAGE}."
        )
    runs = {p.name: _convergence.find_evidence(scenario, p.strategy) for p in plan}
    for run in filter(None, dict.fromkeys(runs.values())):
        names = ", ".join(name for name in runs if runs[name] == run)
        yield f"Published at this scale or above, for {names}: {run.name}, {run.description}."


def describe_backend(plan: Plan, scenario: Scenario) -> Iterator[str]:
    """Yield what the elastic backend and offloading cost the advised candidate beyond the plan."""
    if (advice := plan.advice) is None:
        return
    candidate = plan._candidates[advice.name]
    is_on_gpus = bool(scenario.fabric._gpus())
    costs = []
    if _advice.spans_sites(scenario) and scenario.simulated.size > 1:
        sent = advice.bytes * (as_strategy(advice.strategy).round_length or 1)
        copies = "copies through host memory and " if is_on_gpus else ""
        cost = f"{duration(_CPU_PER_BYTE * sent)} of CPU time per round for {format_size(sent)}"
        if max(scenario.simulated.node_sizes) > 1:  # most of those bytes stay within the node
            cost = f"{duration(_CPU_PER_BYTE * 1e9)} of CPU time per GB between sites"
        costs.append(f"the elastic backend {copies}encrypts what a rank exchanges, about {cost}")
    if is_on_gpus and getattr(candidate.between, "offload", False):
        costs.append("offloaded state visits the GPU once per round")
    if costs:
        yield f"Not counted: {'; '.join(costs)}."


def list_notes(plan: Plan, scenario: Scenario) -> Iterator[str]:
    """Yield the notes, the most important first."""
    fabric = scenario.fabric
    yield from _fit(plan, scenario)
    if plan.advice is not None:
        yield from _convergence_of(plan, scenario)
    if scenario.simulated.size == 1 and set(plan.groups) != {NOTHING}:
        yield "All ranks form one worker, so a strategy has nothing to send; shard over fewer."
    yield from scenario.choices
    yield from describe_backend(plan, scenario)
    yield from _failures(scenario)
    yield from scenario.model.notes
    yield from _recipe(scenario)
    yield from _hardware(scenario)
    yield from _costs(plan, scenario)
    for one in plan:
        if one.changes == ASYNCHRONY and (one.utilization or 0.0) > 0.95 and one.efficiency > 0.95:
            yield f"{one.name} saturates {one.bottleneck} without waiting, so its models are stale."
        if plan._candidates[one.name].traits.warmup:
            yield f"{one.name} is timed after its uncompressed warm-up."
    yield from (f"Cluster: {caveat}." for caveat in fabric.caveats())
    sources = dict.fromkeys(wire.link.source for wire in fabric._wiring.wires if fabric.size > 1)
    yield from (f"Cluster: {source}." for source in sources if "assumed" in source.lower())
