"""Overlap of communication with the gradient computation, in eager and in compiled models.

Invariant: what is sent early is what the step would have sent. Sending during a pass begins only
after one step has shown that the program leaves the parameters alone until the step; a later change
raises an error.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import Any, final

import torch

from dectool._training import _torch_compat
from dectool._utils._torch_compat import version
from dectool.communicator._request import Waitable
from dectool.optim._params._checksums import ChangeGuard, sum_of_bits
from dectool.optim._params._hooks import ModuleHook, bind_weakly
from dectool.optim._pipeline._exchange import Exchange
from dectool.optim._replica import Replica
from dectool.optim._strategy import Strategy
from dectool.topology import Topology


def _if_training(begin: Callable[[], None], model: torch.nn.Module, inputs: object) -> None:
    if model.training and torch.is_grad_enabled():
        begin()


@final
class Overlap:
    """Starts a strategy's messages in the first forward pass after a step.

    Without the model, or if it is compiled, they start when the first gradient is ready. Some
    programs modify the parameters between that point and the step, for example by manual weight
    decay or ``Embedding(max_norm=...)``. If the first step has such an operation, even one that
    changes no value yet, messages are sent during the step instead.

    On a GPU they start with the first gradient, unless ``DistributedDataParallel`` reports the
    forward pass: the model may run on one rank only, and an unmatched NCCL transfer hangs.
    NCCL needs one order on all ranks, so all of them send during the step inside ``join()``,
    with a graph that has new edges, which block while they connect, and in place of a first
    gradient if the backward pass has other NCCL calls.

    Args:
        r: The replica.
        model: The model, if known.
        strategy: The strategy.
        send: Calls its ``send_early``.

    Attributes:
        paused: Whether the parameters temporarily hold other values.
    """

    paused = False

    def __init__(
        self,
        r: Replica,
        model: torch.nn.Module | None,
        strategy: Strategy,
        send: Callable[[], Waitable | None],
    ) -> None:
        """Set up sending a strategy's messages early, while the gradients are computed."""
        self._r = r
        self._send = send
        # The model's checksums when it was sent, and the parameters' version counters before the
        # first step. They and the guard detect edits between sending and the step.
        self._sent_checksums: list[Any] = []
        self._versions: list[int] = []
        self._guard = ChangeGuard()
        # The edges (source, destination) that NCCL has connected, and the graphs they came from.
        self._connected: set[tuple[int, int]] = set()
        self._used_graphs: weakref.WeakSet[Topology] = weakref.WeakSet()
        # The topology and the request of the messages that were started for the next step.
        self._graph: Topology | None = None
        self._request: Waitable | None = None
        self._may_send_early: bool | None = False  # None until a step has been observed
        # Only a strategy that overrides send_early has anything to send before its step.
        self._has_early_messages = type(strategy).send_early is not Strategy.send_early
        if not self._has_early_messages or not r.overlaps:
            return
        self._may_send_early = None
        if r.by_nccl:
            # Track a backward pass's NCCL calls, which all ranks must issue in the same order.
            r.passes.watch_launches()
        # On a GPU, a forward pass of one rank alone would start an NCCL transfer that hangs.
        if model is not None and not r.on_device:
            hook = functools.partial(_if_training, bind_weakly(self.begin))
            model.register_forward_pre_hook(ModuleHook(hook, optional=True))

    def begin(self) -> None:
        """Send the model for the next step while its gradients are computed, if that is safe.

        Forward and gradient hooks call it, and only the first call after a step acts. Before the
        first step it sends nothing, and only records checksums and version counters, from which
        :meth:`take_request` learns whether the program edits the parameters before a step.
        """
        # `_graph` is set from the first call until the step.
        if self._graph is not None or self._may_send_early is False or self.paused:
            return
        r = self._r
        with torch.no_grad():
            r.select_graph(r.k)
            self._graph = r.comm.topology
            self._sent_checksums = [sum_of_bits(flat) for flat in r.x.flats]
            if self._may_send_early is None:
                self._versions = [*map(version, r.trained)]
            # `launches` keeps the NCCL calls of a backward pass in the same order on all ranks.
            launches = r.passes.launches
            waits = launches is not None and not launches.may_launch()
            # None (undecided) sends nothing; neither does a GPU if the order of NCCL calls is at
            # risk.
            if self._may_send_early and not (r.on_device and self._may_reorder_nccl(waits=waits)):
                self._request = self._send() if launches is None else launches.launch(self._send)
                if self._request is None:  # the strategy has nothing to send early on this rank
                    self._may_send_early = False

    def _may_reorder_nccl(self, *, waits: bool) -> bool:
        """Return whether sending now could give the ranks different orders of NCCL calls."""
        return waits or self._r.passes.joining or bool(self._find_new_edges())

    def before_gradient_average(self) -> None:
        """Start the messages in a simulation, before the time of the backward pass elapses."""
        if self._has_early_messages and self._r.comm._clock.virtual and self._request is None:
            self._request = self._send()
            # With these, the step drops the request if the parameters have changed meanwhile.
            self._sent_checksums = self._checksums(self._request)

    def _checksums(self, request: Waitable | None) -> list[Any]:
        return [] if request is None else [sum_of_bits(flat) for flat in self._r.x.flats]

    def take_request(self) -> Waitable | None:
        """Return the pending request, or ``None`` if the messages are sent during the step.

        The step calls it once. The first step that follows :meth:`begin` also decides whether later
        ones may send early: only if the parameters have not been touched in between.

        Raises:
            UnsupportedOperation: The parameters have changed since.
        """
        r = self._r
        graph = self._graph
        request = self._request
        self.forget()
        if self._may_send_early is False:
            # Only a simulation has a request here. It is dropped if the parameters have changed.
            return request if self._sent_checksums == self._checksums(request) else None
        # This step connects the edges of its graph, so later ones may use them early.
        if r.on_device:
            self._connected |= self._find_new_edges()
            self._used_graphs.add(r.comm.topology)
        # None means undecided. Early sending is allowed from now on if neither the version counters
        # nor the values have changed since begin().
        if self._may_send_early is None:
            if graph is not None:  # else this step had no forward pass, or a load after it
                untouched = self._versions == [*map(version, r.trained)]
                self._may_send_early = untouched and self._sent_checksums == [
                    *map(sum_of_bits, r.x.flats)
                ]
        elif request is not None:
            # The program has changed the topology since, so the step sends again.
            if graph is not r.comm.topology:
                return None
            began = "the first gradient, which" if r.on_device else "a forward pass that"
            message = (
                f"the parameters were changed before step {r.k}, after {began} had sent them to "
                "other ranks; change them right after a step, before the next forward pass"
            )
            self._guard.check(self._sent_checksums, r.x.flats, lambda _: message)
        return request

    def wait_for_transfers(self) -> None:
        """On a GPU, order later work after the pending transfers, which read the parameters."""
        pending = self._request if self._r.on_device else None
        # Wait for the bare requests, since Exchange.wait would also write the results.
        if isinstance(pending, Exchange):
            for _, request in pending.in_flight:
                request.wait()
        elif pending is not None:
            pending.wait()

    def _find_new_edges(self) -> set[tuple[int, int]]:
        """Return the edges of the present graph, between any ranks, that no step has used."""
        W = self._r.comm.topology
        if W in self._used_graphs:
            return set()
        return {(j, i) for i in range(W.size) for j in W.in_neighbors(i)} - self._connected

    def forget(self) -> None:
        """Discard the pending request, as all ranks do when they load weights."""
        self._graph = None
        self._request = None


@final
class GraphSplits:
    """Stands in for DDP's module while a result of ``torch.compile`` runs.

    A compiled backward pass delivers all gradients at its end, unless Dynamo cuts the graph at the
    buckets. It does so only for a model that runs inside an active DDP module.

    Args:
        r: The replica, whose gradients are sent in buckets.
        model: The compiled model; its own hooks run outside of the compiled code.

    Attributes:
        bucket_bytes_cap: Size of the parameters at which Dynamo cuts [byte].
    """

    def __init__(self, r: Replica, model: torch.nn.Module) -> None:
        """Pose as the active DDP module in each forward pass, so that Dynamo cuts the graph."""
        self.bucket_bytes_cap = r.auto_bytes
        # A stack of the DDP modules that were active before, which the end of a pass restores.
        self._outer: list[object] = []
        model.register_forward_pre_hook(ModuleHook(bind_weakly(self._enter), optional=True))
        leave = ModuleHook(bind_weakly(self._leave), optional=True)
        model.register_forward_hook(leave, always_call=True)

    def _enter(self, *arguments: object) -> None:
        self._outer.append(_torch_compat.set_active_ddp(self))

    def _leave(self, *arguments: object) -> None:
        if self._outer:
            _torch_compat.set_active_ddp(self._outer.pop())
