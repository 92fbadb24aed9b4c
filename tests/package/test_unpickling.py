"""Only one module unpickles. The linter finds ``pickle.loads`` and its kin, and this the rest."""

import ast
import gc
from pathlib import Path

import cloudpickle
import pytest

from dectool._utils._unpickling import unpickle_result

ROOT = Path(__file__).parents[2]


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


def test_a_result_leaves_the_classes_of_a_notebook_as_they_are():
    cell = {"__name__": "__main__", "TARGET": 2}
    exec("class Mine:\n    def read(self): return TARGET", cell)
    sent = cloudpickle.dumps(cell["Mine"]())
    back = unpickle_result(sent, "this process")
    cell["TARGET"] = 5
    assert type(back) is cell["Mine"]
    assert back.read() == 5
    # A class that this process does not have is still filled in.
    cell.clear()
    del back
    gc.collect()
    assert unpickle_result(sent, "this process").read() == 2
