"""BAGUA's ``DistributedDataParallel``."""

from dectool.compat.bagua.torch_api.data_parallel import functional as functional
from dectool.compat.bagua.torch_api.data_parallel.distributed import DistributedDataParallel

__all__ = ["DistributedDataParallel"]
