"""Checks on a real batch that the ranks' copies train what the user's own model would."""

from __future__ import annotations

import re
import traceback
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

import numpy as np
import torch

from dectool._user_code._code import is_written
from dectool._user_code._walk import find_reachable
from dectool._utils._warnings import advise, warn
from dectool.errors import ArgumentError
from dectool.problems._arrays import FloatArray
from dectool.problems.torch._accuracy import find_threshold
from dectool.problems.torch._batches import are_equal, count_bytes, count_samples, is_pair
from dectool.problems.torch._forward import USE_COMPUTE_LOSS, find_logits
from dectool.problems.torch._gpu_memory import Footprint, list_output_sizes
from dectool.problems.torch._model import borrow_model, check_classes, list_trained
from dectool.problems.torch._model_copies import Copies
from dectool.problems.torch._padding import find_padding
from dectool.problems.torch._reader import Samples
from dectool.problems.torch._replica import Typical, split_inputs
from dectool.problems.torch._seeding import Seeder
from dectool.problems.torch._source import PROBED, Source, select_varied, split_evenly

ROUNDING = 2e-5
"""Relative difference up to which two ways to compute a loss count as equal."""
NO_CLASSIFIER = (
    "test= measures the accuracy of a classifier, with a score for each class and integer labels; "
    "omit it"
)
_MOST_OUTPUTS = 1 << 20
"""Elements of the largest outputs on which a loss is tried."""
_GPU_ERRORS = re.compile(r"\b(cuda|CUDA|NVIDIA)\b")
"""What PyTorch says if code mixes the CPU with a GPU, or asks for a GPU that it lacks."""
_SMALL_INTEGERS = (torch.uint8, torch.int8, torch.int16, torch.uint16, torch.bool)


def check_samples(copies: Copies, source: Source, original: torch.nn.Module | None) -> Any:
    """Check that the model accepts a dataset, and return a batch with several classes.

    Args:
        copies: The model with its loss.
        source: The dataset.
        original: The user's model, which stays as it is; ``None`` if no code can reach it.

    Raises:
        ArgumentError: It does not; the message gives the reason and the fix.
    """
    if source.reader is not None:
        source.reader.warn_if_unseeded()
    probe = source.select_probe()
    batch = source.read(probe, 0)
    if source.reader is None and not are_equal(batch, source.read(probe, 0)):
        warn(
            "collate_fn returns other batches after all its generators were seeded, so runs are "
            "not reproducible; omit the collator's seed=, or draw from torch, np.random or random"
        )
    if not source.given_dtypes:
        return batch
    copies = copies.create_trial()
    forward = copies.forward
    with _borrow(original, copies, copies.start), translate_errors(copies, batch):
        check_casts(copies, batch, source.given_dtypes, source.name)
        if forward.loss is None and forward.compute_loss is None:
            check_labels(copies, batch, (batch if source.reader else source.samples)[1])
    return batch


def check_labels(
    copies: Copies, batch: Samples, targets: torch.Tensor, name: str = "dataset"
) -> None:
    """Check that targets are classes of the model's outputs for a batch."""
    with copies.open_replica(copies.start, partial(split_inputs, batch[0])) as model:
        logits = find_logits(copies.forward.predict(batch, model))
    if logits is not None:
        check_classes(logits, targets, name)


def check_casts(copies: Copies, batch: Samples, dtypes: Any, name: str) -> None:
    """Raise if bytes or booleans give other results than the int64 to which a pair is cast."""
    small = [dtype for dtype in dtypes or () if dtype in _SMALL_INTEGERS]
    if not small:
        return

    def evaluate(pair: Any) -> list[torch.Tensor]:
        with copies.open_replica(copies.create_probe(), repeat_batch(copies, pair)) as model:
            loss, outputs = copies.forward.evaluate(pair, model)
        return [one.double() for one in (loss, find_logits(outputs)) if one is not None]

    inputs, targets = (
        part.to(dtype) if dtype in small else part
        for part, dtype in zip(batch, dtypes, strict=True)
    )
    for given in ((inputs, targets), (inputs, batch[1]), (batch[0], targets)):
        try:
            expected = evaluate(given)
            break
        except Exception:  # an embedding or a loss may need int64
            continue
    else:
        return
    cast = f"{name} has {small[0]} values, which are converted to int64"
    fix = "pass collate_fn=torch.utils.data.default_collate, with which nothing is converted"
    try:
        actual = evaluate(batch)
    except Exception as error:
        raise ArgumentError(f"{cast}, and then the model or the loss fails; {fix}") from error
    if not all(map(partial(torch.allclose, equal_nan=True), actual, expected, strict=False)):
        raise ArgumentError(
            f"{cast}, and that changes the outputs or the loss; {fix}, or pass int64 values to "
            "confirm the conversion"
        )


def check_gradient(copies: Copies, batch: Any, original: torch.nn.Module | None) -> None:
    """Check that a pass keeps no state, and has the gradient of the user's own model.

    The arguments and errors are those of :func:`check_samples`.
    """
    copies = copies.create_trial()
    x = copies.create_probe()
    expected = None
    if original is not None:
        with _borrow(original, copies, x), translate_errors(copies, batch):
            expected = _differentiate_original(original, copies, batch)
    with _borrow(original, copies, x):
        with translate_errors(copies, batch):
            actual = _check_stateless(copies, x, batch)
        note_padding(copies, batch)
        if original is None or expected is None:
            return
        with_gradients = [name for name, p in original.named_parameters() if p.grad is not None]
    if with_gradients or not _is_close(actual, expected):
        what = (
            f"the parameter {with_gradients[0]!r}"
            if with_gradients
            else "a value or a gradient hook"
        )
        raise ArgumentError(
            f"the loss, or a closure in the model, uses {what} of the original model, but each "
            f"rank trains a copy; {USE_COMPUTE_LOSS}, use only the model that it gets, and replace "
            "closures in the model by methods"
        )
    if copies.forward.compute_loss is not None:  # it can tell the rank's model from the original
        return
    with _borrow(original, copies, copies.start), translate_errors(copies, batch):
        with_constant_original = _differentiate(copies, x, batch)
    if not _is_close(with_constant_original, actual):
        advise(
            "the loss, or a closure in the model, reads the original model without gradients, and "
            "that model stays constant, since each rank trains a copy; to read the trained one, "
            f"{USE_COMPUTE_LOSS}, or to confirm a frozen teacher, use copy.deepcopy(model)"
        )


def note_padding(copies: Copies, batch: Any) -> None:
    """Find the labels that the loss ignores, and the threshold of a binary classifier."""
    if copies.losses == (None, None) and is_pair(batch):
        return
    evaluation = copies.open_replica(copies.create_probe(), repeat_batch(copies, batch))
    with translate_errors(copies, batch), evaluation as model:
        copies.findings.padding.update(find_padding(copies.forward, model, batch))
        if copies.findings.threshold is None:
            copies.findings.threshold = find_threshold(copies.forward, model, batch)


def _differentiate_original(model: torch.nn.Module, copies: Copies, batch: Any) -> FloatArray:
    with Seeder((model, copies.losses)).seed(0), torch.enable_grad():
        copies.forward.train(batch, model).backward()
    parts = [torch.zeros_like(p) if p.grad is None else p.grad for p in list_trained(model)]
    return torch.cat([part.detach().to_dense().reshape(-1) for part in parts]).numpy()


def _differentiate(copies: Copies, x: FloatArray, batch: Any) -> FloatArray:
    gradient = np.empty_like(x)
    copies.write_gradient(x, batch, PROBED, 0, gradient)
    return gradient


def _check_stateless(copies: Copies, x: FloatArray, batch: Any) -> FloatArray:
    """Return the gradient of an ordinary pass, unless a second pass differs.

    It also notes the sizes of the activations.
    """
    count = count_samples(batch)
    initial = copies.replica.list_other_buffers()
    evaluation = copies.open_replica(copies.start, repeat_batch(copies, batch))
    with evaluation as model, list_output_sizes(model, count) as sizes:
        copies.forward.evaluate(batch, model)  # a first pass may fill a cache
    sizes.append(count_bytes(batch) // count)
    copies.findings.activations = Footprint(sum(sizes), max(sizes))
    before = copies.replica.list_other_buffers()
    before |= {
        name: old for name, old in initial.items() if old.shape == before.get(name, old).shape
    }
    first = _differentiate(copies, x, batch)
    second = _differentiate(copies, x, batch)
    changed = [
        repr(name)
        for name, now in copies.replica.list_other_buffers().items()
        if not are_equal(now, before.get(name))
    ]
    if not np.allclose(first, second, rtol=1e-4, equal_nan=True):
        changed.append("the gradient for the same samples and seed")
        if copies.replica.norms:
            changed[-1] += ", which may depend on running statistics,"
    if changed:
        raise ArgumentError(
            f"model: {changed[0]} changes at each call, but a rank has only the parameters; "
            "remove that operation, or call eval() on its layer"
        )
    trained = [p.detach() for p in list_trained(model)]
    copies.findings.changes_parameters = not are_equal(trained, [*copies.split_point(x)])
    return first


def is_sample_mean(copies: Copies, samples: Samples, largest: int) -> bool:
    """Return whether the loss of a batch is the mean of a function of each output and target.

    ``largest`` is the size of the largest shard, which a loss may treat unlike a small batch.

    Raises:
        ArgumentError: It is their sum.
    """
    varied = select_varied([samples[1].numpy()], len(samples[1]))
    inputs = samples[0][varied[:PROBED]]
    try:
        with copies.open_replica(copies.create_probe(), partial(split_inputs, inputs)) as model:
            outputs = model(inputs.clone())
            # Any outputs show the weight of a class, so the model sees only a few samples.
            count = min(largest, max(PROBED, _MOST_OUTPUTS // outputs[0].numel()))
            shard = np.random.default_rng(0).permutation(len(samples[1]))[:count]
            for group in [*split_evenly(varied, PROBED), shard]:
                some = outputs[np.arange(len(group)) % len(outputs)]
                each = copies.compute_each_loss(some, samples[1][group])
                whole = copies.forward.compare(some, samples[1][group])
                tolerance = ROUNDING * each.abs().mean()
                is_undefined = whole.isnan() and each.isnan().all()
                if not (is_undefined or abs(whole - each.mean()) <= tolerance):
                    break
            else:
                return True
    except Exception:  # the outputs are no tensor, or the loss needs several samples
        return False
    if abs(whole - each.sum()) <= len(each) * tolerance and each.count_nonzero() > 1:
        raise ArgumentError(
            f"loss of {len(each)} samples is {float(whole):.6g}, the sum of their losses; use a "
            f"loss that is the mean over the samples, or, to train on the sum, {USE_COMPUTE_LOSS}"
        )
    return False


def is_traced_alike(copies: Copies, batch: Samples) -> bool:
    """Return whether ``vmap`` gives the ordinary gradients of a batch and of a padded shard."""
    x = copies.create_probe()
    count = max(2, len(batch[0]) // 2)
    weights = np.where(np.arange(len(batch[0])) < count, 1.0 / count, 0.0).astype(x.dtype)
    whole = _differentiate(copies, x, batch)
    half = _differentiate(copies, x, [part[:count] for part in batch])
    buffers = [*copies.template.buffers()]
    try:
        is_alike = _is_close(copies.vectorize(x, *batch), whole)
        is_alike &= _is_close(copies.vectorize(x, *batch, torch.from_numpy(weights)), half)
    except Exception:  # the ordinary pass has worked
        return False
    return is_alike and [*map(id, buffers)] == [*map(id, copies.template.buffers())]


def repeat_batch(copies: Copies, batch: Any) -> Typical:
    """Return the passes that take running statistics from one batch."""
    return lambda _: [(1, partial(copies.forward.evaluate, batch))]


@contextmanager
def translate_errors(copies: Copies, batch: Any) -> Iterator[None]:
    """Re-raise exceptions from the model as ``ArgumentError``, with an explanation."""
    try:
        yield
    except ArgumentError, Warning:
        raise
    except Exception as error:
        reason = str(error).strip().partition("\n")[0].rstrip(".")
        given = f"a batch of type {type(batch).__name__}"
        if is_pair(batch) and isinstance(batch[0], torch.Tensor):
            given = f"inputs of shape {tuple(batch[0].shape[1:])}"
        fix = "collate_fn= says how to make a batch, and compute_loss= how to call the rank's model"
        if _GPU_ERRORS.search(reason):
            line = _name_users_line(error, copies)
            fix = (
                f"The model is checked on the CPU, so the tensors{line} must "
                "follow its inputs: write device=x.device or .to(x.device) in place of 'cuda'"
            )
        raise ArgumentError(
            f"{type(copies.template).__name__} on {given} cannot be trained here: {reason}. {fix}"
        ) from error


def _name_users_line(error: Exception, copies: Copies) -> str:
    """Return " in" and the innermost line of the model or the loss in a traceback, if any."""
    reached = find_reachable((copies.template, copies.losses))
    codes = {function.__code__ for function in reached if is_written(function)}
    for frame, line in reversed([*traceback.walk_tb(error.__traceback__)]):
        if frame.f_code in codes:
            return f" in {frame.f_code.co_filename}:{line}"
    return ""


def _borrow(
    original: torch.nn.Module | None, copies: Copies, x: FloatArray
) -> AbstractContextManager[None]:
    if original is None:
        return nullcontext()
    return borrow_model(original, copies.template, copies.split_point(x))


def _is_close(actual: FloatArray, expected: FloatArray) -> bool:
    tolerance = 1e-3 if actual.dtype == np.float32 else 1e-5  # a loss may compute in float32
    with np.errstate(all="ignore"):
        return not np.linalg.norm(actual - expected) > tolerance * np.linalg.norm(expected)
