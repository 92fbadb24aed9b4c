"""Hugging Face's ``Trainer`` with any strategy; needs the extra ``transformers``."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

from dectool._utils._optional import require

require("transformers", extra="transformers", purpose="dectool.integrations.transformers")

# ruff: noqa: E402 (the check comes first)
import transformers

from dectool import optim
from dectool._runtime._init import init
from dectool.algorithms import Algorithm
from dectool.communicator import Communicator, _ambient
from dectool.errors import UnsupportedOperation
from dectool.integrations import _framework, _loss_scale, _resuming
from dectool.integrations._resuming._trainer import TrainerLoop
from dectool.optim._strategy import averages_gradients

__all__ = ["Trainer"]

_RANKS = "dectool"
"""Subdirectory of a checkpoint with the state of each rank."""

_OVERRIDDEN = (
    "train",
    "compute_loss",
    "_wrap_model",
    "_finalize_training",
    "evaluation_loop",
    "save_model",
    "log",
    "_save_optimizer_and_scheduler",
    "_load_optimizer_and_scheduler",
)
_framework.check_version(transformers.Trainer, _OVERRIDDEN, "transformers")


class Trainer(transformers.Trainer):  # type: ignore[misc]
    """A ``transformers.Trainer`` that trains with a strategy instead of PyTorch's DDP.

    Evaluation, prediction and ``save_model`` use the mean of the ranks' models, so all ranks call
    them; after ``train()`` every rank holds that mean. A checkpoint has the mean in the usual files
    and each rank's state in ``dectool/``, from which training resumes exactly, also in the middle
    of a round. Logs gain ``time`` [s, virtual in a simulation], ``bytes_sent`` and, at each
    evaluation during training, ``consensus_distance``.

    Unless the strategy averages gradients, ``average_tokens_across_devices`` is turned off, as it
    would synchronize the ranks in every step. With that option, Transformers multiplies the loss of
    a model that takes ``**kwargs`` and ignores ``num_items_in_batch`` by the number of ranks.
    Advice then says that its scale depends on the strategy.

    Under ``mpiexec`` and ``srun``, call :func:`dectool.init` before creating ``TrainingArguments``.
    The ranks' states do not repeat frozen weights, such as the base model of LoRA.

    Args:
        *args: Arguments of ``transformers.Trainer``.
        strategy: The strategy; default: ``AllReduce()``. ``dectool run --strategy`` overrides it.
        comm: The rank's communicator; default: :func:`dectool.init`.
        **kwargs: Keyword arguments of ``transformers.Trainer``.

    Raises:
        ArgumentError: Trainer does not see all ranks; without a GPU it needs ``use_cpu=True``.
        UnsupportedOperation: Trainer is configured for DeepSpeed or FSDP.

    Example:
        >>> trainer = Trainer(model, args, strategy=optim.DiLoCo(every=50))  # doctest: +SKIP
        >>> trainer.train()  # doctest: +SKIP
    """

    def __init__(
        self,
        *args: object,
        strategy: optim.Strategy | Algorithm | None = None,
        comm: Communicator | None = None,
        **kwargs: object,
    ) -> None:
        self.comm = comm or init()
        self.strategy = _framework.choose_strategy(strategy)
        super().__init__(*args, **kwargs)
        _framework.check_ranks(self.comm, self.args.world_size, "without a GPU, pass use_cpu=True")
        if self.is_deepspeed_enabled or self.is_fsdp_enabled:
            raise UnsupportedOperation(
                "this Trainer does not support deepspeed= or fsdp=; remove the argument, or use "
                "fully_shard with optim.DistributedOptimizer in your own loop"
            )
        # Gathering the token counts would make the ranks wait in every step, and only a mean of
        # gradients needs them.
        if not averages_gradients(self.strategy):
            _loss_scale.keep_counts_local(self)

    @property
    def _in_training(self) -> optim.DistributedDataParallel | None:
        wrapped = isinstance(self.model_wrapped, optim.DistributedDataParallel)
        return self.model_wrapped if wrapped and self.is_in_train else None

    def train(self, *args: object, **kwargs: object) -> Any:
        """Train; a rank that rejoins after a failure starts at the step of the others."""
        with _resuming.follow(TrainerLoop, self, self.comm):
            return super().train(*args, **kwargs)

    def compute_loss(
        self,
        model: Any,
        inputs: object,
        return_outputs: bool = False,
        num_items_in_batch: object = None,
        **kwargs: object,
    ) -> Any:
        """Return Trainer's loss, with advice if its scale depends on the strategy."""
        inherited = super().compute_loss
        # By keyword, as Trainer calls it: a further base class may have another signature.
        compute = partial(inherited, model, inputs, return_outputs=return_outputs, **kwargs)
        if num_items_in_batch is None:
            return compute()
        is_overridden = (
            getattr(inherited, "__func__", None) is not transformers.Trainer.compute_loss
        )
        # Such a class need not apply the factor. A restarted rank replays steps without the model.
        if is_overridden or self.comm.restarts:
            return compute(num_items_in_batch=num_items_in_batch)
        has_report = _ambient.script is not None and _ambient.script.optimizers is not None
        warns = self.comm.rank == 0 and not has_report
        return _loss_scale.watch_loss(self, num_items_in_batch, compute, warns=warns)

    def _wrap_model(
        self, model: Any, training: bool = True, *args: object, **kwargs: object
    ) -> Any:
        """Wrap the model for training in dectool's ``DistributedDataParallel``."""
        model = super()._wrap_model(model, training, *args, **kwargs)
        if not training or isinstance(model, optim.DistributedDataParallel):
            return model
        # In evaluation mode, Accelerate prepares the model without wrapping it in PyTorch's DDP.
        model = self.accelerator.prepare_model(model, evaluation_mode=True)
        broadcast_buffers = self.args.ddp_broadcast_buffers
        return optim.DistributedDataParallel(
            model, self.strategy, self.comm, broadcast_buffers=broadcast_buffers
        )

    def _finalize_training(self, *args: object, **kwargs: object) -> Any:
        _framework.keep_average(self._in_training)
        return super()._finalize_training(*args, **kwargs)

    def evaluation_loop(self, *args: object, **kwargs: object) -> Any:
        """Evaluate the mean model, or predict with it."""
        # Measure it first: within the block, all ranks hold the same model.
        distance = _framework.consensus_distance(self._in_training)
        with _framework.averaged(self._in_training):
            output = super().evaluation_loop(*args, **kwargs)
        if self._in_training is not None:
            output.metrics["consensus_distance"] = distance
        return output

    def save_model(self, *args: object, **kwargs: object) -> None:
        """Save the mean model."""
        with _framework.averaged(self._in_training):
            super().save_model(*args, **kwargs)

    def log(self, logs: dict[str, float], *args: object, **kwargs: object) -> None:
        """Log values, with this rank's time and traffic."""
        logs = {**logs, "time": float(self.comm.now()), "bytes_sent": int(self.comm.bytes_sent)}
        super().log(logs, *args, **kwargs)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        """Save each rank's model, optimizer and scheduler, since they may differ; collective."""
        path = Path(output_dir, _RANKS)
        _framework.save_ranks(
            path, self.model_wrapped, [self.optimizer], scheduler=self.lr_scheduler
        )

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        """Restore each rank's state, or Trainer's usual files if the checkpoint lacks it."""
        if checkpoint is None or not optim.has_checkpoint(Path(checkpoint, _RANKS), self.comm):
            super()._load_optimizer_and_scheduler(checkpoint)  # saved by a plain Trainer
            return
        path = Path(checkpoint, _RANKS)
        _framework.load_ranks(
            path, self.model_wrapped, [self.optimizer], scheduler=self.lr_scheduler
        )
