"""Arrays on a GPU that behave as NumPy arrays, for the steps of algorithms and for objectives.

Invariant: an operation gives NumPy's values, shape and dtype, up to rounding. It runs on the device
if it has an implementation there, and otherwise NumPy runs it on a host mirror of the memory.

These are the differences from NumPy that a user's code can meet:

- Where NumPy leaves a result open, it may differ: the order of ties in ``argsort`` (always stable
  here), the order within a partition, and the signs of singular vectors.
- Floating-point errors give no warning, and ``np.errstate`` has no effect.
- ``isinstance`` treats the arrays and their scalars as NumPy's, but ``type`` and ``is`` do not.
- Code that needs a real array raises: ``torch.from_numpy``, ``np.ma``, the result of ``jac`` in
  SciPy's L-BFGS-B, and ``shuffle`` of a generator other than ``comm.rng``. If that happens on all
  ranks in the first step of a training loop, the algorithm moves to the CPU, with a warning.
- The result of ``np.asarray(x)`` stays in sync with ``x``, which costs a copy at each use of ``x``.
- The host waits for ``if``, ``float``, ``min`` and ``math.sqrt`` of a value, for ``x[mask]``, and
  for ``solve``, ``inv``, ``cholesky``, ``svd`` and ``eigvalsh`` of ``np.linalg``.
- NumPy operands up to 128 KiB are cached on the device, and larger ones warn. So does a scalar such
  as ``np.sqrt(k)`` that turns float32 iterates into float64; write ``float(np.sqrt(k))``. ``solve``
  gives its warnings at its end, or after a minute. A simulation without ``offload`` instead starts
  over with its state on the CPU.

An algorithm's step gets a ``DeviceArray``, in ``solve`` and in training. The implementations on the
device use the Array API of PyTorch. Objectives run on the same arrays, so each is written once.
While a step runs, the communicator returns such arrays, and uploads the NumPy arrays that it is
given.

In a simulation, a ``DeviceArray`` with a rank axis is both the rows of ``Batched`` and the
buffer of "stacked". Only the product with W and the collectives differ from the host's
(``sim/stacked/_on_device``).

The modules are:

- ``_placement``: what other packages call. It does not import PyTorch.
- ``_device``: uploads, cached data, and the notes of CPU fallbacks, for one rank in one run.
- ``_array``: the array, which receives NumPy's calls through its dispatch protocols.
- ``_ufuncs``, ``_functions``, ``_indexing``: the implementations on the device.
- ``_host_views``: NumPy views of device memory.
- ``_errors``: recognizes the errors of CUDA.
- ``_generator``: ``comm.rng`` for arguments on the device.
"""

from __future__ import annotations

__all__: list[str] = []
