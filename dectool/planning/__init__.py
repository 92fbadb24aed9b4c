"""Calibrate a cluster, and predict which training strategy is fastest on it."""

import importlib as _importlib
import typing as _typing

__all__ = ["Plan", "Prediction"]

if _typing.TYPE_CHECKING:
    from dectool.planning._plan import Plan
    from dectool.planning._result import Prediction
else:
    # These need PyTorch, which calibrate() does not.
    def __getattr__(name):
        if name in __all__:
            return getattr(_importlib.import_module("dectool.planning._plan"), name)
        raise AttributeError(f"module 'dectool.planning' has no attribute {name!r}")

    def __dir__():
        return [*globals(), *__all__]
