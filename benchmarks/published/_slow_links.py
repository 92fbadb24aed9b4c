"""Published runs over slow links, beside the planned times and their ranges.

Nothing is fitted, and links have their nominal rates, as in a plan for which nothing is measured.

Five points lie outside their ranges:

- diloco-measured's DDP at 50 and 200 Mbit/s, for an unknown reason. Its DiLoCo reduces the same
  bytes in less than three quarters of the time.
- ft-diloco with rounds of one step at 1 Gbit/s. At every rate, its rounds take 4 to 6 s longer than
  planned.
- PCCL on two continents, whose links are not those of the preset.
- Covenant-72B, which uploads an update once to object storage, where ``SparseLoCo`` sends it to 19
  peers. Even one upload takes twice the published time at the quoted rate, so that run also had
  faster links or overlapped them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import median
from typing import Any, NamedTuple

import torch
from torch import nn

import dectool
from benchmarks.published import _measurements as published
from benchmarks.published._curves import Results
from dectool import optim, sim
from dectool.planning import Prediction

_NEAREST_REGIONS = {
    "western Europe": ["London", "Frankfurt"],
    "North America": ["Oregon", "Ohio", "Virginia"],
    "both": ["Oregon", "Ohio", "Virginia", "London", "Frankfurt"],
}
"""The regions of "cloud-regions" that stand for PCCL's; its nodes are spread evenly over them."""


class Point(NamedTuple):
    """A published time, the planned one, and the ends of its range [s]."""

    name: str
    published: float
    planned: float
    low: float
    high: float

    @classmethod
    def of(cls, name: str, seconds: float, prediction: Prediction, steps: int = 1) -> Point:
        """Return the point of a published time that spans some steps."""
        low, high = prediction.step_range
        return cls(name, seconds, steps * prediction.step_time, steps * low, steps * high)

    @property
    def error(self) -> float:
        """The relative error of the plan; negative if it is too fast."""
        return self.planned / self.published - 1

    @property
    def is_in_range(self) -> bool:
        return self.low <= self.published <= self.high

    def __str__(self) -> str:
        return (
            f"  {self.name:36}{self.planned:9.4g} s ({self.published:.4g}, {self.error:+.0%}), "
            f"range {self.low:.4g} to {self.high:.4g}{'' if self.is_in_range else ': MISSED'}"
        )


def _predict(model: Any, network: sim.Fabric, strategy: Any, **options: Any) -> Prediction:
    return dectool.plan(model, network=network, candidates=[strategy], progress=False, **options)[0]


def _create_sites(count: int, uplink: Any, **options: Any) -> sim.Fabric:
    return sim.Fabric(sites=[f"site{k}" for k in range(count)], uplink=uplink, **options)


def _create_weights(parameters: int, dtype: torch.dtype = torch.float32) -> nn.Module:
    return nn.Linear(parameters // 256, 256, bias=False, device="meta", dtype=dtype)


def _describe_llama(width: int, layers: int, hidden: int, **options: Any) -> Any:
    from transformers import LlamaConfig

    return LlamaConfig(
        architectures=["LlamaForCausalLM"],
        hidden_size=width,
        num_hidden_layers=layers,
        intermediate_size=hidden,
        **options,
    )


def diloco_measured() -> Iterator[Point]:
    """A Llama of 30,846,720 parameters in float32; the step comes from the GPU's name."""
    model = _describe_llama(256, 6, 768, num_attention_heads=16, vocab_size=50_257)
    runs: list[tuple[str, Any, Sequence[float]]] = [
        ("DDP", optim.AllReduce(), published.SHAPED_DDP)
    ]
    for every, times in published.SHAPED_DILOCO.items():
        runs.append((f"DiLoCo({every})", optim.DiLoCo(every), times))
    for every, times in published.SHAPED_LOCAL_SGD.items():
        runs.append((f"LocalSGD({every})", optim.LocalSGD(every), times))
    for name, strategy, milliseconds in runs:
        for mbits, time in zip(published.SHAPED_MBITS, milliseconds, strict=True):
            network = _create_sites(4, f"{mbits}Mbps", gpu="l40s")
            step = _predict(model, network, strategy, batch="4x512", autocast=False, tf32=False)
            yield Point.of(f"step of {name}, {mbits} Mbit/s", time / 1e3, step)


def ft_diloco() -> Iterator[Point]:
    """The step is given. A message is delayed by 10 ms at its sender and again at its receiver."""
    model = _create_weights(published.TORCHFT_PARAMETERS)
    for every, times in published.TORCHFT.items():
        for mbits, seconds in zip(published.TORCHFT_MBITS, times, strict=True):
            network = _create_sites(2, sim.Link(f"{mbits}Mbps", "20ms"))
            step = _predict(model, network, optim.DiLoCo(every), step_time=published.TORCHFT_STEP)
            yield Point.of(f"round of DiLoCo({every}), {mbits} Mbit/s", seconds, step, every)


def pccl() -> Iterator[Point]:
    """No link rate is published, so the cloud preset supplies them."""
    model = _create_weights(2**28)
    ring = optim.AllReduce("ring", overlap=False, bucket_bytes=2**30)
    for name, (nodes, seconds) in published.PCCL.items():
        regions = _NEAREST_REGIONS[name]
        network = sim.Fabric.preset("cloud-regions", nodes=nodes, sites=regions, gpu=None)
        step = _predict(model, network, ring, step_time="1us")
        yield Point.of(f"all-reduce, {name}", seconds, step)


def open_diloco() -> Iterator[Point]:
    """A worker is one rank, and each connection has the slowest of the published rates."""
    model = _create_weights(1_100_000_000, torch.float16)
    network = _create_sites(4, sim.Link("935Mbps", "50ms", flow_bandwidth="127Mbps"))
    step = _predict(model, network, optim.LocalSGD(1), step_time="1us")
    yield Point.of("all-reduce", published.OPEN_DILOCO, step)


def covenant() -> Iterator[Point]:
    """The step is given, and the layers are assumed: Llama 3 70B's, with 72.7 billion in all."""
    shape = {"num_attention_heads": 64, "num_key_value_heads": 8, "vocab_size": 262_144}
    model = _describe_llama(8192, 80, 28_672, **shape)
    uplink = {"up": "110Mbps", "down": "500Mbps"}
    network = _create_sites(20, uplink, ranks_per_node=8, gpu="b200")
    seconds = published.COVENANT_COMPUTING
    step = _predict(model, network, optim.SparseLoCo(30), shard="node", step_time=seconds / 30)
    yield Point.of("round of SparseLoCo(30)", seconds + published.COVENANT_WAITING, step, 30)


def summarize(points: Sequence[Point]) -> str:
    """Return the share of some points that lie in their ranges, and their median error."""
    inside = sum(point.is_in_range for point in points)
    return (
        f"{inside} of {len(points)} in range ({inside / len(points):.0%}), "
        f"median error {median(abs(point.error) for point in points):.1%}"
    )


def slow_links() -> Results:
    """Yield a line for each point, and a summary of each source and of all."""
    points: list[Point] = []
    for source in (diloco_measured, ft_diloco, pccl, open_diloco, covenant):
        own = list(source())
        yield f"{source.__name__}: {summarize(own)}"
        yield from map(str, own)
        points += own
    yield f"all: {summarize(points)}; the goal is 80% in range"
