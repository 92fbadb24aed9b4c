"""``dectool plan``: predict the step time of training strategies on a cluster."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Any

import typer

import dectool
from dectool import sim
from dectool._io._paths import expand_home
from dectool._user_code._loading import extend_path, import_file
from dectool._utils._optional import require
from dectool._utils._text import nearest
from dectool._utils._units import seconds
from dectool.cli import _options as options, _recipe, _specs as specs
from dectool.cli._options import make_option
from dectool.cli._output import (
    check_distinct_files,
    check_target,
    divert_prints,
    new_figure,
    save_figure,
)
from dectool.cli._tables import print_json
from dectool.errors import ArgumentError
from dectool.integrations.script._source import parse
from dectool.sim._validation import prefix_errors


def plan(
    model: Annotated[
        str,
        typer.Argument(
            metavar="MODEL",
            help="A name (resnet-50, vgg16, bert-large, gpt2-xl, llama-3-8b, ...), a Hugging Face "
            "model (google/flan-t5-base), config.json or its directory, or file.py:function, which "
            "returns a module or a pair of a module and a batch.",
        ),
    ],
    network: Annotated[
        str | None,
        make_option(
            "SPEC",
            "A cluster file (cluster.toml, cluster.toml:nodes=64), a preset (v100-ethernet, "
            "a100-infiniband, ...) or ethernet:10Gbps,latency=50us with -n. Default: --sites, "
            "or one GPU.",
        ),
    ] = None,
    step_time: Annotated[
        float | None,
        make_option(
            "TIME",
            "Step time on one GPU, such as 530ms. Default: derived from the GPU and the batch.",
            parse=seconds,
        ),
    ] = None,
    gpu: Annotated[
        str | None,
        make_option(
            "SPEC",
            "A GPU (t4, a100, h100, rtx4090, a100:memory=40GiB), or without --network those of a "
            "site (8xh100). Default: the cluster's.",
        ),
    ] = None,
    batch: Annotated[
        str | None,
        make_option(
            "SIZE", "Samples per GPU and pass, or samples x tokens: 2x4096, max or max*4096."
        ),
    ] = None,
    accumulate: _recipe.Accumulate = None,
    shard: _recipe.Shard = None,
    tokens: Annotated[
        str | None,
        make_option("N", "Tokens to train on, such as 100B; adds duration and GPU-hours."),
    ] = None,
    samples: Annotated[str | None, make_option("N", "The same in samples, such as 115M.")] = None,
    optimizer: _recipe.Optimizer = None,
    autocast: _recipe.Autocast = None,
    ranks: options.Ranks = None,
    ranks_per_node: Annotated[int | None, make_option("N", "Ranks per node.")] = None,
    strategy: Annotated[
        list[str] | None,
        make_option(
            "SPEC",
            "A candidate (repeatable), such as allreduce:compressor=minmax8 or diloco:every=50, "
            "or your own as FILE.py:NAME:OPTIONS; append a topology as in awc@ring. Default: those "
            "that suit the network.",
        ),
    ] = None,
    dtype: _recipe.Dtype = None,
    straggler: Annotated[
        list[str] | None,
        make_option("RANK=FACTOR", "A persistently slow rank (repeatable): 3=1.5."),
    ] = None,
    jitter: Annotated[
        float | None, make_option("SIGMA", "Log-normal variation of the step time, such as 0.1.")
    ] = None,
    mtbf: Annotated[
        str | None,
        make_option("TIME", "Mean time between failures in the cluster, such as 3h; adds goodput."),
    ] = None,
    restart_time: Annotated[
        str | None, make_option("TIME", "Time until a failed node runs again, such as 5min.")
    ] = None,
    detection: Annotated[
        str | None, make_option("TIME", "Time until a failure is noticed. Default: 1s.")
    ] = None,
    checkpoint_time: Annotated[
        str | None,
        make_option("TIME", "Time to write or read a checkpoint. Default: over one link."),
    ] = None,
    train: Annotated[
        str | None,
        make_option(
            "FILE:FUNCTION",
            "A function train(comm, strategy) that trains a small model and yields its losses; "
            "ranks the finalists by their time to --target.",
        ),
    ] = None,
    target: Annotated[
        float | None, make_option("LOSS", "The loss that --train is to reach.")
    ] = None,
    seeds: Annotated[int, make_option("N", "Training runs per finalist.")] = 3,
    steps: Annotated[int | None, make_option("N", "Least number of measured steps.")] = None,
    all_ranks: Annotated[
        bool, typer.Option("--all-ranks", help="Never let one node stand for all.")
    ] = False,
    plot_scaling: Annotated[
        Path | None, make_option("FILE", "Save the finalists' scaling curves (png, pdf, svg).")
    ] = None,
    plot_winners: Annotated[
        Path | None, make_option("FILE", "Save a map of the winner over bandwidth and latency.")
    ] = None,
    json: options.Json = False,
    debug: options.Debug = False,
    measured: Annotated[
        str | None,
        make_option(
            "TIME[@BATCH]",
            "A step timed on one worker, which narrows the ranges: 1.21s@1x4096. Add what else "
            "differed, as in 1.21s@1x4096,n=8,checkpointing=none. A step of another model, as with "
            "model=llama-3.2-1b, only scales the times.",
        ),
    ] = None,
    checkpointing: _recipe.Checkpointing = None,
    master_weights: _recipe.MasterWeights = None,
    tf32: _recipe.TF32 = None,
    compile: _recipe.Compile = None,
    fused_attention: _recipe.FusedAttention = None,
    lora: _recipe.Lora = None,
    fused_loss: _recipe.FusedLoss = None,
    reduce_dtype: _recipe.ReduceDtype = None,
    sites: Annotated[
        str | None,
        make_option("N", "In place of --network, the number of sites, or their hosts: 4 or a,b."),
    ] = None,
    uplink: Annotated[
        str | None,
        make_option(
            "RATE",
            "The connection of each site, which all its ranks share: 1Gbps, or "
            "110Mbps,down=500Mbps,latency=40ms. Default latency: 25ms one way.",
        ),
    ] = None,
    details: Annotated[
        bool, typer.Option("--details", help="Print every candidate, table and note.")
    ] = False,
) -> None:
    """Predict how fast a model trains on a cluster with each of several strategies.

    The strategies run on meta tensors in the simulator, so no GPU is needed. Example:
    dectool plan llama-2-7b --sites 4 --gpu 8xh100 --uplink 1Gbps --batch 2x4096 --tokens 140B
    """
    torch = require("torch", extra="torch", purpose="dectool plan")
    from dectool.planning import _arguments, _sites
    from dectool.planning._recipe import Recipe

    files = {"--plot-scaling": plot_scaling, "--plot-winners": plot_winners}
    check_distinct_files(*files.items())
    for option, path in files.items():
        check_target(option, path)
    figures = {key: (path, new_figure(path, 7.0, 6.0)) for key, path in files.items() if path}
    if (train is None) != (target is None):
        raise ArgumentError("--train and --target go together, as --train f.py:train --target 0.5")
    recipe = _recipe.collect(
        shard=shard,
        checkpointing=checkpointing,
        accumulate=accumulate,
        dtype=dtype,
        autocast=autocast,
        master_weights=master_weights,
        tf32=tf32,
        compile=compile,
        fused_attention=fused_attention,
        fused_loss=fused_loss,
        reduce_dtype=reduce_dtype,
        lora=lora,
        optimizer=optimizer,
    )
    checked = Recipe(**recipe)
    count, name = _sites.split_count(gpu)
    device = None if name is None else specs.parse_gpu(name)
    cluster: dict[str, Any] = {
        "network": None,
        "gpu": device if count is None else _sites.Several(count, device),
        "sites": _parse_sites(sites),
        "uplink": _parse_uplink(uplink),
        "ranks_per_node": None if network else ranks_per_node,
    }
    if network is not None:
        fabric = _parse_fabric(network, ranks, ranks_per_node)
        is_unknown = ranks_per_node is None and max(fabric.node_sizes) == 1
        if checked.shard == "node" and is_unknown and ranks and not ranks % 8:
            fabric = _parse_fabric(network, ranks, 8)
        cluster["network"] = fabric
    fabric = _arguments.cluster(**cluster)[0]
    if network is None and ranks not in (None, fabric.size):
        raise ArgumentError(
            f"-n {ranks} needs the links between the GPUs; pass --network, such as "
            "h100-infiniband, ethernet:10Gbps or a cluster file, or in place of -n describe sites, "
            "as in --sites 2 --gpu 8xh100 --uplink 1Gbps"
        )
    slow = specs.parse_assignments("--straggler", straggler or (), specs.parse_float)
    with divert_prints(json), ExitStack() as stack:
        given: Any = model
        inputs = None
        if model.endswith(".py") or ".py:" in model:
            build = _load_function(model, "model", stack)
            with torch.device("meta"):
                given = build()
            if isinstance(given, tuple) and len(given) == 2:
                given, inputs = given
        result = dectool.plan(
            given,
            step_time=step_time,
            candidates=strategy or None,
            inputs=inputs,
            batch=batch,
            measured=measured,
            tokens=tokens,
            samples=samples,
            stragglers={int(k) if k.isdecimal() else k: one for k, one in slow.items()},  # type: ignore[misc]
            jitter=jitter,
            mtbf=mtbf,
            restart_time=restart_time,
            detection=detection,
            checkpoint_time=checkpoint_time,
            train=None if train is None else _load_function(train, "train", stack),
            target=target,
            seeds=seeds,
            steps=steps,
            all_ranks=all_ranks,
            **cluster,
            **recipe,
        )
    if json:
        print_json(result.to_dict())
    else:
        typer.echo(result.details() if details else repr(result))
    for option, (path, figure) in figures.items():
        draw = result.plot_scaling if option == "--plot-scaling" else result.plot_winners
        draw(ax=figure.add_subplot())
        save_figure(figure, path)


def _parse_sites(text: str | None) -> int | list[str] | None:
    """Parse ``--sites``: a number, or names."""
    if text is None:
        return None
    if text.strip().lstrip("-").isdecimal():
        return int(text)
    return [name.strip() for name in text.split(",")]


def _parse_uplink(text: str | None) -> Any:
    """Parse ``--uplink``: a rate, and optionally that into the site and the latency."""
    if text is None:
        return None
    rate, *rest = text.split(",")
    given = dict(part.strip().partition("=")[::2] for part in rest)
    if given.keys() - {"down", "latency"} or not all(given.values()):
        raise ArgumentError(
            f"--uplink {text} must be a rate, as 1Gbps or 110Mbps,down=500Mbps,latency=40ms"
        )
    links: dict[str, Any] = {"up": rate, "down": given.get("down", rate)}
    for key, value in links.items():
        with prefix_errors("--uplink"):
            link = sim.Link(value, given.get("latency", 0.0))
        if value.strip().replace(".", "").isdecimal():
            raise ArgumentError(f"--uplink {text} needs a unit, as in 1Gbps or 100MB/s")
        if "latency" in given:
            links[key] = link
    return links if "down" in given else links["up"]


def _parse_fabric(text: str, ranks: int | None, per_node: int | None) -> sim.Fabric:
    """Parse ``--network`` into a fabric; a latency and bandwidth model describes its NICs."""
    model = specs.parse_network(text, ranks, per_node)
    if isinstance(model, sim.Fabric):
        return model
    per_node = 1 if per_node is None else per_node
    if not isinstance(model, sim.AlphaBeta) or ranks is None or per_node < 1 or ranks % per_node:
        raise ArgumentError(
            f"--network {text} does not describe a cluster; use a cluster file or a preset, or "
            "ethernet:10Gbps with -n, a multiple of --ranks-per-node"
        )
    nic = sim.Link(float(model.bandwidth), float(model.latency))
    return sim.Fabric(ranks // per_node, per_node, nic=nic)


def _load_function(text: str, default: str, stack: ExitStack) -> Any:
    """Import FILE:FUNCTION; its directory stays on ``sys.path`` until ``stack`` closes."""
    file, name = (text, default) if text.endswith(".py") else text.rpartition(":")[::2]
    path = Path(expand_home(file or text))
    parse(path)
    stack.enter_context(extend_path(path))
    functions = {key: one for key, one in vars(import_file(path)).items() if callable(one)}
    if name not in functions:
        raise ArgumentError(f"{path} has no function {name!r}; {nearest(name, functions)}")
    return functions[name]
