"""The rounds of a ``TorchAlgorithm``, as the ``init`` and ``step`` of any other algorithm.

Each rank keeps a live model and optimizer (``_runner``), which the round sees as ``local``
(``_local``). They are only a cache of the state, whose arrays share their memory (``_codec``): a
rank that gets any other state, as at a resume, loads it. ``_attributes`` finds what a round has
changed in these objects, and ``_frozen`` guards the weights that all ranks share.

The rank's oracle owns these objects, and the reporter builds the state from them at a record. Only
a subclass with its own ``init`` or ``step`` gets the whole state in each round. Each record also
gets the ranks' buffers and attributes, from which ``_evaluated_model`` builds the model that the
metrics evaluate.
"""
