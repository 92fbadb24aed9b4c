"""No large set of modules import each other, whether at once, lazily, for types, or by name."""

import ast
from pathlib import Path

import grimp
import networkx as nx
import pytest

import dectool

LARGEST = 20

ONLY_NAME_MODULES = ("dectool._moved_modules", "dectool._user_code.hashing._hashing")
"""These list the earlier places of definitions, and import no module until a pickle names it."""


def list_named_modules(module, modules):
    """Return the private modules that strings name, such as "dectool.sim._start:run_sim"."""
    path = Path(dectool.__file__).parents[1].joinpath(*module.split("."))
    path = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    source = path.read_text(encoding="utf-8")
    if module in ONLY_NAME_MODULES or '"dectool.' not in source:
        return set()
    constants = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Constant))
    names = {str(node.value).partition(":")[0] for node in constants}
    return {name for name in names & modules if "._" in name}


@pytest.mark.slow
def test_no_import_cycle_is_large():
    imports = grimp.build_graph("dectool", cache_dir=None)
    modules = imports.modules
    graph = nx.DiGraph()
    for module in modules:
        imported = imports.find_modules_directly_imported_by(module)
        named = list_named_modules(module, modules)
        graph.add_edges_from((module, other) for other in imported | named)
    assert graph.has_edge("dectool.backends._registry", "dectool.sim._start")
    assert graph.has_edge("dectool", "dectool._solve.pilot._pilot")
    largest = max(nx.strongly_connected_components(graph), key=len)
    assert len(largest) <= LARGEST, sorted(largest)
