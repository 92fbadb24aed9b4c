"""A stand-in for CUDA graphs: it records operators, and replays them on the same memory.

Like a graph, a replay runs none of the Python code. Unlike a capture, the recording executes.
"""

from __future__ import annotations

from contextlib import contextmanager
from unittest.mock import patch

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from dectool.problems.torch import _capture


class Tape(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.calls = []

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        if torch.Tag.data_dependent_output in op.tags:
            raise RuntimeError("operation not permitted when stream is capturing")
        results = op(*args, **(kwargs or {}))
        if not (op.is_view or torch.Tag.inplace_view in op.tags):
            self.calls.append((op, args, kwargs or {}, results))
        return results

    @torch.no_grad()
    def replay(self):
        for op, args, kwargs, results in self.calls:
            new = op(*args, **kwargs)
            for old, value in zip(tree_leaves(results), tree_leaves(new), strict=True):
                if isinstance(old, torch.Tensor) and old is not value:
                    old.copy_(value)


def capture(work, generator):
    with Tape() as tape:
        work()
    return tape.replay


@contextmanager
def emulate_graphs():
    """Let runs on the stub capture their passes."""
    with patch.multiple(_capture, capture=capture, can_capture=lambda place: True):
        yield
