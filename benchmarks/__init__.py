"""Benchmarks of dectool against baselines on the same machine, in the same run.

Run one with ``python -m benchmarks.SUBJECT.NAME``; its module docstring describes the method.
The results are in ``docs/benchmarks.md`` and ``benchmarks/README.md``.
"""
