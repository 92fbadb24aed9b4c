"""Published results on GPU clusters, predicted by ``dectool.plan``.

Constants of a cluster are fitted to its all-reduce baseline only. Every other point is a
prediction, with the strategies and settings that the authors describe.

The docstring of each part says what it fits or assumes, and ``_measurements`` has the sources. In
the comparison with BAGUA, ``AWC("minmax8")`` stands in for its low-precision rule, because it has
the same traffic and overlaps it. Streaming DiLoCo sends 8 fragments every 104 steps, since 8 does
not divide the paper's 100. Its published values are simulated, and are left out of the median
error.
"""

from __future__ import annotations

import argparse
import functools
import itertools
import json
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import geometric_mean, median
from typing import Any, NamedTuple

import numpy as np
import torch
from scipy.optimize import brentq, least_squares

from benchmarks.published import _five_papers, _measurements as published, bandwidths
from benchmarks.published._curves import (
    Curve as Curve,
    Results,
    orderings as orderings,
    step_time as step_time,
)
from benchmarks.published._slow_links import slow_links
from dectool import algorithms, optim, sim, topology

GBIT = 1e9 / 8
LATENCY = 50e-6
"""Assumed latency of TCP within a data center [s]."""


def v100(nodes: int, bandwidth: float, latency: float = LATENCY, **more: Any) -> sim.Fabric:
    return sim.Fabric.preset("v100-ethernet", nodes=nodes, nic=sim.Link(bandwidth, latency), **more)


# -- DLPerf ---------------------------------------------------------------------------------------


def dlperf() -> Results:
    """Predict from the single-GPU column and a preset, with nothing fitted."""
    errors: dict[int, list[float]] = {1: [], 8: []}
    for start, (name, (model, batch, rates)) in itertools.product(errors, published.DLPERF.items()):
        # NVIDIA's BERT script uses Apex's DDP with a bucket that is larger than the model.
        apex = name.startswith("BERT-base, PyTorch")
        half = "cast:float16" if apex and name.endswith("fp16") else None
        strategy = optim.AllReduce(compressor=half, error_feedback=False, overlap=not apex)
        seconds = batch * start / rates[published.DLPERF_GPUS.index(start)]
        gpus, simulated = published.DLPERF_GPUS[-2:], []
        for n in gpus:
            network = sim.Fabric.preset("v100-infiniband", nodes=n // 8)
            local = "sgd" if model == "resnet-50" else "adamw"
            simulated.append(
                n * batch / step_time(model, network, seconds, strategy, optimizer=local)
            )
        figure = f"DLPerf from the {start}-GPU column [samples/s by GPUs]"
        yield (curve := Curve(figure, name, "predicted", gpus, rates[-2:], simulated))
        errors[start] += map(abs, curve.errors)
    for start, found in errors.items():
        yield f"From {start} GPU: median error {median(found):.0%}, largest {max(found):.0%}"


# -- BlueFog --------------------------------------------------------------------------------------


def _bluefog_rates(name: str, batch: int, efficiency: float, latency: float) -> list[float]:
    seconds, rates = batch / published.BLUEFOG_ONE_GPU[batch], []
    for n in published.BLUEFOG_GPUS:
        candidate = {
            "Horovod": optim.AllReduce("ring", bucket_bytes=64 << 20),
            "hierarchical": optim.Hierarchical(topology.one_peer_exponential(n // 8), update="awc"),
            "neighbor": (optim.AWC(), topology.inner_outer_exponential(n // 8, 8)),
        }[name]
        network = v100(n // 8, 22 * GBIT, latency, collective_efficiency=efficiency)
        options = {"optimizer": "sgd", "batch": batch, "autocast": False}
        rates.append(n * batch / step_time("resnet-50", network, seconds, candidate, **options))
    return rates


def bluefog() -> Results:
    """Fit the efficiency of collectives and the latency to Horovod's eight multi-node points."""

    def residuals(logs: Any) -> Any:
        return np.concatenate(
            [
                np.log(_bluefog_rates("Horovod", batch, *np.exp(logs))) - np.log(rates["Horovod"])
                for batch, rates in published.BLUEFOG.items()
            ]
        )

    low, high = np.log([[0.05, LATENCY], [1.0, 0.05]])
    start = np.log([0.7, 2e-3])
    fit = least_squares(residuals, start, bounds=(low, high), diff_step=2e-3, ftol=0.01)
    efficiency, latency = np.exp(fit.x).tolist()
    yield f"Fitted to Horovod: efficiency {efficiency:.2f}, latency {latency * 1e3:.2f} ms"
    for batch, curves in published.BLUEFOG.items():
        figure = f"BlueFog, ResNet-50, batch {batch} [images/s by GPUs]"
        ideal, found = 128 * published.BLUEFOG_ONE_GPU[batch], {}
        for name, rates in curves.items():
            ours = found[name] = _bluefog_rates(name, batch, efficiency, latency)
            role = "fitted" if name == "Horovod" else "predicted"
            yield Curve(figure, name, role, published.BLUEFOG_GPUS, rates, ours)
        for name, ours in found.items():
            theirs = curves[name][-1]
            yield (
                f"128 GPUs, batch {batch}, {name}: efficiency {ours[-1] / ideal:.1%} (published "
                f"{theirs / ideal:.1%}), {ours[-1] / found['Horovod'][-1]:.2f}x Horovod "
                f"(published {theirs / curves['Horovod'][-1]:.2f}x)"
            )


# -- BAGUA ----------------------------------------------------------------------------------------

BERT_STEP = published.BAGUA_BANDWIDTH["Async"][0] / published.SQUAD_STEPS
"""Compute time per step [s]. No single-GPU time is published, so the flat curve supplies it."""

BAGUA = {
    "DDP": optim.AllReduce(),
    "Decentralized": optim.PerNode(optim.AWC(), topology.one_peer_exponential(16)),
    "LowPrecisionDecentralized": optim.PerNode(optim.AWC("minmax8")),
    # BAGUA's default buckets have 10 MiB.
    "ByteGrad": optim.AllReduce("auto", "minmax8", 10 << 20, error_feedback=False),
    "QAdam": optim.QAdam(),
    "QAdam-1bit": optim.PerNode(optim.OneBitAdam()),
    "Async": algorithms.AsynchronousModelAverage(lr=1.0),
}


class Tcp(NamedTuple):
    """A NIC's payload rate: a fraction of the nominal one, up to the limit of the hosts.

    A connection carries at most ``window`` bytes per added latency.
    """

    efficiency: float
    limit: float
    window: float

    def cluster(self, gbits: float, delay: float = 0.0) -> sim.Fabric:
        """Return 16 nodes that each count as one rank, since BAGUA's leaders send for all."""
        rate = min(self.efficiency * gbits * GBIT, self.limit)
        flow = 1 / (1 / self.limit + delay / self.window) if delay else None
        return sim.Fabric(16, nic=sim.Link(rate, LATENCY + delay, flow_bandwidth=flow), gpu="v100")


@functools.cache
def tcp() -> Tcp:
    """Fit three constants to the rates at which the simulator gives DDP's epoch times of BERT."""
    rates = np.geomspace(32, 0.5, 10) * GBIT
    networks = [Tcp(1.0, rate, 1.0).cluster(100) for rate in rates]
    times = [step_time("bert-large", one, BERT_STEP, BAGUA["DDP"]) for one in networks]

    def implied(epochs: Sequence[float]) -> Any:
        return 1 / np.interp(np.array(epochs) / published.SQUAD_STEPS, times, 1 / rates)

    *shaped, limit = implied(published.BAGUA_BANDWIDTH["DDP"])
    efficiency = geometric_mean(np.array(shaped) / GBIT / published.BAGUA_GBITS[:-1])

    def residuals(log: Any) -> Any:
        fit = Tcp(efficiency, float(limit), float(np.exp(log[0])))
        networks = [fit.cluster(100, delay * 1e-3) for delay in published.BAGUA_MILLISECONDS]
        steps = [step_time("bert-large", one, BERT_STEP, BAGUA["DDP"]) for one in networks]
        return np.log(np.array(steps) * published.SQUAD_STEPS / published.BAGUA_LATENCY["DDP"])

    window = least_squares(residuals, [np.log(2e6)], diff_step=2e-3, ftol=0.02).x[0]
    return Tcp(efficiency, float(limit), float(np.exp(window)))


def _bagua_step(model: str, seconds: float, name: str, network: sim.Fabric, **more: Any) -> float:
    local = "sgd" if model == "vgg16" else "adamw"
    return step_time(model, network, seconds, BAGUA[name], optimizer=local, **more)


def bagua() -> Results:
    """Fit to DDP's curves for BERT-large; predict the other methods, and all of VGG16."""
    fit = tcp()
    yield (
        f"Fitted to DDP: efficiency {fit.efficiency:.2f}, at most {fit.limit / GBIT:.1f} Gbit/s "
        f"per node, window {fit.window / 1e6:.2f} MB"
    )

    def epoch(name: str, network: sim.Fabric) -> float:
        return published.SQUAD_STEPS * _bagua_step("bert-large", BERT_STEP, name, network)

    def images(name: str, gbits: float) -> float:
        seconds = published.VGG16_BATCH / published.VGG16_ONE_GPU
        return 128 * published.VGG16_BATCH / _bagua_step("vgg16", seconds, name, fit.cluster(gbits))

    figures: dict[str, tuple[Any, Any, Callable[[str, float], float]]] = {
        "BAGUA, BERT-large [s per epoch by Gbit/s]": (
            published.BAGUA_GBITS,
            published.BAGUA_BANDWIDTH,
            lambda name, gbits: epoch(name, fit.cluster(gbits)),
        ),
        "BAGUA, BERT-large [s per epoch by added ms]": (
            published.BAGUA_MILLISECONDS,
            published.BAGUA_LATENCY,
            lambda name, delay: epoch(name, fit.cluster(100, delay * 1e-3)),
        ),
        "BAGUA, VGG16 [images/s by Gbit/s]": (published.VGG16_GBITS, published.BAGUA_VGG16, images),
    }
    for figure, (xs, table, simulate) in figures.items():
        roles, curves = {"DDP": "fitted", "Async": "input"} if "BERT" in figure else {}, []
        for name, values in table.items():
            ours = [simulate(name, x) for x in xs]
            curves.append(Curve(figure, name, roles.get(name, "predicted"), xs, values, ours))
            yield curves[-1]
        errors = [abs(error) for one in curves if one.role == "predicted" for error in one.errors]
        count, wrong = orderings(curves)
        yield (
            f"{sum(error <= 0.25 for error in errors)} of {len(errors)} predictions within 25%, "
            f"median error {median(errors):.0%}; {count - len(wrong)} of {count} orderings right"
        )
        yield f"Wrong (/) or tied (=): {'; '.join(wrong) or 'none'}"


def straggler() -> Results:
    """Slow down one of 16 workers; the published gain is 30 to 50%, for a slowdown unknown here."""
    network = tcp().cluster(100)
    for factor in (1.0, 1.5, 2.0, 3.0):
        times = {
            name: _bagua_step("bert-large", BERT_STEP, name, network, stragglers={0: factor})
            for name in ("DDP", "ByteGrad", "Async")
        }
        gains = ", ".join(
            f"{1 - times['Async'] / times[k]:.0%} over {k}" for k in ("DDP", "ByteGrad")
        )
        yield f"One worker {factor:g}x slower: asynchrony saves {gains}"


# -- Streaming DiLoCo -----------------------------------------------------------------------------

FOUR_BITS = "qsgd:7,norm=max,block=64"
STREAMING = {
    # The paper's 8 fragments of 3 layers need a multiple of 8 steps, in place of its 100.
    "no overlap": optim.StreamingDiLoCo(104, fragments=8, delay=0, compressor="cast:bfloat16"),
    "4 bits, overlap of one step": optim.StreamingDiLoCo(104, fragments=8, compressor=FOUR_BITS),
    "4 bits, overlap of a round": optim.StreamingDiLoCo(
        104, fragments=8, delay=12, compressor=FOUR_BITS
    ),
}


def needed(strategy: Any, utilization: float) -> float:
    """Return the bandwidth [Gbit/s] between two data centers for a compute utilization."""
    width, layers = bandwidths.WIDTH, bandwidths.LAYERS
    model = torch.nn.Linear(width, layers * width, bias=False, device="meta")

    def surplus(log: float) -> float:
        network = sim.Fabric(nodes=2, nic=np.exp(log) * GBIT)
        return bandwidths.STEP / step_time(model, network, bandwidths.STEP, strategy) - utilization

    return float(np.exp(brentq(surplus, np.log(0.01), np.log(1e4), xtol=0.005)))


def streaming() -> Results:
    """Predict the bandwidths, with nothing fitted."""
    figure = "Streaming DiLoCo [Gbit/s by utilization]"
    for name, values in published.STREAMING.items():
        ours = [needed(STREAMING[name], target) for target in published.UTILIZATIONS]
        yield Curve(figure, name, "predicted", published.UTILIZATIONS, values, ours)


# -- output ---------------------------------------------------------------------------------------

PARTS: dict[str, Callable[[], Results]] = {
    part.__name__: part
    for part in (dlperf, bluefog, bagua, straggler, streaming, *_five_papers.PARTS, slow_links)
}


def draw(curves: Sequence[Curve], path: Path) -> None:
    """Save a panel for each figure with curves: lines are simulated, markers are published."""
    from matplotlib.figure import Figure
    from matplotlib.ticker import LogLocator

    drawn = (one for one in curves if len(one.x) > 1 and not one.figure.startswith("DLPerf"))
    titles = [*dict.fromkeys(one.figure for one in drawn)]
    rows = -(-len(titles) // 2)
    figure = Figure(figsize=(11, 4.2 * rows), layout="constrained")
    for place, title in enumerate(titles, 1):
        ax, members = figure.add_subplot(rows, 2, place), [c for c in curves if c.figure == title]
        for k, one in enumerate(members):
            fitted, xs = one.role != "predicted", range(len(one.x))
            label = f"{one.name} ({one.role})" if fitted else one.name
            width = 2.6 - 0.35 * k  # so that equal curves remain visible
            ax.plot(xs, one.simulated, "--" if fitted else "-", c=f"C{k}", lw=width, label=label)
            ax.plot(xs, one.published, "o", color=f"C{k}", fillstyle="none" if fitted else "full")
        name, _, units = title.removesuffix("]").partition(" [")
        y, _, x = units.partition(" by ")
        ax.set(title=name, xlabel=x, ylabel=y, yscale="log")
        ax.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        ax.yaxis.set_major_formatter("{x:g}")
        ax.yaxis.set_minor_formatter("")
        ax.set_xticks(xs, [f"{value:g}" for value in one.x])
        ax.legend(fontsize="small", loc="upper center", bbox_to_anchor=(0.5, -0.18), ncols=2)
    figure.suptitle("Markers: published. Solid lines: predicted. Dashed lines: fitted or input.")
    figure.savefig(path, dpi=80)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"some of {', '.join(PARTS)}")
    parser.add_argument("--json", metavar="FILE", type=Path, help="write the curves to FILE")
    parser.add_argument("--plot", metavar="FILE", type=Path, help="draw the curves to FILE")
    options = parser.parse_args()
    if unknown := set(options.parts) - PARTS.keys():
        parser.error(f"unknown part {unknown.pop()!r}; choose from {', '.join(PARTS)}")
    curves: list[Curve] = []
    for part in options.parts or PARTS:
        print(f"\n== {part}: simulated (published, error) ==")
        for result in PARTS[part]():
            if isinstance(result, Curve):
                if not curves or curves[-1].figure != result.figure:
                    print(f"{result.figure}: {', '.join(map(str, result.x))}")
                curves.append(result)
                cells = zip(result.simulated, result.published, result.errors, strict=True)
                values = [f"{a:.{0 if a > 50 else 2}f} ({b:g}, {e:+.0%})" for a, b, e in cells]
                print(f"  {result.name:28}{result.role:11}{'  '.join(values)}")
            else:
                print(result)
            sys.stdout.flush()
    real = [one for one in curves if not one.figure.startswith("Streaming")]  # that is simulated
    if errors := [abs(e) for one in real if one.role == "predicted" for e in one.errors]:
        print(f"\n{len(errors)} predictions: median error {median(errors):.0%}")
    if options.json:
        options.json.write_text(json.dumps([one._asdict() for one in curves], indent=1) + "\n")
    if options.plot:
        draw(curves, options.plot)


if __name__ == "__main__":
    main()
