"""Schedule: a topology for every step.

Random schedules draw step k from ``default_rng([seed, k])``. Every rank and backend therefore gets
the same step k without communication, in any order, and after a run is resumed. One without a seed
of its own has the seed 0, or in a study that of the current run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._display._html import display
from dectool._seeds._seed_use import note_seed_use
from dectool._user_code._caches import (
    CacheOwner,
    Change,
    KeptResults,
    accept_caches,
    check_caches,
    drop_properties,
    export_state,
    follows_edits,
    has_lost_source,
    hold_caches,
    note_files,
    remembered,
    supersede,
)
from dectool._user_code._draw_log import DrawLog, find_failure
from dectool._user_code._walk import find_reachable
from dectool._utils._checks import check_index
from dectool._utils._origin import is_builtin
from dectool.errors import ArgumentError, ArgumentTypeError, TopologyError
from dectool.topology._edges import ARRAYS, Floats, check_memory
from dectool.topology._study_seed import study_seeds
from dectool.topology._topology import Topology
from dectool.topology.io._one_graph import convert_step, match_labels
from dectool.topology.schedules._law import Law
from dectool.topology.spectra import _spectrum

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


_CACHED = 64


@final
class Schedule(CacheOwner):
    """A time-varying topology: step k averages with ``at(k)``.

    A schedule advances with every step, including local steps. A window keeps the graph of its
    creation, so open it on a connected graph.

    Graphs and the law are cached until ``make`` or ``law``, or a variable or file that they read,
    is edited. Outside a run, each call of `at` checks for that; see :doc:`/reference/edits`.

    ``solve`` and the training wrappers warn if the graphs that a run has used do not connect its
    ranks. They do not assess a run whose steps also use collectives or explicit peers, or that is
    too short for its schedule. In training, rank 0 checks every 200 steps, and when a program that
    dectool has started returns.

    Args:
        make: Function of the step k >= 0 that returns a Topology, or a graph or a matrix (see
            :func:`as_schedule`), which may be disconnected. It must depend only on k, so that
            any step can be requested, in any order, by every rank. In a run, the generators that
            it draws from are seeded by the run's seed and k. Creating one without a seed
            raises a ``TopologyError``, since the ranks would disagree. Up to 64 steps of a period
            are drawn once, by the caller, unless they come from a global generator.
        size: Number of ranks, the same at every step.
        period: Number of steps after which the schedule repeats, or None if it does not.
        name: Name for messages.
        law: For a random schedule with independent, identically distributed steps: the distribution
            of a step, or a function without arguments that returns it. Without it, measures such as
            :func:`expected_contraction` are estimates.
        base: The underlying graph, if each step uses a subset of its edges.

    Raises:
        ArgumentError: The size or the period is below 1.
        ArgumentTypeError: ``make`` is not a function, or ``law`` is not a Law.
        TopologyError: ``law`` has a different number of ranks.

    Example:
        >>> from dectool import topology
        >>> halves = [topology.ring(4), topology.star(4)]
        >>> s = Schedule(lambda k: halves[k > 10], size=4, period=None, name="ring, then star")
        >>> s.at(3).name, s.at(12).name
        ('ring of 4', 'star of 4')
    """

    def __init__(
        self,
        make: Callable[[int], Topology | Any],
        *,
        size: int,
        period: int | None,
        name: str,
        law: Law | Callable[[], Law] | None = None,
        base: Topology | Any = None,
    ) -> None:
        if not callable(make):
            raise ArgumentTypeError(
                f"make must be a function of the step k, got {type(make).__name__}; for one "
                "Topology use topology.static(t), for several topology.periodic([t, u])"
            )
        self._make = make
        self._size = check_index("size", size, 1)
        check_memory(name, size, ARRAYS, size)
        self._period = None if period is None else check_index("period", period, 1)
        self._name = name
        self._law = law if law is None or callable(law) else self._check_law(law)
        self._cache: dict[int, Topology] = {}
        self._base = None if base is None else convert_step(base, "base")
        if self._is_editable:
            supersede(self, make)

    def __getstate__(self) -> dict[str, Any]:
        state = export_state(self)
        state.pop("_draws", None)
        state.pop("_by_seed", None)
        if state.pop("_lacks_source", False):  # so a key has the graphs in place of their source
            state["_make"] = KeptResults(
                self._make, dict(sorted(self._cache.items())), until_edit=True
            )
        return state

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        if type(self._make) is KeptResults and self._make.until_edit and self._is_editable:
            self._make = self._make.function
            self._lacks_source = True
        accept_caches(self)

    @cached_property  # fingerprints leave out cached properties
    def _is_frozen(self) -> bool:
        """Is set only on the copy that a run uses."""
        return True

    @cached_property
    def _given_law(self) -> Law | Callable[[], Law] | None:
        """The argument ``law``; it is set when the computed law replaces that."""
        return self._law

    @cached_property
    def _lacks_source(self) -> bool:
        """Whether the cached graphs are all that is left of a freed variable."""
        return False

    @cached_property
    def _has_global_draws(self) -> bool:
        """Whether a cached graph comes from a global generator; unlike the log, copies keep it."""
        return False

    @cached_property
    def _draws(self) -> DrawLog:
        return DrawLog()

    @cached_property
    def _by_seed(self) -> dict[int, Schedule]:
        """The latest result of :meth:`_follow_study`."""
        return {}

    @cached_property
    def _follows_study(self) -> bool:
        """Whether it is a random schedule without a seed, or takes its steps from one."""
        parts = find_reachable(self) if self._is_editable else [self]
        return any(type(part) is Schedule and part._is_unseeded for part in parts)

    @property
    def _is_unseeded(self) -> bool:
        has_zero = is_builtin(type(self._make)) and getattr(self._make, "seed", None) == 0
        return has_zero and "_has_own_seed" not in vars(self)

    @property
    def _is_editable(self) -> bool:
        is_users = type(self._make) is KeptResults or not is_builtin(type(self._make))
        return is_users and "_is_frozen" not in vars(self)

    def _list_cache_inputs(self) -> dict[str, Any]:
        return {"make": self._make, "law": vars(self).get("_given_law", self._law)}

    def _outlive_changes(self, changes: list[Change]) -> bool:
        if not self._cache:
            return super()._outlive_changes(changes)
        trial = partial(find_failure, "make", self._make_step, sorted(self._cache))
        self._lacks_source = has_lost_source(self, changes, trial, had_none=self._lacks_source)
        return self._lacks_source

    def _name_caches(self) -> str:
        return f"the graphs of the schedule {self.name}" if self._cache else ""

    def _keep_results(self) -> None:
        self._make = KeptResults(self._make, self._cache)

    def _drop_caches(self) -> None:
        self._cache = {}
        self._lacks_source = False
        if "_draws" in vars(self):
            self._draws.note_edit()
        self._law = vars(self).pop("_given_law", self._law)
        drop_properties(self, "positions", "_by_seed", "_follows_study", "_has_global_draws")

    def _freeze(self) -> Schedule:
        """Return a copy with the present graphs, which never checks for edits."""
        other = object.__new__(Schedule)
        vars(other).update(self.__getstate__())
        other._cache = dict(self._cache)
        other._is_frozen = True
        return other

    def _with_steps(self, make: Callable[[int], Topology]) -> Schedule:
        """Return a schedule with another function of the step, and no cached results."""
        other = self._freeze()
        other._make, other._cache = make, {}
        return other

    def _follow_study(self) -> Schedule:
        """Return the schedule with the graphs of the study's current run, which may be itself.

        Raises:
            TopologyError: The graphs depend on the seed, and runs of several are computed together.
        """
        seeds = study_seeds.get()
        if not (seeds and self._follows_study):
            return self
        note_seed_use()
        seed, *others = seeds
        if others:
            raise TopologyError(f"{self.name} has other graphs for each of the seeds {seeds}")
        if seed == 0:
            return self
        if (seeded := self._by_seed.get(seed)) is None:
            seeded = self._with_seed(seed)
            self._by_seed = {seed: seeded}
        return seeded

    def _with_seed(self, seed: int) -> Schedule:
        """Return a schedule that keeps the graphs of a study's run with a seed."""
        make: Any = self._make
        seeded = self._with_steps(replace(make, seed=seed) if self._is_unseeded else make)
        seeded._follows_study = False
        return seeded

    @property
    def size(self) -> int:
        """Number of ranks."""
        return self._size

    @property
    def period(self) -> int | None:
        """Steps after which the schedule repeats; None if it does not."""
        return self._period

    @property
    def name(self) -> str:
        """Name for messages."""
        return self._name

    @remembered
    def positions(self) -> Floats | None:
        """Coordinates at which ranks are drawn: those of the underlying graph, or of step 0."""
        return (self._base or self.at(0)).positions

    @property
    @follows_edits
    def law(self) -> Law:
        """The distribution of a step, if steps are IID; see ``Law``.

        Raises:
            TopologyError: The distribution is unknown, or the steps are not IID.

        Example:
            >>> from dectool import topology
            >>> topology.equidyn(8).law
            <Law of W, size 8>
        """
        if self._is_editable and not isinstance(self._law, Law):
            self._given_law = self._law
        if callable(self._law):
            with note_files(self):
                self._law = self._check_law(self._law())
        if self._law is None and self.period == 1:
            self._law = Law.finite([self.at(0)])
        if self._law is not None:
            return self._law
        if self.period is not None:
            raise TopologyError(
                f"steps of {self.name} are deterministic with period {self.period}, not random; "
                "use mean_square_rate(schedule) or schedule.contraction(), or sample them: "
                "topology.random_choice([schedule.at(k) for k in range(schedule.period)])"
            )
        raise TopologyError(
            f"the distribution of a step of {self.name} is not known; pass one, as in "
            "Schedule(make, ..., law=topology.Law.finite(topologies, probabilities)) or "
            "law=topology.Law.moments(mean, forward), or build the schedule by "
            "topology.random_choice(topologies, probabilities)"
        )

    def __repr__(self) -> str:
        repeats = "no period" if self.period is None else f"period {self.period}"
        return f"<Schedule: {self.name}, {repeats}>"

    @display
    def _repr_html_(self) -> str:
        """Return the notebook display: size, period, degrees, contraction and the first steps."""
        from dectool.topology._notebook import format_schedule  # it imports this module

        return format_schedule(self)

    def at(self, k: int) -> Topology:
        """Return the topology of step k; recent results are cached.

        Args:
            k: Step, at least 0.

        Raises:
            ArgumentError: k is negative.
            ArgumentTypeError: k is not an integer, or ``make`` returned no graph or matrix.
            TopologyError: The topology of this step has a different size.

        Example:
            >>> from dectool import topology
            >>> topology.one_peer_exponential(8).at(1).out_neighbors(0)
            (2,)
        """
        if not self._is_editable:
            return self._find_step(k)
        with hold_caches(runs_code=False) as block:
            check_caches(self)
            if (cached := self._follow_study()._cache.get(self._find_position(k))) is not None:
                return cached
            block.runs_code = True
            with note_files(self):
                return self._find_step(k)

    def _at_turn(self, k: int) -> Topology:
        """Return ``at(k)`` for a loop from 0, which checks for edits only when it starts."""
        return self._find_step(k) if k else self.at(0)

    def _list_checked_steps(self) -> list[Topology]:
        """Return the steps on which an algorithm's assumptions are checked."""
        steps = [self.at(k) for k in range(self.period or 1)]
        return steps + getattr(self._make, "list_worst_steps", list)()

    def _find_position(self, k: int) -> int:
        step = check_index("step k", k, 0)
        return step if self.period is None else step % self.period

    def _find_step(self, k: int) -> Topology:
        if (seeded := self._follow_study()) is not self:
            return seeded._find_step(k)
        step = self._find_position(k)
        topology = self._cache.get(step)
        if topology is None:
            stays = self._is_editable and self.period is not None and self.period <= _CACHED
            topology = self._draws.call(self._make_step, step) if stays else self._make_step(step)
            if stays and self._draws.has_global_draws(step):
                self._has_global_draws = True
            if len(self._cache) >= _CACHED:
                self._cache.pop(next(iter(self._cache)), None)
            self._cache[step] = topology
        return topology

    @follows_edits
    def contraction(self, start: int = 0, length: int | None = None) -> float:
        r"""Return the worst-case contraction factor of consecutive steps, ‖W_{s+l-1} ... W_s - J‖₂.

        Args:
            start: First step s, at least 0.
            length: Number of steps l, at least 0; default one period.

        Raises:
            ArgumentError: ``length`` is omitted and the schedule has no period.

        Example:
            >>> from dectool import topology
            >>> topology.one_peer_exponential(8).contraction()
            0.0
        """
        if length is None and self.period is None:
            raise ArgumentError(f"length must be given: {self.name} has no period")
        start = check_index("start", start, 0)
        length = check_index("length", self.period if length is None else length, 0)
        matrices = [self.at(k).W for k in range(start, start + length)]
        n = self.size
        if n <= _spectrum.DENSE:
            product = _spectrum.apply_steps(matrices, np.eye(n))
            return float(np.linalg.norm(product - 1.0 / n, 2))
        transposed = [W.T.tocsr() for W in matrices]

        def forth(v: Floats) -> Floats:
            return np.asarray(_spectrum.apply_steps(matrices, v) - v.mean())

        def back(v: Floats) -> Floats:
            return np.asarray(_spectrum.apply_steps(reversed(transposed), v) - v.mean())

        return _spectrum.operator_norm(forth, back, n)

    def plot(self, ax: Axes | None = None) -> Axes:
        """Draw all edges of a period; return the axes. See :func:`dectool.plotting.draw_topology`.

        Raises:
            MissingDependencyError: matplotlib is not installed.
        """
        from dectool.plotting._graphs import draw_topology

        return draw_topology(self, ax)

    def plot_steps(
        self, steps: int | Iterable[int] | None = None, *, columns: int | None = None
    ) -> Figure:
        """Draw the schedule round by round, one panel per step; return the figure.

        Each rank has the same position in all panels. Up to 12 ranks, sparse steps show their
        weights as numbers.

        Args:
            steps: The number of steps from step 0, or the steps themselves; at most 64. Default:
                one period, but at most 12 steps.
            columns: Panels per row; default: at most 6.

        Raises:
            ArgumentError: A step is negative, or there are none or too many.
            MissingDependencyError: matplotlib is not installed.
        """
        from dectool.plotting._graphs import draw_steps

        return draw_steps(self, steps, columns, self._base)

    def _check_law(self, law: object) -> Law:
        if not isinstance(law, Law):
            raise ArgumentTypeError(
                f"law of {self.name} must be a Law, or a function that returns one, got "
                f"{type(law).__name__}; create one with topology.Law.finite(topologies)"
            )
        if law.size != self.size:
            raise TopologyError(
                f"{self.name} has size {self.size}, but its distribution is over {law.size} "
                "ranks; pass the distribution of its own steps"
            )
        return law

    def _convert_step(self, given: Any, step: int) -> Topology:
        what = f"{self.name}: step {step}"
        made = convert_step(given, what)
        if made._labels is None or step == 0:
            return made
        return match_labels(made, self._find_step(0), what)

    def _make_step(self, step: int) -> Topology:
        given = self._make(step)
        made = given if isinstance(given, Topology) else self._convert_step(given, step)
        if made.size != self.size:
            raise TopologyError(
                f"{self.name} has size {self.size}, but its topology at step {step} is "
                f"{made.name}, size {made.size}; every step needs the same ranks"
            )
        return made


def check_schedule_seed(seed: int | None) -> int:
    """Return the seed from which a built-in random schedule draws outside a study."""
    return 0 if seed is None else check_index("seed", seed, 0)


def create_random_schedule(
    make: Any, seed: int | None, *, size: int, name: str, base: Topology | None = None
) -> Schedule:
    """Return a built-in random schedule, given the user's argument ``seed``.

    ``make`` is a callable dataclass with the field ``seed``, and optionally the method ``law``.
    """
    law = getattr(make, "law", None)
    schedule = Schedule(make, size=size, period=None, name=name, law=law, base=base)
    if seed == 0:  # the key of a stored run must tell that from the default
        vars(schedule)["_has_own_seed"] = True
    return schedule
