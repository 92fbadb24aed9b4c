"""Private PyTorch API stays in one module, and optional packages stay optional."""

import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from dectool._utils import _torch_compat
from dectool.testing import CHECKS, SIM

PRIVATE = re.compile(
    r"(?<![.\w])torch(\.\w+)*(\._[a-zA-Z]| import .*\b_[a-zA-Z])"
    r"|\b(_orig_mod|_per_optimizer_states|_optimizer_\w+_hooks|_engine_run_backward)\b"
)


def test_only_one_module_uses_private_names_of_torch():
    root = Path(__file__).parents[1]
    files = [file for top in ("dectool", "sim", "backends") for file in (root / top).rglob("*.py")]
    using = {file.name for file in files if PRIVATE.search(file.read_text(encoding="utf-8"))}
    assert using == {"_torch_compat.py", "_patches.py", "_script_patches.py"}  # tables of names


def test_saved_tensor_hooks_are_swapped_without_a_getter():
    real = []
    old_autograd = SimpleNamespace(
        _push_saved_tensors_default_hooks=lambda *pair: real.append(pair),
        _pop_saved_tensors_default_hooks=real.pop,
    )
    stack = _torch_compat._saved_tensor_hooks(old_autograd)
    old_autograd._push_saved_tensors_default_hooks(1, 2)
    old_autograd._push_saved_tensors_default_hooks(3, 4)
    assert stack.swap([(5, 6)]) == [(1, 2), (3, 4)]
    assert real == [(5, 6)]
    old_autograd._pop_saved_tensors_default_hooks()
    assert not stack.active()


@pytest.mark.slow
@pytest.mark.usefixtures("small_suite")
def test_backend_checks_run_without_ml_dtypes(monkeypatch):
    monkeypatch.setitem(sys.modules, "ml_dtypes", None)
    for check in CHECKS:
        check(SIM)
