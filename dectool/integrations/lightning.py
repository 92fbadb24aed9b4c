"""A Lightning strategy that trains with any of dectool's; needs the extra ``lightning``."""

from __future__ import annotations

import hashlib
import shutil
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from dectool._utils._optional import require

require("lightning", extra="lightning", purpose="dectool.integrations.lightning")

# ruff: noqa: E402 (the check comes first)
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.strategies import DDPStrategy

from dectool import optim
from dectool._runtime._init import init
from dectool.algorithms import Algorithm
from dectool.communicator import Communicator
from dectool.integrations import _framework, _resuming
from dectool.integrations._resuming._lightning import LightningLoop
from dectool.optim._checkpoint._storage import digest
from dectool.optim._engine._serialization import KEY

__all__ = ["DecentralizedStrategy"]

_Checkpoint = dict[str, Any]

_OVERRIDDEN = (
    "_configure_launcher",
    "_setup_model",
    "setup",
    "teardown",
    "on_validation_start",
    "on_validation_end",
    "on_train_end",
    "save_checkpoint",
    "load_checkpoint",
    "load_optimizer_state_dict",
    "remove_checkpoint",
)
_framework.check_version(DDPStrategy, _OVERRIDDEN, "lightning")


class DecentralizedStrategy(DDPStrategy):  # type: ignore[misc]
    """Lightning's ``DDPStrategy`` with a strategy of dectool in place of PyTorch's DDP.

    Validation uses the mean of the ranks' models, and after ``fit`` every rank holds that mean.
    ``NAME.ckpt`` has the mean; ``NAME.ckpt.ranks/`` has each rank's state, from which training
    resumes exactly, also in the middle of a round. That state is used only with the weights and
    step that it was saved with. Weight averaging (EMA, SWA) follows the mean model.

    Only checkpoints from the end of an epoch resume exactly, since Lightning restarts the data
    loader when it resumes within one. The ranks' states are saved only to local paths, and not with
    ``ZeroRedundancyOptimizer``; without them, all ranks resume from ``NAME.ckpt``.

    Loggers get ``time`` [s, virtual in a simulation], ``bytes_sent`` and ``consensus_distance`` at
    each validation and at the end.

    Start the script with ``dectool run``, ``torchrun``, ``mpiexec`` or ``srun``: Lightning must not
    start the processes itself.

    Args:
        strategy: The strategy; default: ``AllReduce()``. ``dectool run --strategy`` overrides it.
        comm: The rank's communicator; default: :func:`dectool.init`.
        **kwargs: Keyword arguments of ``DDPStrategy``.

    Raises:
        ArgumentError: ``devices`` times ``num_nodes`` is not the number of ranks.

    Example:
        >>> strategy = DecentralizedStrategy(optim.DiLoCo(every=50))  # doctest: +SKIP
        >>> lightning.Trainer(strategy=strategy, devices=4).fit(model)  # doctest: +SKIP
    """

    model: Any

    def __init__(
        self,
        strategy: optim.Strategy | Algorithm | None = None,
        comm: Communicator | None = None,
        **kwargs: object,
    ) -> None:
        self.comm = comm or init()
        self.strategy = _framework.choose_strategy(strategy)
        # While it is open, the module holds the mean model instead of this rank's.
        self._mean = ExitStack()
        # Holds the hooks that let a restarted rank skip to a peer's step, until teardown.
        self._loop = ExitStack()
        self._validating = False  # if so, the mean must stay in place after a save
        # The hash of the checkpoint that Lightning has loaded; see _belongs.
        self._resumed: str | None = None
        super().__init__(**kwargs)

    @property
    def _is_training(self) -> bool:
        return isinstance(self.model, optim.DistributedDataParallel)

    def _configure_launcher(self) -> None:
        advice = f"pass devices and num_nodes whose product is {self.comm.size}"
        _framework.check_ranks(self.comm, self.num_nodes * self.num_processes, advice)
        super()._configure_launcher()

    def _setup_model(self, model: torch.nn.Module) -> optim.DistributedDataParallel:
        options = {"device_ids": self.determine_ddp_device_ids(), **self._ddp_kwargs}
        return optim.DistributedDataParallel(model, self.strategy, self.comm, **options)

    def setup(self, trainer: Trainer) -> None:
        """Wrap the model; a rank that rejoins after a failure starts at the step of the others."""
        super().setup(trainer)
        self._loop.enter_context(_resuming.follow(LightningLoop, trainer, self.comm))

    def teardown(self) -> None:
        """Release the model."""
        self._loop.close()
        super().teardown()

    def _log(self) -> None:
        """Log the time, traffic and consensus distance, if a model is being trained; collective."""
        if self._is_training and self.model._steppers:
            metrics = {
                "time": float(self.comm.now()),
                "bytes_sent": float(self.comm.bytes_sent),
                "consensus_distance": _framework.consensus_distance(self.model),
            }
            trainer = self.lightning_module.trainer
            for logger in trainer.loggers:
                logger.log_metrics(metrics, step=trainer.global_step)

    def _average_weight_averages(self) -> None:
        """Average the EMA and SWA copies of the model over the ranks; collective.

        They are found among the attributes of the callbacks and of the Lightning module.
        """
        callbacks = self.lightning_module.trainer.callbacks
        attributes = (
            x for owner in (*callbacks, self.lightning_module) for x in vars(owner).values()
        )
        copies = [x for x in attributes if isinstance(x, torch.optim.swa_utils.AveragedModel)]
        # StochasticWeightAveraging keeps a plain copy of the model.
        copies += [
            x for callback in callbacks if (x := vars(callback).get("_average_model")) is not None
        ]
        _framework.average_copies(self.model, list(dict.fromkeys(copies)))

    def on_validation_start(self) -> None:
        """Switch to the mean model."""
        self._log()
        self._validating = True
        self._average_weight_averages()
        self._mean.enter_context(_framework.averaged(self.model))

    def on_validation_end(self) -> None:
        """Switch back to this rank's model."""
        self._validating = False
        self._mean.close()

    def on_train_end(self) -> None:
        """Give every rank the mean model."""
        self._log()
        _framework.keep_average(self.model)

    def save_checkpoint(
        self, checkpoint: _Checkpoint, filepath: str | Path, storage_options: object = None
    ) -> None:
        """Save Lightning's file with the mean model, then each rank's state."""
        # During validation the module already holds the mean; closing self._mean undoes either
        # swap.
        if not self._validating:
            self._average_weight_averages()
            self._mean.enter_context(_framework.averaged(self.model))
        # The checkpoint references the module's tensors, so it now has the mean too.
        super().save_checkpoint(checkpoint, filepath, storage_options)
        resumable = self._is_training and "optimizer_states" in checkpoint
        resumable = resumable and _framework.can_save_ranks(filepath, self.optimizers)
        # A hash of the mean model ties the ranks' files to this checkpoint; see _belongs.
        owner = _identify(checkpoint) if resumable and self.is_global_zero else None
        self._mean.close()
        if resumable:
            _framework.save_ranks(
                _locate_ranks(filepath), self.model, self.optimizers, self.broadcast(owner)
            )
        # Validation continues, and needs the mean again.
        if self._validating:
            self._mean.enter_context(_framework.averaged(self.model))

    def load_checkpoint(self, *args: object, **kwargs: object) -> _Checkpoint:
        """Read Lightning's file."""
        checkpoint: _Checkpoint = super().load_checkpoint(*args, **kwargs)
        self._resumed = _identify(checkpoint)  # before callbacks change it
        return checkpoint

    def load_optimizer_state_dict(self, checkpoint: _Checkpoint) -> None:
        """Restore each rank's state; without it, all ranks continue from the mean model."""
        super().load_optimizer_state_dict(checkpoint)
        filepath = self.lightning_module.trainer.ckpt_path
        if not _framework.can_save_ranks(filepath, self.optimizers):
            return
        path = _locate_ranks(filepath)
        if optim.has_checkpoint(path, self.comm) and self._belongs(path, checkpoint):
            _framework.load_ranks(path, self.model, self.optimizers)

    def _belongs(self, path: Path, checkpoint: _Checkpoint) -> bool:
        """Return whether the ranks' files were saved together with Lightning's.

        Lightning's file may have been replaced since, and the ranks' states in ``path`` would then
        overwrite its weights with stale ones.
        """
        manifest = optim.checkpoint._read_manifest(path, self.comm)
        # Earlier formats record no owner, only the step.
        if manifest.format >= 3:
            return manifest.owner == self._resumed
        steps = [state.get(KEY, {}).get("step") for state in checkpoint["optimizer_states"]]
        return manifest.step in steps

    def remove_checkpoint(self, filepath: str | Path) -> None:
        """Remove a checkpoint with the state of its ranks."""
        if self.local_rank == 0 and not Path(filepath).is_symlink():
            shutil.rmtree(_locate_ranks(filepath), ignore_errors=True)
        super().remove_checkpoint(filepath)


def _locate_ranks(filepath: str | Path) -> Path:
    return Path(f"{Path(filepath).expanduser().resolve()}.ranks")


def _identify(checkpoint: _Checkpoint) -> str:
    """Return a hash of a checkpoint's step and weights."""
    result = hashlib.sha256(str(checkpoint.get("global_step")).encode())
    for name, value in checkpoint["state_dict"].items():
        if isinstance(value, torch.Tensor) and value.layout == torch.strided:
            result.update(digest(name, value.detach()))
    return result.hexdigest()
