"""The cost of an operator, in terms that do not depend on the device."""

from __future__ import annotations

from typing import NamedTuple

PRODUCT, CONVOLUTION, ATTENTION, OTHER = "products", "convolutions", "attention", "other"
DEPTHWISE = "depthwise convolutions"

FUSED = 0.35
"""Share of the other operators' traffic and kernels that remains under ``torch.compile``.

It gives about the speedups that torchtitan and torchtune publish; see benchmarks/README.md.
"""


class Operator(NamedTuple):
    """The work of one kernel, or of several equal ones.

    Attributes:
        nbytes: Traffic of the device's memory [byte].
        flops: Floating-point operations of matrix products, convolutions and attention.
        dtype: Their precision: "float64", "float32", "tf32", "float16" or "bfloat16".
        kernels: Number of launches.
        kind: "products", "convolutions", "depthwise convolutions", "attention" (fused), or "other".
    """

    nbytes: float
    flops: float = 0.0
    dtype: str = "float32"
    kernels: float = 1
    kind: str = OTHER

    def fuse(self) -> Operator:
        """Return the work under ``torch.compile``, which fuses elementwise operators."""
        if self.kind != OTHER:
            return self
        return self._replace(nbytes=FUSED * self.nbytes, kernels=FUSED * self.kernels)


class StepLaunches(NamedTuple):
    """What the host does for a strategy in one step on a GPU.

    Attributes:
        operators: Launches of the strategy's own arithmetic and copies.
        kernels: Launches of the communicator's compression and sums.
        waits: Times that the host waits for the GPU.
        in_backward: Whether the operators run in the backward pass, not in the optimizer's step.
    """

    operators: int = 0
    kernels: int = 0
    waits: int = 0
    in_backward: bool = False

    @property
    def total(self) -> int:
        """All launches."""
        return self.operators + self.kernels
