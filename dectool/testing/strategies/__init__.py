"""Conformance suite for training strategies, built in or your own. It needs PyTorch.

Each check trains a small MLP through a situation of an ordinary training loop, and compares the
result with a run that must be equivalent: a resumed run with an uninterrupted one, for example. No
check needs to know the update rule.

Example:
    >>> from dectool import optim
    >>> from dectool.testing.strategies import CHECKS, StrategyCase
    >>> case = StrategyCase(optim.DiLoCo(every=2))
    >>> CHECKS["state_dict_resumes_exactly"](case)
"""

from dectool._utils._optional import require as _require

_require("torch", extra="torch", purpose="dectool.testing.strategies")

# ruff: noqa: E402
from dectool.testing.strategies._case import StrategyCase
from dectool.testing.strategies._random_events import check_random_events
from dectool.testing.strategies._suite import CHECKS, builtin_cases, check_strategy

__all__ = ["CHECKS", "StrategyCase", "builtin_cases", "check_random_events", "check_strategy"]
