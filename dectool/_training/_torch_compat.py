"""The private PyTorch API that only training uses; see ``_utils/_torch_compat.py``."""

from __future__ import annotations

import contextlib
import functools
import gc
import sys
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from types import FrameType, SimpleNamespace
from typing import Any, Literal

import torch
from torch.utils import _device, _python_dispatch

from dectool._training import _script_patches
from dectool._utils import _patches
from dectool._utils._scopes import set_attribute
from dectool._utils._torch_compat import RUN_BACKWARD, walk_nodes
from dectool.errors import UnsupportedOperation

REPLICATE_MODULE = "torch.distributed._composable.replicate"
REPLICATE_WITH_FSDP_MODULE = "torch.distributed._composable.replicate_with_fsdp"

_torch: Any = torch
_autograd: Any = torch._C._autograd

# -- the compiler ------------------------------------------------------------------------------


def disable_compiler_lazily(function: Callable[..., Any]) -> Any:
    """Return ``torch.compiler.disable(function)``, but import the compiler at the first call."""
    return _torch._disable_dynamo(function)


# -- modules and operators ---------------------------------------------------------------------


COMPILED_PREFIX = "_orig_mod."
"""Prefix that ``torch.compile`` adds to the names of a module's parameters."""


def unwrap_compiled(model: torch.nn.Module) -> torch.nn.Module:
    """Return the module that ``torch.compile`` wrapped, or ``model`` if it is not compiled."""
    return getattr(model, "_orig_mod", model)


def list_tensors(root: torch.nn.Module, kind: Literal["parameters", "buffers"]) -> list[Any]:
    """Return the parameters or buffers of a module, with repetitions and ``None``.

    It is five times faster than the module's methods, which build every name.
    """
    modules = [root]
    seen = {id(root)}
    attribute = f"_{kind}"
    found: list[Any] = []
    for module in modules:
        found += getattr(module, attribute).values()
        for _, child in module._modules.items():  # noqa: PERF102 (TorchScript's has no values)
            if child is not None and id(child) not in seen:
                seen.add(id(child))
                modules.append(child)
    return found


# -- autograd ----------------------------------------------------------------------------------

copy_all: Callable[..., object] = torch._foreach_copy_
"""Copy each tensor of the second list to that of the first, on a GPU in one kernel."""

foreach = SimpleNamespace(
    **{
        name: getattr(torch, f"_foreach_{name}")
        for name in ("add_", "addcdiv_", "mul_", "norm", "sign", "sqrt")
    }
)
"""Operators on lists of tensors, which a GPU applies in one kernel."""


def watch_writes(tensor: torch.Tensor) -> None:
    """Let :func:`is_unwritten` tell whether a tensor's memory is written, even through ``.data``.

    The memory becomes copy-on-write. With no second user, the first write only undoes that.
    """
    with contextlib.suppress(RuntimeError):  # memory of another allocator counts as written
        torch._lazy_clone(tensor)


def is_unwritten(tensor: torch.Tensor) -> bool:
    """Return whether nothing has asked for write access since :func:`watch_writes`."""
    return bool(torch._C._is_cow_tensor(tensor))


def has_own_storage(tensor: torch.Tensor) -> bool:
    """Return whether no other tensor or array shares a tensor's memory; false if unknown."""
    count = getattr(torch._C, "_storage_Use_Count", None)
    # The storage's Python object is the second user.
    return count is not None and bool(count(tensor.untyped_storage()._cdata) == 2)


def before_load_state_dict(module: torch.nn.Module, hook: Callable[..., None]) -> Any:
    """Register a hook that runs before a module loads its own parameters; return its handle."""
    return module._register_load_state_dict_pre_hook(hook)  # type: ignore[no-untyped-call]


def optimizer_hooks(optimizer: torch.optim.Optimizer, event: str) -> list[Callable[..., Any]]:
    """Return an optimizer's hooks for an event such as "step_pre" or "state_dict_post"."""
    return list(getattr(optimizer, f"_optimizer_{event}_hooks").values())


next_node_number: Callable[[], int] = _autograd._get_sequence_nr
"""Return the number of the next autograd node that this thread creates."""


def find_node_numbers(outputs: Iterable[Any]) -> Iterator[int]:
    """Yield the numbers of the autograd nodes behind some tensors or gradient edges."""
    return (node._sequence_nr() for node in walk_nodes(outputs))


def is_in_running_pass(parameter: torch.Tensor) -> bool:
    """Return whether the running graph task accumulates the gradient of a parameter."""
    if not parameter.requires_grad:
        return False
    node = torch.autograd.graph.get_gradient_edge(parameter).node
    return bool(_torch._C._will_engine_execute_node(node))


def may_start_inner_pass(outputs: Iterable[Any]) -> bool:
    """Return whether a node behind some outputs may run a backward pass of its own.

    Reentrant checkpointing does, and any ``autograd.Function`` from outside PyTorch might.
    """
    kinds = (getattr(node, "_forward_cls", None) for node in walk_nodes(outputs))
    modules = {kind.__module__ for kind in kinds if kind is not None}
    return any(
        name == "torch.utils.checkpoint" or not name.startswith("torch.") for name in modules
    )


def wrap_unscaling(wrapper: Callable[[Any, Any, Callable[[], Any]], Any]) -> None:
    """Make ``GradScaler`` unscale or check gradients by ``wrapper(scaler, optimizer, unscale)``.

    ``unscale()`` and the wrapper return the overflow flag of each device.
    """
    original = torch.amp.GradScaler._unscale_grads_

    @_patches.UNSCALING.replace(torch.amp.GradScaler, "_unscale_grads_")
    def unscale_grads(scaler: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        unscale = functools.partial(original, scaler, optimizer, *args, **kwargs)
        return wrapper(scaler, optimizer, unscale)


@functools.cache
def report_unscaling(kind: type, method: Callable[..., Any]) -> None:
    """Make ``GradScaler`` unscale optimizers of a class by ``method(optimizer, scaler, unscale)``.

    The scaler also calls ``step()`` after an overflow, with the attributes ``found_inf`` and
    ``grad_scale`` set.
    """
    wrap_unscaling(
        lambda scaler, optimizer, unscale: (
            method(optimizer, scaler, unscale) if isinstance(optimizer, kind) else unscale()
        )
    )
    kind._step_supports_amp_scaling = True  # type: ignore[attr-defined]


def report_skipped_steps(report: Callable[[Any], None]) -> None:
    """Call a function with each optimizer whose step ``GradScaler`` leaves out."""
    original = torch.amp.GradScaler._maybe_opt_step

    # The keywords are those of the optimizer's step, and may have any name.
    @_patches.SKIPPED_STEPS.replace(torch.amp.GradScaler, "_maybe_opt_step")
    def maybe_step(scaler: Any, optimizer: Any, state: Any, /, *args: Any, **kwargs: Any) -> Any:
        if any(flag.item() for flag in state["found_inf_per_device"].values()):
            return report(optimizer)
        return original(scaler, optimizer, state, *args, **kwargs)


def _find_frames(module: str, function: str, limit: int = -1) -> Iterator[FrameType]:
    """Yield the calls of a function among the caller's nearest frames, the innermost first."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and limit:
        if frame.f_code.co_name == function and frame.f_globals.get("__name__") == module:
            yield frame
        frame = frame.f_back
        limit -= 1


def optimizer_step_frames() -> Iterator[FrameType]:
    """Yield the frames from which PyTorch calls the hooks of ``Optimizer.step``."""
    return _find_frames("torch.optim.optimizer", "wrapper")


def is_nested_step(optimizer: object) -> bool:
    """Return whether a step hook runs for the ``super().step()`` of an optimizer's own step."""
    outer = [*optimizer_step_frames()][1:]
    return any(frame.f_locals.get("self") is optimizer for frame in outer)


_STATE_DICT = "torch.distributed.checkpoint.state_dict"


def is_initializing_state() -> bool:
    """Return whether ``torch.distributed.checkpoint`` calls a step only to create the state."""
    return _STATE_DICT in sys.modules and any(_find_frames(_STATE_DICT, "_init_optim_state", 20))


def distributed_checkpoint_options() -> Any:
    """Return the ``StateDictOptions`` inside a call of ``get_state_dict``, else ``None``."""
    frame = next(_find_frames(_STATE_DICT, "_get_optim_state_dict"), None)
    return None if frame is None else frame.f_locals["info"]


# -- DistributedDataParallel -------------------------------------------------------------------

_DDP: Any = torch.nn.parallel.DistributedDataParallel


def ignored_by_ddp(module: torch.nn.Module) -> set[str]:
    """Return the names of the parameters and buffers that DDP must leave alone."""
    names = getattr(module, "_ddp_params_and_buffers_to_ignore", ())
    # DDP joins the names of module and tensor, so it calls those of the root ".weight".
    return {name.removeprefix(".") for name in names}


@contextlib.contextmanager
def ignoring_in_ddp(module: torch.nn.Module, names: list[str]) -> Iterator[None]:
    """Make a wrapper that is created in the block leave exactly these tensors alone."""
    key = "_ddp_params_and_buffers_to_ignore"
    previous = vars(module).get(key)
    vars(module)[key] = names
    try:
        yield
    finally:
        del vars(module)[key]
        if previous is not None:
            vars(module)[key] = previous


def replace_replicate_state(source: Any, create: Callable[..., Any]) -> None:
    """Make the hooks of ``replicate()`` call an object instead of PyTorch's wrapper.

    Args:
        source: The module ``torch.distributed._composable.replicate``.
        create: Takes the module, the ignored modules and a dict of the other arguments. Its result
            has the methods ``before_forward`` and ``after_forward``.
    """

    def record_init_args(state: Any, module: Any, ignored_modules: Any, **options: Any) -> None:
        state.training = create(module, ignored_modules, options)

    def forward_pre_hook(state: Any, module: Any, inputs: Any, keywords: Any) -> Any:
        return state.training.before_forward(inputs, keywords, synchronized=not state._no_sync)

    def forward_post_hook(state: Any, module: Any, inputs: Any, output: Any) -> None:
        state.training.after_forward()

    for method in (record_init_args, forward_pre_hook, forward_post_hook):
        _script_patches.REPLICATE.set(source._ReplicateState, method.__name__, method)


def read_reducer_times(wrapper: Any) -> list[int]:
    """Return when each gradient reached DDP's reducer in the last pass that it has averaged."""
    return list(wrapper.reducer.get_backward_stats())


def expect_backward(wrapper: Any) -> None:
    """Make DDP's reducer average a further pass, as a forward pass does; collective."""
    wrapper.reducer._rebuild_buckets()
    wrapper.reducer.prepare_for_backward([])


def accumulate_gradients(gradients: dict[torch.Tensor, torch.Tensor]) -> None:
    """Add to the gradients of parameters and run their hooks, in a pass that no subscriber sees."""
    run_engine = getattr(torch.autograd.graph, RUN_BACKWARD)
    arguments = tuple(gradients), tuple(gradients.values()), False, False, ()
    run_engine(*arguments, allow_unreachable=True, accumulate_grad=True)


def in_ddp_optimizer_hook() -> bool:
    """Return whether the caller serves DDP's hook that waits, in C++, for a bucket to step it."""
    hooks = "torch.distributed.algorithms.ddp_comm_hooks.optimizer_overlap_hooks"
    return any(_find_frames(hooks, "apply_optim_in_backward_hook", 6))


def is_compiled(module: Any) -> bool:
    """Return whether a module is a result of ``torch.compile``."""
    return isinstance(module, torch.nn.Module) and "_orig_mod" in module._modules


def set_active_ddp(wrapper: Any) -> Any:
    """Make Dynamo split graphs by a wrapper's ``bucket_bytes_cap``; return the previous one."""
    previous, _DDP._active_ddp_module = _DDP._active_ddp_module, wrapper
    return previous


@functools.cache
def replace_join(kind: type) -> None:
    """Make ``torch.distributed.algorithms.Join`` enter the ``join()`` of instances of a class."""
    from torch.distributed.algorithms.join import Join

    join: Any = Join
    construct = join.__init__
    enter = join.__enter__
    leave = join.__exit__

    @_patches.JOIN.replace(join, "__init__")
    def __init__(self: Any, joinables: Any, *args: Any, **options: Any) -> None:  # noqa: N807
        if not any(isinstance(joinable, kind) for joinable in joinables):
            construct(self, joinables, *args, **options)
            return
        if others := [type(other).__name__ for other in joinables if not isinstance(other, kind)]:
            raise UnsupportedOperation(
                f"Join cannot combine dectool's {kind.__name__} with {others[0]}; give all ranks "
                "the same number of batches, or use a plain optimizer"
            )
        options.update(zip(("enable", "throw_on_early_termination"), args, strict=False))
        self._blocks = lambda: [joinable.join(**options) for joinable in joinables]

    @_patches.JOIN.replace(join, "__enter__")
    def __enter__(self: Any) -> Any:  # noqa: N807
        if "_blocks" not in vars(self):
            return enter(self)
        self._stack = contextlib.ExitStack()
        for block in self._blocks():
            self._stack.enter_context(block)
        return None

    @_patches.JOIN.replace(join, "__exit__")
    def __exit__(self: Any, *error: Any) -> Any:  # noqa: N807
        return self._stack.__exit__(*error) if "_blocks" in vars(self) else leave(self, *error)


def move_inputs(inputs: Any, keywords: Any, device: Any) -> tuple[Any, Any]:
    """Move a model's arguments to a device, by the rules of DDP."""
    from torch.distributed.utils import _to_kwargs

    target = torch.device("cuda", device) if isinstance(device, int) else torch.device(device)
    (moved,), (named,) = _to_kwargs(inputs, keywords, target, False)
    return moved, named


@functools.cache
def report_conversions(report: Callable[[torch.nn.Module], None]) -> None:
    """Call a function with each module that is about to be cast or moved."""
    original = torch.nn.Module._apply

    @_patches.CONVERSIONS.replace(torch.nn.Module, "_apply")
    def apply(module: torch.nn.Module, *args: Any, **kwargs: Any) -> Any:
        report(module)
        return original(module, *args, **kwargs)  # type: ignore[no-untyped-call]


def has_forward_pre_hooks(module: torch.nn.Module, besides: type) -> bool:
    """Return whether a module has forward pre-hooks other than the instances of a class."""
    return not all(isinstance(hook, besides) for hook in module._forward_pre_hooks.values())


# -- torch.distributed and GradScaler ------------------------------------------------------------


def is_tracing() -> bool:
    """Return whether this thread is compiling a graph, in Dynamo or in its backend."""
    return _torch._guards.TracingContext.try_get() is not None


def in_backward_node() -> bool:
    """Return whether a node of a backward pass is running, and not one of its final callbacks."""
    return _torch._C._current_autograd_node() is not None


def find_accumulating_parameter() -> torch.Tensor | None:
    """Return the parameter whose gradient hooks are running, if any."""
    return getattr(_torch._C._current_autograd_node(), "variable", None)


def place_function_mode(mode: object, *, active: bool) -> bool:
    """Add or remove a ``TorchFunctionMode`` outside of a block; return whether that changed any."""
    stack = _torch.overrides._get_current_function_mode_stack()
    if (mode in stack) == active:
        return False
    for _ in stack:
        _torch.overrides._pop_mode()
    for other in [*stack, mode] if active else [other for other in stack if other is not mode]:
        _torch.overrides._push_mode(other)
    return True


def at_end_of_backward(callback: Callable[[], Any]) -> None:
    """Call a function when the running graph task has finished, in the order of these calls."""
    _torch.autograd.Variable._execution_engine.queue_callback(callback)


def exempt_from_flight_recorder(backend: str) -> None:
    """Keep PyTorch from attaching its flight recorder to the groups of a backend.

    From 2.16 on, it does so for every group with devices, and fails unless C++ implements it.
    """
    exempt = getattr(_torch.distributed.distributed_c10d, "_FR_SELF_RECORDING_BACKENDS", None)
    if exempt is not None:
        exempt.add(backend)


def count_collectives(rank: int, peers: set[int]) -> int:
    """Return the collectives that this rank has started in process groups with any of ``peers``.

    All groups count if ``torch.distributed`` has another number for this ``rank``.
    """
    dist, count = _torch.distributed, 0
    if not (dist.is_available() and dist.is_initialized()):
        return 0
    is_renumbered = dist.get_rank() != rank
    for group, ranks in dist.distributed_c10d._world.pg_group_ranks.items():
        if isinstance(group, dist.ProcessGroup) and (is_renumbered or not peers.isdisjoint(ranks)):
            with contextlib.suppress(RuntimeError):  # a backend written in Python has no counter
                count += group._get_sequence_number_for_group()
    return count


def overflow_flags(scaler: torch.amp.GradScaler, optimizer: torch.optim.Optimizer) -> list[Any]:
    """Return the tensors in which ``unscale_`` recorded overflows, one for each device."""
    return list(scaler._found_inf_per_device(optimizer).values())


# -- operators under a dispatch mode -----------------------------------------------------------


without_dispatch_modes: Callable[[], Any] = _python_dispatch._disable_current_modes
"""Returns a block whose operators no dispatch mode sees."""

GROUPED_MM = torch.ops.aten._grouped_mm
"""The operator of a mixture of experts."""

FUSED_ATTENTION: Any = torch.ops.aten._scaled_dot_product_efficient_attention.default
"""An attention operator whose meta kernel accepts any numbers of heads and any widths."""


def allows_tf32(*, convolution: bool) -> bool:
    """Return whether PyTorch's present settings let CUDA use TF32 for float32 inputs."""
    backends: Any = torch.backends
    if not hasattr(backends.cudnn, "conv"):  # before 2.9; later, these flags can raise
        return bool((backends.cudnn if convolution else backends.cuda.matmul).allow_tf32)
    settings = backends.cudnn.conv if convolution else backends.cuda.matmul
    return bool(settings.fp32_precision == "tf32")


def has_native_products(dtype: torch.dtype) -> bool:
    """Return whether this CPU has instructions for matrix products in float16 or bfloat16."""
    check = "_is_avx512_bf16_supported" if dtype == torch.bfloat16 else "_is_amx_fp16_supported"
    return bool(getattr(torch.cpu, check, bool)())


def get_running_node_number() -> int | None:
    """Return the number of the autograd node whose backward function is running, if any."""
    node = _torch._C._current_autograd_node()
    return None if node is None else int(node._sequence_nr())


# -- what dectool run changes for a script -----------------------------------------------------


def wrap_loader_workers(reset: Callable[..., Any], fetch: Callable[..., Any]) -> None:
    """Change every loader with workers.

    Args:
        reset: Called as ``reset(iterator, run)`` to start a pass.
        fetch: Called as ``fetch(iterator, run)`` to return the next batch.
    """
    kind = _torch.utils.data.dataloader._MultiProcessingDataLoaderIter
    _wrap_iterator(kind, reset, fetch)


def _wrap_iterator(kind: Any, reset: Callable[..., Any], fetch: Callable[..., Any]) -> None:
    def wrapped(method: Any, wrapper: Callable[..., Any]) -> Any:
        return lambda self, *a, **k: wrapper(self, functools.partial(method, self, *a, **k))

    _script_patches.LOADER_ITERATORS.set(kind, "_reset", wrapped(kind._reset, reset))
    _script_patches.LOADER_ITERATORS.set(kind, "_next_data", wrapped(kind._next_data, fetch))


def wrap_loaders(reset: Callable[..., Any], fetch: Callable[..., Any]) -> None:
    """Change every loader, with or without workers; see :func:`wrap_loader_workers`."""
    module = _torch.utils.data.dataloader
    for kind in (module._SingleProcessDataLoaderIter, module._MultiProcessingDataLoaderIter):
        _wrap_iterator(kind, reset, fetch)


def reads_by_index(iterator: Any) -> bool:
    """Return whether a loader's iterator has a map-style dataset."""
    return bool(iterator._dataset_kind == _torch.utils.data.dataloader._DatasetKind.Map)


class LoaderRequests:
    """Stands between a loader's iterator and what loads the batches of its map-style dataset."""

    def __init__(self, iterator: Any) -> None:
        self._iterator = weakref.ref(iterator)  # workers end when the iterator is freed
        self._indices: dict[int, Any] = {}
        self._held: dict[int, Callable[[], None]] = {}
        self._holds = False
        for queue in getattr(iterator, "_index_queues", ()):
            queue.put = functools.partial(self._put, queue.put)

    @staticmethod
    def detach(iterator: Any) -> None:
        """Undo the constructor, and drop the requests that are held."""
        for queue in getattr(iterator, "_index_queues", ()):
            vars(queue).pop("put", None)

    def _put(self, put: Callable[[Any], None], request: Any) -> None:
        if type(request) is tuple:
            self._indices[request[0]] = request[1]
            if self._holds:
                self._held[request[0]] = functools.partial(put, request)
                return
        put(request)

    def take(
        self,
        run: Callable[[], Any],
        *,
        hold: bool,
        replace: Callable[[Any], tuple[Any] | None] | None = None,
    ) -> tuple[Any, Any, bool]:
        """Return the next batch, its indices if they are known, and whether it was loaded.

        Args:
            run: The iterator's own method.
            hold: Whether to keep new requests from the workers.
            replace: Given the indices, returns ``(batch,)``, or ``None`` to have it loaded.
        """
        iterator: Any = self._iterator()
        if not hasattr(iterator, "_index_queues"):
            fetcher, seen = iterator._dataset_fetcher, list[Any]()
            load = fetcher.fetch

            def fetch(indices: Any) -> Any:
                seen[:] = indices, (found := replace and replace(indices)) is None
                return load(indices) if found is None else found[0]

            with set_attribute(iterator, "_dataset_fetcher", SimpleNamespace(fetch=fetch)):
                return run(), *seen
        number = min(iterator._task_info, default=-1)
        indices, self._holds = self._indices.pop(number, None), hold
        found = replace(indices) if replace and number in self._held else None
        if found is not None:
            del self._held[number]
            iterator._task_info[number] += found
            iterator._tasks_outstanding -= 1
        for due in [one for one in self._held if one == number or not hold]:
            self._held.pop(due)()
        return run(), indices, found is None


def find_loader_positions() -> list[tuple[int, int]]:
    """Return the batches so far and in all, of each running pass over a sized ``DataLoader``."""
    from torch.utils.data.dataloader import _BaseDataLoaderIter

    positions = []
    for value in gc.get_objects():
        if issubclass(type(value), _BaseDataLoaderIter):
            with suppress(TypeError, AttributeError, NotImplementedError):  # it has no length
                positions.append((value._num_yielded, len(value)))
    return [(used, size) for used, size in positions if used < size]


def outstanding_batches(iterator: Any) -> dict[int, int]:
    """Return the worker's process ID for each batch that was requested and not yet returned."""
    return {number: iterator._workers[task[0]].pid for number, task in iterator._task_info.items()}


def operators_with_device() -> set[str]:
    """Return the names of the public ATen operators that have a device argument."""
    return {
        name
        for schema in _torch._C._jit_get_all_schemas()
        if (name := schema.name.removeprefix("aten::")) != schema.name
        and name[0] != "_"
        and any(argument.name == "device" for argument in schema.arguments)
    }


def alias_in_torchscript(replacement: Any, original: Any) -> None:
    """Make TorchScript compile calls of a function as those of a built-in one."""
    if (operator := _torch.jit._builtins._find_builtin(original)) is not None:
        _torch.jit._builtins._register_builtin(replacement, operator)


def map_default_devices(convert: Callable[[Any], Any]) -> None:
    """Convert the device of ``with torch.device(...)`` and ``torch.set_default_device``.

    Call it before factories are replaced, as the default applies to those found on first use.
    """
    _device._device_constructors()
    kind: Any = _device.DeviceContext
    construct = kind.__init__
    _script_patches.DEFAULT_DEVICE.set(
        kind, "__init__", lambda self, device: construct(self, convert(device))
    )


# -- FSDP --------------------------------------------------------------------------------------


def divide_mesh(mesh: Any, rows: int) -> Any:
    """Return the ranks of a mesh as a named 2-D mesh; collective."""
    shape, names = (rows, mesh.size() // rows), ("worker", "worker_shard")
    if mesh.size() == _torch.distributed.get_world_size():
        return type(mesh)(mesh.device_type, mesh.mesh.reshape(shape), mesh_dim_names=names)
    # Unlike a new mesh, this one can be joined with the script's tensor-parallel dimension.
    if not hasattr(mesh, "_unflatten"):
        raise UnsupportedOperation(
            f"PyTorch {torch.__version__} cannot divide a part of a mesh into workers; give the "
            "mesh a replicate dimension, or upgrade PyTorch"
        )
    return (mesh._flatten() if mesh.ndim > 1 else mesh)._unflatten(0, shape, names)


def take_shard(whole: torch.Tensor, like: Any) -> torch.Tensor:
    """Return the part of a tensor that this rank would hold if it were sharded like a DTensor."""
    mesh = like.device_mesh
    for k, placement in enumerate(like.placements):
        if hasattr(placement, "_split_tensor"):  # also the strided shards of FSDP2 over TP
            shards, _ = placement._split_tensor(whole, mesh.size(k), with_padding=False)
            whole = shards[mesh.get_local_rank(k)]
    return whole


def create_default_mesh() -> Any:
    """Return the mesh that ``fully_shard`` takes if it is given none."""
    module = sys.modules["torch.distributed.fsdp._fully_shard._fsdp_init"]
    return module._init_default_fully_shard_mesh()


def _list_fsdp2_groups(module: torch.nn.Module) -> list[Any]:
    modules: list[Any] = [one for one in module.modules() if hasattr(one, "_get_fsdp_state")]
    states = [one._get_fsdp_state() for one in modules]
    groups = (getattr(one, "_fsdp_param_groups", None) or [one._fsdp_param_group] for one in states)
    return [group for some in groups for group in some if group is not None]


def list_fsdp_parameters(module: Any) -> set[torch.Tensor]:
    """Return the parameters that FSDP1 or FSDP2 manages in a module that is sharded now."""
    if hasattr(module, "_get_fsdp_state"):
        return {p for p in module.parameters() if hasattr(p, "device_mesh")}
    return {p for p in module.parameters() if p not in module._ignored_params}


def describe_fsdp1_name(name: str, tensor: torch.Tensor) -> str:
    """Return a tensor's name without FSDP1's wrappers; for a flat parameter, those of its parts."""
    name = name.replace("_fsdp_wrapped_module.", "")
    if parts := getattr(tensor, "_fqns", None):
        return name.removesuffix("_flat_param") + str(parts[0]) + (", ..." if parts[1:] else "")
    return name


def list_fsdp2_shards(module: torch.nn.Module) -> list[torch.Tensor]:
    """Return FSDP2's sharded parameters, also while the module has the whole ones."""
    return [p.sharded_param for group in _list_fsdp2_groups(module) for p in group.fsdp_params]


def follow_fsdp_reductions(module: Any) -> Callable[[], tuple[bool, bool]]:
    """Return a function that tells whether FSDP reduces gradients in a worker, and between them."""
    if not hasattr(module, "_get_fsdp_state"):
        return lambda: (module._sync_gradients, True)
    groups = _list_fsdp2_groups(module)
    return lambda: (
        any(one.reduce_grads for one in groups),
        any(one.all_reduce_grads for one in groups),
    )


def keep_flat_parameters_in_place() -> None:
    """Turn off FSDP1's ``offload_to_cpu``, which frees a tensor that is on the CPU already."""
    handle = sys.modules["torch.distributed.fsdp._flat_param"].FlatParamHandle
    _script_patches.FSDP_OFFLOAD.set(handle, "to_cpu", lambda self: contextlib.nullcontext())


def allow_sync_on_cpu() -> None:
    """Turn off the check by which FSDP1 refuses ``sync_module_states`` for tensors on the CPU."""
    module = sys.modules["torch.distributed.fsdp._init_utils"]
    name = "_check_module_states_for_sync_module_states"
    _script_patches.FSDP_SYNC_CHECK.set(module, name, lambda module_states: None)


def keep_empty_shards_on_cpu() -> None:
    """Make a ``ShardedTensor`` without a local shard report the CPU, not the current GPU."""

    def get_device(tensor: Any) -> torch.device:
        shards = tensor.local_shards()
        return shards[0].tensor.device if shards else torch.device("cpu")

    kind = sys.modules["torch.distributed._shard.sharded_tensor.api"].ShardedTensor
    _script_patches.EMPTY_SHARDS.set(kind, "device", property(get_device))


def replace_rng_tracker(kind: type) -> None:
    """Make the random operators of ``DTensor`` use a class of tracker, on any mesh."""
    patch = _script_patches.SHARD_RANDOMNESS
    random = sys.modules["torch.distributed.tensor._random"]
    patch.set(random, "OffsetBasedRNGTracker", kind)
    for module in (random, sys.modules["torch.distributed.tensor._dispatch"]):
        patch.set(module, "is_rng_supported_mesh", lambda device_mesh: True)


def map_checkpoint_groups(utils: Any, convert: Callable[[Any], Any]) -> None:
    """Convert the process group of each save and load, in DCP's module ``utils``."""
    construct = utils._DistWrapper.__init__

    @_script_patches.CHECKPOINT_GROUP.replace(utils._DistWrapper, "__init__")
    def create(wrapper: Any, group: Any, *args: Any, **named: Any) -> None:
        construct(wrapper, convert(group), *args, **named)


def map_optimizer_state_groups(kind: Any, convert: Callable[[Any], Any]) -> None:
    """Convert the process group in which FSDP1's class gathers or scatters an optimizer's state."""

    def converting(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def call(*args: Any, group: Any = None, **named: Any) -> Any:
            return function(*args, group=convert(group), **named)

        return call

    for name in ("_optim_state_dict_impl", "_optim_state_dict_to_load_impl"):
        replacement = staticmethod(converting(getattr(kind, name)))
        _script_patches.CHECKPOINT_GROUP.set(kind, name, replacement)


def treat_as_hybrid(state_dict: Any, groups: Collection[Any]) -> None:
    """Make DCP's module ``state_dict`` use the world for some groups, as for hybrid sharding."""
    find = getattr(state_dict, "_get_fsdp_process_group", None)
    if find is None:  # older versions always use the world
        return

    @_script_patches.HYBRID_GROUP.replace(state_dict, "_get_fsdp_process_group")
    def find_group(*args: Any, **named: Any) -> Any:
        group = find(*args, **named)
        return None if group in groups else group


def is_planner_of_everything(planner: Any) -> bool:
    """Return whether a load planner of DCP reads all keys that a checkpoint has."""
    return any(kind.__name__ == "_EmptyStateDictLoadPlanner" for kind in type(planner).__mro__)


def when_pipeline_stage_is_created(stages: Any, check: Callable[[torch.nn.Module], None]) -> None:
    """Call a function with the module of each stage of ``torch.distributed.pipelining.stage``."""
    construct = stages._PipelineStageBase.__init__

    @_script_patches.PIPELINE_STAGES.replace(stages._PipelineStageBase, "__init__")
    def create(stage: Any, submodule: Any, *args: Any, **named: Any) -> None:
        check(submodule)
        construct(stage, submodule, *args, **named)
