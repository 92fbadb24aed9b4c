"""Random operators on ``DTensor``, which PyTorch divides among the shards only on a GPU.

Invariant: different shards of a tensor get different numbers, and replicas of a shard the same.

PyTorch offsets CUDA's counter-based generator by the position of a shard. The CPU's generator has
no offset, so each operator draws one number from it, and runs with a seed made of that number and
the position.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, final

import torch
import torch.distributed as dist

from dectool._training._torch_compat import replace_rng_tracker
from dectool.communicator import when_imported

_REMEMBERED = 2**16
"""Number of operators that can be repeated, if the ranks' generators differ."""


def _draw(generator: torch.Generator) -> int:
    return int(torch.randint(2**62, (), generator=generator, device="cpu"))


@final
class _ShardSeeds:
    """Stands in for PyTorch's ``OffsetBasedRNGTracker``; creating it is collective, as there.

    That class copies the state of rank 0's GPU to all ranks. Here the same generator also serves
    the host, where ranks may draw their data. So if the states differ, they stay, and the ranks
    share another generator until they are seeded again.
    """

    distribute_region_enabled = True

    def __init__(self, device_mesh: object, run_state_sync: bool = True) -> None:
        """Check whether the ranks' generators agree; if not, create a common one from rank 0's."""
        self._common: torch.Generator | None = None  # None if the ranks' own generators agree
        # Another value later shows that the script has seeded again.
        self._seed = torch.initial_seed()
        # By a number that the rank's generator gave, the common number that replaces it.
        self._substitutes: dict[int, int] = {}
        if run_state_sync:
            # Draw from a copy, so that the script's random numbers are unchanged.
            generator = torch.Generator().set_state(torch.get_rng_state())
            sample = torch.tensor([_draw(generator)], device="cpu")
            samples = [torch.empty_like(sample) for _ in range(dist.get_world_size())]
            dist.all_gather(samples, sample)
            if len({*map(int, samples)}) > 1:
                self._common = generator.manual_seed(int(samples[0]))

    def _draw_common(self, generator: torch.Generator | None) -> int:
        """Return the base seed of the next random operator, on which the ranks must agree.

        It is drawn from ``generator`` or the default one. If the ranks' default generators differed
        at the start and have not been seeded since, a number from their common generator replaces
        it.
        """
        number = _draw(generator or torch.default_generator)
        if generator is not None or self._common is None or self._seed != torch.initial_seed():
            return number
        # Activation checkpointing restores the rank's generator, and expects the same numbers.
        if number not in self._substitutes:
            self._substitutes[number] = _draw(self._common)
            if len(self._substitutes) > _REMEMBERED:
                del self._substitutes[next(iter(self._substitutes))]
        return self._substitutes[number]

    @contextmanager
    def _distribute_region(
        self, spec: Any, generator: torch.Generator | None = None
    ) -> Iterator[None]:
        """Seed the CPU's generator for the local shard within the block.

        PyTorch enters it around each random operator on a ``DTensor`` with the layout ``spec``. The
        seed depends on the shard's mesh coordinates, so shards differ and replicas agree.
        """
        position = [
            int(index)
            for index, placement in zip(spec.mesh.get_coordinate(), spec.placements, strict=True)
            if not (placement.is_replicate() or placement.is_partial())
        ]
        digest = hashlib.sha256(repr((self._draw_common(generator), position)).encode()).digest()
        state = torch.get_rng_state()
        torch.default_generator.manual_seed(int.from_bytes(digest[:7]))
        try:
            yield
        finally:
            torch.set_rng_state(state)

    def _manual_seed(self, seed: int) -> None:
        """Serve ``manual_seed`` of ``DTensor`` in the versions whose tracker has its own state."""
        torch.manual_seed(seed)


def install() -> None:
    """Give the shards of a ``DTensor`` their own random numbers."""
    when_imported("torch.distributed.tensor", lambda module: replace_rng_tracker(_ShardSeeds))
