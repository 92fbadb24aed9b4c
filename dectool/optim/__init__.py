r"""Decentralized training with PyTorch: two extra lines in a training loop, on every backend.

Example:
    >>> import torch, dectool
    >>> from dectool import optim, topology
    >>> def train(comm):
    ...     torch.manual_seed(0)
    ...     model = torch.nn.Linear(2, 1)
    ...     sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    ...     optimizer = optim.DistributedOptimizer(sgd, comm, optim.ATC(), model=model)
    ...     x, y = torch.randn(64, 2), torch.zeros(64, 1)
    ...     for x, y in optim.loader((x, y), comm, batch_size=4):
    ...         loss = torch.nn.functional.mse_loss(model(x), y)
    ...         loss.backward()
    ...         optimizer.step()
    ...         optimizer.zero_grad()
    ...     return loss.item()
    >>> losses = dectool.run(train, backend="sim", topology=topology.ring(4)).values
    >>> len(losses)
    4
"""

from dectool._utils._optional import require as _require

_require("torch", extra="torch", purpose="dectool.optim")

# ruff: noqa: E402 (torch comes first)
from dectool.optim._as_optimizer import AsOptimizer
from dectool.optim._data._loader import Loader, loader
from dectool.optim._ddp import DistributedDataParallel
from dectool.optim._optimizer import DistributedOptimizer
from dectool.optim._replica import Replica
from dectool.optim._strategy import Periodic, Strategy, Tolerance
from dectool.optim._traits import Traits
from dectool.optim.checkpoint import has_checkpoint, load, save
from dectool.optim.flops import count_flops
from dectool.optim.grad_scaler import GradScaler
from dectool.optim.record import Curves, Record

# In the order in which lists show them.
# isort: off
from dectool.optim.strategies.all_reduce import AllReduce
from dectool.optim.strategies.powersgd import PowerSGD
from dectool.optim.strategies.one_bit_adam import OneBitAdam
from dectool.optim.strategies.qadam import QAdam
from dectool.optim.strategies.demo import DeMo
from dectool.optim.strategies.awc import AWC
from dectool.optim.strategies.atc import ATC
from dectool.optim.strategies.choco import CHOCO
from dectool.optim.strategies.quasi_global_momentum import QuasiGlobalMomentum
from dectool.optim.strategies.gradient_tracking import GradientTracking
from dectool.optim.strategies.exact_diffusion import ExactDiffusion
from dectool.optim.strategies.sgp import SGP
from dectool.optim.strategies.hierarchical import Hierarchical
from dectool.optim.strategies.sparta import SPARTA
from dectool.optim.strategies.local_sgd import LocalSGD
from dectool.optim.strategies.slowmo import SlowMo
from dectool.optim.strategies.diloco import DiLoCo
from dectool.optim.strategies.streaming_diloco import StreamingDiLoCo
from dectool.optim.strategies.eager_diloco import EagerDiLoCo
from dectool.optim.strategies.noloco import NoLoCo
from dectool.optim.strategies.sparse_loco import SparseLoCo
from dectool.optim.strategies.decoupled_diloco import DecoupledDiLoCo
from dectool.optim.strategies.window_average import WindowAverage
from dectool.optim.strategies.adpsgd import ADPSGD
from dectool.optim.strategies.overlap_sgp import OverlapSGP
from dectool.optim.strategies.asynchronous_local_sgd import AsynchronousLocalSGD
from dectool.optim.strategies.per_node import PerNode
# isort: on

__all__ = [
    "ADPSGD",
    "ATC",
    "AWC",
    "CHOCO",
    "SGP",
    "SPARTA",
    "AllReduce",
    "AsOptimizer",
    "AsynchronousLocalSGD",
    "Curves",
    "DeMo",
    "DecoupledDiLoCo",
    "DiLoCo",
    "DistributedDataParallel",
    "DistributedOptimizer",
    "EagerDiLoCo",
    "ExactDiffusion",
    "GradScaler",
    "GradientTracking",
    "Hierarchical",
    "Loader",
    "LocalSGD",
    "NoLoCo",
    "OneBitAdam",
    "OverlapSGP",
    "PerNode",
    "Periodic",
    "PowerSGD",
    "QAdam",
    "QuasiGlobalMomentum",
    "Record",
    "Replica",
    "SlowMo",
    "SparseLoCo",
    "Strategy",
    "StreamingDiLoCo",
    "Tolerance",
    "Traits",
    "WindowAverage",
    "count_flops",
    "has_checkpoint",
    "load",
    "loader",
    "save",
]
