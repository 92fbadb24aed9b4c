"""Values that behave as one rank's array but hold those of all ranks, as under ``jax.vmap``.

Invariant: an operation gives every rank what it would compute alone, or raises ``NotVectorized``.
The values check every operation throughout the run, since the spot check of ``_vectorizer`` sees
only some ranks and steps. They lie below that package because problems and schedules use them too.

- ``_values``: ``Batched``. An operation is one NumPy call if it is elementwise or has a rule in
  ``_rules``, and is otherwise repeated for each rank.
- ``_ragged``, ``_ragged_rules``: the edge arrays of an irregular graph, as one array with a length
  for each rank.
- ``_scalars``, ``_scalar_rules``: Python numbers and arrays without axes, as one array.
- ``_rank_objects``: objects whose methods one call serves for all ranks, such as the generators of
  ``_buffered_generators``, which draw in blocks.
- ``_lookup_tables``: containers that take a batched index.
- ``_batchable``: whether these values give a user's code the meaning that it has on one rank.
  ``check_batchable`` finds in the bytecode what they cannot notice, such as ``is`` or a handler of
  a library's error, and declines.
- ``_pure``: copies of the functions of ``from_functions`` that can get these values.
- ``_conversions``: replacements for ``float``, ``np.array`` and other functions that an argument
  cannot overload.
- ``_graph_breaks``: ``NotVectorized`` and ``Mismatch``.
"""

from dectool._batched import _operators  # noqa: F401 (it completes the class Batched)

__all__: list[str] = []
