"""Proofs of convergence rates, from an algorithm's own ``step``.

``_certify.py`` runs the stages in this order:

1. ``_tracing.py`` runs ``init`` and ``step`` on the symbolic numbers of ``_symbols.py``, with the
   communicator and oracle of ``_tracer.py``. The result is a linear system (``_system.py``), which
   is compared with a real run. ``_external_state.py`` watches the values outside the state, and
   ``_repeated_gradients.py`` merges the gradients that a step evaluates again.
2. ``_conserved_quantities.py`` finds its conserved quantities, and whether its limit is the
   optimum.
3. ``_slowest.py`` searches quadratic problems for a lower bound on the rate.
4. ``_solver.py`` searches a Lyapunov function for an upper bound. ``_certificate.py`` states the
   inequalities, and checks the solver's answer.
   ``_rounds.py`` first merges consecutive averages.
5. ``_validation.py`` checks the result against a short real run.

Steps 2 to 4 cover a class of matrices. Other graphs, and the calls of ``_operators.py``, need the
matrices themselves. ``_block_analysis.py`` runs those steps: ``_phases.py`` inserts the graphs,
``_blocks.py`` splits the ranks, ``_orbit.py`` finds the limit, ``_block_slowest.py`` the lower
bound, and ``_block_certificate.py`` states the inequalities of a rate or a floor. The tracer gets
such calls from ``_compressors.py``, ``_push_sum.py``, ``_draws.py`` and ``_outcomes.py``, and
``_replay.py`` runs them. ``_cones.py`` passes these programs to ``_interior.py``.

For μ ≤ 0, the package ``sublinear`` takes the place of steps 2 to 4.

``_problem_class.py`` and ``_mixing.py`` describe what is covered, and ``_proof.py`` is the result.
``_export.py`` saves it as a script, whose checker is the source of the modules ``_exact_*.py``.
"""

__all__: list[str] = []
