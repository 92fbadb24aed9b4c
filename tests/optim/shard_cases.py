"""Every strategy and algorithm that runs on shards, scaled down to some dozen weights."""

import inspect
from typing import Any, NamedTuple

import torch

from dectool import algorithms, optim
from dectool.optim.strategies._from_algorithm import as_strategy
from dectool.testing.strategies import builtin_cases


class Case(NamedTuple):
    strategy: Any
    rows: int = 7  # of the first layer: shards of 4 and 3. The second has shards of 1 and 0.
    is_aligned: bool = False  # whether shards have the tiles of the whole tensor

    @property
    def shards(self):
        return self.strategy.traits.shards


def create_optimizer(strategy, parameters):
    if isinstance(strategy, optim.OneBitAdam | optim.QAdam):
        return torch.optim.AdamW(parameters, 0.01, eps=1e-3)
    return torch.optim.SGD(parameters, 0.05, weight_decay=0.01)


def list_algorithms():
    """Return the algorithms that can train a model, as strategies."""
    arguments = {"lr": 0.5, "period": 2, "warmup": 2, "penalty": 0.1, "condition": 4.0, "p": 0.5}
    arguments |= {"compressor": "minmax8", "gamma": 0.5, "theta": 2.0, "bound": 1, "radius": 1.0}
    arguments |= {"epsilon": 1.0}  # with the default, QAdam diverges after so short a warm-up
    strategies = {}
    for name in algorithms.__all__:
        cls = getattr(algorithms, name)
        is_algorithm = isinstance(cls, type) and issubclass(cls, algorithms.Algorithm)
        if not is_algorithm or inspect.isabstract(cls):
            continue
        if cls.uses_gradient and cls.evenly and cls.oracle == "gradient":
            accepted = inspect.signature(cls).parameters.keys() & arguments.keys()
            algorithm = cls(**{key: arguments[key] for key in accepted})
            strategies[f"algorithms.{name}"] = as_strategy(algorithm)
    return strategies


SHIPPED = {name: case.strategy for name, case in builtin_cases().items()} | list_algorithms()
CASES = {name: Case(strategy) for name, strategy in SHIPPED.items() if strategy.traits.shards} | {
    "SparseLoCo": Case(optim.SparseLoCo(every=2, keep=3, chunk=9)),
    "SparseLoCo-senders": Case(optim.SparseLoCo(every=2, keep=3, chunk=9, senders=True)),
    "SparseLoCo-aligned": Case(optim.SparseLoCo(2, 2, 4, bits=32), rows=8, is_aligned=True),
    "DeMo": Case(optim.DeMo(keep=2, chunk=3)),
    "DeMo-aligned": Case(optim.DeMo(keep=2, chunk=3), rows=12, is_aligned=True),
    "NoLoCo": Case(optim.NoLoCo(every=2)),
    "PowerSGD": Case(optim.PowerSGD(rank=1, warmup=1)),
    "DecoupledDiLoCo-unequal": Case(optim.DecoupledDiLoCo(every=2, batch=(1, 2, 3))),
    "DiLoCo-cast": Case(optim.DiLoCo(every=2, compressor="cast:bfloat16")),
    "DiLoCo-minmax8": Case(optim.DiLoCo(every=2, compressor="minmax8")),
    "LocalSGD-topk": Case(optim.LocalSGD(every=2, compressor="blocktopk:64")),
    "AllReduce-sign": Case(optim.AllReduce(compressor="sign", bucket_bytes=1)),
    "ATC-cast": Case(optim.ATC("cast:float16")),
    "QAdam-cast": Case(optim.QAdam(2, "cast:bfloat16")),
    "StreamingDiLoCo-whole": Case(optim.StreamingDiLoCo(every=2, fragments=1)),
}
