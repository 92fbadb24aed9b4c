"""Centralized baseline: the mean gradient on all ranks."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, field
from typing import Any, ClassVar, final

from dectool._utils._checks import check_flag, check_int
from dectool.algorithms import State
from dectool.communicator.operations._collectives import FAMILIES, check_algorithm
from dectool.compression import Cast, Compressor, Identity
from dectool.optim._pipeline._gradients import GradientBuckets
from dectool.optim._pipeline._mean import ERRORS, check_feedback, init_errors, restore_errors
from dectool.optim._replica import Replica
from dectool.optim._strategy import Kinds, Strategy
from dectool.optim._traits import COMPRESSED, NOTHING, Traits, shards_under
from dectool.optim.strategies._options import as_compressor, resolved


@final
@dataclass(frozen=True)
class AllReduce(Strategy[State]):
    r"""Gradient all-reduce (data parallel), as in PyTorch's ``DistributedDataParallel``.

    .. math:: x^{k+1} = \mathrm{step}\Big(x^k, \frac1n \sum_j \nabla f_j(x^k)\Big)

    Works with any optimizer; the topology is not used. Each rank sends 2(n-1)/n times the model per
    step, or more for a small model, whose all-reduce takes fewer rounds instead.
    With ``sync="backward"``, gradients are sent in buckets during the backward pass, and with
    several ranks per node they are reduced within the node first. A compressor applies to each
    bucket, and only between nodes.

    On the CPU cores of a single host, buckets are sent after the backward pass, which they would
    only slow down. Between hosts, the mean of a CPU gradient may replace the memory of ``.grad``,
    which stays the same tensor object. A run with error feedback resumes with the bucket size of
    its checkpoint. Over NCCL, buckets of the default size are sent in groups of up to a quarter of
    the model or 25 MiB, which saves host time. With a compressor, a group has up to half of the
    model or 100 MiB, and each bucket is still compressed by itself.

    Args:
        algorithm: All-reduce algorithm; see :meth:`dectool.Communicator.allreduce`. "flat" turns
            the hierarchy off. With ``sync="step"``, error feedback and no ``bucket_bytes``, "auto"
            is flat too.
        compressor: A compressor of fixed size, or its name, such as "sign" or "minmax8".
        bucket_bytes: Maximum size of a bucket; 1 turns tensor fusion off. Default: 1/16 of the
            model, between 4 and 25 MiB, but at least 1/32 of it; with ``sync="step"``, one message
            after the backward pass. With ``sync="step"``, buckets require ``optimizer.no_sync()``
            for gradient accumulation and ``optimizer.clip_grad_norm_`` for clipping.
        error_feedback: Whether compression errors are added to the next gradient. Default: yes,
            except for a cast with ``bucket_bytes``. A parameter that no rank has used keeps its
            error until it has a gradient again.
        overlap: Whether buckets are sent during the backward pass, instead of after it.
        reorder: Whether buckets are sent in the order in which the first backward pass completed
            them, instead of the reverse order of the parameters.

    References:
        S. Li et al., PyTorch Distributed, PVLDB 13(12), 2020; for error feedback, S. P.
        Karimireddy, Q. Rebjock, S. Stich & M. Jaggi, Error feedback fixes SignSGD, ICML 2019.
    """

    algorithm: str = "auto"
    compressor: Compressor | str | None = None
    bucket_bytes: int | None = field(default=None, repr=False)  # may change when a run resumes
    _: KW_ONLY
    error_feedback: bool | None = field(default=None, repr=False)
    overlap: bool = field(default=True, repr=False)
    reorder: bool = field(default=True, repr=False)

    only_averages_gradients: ClassVar[bool] = True
    kinds: ClassVar[Kinds] = ERRORS

    def __post_init__(self) -> None:
        """Validate the arguments."""
        object.__setattr__(self, "compressor", as_compressor(self.name, self.compressor))
        check_algorithm(self.algorithm)
        if self.bucket_bytes is not None:
            check_int(f"{self.name}: bucket_bytes", self.bucket_bytes, 1)
        if self.error_feedback is not None:
            check_flag(f"{self.name}: error_feedback", self.error_feedback)
        check_flag(f"{self.name}: overlap", self.overlap)
        check_flag(f"{self.name}: reorder", self.reorder)

    @property
    def traits(self) -> Traits:
        """Without compression, the updates are those of DDP."""
        # For the planner: how training differs from DDP, whether all nodes do the same at the same
        # time (`symmetric`), and whether the first step is like all others (`starts_steady`).
        return Traits(
            NOTHING if isinstance(self.compressor, Identity | None) else COMPRESSED,
            symmetric=self.algorithm in (*FAMILIES, "ring"),
            starts_steady=self.algorithm == "auto",
            shards=shards_under(self.compressor),
        )

    @property
    def _has_errors(self) -> bool:
        """Whether error feedback is on; by default it is, except for a cast with ``bucket_bytes``.

        It is always off without a compressor.
        """
        if self.compressor is None or self.error_feedback is not None:
            return self.compressor is not None and bool(self.error_feedback)
        return self.bucket_bytes is None or not isinstance(self.compressor, Cast)

    @property
    def capturable(self) -> bool:
        """True without error feedback, whose errors alternate between two arrays."""
        return not self._has_errors

    def init(self, r: Replica) -> State:
        """Initialize the error feedback to zero."""
        # Create the buckets now, so that the first backward pass already fills them.
        spans = self._buckets(r).spans
        if not self._has_errors:
            return State()
        remedy = "pass error_feedback=False, or use"
        check_feedback(self.name, r, resolved(self.compressor), spans, remedy)
        return init_errors(r)

    def _buckets(self, r: Replica) -> GradientBuckets:
        """Return the replica's gradient buckets for these options."""
        # None means one message per dtype, after the backward pass.
        max_bytes = self.bucket_bytes or ("auto" if r.sync == "backward" else None)
        algorithm = self.algorithm
        # A compressed mean is either hierarchical or flat, so named algorithms such as "ring"
        # become flat. So does "auto" for error feedback without buckets.
        unbucketed = self._has_errors and max_bytes is None and algorithm == "auto"
        if unbucketed or (self.compressor is not None and algorithm not in FAMILIES):
            algorithm = "flat"
        options = {
            "algorithm": algorithm,
            "compressor": self.compressor,
            "error_feedback": self._has_errors,
            "overlap": self.overlap,
            "reorder": self.reorder,
        }
        return r.gradient_buckets(max_bytes, options)

    def synchronize(self, r: Replica, s: State) -> State:
        """Average the gradients."""
        return self._buckets(r).average(s)

    def step(self, r: Replica, s: State) -> State:
        """Descend along the mean gradient."""
        r.descend()
        return s

    def restored(self, r: Replica, saved: dict[str, Any]) -> State:
        """Return the saved error feedback, which starts from zero if it was turned on since."""
        return restore_errors(r, saved) if saved and self._has_errors else self.init(r)
