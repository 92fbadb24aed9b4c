"""Only one module unpickles. The linter finds ``pickle.loads`` and its kin, and this the rest."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]


def unpickles(call):
    name = ast.unparse(call.func)
    options = {keyword.arg: ast.unparse(keyword.value) for keyword in call.keywords}
    if name == "torch.load":
        return options.get("weights_only") != "True"
    if name.endswith(".recv"):  # of a multiprocessing connection; all others take an argument
        return not call.args and not call.keywords
    is_pickler = name in ("cloudpickle.load", "cloudpickle.loads", "ForkingPickler.loads")
    return is_pickler or options.get("allow_pickle", "False") != "False"


def find_lines(source):
    calls = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)]
    return [call.lineno for call in calls if unpickles(call)]


@pytest.mark.parametrize(
    "source",
    ["torch.load(f)", "self._pipe.recv()", "cloudpickle.loads(x)", "np.load(f, allow_pickle=1)"],
)
def test_each_way_is_found(source):
    assert find_lines(source) == [1]


@pytest.mark.slow
def test_no_other_module_unpickles():
    files = [file for top in ("dectool", "sim", "backends") for file in (ROOT / top).rglob("*.py")]
    users = [file for file in files if find_lines(file.read_text(encoding="utf-8"))]
    assert users == [ROOT / "dectool/_utils/_unpickling.py"]
