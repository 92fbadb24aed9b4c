"""Private PyTorch API stays in one module."""

import inspect
import pkgutil
import re
import sys
from pathlib import Path

import pytest
import torch
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_optimizer_state_dict

from dectool._training import _torch_compat
from dectool._utils._torch_compat import RUN_BACKWARD, SAVED_TENSOR_HOOKS

PRIVATE = re.compile(
    r"(?<![.\w])torch(\.\w+)*(\._[a-zA-Z]| import .*\b_[a-zA-Z])"
    r"|\b(_orig_mod|_per_optimizer_states|_optimizer_\w+_hooks|_engine_run_backward)\b"
)


def test_only_one_module_uses_private_names_of_torch():
    root = Path(__file__).parents[2]
    files = [file for top in ("dectool", "sim", "backends") for file in (root / top).rglob("*.py")]
    using = {file.name for file in files if PRIVATE.search(file.read_text(encoding="utf-8"))}
    assert using == {"_torch_compat.py", "_patches.py", "_script_patches.py"}  # tables of names


_DDP = "torch.nn.parallel.DistributedDataParallel"
_GROUP = "torch.distributed.ProcessGroup"
OVERRIDDEN = [
    *(f"{_DDP}.{name}" for name in ("_set_static_graph", "_get_ddp_logging_data")),
    *(f"{_DDP}.{name}" for name in ("_register_builtin_comm_hook", "_active_ddp_module")),
    *(f"{_DDP}.{name}" for name in ("_passing_sync_batchnorm_handle", "_pre_forward")),
    f"{_DDP}._setup_in_backward_optimizers",
    "torch.distributed.Reducer._rebuild_buckets",
    *(f"{_GROUP}.{name}" for name in ("_device_types", "_get_backend", "_reduce_scatter_base")),
    *(f"{_GROUP}.{name}" for name in ("_start_coalescing", "_end_coalescing")),
    "torch.distributed.Work._source_rank",
    "torch.distributed.checkpoint.default_planner._EmptyStateDictLoadPlanner",
    "torch.utils._python_dispatch.TorchDispatchMode._should_skip_dynamo",
]
"""Private names that dectool overrides or compares with, so that a renaming would be silent."""


@pytest.mark.parametrize("path", OVERRIDDEN)
def test_an_overridden_private_name_exists(path):
    pkgutil.resolve_name(path)


@pytest.mark.parametrize(
    ("reader", "name"),
    [
        ("torch.amp.GradScaler.step", "_step_supports_amp_scaling"),
        ("torch.amp.GradScaler.step", "optimizer.found_inf"),
        ("torch.amp.GradScaler.step", "optimizer.grad_scale"),
        ("torch.amp.GradScaler.state_dict", '"_growth_tracker"'),
        ("torch.optim.Optimizer._patch_step_function", '"hooked"'),
        (f"{_DDP}.__init__", "_ddp_params_and_buffers_to_ignore"),
        ("torch._dynamo.eval_frame.OptimizedModule.__init__", "_orig_mod"),
        ("torch._dynamo.convert_frame", "ddp_module.bucket_bytes_cap"),
    ],
)
def test_pytorch_still_uses_an_attribute_that_dectool_sets_or_reads(reader, name):
    assert name in inspect.getsource(pkgutil.resolve_name(reader))


def test_the_frames_of_a_step_and_of_a_checkpoint_are_found():
    model, seen = torch.nn.Linear(1, 1), []
    optimizer = torch.optim.Adam(model.parameters())

    def before_step(*arguments):
        callers = [*_torch_compat.optimizer_step_frames()]
        seen.append((callers == [sys._getframe(1)], _torch_compat.is_initializing_state()))

    optimizer.register_step_pre_hook(before_step)
    optimizer.register_state_dict_post_hook(
        lambda *_: seen.append(_torch_compat.distributed_checkpoint_options())
    )
    get_optimizer_state_dict(model, optimizer, options=StateDictOptions(strict=False))
    assert (seen[0], seen[1].strict, seen[1].full_state_dict) == ((True, True), False, False)
    optimizer.step()
    optimizer.state_dict()
    assert seen[2:] == [(True, False), None]


def test_the_frame_of_a_backward_pass_is_found():
    x, callers = torch.ones(1, requires_grad=True), []
    x.register_post_accumulate_grad_hook(lambda _: callers.append(sys._getframe(1).f_code.co_name))
    x.sum().backward()
    assert callers == [RUN_BACKWARD]


def test_saved_tensor_hooks_are_swapped():
    outer, inner, other = (abs, min), (max, sum), (all, any)
    hooks = torch.autograd.graph.saved_tensors_hooks
    with hooks(*outer), hooks(*inner):
        assert SAVED_TENSOR_HOOKS.swap([other]) == [outer, inner]
        assert SAVED_TENSOR_HOOKS.swap([outer, inner]) == [other]
    assert not SAVED_TENSOR_HOOKS.active()
