"""BAGUA's PyTorch API: ``import dectool.compat.bagua.torch_api as bagua``."""

from dectool._utils._optional import require as _require

_require("torch", extra="torch", purpose="dectool.compat.bagua.torch_api")

# ruff: noqa: E402 (torch comes first)
from dectool.compat import _common
from dectool.compat.bagua.torch_api import (
    algorithms as algorithms,
    contrib as contrib,
    data_parallel as data_parallel,
    utils as utils,
)
from dectool.compat.bagua.torch_api.bucket import BaguaBucket as BaguaBucket
from dectool.compat.bagua.torch_api.communication import *
from dectool.compat.bagua.torch_api.distributed import BaguaModule as BaguaModule
from dectool.compat.bagua.torch_api.env import *
from dectool.compat.bagua.torch_api.tensor import BaguaTensor as BaguaTensor

__all__ = _common.find_exports(globals())

_MOE = "DeepSpeed's deepspeed.moe, from which BAGUA's mixture of experts derives"
__getattr__ = _common.left_out(
    __name__,
    {
        **dict.fromkeys(("moe", "model_parallel"), _MOE),
        "checkpoint": "dectool.optim.save and dectool.optim.load",
    },
)
