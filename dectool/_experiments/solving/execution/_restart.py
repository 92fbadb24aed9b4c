"""The random numbers of a restarted rank: those of its first ``init``, and then new ones.

A process that has crashed cannot say how far its streams have come. So each start has its own
streams, which all backends derive alike from the seed and the number of restarts.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import numpy as np

from dectool._experiments.solving._streams import SHARED
from dectool.algorithms._states import map_leaves
from dectool.communicator import generator, process_seed
from dectool.communicator._generators import global_states, seed_globals, set_global_states

if TYPE_CHECKING:
    from dectool.algorithms import State
    from dectool.communicator import Communicator
    from dectool.problems import Oracle


def renew_streams(
    comm: Communicator, grad: Oracle, state: State, warn: Callable[[str], None]
) -> None:
    """Reseed the minibatches, ``comm.rng`` and the global generators, after ``init``."""

    def warn_of_shared(purpose: str) -> None:
        warn(
            f"a restarted rank draws from comm.rng({purpose!r}, shared=True), which has started "
            "over, and so differs from that of the other ranks; number the draws, as in "
            f"comm.rng({purpose!r}, grad.step, shared=True)"
        )

    clock = comm._clock
    clock.own_seed = seed = process_seed(clock.seed, 0, f"restart {comm.restarts}")
    clock.on_shared = warn_of_shared
    grad._seed_sampler()
    leaves: list[object] = []
    map_leaves(leaves.append, state)
    kept = [leaf for leaf in leaves if isinstance(leaf, np.random.Generator)]
    for index, rng in enumerate(kept):  # init may have created them
        bits = rng.bit_generator
        bits.state = type(bits)([seed, comm.rank, index]).state
    for name, rng in clock._generators.items():
        if not name.startswith(SHARED):  # in place, since the state may have it
            rng.bit_generator.state = generator(seed, comm.rank, name).bit_generator.state
        elif rng in kept:
            warn_of_shared(name.removeprefix(SHARED))
    with seed_globals(seed, f"rank {comm.rank}"):
        states = global_states()
    set_global_states(states)
