"""Both compatibility layers in a script, beside its own NCCL group."""

import bagua.torch_api as bagua
import torch
import torch.distributed as dist

import dectool
import tests.cuda.stub.kernels  # noqa: F401 (registers the operators)
from tests.cuda import compat_cases
from tests.cuda.checks import checked

torch.cuda.set_device(bagua.get_local_rank())
bagua.init_process_group()
comm = dectool.init()
for cases in (compat_cases.BLUEFOG, compat_cases.BAGUA, {"dist": compat_cases.use_torch_group}):
    checked(comm, compat_cases.compare, cases)
print(f"rank {dist.get_rank()}: all equal")
