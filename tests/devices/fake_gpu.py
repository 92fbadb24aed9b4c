"""A device of PyTorch in the memory of the host, as strict as a GPU.

Its tensors have no ``numpy()``, do not mix with those of the host, and their hooks run on a thread
of autograd. They compute with the kernels of the processor, so results have the same bits.
Importing this registers the device for good: only ranks do that.
"""

from __future__ import annotations

import re
from functools import partial

import torch
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

_setup_privateuseone_for_python_backend("gpu")

GPU = torch.device("gpu", 0)
aten = torch.ops.aten
CPU = torch.DispatchKeySet(torch.DispatchKey.CPU)

generator = torch.Generator()
torch.gpu.get_rng_state = lambda device=None: generator.get_state()
torch.gpu.set_rng_state = lambda state, device=None: generator.set_state(state)
torch.gpu.manual_seed_all = generator.manual_seed
torch.gpu.get_amp_supported_dtype = lambda: [torch.float16, torch.bfloat16]

waits = []
"""The calls in which the host would have waited for a GPU."""

crossed = []
"""The bytes of each copy between the host and the device."""

launches = []
"""The operators that have run on the device."""

device = None
"""The checking device whose tensors these are."""


def use(comm):
    """Let the checking device take these tensors, and no others, for the rest of a run."""
    global device
    device = comm._operations.engine.devices.arrays.device
    device.tensors = GPU.type


def captured(work):
    """Do work; again in each replay, if the checking device captures a graph."""
    result = work()
    if device is not None and device.graph is not None:

        @torch.no_grad()
        def again():
            for old, new in zip(tree_leaves(result), tree_leaves(work()), strict=True):
                if isinstance(old, torch.Tensor):
                    old.copy_(new)

        device.graph.append(again)
    return result


def on_gpu(host, tensor=None):
    """Return a tensor of the device, by default a new one, with the memory of one of the host."""
    memory = host.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), GPU, memory.nbytes())
    storage.host = memory
    if tensor is None:
        tensor = torch._C._acc.create_empty_tensor((0,), host.dtype)
    place = host.storage_offset(), host.shape, host.stride()
    return aten.set_.source_Storage_storage_offset.redispatch(CPU, tensor, storage, *place)


def on_host(x):
    """Return a tensor of the host with the same memory."""
    if x.device.type == "cpu":
        return x
    place = x.storage_offset(), x.shape, x.stride()
    return torch.empty(0, dtype=x.dtype).set_(x.untyped_storage().host, *place)


def compute(op, *args, **named):
    given = [x for x in tree_leaves((args, named)) if isinstance(x, torch.Tensor)]
    if any(x.device.type == "cpu" and x.dim() for x in given):
        raise RuntimeError(f"{op}: expected all tensors to be on the same device")
    if op in (aten._local_scalar_dense.default, aten.equal.default, aten.nonzero.default):
        waits.append(str(op))
    launches.append(op)
    twins = {id(x): on_host(x) for x in given}
    originals = {id(twins[id(x)]): x for x in given}
    args, named = tree_map_only(torch.Tensor, lambda x: twins[id(x)], (args, named))
    if "device" in named:
        named["device"] = "cpu"

    if re.match(r"aten::(bitwise|remainder).*\.Tensor", op.name()) and isinstance(args[1], int):
        args = (args[0], torch.tensor(args[1]), *args[2:])  # the dispatcher has unwrapped it

    def back(x):
        original = originals.get(id(x))
        resized = original is None or original.shape != x.shape  # an empty `out=`
        return on_gpu(x, original) if resized else original

    return tree_map_only(torch.Tensor, back, captured(lambda: op(*args, **named)))


def copy(source, to, non_blocking=False):
    if source.device != to.device:
        waits.append(f"copy to {to.device.type}")
        crossed.append(to.nbytes)
    captured(partial(on_host(to).copy_, on_host(source)))
    return to


def kernel(op):
    if op.is_view:
        return lambda *args, **named: op.redispatch(CPU, *args, **named)
    return lambda *args, **named: compute(op, *args, **named)


LIBRARY = torch.library.Library("aten", "IMPL")
LIBRARY.impl("_copy_from", copy, "PrivateUse1")
for name in torch._C._dispatch_get_registrations_for_dispatch_key("CPU"):
    if name.startswith("aten::") and not torch._C._dispatch_has_kernel_for_dispatch_key(
        name, "CompositeImplicitAutograd"
    ):
        packet, _, overload = name.removeprefix("aten::").partition(".")
        found = getattr(getattr(aten, packet), overload or "default")
        LIBRARY.impl(found, kernel(found), "PrivateUse1")
