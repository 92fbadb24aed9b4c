"""Runs of five papers, predicted with the GPU model. Only all-reduce baselines are fitted.

A link has 88% of its nominal rate, as TCP has in the presets. Where a baseline is published,
``collective_efficiency`` is fitted to it. Messages between neighbors keep the link's speed.

Two results need care. For SGP, the fit assigns all of the baseline's loss to the collective and
none to the link, which overstates the speedup. On 32 GPUs, decent-dp's published steps are shorter
than the assumed links allow.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from scipy.optimize import minimize_scalar
from torch import nn

import dectool
from benchmarks.published import _measurements as published
from benchmarks.published._curves import Curve, Results, orderings, step_time
from dectool import compression, optim, sim, topology

PCIE = sim.Link("10GB/s", "5us", source="assumed")


def tcp(gbits: float) -> sim.Link:
    return sim.Link(f"{gbits}Gbps", "50us", efficiency=0.88)


def fit_efficiency(baseline: Callable[[float], Sequence[float]], times: Sequence[float]) -> float:
    """Return the efficiency of collectives at which a baseline is closest to its times."""
    fit = minimize_scalar(
        lambda log: float(np.sum(np.log(np.divide(baseline(np.exp(log)), times)) ** 2)),
        bounds=(np.log(0.02), 0.0),
        method="bounded",
        options={"xatol": 0.02},
    )
    return float(np.exp(fit.x))


def _order(curves: Sequence[Curve]) -> str:
    count, wrong = orderings(curves)
    return f"{count - len(wrong)} of {count} orderings right; wrong: {'; '.join(wrong) or 'none'}"


def one_bit_adam() -> Results:
    """Nothing is fitted: the link has the rate of iperf, and the step is that of one node."""
    nodes, ours = list(published.ONE_BIT_ADAM), []
    for count in nodes:
        network = sim.Fabric(count, 4, nic=sim.Link("4.1Gbps", "50us"), intra_node=PCIE, gpu="v100")
        options = {"dtype": "float16", "batch": "16x128"}
        strategy = optim.AllReduce(overlap=False)
        ours.append(1e3 * step_time("bert-large", network, 0.170, strategy, **options))
    times = list(published.ONE_BIT_ADAM.values())
    yield Curve("1-bit Adam's baseline [ms by nodes]", "Adam", "predicted", nodes, times, ours)


def sgp() -> Results:
    """A node is one worker, as in the authors' code; the step of 110 ms is an assumption."""

    def milliseconds(candidate: Any, efficiency: float) -> list[float]:
        network = sim.Fabric.preset(
            "v100-ethernet", nodes=32, nic=tcp(10), collective_efficiency=efficiency
        )
        return [1e3 * step_time("resnet-50", network, 0.110, candidate, optimizer="sgd", batch=32)]

    theirs, figure = published.SGP, "SGP [ms by nodes]"
    fitted = fit_efficiency(lambda x: milliseconds(optim.AllReduce(), x), [theirs["all-reduce"]])
    gossip = optim.PerNode(optim.SGP(), topology.one_peer_exponential(32))
    curves = [
        Curve(figure, name, role, [32], [theirs[name]], milliseconds(candidate, fitted))
        for name, role, candidate in (
            ("all-reduce", "fitted", optim.AllReduce()),
            ("SGP", "predicted", gossip),
        )
    ]
    yield from curves
    speedup = curves[0].simulated[0] / curves[1].simulated[0]
    yield f"Fitted efficiency {fitted:.2f}; SGP is {speedup:.1f} times as fast (published 3.2)"


@dataclass(frozen=True)
class AllGather(optim.Strategy):
    """Every rank sends its compressed gradient to all, as the PowerSGD paper's sign and top-k."""

    compressor: str
    kinds: ClassVar[Any] = {}

    def step(self, r: Any, s: Any) -> Any:
        r.compute()
        graph, compressor = topology.complete(r.comm.size), compression.get(self.compressor)
        mean = r.comm.neighbor_allreduce(r.gradient.flats, graph, compressor=compressor)
        del mean  # only its time matters
        r.descend()
        return s


def _resnet18() -> nn.Module:
    """Return the parameters of ResNet-18 for CIFAR-10, in a chain that has its operators."""
    layers, inputs = list[nn.Module](), 3
    for k, width in enumerate([64] * 5 + [128] * 4 + [256] * 4 + [512] * 4):
        stride = 2 if k in (5, 9, 13) else 1
        layers += [nn.Conv2d(inputs, width, 3, stride, 1, bias=False), nn.BatchNorm2d(width)]
        layers.append(nn.ReLU())
        inputs = width
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 10))


def powersgd() -> Results:
    """The paper sends after the backward pass. Top-k and random-k keep what its volumes imply."""
    gpu = sim.GPU("titan-x", {"float32": 6.1e12}, "336GB/s", "12GiB", source="assumed")
    with torch.device("meta"):
        model, batch = _resnet18(), torch.empty(128, 3, 32, 32)

    def milliseconds(candidate: Any, efficiency: float) -> list[float]:
        network = sim.Fabric(
            8, 2, nic=tcp(10), intra_node=PCIE, gpu=gpu, collective_efficiency=efficiency
        )
        return [1e3 * step_time(model, network, 0.134, candidate, inputs=batch, optimizer="sgd")]

    candidates: dict[str, Any] = {
        "SGD": optim.AllReduce(overlap=False),
        **{f"rank {rank}": optim.PowerSGD(rank) for rank in (1, 2, 4, 7)},
        "sign + norm": AllGather("sign"),
        "top-k": AllGather("topk:0.015"),
        "random-k": optim.AllReduce(compressor="randomk:0.023", overlap=False),
    }
    theirs, figure = published.POWERSGD, "PowerSGD [ms by GPUs]"
    fitted = fit_efficiency(lambda x: milliseconds(candidates["SGD"], x), [theirs["SGD"]])
    curves = []
    for name, candidate in candidates.items():
        role = "fitted" if name == "SGD" else "predicted"
        curves.append(
            Curve(figure, name, role, [16], [theirs[name]], milliseconds(candidate, fitted))
        )
    yield from curves
    lose = [one.name for one in curves[1:] if one.simulated[0] > curves[0].simulated[0]]
    yield f"Fitted efficiency {fitted:.2f}; slower than SGD: {', '.join(lose) or 'none'}"
    yield _order(curves)


class _Translator(nn.Module):
    """Transformer-base with shared embeddings."""

    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(37_120, 512)
        self.layers = nn.Transformer(batch_first=True)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = self.layers(self.words(tokens), self.words(tokens))
        logits = nn.functional.linear(x, self.words.weight)
        return nn.functional.cross_entropy(logits.flatten(0, 1), tokens.flatten())


def decent_dp() -> Results:
    """No single-GPU time is published, so the step comes from the GPU's name."""
    with torch.device("meta"):
        model = _Translator()

    def milliseconds(candidate: Callable[[int], Any], efficiency: float) -> list[float]:
        found = []
        for n in published.DECENT_GPUS:
            network = sim.Fabric(
                n // 4, 4, nic=tcp(25), intra_node=PCIE, gpu="a40", collective_efficiency=efficiency
            )
            batch = torch.empty(25_000 // n // 32, 32, dtype=torch.int64, device="meta")
            found.append(1e3 * step_time(model, network, None, candidate(n), inputs=batch))
        return found

    candidates: dict[str, Callable[[int], Any]] = {
        "all-reduce": lambda n: optim.AllReduce(),
        "SGP": lambda n: (optim.OverlapSGP(), topology.one_peer_exponential(n)),
        "one-peer exponential": lambda n: (
            optim.AWC(),
            topology.one_peer_hypercube(n.bit_length() - 1),
        ),
    }
    theirs, figure = published.DECENT, "decent-dp [ms by GPUs]"
    fitted = fit_efficiency(
        lambda x: milliseconds(candidates["all-reduce"], x), theirs["all-reduce"]
    )
    curves = []
    for name, candidate in candidates.items():
        role, ours = (
            "fitted" if name == "all-reduce" else "predicted",
            milliseconds(candidate, fitted),
        )
        curves.append(Curve(figure, name, role, published.DECENT_GPUS, theirs[name], ours))
    yield from curves
    yield f"Fitted efficiency {fitted:.2f}; {_order(curves)}"


def open_diloco() -> Results:
    """Nothing is fitted. Only the range of the links is known, so all have the slowest rate."""
    model = nn.Linear(1_100_000, 1000, bias=False, device="meta", dtype=torch.float16)
    wan = sim.Link("935Mbps", "50ms", flow_bandwidth="127Mbps")
    network = sim.Fabric(sites=list("abcd"), wan=wan)
    plan = dectool.plan(model, network=network, step_time=1, candidates=[optim.LocalSGD(1)])
    figure = "OpenDiLoCo [s by workers]"
    yield Curve(figure, "all-reduce", "predicted", [4], [published.OPEN_DILOCO], [plan[0].exposed])


PARTS = (one_bit_adam, sgp, powersgd, decent_dp, open_diloco)
