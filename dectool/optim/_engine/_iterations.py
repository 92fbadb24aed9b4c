"""The iterations of ``comm.steps``: what a rank needs in order to skip to that of a peer.

Invariant: a random stream whose state at the start of the loop equals the peer's is common to the
ranks, such as one that shuffles a dataset before it is sharded, and continues as the peer's. Any
other belongs to this rank, and is seeded from the run's seed, the rank and the step, so that it
does not repeat its first batches.
"""

from __future__ import annotations

import hashlib
import random
from collections import deque
from collections.abc import Mapping
from typing import Any, NamedTuple, cast, final

import numpy as np
import torch

from dectool.communicator import Communicator, process_seed
from dectool.communicator.operations._restart_interface import Training
from dectool.communicator.operations._types import SHARED


class IterationStart(NamedTuple):
    """The start of an iteration.

    Attributes:
        loop: Number of earlier loops.
        step: The loop's variable.
        positions: The position of each stepper.
        loaders: The position of each loader.
        streams: The states of the random generators.
        origins: Hashes of their states at the start of the loop.
    """

    loop: int
    step: int
    positions: dict[int, int]
    loaders: list[dict[str, int] | None]
    streams: dict[str, object]
    origins: dict[str, str]

    def to_plain(self) -> tuple[Any, ...]:
        """Return the mark in a form that can be sent and saved."""
        return tuple(self._replace(streams=_to_plain(self.streams)))


@final
class Iterations:
    """The loops of one rank.

    Args:
        comm: The communicator.
        generators: The registered random generators by name, kept up to date by the caller.
    """

    def __init__(self, comm: Communicator, generators: Mapping[str, object]) -> None:
        """Record where ``comm.steps`` iterations start, for a rank that rejoins or resumes."""
        self._comm = comm
        self._generators = generators
        # Weak references to this rank's data loaders, in the order of their creation.
        self._loaders = cast(Training, comm._operations.training).loaders
        # By name, a hash of each random generator's state at the start of the present loop.
        self._origins: dict[str, str] = {}
        # The index of the present loop; -1 before the first.
        self.loop = -1
        # The loader positions and random states at the start of the last two iterations.
        self.marks: deque[IterationStart] = deque(maxlen=2)

    def begin_loop(self) -> None:
        """Count a new ``comm.steps`` loop, and hash the state of each random generator.

        :meth:`move_to` compares these hashes with a peer's to find the generators that all ranks
        have seeded alike.
        """
        self.loop += 1
        texts = {
            name: repr(_to_plain(_get_rng_state(rng))) for name, rng in self._find_streams().items()
        }
        self._origins = {k: hashlib.sha256(text.encode()).hexdigest() for k, text in texts.items()}

    def mark(self, step: int, positions: Mapping[int, int]) -> None:
        """Record the loaders' positions and the random states at the start of an iteration.

        A rank that rejoins or resumes continues from such a record; see :meth:`move_to`.
        ``positions`` holds the step count of each wrapped optimizer, by its number.
        """
        loaders = (reference() for reference in self._loaders)
        loader_positions = [None if loader is None else loader.state_dict() for loader in loaders]
        streams = {name: _get_rng_state(rng) for name, rng in self._find_streams().items()}
        self.marks.append(
            IterationStart(
                self.loop, step, dict(positions), loader_positions, streams, self._origins
            )
        )

    def move_to(self, mark: IterationStart, *, is_own: bool) -> None:
        """Set the data loaders and random generators to the start of a recorded iteration.

        With ``is_own``, this rank has saved the record, and all its generators are restored. A
        peer's record restores only those that are common to the ranks. The others are reseeded, so
        that this rank repeats neither the peer's random numbers nor its own first ones.
        """
        comm = self._comm
        for reference, position in zip(self._loaders, mark.loaders, strict=False):
            # Loaders are held by weak references, so one may have been collected.
            if position is not None and (loader := reference()) is not None:
                loader._move_to(position)
        # Create the communicator's generators that the peer first used within the loop.
        for purpose in (
            name.removeprefix("comm ") for name in mark.streams if name.startswith("comm ")
        ):
            comm.rng(purpose.removeprefix(SHARED), shared=purpose.startswith(SHARED))
        for name, rng in self._find_streams().items():
            # A generator is common if it is a shared one of the communicator, or had the same state
            # as the peer's at the start of the loop.
            began_equal = self._origins.get(name, "") == mark.origins.get(name)
            if name in mark.streams and (is_own or began_equal or SHARED in name):
                _set_rng_state(rng, mark.streams[name])
            else:
                _seed_rng(
                    rng, process_seed(comm._clock.seed, int(comm.rank), f"{name} {mark.step}")
                )

    def _find_streams(self) -> dict[str, object]:
        """Return this rank's random generators by name: global, communicator's, registered."""
        streams = {"torch": torch.default_generator, "numpy": np.random, "python": random}
        if torch.cuda.is_initialized() and torch.cuda.default_generators:  # type: ignore[no-untyped-call]
            streams["cuda"] = torch.cuda.default_generators[torch.cuda.current_device()]
        streams |= {f"comm {name}": rng for name, rng in self._comm._clock._generators.items()}
        return streams | {f"registered {name}": rng for name, rng in self._generators.items()}


def _to_plain(state: object) -> Any:
    """Return a state with lists for arrays, whose unsigned types old safetensors lacks."""
    if isinstance(state, dict):
        return {key: _to_plain(value) for key, value in state.items()}
    return state.tolist() if isinstance(state, (np.ndarray, torch.Tensor)) else state


def _get_rng_state(rng: Any) -> object:
    """Return the state of a NumPy, PyTorch or Python generator, or of a module that has one."""
    if isinstance(rng, np.random.Generator):
        return rng.bit_generator.state
    if isinstance(rng, torch.Generator):
        return rng.get_state()
    return rng.getstate() if hasattr(rng, "getstate") else rng.get_state(legacy=False)


def _set_rng_state(rng: Any, state: Any) -> None:
    """Restore a state of :func:`_get_rng_state`; that of a PyTorch generator may be a list."""
    if isinstance(rng, np.random.Generator):
        rng.bit_generator.state = state
    elif isinstance(rng, torch.Generator):
        rng.set_state(torch.tensor(state, dtype=torch.uint8, device="cpu"))
    else:
        (rng.setstate if hasattr(rng, "setstate") else rng.set_state)(state)


def _seed_rng(rng: Any, seed: int) -> None:
    """Reseed a NumPy, PyTorch or Python generator in place, since the program refers to it."""
    if isinstance(rng, np.random.Generator):
        rng.bit_generator.state = type(rng.bit_generator)(seed).state
    else:
        (rng.manual_seed if isinstance(rng, torch.Generator) else rng.seed)(seed)
