"""A ``torch.distributed`` backend on a communicator, whose collectives are timed and counted.

Every operation starts in the background, and writes its outputs only when it is waited for. One
that uses the outputs of a collective waits for that first, as it would on a CUDA stream.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, cast, final

import torch
import torch.distributed as dist
from torch import Tensor

from dectool._training._tensors import find_tensors
from dectool._training._torch_compat import (
    at_end_of_backward,
    in_backward_node,
    in_ddp_optimizer_hook,
)
from dectool._utils._types import T
from dectool.communicator import Communicator, Request, _stop
from dectool.errors import ArgumentError, PeerLostError
from dectool.integrations.script import _state
from dectool.integrations.script._user_lines import calling_line
from dectool.integrations.script.clock import _clock
from dectool.integrations.script.distributed import _dry_calls
from dectool.integrations.script.distributed._messages import AnySource, open_mailboxes
from dectool.integrations.script.distributed._reductions import (
    BITWISE,
    parse_reduction,
    reduce_givers,
)
from dectool.integrations.script.distributed._threads import is_helper
from dectool.integrations.script.distributed._work import (
    AsyncOperation,
    ScriptWork,
    check_all_ranks_stay,
    count_time,
    finish_collectives,
    in_flight,
    run_in_helper,
)

NAME = "dectool"

_Tensors = Sequence[Tensor]
_Lists = Sequence[_Tensors]


def _operation(
    method: Callable[..., AsyncOperation], *, collective: bool = True
) -> Callable[..., ScriptWork]:
    """Turn a method that starts an operation into a ``ProcessGroup`` method that returns a work.

    The wrapper counts and times the call by its line in the script, and decides when it is waited
    for. The operation always starts in the background, since one rank may pass ``async_op`` and
    another not. ``collective`` is false for point-to-point messages, which only the caller waits
    for.
    """

    @functools.wraps(method)
    def call(group: ScriptProcessGroup, *args: object, **named: object) -> ScriptWork:
        rank = _state.current()
        name = method.__name__
        # Threads other than the training thread use a separate, untimed communicator.
        if is_helper():
            return run_in_helper(name, lambda: method(group, *args, **named), group, collective)
        # This raises if the run has been asked to stop.
        _stop.check()
        tensors = find_tensors(args)
        # PyTorch passes the options last, or by keyword; without them, the caller waits itself.
        is_blocking = collective and not getattr(
            named.get("opts", args[-1:] and args[-1]), "asyncOp", 1
        )
        overlaps_backward = collective and not is_blocking and in_backward_node()
        # As on a CUDA stream, earlier collectives that write these tensors complete first.
        finish_collectives(lambda work: work.writes(tensors))
        # An asynchronous all-reduce within a backward pass is taken for a gradient bucket of DDP.
        if overlaps_backward and name == "allreduce":
            name = _state.GRADIENTS
            check_all_ranks_stay(group.comm)
            # This hook is told the bytes of each bucket before it is sent.
            if rank.sent_in_pass is not None:
                rank.sent_in_pass(sum(x.numel() * x.element_size() for x in tensors))
        elif _clock.active is not None:
            # In a simulation, the time of earlier backward passes must elapse before this call.
            _clock.active.settle()
        # A site is the operation's name and the script's line that calls it.
        rank.count_call(site := (name, calling_line()), group.comm, args)
        check_givers = _dry_calls.check_call(group.comm, *site)
        with count_time(site), torch.no_grad():
            started = method(group, *args, **named)

        def finish(results: list[Any]) -> _Tensors:
            if started.outputs:  # in a gather, only the root has any
                check_givers(group.comm.members)
            return started.finish(results)

        work = ScriptWork(started._replace(finish=finish), site, group)
        if collective:
            in_flight.append(work)
        # Within a backward pass, wait for this call alone if its result is needed at once. Any
        # other blocking call also completes the group's earlier collectives.
        if (is_blocking and in_backward_node()) or (overlaps_backward and in_ddp_optimizer_hook()):
            work.wait()  # other gradients stay in flight
        elif is_blocking:
            finish_collectives(lambda other: other.group is group)
        elif overlaps_backward:  # before DDP's own callback, which waits for the futures
            at_end_of_backward(work.wait)
        return work

    return call


_message = functools.partial(_operation, collective=False)


@final
class ScriptProcessGroup(dist.ProcessGroup):
    """A process group of some ranks of the script's communicator.

    In a run that survives faults, each method has a rule for the values of a lost rank.
    ``_dry_calls.check_call`` decides whether the caller may get such a result.

    Args:
        about: PyTorch's description of the group.
        opts: Ignored.
    """

    def __init__(self, about: Any, opts: object = None) -> None:
        """Create a group for ``torch.distributed``, which passes its description as ``about``."""
        super().__init__(about.group_rank, about.group_size)
        self._name = str(about.group_id)
        self._store = about.store
        # Two communicators with their pending receives: the main thread's, and that of all others.
        self._mailboxes = open_mailboxes(about)
        # The collectives that were already in flight when PyTorch's coalescing manager began.
        self._coalesced_from: list[ScriptWork] = []

    @property
    def comm(self) -> Communicator:
        """The group's communicator for the calling thread."""
        return self._mailboxes[is_helper()].comm

    @property
    def group_name(self) -> Any:
        """Name under which PyTorch's functional collectives find the group."""
        return self._name

    @property
    def _device_types(self) -> list[torch.device]:
        """The devices that it takes tensors of, which ``set_state_dict`` asks for."""
        return [torch.device("cpu")]

    def getBackendName(self) -> str:
        """Return the name of the backend."""
        return NAME

    def get_group_store(self) -> Any:
        """Return the group's key-value store."""
        return self._store

    def _get_backend(self, device: torch.device) -> Any:
        """Describe the backend; from PyTorch 2.14 on, ``batch_isend_irecv`` asks every group."""
        return SimpleNamespace(supports_coalescing=False, supports_splitting=False)

    def _start(self, work: Callable[..., T], *inputs: Tensor) -> Request[T]:
        """Start ``work(members, ranks, givers, *inputs)``; see :func:`start_among_survivors`."""
        return _dry_calls.start_among_survivors(self.comm, work, inputs)

    def run_among_survivors(
        self, name: str, work: _dry_calls.Work[T], *, has_result: bool = True
    ) -> T:
        """Run a blocking collective on the ranks that are alive; count and time it under ``name``.

        Returns ``work(members, ranks, givers)``: ``members`` is the communicator of the survivors,
        ``ranks`` their ranks in this group, and ``givers`` those whose inputs count. Without
        ``has_result``, this rank only sends.
        """
        # The collectives of a group complete in the order in which they were started.
        finish_collectives(lambda other: other.group is self)
        # In a simulation, the time of earlier backward passes must elapse before this call.
        if _clock.active is not None:
            _clock.active.settle()
        _state.current().count_call(site := (name, calling_line()), self.comm)
        check_givers = _dry_calls.check_call(self.comm, *site)
        with count_time(site):
            run = _dry_calls.with_givers(self.comm, lambda *group: (work(*group), group[2]))
            result, givers = self.comm._among_survivors(name, run)
        if has_result:
            check_givers(givers)
        return cast(T, result)

    def _start_reduction(self, x: Tensor, op: str, *, scatter: bool) -> Request[Tensor]:
        """Start an all-reduce of ``x``, or with ``scatter`` a reduce-scatter of its rows.

        A communicator has no bitwise operators, so for those the result is the stack of all ranks'
        tensors, which the caller reduces. ``survives`` says that the run continues when ranks are
        lost.
        """
        comm = self.comm
        is_bitwise = op in BITWISE
        # A plain all-reduce handles lost ranks itself, but cannot leave out a rejoining rank.
        if not (scatter or is_bitwise or _dry_calls.can_rejoin(comm)):
            return comm.iallreduce(x, op)
        if not comm._operations.survives:
            if not scatter:
                return comm.iallgather(x)
            return comm.ialltoall(x) if is_bitwise else comm.ireduce_scatter(x, op)
        return self._start(functools.partial(reduce_givers, op=op, scatter=scatter), x)

    def _reduce(
        self, outputs: _Tensors, inputs: _Tensors, opts: object, *, scatter: bool = False
    ) -> AsyncOperation:
        """Start to reduce each input with the operator in ``opts``, as PyTorch defines it.

        With ``scatter``, each input consists of one part for each rank. ``outputs`` is empty on a
        rank that takes part but gets no result, as in ``reduce``.
        """
        # `factor` is the scale of a premultiplied sum, and otherwise None.
        op, factor = parse_reduction(opts)
        comm = self.comm
        requests = []
        # For each input, the function that turns its request's result into the output's value.
        finishes = list[Callable[[Any], Tensor]]()

        def divide(total: Tensor) -> Tensor:
            # After the operation, `comm.members` lists the ranks that have contributed.
            return torch.div(total, len(comm.members), rounding_mode="trunc")

        for tensor in inputs:
            x = tensor.detach().to_dense() if tensor.is_sparse else tensor.detach()
            x = x if factor is None else x * factor
            x = x.reshape(comm.size, -1) if scatter else x
            # The request returns the stacked tensors of all ranks, which are then combined here.
            if op in BITWISE:
                requests.append(self._start_reduction(x, op, scatter=scatter))
                finishes.append(functools.partial(functools.reduce, BITWISE[op]))
                continue
            # As in NCCL, the mean of integers is truncated.
            truncates = op == "mean" and not (x.is_floating_point() or x.is_complex())
            reduction = "sum" if truncates else op
            if x.dtype == torch.bool:  # PyTorch defines their sum as OR, and their product as AND
                reduction = {"sum": "max", "prod": "min"}.get(reduction, reduction)
                truncates = False
            requests.append(self._start_reduction(x, reduction, scatter=scatter))
            finishes.append(divide if truncates else lambda y: y)
        return AsyncOperation(
            outputs,
            requests,
            lambda results: [f(y) for f, y in zip(finishes, results, strict=True)][: len(outputs)],
        )

    @_operation
    def allreduce(self, tensors: Tensor | _Tensors, opts: object = None) -> AsyncOperation:
        """Reduce each tensor over all ranks."""
        tensors = find_tensors(tensors)
        return self._reduce(tensors, tensors, opts)

    @_operation
    def allreduce_coalesced(self, tensors: _Tensors, opts: object = None) -> AsyncOperation:
        """Reduce several tensors in one message."""
        # Tensors of different dtypes cannot share a buffer, and are reduced one by one.
        if len({x.dtype for x in tensors}) != 1:
            return self._reduce(tensors, tensors, opts)
        flat = torch.cat([x.flatten() for x in tensors])
        sizes = [x.numel() for x in tensors]
        # `finish` computes the reduced buffer from the requests' results; it is then split again.
        _, requests, finish = self._reduce([flat], [flat], opts)
        return AsyncOperation(
            tensors, requests, lambda results: torch.split(finish(results)[0], sizes)
        )

    @_operation
    def reduce(self, tensors: _Tensors, opts: dist.ReduceOptions) -> AsyncOperation:
        """Reduce each tensor to the root."""
        return self._reduce(tensors if self.comm.rank == opts.rootRank else [], tensors, opts)

    @_operation
    def broadcast(self, tensors: Tensor | _Tensors, opts: Any) -> AsyncOperation:
        """Copy the root's tensors, or those of the lowest survivor if the root is lost.

        ``opts`` may also be the root's rank. If ranks can restart or join, values of up to 1 MiB
        are recorded: such a rank replays the script alone, and reads them in place of the
        collective.
        """
        comm = self.comm
        tensors = find_tensors(tensors)
        root = getattr(opts, "rootRank", opts)
        if not comm._operations.survives:
            return AsyncOperation(tensors, [comm.ibroadcast(x.detach(), root) for x in tensors])
        record = _dry_calls.open_record(comm, self._name, root)
        # The record is read only by a rank that catches up with the others.
        if (recorded := record.read_like(tensors)) is not None:
            return AsyncOperation(tensors, [], lambda _: recorded)
        if comm.rank == root:  # a rank that joins late may come here before the others are done
            record.write(tensors)

        # It runs on `members`, the communicator of the survivors, whose ranks in the group are
        # `ranks`. `givers` are those with valid values; the lowest replaces a root that is not one.
        def work(
            members: Communicator, ranks: Sequence[int], givers: Sequence[int], *values: Tensor
        ) -> _Tensors:
            source = ranks.index(_dry_calls.find_sender(root, givers))
            return [members.broadcast(x, source) for x in values]

        # Record what was really sent, which may have come from a rank that replaced the root.
        def finish(results: _Lists) -> _Tensors:
            record.write(results[0])
            return results[0]

        return AsyncOperation(tensors, [self._start(work, *tensors)], finish)

    def _gather(self, x: Tensor) -> Request[Tensor]:
        """Start an all-gather, in which the first survivor's row stands in for a lost rank's."""
        comm = self.comm
        # `survives` says that the run continues when ranks are lost.
        if not comm._operations.survives:
            # FSDP1 frees its input by resizing it, which NumPy's view would make impossible.
            return comm.iallgather(x.clone() if x.is_cpu else x)

        # `members` is the communicator of the survivors, `ranks` their ranks in the group, and
        # `givers` those whose inputs count, which excludes ranks that have just rejoined.
        def gather(
            members: Communicator, ranks: Sequence[int], givers: Sequence[int], x: Tensor
        ) -> Any:
            if len(givers) == comm.size:  # an index would make the host wait for the GPU
                return members.allgather(x)
            # The result needs a row for every rank of the group. For one that is lost, or whose
            # input does not count, the first contributing rank's row is repeated.
            rows = [ranks.index(_dry_calls.find_sender(k, givers)) for k in range(comm.size)]
            return members.allgather(x)[rows]

        return self._start(gather, x)

    @_operation
    def allgather(
        self, outputs: _Lists | _Tensors, inputs: object, opts: object = None
    ) -> AsyncOperation:
        """Gather a tensor into a list; as with NCCL, the sizes may differ."""
        outputs = find_tensors(outputs)
        x = find_tensors(inputs)[0]
        self._check_list("all_gather", outputs)
        if len({y.numel() for y in outputs}) > 1:
            return self._exchange(outputs, dict.fromkeys(range(self.comm.size), x))
        # The one request returns a row for each rank, and these rows are the outputs' values.
        return AsyncOperation(outputs, [self._gather(x.detach().flatten())], lambda ys: ys[0])

    @_operation
    def allgather_coalesced(
        self, outputs: _Lists, inputs: _Tensors, opts: object = None
    ) -> AsyncOperation:
        """Gather several tensors into a list for each rank."""
        requests = [self._gather(x.detach()) for x in inputs]
        ranks = range(self.comm.size)
        # Each result has a row for each rank, whereas the outputs are ordered by rank, then input.
        return AsyncOperation(
            find_tensors(outputs), requests, lambda ys: [y[k] for k in ranks for y in ys]
        )

    @_operation
    def all_gather_single(self, output: Tensor, x: Tensor, opts: object = None) -> AsyncOperation:
        """Gather a tensor into a larger one."""
        return AsyncOperation([output], [self._gather(x.detach())])

    @_operation
    def all_gather_single_coalesced(
        self, outputs: _Tensors, inputs: _Tensors, opts: object = None
    ) -> AsyncOperation:
        """Gather several tensors, each into a larger one."""
        return AsyncOperation(outputs, [self._gather(x.detach()) for x in inputs])

    @_operation
    def reduce_scatter(
        self, outputs: _Tensors, inputs: _Lists, opts: object = None
    ) -> AsyncOperation:
        """Reduce the k-th tensor of a list to rank k; as with NCCL, the sizes may differ."""
        self._check_list("reduce_scatter", inputs[0])
        # The parts are padded to equal rows, and this rank's result is cut back to its own size.
        rows = torch.nn.utils.rnn.pad_sequence([x.flatten() for x in inputs[0]], batch_first=True)
        _, requests, finish = self._reduce(outputs, [rows], opts, scatter=True)
        return AsyncOperation(outputs, requests, lambda ys: [finish(ys)[0][: outputs[0].numel()]])

    @_operation
    def reduce_scatter_single(
        self, output: Tensor, x: Tensor, opts: object = None
    ) -> AsyncOperation:
        """Reduce the k-th part of a tensor to rank k."""
        return self._reduce([output], [x], opts, scatter=True)

    @_operation
    def reduce_scatter_single_coalesced(
        self, outputs: _Tensors, inputs: _Tensors, opts: object = None
    ) -> AsyncOperation:
        """Reduce the k-th part of several tensors to rank k."""
        return self._reduce(outputs, inputs, opts, scatter=True)

    def _check_list(self, operation: str, tensors: Sequence[Tensor]) -> None:
        if len(tensors) != self.comm.size:
            raise ArgumentError(
                f"{operation} got a list of {len(tensors)} tensors; pass one for each of the "
                f"group's {self.comm.size} ranks"
            )

    def _exchange(
        self,
        outputs: Sequence[Tensor],
        sends: dict[int, Tensor],
        sources: Sequence[int] | None = None,
        *,
        substitute: bool = False,
        is_required: bool = False,
    ) -> AsyncOperation:
        """Send tensors of any sizes to some ranks, and receive those of others.

        This implements gather, scatter, all-to-all and all-gather of unequal sizes.

        Args:
            outputs: A tensor for each source.
            sends: The tensors by destination.
            sources: Default: all ranks.
            substitute: Whether a lost source gives the first survivor's tensor, instead of zeros.
            is_required: Whether a lost source raises a ``PeerLostError`` instead.
        """
        me = self.comm.rank
        senders = range(self.comm.size) if sources is None else sources
        remote_sends = {dest: x.detach() for dest, x in sends.items() if dest != me}
        from_self = {me: sends[me].clone()} if me in senders else {}

        def work(
            members: Communicator, ranks: Sequence[int], givers: Sequence[int], *values: Tensor
        ) -> Any:
            """Exchange among the survivors; return the tensors that count, by rank in the group."""
            # `members` numbers the survivors from 0, so ranks of the group are translated.
            group_ranks = {rank: k for k, rank in enumerate(ranks) if rank != me}
            live_sends = {
                group_ranks[k]: x
                for k, x in zip(remote_sends, values, strict=True)
                if k in group_ranks
            }
            received = members.exchange(
                live_sends, [group_ranks[k] for k in senders if k in group_ranks]
            )
            parts = from_self | {ranks[k]: x for k, x in received.items()}
            return {rank: x for rank, x in parts.items() if rank in givers}

        def finish(received: dict[int, Tensor]) -> list[Tensor]:
            """Return a tensor for each source, with a replacement for those that are lost."""
            if is_required and not received:
                raise PeerLostError(
                    f"scatter has no data, since its root, rank {senders[0]}, is lost; let each "
                    "rank load its own part"
                )
            return [
                received[k]
                if k in received
                else received[min(received)]
                if substitute
                else torch.zeros_like(output)
                for k, output in zip(senders, outputs, strict=True)
            ]

        # Where ranks may be lost, the exchange is repeated among the survivors until it succeeds.
        if self.comm._operations.survives:
            request = self._start(work, *remote_sends.values())
            return AsyncOperation(outputs, [request], lambda results: finish(results[0]))
        # A duplicate communicator keeps these messages apart from the script's send and recv.
        direct = self._mailboxes[is_helper()].direct
        request = direct.iexchange(remote_sends, [source for source in senders if source != me])
        return AsyncOperation(outputs, [request], lambda results: finish(from_self | results[0]))

    @_operation
    def gather(self, outputs: _Lists, inputs: _Tensors, opts: dist.GatherOptions) -> AsyncOperation:
        """Gather a tensor into a list of the root."""
        into = outputs[0] if self.comm.rank == opts.rootRank else []
        return self._exchange(into, {opts.rootRank: inputs[0]}, range(len(into)), substitute=True)

    @_operation
    def gather_single(self, output: Tensor, x: Tensor, opts: dist.GatherOptions) -> AsyncOperation:
        """Gather a tensor into a larger one of the root."""
        # The other ranks only send: they have no outputs and no sources.
        if self.comm.rank != opts.rootRank:
            return self._exchange([], {opts.rootRank: x}, [])
        if output.numel() != self.comm.size * x.numel():
            raise ArgumentError(
                f"gather_single got a gather_tensor of {output.numel()} elements; pass one of "
                f"{self.comm.size} x {x.numel()}, for each of the group's ranks"
            )
        # `x` only serves as the pattern of each rank's part; the outputs of this inner operation
        # are discarded, so nothing is written to it.
        _, requests, finish = self._exchange(
            [x] * self.comm.size, {opts.rootRank: x}, substitute=True
        )
        # `finish` returns each rank's part, with the first survivor's in place of a lost rank's.
        return AsyncOperation(
            [output], requests, lambda ys: [torch.cat([*map(torch.ravel, finish(ys))])]
        )

    @_operation
    def scatter(
        self, outputs: _Tensors, inputs: _Lists, opts: dist.ScatterOptions
    ) -> AsyncOperation:
        """Send the k-th tensor of the root's list to rank k; a lost root gives zeros.

        The parts are recorded for a restarted rank, which replays the script alone and reads its
        part from the record in place of the collective.
        """
        comm = self.comm
        record = _dry_calls.open_record(self.comm, self._name, opts.rootRank)
        sends = dict(enumerate(inputs[0])) if comm.rank == opts.rootRank else {}
        if (recorded := record.read_like(outputs, comm.rank)) is not None:
            return AsyncOperation(outputs, [], lambda _: recorded)
        for dest, x in sends.items():
            record.write([x], dest)
        is_real = not _dry_calls.is_alone(comm)  # the result of a dry step is discarded
        return self._exchange(outputs, sends, [opts.rootRank], is_required=is_real)

    @_operation
    def alltoall(self, outputs: _Tensors, inputs: _Tensors, opts: object = None) -> AsyncOperation:
        """Send the k-th tensor to rank k."""
        self._check_list("all_to_all", inputs)
        return self._exchange(outputs, dict(enumerate(inputs)))

    @_operation
    def all_to_all_single(
        self,
        output: Tensor,
        x: Tensor,
        output_sizes: list[int],
        sizes: list[int],
        opts: object = None,
    ) -> AsyncOperation:
        """Send the k-th part of a tensor to rank k.

        ``sizes`` and ``output_sizes`` are the lengths of the parts along the first dimension; empty
        lists mean equal parts.
        """
        parts = torch.split(x, sizes or [len(x) // self.comm.size] * self.comm.size)
        size = self.comm.size
        into = torch.split(output, output_sizes or [len(output) // size] * size)
        _, requests, finish = self._exchange(into, dict(enumerate(parts)))
        # `finish` returns the part from each rank, and these are joined into the one output.
        return AsyncOperation(
            [output], requests, lambda results: [torch.cat([*map(torch.ravel, finish(results))])]
        )

    @_operation
    def barrier(self, opts: object = None) -> AsyncOperation:
        """Wait for all ranks."""
        return AsyncOperation([], [self.comm.ibarrier()], lambda results: [])

    def monitored_barrier(
        self, timeout: timedelta | None = None, wait_all_ranks: bool = False
    ) -> None:
        """Wait for all ranks; one that never comes is named by the deadlock report."""
        self.barrier().wait()

    @_message
    def send(self, tensors: _Tensors, dest: int, tag: int = 0) -> AsyncOperation:
        """Send a tensor, without waiting for the receiver."""
        return AsyncOperation(
            [], [self.comm.isend(tensors[0].detach(), dest, tag)], lambda results: []
        )

    @_message
    def recv(self, tensors: _Tensors, source: int, tag: int = 0) -> AsyncOperation:
        """Start to receive a tensor, so that two ranks can both receive before they send."""
        return AsyncOperation(tensors, [self._mailboxes[is_helper()].claim(source, tag)])

    @_message
    def recv_anysource(self, tensors: _Tensors, tag: int = 0) -> AsyncOperation:
        """Start to receive a tensor from the rank whose message arrives first."""
        return AsyncOperation(tensors, [AnySource(self._mailboxes[is_helper()], tag)])

    def _start_coalescing(self, device: torch.device) -> None:
        self._coalesced_from = list(in_flight)

    def _end_coalescing(self, device: torch.device) -> ScriptWork:
        """Return one work that waits for all collectives started since ``_start_coalescing``.

        PyTorch's coalescing manager calls both. Nothing is merged: each collective has already been
        started separately.
        """
        started = [] if is_helper() else in_flight  # a helper's collectives are complete
        works = [work for work in started if work not in self._coalesced_from]
        self._coalesced_from = []
        return ScriptWork(AsyncOperation([], works, lambda results: []), None, self)

    # PyTorch's other names for these, some of which only older versions use.
    gather_into_tensor = gather_single
    alltoall_base = all_to_all_single
    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
