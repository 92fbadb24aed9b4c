"""Derivatives of operations: the backward pass of a linear operation is its adjoint operation.

``_scope.py`` decides which calls autograd must follow; only the other modules import PyTorch.
``_record.py`` runs the usual operation, and connects its finished result to the graph.
``_adjoints.py`` has the backward passes, and ``_weights.py`` the averages whose weights require
grad. Both call public operations, which are timed, counted and differentiable in turn.

So backends know nothing of a backward pass. Only "sim" must move one to a thread
(``sim/_backward.py``).
"""
