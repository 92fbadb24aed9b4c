"""``with_bagua``, which importing this module adds to every ``torch.nn.Module``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from dectool._utils._patches import BAGUA
from dectool.compat.bagua.torch_api.data_parallel.distributed import DistributedDataParallel


class BaguaModule:
    """The method that BAGUA adds to ``torch.nn.Module``."""

    def with_bagua(
        self: Any,
        optimizers: Sequence[torch.optim.Optimizer],
        algorithm: Any,
        process_group: Any = None,
        do_flatten: bool = True,
    ) -> Any:
        """Train this model with an algorithm, and return it; call it again to switch algorithms.

        Parameters are always flattened, whatever ``do_flatten`` says.
        """
        if vars(self).pop("bagua_ddp", None) is None:
            self.register_forward_pre_hook(_prepare)
            self.register_forward_hook(_finish, always_call=True)
        ddp = DistributedDataParallel(
            self, process_group=process_group, optimizers=optimizers, algorithm=algorithm
        )
        # Not by setattr, which would make the wrapper a submodule.
        vars(self).update({k: v for k, v in vars(ddp).items() if k.startswith("bagua_")})
        vars(self)["bagua_ddp"] = ddp
        return self


def _prepare(module: Any, inputs: Any) -> None:
    module.bagua_ddp.prepare()


def _finish(module: Any, inputs: Any, output: Any) -> None:
    module.bagua_ddp._after_forward()


BAGUA.set(torch.nn.Module, "with_bagua", BaguaModule.with_bagua)
