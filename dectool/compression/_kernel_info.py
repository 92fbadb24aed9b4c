"""What plans, simulated GPUs and warnings know of a compressor's GPU kernels."""

from __future__ import annotations

from typing import NamedTuple


class KernelInfo(NamedTuple):
    """The cost of a compressor's kernels for float32; each pair is (compress, decompress).

    Attributes:
        example: A specification string with which the compressor uses them.
        traffic: Bytes of the GPU's memory that they read and write, per uncompressed byte.
        launches: Numbers of kernel launches.
    """

    example: str
    traffic: tuple[float, float]
    launches: tuple[int, int]

    def count_mean_launches(self, *, feedback: bool) -> int:
        """Return the kernel launches of a compressed mean."""
        encode, decode = self.launches
        return 2 * encode + (3 * decode + 4 if feedback else 2 * decode + 1)
