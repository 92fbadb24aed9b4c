"""The rows of the table of patches for processes that run a script; see ``_patches.py``."""

from __future__ import annotations

from dectool._utils._patches import PLANNERS, Patch

COMPILER_MODULES = "torch._dynamo", "torch._compile"
"""How the names of the modules begin whose decorators wrap PyTorch's functions."""

_LOADER = "torch.utils.data.dataloader"
_LIGHTNING = "lightning.pytorch", "pytorch_lightning"
_SCRIPT, _SIMULATED, _GPU = "any script", "a simulated script", "the virtual GPU"
_GROUP = "any script, unless it has NCCL on real GPUs"
_RESTARTS = "a script whose rank has restarted, or can on the elastic backend"


def _name_all(owner: str, names: str) -> tuple[str, ...]:
    return tuple(f"{owner}.{name}" for name in names.split())


# -- processes and torch.distributed -----------------------------------------------------------

PROCESS_GROUPS = Patch(
    (
        *_name_all("torch.distributed", "init_process_group new_group destroy_process_group"),
        *_name_all("torch.distributed", "get_backend monitored_barrier"),
    ),
    "Builds every process group on the rank's communicator, under the name of the backend that "
    "the script asked for. Their aliases in `distributed_c10d` and `device_mesh` change too.",
    _GROUP,
)
OBJECT_COLLECTIVES = Patch(
    (
        *_name_all("torch.distributed", "broadcast_object_list scatter_object_list"),
        *_name_all("torch.distributed", "gather_object all_gather_object"),
    ),
    "Makes each call one collective if the run survives faults. PyTorch sends sizes and bytes in "
    "two, between which a rank may be lost.",
    _GROUP,
)
FUTURES = Patch(
    _name_all("torch.futures", "collect_all wait_all"),
    "Completes the collectives in flight first, since no thread completes their futures.",
    _GROUP,
)
STORES = Patch(
    _name_all("torch.distributed", "TCPStore FileStore"),
    "Waits for keys on the simulated clock. A real wait would stop all ranks.",
    _SIMULATED,
)
SPAWN = Patch(
    _name_all("torch.multiprocessing", "spawn start_processes"),
    "Runs the workers on the ranks that already exist.",
    _SCRIPT,
)
SPAWNED_LOCKS = Patch(
    ("multiprocessing.synchronize.SemLock.__init__",),
    "Names the semaphores of a script that calls `spawn`, so that running ranks can open its "
    "queues and locks.",
    _SCRIPT,
)
SHARED_WAITS = Patch(
    (
        *_name_all("multiprocessing.connection", "wait Connection._recv Connection._send"),
        *_name_all("multiprocessing.queues", "Queue.get Queue.put JoinableQueue.put"),
        *_name_all("multiprocessing.queues", "Queue.join_thread SimpleQueue.put"),
        *_name_all("multiprocessing.connection", "Connection.send Connection.send_bytes"),
        "multiprocessing.queues.Queue.put_nowait",
        *_name_all("multiprocessing.synchronize", "Condition.wait_for Event.set"),
        "multiprocessing.managers.BaseProxy._callmethod",
        "multiprocessing.process.BaseProcess.join",
    ),
    "Lets the other simulated ranks run while a worker of `spawn` waits at an object that they "
    "share, and raises if nothing can end the wait, or if the parent signals too late.",
    _SCRIPT,
)
ABANDONED_THREADS = Patch(
    ("threading._thread_shutdown",),
    "Ends a worker of `spawn` without waiting for the threads that the script has started before "
    "that call, which belong to the parent.",
    "a script that calls `spawn`",
)
FABRIC_LAUNCH = Patch(
    tuple(f"lightning{dot}fabric.fabric.Fabric._validate_launched" for dot in "._"),
    "Launches Fabric on first use, for scripts that are written for `fabric run`.",
    _SCRIPT,
)
CHILD_PROCESSES = Patch(
    (
        "multiprocessing.context._default_context._default_context",
        "multiprocessing.spawn.get_preparation_data",
    ),
    "Forks child processes by default where that is safe. A new interpreter gets the rank's "
    "patches and clock, and imports the script again only if that starts no training.",
    _SCRIPT,
)
MPI_WORLD = Patch(
    ("mpi4py.MPI.COMM_WORLD",),
    "Gives the script its rank and world size where MPI has not started the ranks. Each would "
    "otherwise be rank 0 of 1.",
    _SCRIPT,
)
MODULE_ATTRIBUTES = Patch(
    tuple(f"{one}.__getattr__" for one in ("mpi4py.MPI", "torch", "torch.cuda", "torch.version")),
    "Serves the attributes whose value depends on who reads them, such as `COMM_WORLD`.",
    f"{_SCRIPT} for mpi4py; {_GPU} for PyTorch",
    may_be_absent=True,
)
WARNINGS = Patch(
    ("warnings.showwarning",),
    "Shows each warning once, and those of PyTorch and dectool at the script's line.",
    _SCRIPT,
    undone="when the script ends",
)

# -- clocks ------------------------------------------------------------------------------------

CLOCKS = Patch(
    (
        *_name_all("time", "time monotonic perf_counter clock_gettime sleep"),
        *_name_all("time", "time_ns monotonic_ns perf_counter_ns clock_gettime_ns"),
        *_name_all("time", "localtime gmtime ctime asctime strftime"),
        *_name_all("datetime", "datetime.now datetime.utcnow date.today"),
    ),
    "Shows simulated time, which `sleep` advances, also in `timeit` and in modules that have "
    "imported these by name. Packages that wait for the operating system keep real time.",
    _SIMULATED,
)

# -- files, and ranks that restart -------------------------------------------------------------

NATIVE_WRITERS = _name_all(
    "torch._C", "PyTorchFileWriter.__init__ ScriptModule.save ScriptModule._save_for_mobile"
)
"""PyTorch's methods that write a model to a path from native code."""

MODEL_WRITERS = Patch(
    (
        *_name_all("torch", "save export.save nn.Module.state_dict"),
        *NATIVE_WRITERS,
        *_name_all("safetensors", "torch.save_file numpy.save_file"),
        *_name_all("numpy", "save savez savez_compressed savetxt"),
        f"{PLANNERS}.DefaultSavePlanner.create_local_plan",
    ),
    "Notices when one rank's model is saved while the ranks' models differ, to repeat the last "
    "save with their mean, or to write the mean beside it, and to name the files that lack it.",
    _SCRIPT,
)
FILES = Patch(
    (
        *_name_all("os", "open stat lstat access statvfs readlink listdir scandir chdir mkdir"),
        *_name_all("os", "remove unlink rmdir rename replace link symlink truncate"),
        *_name_all("os", "utime chmod chown listxattr getxattr setxattr"),
        *_name_all("torch", "save load serialization.save jit.save jit.load export.load"),
        *_name_all("torch._C", "PyTorchFileWriter.__init__ ScriptFunction.save"),
        *_name_all("torch._C.ScriptModule", "save _save_for_mobile"),
        *_name_all("safetensors", "serialize_file safe_open"),
        *("builtins.open", "shutil.rmtree", "shutil.copyfile", "numpy.save", "pickle.load"),
        *("cv2.imread", "cv2.imwrite", "tokenizers.Tokenizer.save", "sqlite3.connect"),
    ),
    "Diverts the changes of dry steps, checks and studies, saves models atomically, and keeps "
    "earlier versions after a restart; also in modules that have imported these by name.",
    f"{_RESTARTS}; `dectool run --check`; `dectool compare`",
    may_be_absent=True,
)
RESTORED_OPTIMIZERS = Patch(
    ("torch.optim.Optimizer.load_state_dict",),
    "Stops a run that would continue the training in a checkpoint of the user's.",
    "`dectool run --check`; `dectool compare`",
)
FRAMEWORK_LOOPS = Patch(
    (
        "transformers.trainer.Trainer.train",
        *(f"{package}.trainer.trainer.Trainer._run_stage" for package in _LIGHTNING),
    ),
    "Applies the next row while the framework trains, if the run survives faults.",
    _SCRIPT,
)
LOOP_METHODS = Patch(
    (
        *_name_all("transformers.Trainer", "_init_training_state _prepare_for_training _run_epoch"),
        *_name_all("transformers.Trainer", "_maybe_log_save_evaluate _load_rng_state"),
        *_name_all("lightning.pytorch.loops", "_FitLoop.run _FitLoop.on_advance_end"),
        *_name_all(
            "lightning.pytorch.loops", "_EvaluationLoop.run _TrainingEpochLoop.on_run_start"
        ),
        "lightning.pytorch.loops._TrainingEpochLoop._broadcast_sigterm_tensor",
        "lightning.pytorch.strategies.Strategy.broadcast",
    ),
    "Starts a rejoining rank's loop at the step of the others. Only the objects of that one "
    "trainer change, not their classes.",
    "training that survives faults, in a script or with `dectool.integrations`",
    undone="when the loop ends",
)

# -- training with a strategy ------------------------------------------------------------------

PLAIN_DDP = Patch(
    tuple(
        f"torch.nn.parallel.distributed.DistributedDataParallel.{name}"
        for name in (
            *("__init__", "register_comm_hook", "_register_builtin_comm_hook"),
            *("_pre_forward", "averaged", "register"),
        )
    ),
    "Counts the traffic of PyTorch's reducer, allows unused parameters, ignores communication "
    "hooks, and adds two methods of dectool's wrapper that have nothing to do.",
    "`--strategy ddp` on MPI",
    may_be_absent=True,
)
DDP_CLASS = Patch(
    (
        "torch.nn.parallel.DistributedDataParallel",
        "torch.nn.parallel.distributed.DistributedDataParallel",
    ),
    "Trains with the strategy, through dectool's wrapper.",
    "`--strategy`",
)
REPLICATE = Patch(
    (
        *_name_all(
            "torch.distributed._composable.replicate._ReplicateState",
            "record_init_args forward_pre_hook forward_post_hook",
        ),
        "torch.distributed._composable.replicate.DDP.register_comm_hook",
        "torch.distributed._composable.replicate_with_fsdp.replicate",
    ),
    "Trains a module that `replicate` has made data parallel with the strategy.",
    "`--strategy`",
    may_be_absent=True,
)
TOKEN_COUNTS = Patch(
    ("transformers.trainer.Trainer.__init__",),
    "Turns off `average_tokens_across_devices`, which would synchronize all ranks in every step, "
    "unless the strategy averages gradients.",
    "`--strategy`",
)
TRAINER_LOSS = Patch(
    ("transformers.trainer.Trainer.compute_loss",),
    "Watches whether the first loss uses `num_items_in_batch`. If not, its scale depends on the "
    "strategy.",
    "`--strategy`",
)
ZERO_GRAD = Patch(
    ("torch.optim.Optimizer.zero_grad", "torch.nn.Module.zero_grad"),
    "Runs the strategy's step when a worker drops its gradients without a step, since other "
    "workers wait for its messages.",
    "`--strategy` with FSDP, unless it only averages gradients",
)
OPTIMIZER_SUBCLASSES = Patch(
    ("torch.optim.Optimizer.__init_subclass__",),
    "Wraps the methods of optimizer classes from outside `torch.optim`, in which the worker is the "
    "world. An optimizer that divides its step among all ranks would undo the strategy.",
    "`--strategy`",
)
UPDATE_COLLECTIVES = Patch(
    tuple(
        f"torch.distributed.{name}"
        for name in (
            *("get_rank", "get_world_size", "barrier", "broadcast", "gather", "scatter"),
            *("all_reduce", "all_reduce_coalesced", "reduce", "all_to_all", "all_to_all_single"),
            *("all_gather", "all_gather_into_tensor", "all_gather_single", "_all_gather_base"),
            *("reduce_scatter", "reduce_scatter_tensor", "reduce_scatter_single"),
            *("_reduce_scatter_base", "all_gather_object", "broadcast_object_list"),
            *("gather_object", "scatter_object_list"),
        )
    ),
    "Keeps a script's own gradient reduction and its optimizers' calls within the worker.",
    "`--strategy`",
    may_be_absent=True,
)
WORKER_STATE = Patch(
    (
        f"{PLANNERS}.DefaultSavePlanner.set_up_planner",
        f"{PLANNERS}.DefaultLoadPlanner.create_local_plan",
        f"{PLANNERS}.DefaultLoadPlanner.commit_tensor",
    ),
    "Stores each worker's weights and state in the script's own checkpoint. PyTorch keeps only "
    "one copy of a shard.",
    "`--strategy` with FSDP",
)
CHECKPOINT_GROUP = Patch(
    (
        "torch.distributed.checkpoint.utils._DistWrapper.__init__",
        "torch.distributed.fsdp.FullyShardedDataParallel._optim_state_dict_impl",
        "torch.distributed.fsdp.FullyShardedDataParallel._optim_state_dict_to_load_impl",
    ),
    "Saves and loads among the ranks that the script gave FSDP, if it passes the model's own "
    "process group. Otherwise each worker would write the same files, and only worker 0 would "
    "have the rank that broadcasts an optimizer's state.",
    "`--strategy` with FSDP",
)
HYBRID_GROUP = Patch(
    ("torch.distributed.checkpoint.state_dict._get_fsdp_process_group",),
    "Gathers and scatters the optimizer's state among all ranks if the script has asked for hybrid "
    "sharding, as PyTorch does.",
    "`--strategy` with FSDP",
    may_be_absent=True,
)
FSDP = Patch(
    _name_all("torch.distributed.fsdp", "fully_shard FullyShardedDataParallel.__init__"),
    "Shards a model over the ranks of one worker, so that the strategy can run between workers.",
    "`--strategy`",
)
FSDP_DIVIDE_FACTOR = Patch(
    ("torch.distributed.fsdp.FSDPModule.set_gradient_divide_factor",),
    "Converts the script's factor for all ranks to one for the ranks of a worker.",
    "`--strategy`",
)
DEEPSPEED = Patch(
    ("deepspeed.initialize",),
    "Raises an error for DeepSpeed, which strategies do not support.",
    "`--strategy`",
)
PIPELINE_STAGES = Patch(
    ("torch.distributed.pipelining.stage._PipelineStageBase.__init__",),
    "Raises an error for pipeline parallelism, which strategies do not support.",
    "`--strategy`",
)

# -- loss curves and computing time ------------------------------------------------------------

LOSS_SCALE = Patch(
    ("torch.amp.GradScaler.scale", "torch.amp.GradScaler.update"),
    "Reads the unscaled loss, also for a step that an overflow skips.",
    "recording the loss curve, as `dectool compare` does; a strategy with an outer step",
)
SEEDS = Patch(
    (
        *_name_all("torch", "manual_seed random.manual_seed cuda.manual_seed cuda.manual_seed_all"),
        *("numpy.random.seed", "random.seed"),
    ),
    "Shifts the seeds that the script sets, so that repeated runs differ. Seed 0 shifts nothing.",
    "`dectool compare`",
)
PARSED_OPTIONS = Patch(
    ("argparse.ArgumentParser.parse_known_args",),
    "Notes the script's numeric options, among which is the length of its training.",
    "`dectool compare`",
)
LOGGED_SCALARS = Patch(
    (
        *_name_all("torch.utils.tensorboard.writer.SummaryWriter", "add_scalar add_scalars"),
        *_name_all("tensorboardX.writer.SummaryWriter", "add_scalar add_scalars"),
        *(
            f"{package}.trainer.connectors.logger_connector.logger_connector._LoggerConnector"
            ".log_metrics"
            for package in _LIGHTNING
        ),
    ),
    "Notes the scalars that the script logs, which are metrics like those that it prints.",
    "`dectool compare`",
)
COMPILED_CODE = Patch(
    ("torch.compile",),
    "Marks the operators of compiled code, which are timed as fused kernels.",
    "`--gpu`",
)
DDP_FORWARD = Patch(
    ("torch.nn.parallel.distributed.DistributedDataParallel._pre_forward",),
    "Tells the simulator that a forward pass begins, so that other ranks can compute meanwhile.",
    "a simulated script without `--strategy`",
)
LOADER_OPERATORS = Patch(
    (f"{_LOADER}._SingleProcessDataLoaderIter.__next__",),
    "Leaves the operators of a loader without workers out of the device's time.",
    "timing by operators, on a modeled GPU or at a FLOP rate",
)

# -- data loaders ------------------------------------------------------------------------------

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
    _GPU,
)
FSDP_OFFLOAD = Patch(
    ("torch.distributed.fsdp._flat_param.FlatParamHandle.to_cpu",),
    "Turns off FSDP1's `offload_to_cpu`, which would free a tensor that is on the CPU already.",
    _GPU,
)
FSDP_SYNC_CHECK = Patch(
    ("torch.distributed.fsdp._init_utils._check_module_states_for_sync_module_states",),
    "Lets FSDP1's `sync_module_states` broadcast tensors that are on the CPU.",
    _GPU,
)
EMPTY_SHARDS = Patch(
    ("torch.distributed._shard.sharded_tensor.api.ShardedTensor.device",),
    "Reports the CPU for a tensor of FSDP1's sharded state dicts of which the rank has no shard.",
    _GPU,
)
SHARD_RANDOMNESS = Patch(
    (
        *_name_all(
            "torch.distributed.tensor._random", "OffsetBasedRNGTracker is_rng_supported_mesh"
        ),
        "torch.distributed.tensor._dispatch.is_rng_supported_mesh",
    ),
    "Gives each shard of a `DTensor` its own random numbers, as PyTorch does only on a GPU.",
    _GPU,
)
REAL_GPU = Patch(
    (
        *_name_all("torch.cuda", "* memory.* random.* device.__init__ Stream.__new__ Event.*"),
        *_name_all(
            "torch", "accelerator.* accelerator.memory.* Tensor.to Tensor.cuda Tensor.device"
        ),
        "torch.nn.parallel.DistributedDataParallel.__init__",
        *_name_all("torch", "Tensor.get_device UntypedStorage.cuda"),
        "torch.distributed.device_mesh.DeviceMesh.__init__",
        "torch.distributed.fsdp.FullyShardedDataParallel.__init__",
    ),
    "Takes the one real GPU in place of any GPU, and shows the script that of its local rank. "
    "Events read the script's clock, and FSDP raises an error. The virtual GPU's patches of "
    "`device` arguments, loading, `SyncBatchNorm` and CUDA graphs apply too.",
    "`--device cuda`",
    may_be_absent=True,
)
GPU_QUERIES = Patch(
    (
        *_name_all("torch.cuda", "is_available device_count is_initialized default_generators"),
        *_name_all("torch.accelerator", "is_available device_count current_accelerator"),
        *_name_all("torch.backends", "cuda.is_built mps.is_available"),
        *_name_all("torch", "distributed.is_nccl_available version.cuda"),
    ),
    "Reports one GPU per local rank to the script and its frameworks. PyTorch and dectool see "
    "none, and so choose their CPU code.",
    _GPU,
)
GPU_RUNTIME = Patch(
    (
        *_name_all("torch.cuda", "* memory.* random.* nvtx.* profiler.* nccl.version"),
        *_name_all("torch.accelerator", "* memory.* random.*"),
    ),
    "Serves device selection, properties, streams, events, memory statistics and RNG state from "
    "the CPU and the script's clock. Profiling and cache control do nothing.",
    _GPU,
    may_be_absent=True,
)
GPU_DEVICES = Patch(
    _name_all("torch", "* Tensor.* fft.* nn.Module.to nn.utils.rnn.PackedSequence.to"),
    "Every function with a `device` argument takes the CPU in place of a GPU, and pins no memory.",
    _GPU,
)
GPU_CONSTRUCTORS = Patch(
    ("torch.device", "torch.Generator"),
    "On a line of the script that calls them, they accept a GPU or its index. Elsewhere they are "
    "PyTorch's own classes.",
    _GPU,
)
GPU_MOVES = Patch(
    (
        *_name_all("torch.Tensor", "to cpu cuda type pin_memory record_stream"),
        *_name_all("torch", "cuda.*Tensor set_default_tensor_type"),
    ),
    "A move to a GPU keeps a tensor on the CPU. A move back copies it, as from a real GPU.",
    _GPU,
)
GPU_LOADING = Patch(
    (
        *_name_all("torch", "load UntypedStorage.cuda TypedStorage.cuda"),
        "safetensors.safe_open",
    ),
    "Loads on the CPU what was saved on a GPU, or is mapped to one.",
    _GPU,
)
GPU_TORCHSCRIPT_LOADING = Patch(
    ("torch.jit.load",),
    "Loads a TorchScript module on the CPU, in the versions of PyTorch that have this function.",
    _GPU,
    may_be_absent=True,
)
GPU_AMP = Patch(
    (
        *_name_all("torch", "is_autocast_enabled get_autocast_dtype get_autocast_gpu_dtype"),
        *_name_all("torch.amp", "autocast.__init__ GradScaler.__init__ custom_fwd custom_bwd"),
        *_name_all("torch.amp.autocast_mode", "custom_fwd custom_bwd"),
    ),
    "Runs mixed precision on the CPU, with CUDA's default dtype.",
    _GPU,
)
GPU_OPTIONS = Patch(
    ("torch.optim.Optimizer.add_param_group", "torch.utils.data.DataLoader.__setattr__"),
    "Turns off `capturable` and `pin_memory`, which need a GPU and change no result.",
    _GPU,
)
GPU_PARALLEL = Patch(
    (
        "torch.nn.parallel.DistributedDataParallel.__init__",
        "torch.nn.parallel.DistributedDataParallel._passing_sync_batchnorm_handle",
        "torch.nn.parallel.DistributedDataParallel._setup_in_backward_optimizers",
        *_name_all("torch", "nn.SyncBatchNorm.forward cpu.device_count cpu.Stream.synchronize"),
        *_name_all("torch.distributed", "init_device_mesh fsdp.FullyShardedDataParallel.__init__"),
        *_name_all("torch.distributed.device_mesh", "init_device_mesh DeviceMesh.__init__"),
    ),
    "Runs DDP, FSDP, device meshes and `SyncBatchNorm` on the CPU.",
    _GPU,
    may_be_absent=True,
)
GPU_UNSUPPORTED = Patch(
    (
        *_name_all("torch.cuda", "CUDAGraph graph graph_pool_handle make_graphed_callables"),
        *_name_all("torch", "accelerator.Graph utils.cpp_extension.load*"),
    ),
    "Raises an error for CUDA graphs and CUDA extensions, which cannot be emulated.",
    _GPU,
    may_be_absent=True,
)
