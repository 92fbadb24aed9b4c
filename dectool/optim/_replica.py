"""One rank's copy of the model: the interface against which strategies are written."""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Self, final

import numpy as np
import torch

from dectool._device_arrays._device import ArrayDevice
from dectool._device_arrays._placement import is_device_array
from dectool.algorithms import State
from dectool.communicator import EARLY, Communicator, _ambient
from dectool.communicator._request import Waitable
from dectool.communicator.arrays._buckets import Buckets
from dectool.communicator.arrays._devices import lives_on_device
from dectool.communicator.arrays._spec import Spec
from dectool.communicator.windows._window import Window
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.optim._params import _flat, _spans
from dectool.optim._params._chunks import by_pieces
from dectool.optim._params._collectives import allreduce_survivors
from dectool.optim._params._parameters import (
    Parameters,
    dtype_name,
    origin,
    parameters_of,
    same,
    spec,
    view_like,
)
from dectool.optim._params._passes import BackwardPasses
from dectool.optim._params._recurrent import WeightBlock
from dectool.optim._params._timing import Timing
from dectool.optim._pipeline._deferred import DeferredAverage
from dectool.optim._pipeline._gradients import GradientBuckets
from dectool.optim._pipeline._mean import MeanOptions
from dectool.optim._pipeline._state import Pipeline
from dectool.optim.flops import _ready_at
from dectool.topology import Schedule, Topology

_strategy_windows: weakref.WeakSet[Window] = weakref.WeakSet()


@final
class Replica:
    """One rank's copy of the model, as a strategy sees it.

    The trained parameters are views of one flat buffer (one per dtype), so they are sent in one
    message without being gathered. They and the state of a strategy are
    :class:`dectool.fusion.Buckets`, which add and multiply like arrays.

    Args:
        comm: The rank's communicator.
        optimizer: Optimizer for the local step.
        names: Names of the parameters, for error messages.
        flops: Floating-point operations of a backward pass with its forward pass, if known.
        declared: Whether the strategy declares :attr:`Strategy.kinds`. If so, ``x`` has zero
            padding that aligns each parameter (on a GPU it always has), and :attr:`gradient` and
            :meth:`option` are at least float32.
        sync: When gradients are averaged: "step" or "backward".

    Attributes:
        comm: The rank's communicator.
        k: Step index, from 0.
        number: Index among the rank's replicas, if ranks can fail.
        optimizer: The wrapped optimizer.
        names: Names of the model's parameters, in its order.
        parameters: The parameters and their layout.
        windows: The windows that the strategy has opened, by name.
        passes: Counter of backward passes whose time has not passed yet.
        timing: Step times, for the report of ``dectool run``.
        started: What the strategy has started before this step.
        auto_bytes: The automatic size of a bucket [byte].
        spans: The buckets in which models are exchanged.
        pipeline: What the bucket pipeline keeps from step to step.
        in_buckets: Whether :attr:`vector` is ``x`` itself, which stays on its GPU.
        array_device: The device of an algorithm's vectors, if they are device arrays.
    """

    def __init__(
        self,
        comm: Communicator,
        optimizer: torch.optim.Optimizer,
        names: Mapping[torch.nn.Parameter, str],
        flops: float | None = None,
        *,
        declared: bool = False,
        sync: str = "step",
        _blocks: Sequence[WeightBlock] = (),
    ) -> None:
        self.comm = comm
        self.sync = sync  # when gradients are averaged: in "step" or in "backward"
        self.k = 0  # the step index
        self.number: Any = None  # index among the rank's replicas, if ranks can fail
        self._schedule = schedule_of(comm)  # a sequence of topologies, if the run has one
        self.optimizer = optimizer
        self._declared = declared  # whether the strategy declares the kinds of its state
        # Padding aligns each parameter, for vectorized kernels. It is visible in ``x``, so on the
        # CPU only strategies that declare the kinds of their state get it.
        aligned = declared or any(map(lives_on_device, parameters_of(optimizer)))
        # The backend may provide memory in which it can average in place.
        choose_memory = comm._operations.room_to_average
        align = _flat.ALIGN if aligned else 1
        self.parameters = Parameters(optimizer, names, choose_memory, align, _blocks)
        self.windows: dict[str, Window] = {}
        self.passes = BackwardPasses(comm, flops)
        # Whether step times are needed for the report of ``dectool run``.
        reported = _ambient.script is not None and _ambient.script.optimizers is not None
        self.timing = Timing(comm, reported=reported)
        self.names = names
        self._about = (names, flops)  # the arguments from which _ready_at estimates gradient times
        self.watch_gradients()
        self.auto_bytes = _spans.auto_bytes(self.x.nbytes)
        self.spans = _spans.split_evenly(self.x, self.auto_bytes)  # the buckets to send
        self._large_spans = self._find_large_spans()
        self.started: Waitable | None = None  # an exchange begun ahead of its step
        # Whether ``vector`` returns ``x`` itself, since a NumPy array would leave the GPU.
        self.in_buckets = self.trained[0].device.type != "cpu"
        self.array_device: ArrayDevice | None = None
        self.warned: set[str] = set()  # the kinds of warnings that its algorithm has caused
        # The next three are shared with the copies that among() makes for subgroups. The first maps
        # a communicator to its duplicate for messages that overlap with the computation.
        self._apart: dict[Communicator, Communicator] = {}
        self.pipeline = Pipeline(comm)
        # The memory that scratch() has handed out, each with a reference to the caller's handle.
        self._scratch: list[tuple[Buckets, weakref.ref[Buckets]]] = []

    # -- the model -------------------------------------------------------------------------------

    @property
    def trained(self) -> list[torch.nn.Parameter]:
        """The parameters that require a gradient."""
        return self.parameters.trained

    @property
    def x(self) -> Buckets:
        """The trained parameters, which the next step changes; assigned values are copied."""
        return self.parameters.x

    @x.setter
    def x(self, values: Any) -> None:
        # With equal layouts, whole flat buffers can be copied, whatever their dtypes.
        if isinstance(values, Buckets) and _flat.same_shapes(values, self.x):
            for flat, new in zip(self.x.flats, values.flats, strict=True):
                flat.copy_(new)
        else:
            self.x.copy_from(values)
        self.changed()

    def snapshot(self) -> Buckets:
        """Return a copy of ``x`` in at least float32."""
        return _flat.copy(self.x)

    def zeros(self) -> Buckets:
        """Return zeros laid out like ``x``, in at least float32."""
        return _flat.zeros(self.x)

    def scratch(self) -> Buckets:
        """Return a temporary array laid out like ``x``, in at least float32.

        It reuses the memory of an earlier result that the caller no longer references, which saves
        an allocation per step. So its values are arbitrary.
        """
        # Memory is free once the handle that was returned for it has been collected.
        free = next((memory for memory, handle_ref in self._scratch if handle_ref() is None), None)
        memory = self.zeros() if free is None else free
        handle = memory._like(list(memory))
        self._scratch[:] = [
            (buffer, handle_ref) for buffer, handle_ref in self._scratch if handle_ref() is not None
        ]
        self._scratch.append((memory, weakref.ref(handle)))
        return handle

    def position(self, anchor: Buckets | None = None) -> Buckets:
        """Return ``x`` in at least float32; a copy only for a half-precision model.

        Args:
            anchor: The float32 values that were last assigned to ``x``. What rounding removed from
                them is added back, so ``anchor - position(anchor)`` is exactly the local progress.
        """
        x = _flat.widen(self.x)
        if anchor is not None and x is not self.x:
            # x += anchor - round(anchor). A float32 model needs no correction: x is self.x.
            by_pieces(lambda x, a, own: x.add_(a - a.to(own.dtype)), x, anchor, self.x)
        return x

    def in_state_dtype(self, values: Buckets) -> Buckets:
        """Return buckets in the precision in which the strategy computes."""
        return _flat.widen(values) if self._declared else values

    @property
    def on_device(self) -> bool:
        """Whether the model is on a GPU."""
        return lives_on_device(self.trained[0])

    def changed(self) -> None:
        """Tell PyTorch that ``x`` has been written to, so that late backward passes raise."""
        torch.autograd.graph.increment_version(self.trained)

    @property
    def vector(self) -> Any:
        """``x`` as one NumPy vector (d,); a copy if ``x`` has padding or is on a GPU.

        Assigned values are copied. With :attr:`in_buckets`, bfloat16, several dtypes or meta
        tensors, this is ``x`` itself.
        """
        flat = self.x[0].flat
        if self.in_buckets or len(self.x) > 1 or flat.is_meta or flat.dtype == torch.bfloat16:
            return self.x
        return _flat.read(self.x[0]).cpu().numpy()

    @vector.setter
    def vector(self, x: Any) -> None:
        # Copy values into the model: buckets with or without its padding, or one array.
        sizes = [_flat.numel(bucket) for bucket in self.x]
        if not isinstance(x, Buckets):
            if is_device_array(x):
                values = x.read()
            else:
                values = torch.from_numpy(np.require(x, requirements=["C", "W"]))
            # Broadcast a scalar, or shape (d,) or (1, d), to d values; then cut one part for each
            # flat buffer.
            parts: Sequence[Any] = values.expand(1, sum(sizes))[0].split_with_sizes(sizes)
        elif [*map(len, x.flats)] == sizes:
            parts = x.flats
        else:  # they have the padding
            self.x = x
            return
        for bucket, part in zip(self.x, parts, strict=True):
            _flat.write(bucket, part)
        self.changed()

    def refresh(self) -> bool:
        """Rebuild ``x`` if parameters were added, frozen or unfrozen; return whether any were.

        Newly frozen parameters are first replaced by their mean over the ranks, which is
        collective.
        """
        if not self.parameters.outdated():
            return False
        staying = set(self.parameters.trainable())
        frozen = [parameter for parameter in self.trained if parameter not in staying]
        if frozen:  # they are not sent from here on, so ranks must agree on them now
            means = allreduce_survivors(self.comm, [parameter.data for parameter in frozen])
            for parameter, mean in zip(frozen, means, strict=True):
                parameter.copy_(mean)
        return self.lay_out(self.parameters.trainable())

    def lay_out(self, trained: list[torch.nn.Parameter]) -> bool:
        """Move these parameters into new flat buffers ``x``, unless it already holds exactly them.

        Return whether it did. The buckets, gradient hooks and scratch memory depend on the layout,
        so they are renewed too.
        """
        if same(trained, self.trained):
            return False
        self.pipeline.discard()
        self.parameters.lay_out(trained)
        self.watch_gradients()
        self._scratch.clear()
        self._cut(_spans.auto_bytes(self.x.nbytes))
        return True

    def keep_buckets(self, saved: Mapping[str, Any]) -> None:
        """Continue with the automatic bucket size of a saved state, as all ranks must."""
        if (nbytes := _spans.saved_auto_bytes(saved, self.x)) != self.auto_bytes:
            self.pipeline.discard()
            self._cut(nbytes)

    def _cut(self, auto_bytes: int) -> None:
        """Divide the model into buckets of a new automatic size [byte]."""
        self.auto_bytes = auto_bytes
        self.spans = _spans.split_evenly(self.x, auto_bytes)
        self._large_spans = self._find_large_spans()
        self.pipeline.lay_out()

    def _find_large_spans(self) -> list[_spans.BucketSpan]:
        """Return buckets that keep a GPU busy, if all ranks have one; else :attr:`spans`."""
        if self.on_device and self.comm._operations.all_have_devices():
            return _spans.split_evenly(self.x, max(self.auto_bytes, _spans.ON_GPUS))
        return self.spans

    def start[S: State](self, init: Callable[[Replica], S]) -> S:
        """Close the strategy's one-sided windows, call its ``init``, and return the new state.

        The windows that ``init`` opens are recorded in :attr:`windows`. Those of other optimizers
        are hidden meanwhile, so two can use the same names.
        """
        # Register this strategy's windows under their names again, in order to close them.
        self.show_windows()
        for window in self.windows.values():
            window.fence()
            window.free()
        self.windows.clear()
        comm = self.comm
        registry = self.comm._windows
        hidden = {name: window for name, window in registry.items() if window in _strategy_windows}
        existing_names = registry.keys() - hidden.keys()
        for name in hidden:
            del registry[name]
        earlier_starts = comm._operations.count("strategy")
        # The suffix tells these windows from those of the same name that earlier starts opened.
        comm._window_suffix = f" ({earlier_starts})" if earlier_starts else ""
        self.select_graph(self.k)
        try:
            return init(self)
        finally:
            comm._window_suffix = ""
            self.windows.update(
                {name: window for name, window in registry.items() if name not in existing_names}
            )
            _strategy_windows.update(self.windows.values())
            # Put the hidden windows back; where names clash, the new window stays visible.
            registry.update(hidden | registry)

    def show_windows(self) -> None:
        """Make the names in ``comm.windows`` refer to the windows of this strategy."""
        for name, window in self.windows.items():
            window._comm._windows[name] = window

    def watch_gradients(self) -> None:
        """Register the backward hooks of all the optimizer's parameters."""
        self.parameters.all = parameters_of(self.optimizer)
        self.passes.watch(self.parameters.all)
        self.expect_gradients(range(len(self.trained))[::-1])

    def expect_gradients(self, order: Sequence[int]) -> None:
        """Estimate when gradients are ready, from their order in a backward pass."""
        shares = _ready_at([self.trained[i] for i in reversed(order)], *self._about)
        self.passes.ready_at = [share for _, share in sorted(zip(order[::-1], shares, strict=True))]

    # -- the optimizer and its gradients ---------------------------------------------------------

    def compute(self, until: float = 1.0) -> None:
        """Advance the clock by the modeled time of the backward passes since the last step.

        Args:
            until: Fraction of the last pass up to which the clock advances.
        """
        with self.timing.computation():
            self.passes.settle(until)

    def descend(self) -> None:
        """Take the optimizer's step from ``x``."""
        self.compute()
        with self.timing.computation():
            self.optimizer.step()

    @property
    def groups(self) -> list[dict[str, Any]]:
        """The optimizer's parameter group of each trained parameter."""
        group_of = {p: group for group in self.optimizer.param_groups for p in group["params"]}
        return [group_of[parameter] for parameter in self.trained]

    def option(self, name: str, place: int | None = None) -> Any:
        """Return an option of the optimizer, such as "lr", or one element of a tuple option.

        ``place`` is the index into a tuple option, such as 0 for the first of Adam's "betas".

        Returns:
            A scalar if all parameters share the value, else buckets laid out like ``x``.
        """
        options = {
            parameter: float(group[name] if place is None else group[name][place])
            for group in self.optimizer.param_groups
            for parameter in group["params"]
        }
        values = [options[parameter] for parameter in self.trained]
        if len(set(values)) == 1:
            return values[0]
        filled = self.in_state_dtype(self.x.copy())
        for view, value in zip(filled.views, values, strict=True):
            view.fill_(value)
        return filled

    @property
    def gradient(self) -> Buckets:
        """A copy of the gradients, laid out like ``x``; zero for a parameter without one.

        Raises:
            ArgumentTypeError: A gradient is sparse.
        """
        # At least float32 if the strategy declares the kinds of its state; else the model's dtypes.
        g = self.zeros() if self._declared else self.x.map(torch.zeros_like)
        # For copy_gradient, place 0 is the flags of which gradients exist, so these count from 1.
        for place, flat in enumerate(g.views, 1):
            self.copy_gradient(place, flat)
        return g

    def replace_gradient(self, mean: Buckets) -> None:
        """Replace the gradients by means over ranks.

        Parameters without a gradient on any rank keep ``None``: see :meth:`average_gradients`.
        If a gradient has overflowed on any rank, which compression may hide, all become NaN.
        """
        flags = self.has_gradients()
        # A sum is not finite if any element is not, so one number per gradient shows an overflow.
        sums = [_total(p.grad) for p in self.trained if p.grad is not None]
        if sums:
            # A flag of 2 tells the other ranks of an overflow.
            flags = torch.where(torch.stack(sums).isfinite().all(), flags, 2 * flags)
        max_flags = self.comm.allreduce(flags, "max")
        if not max_flags.is_meta and max_flags.max() > 1:
            mean = mean * float("nan")
        self.set_gradients(_flat.round_like(mean, self.x).views, max_flags)

    def average_gradients(self, algorithm: str = "auto", comm: Communicator | None = None) -> None:
        """Replace each gradient by its mean over all ranks.

        A rank without a gradient counts as zero. Parameters without a gradient on any rank keep
        ``None``, as momentum and weight decay would move them even with a zero gradient.

        Args:
            algorithm: All-reduce algorithm; see :meth:`dectool.Communicator.allreduce`.
            comm: Communicator of the ranks to average over; default: all.

        Raises:
            ArgumentTypeError: A gradient is sparse.
        """
        self.pipeline.get_buckets(self, comm or self.comm, None, MeanOptions(algorithm)).average()

    @property
    def has_buckets(self) -> bool:
        """Whether gradients are sent in buckets during the backward pass."""
        return self.pipeline.buckets is not None

    def gradient_buckets(self, most: int | str | None, how: Mapping[str, Any]) -> GradientBuckets:
        """Return the gradient buckets, which track gradients from the first call on.

        Args:
            most: Largest size of a bucket [byte], "auto", or ``None`` for one message.
            how: ``algorithm``, ``compressor``, ``error_feedback``, ``overlap`` and ``reorder``, as
                :class:`AllReduce` takes them.
        """
        return self.pipeline.get_buckets(self, self.comm, most, MeanOptions(**how))

    def flat_gradient(self, index: int) -> torch.Tensor:
        """Return a flat view of a trained parameter's gradient; new zeros if it has none.

        Raises:
            ArgumentTypeError: The gradient is sparse.
        """
        gradient = self._dense_gradient(index)
        return gradient.detach().as_strided((gradient.numel(),), (1,))

    def _dense_gradient(self, index: int) -> torch.Tensor:
        """Return a trained parameter's gradient, with its strides; new zeros if it has none.

        Raises:
            ArgumentTypeError: The gradient is sparse.
        """
        parameter = self.trained[index]
        gradient = parameter.grad
        if gradient is None:
            return torch.zeros_like(parameter)
        if gradient.layout != torch.strided:
            raise ArgumentTypeError(
                f"{self.parameters.name(parameter)} has a sparse gradient, which cannot be "
                "averaged; create the layer with sparse=False, or use a strategy that averages "
                "models, such as optim.ATC()"
            )
        # A flat view must list the elements in the parameter's memory order. A gradient with
        # other strides or a lazy conjugation is replaced, so that writes to the view reach it.
        if gradient.stride() != parameter.stride() or gradient.is_conj():
            gradient = torch.empty_like(parameter).copy_(gradient)
            parameter.grad = gradient
        return gradient

    @property
    def message_layout(self) -> list[Spec]:
        """Layout of the gradient message: one flag per parameter, then the gradients."""
        first = self.trained[0]
        flags = Spec((len(self.trained),), dtype_name(first), origin(first))
        return [flags, *map(spec, self.trained)]

    def copy_gradient(self, place: int, flat: torch.Tensor) -> None:
        """Copy an entry of :attr:`message_layout`; a missing gradient is zero.

        Raises:
            ArgumentTypeError: The gradient is sparse.
        """
        flat.copy_(self.flat_gradient(place - 1) if place else self.has_gradients())

    def set_gradients(self, means: Any, there: torch.Tensor) -> None:
        """Set each trained parameter's ``grad`` to its mean, or to ``None`` if no rank has one.

        ``means`` holds one flat tensor per parameter. ``there`` holds one flag per parameter,
        reduced over the ranks, which is nonzero if any rank has that gradient.
        """
        is_present = [there.is_meta or parameter.grad is not None for parameter in self.trained]
        # Reading the flags waits for the GPU, and is needless if this rank has all gradients.
        if not all(is_present):
            is_present = (there != 0).tolist()
        for has_gradient, parameter, mean in zip(is_present, self.trained, means, strict=True):
            # Vectorized GPU kernels need aligned gradients, and a fresh copy is aligned.
            aligned = mean.clone() if mean.data_ptr() % _flat.ALIGN else mean
            parameter.grad = view_like(aligned, parameter) if has_gradient else None

    def has_gradients(self) -> torch.Tensor:
        """Return 1.0 for each trained parameter that has a gradient, else 0.0."""
        flags = [float(parameter.grad is not None) for parameter in self.trained]
        if all(flags):  # a copy from the host waits for a GPU
            return torch.ones(len(flags), device=self.trained[0].device)
        return torch.tensor(flags).to(self.trained[0].device)

    # -- averages --------------------------------------------------------------------------------

    def select_graph(self, step: int) -> None:
        """Set the communicator's topology to that of a step, if there is a schedule."""
        if self._schedule is not None:
            self.comm.topology = self._schedule._at_turn(step)

    def average(self, x: Buckets, topology: Topology | Schedule | None, turn: int) -> Buckets:
        """Return the average with the weights of a topology, or the exact mean without one.

        Args:
            x: What to average.
            topology: The topology, or a schedule.
            turn: Index of the graph, if ``topology`` is a schedule.
        """
        if topology is None:
            return self.comm.allreduce(x)  # type: ignore[no-any-return]
        graph = topology._at_turn(turn) if isinstance(topology, Schedule) else topology
        return self.comm.neighbor_allreduce(x, graph)  # type: ignore[no-any-return]

    def mix(self) -> None:
        r"""Replace ``x`` by its average with the neighbors: :math:`x = W x`."""
        comm = self.comm
        ops = self.comm._operations
        # There is one buffer per dtype. Send them together, unless the backend is faster with one
        # at a time; then try its in-place average before the general one.
        if len(self.x) > 1 and not ops.one_by_one:
            comm.neighbor_allreduce(self.x, out=self.x)
        else:
            for bucket in self.x:
                if ops.average_in_place(bucket.opened(0), bucket.layout, comm.topology):
                    comm._exchanges.add_neighbors(comm.topology, is_own=False)
                else:
                    comm.neighbor_allreduce(bucket, out=bucket)
        self.changed()

    @property
    def deferred(self) -> DeferredAverage | None:
        """Completes an average in the next forward pass, if :attr:`Strategy.defers`."""
        return self.pipeline.deferred

    @property
    def overlaps(self) -> bool:
        """Whether messages move while the program computes in real time: by NCCL, or a thread."""
        return self.by_nccl or self.comm._operations.has_thread

    @property
    def by_nccl(self) -> bool:
        """Whether the model is on a GPU, and NCCL connects all ranks."""
        return self.on_device and self.comm._operations.devices_overlap()

    @property
    def apart(self) -> Communicator:
        """A duplicate of :attr:`comm`, for messages that overlap with the computation.

        Ranks may start such messages at different points of their programs. The duplicate has its
        own sequence numbers, so they match whatever else the programs send. If messages cannot
        overlap (see :attr:`overlaps`), this is :attr:`comm` itself.
        """
        if not self.overlaps:
            return self.comm
        if self.comm not in self._apart:
            # A rank that has rejoined gets here in another step, after other calls. So the
            # duplicate is identified by a fixed key, and not by the order of creation.
            self._apart[self.comm] = self.comm._dup(EARLY, self.number)
        return self._apart[self.comm]

    @property
    def concurrent(self) -> bool:
        """Whether several buckets are faster in flight together than one after the other."""
        return self.comm._clock.virtual or self.overlaps

    def while_computing(self, start: Callable[[], Waitable]) -> Any:
        """Return the result of an operation that overlaps with the gradients' computation.

        In a simulation the program computes before time passes. So this starts the operation first,
        then lets the time of the backward passes go by, and then waits: the times are those of a
        message sent at the end of the previous step, and no message stays in flight after the last
        step or across a loaded checkpoint. If :class:`Overlap` has started it before the step,
        that request is in :attr:`started`, and ``start`` is unused.
        """
        started = self.started
        self.started = None
        request = start() if started is None else started
        self.compute()
        return request.wait()

    def mix_while_computing(self, start: Callable[[], Waitable]) -> None:
        """Replace ``x`` by its average with the neighbors, overlapped with computation if possible.

        ``start`` begins the non-blocking average, and only a simulation calls it; see
        :meth:`while_computing`. Real processes wait for :attr:`started`, or else block.
        """
        if self.started is not None or self.comm._clock.virtual:
            self.x = self.while_computing(start)
            return
        # The computation is over, so nothing is left to overlap, and a blocking average is faster.
        self.compute()
        # Other ranks may have started their average early, on the duplicate communicator.
        if self.overlaps:
            self.apart.neighbor_allreduce(self.x, self.comm.topology, out=self.x)
            self.changed()
        else:
            self.mix()

    def among(self, comm: Communicator, topology: Topology | Schedule | None) -> Self:
        """Return a replica of the same model that communicates over ``comm`` and ``topology``.

        It is a shallow copy, which shares the parameters and the optimizer. A strategy uses it to
        run another strategy among a subgroup, such as one rank of each node.
        """
        other = copy.copy(self)
        other.comm = comm
        other._schedule = topology if isinstance(topology, Schedule) else None
        if not isinstance(topology, Schedule | None):
            comm.topology = topology
        other.select_graph(self.k)
        return other


def _total(x: torch.Tensor) -> torch.Tensor:
    return x.sum(dtype=torch.promote_types(x.dtype, torch.float32))


def schedule_of(comm: Communicator) -> Schedule | None:
    """Return the schedule given to ``run``, or ``None``."""
    try:
        return comm.schedule
    except ArgumentError:
        return None
