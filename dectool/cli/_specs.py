"""Parsers of network models, compute models and partitioners on the command line."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from functools import partial
from typing import Any

from dectool import sim
from dectool._utils import _units as units
from dectool._utils._spec import (
    Convert,
    Form,
    explain_errors,
    parse_bool,
    parse_float as parse_float,
    parse_int,
    parse_spec,
    parse_value as parse_value,
    plain as plain,
)
from dectool._utils._system import has_directory, split_path
from dectool.errors import ArgumentError
from dectool.problems import partition as cuts
from dectool.sim.fabric._sites import MAX_SITES
from dectool.sim.gpu._gpu import OnGPUs
from dectool.topology._parsing import (
    TOPOLOGIES as TOPOLOGIES,
    parse_topology as parse_topology,
    takes_weights as takes_weights,
)


def parse_assignments(option: str, texts: Iterable[str], convert: Convert) -> dict[str, Any]:
    """Parse the NAME=VALUE pairs of a repeatable option.

    Args:
        option: Name of the option, for messages.
        texts: The option's values.
        convert: Converter of the values.

    Raises:
        ArgumentError: An item is not NAME=VALUE, a value is invalid, or a name occurs twice.

    Example:
        >>> parse_assignments("--stop", ["gap=1e-6"], parse_float)
        {'gap': 1e-06}
    """
    pairs: dict[str, Any] = {}
    for text in texts:
        name, equals, given = map(str.strip, text.partition("="))
        name = plain(name)
        if not (name and equals and given):
            raise ArgumentError(f"{option} {text!r} must be NAME=VALUE")
        if name in pairs:
            raise ArgumentError(f"{option} {text!r}: {name} is given twice")
        try:
            pairs[name] = convert(given)
        except ArgumentError as error:
            raise ArgumentError(f"{option} {text!r}: {error}") from None
    return pairs


def parse_network(
    text: str | None, n: int | None = None, ranks_per_node: int | None = None
) -> sim.NetworkModel | None:
    """Parse a network specification; ``None`` is passed through.

    ``ethernet`` takes a bandwidth [Gbit/s] and a latency [s], by default 5e-5; a bandwidth with
    a unit needs no name.
    A preset or a cluster file may be followed by overrides such as ``:nodes=4``. A preset takes
    its shape from ``n`` and ``ranks_per_node``, while a file must agree with them.
    ``sites:4,uplink=1Gbps`` spreads the ranks over sites; both keys are overrides too.

    Example:
        >>> parse_network("a100-infiniband", n=32).node_sizes
        (8, 8, 8, 8)
        >>> parse_network("alphabeta:latency=1e-5,bandwidth=1e9")
        AlphaBeta(latency=1e-05, bandwidth=1000000000.0, port='serial')
        >>> parse_network("ethernet:10")
        AlphaBeta(latency=5e-05, bandwidth=1250000000.0, port='serial')
        >>> parse_network("1Gbps,latency=20ms")
        AlphaBeta(latency=0.02, bandwidth=125000000.0, port='serial')
    """
    if text is None:
        return None
    forms = _NETWORKS | {
        plain(name): Form(partial(_load_preset, name, n, ranks_per_node), _SHAPE, f"{name}:nodes=4")
        for name in sim.Fabric.presets()
    }
    forms["sites"] = Form(
        partial(_create_sites, n, ranks_per_node),
        _SITES | _SHAPE | dict.fromkeys(("nic", "intra_node"), units.rate),
        "sites:4,uplink=1Gbps,latency=25ms",
        ("sites", "uplink"),
    )
    if re.match(r"[\d.]+(e\d+)?\s*[a-z/]*(ps|/s)\s*(,|$)", text, re.IGNORECASE):
        text = f"ethernet:{text}"
    name, _ = split_path(text)
    if plain(name) not in forms:
        if os.path.isfile(text):
            name, text = text, "file"
        if os.path.isfile(name) or name.lower().endswith(".toml") or has_directory(name):
            load = partial(_load_cluster_file, name, n, ranks_per_node)
            forms = {
                plain(split_path(text)[0]): Form(
                    load, _SHAPE | {"encoding": str}, f"{name}:nodes=4"
                )
            }
    model: sim.NetworkModel = parse_spec("network", text, forms)
    return model


def count_ranks(model: sim.NetworkModel | None, default: int) -> int:
    """Return the number of ranks of a fabric, and ``default`` for any other network model."""
    return model.size if isinstance(model, sim.Fabric) else default


def _convert_site_keys(given: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of a fabric, with the keys of ``_SITES`` in their Python form."""
    changes = {key: value for key, value in given.items() if key not in _SITES}
    if "sites" in given:
        if not 1 <= given["sites"] <= MAX_SITES:
            raise ArgumentError(f"--network: sites={given['sites']} must be 1 to {MAX_SITES}")
        changes["sites"] = [f"site{k}" for k in range(given["sites"])]
    if "uplink" in given:
        latency = given.get("latency", 0.0)
        up = sim.Link(given["uplink"], latency)
        down = sim.Link(given.get("down", given["uplink"]), latency)
        changes["uplink"] = up if up == down else {"up": up, "down": down}
    elif others := sorted(given.keys() & {"down", "latency"}):
        raise ArgumentError(f"--network: {others[0]} describes an uplink; add uplink=1Gbps")
    return changes


def _check_spread(fabric: sim.Fabric, sites: int | None) -> sim.Fabric:
    """Return a fabric if each of the requested sites has a node."""
    if sites is not None and len(fabric.node_sizes) < sites:
        raise ArgumentError(
            f"--network: sites={sites} needs at least {sites} nodes, but there are "
            f"{len(fabric.node_sizes)}; raise -n or nodes, or lower --ranks-per-node"
        )
    return fabric


def _create_sites(n: int | None, per_node: int | None, **given: Any) -> sim.Fabric:
    """Return sites that have one node each, unless the ranks or ``nodes`` imply more."""
    changes = _convert_site_keys(given)
    nodes = changes.setdefault("nodes", given["sites"])
    per_node = changes.get("ranks_per_node", per_node)
    if n is not None and n > 0 and nodes > 0:
        if per_node is None:
            per_node = max(1, n // nodes)
        elif per_node > 0 and "nodes" not in given:
            nodes = changes["nodes"] = max(1, n // per_node)
        if n != nodes * per_node:
            raise ArgumentError(
                f"-n {n} does not fill {nodes} nodes at {given['sites']} sites with {per_node} "
                f"ranks each; use -n {nodes * per_node}, or change sites or --ranks-per-node"
            )
    changes["ranks_per_node"] = 1 if per_node is None else per_node
    return _check_spread(sim.Fabric(**changes), given["sites"])


def _load_preset(name: str, n: int | None, per_node: int | None, **given: Any) -> sim.Fabric:
    changes = _convert_site_keys(given)
    if per_node is not None:
        changes.setdefault("ranks_per_node", per_node)
    if "sites" in given:
        changes.setdefault("nodes", given["sites"])
    fabric = sim.Fabric.preset(name, **changes)
    if n is None or n < 1 or "nodes" in given:
        return _check_spread(fabric, given.get("sites"))
    each = changes.get("ranks_per_node", min(n, fabric.node_sizes[0]))
    if n % each:
        raise ArgumentError(
            f"-n {n} does not fill nodes of {each} ranks; use a multiple of {each}, or "
            f"--network {name}:ranks_per_node=N"
        )
    return _check_spread(fabric.replace(nodes=n // each, ranks_per_node=each), given.get("sites"))


def _load_cluster_file(path: str, n: int | None, per_node: int | None, **given: Any) -> sim.Fabric:
    fabric = _check_spread(sim.Fabric.load(path, **_convert_site_keys(given)), given.get("sites"))
    if n is not None and n > 0:
        fabric = fabric._fit(n)
    if n not in (None, fabric.size):
        option = f"-n {n}"
    elif per_node is not None and set(fabric.node_sizes) != {per_node}:
        option = f"--ranks-per-node {per_node}"
    else:
        return fabric
    raise ArgumentError(
        f"{option} contradicts {path}, which has {fabric.size} ranks (nodes={fabric.nodes}, "
        f"ranks_per_node={fabric.ranks_per_node}); omit {option}, or resize the cluster with "
        f"--network {path}:nodes=N,ranks_per_node=M"
    )


def parse_compute(text: str | None) -> sim.ComputeModel | None:
    """Parse a compute-time specification; ``None`` is passed through.

    ``per_rank`` takes RANK=FACTOR pairs followed by ``base=``, the model that they scale.

    Example:
        >>> parse_compute("per_rank:3=10,base=exponential:mean=1e-3")
        PerRank(factors={3: 10.0}, base=Exponential(mean=0.001))
    """
    if text is None:
        return None
    name, _, rest = text.partition(":")
    if plain(name) == "per_rank":
        return _parse_per_rank(text, rest)
    model: sim.ComputeModel = parse_spec("compute", text, _COMPUTES)
    return model


def parse_gpu(text: str) -> sim.GPU:
    """Parse the name of a GPU preset, optionally followed by overrides.

    Example:
        >>> parse_gpu("A100:jitter=0,launch=8us")
        GPU.preset('a100', launch=8e-06, jitter=0.0)
    """
    name = text.partition(":")[0]
    form = Form(sim.GPU.preset(name).replace, _GPU, "a100:memory=40GiB")
    found: sim.GPU = parse_spec("gpu", text, {plain(name): form})
    return found


def apply_gpu_option(
    text: str | None, model: sim.ComputeModel | None, network: sim.NetworkModel | None, backend: str
) -> sim.ComputeModel | None:
    """Return the compute model of ``--gpu``; ``--compute``, if given, sets the step time."""
    if text is None:
        return model
    if backend not in ("sim", "sim-processes"):
        raise ArgumentError(
            f"--gpu simulates a GPU, but the backend is {backend}; omit one of them"
        )
    if model is not None and model.needs_work:
        raise ArgumentError("--gpu and --compute flop_rate both time operators; omit one of them")
    if plain(text) != "cluster":
        return OnGPUs(model, [parse_gpu(text)]) if model else parse_gpu(text)
    if not isinstance(network, sim.Fabric) or not (gpus := network._gpus()):
        raise ArgumentError(
            '--gpu cluster needs a --network that names its GPUs; add gpu = "a100" to the cluster '
            "file, or pass --gpu a100"
        )
    return OnGPUs(model or gpus[0], gpus)


def parse_partition(text: str, seed: int) -> cuts.Partitioner:
    """Parse a partitioner specification.

    Example:
        >>> parse_partition("dirichlet:0.1", seed=3)
        Dirichlet(alpha=0.1, seed=3, min_samples=1, allow_empty=False)
    """
    cut: cuts.Partitioner = parse_spec("partition", text, _PARTITIONS, {"seed": seed})
    return cut


def _parse_per_rank(text: str, rest: str) -> sim.PerRank:
    pairs, _, base = re.sub(r"\bbase\s*=", "base=", rest, count=1, flags=re.I).partition("base=")
    factors: dict[int, float] = {}
    with explain_errors("compute", text, _COMPUTES["per_rank"].example):
        for pair in pairs.rstrip(", ").split(","):
            name, equals, factor = pair.partition("=")
            if pair.strip() and not equals:
                raise ArgumentError(f"{pair!r} must be RANK=FACTOR; use a decimal point")
            rank = parse_int(name)
            if rank in factors:
                raise ArgumentError(f"rank {rank} is given twice")
            factors[rank] = parse_float(factor)
    return sim.PerRank(factors, parse_compute(base or None))


def _ethernet(gigabits: float, latency: float = 5e-5) -> sim.AlphaBeta:
    if not gigabits > 0.0:
        raise ArgumentError(f"ethernet: gigabits={gigabits} must be above 0, such as 10")
    return sim.AlphaBeta(latency=latency, bandwidth=gigabits * 1e9 / 8)


_SITES: dict[str, Convert] = {
    "sites": parse_int,
    "uplink": units.rate,
    "down": units.rate,
    "latency": units.seconds,
}
_SHAPE: dict[str, Convert] = {
    **dict.fromkeys(("nodes", "ranks_per_node", "nics_per_node", "nodes_per_switch"), parse_int),
    "oversubscription": parse_float,
    "collective_efficiency": parse_float,
    "bucket_overhead": units.seconds,
    **_SITES,
}
_GPU: dict[str, Convert] = {
    "memory": units.size,
    "bandwidth": units.rate,
    "launch": units.seconds,
    "host": units.seconds,
    **dict.fromkeys(("float32_factor", "attention_factor"), parse_float),
    **dict.fromkeys(
        ("compute_efficiency", "memory_efficiency", "interference", "jitter"), parse_float
    ),
}
_NETWORKS = {
    "alphabeta": Form(
        sim.AlphaBeta,
        {"latency": units.seconds, "bandwidth": units.rate, "port": plain},
        "alphabeta:latency=10us,bandwidth=1.25GB/s",
    ),
    "ethernet": Form(
        _ethernet,
        {"gigabits": units.gigabits, "latency": units.seconds},
        "ethernet:10,latency=50us",
        ("gigabits",),
    ),
    "loggp": Form(
        sim.LogGP,
        {**dict.fromkeys(("L", "o", "g"), units.seconds), "G": units.seconds_per_byte},
        "loggp:L=1e-5,o=1us,G=1ns/B",
        ("L",),
    ),
}
_COMPUTES = {
    "constant": Form(sim.Constant, {"seconds": units.seconds}, "constant:1e-3", ("seconds",)),
    "exponential": Form(
        sim.Exponential, {"mean": units.seconds}, "exponential:mean=1e-3", ("mean",)
    ),
    "shifted_exponential": Form(
        sim.ShiftedExponential,
        {"shift": units.seconds, "mean": units.seconds},
        "shifted_exponential:shift=1e-3,mean=5e-4",
        ("shift", "mean"),
    ),
    "log_normal": Form(
        sim.LogNormal,
        {"median": units.seconds, "sigma": parse_float},
        "log_normal:median=1e-3,sigma=0.5",
        ("median", "sigma"),
    ),
    "pareto": Form(
        sim.Pareto,
        {"minimum": units.seconds, "shape": parse_float},
        "pareto:minimum=1e-3,shape=3",
        ("minimum", "shape"),
    ),
    "flop_rate": Form(sim.FlopRate, {"rate": units.operations}, "flop_rate:1e9", ("rate",)),
    # Parsed by _parse_per_rank; listed here for the suggestions in messages.
    "per_rank": Form(sim.PerRank, {}, "per_rank:3=10,base=constant:1e-3"),
}
_EMPTY: dict[str, Convert] = {"allow_empty": parse_bool}
_PARTITIONS = {
    "contiguous": Form(cuts.Contiguous, _EMPTY, "contiguous"),
    "shuffled": Form(
        cuts.Shuffled, {"seed": parse_int, **_EMPTY}, "shuffled:seed=1", context=("seed",)
    ),
    "by_class": Form(cuts.ByClass, {"classes_per_rank": parse_int, **_EMPTY}, "by_class:2"),
    "dirichlet": Form(
        cuts.Dirichlet,
        {"alpha": parse_float, "seed": parse_int, **_EMPTY},
        "dirichlet:0.1,allow_empty=true",
        context=("seed",),
    ),
}
