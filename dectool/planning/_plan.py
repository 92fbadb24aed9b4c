"""The result of :func:`dectool.plan`, and the questions that can be asked of it."""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Any, final

from dectool._display._html import display
from dectool._display._progress import progress_bar
from dectool._utils._optional import require
from dectool._utils._text import nearest
from dectool.errors import ArgumentError, DectoolError
from dectool.optim import AllReduce
from dectool.optim._traits import NOTHING
from dectool.planning import (
    _advice,
    _arguments,
    _convergence,
    _fitting,
    _notes,
    _plots,
    _report,
    _search,
    _summary,
    _uncertainty,
)
from dectool.planning._candidates import Candidate, named
from dectool.planning._parallel import predict_all
from dectool.planning._result import GROUPS, TIE, Prediction
from dectool.sim import Fabric, Link

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.axes import Axes

    from dectool.planning._simulation import Scenario

_BANDWIDTHS = ("1Gbps", "10Gbps", "100Gbps", "400Gbps")
_LATENCIES = ("10us", "1ms", "30ms")


@final
class Plan:
    """Predictions for the candidates of :func:`dectool.plan`.

    It prints as one screen of advice; :meth:`details` has all tables and notes.
    Iterating yields each :class:`Prediction` in the order of the candidates. Index a plan with a
    candidate's position or name.

    Attributes:
        network: The cluster.
        target: The target loss, if the finalists were trained.
    """

    def __init__(
        self,
        scenario: Scenario,
        candidates: Mapping[str, Candidate],
        predictions: Sequence[Prediction],
        skipped: Sequence[str] = (),
        target: float | None = None,
        *,
        _are_defaults: bool = False,
    ) -> None:
        self.network = scenario.fabric
        self.target = target
        self._scenario = scenario
        self._candidates = candidates
        self._predictions = {
            one.name: dataclasses.replace(
                one, ties=_uncertainty.find_ties(scenario, one, predictions)
            )
            for one in predictions
        }
        self._skipped = skipped
        self._are_defaults = _are_defaults

    def __len__(self) -> int:
        return len(self._predictions)

    def __iter__(self) -> Iterator[Prediction]:
        return iter(self._predictions.values())

    def __getitem__(self, key: int | str) -> Prediction:
        """Return the prediction at a position, or of a name."""
        if not isinstance(key, str):
            return list(self)[key]
        if key not in self._predictions:
            raise ArgumentError(f"no candidate is named {key!r}; {nearest(key, self._predictions)}")
        return self._predictions[key]

    @property
    def groups(self) -> dict[str, list[Prediction]]:
        """The predictions by what they change, from the least to the most; the fastest first."""
        ordered = sorted(self, key=lambda one: round(one.step_time, 9))
        groups = {changes: [one for one in ordered if one.changes == changes] for changes in GROUPS}
        return {changes: members for changes, members in groups.items() if members}

    @functools.cached_property
    def advice(self) -> Prediction | None:
        """The candidate to use, or ``None`` if none fits.

        Of those that keep the GPUs about 90% busy, or else of the fastest, it changes training
        least and has the shortest round. After training, it is the first of the :attr:`ranking`.
        """
        return _advice.choose(self, self._scenario)

    @property
    def finalists(self) -> list[Prediction]:
        """One candidate of each group: of those within 5% of its fastest, the one that sends most.

        Communicating less than the network can carry gains no time, and can only cost accuracy.
        Among candidates that change nothing, it is the fastest, and among default candidates the
        :attr:`advice` stands for its group. Those that do not fit in memory, or are slower than an
        exact all-reduce that does, are left out.
        """
        base = self._baseline
        limit = math.inf if base.fits is False else base.step_time * (1 + 1e-9)
        return self._choose(lambda p: p.fits is not False and p.step_time <= limit)

    def _choose(self, is_eligible: Callable[[Prediction], bool]) -> list[Prediction]:
        found = []
        for changes, members in self.groups.items():
            able = [*filter(is_eligible, members)]
            if self._are_defaults and self.advice in able:
                found.append(self.advice)
            elif able:
                close = [one for one in able if one.step_time <= able[0].step_time * TIE]
                found.append(able[0] if changes == NOTHING else max(close, key=lambda p: p.bytes))
        return found

    @functools.cached_property
    def _baseline(self) -> Prediction:
        """The fastest candidate that changes nothing, or else a plain all-reduce."""
        if exact := self.groups.get(NOTHING):
            return exact[0]
        scenario = dataclasses.replace(self._scenario, failures=None)
        return scenario.predict("AllReduce()", Candidate(AllReduce()))

    def break_even(self, key: int | str) -> tuple[float, float, float]:
        """Return how many times the steps of data parallel training a candidate can afford.

        It wins unless it needs more. The baseline is the plan's fastest candidate that changes
        nothing, or else ``AllReduce()``.

        Args:
            key: The candidate's position or name.

        Returns:
            The factor, and the low and high end of its range.
        """
        one = self[key]
        low, high = _uncertainty.find_speedups(self._scenario, self._baseline, one)
        return self._baseline.step_time / one.step_time, low, high

    @property
    def _cramped(self) -> Prediction | None:
        """The advice if it is tight; else the smallest that does not fit, or the tightest."""
        if self.advice is not None and self.advice.tight:
            return self.advice
        if over := [p for p in self if p.fits is False]:
            return min(over, key=lambda p: p.memory)
        return max((p for p in self if p.tight), key=lambda p: p.memory, default=None)

    @functools.cached_property
    def _remedy(self) -> _fitting.Remedy | None:
        """The cheapest recipe for :attr:`_cramped`, if there is one."""
        if (least := self._cramped) is None:
            return None
        alone = all(p.fits is False for p in self)
        return _fitting.find_remedy(
            self._scenario, least, self._candidates[least.name], alone=alone
        )

    @property
    def ranking(self) -> list[Prediction]:
        """The trained candidates by their time to the target loss; empty without training."""
        trained = [one for one in self if one.steps_to_target]
        return sorted(trained, key=lambda one: one.time_to_target or 0.0)

    @property
    def notes(self) -> list[str]:
        """What is assumed, extrapolated or left out."""
        return [*_notes.list_notes(self, self._scenario), *self._skipped]

    def train(
        self,
        train: Callable[..., Any],
        target: float,
        *,
        seeds: int = 3,
        names: Sequence[str] | None = None,
        progress: bool | None = None,
    ) -> Plan:
        """Train a small model with the finalists, and return the plan with their :attr:`ranking`.

        The function runs on all ranks of the cluster in the simulator, with messages scaled to the
        size of the planned model. A candidate's time to the target is the number of steps that the
        small model needs, times the step time of the planned model. For curves, sweeps and
        scripts, use :func:`dectool.compare` with ``as_model``, on which this method is built.

        Args:
            train: Function ``train(comm, strategy)``. It returns ``Record.curves()`` with a column
                "loss" or a dict of losses by step, or returns or yields one loss per step (``None``
                where it is not evaluated). A rank that does not evaluate may return nothing. Report
                a validation loss: a rank's training loss favors strategies that let it overfit its
                own shard. PyTorch's global generator is seeded anew for each run. All candidates
                get the same hyperparameters, unless the function looks at ``strategy``.
            target: The loss that the mean over ranks is to reach.
            seeds: Number of runs of each candidate.
            names: The candidates to train; default: the :attr:`finalists`, and the best of each
                group that has none because it is slower than the baseline.
            progress: Whether to show a progress bar; default: in a terminal or a notebook.

        Raises:
            ArgumentError: ``train`` ignores the strategy, or returns no losses.
        """
        from dectool.planning._proxy_training import steps_to

        _arguments.check_training(train, target, seeds)
        chosen = self._contenders if names is None else self._select(names)
        candidates = {one.name: self._candidates[one.name] for one in chosen}
        steps = steps_to(target, train, candidates, self._scenario, seeds, progress)
        trained = [
            dataclasses.replace(one, steps_to_target=(*steps.get(one.name, ()),)) for one in self
        ]
        return Plan(
            self._scenario,
            self._candidates,
            trained,
            self._skipped,
            float(target),
            _are_defaults=self._are_defaults,
        )

    # -- other clusters ----------------------------------------------------------------------------

    def scaling(
        self,
        nodes: Sequence[int] | None = None,
        *,
        names: Sequence[str] | None = None,
        progress: bool | None = None,
    ) -> dict[int, Plan]:
        """Return a plan for each number of nodes, with the same batch size per rank.

        Args:
            nodes: Numbers of nodes; default: the powers of two from 2, and this plan's number.
            names: The candidates; default: the trained ones, else the :attr:`finalists`.
            progress: Whether to show a progress bar; default: in a terminal or a notebook.

        Raises:
            ArgumentError: The cluster or a topology cannot be resized.
        """
        own = len(self.network.node_sizes)
        if nodes is None:
            least = max(2, len(self.network.sites or ()))
            nodes = sorted({own, *(1 << k for k in range(own.bit_length()) if 1 << k >= least)})
            if isinstance(shard := self._scenario.recipe.shard, int):
                nodes = [n for n in nodes if n * self.network.node_sizes[0] % shard == 0]
        fabrics = {
            n: self.network if n == own else _arguments.resize(self.network, n) for n in nodes
        }
        return self._sweep(fabrics, names, progress)

    def over_links(
        self,
        bandwidths: Sequence[float | str] = _BANDWIDTHS,
        latencies: Sequence[float | str] = _LATENCIES,
        *,
        names: Sequence[str] | None = None,
        progress: bool | None = None,
    ) -> dict[tuple[float, float], Plan]:
        """Return a plan for each bandwidth [byte/s] and latency [s] of the NICs.

        If the cluster has sites, their uplinks, or else the links between them, vary instead.
        ``names`` and ``progress`` are those of :meth:`scaling`.
        """
        fabrics = {}
        for link in itertools.starmap(Link, itertools.product(bandwidths, latencies)):
            changes = {"wan": link} if self.network.sites else {"nic": link, "downlink": None}
            if self.network.uplink is not None:
                changes = {"uplink": link, "wan": None}
            fabrics[link.capacity, link.latency] = self.network.replace(**changes)
        return self._sweep(fabrics, names, progress)

    @property
    def _contenders(self) -> list[Prediction]:
        # One that is slower here may need fewer steps, or be faster on another cluster.
        return self._choose(lambda p: p.fits is not False) or self._choose(lambda p: True)

    def _select(self, names: Sequence[str] | None) -> list[Prediction]:
        if names is None:
            return [one for one in self if one.steps_to_target] or self._contenders
        if not names:
            raise ArgumentError("names is empty; omit it, or list names of the plan's candidates")
        return [self[name] for name in dict.fromkeys([names] if isinstance(names, str) else names)]

    def _sweep(
        self, fabrics: Mapping[Any, Fabric], names: Sequence[str] | None, progress: bool | None
    ) -> dict[Any, Plan]:
        chosen, plans = self._select(names), dict[Any, Plan]()
        if not fabrics:
            raise ArgumentError("there is no cluster to simulate; pass at least one value")
        with progress_bar(progress, "simulating", len(fabrics) * len(chosen), "runs") as advance:
            for key, fabric in fabrics.items():
                slow = {k: f for k, f in self._scenario.stragglers.items() if k < fabric.size}
                scenario = self._scenario.vary(fabric=fabric, stragglers=slow, choices=())
                candidates, found = {}, list[Prediction]()
                for one in chosen:
                    advance(len(plans) * len(chosen) + len(found), one.name)
                    new = candidates[one.name] = self._candidates[one.name]
                    if fabric.size != self.network.size:
                        new = new.resized(self._scenario.simulated, scenario.simulated)
                        candidates[one.name] = new
                    result = one if fabric is self.network else scenario.predict(one.name, new)
                    # Convergence depends on the number of ranks.
                    steps = one.steps_to_target if fabric.size == self.network.size else ()
                    found.append(dataclasses.replace(result, steps_to_target=steps))
                target = self.target if found[0].steps_to_target else None
                plans[key] = Plan(scenario, candidates, found, target=target)
        return plans

    def plot_scaling(
        self, nodes: Sequence[int] | None = None, *, ax: Axes | None = None, **options: Any
    ) -> Axes:
        """Plot the throughput of :meth:`scaling`, which takes the other arguments."""
        require("matplotlib", extra="plot", purpose="plots")
        return _plots.scaling(self.scaling(nodes, **options), ax)

    def plot_winners(
        self,
        bandwidths: Sequence[float | str] = _BANDWIDTHS,
        latencies: Sequence[float | str] = _LATENCIES,
        *,
        ax: Axes | None = None,
        **options: Any,
    ) -> Axes:
        """Plot the winner at each point of :meth:`over_links`, which takes the other arguments.

        After training, the winner has the shortest time to the target, assuming the same numbers
        of steps; otherwise it has the shortest step. Within 5%, the one that changes least wins.
        """
        require("matplotlib", extra="plot", purpose="plots")
        return _plots.winners(self.over_links(bandwidths, latencies, **options), ax)

    # -- output ------------------------------------------------------------------------------------

    def to_dict(self) -> dict[str, Any]:
        """Return the plan as JSON data; a target that was not reached has the time ``None``."""

        def plain(value: Any) -> Any:
            if isinstance(value, tuple):
                return list(map(plain, value))
            return None if value == math.inf else value

        scenario = self._scenario
        return {
            "model": scenario.model.name,
            "parameters": scenario.model.parameters,
            "ranks": self.network.size,
            "nodes": len(self.network.node_sizes),
            "step_time": scenario.step_time,
            "gpus": [*dict.fromkeys(gpu.name for gpu in self.network._gpus())],
            "shards": scenario.shards,
            "target": self.target,
            "candidates": [{k: plain(v) for k, v in _record(one).items()} for one in self],
            "batch": [scenario.model.samples, scenario.model.length],
            "break_even": {
                one.name: {
                    "factor": list(self.break_even(one.name)),
                    "published": _convergence.find_published_factor(scenario, one.strategy),
                }
                for one in self
                if one.changes != NOTHING and one.fits is not False
            },
            "remedy": self._remedy and self._remedy.changes,
            "advice": self.advice and self.advice.name,
            "commands": _advice.list_commands(scenario, self.advice),
            "evidence": {
                p.name: run.description
                for p in self
                if (run := _convergence.find_evidence(scenario, p.strategy))
            },
            "finalists": [one.name for one in self.finalists],
            "ranking": [one.name for one in self.ranking],
            "notes": self.notes,
        }

    def to_pandas(self) -> pd.DataFrame:
        """Return one row per candidate, indexed by name."""
        pandas = require("pandas", extra="plot", purpose="to_pandas")
        frame: pd.DataFrame = pandas.DataFrame(list(map(_record, self))).set_index("name")
        return frame

    def details(self) -> str:
        """Return the full report, with every candidate, table and note."""
        return _report.text(self, self._scenario)

    def __repr__(self) -> str:
        return _summary.text(self, self._scenario)

    @display
    def _repr_html_(self) -> str:
        return _report.html(self, self._scenario)


def _record(one: Prediction) -> dict[str, Any]:
    fields = {key: value for key, value in vars(one).items() if key not in ("strategy", "topology")}
    return {**fields, "time_to_target": one.time_to_target}


def predicted(
    scenario: Scenario,
    candidates: Mapping[str, Candidate],
    notes: Sequence[str],
    *,
    are_defaults: bool,
    progress: bool | None,
) -> Plan:
    """Simulate all candidates, and after default ones those that a search derives from them."""
    for name, candidate in candidates.items():
        if candidate.topology is not None and candidate.topology.size != scenario.simulated.size:
            unit = " workers" if scenario.shards > 1 else ""
            raise ArgumentError(
                f"candidate {name} has a topology of {candidate.topology.size} ranks, but the "
                f"network has {scenario.simulated.size}{unit}; build the topology with that size"
            )
    predictions, skipped = _predict(scenario, candidates, skip=are_defaults, progress=progress)
    if are_defaults and (tuned := _search.search(scenario, predictions)):
        new = {name: entry for name, entry in named(tuned).items() if name not in candidates}
        more, failed = _predict(scenario, new, skip=True, progress=progress)
        candidates = {**candidates, **new}
        predictions += more
        skipped += failed
    return Plan(scenario, candidates, predictions, [*notes, *skipped], _are_defaults=are_defaults)


def _predict(
    scenario: Scenario, candidates: Mapping[str, Candidate], *, skip: bool, progress: bool | None
) -> tuple[list[Prediction], list[str]]:
    """Return the predictions; with ``skip``, notes on those that cannot run instead of raising."""
    predictions = {}
    skipped = {}
    names = [*candidates]
    with (
        progress_bar(progress, "simulating", len(names), "candidates") as advance,
        closing(predict_all(scenario, candidates, advance)) as results,
    ):
        for number, result in results:
            try:
                predictions[number] = result()
            except DectoolError as error:
                if not skip:
                    error.add_note(f"while simulating the candidate {names[number]}")
                    raise
                skipped[number] = f"Skipped {names[number]}: {error}"
    return [predictions[k] for k in sorted(predictions)], [skipped[k] for k in sorted(skipped)]
