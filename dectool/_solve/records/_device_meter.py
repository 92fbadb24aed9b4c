"""The default metrics of simulated ranks whose iterates are the rows of one array on a GPU.

A record takes one download, of a few numbers per rank. :func:`dectool.metrics.measure` defines the
metrics.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._device_arrays._placement import constant_on, current_device, download_all, to_host
from dectool._solve.records._shard_meter import Summary
from dectool.metrics import _find_worst, _list_origins, _measure_means
from dectool.problems.objectives._on_device import DeviceProblem

if TYPE_CHECKING:
    from dectool._device_arrays._device import ArrayDevice
    from dectool._solve.arguments._among import Judged


_ELEMENTS = 1 << 22
"""Elements that are converted to float64 at a time, which bounds the memory of a record."""
_BLOCKS = 32
"""Most such blocks, which bounds its launches. The blocks decide a record's rounding."""


@final
class DeviceMeter:
    """Measures iterates on a device; see :class:`Meter` for the other arguments."""

    def __init__(
        self, device: ArrayDevice, evaluated: Judged, optimum: bool, call: Callable[..., Any]
    ) -> None:
        self._device = device
        self._problem = problem = evaluated.problem
        self._members = (
            np.arange(problem.size) if evaluated.mask is None else np.flatnonzero(evaluated.mask)
        )
        self._ranks = self._members if evaluated.rank is None else np.array([evaluated.rank])
        self._call = call
        self._optimum = problem.optimum.ravel() if optimum else None

    def measure(self, X: Any, previous: Any) -> Summary:
        """Return the summary of the iterates, (n, dim), given those of the last record, if any."""
        X = self._device.upload(X)
        mean, norms = self._reduce_columns(X, self._device.upload(previous), self._ranks)
        if self._ranks is not self._members:  # the consensus error remains that of all
            norms["members"] = self._reduce_columns(X, None, self._members)[1]["consensus_error"]
        evaluate = partial(self._evaluate, mean, norms)
        columns, norms = self._call(evaluate) if self._problem._has_own_code else evaluate()
        squares = {name: np.square(blocks).sum(axis=0) for name, blocks in norms.items()}
        norm = math.sqrt(squares.pop("norm").sum())
        columns |= dict.fromkeys(("change", "distance", "worst_distance"), math.nan)
        columns |= {name: math.sqrt(parts.sum()) for name, parts in squares.items()}
        columns["consensus_error"] = columns.pop("members", columns["consensus_error"])
        columns["alive"] = len(self._members)
        if self._optimum is not None:
            columns |= _find_worst(np.sqrt(squares["distance"]))
        else:
            columns["worst_rank"] = squares["consensus_error"].argmax()
        columns["worst_rank"] = self._ranks[columns["worst_rank"]]
        nonfinite = None
        if not norm < math.inf:  # the norm of finite iterates may overflow
            is_finite = to_host(np.isfinite(X).all(axis=1))[self._ranks]
            if not is_finite.all():
                columns["worst_rank"] = nonfinite = int(self._ranks[is_finite.argmin()])
        columns = {name: np.asarray(value).item() for name, value in columns.items()}
        return Summary(columns, norm, nonfinite, None, mean=mean)

    def _reduce_columns(self, X: Any, previous: Any, ranks: Any) -> tuple[Any, dict[str, Any]]:
        """Return the mean of some ranks, and their distances in each block, (blocks, ranks)."""
        rows = slice(None) if len(ranks) == len(X) else constant_on(X, ranks)
        optimum = constant_on(X, self._optimum)
        means = []
        norms = defaultdict(list)
        width = max(_ELEMENTS // len(X), math.ceil(X.shape[1] / _BLOCKS), 1)
        for start in range(0, X.shape[1] or 1, width):
            part = slice(start, start + width)
            block = X[rows, part].astype(np.float64, copy=False)
            means.append(block.mean(axis=0))
            origins = _list_origins(
                means[-1],
                None if previous is None else previous[rows, part],
                None if optimum is None else optimum[part],
            )
            norms["norm"].append(np.linalg.norm(block, axis=1))
            for name, origin in origins.items():
                if origin is not None:
                    norms[name].append(np.linalg.norm(block - origin, axis=1))
        joined = {name: _join(parts).reshape(len(parts), -1) for name, parts in norms.items()}
        return _join(means), joined

    def _evaluate(self, mean: Any, norms: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the problem's metrics at the mean, and the norms, on the host."""
        problem = self._problem
        has_optimum = self._optimum is not None
        if problem._has_own_code and not isinstance(problem, DeviceProblem):
            # The user's regularizer may take only NumPy arrays.
            mean, *on_host = download_all([mean, *norms.values()])
            columns = _measure_means(problem, mean[None], optimum=has_optimum)
            return columns, dict(zip(norms, on_host, strict=True))
        with current_device.set(self._device):
            metrics = problem._metrics(mean[None, None])
        values = {"gap": math.nan, "grad_norm": math.nan, **metrics, **norms}
        values["mean"] = mean if has_optimum else None
        columns = dict(zip(values, download_all([*values.values()]), strict=True))
        if (mean := columns.pop("mean")) is not None:
            gap = problem._gap(mean[None, None])
            columns["gap"] = columns["objective"] - problem.optimal_value if gap is None else gap
        return columns, {name: columns.pop(name) for name in norms}


def _join(vectors: list[Any]) -> Any:
    return np.concatenate(vectors) if len(vectors) > 1 else vectors[0]
