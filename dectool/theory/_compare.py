"""Comparison of a recorded history with a prediction."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, final

import numpy as np

from dectool._display._html import display, panel, picture_of, table_of
from dectool._user_code._caches import holds_caches
from dectool._utils._checks import check_real
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.history import History
from dectool.theory._bound import check_run
from dectool.theory._evidence import Check, Verdict, mark
from dectool.theory._linearize import noise_of
from dectool.theory._noise import build_noisy_map
from dectool.theory._noise_floor import check_floor
from dectool.theory._predict import COLUMNS, Prediction
from dectool.theory._records import ExpectedRecords
from dectool.theory._recursion import Recursion
from dectool.theory._window_checks import Windows

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_AHEAD = 1000
"""Steps beyond a short run, or as many as it has, that are taken to count the steps needed."""


@final
@dataclass(frozen=True, eq=False)
class Agreement:
    """The result of :func:`compare`; true only if the run confirms the prediction.

    An inconclusive result is false, so ``assert theory.compare(...)`` fails without evidence. To
    fail only on a contradiction, assert ``agreement.outcome != "disagrees"``.

    Attributes:
        history: The measured run.
        prediction: Its prediction.
        checks: One check for each quantity.
        reason: Why the result is inconclusive, and the remedy; otherwise empty.
        steps_needed: If the run is too short, the total number of steps for a conclusive result;
            otherwise ``None``. Far beyond the length of the run, it is an estimate.
    """

    history: History
    prediction: Prediction
    checks: tuple[Check, ...]
    reason: str = ""
    steps_needed: int | None = None

    @property
    def outcome(self) -> Literal["agrees", "disagrees", "inconclusive"]:
        """The verdict in one word: "agrees", "disagrees" or "inconclusive"."""
        if self.reason or not self.checks:
            return "inconclusive"
        return "agrees" if all(self.checks) else "disagrees"

    @property
    def verdict(self) -> Verdict:
        """The truth value, with one line of text for the outcome and one for each check."""
        return Verdict.of(self.checks, self._headline(), self.outcome != "inconclusive")

    def __bool__(self) -> bool:
        """Whether the outcome is "agrees"."""
        return self.outcome == "agrees"

    def __repr__(self) -> str:
        return self.verdict.text

    def _headline(self) -> str:
        if self.outcome == "inconclusive":
            return f"INCONCLUSIVE: {self.reason}\n{self.prediction!r} and {self.history!r}"
        relation = "agrees with" if self else "DISAGREES with"
        return f"{self.prediction!r} {relation} {self.history!r}"

    @display
    def _repr_html_(self) -> str:
        """Return the notebook view: the outcome, the checks, and the distance to the optimum."""
        word = self.outcome if self else self.outcome.upper()
        title = f"{word}: {self.reason}" if self.reason else word
        conclusive = self.outcome != "inconclusive"
        rows = []
        for check in self.checks:
            values = f"{check.measured:.6g}", f"{check.predicted:.6g}", check.error, check.tolerance
            rows.append((mark(check, conclusive), check.quantity, *values))
        names = ("", "quantity", "measured", "predicted", "error", "tolerance")
        table = table_of(names, len(rows), rows.__getitem__)
        has_distance = not np.isnan(self.history["distance"]).all()
        y = "distance" if has_distance else "consensus_error"
        picture = picture_of(lambda ax: self.plot(y, ax), title) if len(self.history) > 1 else ""
        notes = [repr(self.prediction), repr(self.history)]
        return panel(title, table, notes=notes, picture=picture)

    def plot(self, y: str = "distance", ax: Axes | None = None, **line: Any) -> Axes:
        """Plot a column of the history and its prediction; return the axes.

        If the trajectory is not predicted exactly, a line shows the predicted rate and limit.

        Args:
            y: "distance", "consensus_error" or "gap".
            ax: Axes to draw on; default: new axes.
            line: Passed to matplotlib's ``plot`` for the history.

        Raises:
            ArgumentError: ``y`` is not one of these columns.
            MissingDependencyError: matplotlib is not installed.
        """
        if y not in COLUMNS:
            raise ArgumentError(f"{y!r} is not predicted; expected one of {', '.join(COLUMNS)}")
        from dectool.plotting._legends import collect_labels, draw_legend

        axes = self.history.plot(y, ax=ax, **line)
        with np.errstate(all="ignore"):
            steps, values = _predict_column(self.history, self.prediction, y)
        above = (values > 0.0) & (values < math.inf)
        label = f"predicted, rate {self.prediction.iteration._describe_rate(6)}"
        axes.plot(steps[above], values[above], "k--", linewidth=1.0, label=label)
        draw_legend(axes, [collect_labels(axes)])
        return axes


@holds_caches
def compare(
    history: History,
    prediction: Prediction,
    *,
    tolerance: float = 1e-9,
    rate_tolerance: float = 0.02,
) -> Agreement:
    r"""Compare a history with a prediction; the result is true if the run confirms it.

    The outcome is "agrees", "disagrees" or "inconclusive". A run with the predicted settings does
    not disagree: if it cannot test the prediction, the result is inconclusive, which is false too.
    :attr:`Agreement.reason` then gives the remedy, such as :attr:`Agreement.steps_needed`.

    The columns "distance", "consensus_error" and "gap" are compared at all recorded steps,

    .. math:: \max_k |a_k - b_k| \,/\, D_k, \qquad D_k = \max_{j \le k} \|X^j - 1 x^{*\top}\|_F

    for measured a and predicted b; for the optimality gap, D is replaced by :math:`L D^2 / 2n`, the
    largest gap at distance D. If the run did not record the distance and the gap, "grad_norm" takes
    their place. Columns that your own metrics replace are not compared; then, and without a
    problem, the last iterates are. On quadratics (``prediction.exact``), b comes from the affine
    map, and a match settles the comparison.

    Otherwise b comes from the recursion of the predicted algorithm, problem and topology, which
    costs about as much as the run on the "stacked" backend. A mismatch beyond rounding error
    disagrees. A match shows only that the run had the predicted settings, so the linearization is
    checked too. Over some window of steps, the affine map must reproduce the motion of these
    iterates and its rate r, with error :math:`|r - \hat r| / |1 - \rho|`, where :math:`\hat r` is
    the rate of the map over the same window and from the same state. A biased method may instead
    settle within half its bias of the predicted limit, and an unstable one may keep moving.

    A window in a transient is no evidence. The recursion continues beyond the run, for up to 1,000
    periods or the length of the run, and the result is inconclusive if it leaves the affine map
    again or comes to rest away from the predicted limit.

    On a problem from ``with_noise``, the mean squared distance over the second half of the run is
    compared with the squared bias plus the variance of :func:`steady_state`. The tolerance is six
    standard errors plus 1%, and the run is too short while that exceeds 25%. A mismatch disagrees
    only on quadratics. A run with minibatches is inconclusive.

    Args:
        history: A run without faults. It may be stopped, diverged, or resumed with equal settings.
        prediction: The prediction for the same algorithm, problem, topology and starting points.
        tolerance: Relative tolerance for each column. Where rounding has a larger effect, as in
            float32 or an unstable run, that effect is measured and added.
        rate_tolerance: Relative tolerance for the rate; a smaller one needs a longer run.

    Raises:
        ArgumentError: History and prediction name different settings, the run had faults, or a
            tolerance is negative.
        ArgumentTypeError: An argument has the wrong type.

    Example:
        >>> import dectool
        >>> from dectool import algorithms, problems, theory, topology
        >>> q = problems.Quadratic(h=[[1.0], [1.0]], b=[[0.0], [2.0]])
        >>> dgd, ring = algorithms.DGD(lr=0.5), topology.ring(2)
        >>> history = dectool.solve(dgd, q, topology=ring, steps=30)
        >>> agreement = theory.compare(history, theory.predict(dgd, q, ring))
        >>> bool(agreement), agreement.outcome
        (True, 'agrees')
    """
    _check_same(history, prediction)
    check_real("tolerance", tolerance, least=0)
    check_real("rate_tolerance", rate_tolerance, above=0)
    # A run may overflow, and be predicted to.
    with np.errstate(all="ignore"):
        if history.about.get("batch_size") is not None and prediction.algorithm.uses_gradient:
            reason = (
                f"the run has batch_size={history.about['batch_size']}, and minibatch noise is "
                "not predicted; run without batch_size, or use problem.with_noise(std) instead"
            )
            return Agreement(history, prediction, (), reason)
        if _is_noisy(prediction):
            return _compare_with_steady_state(history, prediction)
        if prediction.exact:
            iterates = prediction.iterates(history["step"].astype(np.int64).tolist())
            checks = ExpectedRecords(history, prediction, iterates).check(tolerance)
            if history.step == 0:
                return _too_short(history, prediction, (Check.at_least("steps", 0, 1), *checks), 1)
            if all(checks):
                return Agreement(history, prediction, checks)
        # On a quadratic too, a mismatch can be due to rounding, or to a step or a loss that is
        # affine or quadratic only near the limit.
        return _compare_with_recursion(history, prediction, tolerance, rate_tolerance)


def _is_noisy(prediction: Prediction) -> bool:
    algorithm, noise = prediction.algorithm, noise_of(prediction.problem)
    draws = algorithm.uses_gradient and algorithm.oracle in ("gradient", "samples")
    return draws and noise is not None and bool(noise.any())


def _compare_with_steady_state(history: History, prediction: Prediction) -> Agreement:
    problem, schedule = prediction.problem, prediction._found.schedule
    finite = np.isfinite(history["consensus_error"])
    if np.isnan(history["distance"][finite & (2 * history["step"] >= history.step)]).any():
        reason = "the noisy run has no distances to compare; pass optimum=True to solve"
        return Agreement(history, prediction, (), reason)
    try:
        noisy = build_noisy_map(prediction.algorithm, problem, schedule, None, prediction.x0)
    except ArgumentError as error:
        return Agreement(history, prediction, (), f"no steady state is predicted: {error}")
    variance = noisy.steady_state().variance
    rounding = float(np.finfo(history.x0.dtype).eps) * float(np.linalg.norm(prediction.limit.x))
    if not math.sqrt(variance) > 1e3 * rounding / (1.0 - prediction.rate):
        reason = "the noise is too small to tell from rounding error; remove it, or increase it"
        return Agreement(history, prediction, (), reason)
    check, needed = check_floor(history, prediction, noisy)
    if history.step < needed and finite.all():
        return _too_short(history, prediction, (check,), needed)
    if check or prediction.exact:
        return Agreement(history, prediction, (check,))
    reason = (
        "the steady state is predicted only to first order here, and the run is not within its "
        "range; use a smaller lr or less noise, or start closer to the optimum"
    )
    return Agreement(history, prediction, (check,), reason)


def _compare_with_recursion(
    history: History, prediction: Prediction, tolerance: float, rate_tolerance: float
) -> Agreement:
    steps, seed = history["step"].astype(np.int64).tolist(), history.about["seed"]
    windows = Windows(prediction, rate_tolerance)
    recursion = Recursion(prediction, prediction.x0, seed, windows.watch)
    expected = ExpectedRecords(history, prediction, recursion.iterates(steps))
    records = expected.check(tolerance)
    if not all(records):
        start = _perturb(prediction, history.x0.dtype)
        expected.allow_for(Recursion(prediction, start, seed).iterates(steps))
        records = expected.check(tolerance)
    if not all(records):
        return Agreement(history, prediction, records)

    within, latest = windows.finding, windows.latest
    # The steps after the run show whether its evidence is a transient, or how many more it needs.
    reached, most = history.step, history.step + max(history.step, _AHEAD * prediction.period)
    while not windows.is_final and reached < most:
        reached += max(4, reached // 8)
        recursion.iterates([reached])
    finding = windows.finding
    if finding is None or within is None or windows.since > history.step:
        needed = windows.extrapolate() if finding is None else windows.since
        if needed is not None and not (finding and finding.obstacle):
            return _too_short(history, prediction, (latest, *records), needed)
        reason = (
            f"the iterates do not approach the predicted limit within {reached} steps; start "
            "closer to the optimum, or use a smaller lr"
        )
        reason = finding.obstacle if finding else reason
        return Agreement(history, prediction, (latest, *records), reason)
    if expected.count == 1 or steps[1] > windows.moving + prediction.period:
        reason = (
            f"the first record after the start, at step {steps[1]}, is too late to show the path "
            "of the iterates; use a smaller record_every"
        )
        unseen = Check("rate per step", math.nan, prediction.rate, math.nan, rate_tolerance)
        return Agreement(history, prediction, (unseen, *records), reason)
    return Agreement(history, prediction, (within.check, *records), within.obstacle)


def _too_short(
    history: History, prediction: Prediction, checks: tuple[Check, ...], needed: int
) -> Agreement:
    reason = (
        f"the run is too short to test the prediction; use about steps={needed} instead of "
        f"{history.step}"
    )
    return Agreement(history, prediction, checks, reason, needed)


def _perturb(prediction: Prediction, dtype: np.dtype[Any]) -> np.ndarray[Any, Any]:
    """Return the starting points in a dtype, changed by a few units of its rounding error."""
    x0 = prediction.x0
    size = np.abs(x0).mean() + np.abs(prediction._origin).mean()
    noise = np.random.default_rng(0).normal(size=x0.shape)
    return np.asarray(x0 + 8.0 * float(np.finfo(dtype).eps) * size * noise, dtype)


def _predict_column(history: History, prediction: Prediction, name: str) -> tuple[Any, Any]:
    """Return the recorded steps, and a column's predicted values there."""
    steps = history["step"].astype(np.int64)
    if prediction.exact:
        return steps, prediction.trajectory(list(steps))[name]
    X = prediction.limit.x.reshape(prediction.x0.shape)
    limit = prediction._measure(X)[name]
    above = history[name].astype(np.float64) - limit
    # The line passes through the middle one of the records that are not yet rounding error.
    usable = np.flatnonzero(np.abs(above) > 1e-10 * np.nanmax(np.abs(above)))
    middle = usable[len(usable) // 2] if len(usable) else 0
    # Near the optimum, the gap is of second order in the distance.
    factor = prediction.rate ** (2 if name == "gap" else 1)
    return steps, limit + above[middle] * factor ** (steps - steps[middle]).astype(np.float64)


def _check_same(history: Any, prediction: Any) -> None:
    if not (isinstance(history, History) and isinstance(prediction, Prediction)):
        raise ArgumentTypeError(
            f"compare takes a History and a Prediction, got {history!r} and {prediction!r}; see "
            "dectool.solve and theory.predict"
        )
    check_run(history, prediction.algorithm, prediction.problem, prediction.topology)
    x0 = np.reshape(history.x0, prediction.x0.shape)
    if not np.array_equal(x0, prediction.x0):
        raise ArgumentError(
            "the history has a different initial point; call predict(..., x0=history.x0)"
        )
