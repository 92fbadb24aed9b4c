"""Gradient compression as a communication hook of PyTorch's ``DistributedDataParallel``."""

from __future__ import annotations

import inspect
import os
import socket
import warnings
import weakref
import zlib
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from typing import Any, final

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.functional import pad

from dectool._training._torch_compat import copy_all
from dectool._utils._checks import check_flag, check_int
from dectool._utils._torch_compat import start_all_gather, start_reduce_scatter
from dectool.backends.devices._cuda import use_torch_stream
from dectool.communicator._random import generator
from dectool.compression import Compressor
from dectool.compression._relative_error import measure_error
from dectool.errors import AdviceWarning, ArgumentError, ArgumentTypeError
from dectool.integrations._group_mean import GroupMean
from dectool.optim._engine._scaling import flag_overflow
from dectool.optim.strategies._options import as_compressor

__all__ = ["compression_hook"]

_FORMAT = 1

_LARGE_BLOCK = 1 << 25
"""Elements that may share a scale: half of a bucket with a large embedding."""

_Bucket = tuple[int, ...]
"""The parameters of a bucket, numbered in the order in which DDP has first passed them."""


def compression_hook(
    compressor: Compressor | str = "minmax8",
    *,
    error_feedback: bool | None = None,
    scaler: torch.amp.GradScaler | None = None,
    process_group: dist.ProcessGroup | None = None,
    seed: int = 0,
) -> Callable[[Any, Any], torch.futures.Future[Tensor]]:
    """Return a hook that averages gradients as ``optim.AllReduce(compressor=...)`` does.

    Register it with ``model.register_comm_hook(state, compression_hook())`` on all ranks, and
    create one for each model. It needs only ``torch.distributed``, on NCCL or Gloo.

    ``state`` is ``None``, or a dict in which the hook keeps this rank's error feedback. Save it on
    each rank with ``torch.save``. To resume, register the loaded dict, or pass it to
    ``state.update``. A rank that gets the state of another starts with zero errors, and warns.

    A backward pass whose mean is not finite leaves the errors unchanged. On several nodes with
    equal numbers of ranks, only the traffic between nodes is compressed. On GPUs, the mean overlaps
    with the backward pass; on CPUs it does not. As with PyTorch's own hooks, the sum is divided by
    the number of all ranks, even within ``join(divide_by_initial_world_size=False)``.

    DDP discards the mean of a parameter that no rank has used, so the hook keeps that parameter's
    error. It takes a gradient of zeros for unused, unless it has seen autograd compute it, which it
    can from the second pass on. With unused parameters, accumulate gradients under ``no_sync()``.

    Args:
        compressor: "minmax8", "sign", "qsgd", "topk" or a cast to 16 bits, as a compressor or as a
            string such as "topk:0.01".
        error_feedback: Whether compression errors are added to the next gradient. They take the
            memory of one float32 model, and of two during the backward pass. Default: yes, unless
            they would grow without bound, as for "qsgd" with few levels and no ``block``.
        scaler: The script's ``GradScaler``, so that the errors follow changes of the loss scale.
        process_group: The group of the model, if it is not the default one. All its traffic is then
            compressed.
        seed: Seed of a randomized compressor.

    Raises:
        ArgumentError: The compressor is not one of those listed.
        ArgumentTypeError: An argument has the wrong type.
    """
    C = as_compressor("compression_hook", compressor, needed=True)
    if C is None or not C.device_dtypes:
        raise ArgumentError(
            f"compression_hook: compressor={compressor!r} has no fused kernels; use 'minmax8', "
            "'sign', 'qsgd:7,norm=max,block=64', 'topk:0.01', 'cast:bfloat16' or 'cast:float16'"
        )
    if error_feedback is None:
        error_feedback = measure_error(C, _LARGE_BLOCK) < 1
    check_flag("compression_hook: error_feedback", error_feedback)
    check_int("compression_hook: seed", seed, 0)
    if not (scaler is None or hasattr(scaler, "scale")):
        raise ArgumentTypeError(f"compression_hook: scaler={scaler!r} must be a GradScaler")
    return _Hook(C, error_feedback, scaler, process_group, seed)


@final
class _Hook:
    """The hook of one model.

    ``state["errors"]`` has for each bucket the start of this rank's shard, the start of its block
    within that, and the errors of both, at the loss scale ``state["scale"]``. Its tensors are never
    changed in place, and are replaced together at the end of a backward pass.
    """

    def __init__(
        self, C: Compressor, error_feedback: bool, scaler: Any, group: Any, seed: int
    ) -> None:
        # DDP expects a function, and rejects annotations that are strings.
        self.__name__ = self.__qualname__ = "compression_hook"
        self.__signature__ = inspect.signature(lambda state, bucket: None)
        self._arguments = C, error_feedback, scaler, group, seed
        self._C = C
        self._error_feedback = error_feedback
        self._scaler = scaler
        self._seed = seed
        self._world: Any = group
        self._node: Any = None
        self._between: Any = None  # the ranks that exchange compressed messages
        self._stream: Any = None
        self._means: dict[tuple[int, torch.dtype], GroupMean] = {}
        self._numbers: dict[int, int] = {}  # by the id of a parameter
        self._sizes: list[int] = []
        self._reached: set[int] = set()  # parameters that got a gradient since their last mean
        self._is_first_pass = True
        self._state: dict[str, Any] = {}
        self._errors: Any = None  # as last stored in the state; any others have been loaded
        self._scale: Tensor | None = None
        self._rescale: Tensor | None = None
        # Of the running pass: the means, and each bucket's entry with its previous errors.
        self._results: dict[_Bucket, Tensor] = {}
        self._pending: dict[_Bucket, tuple[Any, Any]] = {}

    def __reduce__(self) -> tuple[type, tuple[Any, ...]]:
        """Pickle only the arguments, so that a whole model can be saved or copied."""
        return _Hook, self._arguments

    @torch.no_grad()
    def __call__(self, state: Any, bucket: Any) -> torch.futures.Future[Tensor]:
        """Replace a bucket's gradients by their mean; on a GPU, on a side stream."""
        flat = bucket.buffer()
        cuda: Any = torch.cuda
        if flat.is_cuda:
            self._stream = self._stream or cuda.Stream(flat.device, priority=-1)
            self._stream.wait_stream(cuda.current_stream(flat.device.index))
        with use_torch_stream(self._stream) if flat.is_cuda else nullcontext():
            if self._results and bucket.index() == 0:  # DDP has skipped its last bucket
                self._end_pass()
            if not self._results:
                self._begin_pass(state, flat.device)
            if flat.is_sparse:
                flat.div_(self._world.size())
                dist.all_reduce(flat, group=self._world)
            elif flat.numel():
                self._reduce_bucket(self._number(bucket.parameters()), flat)
            if bucket.is_last() and self._results:
                self._end_pass()
            future: Any = torch.futures.Future(devices=[flat.device] if flat.is_cuda else None)
            future.set_result(flat)
        return future  # type: ignore[no-any-return]

    # -- the state ---------------------------------------------------------------------------------

    def _begin_pass(self, state: Any, device: torch.device) -> None:
        if not (state is None or isinstance(state, dict)):
            raise ArgumentTypeError(
                f"compression_hook: state={state!r} must be a dict or None; pass a process group "
                "as compression_hook(process_group=...)"
            )
        self._state = state = self._state if state is None else state
        if state and state.get("format") != _FORMAT:
            raise ArgumentError(
                f"compression_hook: the state with the keys {[*state]} is not one that this "
                "version has saved; pass {} to start without error feedback from an earlier run"
            )
        if self._between is None:
            self._connect(device)
        if not state or state["errors"] is not self._errors:
            self._load(device)
        # Unlike get_scale(), this does not wait for the GPU.
        self._scale = self._scaler and self._scaler.scale(torch.ones((), device=device))
        self._rescale = None
        if self._scale is not None or state["scale"] is not None:
            now, before = (1.0 if s is None else s for s in (self._scale, state["scale"]))
            self._rescale = now / before  # type: ignore[assignment]

    def _connect(self, device: torch.device) -> None:
        """Check that the ranks agree, and create the groups within and between nodes."""
        world: Any = self._world or dist.group.WORLD
        saved = self._state.get("step"), [*self._state.get("errors", ())]
        settings = self._C.name, self._error_feedback, saved
        node = socket.gethostname(), os.environ.get("GROUP_RANK")
        own = torch.tensor([zlib.crc32(repr(x).encode()) for x in (settings, node)], device=device)
        everyone = own.new_empty(2 * world.size())
        start_all_gather(world, everyone, own).wait()
        digests, names = everyone.view(-1, 2).T.tolist()
        if len(set(digests)) > 1:
            raise ArgumentError(
                f"compression_hook: rank {world.rank()} has compressor={self._C.name!r}, "
                f"error_feedback={self._error_feedback} and the state of step {saved[0] or 0}, but "
                "another rank differs; pass the same arguments, and load the state on all ranks"
            )
        nodes = [[k for k, x in enumerate(names) if x == name] for name in dict.fromkeys(names)]
        self._world = self._between = world
        are_equal = len(set(map(len, nodes))) == 1
        if world is dist.group.WORLD and are_equal and 1 < len(nodes) < len(names):
            create: Any = dist.new_subgroups_by_enumeration
            self._node, _ = create(nodes)
            self._between, _ = create([*map(list, zip(*nodes, strict=True))])

    def _load(self, device: torch.device) -> None:
        """Adopt a new or loaded state, whose tensors may be on any device and stream."""
        state = self._state
        owner = [self._world.rank(), self._world.size(), self._between.size()]
        errors = state.get("errors", {})
        if state.get("owner", owner) != owner and any(errors.values()):
            warnings.warn(
                f"compression_hook: rank {owner[0]} of {owner[1]} has loaded the state of rank "
                f"{state['owner'][0]} of {state['owner'][1]}, or of other nodes, so its error "
                "feedback restarts from zero; to keep it, save and load one state for each rank",
                AdviceWarning,
                stacklevel=1,
            )
            errors = dict.fromkeys(errors, ())

        def move(value: Any) -> Any:
            return value.cpu().to(device) if isinstance(value, Tensor) else value

        self._errors = {key: tuple(map(move, entry)) for key, entry in errors.items()}
        state.update(
            format=_FORMAT, owner=owner, errors=self._errors, scale=move(state.get("scale"))
        )
        state.setdefault("step", 0)

    def _end_pass(self) -> None:
        """Store the new errors, or after an overflow the previous ones, without a wait."""
        # DDP may skip a bucket of unused parameters, whose errors then stay.
        averaged = set().union(*self._results)
        skipped = {
            key: (*entry[:2], *self._read_errors(key, entry[2].dtype))
            for key, entry in self._errors.items()
            if entry and averaged.isdisjoint(key)
        }
        self._errors = dict.fromkeys(self._results, ()) | skipped
        if self._pending:
            means = [*self._results.values()]
            is_finite = flag_overflow(means, means[0].device) == 0
            for key, (entry, previous) in self._pending.items():
                for new, old in zip(entry[2:], previous, strict=True):
                    torch.where(is_finite, new, old, out=new)
                self._errors[key] = entry
        step = self._state["step"] + 1
        self._state.update(errors=self._errors, scale=self._scale, step=step, sizes=self._sizes)
        self._results = {}
        self._pending = {}
        self._is_first_pass = False

    # -- buckets -----------------------------------------------------------------------------------

    def _number(self, parameters: Iterable[Tensor]) -> _Bucket:
        numbers = []
        for p in parameters:
            if id(p) not in self._numbers:
                k = self._numbers[id(p)] = len(self._sizes)
                self._sizes = [*self._sizes, p.numel() * (1 + p.is_complex())]
                saved = self._state.get("sizes", self._sizes)
                if not self._is_first_pass or saved[k : k + 1] != self._sizes[k:]:
                    raise ArgumentError(
                        f"compression_hook: a parameter of shape {[*p.shape]} is not in the hook's "
                        "state; use a new hook and a new state for each model, and after a change "
                        "of its parameters or of DDP's arguments"
                    )
                if self._error_feedback and p.requires_grad:
                    self._watch(p, k)
            numbers.append(self._numbers[id(p)])
        return tuple(numbers)

    def _watch(self, p: Any, k: int) -> None:
        """Note each gradient of parameter k, for as long as this hook exists."""
        reached = self._reached
        handle = p.register_post_accumulate_grad_hook(lambda _: reached.add(k))
        weakref.finalize(self, handle.remove)

    def _reduce_bucket(self, key: _Bucket, flat: Tensor) -> None:
        """Average a bucket of DDP; in a resumed run's first pass, as the buckets that were saved.

        DDP begins with one bucket, and cuts it after the first pass.
        """
        saved = [part for part in self._errors if self._is_first_pass and set(part) <= set(key)]
        if sum(map(len, saved)) < len(key):
            self._average(key, flat)
            return
        gradients = self._split(key, flat)
        for part in saved:
            joined = torch.cat([gradients[k] for k in part])
            self._average(part, joined)
            copy_all([gradients[k] for k in part], [*self._split(part, joined).values()])

    def _split(self, key: _Bucket, flat: Tensor) -> dict[int, Tensor]:
        sizes = self._state.get("sizes", self._sizes)
        return dict(zip(key, flat.split_with_sizes([sizes[k] for k in key]), strict=True))

    def _average(self, key: _Bucket, flat: Tensor) -> None:
        """Replace gradients by their mean: exact within a node, and compressed between nodes."""
        g = flat if flat.element_size() >= 4 else flat.float()
        unused = self._find_unused(key, flat) if self._error_feedback else {}
        if self._error_feedback and key not in self._errors:
            self._add_errors_of_other_buckets(key, g)
        if (node := self._node) is None:
            self._average_shard(key, g, 0)
        else:
            g = pad(g, (0, -len(g) % (4 * node.size()))).div_(node.size())  # aligned shards
            shard = g.view(node.size(), -1)[node.rank()]
            start_reduce_scatter(node, shard, g).wait()
            start = node.rank() * len(shard)
            if start < len(flat):
                self._average_shard(key, shard[: len(flat) - start], start)
            start_all_gather(node, g, shard).wait()
        if unused:
            self._take_back(key, g[: len(flat)], unused)
        if g is not flat:
            flat.copy_(g[: len(flat)])
        self._results[key] = flat

    def _find_unused(self, key: _Bucket, flat: Tensor) -> dict[int, Tensor]:
        """Return for the parameters that this rank may not have used whether no rank has.

        All ranks call it. The answers stay on the device, since reading them would wait for it.
        """
        places = {k: place for place, k in enumerate(key) if k not in self._reached}
        self._reached.difference_update(key)
        users = flat.new_ones(len(key), dtype=torch.float32)
        gradients = self._split(key, flat) if places else {}
        for k, place in places.items():
            users[place] = gradients[k].any()
        dist.all_reduce(users, group=self._world)
        return {k: users[place] == 0 for k, place in places.items()}

    def _take_back(self, key: _Bucket, mean: Tensor, unused: dict[int, Tensor]) -> None:
        """Move the mean of the parameters that no rank has used to the next error."""
        unsent = torch.zeros_like(mean)
        parts = self._split(key, unsent)
        means = self._split(key, mean)
        for k, is_unused in unused.items():
            torch.where(is_unused, means[k], parts[k], out=parts[k])
        mean.sub_(unsent)
        if key in self._pending:  # a rank's shard of a small bucket may be empty
            (start, _, error, _), _ = self._pending[key]
            error.add_(unsent[start:][: len(error)])

    def _average_shard(self, key: _Bucket, g: Tensor, start: int) -> None:
        if (mean := self._means.get((len(g), g.dtype))) is None:
            mean = GroupMean(self._between, self._C, g, error_feedback=self._error_feedback)
            self._means[len(g), g.dtype] = mean
        generators = []
        if self._C.uses_rng:
            rng = generator(self._seed, self._world.rank(), f"bucket {key[0]}", self._state["step"])
            generators = [rng] * (self._between.size() + 1)
        if not self._error_feedback:
            mean(g, g, g, g, generators)
            return
        y = g.new_empty(mean.width)
        error, mean_error = self._read_errors(key, g.dtype) or map(torch.zeros_like, (g, y))
        z = g + error
        mean(z, g, y, mean_error, generators)
        self._pending[key] = (start, mean.start, z, y), (error, mean_error)

    def _read_errors(self, key: _Bucket, dtype: torch.dtype) -> list[Tensor]:
        """Return the errors of a bucket at the current loss scale, if it has any."""
        errors = [e.to(dtype) for e in self._errors.get(key, ())[2:]]
        return [e if self._rescale is None else e * self._rescale for e in errors]

    def _add_errors_of_other_buckets(self, key: _Bucket, g: Tensor) -> None:
        """Add to the gradients of a new bucket what its parameters' old ones have not yet sent."""
        n = self._world.size()
        for old, entry in self._errors.items():
            if entry and (common := sorted(set(old) & set(key))):
                shard_start, block_start = entry[:2]
                error, mean_error = self._read_errors(old, g.dtype)
                # One rank carries the error of its node's mean, and of a block of the global one.
                unsent = g.new_zeros(sum(self._state["sizes"][k] for k in old))
                shard = unsent[shard_start:][: len(error)].add_(
                    error, alpha=n / self._between.size()
                )
                block = shard[block_start:][: len(mean_error)]
                block.add_(mean_error[: len(block)], alpha=n)
                gradients = self._split(key, g)
                parts = self._split(old, unsent)
                for k in common:
                    gradients[k].add_(parts[k])
