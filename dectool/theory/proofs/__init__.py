"""Proofs of convergence rates, from an algorithm's own ``step``.

``_certify.py`` runs the stages in this order:

1. ``_tracing.py`` runs ``init`` and ``step`` on the symbolic numbers of ``_symbols.py``, with the
   communicator and oracle of ``_tracer.py``. The result is a linear system (``_system.py``), which
   is compared with a real run.
2. ``_limit.py`` finds its conserved quantities, and whether its limit is the optimum.
3. ``_slowest.py`` searches quadratic problems for a lower bound on the rate.
4. ``_solver.py`` searches a Lyapunov function for an upper bound. ``_certificate.py`` states the
   inequalities, and checks the solver's answer.

``_mixing.py`` describes the classes of mixing matrices, and ``_proof.py`` is the result.
"""

__all__: list[str] = []
