"""``allreduce`` between workers equals the script without a strategy, for generated programs.

``python -m tests.optim.differential.unchanged FIRST COUNT [STRATEGY]`` runs the programs of
``unchanged_script.py`` with and without the strategy, and prints those that differ. The strategy
may also be ``local_sgd:every=1``, which equals ``allreduce`` if updates are linear in the gradient.

To add a wrapper, give it an entry in ``OPTIONS``, and a function in the script's ``WRAPPERS``.
"""

import json
import random
import sys
import tempfile
from pathlib import Path

import numpy as np

from tests.integrations.launch import DECTOOL, call

SCRIPT = Path(__file__).with_name("unchanged_script.py")
STEPS = 4
BATCH = 25
"""Programs of one run of the script."""

RARELY = [False, False, True]
COMMON = {
    "init": ["equal", "rank 0", "meta"],
    "optimizer": ["momentum", "momentum", "Adam"],
    "step": ["plain", "closure", "closure", "hooks", "applied in backward"],
    "trial pass": [None, None, "optimizer", "model"],
    "accumulation": [None, None, "plain", "no sync"],
    "recompute": [None, None, "reentrant", "non-reentrant"],
    "save": [None, None, "sharded", "flattened", "full"],
    **dict.fromkeys(["teacher", "evaluates first", "partly frozen", "clip", "keep zeros"], RARELY),
}
SHARDED = dict.fromkeys(["mixed precision", "offload", "ignored"], RARELY)
OPTIONS = {
    "FSDP1": SHARDED
    | {
        "sharding": "FULL_SHARD SHARD_GRAD_OP NO_SHARD HYBRID_SHARD _HYBRID_SHARD_ZERO2".split(),  # noqa: SIM905
        "group": [None, "given", "mesh"],
        "units": ["root", "policy", "manual"],
        "prefetch": [None, "BACKWARD_PRE", "BACKWARD_POST"],
        "save": [None, None, "sharded", "full", "own group"],
        **dict.fromkeys(
            ["use_orig_params", "forward_prefetch", "limit_all_gathers"], (False, True)
        ),
    },
    "FSDP2": SHARDED
    | {
        "mesh": [None, "1-D", "2 x 2", "1 x 4"],
        "units": ["root", "blocks"],
        "reshard": [None, True, False, 2],
        "divide factor": [None, None, 1.0, 8.0],
        "accumulation": [None, None, "plain", "no sync", "no all-reduce"],
        **dict.fromkeys(["columns", "force sum", "explicit prefetch", "keep gathered"], RARELY),
    },
    "DDP": {
        "init": ["equal", "rank 0"],
        "bucket views": RARELY,
        "teacher": [False],
        "replicate": [False, True],
    },
}
"""By wrapper, the values of its own options, and of common ones for which it has others."""


def draw(seed):
    """Return a program's options, of a combination that PyTorch supports."""
    rng = random.Random(seed)
    wrapper = rng.choice(["FSDP1", "FSDP2", *OPTIONS])
    program = {name: rng.choice(values) for name, values in (COMMON | OPTIONS[wrapper]).items()}
    program["wrapper"] = wrapper
    if program["step"] in ("hooks", "applied in backward"):
        # Only FSDP2 calls hooks with the reduced gradient, and only the others know the function.
        program["step"] = "hooks" if wrapper == "FSDP2" else "applied in backward"
        program |= {"trial pass": None, "save": None, "clip": False, "ignored": False}
        if program["accumulation"] == "no all-reduce":  # which a strategy refuses
            program["accumulation"] = "no sync"
        if wrapper == "FSDP1":
            program |= {"use_orig_params": True, "init": "equal"}
            program["recompute"] = None  # a reentrant one can step twice, which is refused
        program["keep gathered"] = False
    if program.get("ignored"):  # these stay local, so checkpoints and norms are not defined
        program |= {"save": None, "clip": False, "init": "equal"}
    program["even"] = False
    program["float32"] = wrapper == "FSDP1" and program["clip"]  # it takes no norm of float64
    if program["float32"]:
        program["mixed precision"] = False
    if program.get("reshard") == 2:
        program |= {"even": True, "columns": False}
    if wrapper == "FSDP1":
        program["even"] = bool(program["save"])  # DCP cannot load an optimizer with empty shards
        program["use_orig_params"] |= program["partly frozen"]
        if program["recompute"] == "reentrant" and program["units"] == "root":
            program["units"] = "policy"  # the root's parameters are sharded again too early
        if "HYBRID" in program["sharding"] and program["group"] is None:
            program["units"] = "policy"
    return program


def is_linear(program):
    """Return whether averaging the weights after each step equals averaging the gradients."""
    # A checkpoint without the strategy's record has the momentum of worker 0 only.
    keeps_state = program["save"] is None or (
        program["wrapper"] == "FSDP2" and program["save"] != "full"
    )
    return program["optimizer"] == "momentum" and not program["clip"] and keeps_state


def run(seeds, folder, *options):
    """Return by seed the answers of all ranks, or the output of the run that has failed on it."""
    folder.mkdir()
    command = [*DECTOOL, SCRIPT, "-n", 4, "--ranks-per-node", 2, "--cuda-is-cpu", *options]
    command += ["--compute", "constant:10ms", "--", folder]
    results = {}
    while waiting := [seed for seed in seeds if seed not in results]:
        error = None
        try:
            call(*command, ",".join(map(str, waiting)), preload=True)
        except AssertionError as failure:
            error = str(failure)
        files = [folder / f"{rank}.jsonl" for rank in range(4)]
        assert all(file.exists() for file in files), error
        lines = [map(json.loads, file.read_text().splitlines()) for file in files]
        answers = [*zip(*lines, strict=False)]
        results |= zip(waiting, [*answers, error], strict=False)
        assert error is None or len(answers) < len(waiting), error
    return results


def compare(seeds, strategy, folder):
    """Return by seed "equal", what differs, or the error with or without the strategy."""
    expected = run(seeds, folder / "plain")
    verdicts = {
        seed: f"fails without a strategy: {result}"
        for seed, result in expected.items()
        if isinstance(result, str)
    }
    supported = [seed for seed in seeds if seed not in verdicts]
    for seed, result in run(supported, folder / "strategy", "--strategy", strategy).items():
        if isinstance(result, str):
            verdicts[seed] = f"fails: {result}"
            continue
        difference = np.abs(np.subtract(result, expected[seed])).max()
        program = draw(seed)
        tolerance = 1e-5 if program["float32"] or program.get("mixed precision") else 1e-12
        verdicts[seed] = "equal" if difference < tolerance else f"differs by {difference:.1e}"
    return verdicts


def main(first, count, strategy="allreduce"):
    seeds = range(int(first), int(first) + int(count))
    seeds = [seed for seed in seeds if strategy == "allreduce" or is_linear(draw(seed))]
    verdicts = {}
    for start in range(0, len(seeds), BATCH):
        with tempfile.TemporaryDirectory() as folder:
            batch = compare(seeds[start : start + BATCH], strategy, Path(folder))
        for seed, verdict in batch.items():
            if verdict != "equal":
                print(f"{seed}: {verdict}\n{draw(seed)}\n", flush=True)
        verdicts |= batch
    equal = [*verdicts.values()].count("equal")
    unsupported = sum(verdict.startswith("fails without") for verdict in verdicts.values())
    print(f"{equal} of {len(seeds)} equal; {unsupported} fail without a strategy")
    return equal + unsupported < len(seeds)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
