"""Keeps a script's *update*, its own gradient reduction and its optimizer, within each worker.

Its data, logs and files still see the world. Invariant: only the strategy carries gradients or
parameters between workers in every step; otherwise the run stops, or warns if it cannot be sure.

- ``_workers.py``: the ranks of this worker, and its part of a process group.
- ``_optimizers.py``: in the methods of a script's optimizer, the worker is the world.
- ``_provenance.py``: which tensors were computed from gradients.
- ``_reduction.py``: a script without a wrapper, whose optimizers get the strategy.
- ``_collectives.py``: gives the functions of ``torch.distributed`` their groups.
- ``_traffic.py``: counts and checks what still crosses workers.
"""

from dectool.integrations.script.updates import _collectives, _optimizers, _reduction, _traffic

__all__ = ["install"]


def install() -> None:
    """Patch PyTorch for a script that runs with a strategy."""
    _collectives.install()
    _optimizers.install()
    _reduction.install()
    _traffic.install()
