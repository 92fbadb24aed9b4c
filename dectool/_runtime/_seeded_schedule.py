"""Makes all ranks see the same steps of a schedule whose user-defined code draws random numbers."""

from __future__ import annotations

from collections.abc import Callable
from typing import final

from dectool._user_code._caches import check_caches, hold_caches, holds_caches
from dectool._user_code._generators import OwnGenerators
from dectool._user_code._global_generators import seed_globals
from dectool._user_code._walk import find_reachable, list_names
from dectool._utils._origin import is_builtin
from dectool.errors import TopologyError
from dectool.topology import Schedule, Topology
from dectool.topology._schedule import _CACHED
from dectool.topology.schedules._links import find_links

_REPEATED = 8
"""Number of steps that are made twice, if the code creates generators."""


@final
class _SeededSteps:
    """A function of the step k, with all generators that it reaches seeded by (seed, k)."""

    def __init__(self, make: Callable[[int], Topology], seed: int) -> None:
        self._make, self._seed = make, seed
        self.generators = OwnGenerators(make, seed)

    def __call__(self, k: int) -> Topology:
        with hold_caches(checks=False), seed_globals(self._seed, f"schedule {k}"):
            self.generators.turn(("schedule", k))
            try:
                return self._make(k)
            finally:
                self.generators.forget()


@holds_caches
def seed_schedule(schedule: Schedule, seed: int, *, is_copied: bool = True) -> Schedule:
    """Return a schedule whose step k is the same wherever and whenever it is requested.

    Args:
        schedule: The schedule, which is returned if its steps do not depend on the run.
        seed: Seed of the run.
        is_copied: Whether the ranks get the caller's object, rather than each creating its own.

    Raises:
        TopologyError: A step differs between two calls, because of a generator without a seed.
    """
    check_caches(schedule)
    given = schedule
    schedule = given._follow_study()
    reachable = find_reachable(schedule)
    is_seeded = isinstance(schedule._make, _SeededSteps)
    if is_seeded or not any(list_names(one) or _is_foreign(one) for one in reachable):
        return schedule._freeze() if schedule._is_editable else schedule
    is_short = schedule.period is not None and schedule.period <= _CACHED
    if is_copied and is_short and schedule is given:
        for k in range(schedule.period or 0):  # the copies have the steps that the caller sees
            schedule.at(k)
        if not schedule._has_global_draws:  # those follow the run's seed instead
            return schedule._freeze()
    make = _SeededSteps(schedule._make, seed)
    seeded = schedule._with_steps(make)
    repeated = min(_REPEATED, schedule.period or _REPEATED) if make.generators.unseeded else 0
    for k in range(repeated):
        if _differ(seeded.at(k), seeded._make_step(k)):
            raise TopologyError(
                f"the schedule {schedule.name} returns another topology each time for step {k}, so "
                "ranks would disagree; seed its generator by the step, as in "
                "np.random.default_rng([seed, k])"
            )
    return seeded


def name_random_schedules(schedule: Schedule) -> set[str]:
    """Return the name and seed of each random schedule that one is, or takes its steps from."""
    parts = [schedule]
    names = set()
    if isinstance(schedule._make, _SeededSteps):
        reachable = find_reachable(schedule._make._make)
        parts += [value._follow_study() for value in reachable if type(value) is Schedule]
        if schedule._make.generators.unseeded:
            names.add(schedule.name)
    for part in parts:
        make = part._make._make if isinstance(part._make, _SeededSteps) else part._make
        seed = getattr(find_links(part) or make, "seed", None)
        if isinstance(seed, int):
            names.add(f"{part.name}, seed={seed}")
        elif part._law is not None and part.period is None:
            names.add(part.name)
    return names


def _is_foreign(value: object) -> bool:
    """Return whether a value can be called, and is an object of a class from outside dectool."""
    kind = type(value)
    return callable(value) and not is_builtin(kind) and kind.__module__ != "builtins"


def _differ(first: Topology, second: Topology) -> bool:
    return bool((first.W - second.W).count_nonzero())
