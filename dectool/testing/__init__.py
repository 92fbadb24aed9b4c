"""Conformance suite for backends, built in or by third parties.

A backend is complete when every check passes for its :class:`Runner`:

.. code-block:: python

    import pytest
    from dectool.testing import CHECKS

    @pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.name)
    def test_conformance(check):
        check(my_runner)

:func:`check_random_programs` compares it with another backend on random programs, and ``python -m
dectool.testing`` does so for minutes with real processes and the simulator.

Example:
    >>> from dectool.testing import CHECKS, SIM
    >>> [check.name for check in CHECKS if check.name.startswith("broadcast")]
    ['broadcast_hands_out_what_the_root_holds']
    >>> CHECKS[0](SIM)
"""

from dectool.testing import (
    _arrays as _arrays,
    _collectives as _collectives,
    _compressed as _compressed,
    _compressed_edges as _compressed_edges,
    _errors as _errors,
    _fused as _fused,
    _groups as _groups,
    _messages as _messages,
    _missing as _missing,
    _neighborhood as _neighborhood,
    _nodes as _nodes,
    _randomness as _randomness,
    _requests as _requests,
    _solving as _solving,
    _views as _views,
    _windows as _windows,
)
from dectool.testing._check import ALL, Check
from dectool.testing._compare import assert_same_bits
from dectool.testing._random_programs import (
    Draw,
    Script,
    SeededDraw,
    check_random_programs,
    random_script,
    run_script,
)
from dectool.testing._runner import SIM, STACKED, BackendRunner, ClusterRunner, Runner

CHECKS: tuple[Check, ...] = tuple(ALL)
"""All checks; each raises an error unless the runner's backend conforms."""

__all__ = [
    "CHECKS",
    "SIM",
    "STACKED",
    "BackendRunner",
    "Check",
    "ClusterRunner",
    "Draw",
    "Runner",
    "Script",
    "SeededDraw",
    "assert_same_bits",
    "check_random_programs",
    "random_script",
    "run_script",
]
