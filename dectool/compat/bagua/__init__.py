"""BAGUA's modules: ``torch_api``.

The five synchronous algorithms reproduce the weight norms that BAGUA's own GPU tests assert, to a
relative error below 10⁻⁶. These bugs of BAGUA are fixed, so results can differ:

- After its warm-up, QAdam applies the ``weight_decay`` and ``betas`` of each group, and leaves
  entries alone whose gradients were zero. It still drops the last gradient of the warm-up.
- 8-bit codes are clipped instead of wrapping around.
- Buffers, such as BatchNorm statistics, start as those of rank 0.
- A model with several dtypes has buckets for each.
- ``async`` counts optimizer steps for its warm-up, and not evaluation passes.

There are also these differences:

- Buckets and quantization chunks have other boundaries, so 8-bit results on several nodes differ by
  rounding errors. ``do_flatten`` and ``find_unused_parameters`` have no effect.
- Gradient all-reduce and QAdam use the hierarchy of several nodes, whatever ``hierarchical`` says.
  With hierarchical ByteGrad or QAdam on one node, only rank 0 holds optimizer state.
- ``async`` runs its all-reduce on a one-sided window, through host memory.
- ``decentralized`` replaces the weights by their average in ``optimizer.step()``.
- The low-precision decentralized algorithm has no buckets and no overlap. ``optim.AWC("minmax8")``
  has both, but keeps the rounding error in the model.
- The load-balancing sampler shuffles with other random numbers. All ranks must create its batch
  sampler and call ``set_epoch``.
- The autotuner's statistics, a bucket's decentralized and asynchronous operations, and the
  ``AlgorithmImpl`` of built-in algorithms other than gradient all-reduce are not provided.

A custom ``AlgorithmImpl`` has its tensors, buckets, hooks and operations, with these differences:

- A bucket's operations run in the calling thread when its last tensor is ready. For overlap,
  checkpoints and fault tolerance, give the algorithm a method ``strategy(comm)`` that returns a
  :class:`dectool.optim.Strategy` instead.
- ``bucket.backend_tensor`` is a flat copy, which is written back when a Python operation returns.
- Parameters that a backward pass does not reach get a zero gradient, and their hook is called at
  its end.
"""

from dectool.compat import _common

__all__: list[str] = []

__version__ = "0.9.2"
"""The release of BAGUA whose API this is."""

__getattr__ = _common.left_out(
    __name__,
    {
        "distributed": "'dectool run' or torchrun to launch the script",
        "script": "'dectool run --hosts' to launch the script",
        "service": "dectool.optim.AllReduce, which chooses its buckets without an autotuner",
    },
)
