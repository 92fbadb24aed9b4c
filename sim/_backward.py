"""Lets a simulated rank wait inside a backward pass.

Autograd's engine keeps its queue and its depth per thread, so greenlets that switch inside it would
run each other's nodes, and hang. A pass that reaches an operation therefore runs in a thread of its
own, which hands each wait to the rank's greenlet. Only one of the two runs at any time.
"""

from __future__ import annotations

import contextvars
import functools
import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any

import greenlet

from dectool._utils import _patches
from dectool.sim._global_rng import current_rng_state

_Call = Callable[[], Any]

HAND_OVER = contextvars.ContextVar[Callable[[_Call], Any] | None]("hand_over", default=None)
"""In the thread of a pass: lets the rank's greenlet call a function, and returns the result."""

_HAS_OPERATIONS = contextvars.ContextVar("has_operations", default=False)


def prepare_backward() -> None:
    """Look for operations in the later backward passes of the running rank."""
    _patch_engine()
    _HAS_OPERATIONS.set(True)


@functools.cache
def _patch_engine() -> None:
    import torch

    from dectool._utils._torch_compat import RUN_BACKWARD, adopt_nodes, graph_task_id, reaches
    from dectool.communicator.derivatives._record import HINT, Communication

    run_engine = getattr(torch.autograd, RUN_BACKWARD)

    @_patches.BACKWARD.replace(torch.autograd, RUN_BACKWARD)
    def run_backward(roots: Any, *args: Any, **options: Any) -> Any:
        run = functools.partial(run_engine, roots, *args, **options)
        if not _HAS_OPERATIONS.get() or graph_task_id() != -1:
            return run()
        root_gradients, _, creates_graph, inputs = args[:4]
        if not reaches(roots, inputs, Communication):
            return run()
        __deadlock_hint__ = HINT  # noqa: F841 (read by the deadlock report)

        def run_without_device_threads() -> Any:
            # Otherwise all ranks would share the engine's thread for a GPU.
            with torch.autograd.set_multithreading_enabled(False):
                return run()

        gradients = _run_in_thread(run_without_device_threads)
        if creates_graph:
            adopt_nodes((*roots, *root_gradients), gradients)
        return gradients


def _run_in_thread(work: _Call) -> Any:
    """Return the result of a function, and meanwhile make the calls that it hands over."""
    calls: SimpleQueue[tuple[Future[Any], _Call] | None] = SimpleQueue()
    result: Future[Any] = Future()
    rng_state = current_rng_state()

    def hand_over(call: _Call) -> Any:
        answer: Future[Any] = Future()
        calls.put((answer, call))
        return answer.result()

    def main() -> None:
        HAND_OVER.set(hand_over)
        greenlet.getcurrent().rng_state = rng_state
        _settle(result, work)
        calls.put(None)

    thread = threading.Thread(target=contextvars.copy_context().run, args=(main,), daemon=True)
    thread.start()
    for answer, call in iter(calls.get, None):
        _settle(answer, call)
    thread.join()
    return result.result()


def _settle(future: Future[Any], call: _Call) -> None:
    try:
        future.set_result(call())
    except BaseException as error:  # raised again in the thread that waits for it
        future.set_exception(error)
