"""The random numbers of a restarted rank: those of its first ``init``, and then new ones.

A process that has crashed cannot say how far its streams have come. So each start has its own
streams, which all backends derive alike from the seed and the number of restarts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from dectool._user_code._global_generators import global_states, seed_globals, set_global_states
from dectool.algorithms._states import list_leaves
from dectool.communicator import generator, process_seed
from dectool.communicator.operations._types import SHARED
from dectool.errors import UnsupportedOperation

if TYPE_CHECKING:
    from dectool.algorithms import State
    from dectool.communicator import Communicator
    from dectool.problems import Oracle


def refuse_shared_streams(comm: Communicator, state: State) -> None:
    """Make a rank that joins running ones raise at a shared stream, which they have advanced.

    Raises:
        UnsupportedOperation: Its first state holds such a stream.
    """
    comm._clock.on_shared = _refuse_shared
    for name, rng in comm._clock._generators.items():
        if name.startswith(SHARED) and rng in _list_generators(state):
            _refuse_shared(name.removeprefix(SHARED))


def _refuse_shared(purpose: str) -> None:
    raise UnsupportedOperation(
        f"a rank that has restarted or joined late uses comm.rng({purpose!r}, shared=True), which "
        "has started over, and so differs from that of the other ranks; number the draws, as in "
        f"comm.rng({purpose!r}, grad.step, shared=True), or pass check=False if they may differ"
    )


def _list_generators(state: State) -> list[np.random.Generator]:
    return [leaf for leaf in list_leaves(state) if isinstance(leaf, np.random.Generator)]


def renew_streams(comm: Communicator, grad: Oracle, state: State) -> None:
    """Reseed the minibatches, ``comm.rng`` and the global generators, after ``init``."""
    clock = comm._clock
    clock.own_seed = seed = process_seed(clock.seed, 0, f"restart {comm.restarts}")
    grad._seed_sampler()
    for index, rng in enumerate(_list_generators(state)):  # init may have created them
        bits = rng.bit_generator
        bits.state = type(bits)([seed, comm.rank, index]).state
    for name, rng in clock._generators.items():
        if not name.startswith(SHARED):  # in place, since the state may have it
            rng.bit_generator.state = generator(seed, comm.rank, name).bit_generator.state
    with seed_globals(seed, f"rank {comm.rank}"):
        states = global_states()
    set_global_states(states)
