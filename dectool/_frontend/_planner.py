""":func:`plan`, which predicts the step time of training strategies on a cluster."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from dectool._utils._optional import require

if TYPE_CHECKING:
    from dectool.planning import Plan
    from dectool.planning._simulation import Scenario
    from dectool.sim import GPU, Fabric, Link


def plan(
    model: Any,
    *,
    network: Fabric | str | os.PathLike[str] | None = None,
    step_time: float | str | None = None,
    measured: str | Mapping[str, Any] | None = None,
    gpu: GPU | str | Sequence[GPU | str] | None = None,
    candidates: Sequence[Any] | Mapping[str, Any] | None = None,
    inputs: Any = None,
    batch: int | str | Sequence[int] | None = None,
    accumulate: int = 1,
    dtype: Any = None,
    autocast: bool = True,
    optimizer: str | Callable[..., Any] = "adamw",
    shard: str | int | None = None,
    checkpointing: str | float | bool | None = None,
    master_weights: bool = True,
    tf32: bool | None = None,
    compile: bool = False,
    fused_attention: bool = True,
    fused_loss: str | bool | None = None,
    reduce_dtype: Any = None,
    lora: int | None = None,
    tokens: float | str | None = None,
    samples: float | str | None = None,
    stragglers: Mapping[int, float] | None = None,
    jitter: float | None = None,
    mtbf: float | str | None = None,
    restart_time: float | str | None = None,
    detection: float | str | None = None,
    checkpoint_time: float | str | None = None,
    train: Callable[..., Any] | None = None,
    target: float | None = None,
    seeds: int = 3,
    steps: int | None = None,
    all_ranks: bool = False,
    progress: bool | None = None,
    sites: int | Sequence[str] | None = None,
    uplink: Link | float | str | Mapping[str, Any] | None = None,
    ranks_per_node: int | None = None,
) -> Plan:
    """Predict how fast a model trains on a cluster with each of several strategies.

    Every candidate runs its real strategy on meta tensors in the simulator, so neither a GPU nor
    memory for the model is needed. Step times say nothing about convergence; pass ``train`` and
    ``target`` to rank the finalists by their time to a target loss.

    Args:
        model: A :class:`torch.nn.Module` on any device, including "meta"; a name such as
            "resnet-50", "vgg16", "bert-large", "gpt2-xl" or "llama-3-8b"; or a Hugging Face
            configuration, its ``config.json``, its directory or its name on the Hub, from which
            only the configuration is read. A module is not modified.
        network: A :class:`dectool.sim.Fabric`, a cluster file or the name of a preset; default:
            the ``sites``, or one GPU.
        step_time: Time of a training step on one GPU without communication, in seconds or with a
            unit, such as "530ms". Default: derived from the GPU and the batch; a given time
            rescales that. Unlike ``measured``, it does not carry over to another batch.
        measured: A step that was timed on one worker with the same code and GPU, which corrects
            the model and narrows the ranges: "1.21s", or "1.21s@1x4096" for another batch. As in
            "1.21s@1x4096,n=8,model=llama-3.2-1b", it may differ also in its ranks (with
            all-reduce), its model and any argument of the recipe. A mapping has the keys "time",
            "batch", "n", "model" and those arguments. A step of another model narrows no range.
        gpu: A :class:`dectool.sim.GPU` or the name of a preset, such as "h100", or one per node.
            It times the step, compression and each strategy's arithmetic. Default: the cluster's.
            Without ``network``, "8xh100" also gives the number of GPUs at each site.
        candidates: Strategies, or pairs of a strategy and its topology; in a mapping, the keys name
            them. A strategy may be a text of the command line, such as "method.py:Mine@ring".
            Default: those that suit the network, each with its fastest collective, and the
            shortest rounds that keep the GPUs about 90% busy. A custom strategy must work on meta
            tensors, so it cannot branch on values; its :class:`dectool.optim.Traits` give its
            group.
        inputs: A batch for a module: a tensor, a tuple of arguments or a dict of keyword arguments.
            Its operators tell the step's time and memory, and when each gradient is ready. Without
            it, ``step_time`` is required. A model on the meta device may depend on the values of
            integer inputs that are on the CPU, such as an attention mask.
        batch: For a name or a configuration, the samples per GPU and pass, or the samples and the
            tokens of each (for images, the side), as in "2x4096". "max" or "max*4096" selects the
            most samples that fit without being tight. For speech, the second number counts the
            tokens of a transcript (Whisper) or the audio samples (wav2vec 2.0).
        accumulate: Forward and backward passes per step.
        dtype: The dtype of parameters and gradients; default: a module's own, else float32, as in
            mixed-precision training.
        autocast: Whether float32 parameters compute in mixed precision.
        optimizer: "adamw", "fused-adamw", "adam", "sgd" (with momentum), or a function that
            returns an optimizer of some parameters.
        shard: The ranks over which FSDP2 shards the model: each "node", "all", or a number that is
            a multiple of a node's. They form one worker, and strategies run between workers.
            "optimizer" shards only the optimizer's state, over all ranks (ZeRO-1). Default: none,
            unless the model needs it; "none" never shards. With "all" or "optimizer" there is one
            worker, so only the baseline is planned.
        checkpointing: Activation checkpointing of each block: "full", or "selective", which keeps
            the results of attention and of every second matrix product. A fraction, such as 0.5 or
            "1/3", recomputes that share of the blocks in full. Blocks are the members of the
            outermost ``ModuleList`` or ``Sequential``.
        master_weights: Whether the optimizer keeps float32 copies of 16-bit parameters.
        tf32: Whether float32 matrix products use TF32; default: as PyTorch's settings say.
        compile: Whether elementwise operators are fused, by ``torch.compile`` or by hand.
        fused_attention: Whether ``scaled_dot_product_attention`` is one kernel (FlashAttention).
        fused_loss: How the cross entropy of the model's last linear layer is computed. With
            "softmax" or ``True``, a fused or chunked loss makes no float32 copies of the logits.
            With "linear", it includes that layer, and the logits exist only in chunks.
        reduce_dtype: The dtype in which FSDP2 reduces gradients, as in its
            ``MixedPrecisionPolicy``; default: ``dtype``. If your policy sets only ``param_dtype``,
            PyTorch reduces in that type, so pass it here.
        lora: Rank of LoRA adapters on all linear layers of the blocks; the rest is frozen.
        tokens: Tokens to train on, such as "100B"; each prediction then has a duration.
        samples: The same in samples.
        stragglers: For each persistently slow rank the factor on its step time, as in ``{3: 1.5}``.
        jitter: Random variation of every rank's step time: sigma of a log-normal distribution.
            Default: the GPU's, whose mean effect is added without sampling it.
        mtbf: Mean time between failures of any node in the cluster, such as "3h". Each prediction
            then has its useful throughput (goodput), also with restarts from checkpoints.
        restart_time: Time until a failed node, or the whole job, runs again; ``mtbf`` needs it.
        detection: Time until a failure is noticed; default: 1 s.
        checkpoint_time: Time to write or to read a checkpoint; default: that of the weights and
            the optimizer's state on one node's link.
        train: Function ``train(comm, strategy)`` that trains a small model with the strategy. It
            returns ``Record.curves()`` with a column "loss", or returns or yields the loss of each
            step. See :meth:`dectool.planning.Plan.train`.
        target: The loss that ``train`` is to reach.
        seeds: Number of training runs of each finalist.
        steps: Least number of measured steps; it is rounded up to whole periods of the strategy and
            its schedule. Default: 1 to 8, and with ``jitter`` 20.
        all_ranks: Whether to simulate every rank even where one node can stand for all.
        progress: Whether to show a progress bar; default: in a terminal or a notebook.
        sites: In place of ``network``, the number of equal sites, or the host name of each.
        uplink: The connection of each site, which all its ranks share: a rate such as "1Gbps",
            for which 25 ms of latency are assumed, or any ``uplink`` of a
            :class:`dectool.sim.Fabric`.
        ranks_per_node: Without ``network``, the processes on each host; default: the number in
            ``gpu``, up to 8.

    Returns:
        A :class:`dectool.planning.Plan`, which prints its advice and the commands that follow it.

    Raises:
        ArgumentError: An argument is invalid, or one of the given candidates cannot run on this
            cluster. A default candidate that cannot run is skipped with a note.
        ArgumentTypeError: An argument has the wrong type.
        MissingDependencyError: PyTorch is not installed.

    Notes:
        **The advice** prefers the exact all-reduce, then the all-reduce in 8 or 16 bits, and then
        periodic strategies with the shortest round and the mildest compressor. Low-rank gradients,
        gossip and asynchrony must be 25% faster than all of these. Published runs of DiLoCo end at
        a slightly higher loss, and 1% of loss costs about 27% more tokens.

        **A range** combines one factor for computation and one for communication:

        - 0.8 to 1.35 for computation from a GPU's name, or from a step of another model or on fewer
          GPUs than a node has;
        - 0.85 to 1.18 from a measured step with another batch or recipe;
        - 0.97 to 1.05 (assumed) from a measured step like the planned one;
        - 0.9 to 1.45 for communication at nominal rates;
        - 0.95 to 1.15 after a calibration, which is assumed to apply once more for each doubling or
          halving of its size, up to five;
        - 0.5 to 2 for the preset "cloud-regions".

        **Limits**

        - A calibration is scaled to other sizes as the library's algorithm implies, without
          congestion. Two nodes are a special case for NCCL, so measure four or more.
        - Memory leaves out the allocator's fragments and the temporaries of custom strategies.
        - Tensor, pipeline and expert parallelism, offloaded or quantized weights and FP8 are not
          modeled. Mixtures of experts with fused kernels and expert parallelism can need a third of
          the planned memory, and the experts of a Hugging Face model escape autocast.
        - Strategies are timed as dectool implements them. The elastic backend's copies and
          encryption are stated, but not added. Goodput leaves out replays, and the votes of over 8
          nodes.
        - Stragglers, jitter, different GPUs, asynchronous or custom strategies, irregular
          topologies and several switches or sites make the planner simulate every rank, which takes
          longer.

    Example:
        Two nodes exchange 102 MB per step at 1 Gbit/s:

        >>> import dectool
        >>> from dectool import optim, sim
        >>> cluster = sim.Fabric(nodes=2, nic="1Gbps")
        >>> candidates = [optim.AllReduce(overlap=False), optim.AWC()]
        >>> plan = dectool.plan("resnet-50", network=cluster, step_time=1, candidates=candidates)
        >>> [(one.changes, round(one.step_time, 2)) for one in plan]
        [('nothing', 1.82), ('gossip', 1.0)]
    """
    require("torch", extra="torch", purpose="dectool.plan")
    from dectool.planning import _arguments, _fitting, _measured
    from dectool.planning._candidates import named, workers
    from dectool.planning._defaults import choose
    from dectool.planning._plan import predicted
    from dectool.planning._recipe import Recipe

    fabric, assumed = _arguments.cluster(network, gpu, sites, uplink, ranks_per_node)
    if train is not None or target is not None:
        _arguments.check_training(train, target, seeds)
    recipe = Recipe(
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
    options: dict[str, Any] = {
        "given_time": _arguments.step_time(step_time),
        "stragglers": _arguments.stragglers(stragglers, fabric.size),
        "jitter": _arguments.jitter(jitter),
        "steps": _arguments.steps(steps),
        "failures": _arguments.failures(mtbf, restart_time, detection, checkpoint_time),
        "all_ranks": all_ranks,
        "choices": tuple(assumed),
    }
    amounts = _arguments.amount("tokens", tokens), _arguments.amount("samples", samples)
    measurement = _measured.parse(measured, step_time)
    given = None
    if candidates is not None:
        given = named(candidates, fabric.size // recipe.count_shards(fabric), workers(fabric))

    def create(recipe: Recipe) -> Scenario:
        return _fitting.create_scenario(model, inputs, batch, fabric, recipe, **options)

    if shard is not None or (network is not None and given is not None):
        scenario = create(recipe)
    else:
        scenario = _fitting.create_fitting_scenario(create, recipe, leaves_room=network is None)
        if given is not None and scenario.shards > 1:
            given = _arguments.resize_to_workers(given, scenario)
    scenario = scenario.vary(work=_arguments.work(scenario.model, *amounts))
    if measurement is not None:
        scenario = _measured.calibrate(scenario, measurement)
    chosen, notes = choose(scenario, given)
    result = predicted(scenario, chosen, notes, are_defaults=given is None, progress=progress)
    if train is None or target is None:
        return result
    return result.train(train, target, seeds=seeds, progress=progress)
