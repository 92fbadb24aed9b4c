"""GPU support: a thin device abstraction, and the transports built on it.

Start with `_device.py` (interface), `_streams.py` (ordering) and `_links.py` (transports).
`_visibility.py` lists the GPUs of a process, and `_selection.py` selects its device.

GPU arrays stay on the device, as buffers that are sliced, copied and summed like host buffers
(`communicator/arrays/_devices.py`). Only the exchange of messages and NCCL's own collectives differ
(`backends/mpi/operations/_on_devices.py`). NCCL hangs on a mismatch, so `_transfer_checks.py`
checks that ranks agree on each transfer, and `_watchdog.py` that it ends. All this code uses the
interface in `_device.py`, which is implemented on CuPy, on PyTorch and by a mock. A *branch* is
work on a side stream, with the memory that it keeps alive.

A compressed mean is planned once for each shape, for the communicator and the DDP hook
(`_mean_plan.py`). On "stacked", one batch of kernels compresses all rows (`_row_codec.py`).

These details complete :doc:`/gpus`:

- All ranks must make the same choice between the transports "nccl" and "torch". If ranks share
  GPUs, both connect those with the same index on their GPU. "torch" needs rank 0's host name.
- Before NCCL 2.26, or without ``NCCL_LAUNCH_ORDER_IMPLICIT=1``, all transfers share one stream.
- Of several wrapped models in one backward pass, only the first overlaps with it. If the first
  other collective in a backward pass comes after the first step, that step must reach the same
  parameters on all ranks. After three steps, writes to ``.grad.data`` are checked every 100 steps.
- ``minmax8`` and ``topk`` also have kernels for float64; ``qsgd`` with Elias coding has none.
  Kernels are compiled by NVRTC at first use, and cached in ``~/.cache/dectool``. On AMD GPUs, or if
  that fails, PyTorch's operators replace those of ``minmax8`` and the casts.
- A compressed all-reduce cuts its shards differently from the simulator, except in the step of an
  algorithm. ``deterministic=True`` does not preserve the payloads of NaNs. In a run that survives
  failures, the messages of ``SparseLoCo`` pass through host memory.
- Replays of a CUDA graph have no timeout, and do not increment the step or message counters.
"""

__all__: list[str] = []
