"""The rows of the table of patches for processes that run a script; see ``_patches.py``."""

from __future__ import annotations

from dectool._utils._patches import Patch

_PLANNERS = "torch.distributed.checkpoint.default_planner"
_LOADER = "torch.utils.data.dataloader"

# -- training with a strategy ------------------------------------------------------------------

DDP_CLASS = Patch(
    (
        "torch.nn.parallel.DistributedDataParallel",
        "torch.nn.parallel.distributed.DistributedDataParallel",
    ),
    "Trains with the strategy, through dectool's wrapper.",
    "`--strategy`",
)
TOKEN_COUNTS = Patch(
    ("transformers.trainer.Trainer.__init__",),
    "Turns off `average_tokens_across_devices`, which would synchronize all ranks in every step.",
    "`--strategy`, unless it averages gradients",
)
ZERO_GRAD = Patch(
    ("torch.optim.Optimizer.zero_grad", "torch.nn.Module.zero_grad"),
    "Runs the strategy's step when a worker drops its gradients without a step, since other "
    "workers wait for its messages.",
    "`--strategy` with FSDP, unless it only averages gradients",
)
WORKER_STATE = Patch(
    (
        f"{_PLANNERS}.DefaultSavePlanner.set_up_planner",
        f"{_PLANNERS}.DefaultLoadPlanner.create_local_plan",
        f"{_PLANNERS}.DefaultLoadPlanner.commit_tensor",
    ),
    "Stores each worker's weights and state in the script's own checkpoint. PyTorch keeps only "
    "one copy of a shard.",
    "`--strategy` with FSDP",
)
PIPELINE_STAGES = Patch(
    ("torch.distributed.pipelining.stage._PipelineStageBase.__init__",),
    "Raises an error for pipeline parallelism, which strategies do not support.",
    "`--strategy`",
)

# -- loss curves and computing time ------------------------------------------------------------

LOSS_SCALE = Patch(
    ("torch.amp.GradScaler.scale", "torch.amp.GradScaler.update"),
    "Logs the unscaled loss, also for a step that an overflow skips.",
    "recording the loss curve, as `dectool compare` does",
)
SEEDS = Patch(
    ("torch.manual_seed", "torch.random.manual_seed", "numpy.random.seed", "random.seed"),
    "Shifts the seeds that the script sets, so that repeated runs differ.",
    "`dectool compare`, for each seed other than 0",
)
COMPILED_CODE = Patch(
    ("torch.compile",),
    "Marks the operators of compiled code, which are timed as fused kernels.",
    "`--gpu`",
)
LOADER_OPERATORS = Patch(
    (f"{_LOADER}._SingleProcessDataLoaderIter.__next__",),
    "Leaves the operators of a loader without workers out of the device's time.",
    "timing by operators, on a modeled GPU or at a FLOP rate",
)

# -- data loaders ------------------------------------------------------------------------------

LOADER_WORKERS = Patch(
    ("torch.utils.data._utils.worker._worker_loop",),
    "Makes the workers of a `DataLoader` report how long each batch took.",
    "a simulated script",
)
LOADER_ITERATORS = Patch(
    tuple(
        f"{_LOADER}._{kind}DataLoaderIter.{name}"
        for kind in ("SingleProcess", "MultiProcessing")
        for name in ("_reset", "_next_data")
    ),
    "In a simulation, puts the wait for a batch on the simulated clock. On a rank that catches up "
    "after a restart, repeats a batch instead of loading the next.",
    "a simulated script, or one on a backend whose ranks can restart",
)

# -- the virtual GPU ---------------------------------------------------------------------------

DEFAULT_DEVICE = Patch(
    ("torch.utils._device.DeviceContext.__init__",),
    "Maps a GPU to the CPU in `with torch.device(...)` and `torch.set_default_device`.",
    "the virtual GPU",
)
FSDP_OFFLOAD = Patch(
    ("torch.distributed.fsdp._flat_param.FlatParamHandle.to_cpu",),
    "Turns off FSDP1's `offload_to_cpu`, which would free a tensor that is on the CPU already.",
    "the virtual GPU",
)
