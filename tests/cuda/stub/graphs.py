"""A stand-in for CUDA graphs: it records operators, and replays them on the same memory.

Like a graph, a replay runs none of the Python code. Unlike a capture, the recording executes.
"""

from __future__ import annotations

from contextlib import contextmanager
from unittest.mock import patch

import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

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
            # A graph keeps addresses, also if a tensor is given other memory later.
            call = tree_map_only(torch.Tensor, torch.Tensor.detach, (args, kwargs or {}, results))
            self.calls.append((op, *call))
        return results

    @torch.no_grad()
    def replay(self):
        for op, args, kwargs, results in self.calls:
            new = op(*args, **kwargs)
            for old, value in zip(tree_leaves(results), tree_leaves(new), strict=True):
                if isinstance(old, torch.Tensor) and not (old.is_cuda and old.is_set_to(value)):
                    old.copy_(value)


def capture(work, generator):
    with Tape() as tape:
        work()
    return tape.replay


class OlderMemory(TorchDispatchMode):
    """Notes the memory that operators use without having created it, and keeps none alive."""

    def __init__(self):
        super().__init__()
        self.older = set()
        self.created = set()

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        self.older |= list_memory((args, kwargs)) - self.created
        results = op(*args, **(kwargs or {}))
        self.created |= list_memory(results) - self.older
        return results


def list_memory(values):
    tensors = [one for one in tree_leaves(values) if torch.is_tensor(one) and one.is_cuda]
    return {StorageWeakRef(one.untyped_storage()) for one in tensors}


def capture_addresses(work, generator):
    """Return a replay that fails where a graph would use freed memory, which a `Tape` keeps."""
    with OlderMemory() as memory:
        work()

    def replay():
        assert not any(storage.expired() for storage in memory.older), "memory was freed"
        work()

    return replay


@contextmanager
def emulate_graphs(capture=capture):
    """Let runs on the stub capture their passes."""
    with patch.multiple(_capture, capture=capture, can_capture=lambda place: True):
        yield
