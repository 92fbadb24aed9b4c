"""BlueFog's PyTorch API: ``import dectool.compat.bluefog.torch as bf``."""

from dectool._utils._optional import require as _require

_require("torch", extra="torch", purpose="dectool.compat.bluefog.torch")

# ruff: noqa: E402 (torch comes first)
from dectool.compat import _common
from dectool.compat.bluefog.common.topology_util import *
from dectool.compat.bluefog.torch.mpi_ops import *
from dectool.compat.bluefog.torch.optimizers import *
from dectool.compat.bluefog.torch.topology_util import *
from dectool.compat.bluefog.torch.utility import *

__all__ = _common.find_exports(globals())
