"""Whether solves depend on their seed, or change anything that a later solve could read."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from dectool._seeds._seed_use import watch_seeds
from dectool._studies._joint_run import Member
from dectool._user_code._changes import list_changes, take_snapshot
from dectool._user_code._generators import OwnGenerators
from dectool._user_code._global_generators import changed_since, global_states
from dectool._user_code._walk import find_reachable, list_names
from dectool._utils._origin import is_builtin
from dectool.problems import Problem

_CODE = ("metrics", "stop", "channel", "topology", "network", "compute")


@dataclass
class Effects:
    """What a block of solves has done; it is known after the block.

    Attributes:
        is_pure: Whether the user's code has changed no variable, and has no generator of its own.
        is_repeatable: Whether, in addition, nothing was drawn from the seed.
    """

    is_pure: bool = False
    is_repeatable: bool = False


@contextmanager
def watch_effects(members: Sequence[Member]) -> Iterator[Effects]:
    """Watch the solves of some members of a group."""
    problem = members[0].problem
    options = members[0].options
    code = (problem, *map(options.get, _CODE), *(member.algorithm for member in members))
    reached = find_reachable(code)
    # Snapshots do not enter problems.
    problems = [
        part for part in reached if isinstance(part, Problem) and not is_builtin(type(part))
    ]
    roots = (code, [*filter(list_names, reached)], [*map(vars, problems)])
    cached = {name for own in problems for name in dir(type(own)) if name not in vars(own)}
    variables = take_snapshot(roots)
    states = global_states()
    effects = Effects()
    with watch_seeds() as use:
        yield effects
    changes = list_changes(variables, take_snapshot(roots))
    has_changed = any(key in before.contents or key not in cached for before, key, _ in changes)
    own = OwnGenerators(code, 0, setup=getattr(problem.initial, "__func__", None))
    effects.is_pure = not (has_changed or own or own.unseeded or changed_since(states))
    is_random = options["batch_size"] or options["faults"] or problem.smooth._variance
    effects.is_repeatable = effects.is_pure and not (is_random or use.has_drawn())
