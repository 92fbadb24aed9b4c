"""Steps of the manual's asynchronous classes on four MPI processes, against the simulator's.

The classes are read from the page. Ranks sleep for their gradients, one of them ten times as long
as the fastest. The real time of a run with a network includes tracing its gradient.
"""

from __future__ import annotations

import argparse
import ast
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

import dectool
from benchmarks._harness.tables import Row, compare, main
from dectool import compression, problems, sim
from dectool.algorithms import Algorithm

PAGE = Path(__file__).parents[2] / "docs" / "asynchronous.md"
CASES = (
    "Gossip",
    "Gossip, compressed",
    "Gossip, compressed, network",
    "Ringmaster",
    "Ringmaster, network",
)
STRAGGLERS = sim.PerRank([0.2, 0.2, 0.3, 2.0])


def read_classes() -> dict[str, Any]:
    """Run only the imports and the class definitions of the page, and return their names."""
    tree = ast.parse("\n".join(re.findall(r"```python\n(.*?)```", PAGE.read_text("utf-8"), re.S)))
    kinds = ast.Import, ast.ImportFrom, ast.ClassDef
    tree.body = [node for node in tree.body if isinstance(node, kinds)]
    names: dict[str, Any] = {"__name__": "__main__"}  # so that the ranks get the classes by value
    exec(compile(tree, "<manual>", "exec", dont_inherit=True), names)
    return names


def create_network() -> problems.Problem:
    import torch

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 3))
    inputs = np.random.default_rng(0).normal(size=(256, 4)).astype(np.float32)
    return problems.Network(model, (inputs, inputs[:, :3].argmax(axis=1)), n=4)


def create_case(name: str) -> tuple[Algorithm, problems.Problem]:
    kind, *variants = name.split(", ")
    options = {"compressor": compression.QSGD(127)} if "compressed" in variants else {}
    algorithm = read_classes()[kind](lr=0.05, **options)
    if "network" in variants:
        return algorithm, create_network()
    return algorithm, problems.Quadratic.random(4, 3, heterogeneity=0.0, seed=1)


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    duration = PARSER.parse_args().duration
    rows = []
    with dectool.Cluster(4) as cluster:
        for name in CASES:
            tell(name)
            case = create_case(name)
            dectool.solve(*case, backend=cluster, duration=0.2)  # a first gradient imports modules
            real = dectool.solve(*case, backend=cluster, duration=duration, compute=STRAGGLERS)
            simulated = dectool.solve(*case, duration=duration, compute=STRAGGLERS)
            steps = real.last["step"], simulated.last["step"]
            rows.append(compare(f"{name}; sim", *steps, ratio_at_least=0.9, ratio_at_most=1.1))
    return rows, [f"Each run takes {duration:g} s."]


PARSER = argparse.ArgumentParser(description=__doc__)
PARSER.add_argument("--duration", type=float, default=20.0, help="seconds of each run")

if __name__ == "__main__":
    main("Asynchronous runs on MPI", measure, unit="mean steps of a rank", parser=PARSER)
