"""Passes on a GPU as replays of CUDA graphs, where those are certain to repeat the user's code.

A graph freezes Python's control flow, attributes and random draws. So a pass is captured only after
an ordinary one has changed no Python value and drawn nothing on the host. From then on, further
passes have no effect, and the graph is compared with some. Every call checks that the values are
still the same, also after the user's code has read a batch. If any check fails, the run takes
ordinary passes. If a later comparison proves that a graph has missed a change, earlier steps may be
wrong, so it raises.
"""

from __future__ import annotations

import itertools
import math
import traceback
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import redirect_stdout
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, final

import torch

from dectool._device_arrays._placement import current_device
from dectool.errors import ArgumentError
from dectool.problems.torch import _capture
from dectool.problems.torch._batches import copy_batch, upload
from dectool.problems.torch._gpu_memory import read_memory
from dectool.problems.torch._pass_inputs import PassInputs
from dectool.problems.torch._seeding import Seeder
from dectool.problems.torch._trial_pass import DeclinedError, TrialPass, WatchedOutput

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice

_STREAMS = 8
_MOST_SHAPES = 3
"""Number of shapes of batches that get graphs."""
_CHECK_FACTOR = 8
"""Calls with graphs are compared with an ordinary pass at the powers of this number."""
_TOLERANCES = {torch.float32: 1e-4, torch.float64: 1e-9}
"""Relative error of a gradient that the order of a GPU's atomic sums may cause."""
_ALIKE = 10
"""Factor by which a graph may differ more from an ordinary pass than a repetition of that does.

Layers in TF32 or half precision magnify the error of an atomic sum beyond the tolerances.
"""
_MOST_ERROR = 0.05
"""Relative error that counts as rounding under no circumstances."""
_MUCH_MORE = 100
"""Factor by which a difference must exceed that between repetitions to prove a graph wrong."""
_DIFFERENT = "a graph gave another gradient than an ordinary pass"
_CHANGED = "a value that the model or the loss reads has changed"
_NO_MEMORY = "the GPU has too little memory"

Write = Callable[[torch.Tensor, Any, torch.Tensor], None]
"""Writes the gradient at a point on a batch to a tensor; the caller seeds the generators."""
OwnPass = tuple[Write, list[torch.Tensor]]
"""A pass, and the tensors that only it writes."""


class Job(NamedTuple):
    """One pass; x and ``into`` are (dim,) for one rank, and (k, dim) under ``vmap``."""

    x: torch.Tensor
    batch: Any
    seed: int
    into: torch.Tensor


class Passes(NamedTuple):
    """A way to compute gradients.

    Attributes:
        write: The ordinary pass.
        copy: Returns a pass that shares no writable memory with the others.
        model: The model that it calls.
        losses: The user's code besides the model.
        seeder: Seeds the generators of both.
    """

    write: Write
    copy: Callable[[], OwnPass]
    model: torch.nn.Module
    losses: Any
    seeder: Seeder


@final
class _Graph:
    """A captured pass, with its own stream, generator, inputs and result.

    Attributes:
        stream: The stream of its replays.
        sample: A job at the point of its latest replay.
    """

    def __init__(self, passes: Passes, job: Job, stream: torch.cuda.Stream) -> None:
        write, own = passes.copy()
        torch_device = job.x.device
        x = torch.empty_like(job.into).copy_(job.x)
        batch = copy_batch(job.batch, torch_device)
        self.stream = stream
        self._inputs = [x, *_list_items(batch)]
        self._result = torch.empty_like(job.into)
        self.sample = job._replace(x=x, into=self._result)
        self._generator = torch.Generator(torch_device)
        self._work = partial(write, x, batch, self._result)  # it keeps the memory of the graph
        stream.wait_stream(torch.cuda.current_stream())
        try:
            with torch.cuda.stream(stream):
                # Libraries set up their handles and choose their kernels in a first pass.
                with passes.seeder.seed(job.seed, torch_device):
                    self._work()
                # A pass may move its weights, as flatten_parameters() does. The graph still loads
                # the point to their present addresses.
                self._memory = [tensor.detach() for tensor in own]
                self._replay = _capture.capture(self._work, self._generator)
        finally:
            torch.cuda.current_stream().wait_stream(stream)

    def start(self, job: Job, main: torch.cuda.Stream) -> None:
        """Enqueue a job; ``main`` has to wait for `stream` before it reads the result."""
        main.wait_stream(self.stream)  # the previous replay may still read the inputs
        given = [job.x, *(upload(item, job.x.device) for item in _list_items(job.batch))]
        for target, source in zip(self._inputs, given, strict=True):
            target.copy_(source)
        self.stream.wait_stream(main)
        with self.stream:
            self._generator.manual_seed(job.seed)
            try:
                self._replay()
            except BaseException as error:
                traceback.clear_frames(error.__traceback__)  # they would keep the graph alive
                raise
            job.into.copy_(self._result)

    def compute(self, job: Job, main: torch.cuda.Stream) -> torch.Tensor:
        """Return the result of a job as a new tensor, which ``main`` can read."""
        result = torch.empty_like(job.into)
        self.start(job._replace(into=result), main)
        main.wait_stream(self.stream)
        return result

    def close(self) -> None:
        """Free the graph and its memory, although a traceback may hold this object."""
        vars(self).clear()


@final
class GraphedPasses:
    """Runs the passes of one run, and captures those whose shapes recur in a second call.

    Args:
        name: What a history calls them.
        passes: The passes.
        device: The device of the run, whose notes say which passes ran.
    """

    def __init__(self, name: str, passes: Passes, device: ArrayDevice) -> None:
        self._name = name
        self._passes = passes
        self._place = device.place
        self._notes = device.notes
        self._is_active = may_capture(device)
        self._inputs: PassInputs | None = None
        self._graphs: dict[Hashable, list[_Graph]] = {}
        self._seen: set[Hashable] = set()
        self._calls: Counter[Hashable] = Counter()
        self._unconfirmed: set[Hashable] = set()
        self._noise = 0.0  # the largest relative error between repeated ordinary passes
        self._notes["passes"] = name
        device.passes.append(self)

    def run(self, jobs: Iterable[Job], count: int, *, runs_code: bool = False) -> None:
        """Write the gradients of a number of jobs, whose iterator may run the user's code."""
        if self._inputs is not None and self._inputs.has_changed():
            self._decline(_CHANGED)
        if self._is_active:
            self._run_with_graphs(self._watch_reading(jobs) if runs_code else jobs, count)
            return
        for job in jobs:
            self._run_ordinary(job)

    def confirm(self) -> None:
        """Compare the graphs that have run since the last call with an ordinary pass.

        Raises:
            ArgumentError: One has missed a change.
        """
        keys, self._unconfirmed = self._unconfirmed, set()
        if not keys or self._inputs is None or self._inputs.has_changed():
            return  # the next call declines the graphs, if there is one
        settings = _read_settings()
        for key in keys:
            if key not in self._graphs:
                continue
            graph = self._graphs[key][0]
            if _describe(graph.sample, settings) == key:
                job = graph.sample._replace(into=torch.empty_like(graph.sample.into))
                self._run_checked(job, graph, torch.cuda.current_stream())

    def close(self) -> None:
        """Free the graphs, and let others use their streams."""
        for graph in itertools.chain(*self._graphs.values()):
            graph.close()
        self._graphs.clear()
        _capture.return_streams(self)

    def _watch_reading(self, jobs: Iterable[Job]) -> Iterator[Job]:
        """Yield jobs whose dataset or collator may set what a pass reads, such as mixup's share."""
        for job in jobs:
            if self._inputs is not None and self._inputs.has_shared_change():
                self._decline(_CHANGED)
            yield job
            if self._inputs is not None and self._inputs.shares_gpu_tensors:
                self._join(torch.cuda.current_stream())  # the next batch may overwrite one

    def _run_with_graphs(self, jobs: Iterable[Job], count: int) -> None:
        main = torch.cuda.current_stream()
        settings = _read_settings()
        turns: Counter[Hashable] = Counter()
        try:
            for job in jobs:
                key = _describe(job, settings) if self._is_active else None
                if key is not None and key in self._seen:
                    self._run_recurring(job, key, turns[key], count, main)
                else:
                    self._run_ordinary(job)
                turns[key] += 1
        finally:
            self._join(main)
        self._seen.update(turns)
        replayed = turns.keys() & self._graphs.keys()
        self._calls.update(replayed)
        self._unconfirmed |= replayed

    def _run_ordinary(self, job: Job) -> None:
        try:
            with self._passes.seeder.seed(job.seed, self._place):
                return self._passes.write(job.x, job.batch, job.into)
        except torch.OutOfMemoryError:
            if not self._graphs:
                raise
        self._decline(_NO_MEMORY)
        return self._run_ordinary(job)

    def _run_recurring(self, job: Job, key: Hashable, turn: int, count: int, main: Any) -> None:
        """Run the job that has a turn among those of a call with the same shapes."""
        graphs = self._graphs.get(key)
        if graphs is None and len(self._graphs) >= _MOST_SHAPES:
            self._run_ordinary(job)
        elif graphs is None:
            if reason := self._run_observed(job):
                self._decline(reason)
            else:
                self._capture_graphs(job, key, min(count, _STREAMS), main)
        else:
            graph = graphs[turn % len(graphs)]
            calls = self._calls[key]
            if calls and turn == calls % count and _is_power(calls, _CHECK_FACTOR):
                self._run_checked(job, graph, main)
            else:
                graph.start(job, main)

    def _run_observed(self, job: Job) -> str:
        """Run an ordinary pass, and return the reason why it may not repeat, if there is one."""
        passes = self._passes
        inputs = PassInputs(passes.model, passes.losses)
        with passes.seeder.seed(job.seed, self._place), redirect_stdout(WatchedOutput()) as output:
            _, has_drawn = passes.seeder.observe(partial(passes.write, job.x, job.batch, job.into))
        if has_drawn or passes.seeder.creates_generators:
            return "a pass draws random numbers on the host"
        if inputs.has_changed() or (self._inputs is not None and self._inputs.has_changed()):
            return "a pass changes an attribute or a variable"
        if hidden := inputs.name_hidden_state():
            return f"the model or the loss can read {hidden}"
        if output.has_printed:
            return "a pass prints"
        self._inputs = inputs
        return ""

    def _try_pass(self, job: Job) -> None:
        """Raise a `DeclinedError` if the operators of a pass rule out a graph."""
        write, own = self._passes.copy()
        x = job.x.clone()
        batch = copy_batch(job.batch, self._place)
        into = torch.empty_like(job.into)
        trial = TrialPass([*own, x, *_list_items(batch), into])
        with self._passes.seeder.seed(job.seed, self._place), trial:
            write(x, batch, into)

    def _capture_graphs(self, job: Job, key: Hashable, most: int, main: Any) -> None:
        """Capture as many graphs as fit, and compare each with the job's ordinary result."""
        graphs = self._graphs[key] = []
        # The rest of a step needs the memory that PyTorch has cached.
        spare = read_memory(self._place).unreserved // 2
        try:
            self._try_pass(job)
            self._repeat(job)
            torch.cuda.empty_cache()
            start = torch.cuda.memory_reserved(self._place)
            for index in range(most):
                stream = _capture.borrow_stream(self, self._place, index)
                graphs.append(_Graph(self._passes, job, stream))
                if not self._is_close(graphs[-1].compute(job, main), job.into):
                    raise DeclinedError(_DIFFERENT)
                taken = torch.cuda.memory_reserved(self._place) - start
                if taken > spare:
                    raise DeclinedError(_NO_MEMORY)
                if taken + taken // len(graphs) > spare:
                    break
        except DeclinedError as error:
            reason = str(error)
        except Exception as error:  # the ordinary pass has worked
            reason = "the capture has failed: " + str(error).strip().partition("\n")[0]
        else:
            streams = f" on {len(graphs)} streams" if len(graphs) > 1 else ""
            self._notes["passes"] = f"{self._name}, as CUDA graphs{streams}"
            return
        self._decline(reason)

    def _run_checked(self, job: Job, graph: _Graph, main: Any) -> None:
        """Run an ordinary pass, and compare a replay with it.

        Raises:
            ArgumentError: They differ, and rounding is not the cause.
        """
        replayed = graph.compute(job, main)
        self._run_ordinary(job)
        if not self._graphs or self._is_close(replayed, job.into):  # that pass may free them
            return
        repeated = self._repeat(job)
        if self._is_close(replayed, job.into):
            return
        noise = (repeated - job.into).norm() + (graph.compute(job, main) - replayed).norm()
        if (replayed - job.into).norm() > _MUCH_MORE * noise:
            raise ArgumentError(
                "the model or the loss reads a value that has changed unnoticed, so its CUDA graph "
                "has given wrong gradients; keep that value in an attribute or a global variable"
            )
        self._decline(_DIFFERENT)

    def _repeat(self, job: Job) -> torch.Tensor:
        """Return the result of another ordinary pass, and note how much it differs."""
        result = torch.empty_like(job.into)
        with self._passes.seeder.seed(job.seed, self._place):
            self._passes.write(job.x, job.batch, result)
        self._noise = max(self._noise, _measure_error(result, job.into))
        return result

    def _is_close(self, actual: torch.Tensor, expected: torch.Tensor) -> bool:
        """Return whether gradients agree up to rounding."""
        tolerance = max(_TOLERANCES[actual.dtype], min(_ALIKE * self._noise, _MOST_ERROR))
        return _measure_error(actual, expected) <= tolerance

    def _join(self, main: Any) -> None:
        for stream in {graph.stream for graph in itertools.chain(*self._graphs.values())}:
            main.wait_stream(stream)

    def _decline(self, reason: str) -> None:
        """Take ordinary passes for the rest of the run, and free the graphs."""
        later = " any more" if self._calls else ""
        self._notes["passes"] = f"{self._name}, not as CUDA graphs{later}, since {reason}"
        self._is_active = False
        self._inputs = None
        if self._graphs:
            self._join(torch.cuda.current_stream())
            torch.cuda.current_stream().synchronize()
            self.close()
            torch.cuda.empty_cache()


def may_capture(device: ArrayDevice) -> bool:
    """Return whether a run uses graphs. A real rank does not: a wait could block its messages."""
    is_simulated = device.stacks_ranks or current_device.get() is None
    return is_simulated and _capture.can_capture(device.place)


def _list_items(batch: Any) -> list[Any]:
    if isinstance(batch, Mapping):
        return [*batch.values()]
    return [*batch] if isinstance(batch, list | tuple) else [batch]


def _describe(job: Job, settings: Hashable) -> Hashable:
    """Return what a graph fixes of a job; ``None`` unless the batch has only dense tensors."""
    items = _list_items(job.batch)
    if settings is None or not all(map(_is_dense, items)):
        return None
    attributes = getattr(job.batch, "__dict__", {})  # a tokenizer's batch may know its words
    if any(value is not None for name, value in attributes.items() if name != "data"):
        return None
    names = (*job.batch,) if isinstance(job.batch, Mapping) else ()
    layouts = [(item.shape, item.dtype, item.stride()) for item in items]
    return settings, job.x.shape, type(job.batch), names, *layouts


def _is_dense(item: Any) -> bool:
    return type(item) is torch.Tensor and item.layout is torch.strided and not item.is_nested


def _read_settings() -> Hashable:
    """Return the settings by which PyTorch chooses kernels; ``None`` within autocast."""
    if torch.is_autocast_enabled("cuda"):  # its cache of weights outlives a pass
        return None
    cudnn: Any = torch.backends.cudnn
    precisions = [
        part.fp32_precision for part in (torch.backends.cuda.matmul, cudnn.conv, cudnn.rnn)
    ]
    is_deterministic = torch.are_deterministic_algorithms_enabled()
    return *precisions, cudnn.enabled, cudnn.deterministic, is_deterministic


def _is_power(number: int, base: int) -> bool:
    return number == base or (number % base == 0 and _is_power(number // base, base))


def _measure_error(actual: torch.Tensor, expected: torch.Tensor) -> float:
    """Return the largest relative error of some gradients; those of a diverged run show nothing."""
    error = torch.linalg.vector_norm(actual - expected, dim=-1)
    length = torch.linalg.vector_norm(expected, dim=-1)
    relative = torch.where((error == 0) | ~length.isfinite(), 0.0, error / length)
    return float(relative.nan_to_num(math.inf).max())
