"""The warning for a strategy whose compressor exists only for the CPU.

Invariant: such a strategy still trains correctly, so this module only warns.
"""

from __future__ import annotations

import warnings

from dectool.communicator.arrays._devices import resident_with
from dectool.compression import COMPRESSORS, BlockTopK, get
from dectool.compression._compressor import find_kernel_info
from dectool.errors import AdviceWarning
from dectool.optim._replica import Replica
from dectool.optim.strategies.atc import ATC
from dectool.optim.strategies.awc import AWC
from dectool.optim.strategies.choco import CHOCO


def warn_of_host_copies(strategy: object, r: Replica) -> None:
    """Warn, on rank 0, if every exchange copies a model from its GPU to the host and back.

    That happens if the strategy's compressor has no GPU implementation for the model's dtypes.
    The warning names the alternatives that have one.
    """
    if r.comm.rank or not r.on_device:
        return
    # PerNode wraps the strategy that communicates between nodes.
    strategy = getattr(strategy, "between", strategy)
    compressor = vars(strategy).get("compressor")
    gossips = isinstance(strategy, (ATC, AWC, CHOCO))
    # Gossip strategies have their own BlockTopK for GPUs.
    if compressor is None or (type(compressor) is BlockTopK and gossips):
        return
    # The model's dtypes that this compressor handles only on the CPU.
    cpu_only = sorted({bucket.dtype for bucket in r.x} - set(resident_with(compressor)))
    if not cpu_only:
        return
    what = f"the compressor {compressor.name}"
    if resident_with(compressor):
        what += f" for {cpu_only[0]}"
    examples = {name: info.example for name in COMPRESSORS if (info := find_kernel_info(name))}
    gpu_dtypes = {name: resident_with(get(spec)) for name, spec in examples.items()}
    names = [name for name, dtypes in gpu_dtypes.items() if set(cpu_only) <= set(dtypes)]
    # Join the names as "a, b or c".
    fix = " or ".join(filter(None, [", ".join(names[:-1]), *names[-1:]])) or "no compressor"
    warnings.warn(
        f"{what} runs on the CPU, so each exchange copies the model from the GPU and back; to stay "
        f"on the GPU, use {fix}",
        AdviceWarning,
        stacklevel=3,
    )
