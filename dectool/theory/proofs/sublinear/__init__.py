"""Bounds of order 1/K for smooth convex and nonconvex functions.

``_exact_inequalities.py`` has the method, and states each of its inequalities once, in fractions:
the solver gets their floats, and the check uses them as they are. ``_search.py`` runs the stages:

1. ``_describe.py`` writes the traced algorithm and its class as the data of a theorem, which
   ``_exact_setting.py`` reads.
2. ``_reference.py`` finds the moving point from which ``_exact_window.py`` measures a step.
3. The solver minimizes the constants of the bound, and ``_exact_theorem.py`` checks and states it.

``_theorem.py`` is the result, and ``_measured.py`` adds the values of its problem.
The modules ``_exact_*.py`` are part of each saved script.
"""
