"""BlueFog's PyTorch API: ``import dectool.compat.bluefog.torch as bf``."""

import importlib as _importlib
import typing as _typing

from dectool._utils._optional import require as _require

_require("torch", extra="torch", purpose="dectool.compat.bluefog.torch")

# ruff: noqa: E402 (torch comes first)
from dectool.compat import _common
from dectool.compat.bluefog.common.topology_util import *
from dectool.compat.bluefog.torch.mpi_ops import *
from dectool.compat.bluefog.torch.topology_util import *
from dectool.compat.bluefog.torch.utility import *

if _typing.TYPE_CHECKING:
    from dectool.compat.bluefog.torch.optimizers import *

_OF_OPTIMIZERS = (
    "CommunicationType",
    "DistributedGradientAllreduceOptimizer",
    "DistributedAdaptThenCombineOptimizer",
    "DistributedAdaptWithCombineOptimizer",
    "DistributedAllreduceOptimizer",
    "DistributedNeighborAllreduceOptimizer",
    "DistributedHierarchicalNeighborAllreduceOptimizer",
    "DistributedWinPutOptimizer",
    "DistributedPullGetOptimizer",
    "DistributedPushSumOptimizer",
)
"""These are imported on first use, since ``dectool.optim`` imports PyTorch's compiler."""

__all__ = _common.find_exports(globals())
__all__ += _OF_OPTIMIZERS


def __getattr__(name: str) -> _typing.Any:
    if name == "optimizers":
        return _importlib.import_module(f"{__name__}.optimizers")
    if name in _OF_OPTIMIZERS:
        return getattr(__getattr__("optimizers"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *_OF_OPTIMIZERS})
