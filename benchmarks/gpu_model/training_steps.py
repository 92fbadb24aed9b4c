"""Plans against published training steps, each planned through the options of ``dectool.plan``.

The CSV file has one run per row, with the columns source, model, gpu, gpus, network, batch, seq,
accumulate, precision, sharding, checkpointing, kernels, optimizer, step_s, memory_gb and note.
Each source is judged with the constant and the range that the other sources give.

A row must match its run's code. For example, llm-foundry uses a fused loss and may reduce in
bfloat16, and BERT under Apex's level O2 trains in float16 with master weights.
"""

from __future__ import annotations

import argparse
import csv
import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import transformers
from scipy.optimize import minimize_scalar

import dectool
from dectool import optim, sim
from dectool.cli._specs import parse_gpu, parse_network
from dectool.planning import Plan, _uncertainty
from dectool.planning._sharding import Collectives
from dectool.planning._step import time_steps
from dectool.sim.gpu._presets import SHAPES

MPT = {
    "125m": (768, 12, 12),
    "350m": (1024, 24, 16),
    "760m": (1536, 24, 12),
    "1b": (2048, 24, 16),
    "3b": (2560, 32, 20),
    "7b": (4096, 32, 32),
    "13b": (5120, 40, 40),
    "30b": (7168, 48, 56),
    "70b": (8192, 80, 64),
}
NANOTRON = {"1b": (2048, 16, 32), "3b": (3072, 28, 32)}
"""Width, layers and heads."""

PRECISIONS: dict[str, dict[str, Any]] = {
    "amp": {},
    "fp32": {"autocast": False},
    "tf32": {"autocast": False, "tf32": True},
    "bf16-master": {"dtype": "bfloat16"},
    "bf16-pure": {"dtype": "bfloat16", "master_weights": False},
}
SHARDINGS = {"none": None, "zero1": "optimizer", "fsdp-node": "node", "fsdp-all": "all"}

TOO_LARGE: list[tuple[str, str, int, dict[str, Any]]] = [
    ("llama-2-7b", "a100", 1, {"checkpointing": "full", "batch": "1x512"}),
    ("llama-3-70b", "h100", 8, {"shard": "all", "checkpointing": "full", "batch": "1x2048"}),
    ("llama-2-13b", "a100-40gb", 8, {"shard": "optimizer", "batch": "1x512"}),
    ("llama-3-70b", "h100", 1, {"dtype": "bfloat16", "lora": 8, "batch": "1x512"}),
    ("gpt2", "rtx4090", 1, {"batch": "256x1024", "checkpointing": "full"}),
]
"""Runs whose weights and optimizer, or in the last case whose logits, exceed the GPU's memory."""


class Case(NamedTuple):
    """A published run and its plan."""

    row: Mapping[str, str]
    plan: Plan

    def time(self, shapes: float, slowdown: float = 1.0) -> float:
        """Return the step with another constant [s]; what the all-reduce exposes stays."""
        s, gpu = self.plan._scenario, self.plan.network._gpus()[0]
        gpu = gpu.replace(compute_efficiency=min(1.0, gpu.compute_efficiency * shapes / SHAPES))
        worker, collectives = sim.Fabric(1, s.shards, gpu=gpu), Collectives.of(s.fabric, s.shards)
        arguments = s.model, s.update, worker, s.recipe, collectives
        (step,) = time_steps(*arguments, step_time=None, slowdown=slowdown)
        return step.seconds + self.plan[0].step_time - s.step_time


def make_model(name: str, length: int) -> Any:
    """Return a name that the planner knows, or a configuration of the same shape."""
    family, _, size = name.partition("-")
    options: dict[str, Any]
    if family == "mpt":
        options = dict(zip(("n_embd", "n_layer", "n_head"), MPT[size], strict=True))
        options |= dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
        options |= {"vocab_size": 50368, "n_positions": length, "activation_function": "gelu"}
        return transformers.GPT2Config(**options | {"architectures": ["GPT2LMHeadModel"]})
    keys = ("hidden_size", "num_hidden_layers", "num_attention_heads")
    if family == "nanotron":
        options = dict(zip(keys, NANOTRON[size], strict=True))
        options |= {"intermediate_size": 8192, "vocab_size": 131072, "tie_word_embeddings": True}
        return transformers.LlamaConfig(**options | {"architectures": ["LlamaForCausalLM"]})
    if name == "bert-large-mlm":
        options = dict(zip(keys, (1024, 24, 16), strict=True)) | {"intermediate_size": 4096}
        return transformers.BertConfig(**options | {"architectures": ["BertForMaskedLM"]})
    return name


def plan(model: Any, gpu: str, ranks: int, network: str, **options: Any) -> Plan:
    fabric: Any = parse_network(network, ranks) if ranks > 1 else None
    return dectool.plan(
        model, network=fabric, gpu=parse_gpu(gpu), candidates=[optim.AllReduce()], **options
    )


def look_up_recipe(row: Mapping[str, str]) -> dict[str, Any]:
    """Return the arguments that a run's source documents, and that have no column."""
    recipe = {}
    # llm-foundry's default is FlashAttention's cross entropy (loss_fn in modeling_mpt.py), and its
    # benchmarks keep it. torchtune's CEWithChunkedOutputLoss keeps all logits in 16 bits too.
    if row["source"] == "llm-foundry" or "chunked loss" in row["note"]:
        recipe["fused_loss"] = "softmax"
    # Composer's mode DEFAULT reduces in float32, and PURE in 16 bits: see get_mixed_precision.
    if row["source"] == "llm-foundry" and "PURE" in row["note"]:
        recipe["reduce_dtype"] = "bfloat16"
    return recipe


def plan_row(row: Mapping[str, str], *, literal: bool) -> Plan:
    precision = PRECISIONS[row["precision"]]
    # NVIDIA's BERT, which Lambda runs too, uses Apex's level O2 and not autocast: see
    # amp.initialize in run_squad.py and run_pretraining.py of NVIDIA/DeepLearningExamples.
    if row["model"].startswith("bert") and row["precision"] == "amp" and not literal:
        precision = {"dtype": "float16"}
    return plan(
        make_model(row["model"], int(row["seq"])),
        row["gpu"],
        int(row["gpus"]),
        row["network"],
        batch=f"{row['batch']}x{row['seq']}",
        accumulate=int(row["accumulate"]),
        shard=SHARDINGS[row["sharding"]],
        checkpointing=row["checkpointing"],
        compile=row["kernels"] in ("compiled", "fused"),
        fused_attention="unfused attention" not in row["kernels"],
        optimizer=row["optimizer"],
        progress=False,
        **precision,
        **({} if literal else look_up_recipe(row)),
    )


def compute_ratios(cases: Sequence[Case], shapes: float) -> Any:
    """Return published over planned times."""
    return np.array([float(one.row["step_s"]) / one.time(shapes) for one in cases])


def fit(cases: Sequence[Case]) -> float:
    """Return the presets' one fitted constant; a source with k rows has the weight of sqrt(k)."""
    sources = [one.row["source"] for one in cases]
    weights = np.array([sources.count(one) ** -0.5 for one in sources])

    def compute_cost(shapes: float) -> float:
        return float(weights @ np.hypot(np.log(compute_ratios(cases, shapes)), 0.1))

    return float(minimize_scalar(compute_cost, bounds=(0.5, 1.0), options={"xatol": 0.005}).x)


def find_slowdown(known: Case, shapes: float) -> float:
    """Return the factor on computation with which a run has its published time."""
    slowdown = 1.0
    for _ in range(8):
        slowdown *= float(known.row["step_s"]) / known.time(shapes, slowdown)
    return slowdown


def summarize(name: str, ratios: Sequence[float]) -> None:
    errors = 1 / np.array(ratios) - 1
    low, high = np.percentile(ratios, [10, 90])
    print(
        f"{name:34}{len(errors):4}{np.median(abs(errors)):8.1%}{np.median(errors):+8.1%}"
        f"{errors[abs(errors).argmax()]:+7.0%}   {low:.2f} to {high:.2f}"
    )


def judge_times(cases: Sequence[Case]) -> None:
    print(f"\n{'step time':34}rows  median  signed  worst   published / planned, 10 to 90%")
    held_out, carried, inside = list[float](), list[float](), 0
    pairs_inside = 0
    for source in dict.fromkeys(one.row["source"] for one in cases):
        own = [one for one in cases if one.row["source"] == source]
        others = [one for one in cases if one.row["source"] != source]
        ratios = compute_ratios(own, shapes := fit(others))
        low, high = np.percentile(compute_ratios(others, shapes), [10, 90])
        inside += int(np.sum((low <= ratios) & (ratios <= high)))
        held_out += [*ratios]
        summarize(f"{source} (products {shapes:.2f})", ratios)
        slowdowns = [find_slowdown(one, shapes) for one in own]
        for (a, slowdown), (b, _) in itertools.permutations(zip(own, slowdowns, strict=True), 2):
            if all(a.row[key] == b.row[key] for key in ("gpu", "precision", "kernels")):
                carried.append(float(b.row["step_s"]) / b.time(shapes, slowdown))
                is_same_model = a.row["model"] == b.row["model"]
                errors = _uncertainty.CARRIED if is_same_model else _uncertainty.OTHER_MODEL
                pairs_inside += errors.low <= carried[-1] <= errors.high
    summarize("all, each source left out", held_out)
    summarize("with one measured step (pairs)", carried)
    summarize("all, with the presets", compute_ratios(cases, SHAPES))
    print(f"fitted to all: products {fit(cases):.2f}")
    print(f"inside the range of the other sources: {inside / len(cases):.0%}")
    steps = [(float(one.row["step_s"]), *one.plan[0].step_range) for one in cases]
    print(f"inside the printed range: {np.mean([a <= t <= b for t, a, b in steps]):.0%}")
    print(f"pairs inside theirs: {pairs_inside / len(carried):.0%}")


def judge_memory(cases: Sequence[Case]) -> None:
    known = [one for one in cases if one.row["memory_gb"]]
    errors = np.array([one.plan[0].memory / 1e9 / float(one.row["memory_gb"]) - 1 for one in known])
    print(
        f"\npeak memory of {len(known)} rows: median error {np.median(abs(errors)):.1%}, from "
        f"{errors.min():+.0%} to {errors.max():+.0%}; {np.sum(abs(errors) <= 0.15)} within 15%"
    )
    refused, tight = (sum(map(test, (one.plan[0] for one in cases))) for test in _VERDICTS)
    print(f"of {len(cases)} rows that ran, {refused} are said not to fit, and {tight} to be tight")
    plans = [plan(*one, "h100-infiniband", progress=False, **more) for *one, more in TOO_LARGE]
    print(f"of {len(plans)} that cannot fit, {sum(one[0].fits is False for one in plans)} are")


_VERDICTS = (lambda one: one.fits is False, lambda one: one.tight)


def collect(path: Path, *, literal: bool) -> list[Case]:
    with path.open(encoding="utf-8-sig") as stream:
        rows = [row for row in csv.DictReader(stream) if not row["note"].startswith("not used")]
    cases = []
    for row in rows:
        cases.append(Case(row, found := plan_row(row, literal=literal)))
        one, batch = found[0], f"{row['accumulate']}x{row['batch']}x{row['seq']}"
        error = f"{one.step_time / float(row['step_s']) - 1:+5.0%}" if row["step_s"] else ""
        print(
            f"{row['source']:12}{row['model']:15}{row['gpus']:>4} {row['gpu'].partition(':')[0]:10}"
            f"{batch:12}{one.step_time:8.3f} s {error:5}{one.memory / 1e9:7.1f} GB"
            f"{'!' if one.fits is False else '?' if one.tight else ' '} {row['memory_gb']}",
            flush=True,
        )
    return cases


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("csv", type=Path, help="published training steps")
    parser.add_argument("--literal", action="store_true", help="plan only what the columns say")
    options = parser.parse_args()
    cases = collect(options.csv, literal=options.literal)
    judge_times([one for one in cases if one.row["step_s"]])
    judge_memory(cases)


if __name__ == "__main__":
    main()
