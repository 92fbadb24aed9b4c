"""The short run with which ``Algorithm.for_problem`` checks a step size.

Its thresholds are at the top of ``_pilot`` and ``_trend``.
"""
