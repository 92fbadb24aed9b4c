"""The manual's recipe for BlueFog's notebooks."""

import re
import sys
from pathlib import Path

import pytest

from tests.integrations.launch import ENV, call, written

CELLS = """
try:
    view = client[:]
    view.execute("import torch, bluefog.torch as bf; bf.init()", block=True)
    view.execute("x = bf.allreduce(torch.tensor([1.0 + bf.rank()])).item()", block=True)
    print("means", view["x"])
finally:
    client.cluster.stop_cluster_sync()
"""


@pytest.mark.slow
@pytest.mark.processes
def test_cells_share_one_job(tmp_path, monkeypatch):
    pytest.importorskip("ipyparallel")
    page = (Path(__file__).parents[2] / "docs/reference/bluefog.md").read_text()
    recipe = re.search(r"```ipython3\n(.*?)```", page, re.DOTALL)[1].replace("n=4", "n=2")
    monkeypatch.setitem(ENV, "IPYTHONDIR", str(tmp_path))
    monkeypatch.setitem(ENV, "PATH", f"{Path(sys.executable).parent}:{ENV['PATH']}")
    assert "means [1.5, 1.5]" in call(sys.executable, written(tmp_path, recipe + CELLS))
