"""BlueFog's modules: ``torch`` and ``common``.

These bugs of BlueFog are fixed, so results can differ:

- In-neighbors that static ``src_weights`` omit have weight 0, and empty ``src_weights`` do not
  scale the input in place.
- ``set_topology`` applies ``is_weighted`` also if the graph is the same.
- ``ExponentialGraph(244, 3)`` has the edges of distance 243.
- The columns of the matrix of ``InferSourceFromDestinationRanks`` sum to 1.
- Several ``win_put_nonblocking`` on one window complete in order.
- Adapt-then-combine uses the sum of accumulated gradients, respects clipping, and calls the own
  step of ``AdamW`` instead of applying L2 regularization.
- Parameters of modules that have children are averaged.
- ``DistributedPullGetOptimizer`` works, and ``DistributedPushSumOptimizer`` loses no mass.
- Wrapping an optimizer keeps its loaded state, and ``broadcast_optimizer_state`` takes no step.
- An optimizer's ``neighbor_weights`` and ``send_neighbors`` apply.

There are also these differences:

- All calls must come from one thread. A non-blocking call still waits for ``enable_topo_check``,
  for ``require_mutex``, and for a hierarchical average with given weights. Its result, also in
  place, appears in ``synchronize``. The topology check pairs calls by their order, not by name.
- A window holds a copy of its tensor. ``win_get`` sees what the owner's tensor held at its last
  collective, barrier or operation on that window. ``get_win_version`` counts accumulations too.
  Each rank has one mutex per window.
- A one-sided transfer takes at least ``BLUEFOG_CYCLE_TIME``; set it to 0 for full speed. A window
  optimizer that has received nothing new waits up to 20 cycles, unless you call
  ``set_skip_negotiate_stage(True)``.
- Uniform averages of tensors above 256 KiB multiply by 1/n instead of dividing the sum, which can
  change the last bits.
- The timeline shows operations and your own activities, but not the layers of a model.
- An optimizer's dynamic weights that are set after the forward pass apply one step earlier.
  ``step()`` applies the average of adapt-with-combine, and ``synchronize()`` does not.
- The optimizers are :class:`dectool.optim.DistributedOptimizer` objects, and not instances of the
  class that they wrap. They communicate the trainable parameters of ``model`` that no other of them
  trains; adapt-then-combine communicates only those of its optimizer.
- ``register_step_function`` and TensorFlow are not provided, and ``--topology`` has no effect.
"""

from dectool.compat import _common

__all__: list[str] = []

__getattr__ = _common.left_out(
    __name__, {"tensorflow": "bluefog.torch", "run": "'dectool run' or mpiexec in place of bfrun"}
)
