"""The default metrics of simulated ranks whose iterates are the rows of one array on a GPU.

Only the mean iterate and a few numbers per rank reach the host. :func:`dectool.metrics.measure`
defines the metrics.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._device_arrays._placement import to_host
from dectool._solve.records._shard_meter import Summary
from dectool._utils._types import Array
from dectool.metrics import _find_worst, _list_origins, _measure_means

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice
    from dectool._solve.arguments._among import Judged


_ELEMENTS = 1 << 20
"""Elements that are converted to float64 at a time, which bounds the memory of a record."""
_MODEL_BLOCKS = 32
"""Most blocks of a `Network`, which bounds the launches. The blocks decide a record's rounding."""


@final
class DeviceMeter:
    """Measures consecutive iterates on a device; see :class:`Meter` for the other arguments."""

    def __init__(
        self,
        device: ArrayDevice,
        judged: Judged,
        optimum: bool,
        call: Callable[..., Any],
        previous: Array | None,
        *,
        is_model: bool,
    ) -> None:
        self._is_model = is_model
        self._device = device
        self._judged = judged
        self._call = call
        self._optimum = device.upload(judged.problem.optimum.ravel()) if optimum else None
        self._previous = previous

    def measure(self, X: Any) -> Summary:
        """Return the summary of the iterates, (n, dim); they must not change afterwards."""
        X = self._device.upload(X)
        mean, squares, is_finite = self._reduce_columns(X)
        self._previous = X
        problem, mask, _ = self._judged
        has_optimum = self._optimum is not None
        measure = partial(_measure_means, problem, mean[None], optimum=has_optimum)
        columns: dict[str, Any] = self._call(measure) if problem._has_own_code else measure()
        norm = math.sqrt(squares.pop("norm").sum())
        columns |= dict.fromkeys(("change", "distance", "worst_distance"), math.nan)
        columns |= {name: math.sqrt(own.sum()) for name, own in squares.items()}
        columns["alive"] = len(is_finite)
        if has_optimum:
            columns |= _find_worst(np.sqrt(squares["distance"]))
        else:
            columns["worst_rank"] = squares["consensus_error"].argmax()
        ranks = np.arange(len(X)) if mask is None else np.flatnonzero(mask)
        columns["worst_rank"] = ranks[columns["worst_rank"]]
        nonfinite = None
        if not is_finite.all():
            columns["worst_rank"] = nonfinite = int(ranks[is_finite.argmin()])
        columns = {name: np.asarray(value).item() for name, value in columns.items()}
        return Summary(columns, norm, nonfinite, None)

    def _reduce_columns(self, X: Any) -> tuple[Array, dict[str, Array], Array]:
        """Return the mean, each judged rank's squared distances, and whether it is finite."""
        previous = self._device.upload(self._previous)
        rows = self._judged.rows
        means = []
        squares: dict[str, Any] = defaultdict(float)
        is_finite: Any = True
        width = max(1, _ELEMENTS // len(X))
        if self._is_model:
            width = max(width, math.ceil(X.shape[1] / _MODEL_BLOCKS))
        for start in range(0, X.shape[1], width):
            part = slice(start, start + width)
            block = rows(X[:, part]).astype(np.float64)
            means.append(block.mean(axis=0))
            origins = _list_origins(
                means[-1],
                None if previous is None else rows(previous[:, part]),
                None if self._optimum is None else self._optimum[part],
            )
            for name, origin in {**origins, "norm": 0.0}.items():
                if origin is not None:
                    squares[name] += np.square(block - origin).sum(axis=1)
            is_finite &= np.isfinite(block).all(axis=1)
        on_host = {name: to_host(own) for name, own in squares.items()}
        return to_host(np.concatenate(means)), on_host, to_host(is_finite)
