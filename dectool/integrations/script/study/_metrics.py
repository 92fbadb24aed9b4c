"""The metrics of a script's run: those in its output, and the scalars that it has logged."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, final

import numpy as np

from dectool._history_columns import KEYS
from dectool._studies._trial import Outcome
from dectool._training.studies._logs import RankLog, curves_of, records_of
from dectool.comparison._run import COSTS
from dectool.errors import ArgumentError
from dectool.integrations.script.study import _output_parser
from dectool.integrations.script.study._output_parser import Pair, to_key

_PLAIN_NAME = re.compile(r"[^\W\d](?:[\w @/%.:=-]|\((?:[A-Za-z]+|%)\))*")
_REST_OF_NUMBER = re.compile(r"\d*(?:\.\d+)?(?:e[-+]?\d+)?", re.IGNORECASE)
_PROGRESS = re.compile(r"%\||(?<!poch )\[ *\d+/ *\d+\]")
_TIMED_TAG = re.compile(r"(?i)time|sec|speed|throughput|elapsed|duration|flops|mfu|[_/](m?s|dt)$")
_RESERVED = ("loss", *COSTS, *KEYS, "strategy", "seed", "status", "error", "directory")
_KEPT = 10_000
"""Characters that a comparison keeps of each end of a run's output."""
_MOST_COLUMNS = 24
"""Metrics that a run keeps without being asked for them."""
_NEAR_END = 0.75
"""The share of a run's steps after which the default metric must have a value."""
_ROUNDING = 1e-3
"""Relative difference up to which two numbers are one value, printed with different precision."""


def shorten(text: str) -> str:
    """Return the beginning and the end of a long output."""
    return text if len(text) <= 2 * _KEPT else f"{text[:_KEPT]}\n[...]\n{text[-_KEPT:]}"


def count_steps(outcome: Outcome) -> int:
    """Return the optimizer steps of a run's rank 0, including those before it has resumed.

    The log has a mark of three numbers before its first step, and one after each step.
    """
    log = outcome["logs"]["0"]
    return int(log.get("first", 0) + np.size(log["marks"]) // 3 - 1)


@dataclass
class _Series:
    """The values of one metric.

    Attributes:
        label: Its name as printed, with the heading of its lines.
        name: Its name alone.
        pairs: By step and rank, the value that counts.
        rivals: By step, another value that could count as well.
        is_timed: Whether the clock has a say in a value, or in whether it is printed.
    """

    label: str
    name: str
    pairs: dict[int, dict[int, Pair]] = field(default_factory=dict)
    rivals: dict[int, Pair] = field(default_factory=dict)
    is_timed: bool = False

    def add(self, step: int, rank: int, pair: Pair) -> None:
        """Record a value that a rank has printed or logged after a step; the last one counts.

        A partial value, from a progress line, never replaces a total. If a total replaces a
        different total, the earlier one is kept in ``rivals``, for a warning that the metric is
        ambiguous.
        """
        ranks = self.pairs.setdefault(step, {})
        if (earlier := ranks.get(rank)) is not None and not earlier.is_partial:
            if pair.is_partial:
                return
            # Two NaNs are never close, but are no sign of ambiguity.
            is_finite = math.isfinite(earlier.value) or math.isfinite(pair.value)
            if is_finite and not math.isclose(earlier.value, pair.value, rel_tol=_ROUNDING):
                self.rivals[step] = earlier
        ranks[rank] = pair

    def select(self, step: int) -> dict[int, Pair]:
        """Return a step's values by rank: the totals, if any rank has one."""
        ranks = self.pairs[step]
        return {rank: pair for rank, pair in ranks.items() if not pair.is_partial} or ranks

    @property
    def last(self) -> Pair:
        """The final value of the first rank that has one."""
        return next(iter(self.select(max(self.pairs)).values()))

    def is_evaluation(self, steps: int) -> bool:
        """Return whether it seems to be measured on held-out data, in a run of so many steps.

        A score whose name does not say counts, unless it is reported like that of a training batch:
        in a progress line, beside a loss, or in most steps.
        """
        if _output_parser.is_held_out(self.label):
            return True
        is_of_batch = (
            self.last.is_partial
            or _output_parser.is_loss(self.last.line)
            or 2 * len(self.pairs) > steps
        )
        return _output_parser.is_score(self.name) and not (
            is_of_batch or _output_parser.is_training(self.label)
        )

    def can_rank(self, first: int, stop: int) -> bool:
        """Return whether this metric can rank runs, judging by one from step ``first`` to ``stop``.

        It must come from an evaluation, and have a value near the end. It must also change over
        time, or be a single final value whose name tells which direction is better.
        """
        values = {repr(next(iter(self.select(step).values())).value) for step in self.pairs}
        is_known = _output_parser.is_score(self.name) or _output_parser.is_loss(self.name)
        is_result = len(values) > 1 or (len(self.pairs) == 1 and is_known)
        reaches_end = max(self.pairs) - first >= _NEAR_END * (stop - first)
        return self.is_evaluation(stop - first) and is_result and reaches_end


@dataclass
class _Parsed:
    """What a run shows on any network.

    Attributes:
        source: Rank 0's output, by whose identity the replays of the run are recognized.
        series: The metrics by column.
        metric: The column to rank by.
        records: The records, with the costs of the first reading.
        output: Rank 0's shortened output.
    """

    source: object
    series: dict[str, _Series]
    metric: str
    records: dict[str, Any]
    output: str


@final
class Metrics:
    r"""Finds the metrics of a script's runs: those that are asked for, and any that look like one.

    Args:
        patterns: Names as they are printed or logged, or regular expressions in which each group
            captures a number.

    Attributes:
        names: The columns of the metrics that are asked for.

    Raises:
        ArgumentError: A pattern is invalid, or two metrics have the same name.

    Example:
        >>> Metrics([r"val loss (\S+)", r"top-1: (?P<accuracy>\S+)%", "Test Acc"]).names
        ['val_loss', 'accuracy', 'test_acc']
    """

    def __init__(self, patterns: Sequence[str]) -> None:
        self.names: list[str] = []
        # By column, the user's regular expression and the group that captures the value.
        self._groups: dict[str, tuple[re.Pattern[str], int]] = {}
        self._keys: dict[str, str] = {}  # by column, the normalized name to look for
        self._parsed: dict[int, _Parsed] = {}  # the cache of _parse, by the id of rank 0's output
        for text in patterns:
            if not _PLAIN_NAME.fullmatch(text):
                self._add_pattern(text)
                continue
            key = to_key(text)
            # "loss" is the loss recorded at backward(), and is not searched in the output. A
            # printed metric whose name is reserved gets the prefix "printed_".
            column = key if key == "loss" else _to_column(key)
            if column in self.names:
                raise ArgumentError(f"metric '{text}' is given twice; omit one of them")
            self.names.append(column)
            if column != "loss":
                # A user who asks for "printed_loss" means what the script prints as "loss".
                self._keys[column] = key.removeprefix("printed_") if key == column else key

    def _add_pattern(self, text: str) -> None:
        """Add the metrics that a regular expression captures: one column for each named group.

        A single unnamed group is named after the words that precede it.
        """
        try:
            pattern = re.compile(text, re.MULTILINE)
        except re.error as error:
            raise ArgumentError(f"metric '{text}' is no regular expression: {error}") from None
        groups = dict(pattern.groupindex)
        if not groups and pattern.groups == 1:
            # Escapes and character classes are no words.
            words = re.findall(r"[A-Za-z]\w*", re.sub(r"\\.|\[.*?\]", " ", text.split("(")[0]))
            name = "_".join(words) or "metric"
            # The prefix keeps it apart from the columns that dectool records itself.
            groups = {f"printed_{name}" if name in ("loss", *COSTS) else name: 1}
        if not groups or not groups.keys().isdisjoint(["loss", *COSTS, *self.names]):
            raise ArgumentError(
                f"metric '{text}' must be a name, as in 'val loss', or have one group that "
                r"captures the number, as in 'val loss (\S+)', or groups with names of their own, "
                rf"as in '(?P<val>\S+)'; these are taken: "
                f"{', '.join(['loss', *COSTS, *self.names])}"
            )
        self._groups |= {name: (pattern, group) for name, group in groups.items()}
        self.names += groups

    def read(self, outcome: Outcome) -> dict[str, Any]:
        """Return a run's metrics and costs by step ("records"), and its shortened "output".

        Outcomes of the same run that were timed for other networks share the cached metrics, so the
        columns of costs are computed again from this outcome.
        """
        parsed = self._parse(outcome)
        # Dummy values, only to get the costs at the same steps.
        steps = dict.fromkeys(parsed.records["step"].astype(int).tolist(), 0.0)
        costs = _collect_records(outcome, {0: {"loss": steps}})
        records = {
            name: costs[name] if name in COSTS else column.copy()
            for name, column in parsed.records.items()
        }
        return {"records": records, "output": parsed.output}

    def find_timed(self, outcome: Outcome) -> str:
        """Return the name of a metric that is found where a run has printed a time, or nothing."""
        series = self._parse(outcome).series
        return next((column for column in series if series[column].is_timed), "")

    def describe(self, outcome: Outcome) -> dict[str, Any]:
        """Return which metrics a run has, in a form for JSON.

        "metric" is the column to rank runs by. "lines" and "labels" have each column's last line of
        output and its printed name. "warnings" are about metrics with several values in one step.
        """
        parsed = self._parse(outcome)
        warnings = []
        for column in self.names or [parsed.metric]:
            if (series := parsed.series.get(column)) and series.rivals:
                step = max(series.rivals)
                used = next(iter(series.select(step).values()))
                warnings.append(
                    f"the metric {series.label!r} has several values after step {step}, such as in "
                    f"{series.rivals[step].line[:100]!r}; the last one counts, in "
                    f"{used.line[:100]!r}. To choose another, give a regular expression as the "
                    "metric"
                )
        return {
            "metric": parsed.metric,
            "lines": {column: series.last.line for column, series in parsed.series.items()},
            "labels": {column: series.label for column, series in parsed.series.items()},
            "warnings": warnings,
        }

    def _parse(self, outcome: Outcome) -> _Parsed:
        """Return the metrics of a run, from its output, its logged scalars and its training loss.

        The result is cached by the identity of rank 0's output, which all outcomes of one run share
        when it is timed for several networks.
        """
        source = outcome["logs"]["0"]["output"]
        if (parsed := self._parsed.get(id(source))) is not None and parsed.source is source:
            return parsed
        series, metric = self._select(outcome, *self._scan(outcome))
        values: dict[int, dict[str, dict[int, float]]] = {}
        for rank, log in enumerate(outcome["logs"].values()):
            losses = {int(step): loss for step, loss in log["loss"].reshape(-1, 2)}
            values[rank] = {"loss": losses} if losses else {}
        for column, column_series in series.items():
            for step in column_series.pairs:
                for rank, pair in column_series.select(step).items():
                    values[rank].setdefault(column, {})[step] = pair.value
        records = _collect_records(outcome, values)
        parsed = _Parsed(source, series, metric, records, shorten("".join(source.values())))
        self._parsed[id(source)] = parsed
        return parsed

    def _scan(self, outcome: Outcome) -> tuple[dict[str, _Series], dict[str, _Series]]:
        """Collect all candidate metrics from the ranks' output and logged scalars.

        It returns the matches of the user's regular expressions by column, and the name-value pairs
        by normalized name. A series is marked ``is_timed`` if a value may depend on the clock.
        """
        patterns = outcome.get("timing", {}).get("printed", ())
        time_patterns = [re.compile(pattern, re.MULTILINE) for pattern in patterns]
        matched: dict[str, _Series] = {}
        printed: dict[str, _Series] = {}
        logged: dict[str, _Series] = {}
        # The names that the user has asked for count even if they do not look like metrics.
        wanted = tuple(self._keys.values())

        def add(table: dict[str, _Series], key: str, step: int, rank: int, pair: Pair) -> _Series:
            if key not in table:
                table[key] = _Series(pair.label, pair.name)
            table[key].add(step, rank, pair)
            return table[key]

        for rank, log in enumerate(outcome["logs"].values()):
            for step, text in log["output"].items():
                plain = _output_parser.to_plain(text)
                is_time_at = _mark_times(plain, time_patterns)
                for column, (pattern, group) in self._groups.items():
                    for pair, end in _match_pairs(column, pattern, group, plain):
                        series = add(matched, column, int(step), rank, pair)
                        series.is_timed |= any(is_time_at[pair.position : end])
                for pair in _output_parser.find_pairs(plain):
                    key = to_key(pair.label)
                    is_metric = not pair.has_unit and _output_parser.is_metric(
                        pair.label, pair.name
                    )
                    if is_metric or key.endswith(wanted):
                        series = add(printed, key, int(step), rank, pair)
                        series.is_timed |= bool(is_time_at[pair.position])
            for tag, rows in json.loads(log.get("scalars", "{}")).items():
                if _output_parser.is_metric(tag, tag) or to_key(tag).endswith(wanted):
                    for step, value in rows:
                        series = add(logged, to_key(tag), step, rank, Pair(tag, tag, value, 0, tag))
                        # Nothing tells a logged time but its name.
                        series.is_timed = bool(_TIMED_TAG.search(tag))
        # A logged value has all its digits, and no progress bar repeats it in later steps.
        return matched, printed | logged

    def _select(
        self, outcome: Outcome, matched: dict[str, _Series], by_key: dict[str, _Series]
    ) -> tuple[dict[str, _Series], str]:
        """Return the series that a run keeps, by column, and the column to rank by.

        The arguments are the results of :meth:`_scan`. The metrics that the user has named are
        kept, and up to ``_MOST_COLUMNS`` others. Runs are ranked by the first named metric, else by
        the best held-out one, else by the training loss.
        """
        chosen = dict(matched)
        for column, key in self._keys.items():
            if (series := _look_up(key, by_key)) is not None:
                chosen[column] = series
        taken = {*map(to_key, self.names)}
        log = outcome["logs"]["0"]
        # The range of steps that the run has logged; a resumed run starts above zero.
        first = int(log.get("first", 0))
        stop = count_steps(outcome)
        # The metrics that the user has not named, in order of preference for ranking.
        others = {
            _to_column(key): series
            for key, series in sorted(by_key.items(), key=lambda item: _order(item[1]))
            if _output_parser.is_metric(series.label, series.name)
            and max(series.pairs) > first  # or it is a setting, such as eval_delay=0
            and _to_column(key) not in taken
            and all(series is not named for named in chosen.values())
        }
        candidates = [column for column in others if others[column].can_rank(first, stop)]
        # A loss recorded at backward() makes the printed one redundant; without it, that stands in.
        if len(log["loss"]):
            others.pop("printed_loss", None)
        else:
            candidates += [column for column in others if _output_parser.is_loss(column)]
        metric = next(iter([*self.names, *candidates]), "loss")
        # Values that depend on the clock would keep the run from being timed on another network.
        needs_timed = not self.names and metric in others and others[metric].is_timed
        kept = [
            column
            for column in dict.fromkeys([*candidates, *others])
            if needs_timed or not others[column].is_timed
        ]
        return chosen | {column: others[column] for column in kept[:_MOST_COLUMNS]}, metric


def _to_column(key: str) -> str:
    return f"printed_{key}" if key in _RESERVED else key


def _order(series: _Series) -> tuple[object, ...]:
    """Return a key that sorts the best metric to rank by first.

    Held-out metrics come first, with scores that are rarely computed in training; then totals,
    values that do not depend on the clock, and those with one value per step. The name breaks ties.
    """
    is_held_out = _output_parser.is_held_out(series.label) or _output_parser.is_main_score(
        series.name
    )
    # In most steps, it was printed with several different values.
    is_ambiguous = 2 * len(series.rivals) > len(series.pairs)
    caveats = series.last.is_partial, series.is_timed, is_ambiguous
    origin = _output_parser.is_training(series.label), not is_held_out
    return *origin, *caveats, *_output_parser.order_by_name(series.label)


def _look_up(key: str, by_key: Mapping[str, _Series]) -> _Series | None:
    """Return the series that a user means by the normalized name ``key``, or ``None``.

    Of several exact matches, a held-out one wins, and then the best by :func:`_order`.
    Without an exact match, a label that ends with the name counts if it is the only one.
    """
    keys = {key, f"{key}_epoch"}  # Lightning's name for the mean of a value that it logs by step
    exact = [series for label, series in by_key.items() if keys & {label, to_key(series.name)}]
    # A label that looks like no metric is accepted only if there is no other exact match.
    exact = [series for series in exact if not _output_parser.is_excluded(series.label)] or exact
    by_suffix = [
        series
        for label, series in by_key.items()
        if label.endswith(f"_{key}") and not _output_parser.is_excluded(series.label)
    ]
    matches = exact or (by_suffix if len(by_suffix) == 1 else [])
    held_out = [series for series in matches if _output_parser.is_held_out(series.label)]
    return min(held_out or matches, key=_order, default=None)


def _mark_times(text: str, patterns: Sequence[re.Pattern[str]]) -> bytearray:
    """Return for each character of a text whether a group of some patterns covers it."""
    marks = bytearray(len(text))
    for pattern in patterns:
        for match in pattern.finditer(text):
            for start, end in map(match.span, range(1, pattern.groups + 1)):
                marks[start:end] = b"\1" * (end - start)
    return marks


def _match_pairs(
    column: str, pattern: re.Pattern[str], group: int, text: str
) -> Iterator[tuple[Pair, int]]:
    """Yield the first number that a group captures in each match, and where the group ends.

    If the group ends within a number, such as before its exponent, the rest is read from the text.
    """
    for match in pattern.finditer(text):
        if number := _output_parser.NUMBER.search(match[group] or ""):
            start, end = match.span(group)
            digits = number[0]
            if start + number.end() == end and digits[-1].isdigit():  # the group may cut it short
                rest = _REST_OF_NUMBER.match(text, end)
                whole = _output_parser.NUMBER.match(digits + (rest[0] if rest else ""))
                digits = whole[0] if whole else digits
            stop = text.find("\n", end)
            line = text[text.rfind("\n", 0, start) + 1 : stop if stop >= 0 else None].strip()
            is_partial = bool(_PROGRESS.search(line))
            pair = Pair(column, column, _output_parser.to_float(digits), start, line, is_partial)
            yield pair, end


def _collect_records(
    outcome: Outcome, values: Mapping[int, Mapping[str, Mapping[int, float]]]
) -> dict[str, Any]:
    """Return the records of a run that has some values by rank, column and step."""
    logs = [
        # A mark is a rank's cumulative time, bytes and exposed communication; they are stored flat.
        RankLog(np.reshape(log["marks"], (-1, 3)), values.get(rank, {}), int(log.get("first", 0)))
        for rank, log in enumerate(outcome["logs"].values())
    ]
    return records_of(curves_of(logs, ""))
