"""Saving and resuming a training run, atomically across ranks."""

from __future__ import annotations

import os
import re
import warnings
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from dectool._io._lookup import UnreadableError, exists
from dectool._io._paths import expand_home
from dectool._io._run_directory import RunDirectory
from dectool._training.replay import _file_routes
from dectool._training.replay._earlier_versions import versions
from dectool.communicator import Communicator
from dectool.errors import ArgumentError, ArgumentTypeError, DataError, UnsupportedOperation
from dectool.optim._checkpoint import _format1, _manifest, _non_finite, _state, _storage
from dectool.optim._checkpoint._collectives import LiveRanks
from dectool.optim._checkpoint._commit import commit
from dectool.optim._checkpoint._generators import restore_rng
from dectool.optim._checkpoint._locate import find_checkpoint
from dectool.optim._checkpoint._reader import CheckpointReader
from dectool.optim._data._loader import Loader
from dectool.optim._engine import _serialization
from dectool.optim._optimizer import DistributedOptimizer


def save(path: str | os.PathLike[str], optimizer: DistributedOptimizer, **others: Any) -> None:
    """Save a checkpoint from which training resumes exactly; every rank must call it.

    It holds the model's and the optimizer's ``state_dict``, including the strategy's state, the
    objects of :meth:`DistributedOptimizer.register`, and the global RNG states of PyTorch, NumPy
    and Python. Gradients are not saved, so call it after ``step()``.

    The strategy's state, the registered objects and ``others`` are first restored in memory. If one
    would change, as a subclass of ``dict`` would, all ranks raise and nothing is written.

    A tensor that is equal on all ranks is stored once.

    The save is atomic: if it is interrupted, :func:`load` gives all ranks either the previous
    checkpoint or this one. Ranks do not need a shared file system. An error on one rank is raised
    on all. With simulated crashes, the surviving ranks save.

    If training has diverged on any rank since the directory's checkpoint, that checkpoint stays,
    and all ranks warn instead of saving. Diverged means a new NaN in the model or the optimizer's
    state, or a new infinity in a trained parameter.

    A save needs space for the old and the new checkpoint, and only one job may use a directory at a
    time. Where the file system cannot rename files, they are overwritten in place, which is not
    atomic.

    Args:
        path: Directory, created if necessary. A checkpoint in it is replaced; other files stay.
        optimizer: The distributed optimizer.
        **others: Further state. Either objects with ``state_dict`` and ``load_state_dict``, such as
            a scheduler, :func:`loader`, gradient scaler, EMA model or second optimizer; or tensors,
            arrays, numbers, strings, paths, devices, dtypes and containers of them, such as
            ``step=k`` or the ``Namespace`` of ``argparse``. The types are listed in
            :doc:`/reference/file_formats`.

    Raises:
        ArgumentError: ``path`` is a URL.
        ArgumentTypeError: A value cannot be stored, or would not be restored as it is.
        OSError: A rank cannot write, for example because its disk is full.
        UnsupportedOperation: Called inside ``averaged()``.

    Example:
        >>> import tempfile, torch, dectool
        >>> from dectool import optim
        >>> def train(comm, directory, steps):
        ...     x = torch.nn.Parameter(torch.zeros(1))
        ...     sgd = torch.optim.SGD([x], lr=1.0)
        ...     optimizer = optim.DistributedOptimizer(sgd, comm, optim.LocalSGD(every=2))
        ...     start = 0
        ...     if optim.has_checkpoint(directory, comm):
        ...         start = optim.load(directory, optimizer)["step"]
        ...     for step in range(start, steps):
        ...         x.sum().backward()
        ...         optimizer.step()
        ...         optimizer.zero_grad()
        ...     optim.save(directory, optimizer, step=steps)
        ...     return start, x.item()
        >>> with tempfile.TemporaryDirectory() as directory:
        ...     [dectool.run(train, n=2, args=(directory, steps)).values[0] for steps in (3, 5)]
        [(0, -3.0), (3, -5.0)]
    """
    _save(path, optimizer, others, base_model=True)


def _save(
    path: Any,
    optimizer: DistributedOptimizer,
    others: dict[str, Any],
    *,
    base_model: bool,
    owner: str | None = None,
) -> None:
    """Implement :func:`save`, with two options for training frameworks; collective.

    Without ``base_model``, frozen weights that no optimizer has are left out, since the framework
    stores them itself. ``owner`` identifies the framework's checkpoint that this one completes.
    """
    directory = _check_path(path)
    optimizers = _check_optimizers(optimizer, others)
    comm = optimizer._comm
    if comm._operations.rejoining:
        return  # a restarted rank is alone until it has caught up, and must not replace the others'

    def write(members: Communicator, ranks: Sequence[int]) -> str | None:
        """Save, or return why the directory's checkpoint stays."""
        group = LiveRanks(members, ranks)
        # group.run exchanges results as JSON, so the tensors come back through this list.
        captured = []

        def capture() -> tuple[int, dict[str, str]]:
            captured.append(_state.capture(optimizer, others, base_model=base_model))
            comm._operations.synchronize_devices()  # it raises if a transfer has failed
            return optimizer._replica.k, _non_finite.find_non_finite(captured[0][0], optimizers)

        steps, non_finite = zip(*group.run(capture).values(), strict=True)
        # The manifest, the checkpoint's index file, has the step of the lowest live rank.
        step = steps[0]
        # A framework has replaced its own part of the checkpoint, which this one must match.
        if base_model and any(non_finite):
            own = non_finite[int(members.rank)]
            if divergence := _describe_divergence(group, directory, optimizer, own):
                return f"{divergence} after {step} steps"
        strategy = _serialization.identity(optimizer._strategy)
        about = {"ranks": comm.size, "strategy": strategy, "step": step, "owner": owner}
        group.run(lambda: _keep_earlier_version(directory, comm))
        commit(group, directory, *captured[0], about)
        return None

    for member in optimizers:
        # Writes to a strategy's one-sided windows must have arrived before their content is saved.
        member._lifecycle.fence()
    # Call write() with a communicator of the live ranks, and their numbers in ``comm``.
    reason = comm._among_survivors("optim.save", write)
    _leave_together(comm)
    if reason:
        warnings.warn(
            f"optim.save keeps the checkpoint in {directory} and saves nothing, since {reason}; "
            "resume with a lower learning rate, or pass another path to save this state",
            RuntimeWarning,
            stacklevel=3,
        )


def _keep_earlier_version(directory: Path, comm: Communicator) -> None:
    """Keep the checkpoint that a restarted process is about to replace for the first time."""
    ops = comm._operations
    is_process = ops.site is not None or _file_routes.active is not None
    if not is_process or ops.training is None or ops.training.restarted_at is None:
        return
    names = []
    with suppress(OSError, DataError):  # the save reports those, on all ranks
        if (manifest := _manifest.read_manifest(directory)) is None:
            return
        for name in filter(None, [*manifest.files, manifest.frozen, _manifest.MANIFEST]):
            # A file may still be staged, or be on another node.
            places = os.path.join(manifest.staging, name), name
            names += [place for place in places if (directory / place).exists()][:1]
    if names:
        versions.keep_files(os.path.realpath(directory), names, ops.training.restarted_at)


def _describe_divergence(
    group: LiveRanks, directory: Path, optimizer: DistributedOptimizer, non_finite: dict[str, str]
) -> str | None:
    """Name a non-finite value of any rank that the directory's checkpoint lacks; collective."""
    try:
        saved = _storage.flatten(_read(group, directory, optimizer, {}))
    except UnreadableError:
        raise
    except DataError, UnsupportedOperation:
        return None  # it has nothing from which this run could resume
    texts = group.run(lambda: _non_finite.describe_first_new(non_finite, saved))
    return next((f"rank {rank} has {text}" for rank, text in texts.items() if text), None)


def load(
    path: str | os.PathLike[str], optimizer: DistributedOptimizer, **others: Any
) -> dict[str, Any]:
    """Restore the last complete checkpoint in a directory; every rank must call it.

    Registered objects are restored in place, also those that are registered between this call and
    the next step. Register an object that the checkpoint lacks after this call.

    With another world size, all ranks start from the mean of the saved models, and each gets the
    optimizer state and the registered objects of one saved rank. The strategy keeps the state that
    ranks share, such as DiLoCo's outer momentum, and resets the rest. RNG states, including those
    of registered generators, are then not restored.

    After a simulated crash, a rank that has no file starts from the mean model of those that saved.

    If ranks resume on other nodes with local disks, each receives its files from a rank that has
    them. With another world size, a :func:`loader` continues at the same fraction of the epoch, and
    may repeat or skip samples of that epoch.

    Args:
        path: The directory that was passed to :func:`save`, or that of an elastic run.
        optimizer: A distributed optimizer with the same model, parameter groups and strategy.
        **others: The objects to restore, under the keywords with which they were saved.

    Returns:
        The remaining entries that were passed to :func:`save`, such as ``{"step": 100}``.

    Raises:
        ArgumentError: The strategy, the model or a registered object differs, or a keyword or a
            registered object was not saved.
        DataError: There is no checkpoint, it has a newer format, or one of its files is missing,
            corrupt or from another save (format 1 has no checksums to detect that).
        OSError: The file system fails.
        UnsupportedOperation: Called inside ``averaged()``.
    """
    directory = _check_path(path)
    optimizers = _check_optimizers(optimizer, others)
    rest: dict[str, Any] = {}

    def read(members: Communicator, ranks: Sequence[int]) -> Any:
        group = LiveRanks(members, ranks)
        tree = _read(group, directory, optimizer, others)
        # All ranks pass the check before any modifies its objects.
        group.run(lambda: _state.check(tree, optimizer, others))
        group.run(lambda: rest.update(_state.restore(tree, optimizer, others)))
        return tree["rng"]

    # Call read() with a communicator of the live ranks, and their original numbers.
    rng = optimizer._comm._among_survivors("optim.load", read)
    for member in optimizers:
        # Let the strategy continue from the state that was just loaded; collective.
        member._lifecycle.resume()
    # A rank that has no file of its own gets no RNG state.
    if rng is not None:
        restore_rng(optimizer._comm, optimizer._replica.trained[0].device, rng)
    _leave_together(optimizer._comm)
    return rest


def _read(
    group: LiveRanks, directory: Path, optimizer: DistributedOptimizer, others: dict[str, Any]
) -> dict[str, Any]:
    """Return this rank's state from the last complete checkpoint in a directory; collective."""
    directory, manifest = find_checkpoint(group, directory)
    size = optimizer._comm.size
    shards = optimizer._tensors.shards
    tree = CheckpointReader(
        group,
        directory,
        manifest,
        size,
        # Under FSDP, which shard of which replica this rank holds; otherwise None.
        shards and shards.workers.shard,
        # Converts a file of checkpoint format 1 to the current form.
        lambda tree, rank: _format1.migrate(tree, manifest, rank, optimizer),
    ).read()
    for name, state in tree["others"].items():
        # With another world size an epoch has another number of batches per rank.
        if isinstance(others.get(name), Loader):  # the same fraction of the epoch
            state["batch"] = state["batch"] * manifest.ranks // size
    return tree


def has_checkpoint(path: str | os.PathLike[str], comm: Communicator) -> bool:
    """Return whether a save to a directory has been completed; every rank must call it.

    All ranks get the same answer, unlike with ``os.path.exists``: an interrupted first save leaves
    a directory without a checkpoint, and a new node has no directory. A damaged checkpoint counts,
    so that :func:`load` reports it instead of training silently starting over. See :func:`save` for
    an example.

    Args:
        path: The directory.
        comm: The rank's communicator.
    """
    directory = _check_path(path)

    def look() -> bool:
        return exists(directory / _manifest.MANIFEST) or bool(RunDirectory(directory).find_newest())

    if not isinstance(comm, Communicator):
        raise ArgumentTypeError(f"comm must be a Communicator, got {type(comm).__name__}")
    exists_by_rank = comm._among_survivors(
        "optim.has_checkpoint",
        lambda members, ranks: LiveRanks(members, ranks).run(look),
    )
    return any(exists_by_rank.values())


def _read_manifest(path: Any, comm: Communicator) -> _manifest.Manifest:
    """Return the manifest of the last complete checkpoint in a directory; collective."""
    manifest: _manifest.Manifest = comm._among_survivors(
        "optim.load", lambda *group: find_checkpoint(LiveRanks(*group), _check_path(path))[1]
    )
    return manifest


def _leave_together(comm: Communicator) -> None:
    """End a save and a load with the first rank releasing the others.

    Simulated asynchronous ranks then continue in the same order after both. After a barrier, their
    order would depend on the order of arrival.
    """

    def release(members: Communicator, ranks: Sequence[int]) -> None:
        """Report to rank 0 and wait for its reply, which it sends once all have reported."""
        private = members._dup("release")
        others = range(1, members.size)
        if private.rank:
            private.sendrecv(0.0, 0, 0)
            return
        for rank in others:
            private.recv(rank)
        for request in [private.isend(0.0, rank) for rank in others]:
            request.wait()

    comm._among_survivors("checkpoint", release)


def _check_path(path: Any) -> Path:
    """Return a checkpoint directory as a ``Path``; raise for a URL or another type."""
    if not isinstance(path, (str, os.PathLike)):
        raise ArgumentTypeError(
            f"path must be a str or os.PathLike, got {type(path).__name__}; pass the checkpoint "
            "directory as the first argument"
        )
    # Match a single slash, since Path("s3://bucket") keeps only one. A scheme needs two characters,
    # which excludes drive letters.
    if re.match(r"[A-Za-z][\w+.-]+:/", text := os.fsdecode(path)):
        raise ArgumentError(
            f"path={text!r} is a URL, but checkpoints are saved only on file systems; pass a local "
            "or mounted directory, and copy it afterwards"
        )
    return Path(expand_home(text))


def _check_optimizers(optimizer: Any, others: dict[str, Any]) -> list[DistributedOptimizer]:
    """Check the type of ``optimizer``; return it and the distributed ones among ``others``."""
    if not isinstance(optimizer, DistributedOptimizer):
        raise ArgumentTypeError(
            f"optimizer must be a DistributedOptimizer, got {type(optimizer).__name__}; pass the "
            "wrapper here and other objects by keyword"
        )
    return [optimizer, *_state.distributed_optimizers(others).values()]
