"""An algorithm in a greenlet alongside a training loop.

An algorithm calls ``grad(x)``; a training loop calls ``step()`` when it has a gradient. So ``grad``
moves the model to x and returns control to the loop, and ``step()`` passes the gradient back. A
checkpoint holds the last state and the gradients answered since, with which the algorithm gets to
the same point again.
"""

from __future__ import annotations

import contextlib
import contextvars
import copy
import weakref
from collections.abc import Callable
from typing import Any, cast, final

import greenlet
import torch

from dectool._device_arrays._placement import current_device, map_arrays, to_host
from dectool._kernels._buffer_pool import clear_caches
from dectool._utils._greenlets import create_greenlet
from dectool._utils._origin import is_builtin
from dectool._utils._torch_compat import version
from dectool._utils._warnings import Advice
from dectool.algorithms import Algorithm, State
from dectool.algorithms._algorithm import Gradient
from dectool.algorithms._states import describe_widening
from dectool.communicator import Communicator
from dectool.communicator.arrays._buckets import Buckets
from dectool.errors import ArgumentTypeError, DectoolError, UnsupportedOperation
from dectool.optim._params import _flat
from dectool.optim._params._parameters import same
from dectool.optim._replica import Replica
from dectool.optim.strategies._recipe import Recipe, run_at_rest
from dectool.optim.strategies._replay_state import ReplayState
from dectool.optim.strategies._vectors import (
    _as_in_model,
    _list_dtypes,
    _point,
    has_moved,
    list_in_order,
    split_point,
    warn_once,
)

_FOLLOW_SCHEDULERS = frozenset({
    "ADPSGD", "AsynchronousGradientPush", "AsynchronousModelAverage", "BoundedStaleness",
    "ByteGrad", "CEDAS", "CHOCO", "ClippedGossipSGD", "D2", "DCD", "DeepSqueeze", "ECD", "EFSGD",
    "EXTRA", "ExactDiffusion", "LowPrecisionDecentralized", "Mudag", "NIDS", "OSGP", "PGEXTRA",
    "PowerGossip", "QSGD", "RelaySGD", "SGP", "SubgradientPush", "SwarmSGD",
})  # fmt: skip
"""Built-in algorithms with more state than x, for which a scheduler equals a schedule as ``lr``.

That does not hold with a momentum ``beta``.
"""


@final
class _Idle(Algorithm):
    """Replaces an algorithm where FSDP has left only empty shards, which few accept."""

    def init(self, comm: Communicator, x: Any, grad: Gradient) -> State:
        return State(x=x)

    def step(self, comm: Communicator, s: State, grad: Gradient) -> State:
        grad(s.x)
        return s


class _Token:
    """An object whose lifetime can be observed."""


@final
class AlgorithmCoroutine:
    """An algorithm in a greenlet alongside a training loop, which supplies its gradients.

    Args:
        algorithm: The algorithm.
        replica: The model; its parameters are the point of the next gradient.
        past: Where the algorithm resumes; without a state or a point, it starts from the model.
        create: Returns the algorithm, given ``lr=``, if it follows the optimizer's recipe.

    Attributes:
        recipe: That recipe, if any.
        asked: Point at which the algorithm waits for the gradient, shape (d,).
        asks_once: Whether some steps have ended, and none has asked for several gradients.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        replica: Replica,
        past: ReplayState,
        create: Callable[..., Algorithm] | None = None,
    ) -> None:
        """Prepare to run an algorithm from the model, or to replay it from a saved ``past``."""
        resumes = past.state is not None or past.start is not None
        begun = past if resumes else past._replace(start=_point(replica).copy())
        # FSDP may leave a rank only empty shards, which few algorithms accept.
        self._algorithm = algorithm if any(map(torch.numel, replica.trained)) else _Idle()
        self._replica = replica
        self.recipe = None
        if create is not None and self._algorithm is algorithm:
            self.recipe = Recipe(create, replica, past.lr)
        # `_k` is the loop's step at which the next answer is expected; `step` is the algorithm's.
        self._k = replica.k
        self.step = begun.step
        # The algorithm's state at the start of its step. During its init, that is None, and
        # `_start` holds the initial point.
        self.state = begun.state
        self._start = begun.start
        # An answer is a gradient for the algorithm. A replay first gets the saved ones, and its
        # next request leaves the restored model alone (`_resumes`).
        self._replayed_answers = list(begun.answers)
        self._resumes = resumes
        # The gradients given since the start of the step, which a checkpoint saves.
        self._answers: list[Any] = []
        # Returns the latest one, which joins that list only if the step asks for another.
        self._read_answer: Callable[[], Any] | None = None
        # Returns the loop's first gradient, until the algorithm has asked for it.
        self._first_answer: Callable[[], Any] | None = None
        self._has_asked_twice = False
        self.asks_once = False
        self._has_own_pace = bool(past.restart(replica.k).has_own_pace)
        # Copies of these that the algorithm cannot change, while its step may have to be repeated.
        self._kept_answers: list[Any] | None = None
        # The point of the last gradient that was answered; compared with the iterate by identity.
        self._answered = begun.state.x if begun.state and begun.at_iterate else None
        # The point at which the algorithm waits for a gradient.
        self.asked: Any = begun.asked
        # The sum of the parameters' version counters when the model was moved there.
        self._versions = 0
        # The optimizer's learning rates in the last step.
        self._rates: list[float] = []
        # The step after which the order of x is checked, unless the algorithm asks for its layers.
        # A resumed one may have done that in its init.
        self._checks_order = begun.step if begun.state is None else None

    def start(self) -> State:
        """Run the algorithm until it asks for a gradient; return the strategy's state."""
        self._greenlet = create_greenlet(self._run)
        # The copy makes settings of the loop, such as np.errstate, hold in the algorithm.
        self._greenlet.gr_context = contextvars.copy_context()
        self._switch(None)
        # The garbage collector cannot free a suspended greenlet, nor the model that it refers to.
        # So the greenlet is ended when the state, the only owner of this token, is dropped.
        token = _Token()
        weakref.finalize(token, self._close).atexit = False
        return State(dialogue=self, token=token)

    def _close(self) -> None:
        """End the suspended greenlet, by raising ``GreenletExit`` in it and returning here."""
        with contextlib.suppress(ValueError, greenlet.error):  # collected by another thread
            self._greenlet.parent = greenlet.getcurrent()
            self._greenlet.throw()

    @property
    def awaits_rate(self) -> bool:
        """Whether the algorithm needs the learning rate of the loop's first step to continue."""
        # A rank that rejoins needs the windows of an asynchronous algorithm before any step.
        opens_windows = self._algorithm.asynchronous and self._start is not None
        has_no_rate = self.recipe is not None and self.recipe.latest is None
        return has_no_rate and self._k == 0 and not opens_windows

    def answer(self, read: Callable[[], Any]) -> None:
        """Pass the gradient ``read()`` to the algorithm, and run it until it asks again.

        If it asks within the same step, ``read`` is called once more for a checkpoint. Until then,
        only the algorithm holds the gradient, so it can free it or change it in place.
        """
        if self._greenlet.dead:
            raise UnsupportedOperation(
                f"{self._algorithm.name} has ended with an error; make a new DistributedOptimizer"
            )
        self.step += self._replica.k - self._k  # a rank that rejoins skips steps
        self._k = self._replica.k + 1
        self._answered = self.asked
        if self.recipe is not None:
            self.recipe.latest = self.recipe.read_lr()
        # A user's temporaries come from NumPy, so the idle buffers of messages would add to them.
        if not is_builtin(type(self._algorithm)):
            clear_caches()
        self._switch(read)

    def check_rates(self) -> None:
        """Give advice if the optimizer's learning rate has changed under a state with the old."""
        name = self._algorithm.name
        r = self._replica
        follows = is_builtin(type(self._algorithm)) and name in _FOLLOW_SCHEDULERS
        follows = follows and not getattr(self._algorithm, "beta", 0)
        if follows or (self.state is not None and len(self.state) == 1):
            return
        before = self._rates
        self._rates = [float(group.get("lr") or 0) for group in r.optimizer.param_groups]
        if self.state is not None and before and before != self._rates[: len(before)]:
            message = (
                f"the optimizer's learning rate has changed, but the state of {name} keeps the old "
                "one, so this is not the method with that schedule; instead of a scheduler, write "
                f"torch.optim.SGD(model.parameters(), lr=1.0) and {name}(lr=lambda k: ...)"
            )
            warn_once(r, "rates", Advice(message))

    def check_vector(self) -> None:
        """Warn if x has another dtype than the model, or an order that may be unexpected."""
        algorithm = self._algorithm
        r = self._replica
        dtypes = "/".join(_list_dtypes(r)), getattr(self.iterate, "dtype", None)
        warn_once(r, "dtype", describe_widening(algorithm.name, *dtypes))
        if self._checks_order is None or self.step <= self._checks_order:
            return
        self._checks_order = None
        if is_builtin(type(algorithm)) or algorithm.shards == "elements":
            return
        ordered = list_in_order(r)
        known = set(ordered) & r.names.keys()
        if not same([p for p in ordered if p in known], [p for p in r.names if p in known]):
            message = (
                f"{algorithm.name} gets x in the optimizer's order of parameters, which differs "
                "from that of model.parameters(); find the layers with grad.layers(x), or declare "
                'shards = "elements" in the class if it treats all elements of x alike'
            )
            warn_once(r, "order", Advice(message))

    @property
    def progress(self) -> Any:
        """The point of the requested gradient minus the model."""
        return _as_in_model(self._replica, self.asked) - _point(self._replica)

    @property
    def past(self) -> ReplayState:
        """The data needed to replay the algorithm up to this point."""
        # Saving loses the identity of arrays, so record whether the last gradient was taken at the
        # iterate x; the property `iterate` depends on that.
        at_iterate = self.state is not None and self.state.x is self._answered
        # The point must be saved if the model cannot supply it: after an edit, or if rounded.
        asked = self.asked if self.moved or _flat.is_half(self._replica.x) else None
        return ReplayState(
            self.step,
            self.state,
            self._start,
            list(self._answers),
            at_iterate,
            asked,
            self._has_own_pace,
            self.position.lr,
        )

    @property
    def position(self) -> ReplayState:
        """The part of :attr:`past` that is kept across a restart."""
        lr = None if self.recipe is None or self.recipe.latest is None else self.recipe.lr
        return ReplayState(self.step, has_own_pace=self._has_own_pace, lr=lr)

    @property
    def moved(self) -> bool:
        """Whether the model differs in any bit from the point of the requested gradient."""
        return has_moved(self._replica, self.asked)

    def finds_edit(self) -> bool:
        """Return whether the model has :attr:`moved`; a GPU is rarely made to wait for that."""
        # Writes through `.data` do not change the versions, and detecting them takes a pass over
        # the weights. Ranks run the same code, so one of them on a CPU suffices in most steps.
        r = self._replica
        is_due = r.trained[0].is_cpu and (r.comm.rank == 0 or self._k % 16 == 0)
        is_due = is_due or self._k.bit_count() == 1
        return (is_due or self._versions != self._sum_versions()) and self.moved

    def _sum_versions(self) -> int:
        return sum(map(version, self._replica.trained))

    @property
    def iterate(self) -> Any:
        """The latest iterate, shape (d,).

        A method whose steps end with the gradient at their result, such as gradient tracking, asks
        at the next iterate; others may ask at points that are not iterates.
        """
        if self.state is None or self.state.x is self._answered:
            return self.asked
        return self.state.x

    def _switch(self, read: Callable[[], Any] | None) -> None:
        """Resume the algorithm's greenlet with an answer, until it asks for the next."""
        # The algorithm switches back to its parent, which must be the present caller.
        self._greenlet.parent = greenlet.getcurrent()
        self._greenlet.switch(read)
        if self._greenlet.dead:  # the run ends, and with it both greenlets
            raise greenlet.GreenletExit

    def _run(self, _: None) -> None:
        """Run the algorithm as the greenlet's body, and explain errors that ``Buckets`` cause.

        An algorithm that is written for NumPy vectors fails with one of these errors when it gets
        the model as ``Buckets``.
        """
        current_device.set(self._replica.array_device)  # in the greenlet's own context
        try:
            self._run_steps()
        except (AttributeError, IndexError, TypeError, ValueError) as error:
            if not isinstance(_point(self._replica), Buckets):
                raise
            raise ArgumentTypeError(
                f"{self._algorithm.name} needs the model as one NumPy vector, but the parameters "
                "are meta tensors or have incompatible dtypes; cast the model first, as in "
                "model.float(), or use another strategy, such as optim.AWC()"
            ) from error

    def _run_steps(self) -> None:
        """Run the algorithm's steps forever; each request for a gradient suspends it."""
        if self._replica.array_device is not None:
            if self.state is None:
                self._advance_or_leave_device()
            self._advance_or_leave_device()
        while True:
            self._advance()

    def _advance(self) -> None:
        """Run the algorithm's ``init``, or else its next step."""
        if self.awaits_rate:  # a warm-up may yet set it
            self._first_answer = self._ask(self._start if self.state is None else self.state.x)
        algorithm = self._algorithm if self.recipe is None else self.recipe.begin_step()
        if self.recipe is None or self.recipe.lr:
            self.state = self._compute_state(algorithm)
        else:
            self.state = run_at_rest(
                algorithm.name, lambda: self._compute_state(algorithm), self.state
            )
        if self._start is None:
            if self.recipe is not None and not self.recipe.lr and self._read_answer is None:
                self(self.state.x)  # without an iteration of the loop, the rate would stay 0
            self.step += 1
            self._has_own_pace |= self._read_answer is None
            self.asks_once = not self._has_asked_twice
        if self.recipe is not None:
            x = self.recipe.end_step(self.state.x)
            if x is not self.state.x:
                self._answered = x if self._answered is self.state.x else self._answered
                self.state = self.state.replace(x=x)
        # A checkpoint replays from the start of the next step, so earlier answers can be dropped.
        self._start = None
        self._answers = []
        self._read_answer = None

    def _compute_state(self, algorithm: Algorithm) -> State:
        """Return the result of the algorithm's ``init``, or else of its next step."""
        comm = self._replica.comm
        # The constructor has rejected algorithms that need more than gradients.
        gradient = cast(Gradient, self)
        if self.state is None:
            return algorithm.at(0).init(comm, self._start.copy(), gradient)
        self._replica.select_graph(self.step)
        current: Any = algorithm.at(self.step)
        if current.may_rest and is_builtin(type(current)) and current.lr == 0:
            self(self.state.x)  # it skips the gradient, and so would not wait for the loop
        return cast(State, current.step(comm, self.state, gradient))

    def _advance_or_leave_device(self) -> None:
        """Do :meth:`_advance`; repeat it on the host if some code rejects a device array.

        Code such as ``torch.from_numpy`` bypasses NumPy's dispatch; a mistake raises again on the
        host. Only the first step is guarded, since that takes a copy of the state.
        """
        r = self._replica
        state = map_arrays(lambda array: array.copy(), self.state)
        generators = copy.deepcopy(r.comm._clock._generators)
        self._kept_answers = []
        try:
            self._advance()
        except Exception as error:
            if r.array_device is None or isinstance(error, (DectoolError, RuntimeError)):
                raise
            # Messages would be paired wrongly unless all ranks repeat theirs.
            r.comm.subgroup(f"ranks whose algorithm rejects a device array in {r.k}").barrier()
            device = r.array_device
            r.array_device = None
            current_device.set(None)
            r.comm._clock._generators.clear()
            r.comm._clock._generators.update(generators)
            answers = self._kept_answers + self._replayed_answers
            self._replayed_answers = map_arrays(to_host, answers)
            self.state = map_arrays(to_host, state)
            self._start = to_host(self._start)
            self.asked = to_host(self.asked)
            self._answers = []
            self._read_answer = None
            self._advance()
            device.note_fallback(f"all of {self._algorithm.name} ({error})")
        finally:
            self._kept_answers = None

    def layers(self, x: Any) -> dict[str, Any]:
        """See :meth:`dectool.problems.Oracle.layers`."""
        self._checks_order = None
        return split_point(self._replica, x)

    def __getattr__(self, name: str) -> Any:
        """Explain the error if an algorithm uses a part of ``grad`` that a training loop lacks."""
        if name not in (
            "sample",
            "samples",
            "batch_size",
            "full",
            "per_sample",
            "value",
            "hessian",
            "hvp",
            "of",
        ):
            raise AttributeError(name)
        raise UnsupportedOperation(
            f"{self._algorithm.name} uses grad.{name}, but a training loop provides only one "
            "gradient per batch; run it with dectool.solve on a problems.Network"
        )

    def __call__(self, x: Any) -> Any:
        """Return the gradient at x; this is the ``grad`` that the algorithm calls.

        It moves the model to x, and suspends the algorithm until the training loop calls
        :meth:`answer`. After a resume, the saved gradients are returned first, without suspending.
        """
        if self._read_answer is not None:
            self._answers.append(self._read_answer())
            self._has_asked_twice = True
            self._has_own_pace |= self._start is None
        if self._replayed_answers:
            self._read_answer = self._replayed_answers.pop(0).copy
        elif self._first_answer is not None:
            self._read_answer = self._first_answer
            self._first_answer = None
            self._answered = x
        else:
            self._read_answer = self._ask(x)
            x = self.asked
        assert self._read_answer is not None
        gradient = self._read_answer()
        if self._kept_answers is not None:
            self._kept_answers.append(gradient.copy())
        # The loop may have selected the graph of another step meanwhile.
        self._replica.select_graph(self.step)
        return gradient if self.recipe is None else self.recipe.add_decay(gradient, x)

    def _ask(self, x: Any) -> Callable[[], Any]:
        """Move the model to x, and wait for the loop; return the function that reads its answer."""
        if self._resumes:
            # The restored model stays as it is, and the saved point replaces x. A replay may
            # compute another x, since a window may have changed since it was read.
            x = _point(self._replica).copy() if self.asked is None else self.asked
            self._resumes = False
        else:
            self._replica.vector = x
        self.asked = x
        self._versions = self._sum_versions()
        # Switch to the training loop; answer() switches back with the gradient.
        return cast("Callable[[], Any]", self._greenlet.parent.switch())

    def prox_regularizer(self, v: Any, step: Any) -> Any:
        """Return v: a model's loss has no separate regularizer."""
        return v
