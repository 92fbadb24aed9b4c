"""Gradient all-reduce."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from dectool import optim
from dectool.algorithms import State
from dectool.communicator import Communicator
from dectool.compat.bagua.torch_api.algorithms.base import Algorithm, AlgorithmImpl
from dectool.compat.bagua.torch_api.env import get_default_bucket_size


@dataclass(frozen=True)
class _Sum(optim.Strategy):
    """An all-reduce without state whose result is the sum of the gradients."""

    mean: optim.Strategy[State]

    kinds: ClassVar[Any] = {}

    def init(self, r: optim.Replica) -> State:
        return self.mean.init(r)

    def synchronize(self, r: optim.Replica, s: State) -> State:
        s = self.mean.synchronize(r, s)
        for parameter in r.trained:
            if parameter.grad is not None:
                parameter.grad.mul_(r.comm.size)
        return s

    def step(self, r: optim.Replica, s: State) -> State:
        return self.mean.step(r, s)

    def saved(self, r: optim.Replica, s: State) -> dict[str, Any]:
        return {}

    def restored(self, r: optim.Replica, saved: dict[str, Any]) -> State:
        return self.init(r)


class GradientAllReduceAlgorithmImpl(AlgorithmImpl):
    """Gradient all-reduce on buckets, as a base class of a script's own algorithms."""

    def __init__(
        self, process_group: Any, hierarchical: bool = False, average: bool = True
    ) -> None:
        super().__init__(process_group)
        self.hierarchical, self.average = hierarchical, average

    def init_operations(self, bagua_ddp: Any, bucket: Any) -> None:
        """Make an all-reduce the bucket's only operation."""
        bucket.clear_ops().append_centralized_synchronous_op(
            self.hierarchical, self.average, group=self.process_group
        )


@dataclass(eq=False)
class GradientAllReduceAlgorithm(Algorithm):
    """Averages or sums the gradients: :class:`dectool.optim.AllReduce`."""

    hierarchical: bool = False
    average: bool = True

    def strategy(self, comm: Communicator) -> optim.Strategy:
        """Return the strategy. Like NCCL's all-reduce, it is always aware of nodes."""
        mean = self._mean(comm)
        return mean if self.average else _Sum(mean)

    def _mean(self, comm: Communicator) -> optim.Strategy:
        return optim.AllReduce(bucket_bytes=get_default_bucket_size())
