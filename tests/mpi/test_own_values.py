"""What each rank derives from its process, draws without a seed, or cannot be sent."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import dectool
from dectool._user_code._variables import digest_roots
from dectool.backends._jobs._changed_variables import Imports
from dectool.backends._jobs._workers import call_afresh
from dectool.errors import ArgumentError, ArgumentTypeError
from tests.mpi.user_modules import SETTINGS, Load

pytestmark = pytest.mark.slow

pytest.importorskip("mpi4py", reason="needs the extra mpi: pip install '.[mpi]'")


def test_what_belongs_to_a_process_stays_there(load: Load, cluster: dectool.Cluster) -> None:
    load("process_made_here", SETTINGS)

    def program(comm: Any) -> Any:
        import process_made_here as mine  # type: ignore[import-not-found]

        return os.getpid() == mine.PROCESS, mine.Color.RED is mine.Color(1)

    assert cluster.run(program, 1).values[0] == (True, True)


OF_A_RANK = """
import os, tempfile, time, uuid
import numpy as np

RANK = int(os.environ.get("PMI_RANK") or os.environ.get("OMPI_COMM_WORLD_RANK", 0))
SIZE = int(os.environ.get("PMI_SIZE") or os.environ.get("OMPI_COMM_WORLD_SIZE", 1))
SHARD = np.arange(16)[RANK::SIZE]
OPTIONS = {"seed": os.getpid() * 2, "lr": 0.1}
LOG = open(f"{__file__}.{os.getpid()}.log", "w")
LOG.close()
TOKEN = uuid.uuid4().hex
START = time.time()
LR = 0.1
"""


def test_what_a_rank_derives_from_its_process_stays_its_own(
    load: Load, cluster: dectool.Cluster
) -> None:
    module: Any = load("ranked_here", OF_A_RANK)
    Path(module.LOG.name).write_text("of the script")
    module.LR = 0.5

    def program(comm: Any) -> Any:
        is_own = module.OPTIONS["seed"] == 2 * os.getpid() and str(os.getpid()) in module.LOG.name
        return module.RANK, module.SIZE, module.SHARD.tolist(), is_own, module.LR, module.START

    expected = [(rank, 8, [rank, 8 + rank], True, 0.5, module.START) for rank in range(3)]
    assert cluster.run(program, 3).values == expected
    assert Path(module.LOG.name).read_text() == "of the script"


def test_a_name_that_each_import_makes_up_stays_unless_the_script_sets_it(
    load: Load, cluster: dectool.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    module: Any = load("named_here", "import uuid\nTOKEN = uuid.uuid4().hex")
    monkeypatch.setattr("linecache.getlines", lambda file: [])  # the tests' helpers use setattr
    assert len({module.TOKEN, *cluster.run(lambda comm: module.TOKEN, 2).values}) == 3
    monkeypatch.setattr("linecache.getlines", lambda file: ["config.TOKEN = other"])
    module.TOKEN = "0" * 32
    assert cluster.run(lambda comm: module.TOKEN, 2).values == [module.TOKEN] * 2


def test_a_changed_value_of_a_rank_is_refused(load: Load, cluster: dectool.Cluster) -> None:
    module: Any = load("conflict_here", OF_A_RANK)
    module.RANK = 1
    module.SHARD *= 2
    module.OPTIONS["seed"] = 1
    programs = {
        "RANK": lambda comm: module.RANK,
        "SHARD": lambda comm: module.SHARD,
        "OPTIONS.seed": lambda comm: module.OPTIONS,
    }
    for name, program in programs.items():
        with pytest.raises(ArgumentError, match=rf"conflict_here\.{name} was changed, but each"):
            cluster.run(program, 2)
    assert cluster.run(lambda comm: module.LR, 2).values == [0.1] * 2


CONFIG = """
import argparse, dataclasses, threading

@dataclasses.dataclass(frozen=True)
class Config:
    rank: int = RANK
    lr: float = 0.1

config = Config()
args = argparse.Namespace(options=OPTIONS, lock=threading.Lock(), steps=1, unused=0)
"""


def test_a_changed_field_is_sent_without_those_of_the_process(
    load: Load, cluster: dectool.Cluster
) -> None:
    module: Any = load("fields_here", OF_A_RANK + CONFIG)

    def program(comm: Any) -> Any:
        args = module.args
        with args.lock:
            assert args.options["seed"] == 2 * os.getpid()
        return module.config.rank, module.config.lr, args.options["lr"], hasattr(args, "unused")

    assert cluster.run(program, 2).values == [(0, 0.1, 0.1, True), (1, 0.1, 0.1, True)]
    del module.args.unused
    for lr in (0.5, 0.1):
        module.config = module.Config(lr=lr)
        module.args.options["lr"] = lr
        assert cluster.run(program, 3).values == [(rank, lr, lr, False) for rank in range(3)]


def test_data_without_a_seed_are_the_scripts(load: Load, cluster: dectool.Cluster) -> None:
    text = "import numpy as np\nrng = np.random.default_rng()\nA = rng.normal(size=5)\n"
    module: Any = load("unseeded_here", text + "ORDER = list(set('abcdefghijklm'))")
    values = cluster.run(lambda comm: (module.A.sum(), module.ORDER, module.rng.random()), 3).values
    assert [value[:2] for value in values] == [(module.A.sum(), module.ORDER)] * 3
    assert len({value[2] for value in values}) == 3
    sharded: Any = load("sharded_here", f"{OF_A_RANK}{text}A = A[RANK::2]")
    with pytest.raises(ArgumentError, match=r"sharded_here\.A is different each time.*seed"):
        cluster.run(lambda comm: sharded.A, 2)


def test_the_order_of_a_small_set_is_the_scripts(load: Load, cluster: dectool.Cluster) -> None:
    """Each of these has the script's order in half of all processes."""
    names = [f"LABELS_{index}" for index in range(20)]
    lines = [f"{name} = list({{'no', '{name}'}})" for name in names]
    module: Any = load("labels_here", "\n".join(lines))

    def program(comm: Any) -> Any:
        return [getattr(module, name) for name in names]

    assert cluster.run(program, 4).values == [program(None)] * 4


def test_workers_get_changes_and_keep_their_generators(load: Load, tmp_path: Path) -> None:
    (package := tmp_path / "package_here").mkdir()
    (package / "data.py").write_text("import numpy as np\ndata = np.zeros(2000)")
    text = "import numpy as np\nfrom .data import data\nrng = np.random.default_rng()"
    (package / "__init__.py").write_text(text)
    module: Any = load("script_here", "import package_here").package_here
    module.data = module.data + 1  # it hides a submodule
    load("plugin_here", "import package_here\ndef one(): return 1\npackage_here.plugin = one")

    def program(comm: Any) -> Any:
        return module.data.sum() * module.plugin(), module.rng.random()

    first, second = dectool.run(program, 2, backend="elastic").values
    del sys.modules["package_here"], sys.modules["package_here.data"]
    assert first[0] == second[0] == 2000
    assert first[1] != second[1]


def test_a_memory_map_stays_one_and_cannot_be_replaced(
    load: Load, cluster: dectool.Cluster, tmp_path: Path
) -> None:
    np.save(tmp_path / "data.npy", np.arange(8.0))
    text = f"import numpy as np\nA = np.load({str(tmp_path / 'data.npy')!r}, mmap_mode='r')\n"
    module: Any = load("mapped_here", text + "PART = A[:4]\nOPTIONS = {'data': A, 'lr': 1}")
    module.OPTIONS["lr"] = 2

    def program(comm: Any) -> Any:
        is_mapped = module.OPTIONS["data"] is module.A and module.A.filename is not None
        return is_mapped, module.OPTIONS["lr"], module.PART[0]

    assert cluster.run(program, 2).values == [(True, 2, 0)] * 2
    module.PART = module.A[4:]
    with pytest.raises(ArgumentTypeError, match=r"mapped_here\.PART was changed.*memmap"):
        cluster.run(program, 2)


def test_hosts_with_other_files_get_the_values_of_the_script(load: Load, tmp_path: Path) -> None:
    file = tmp_path / "lr.txt"
    file.write_text("0.1")
    module: Any = load("stale_here", f"with open({str(file)!r}) as file:\n    LR = file.read()")

    def find_changes(hashes_there: Callable[[Any], Any]) -> Any:
        def call_on_ranks(call: Any) -> Any:
            if call.func is digest_roots:
                return [call() | {("stale_here", "LR"): "another value"}] * 2
            return [hashes_there(call)] * 2

        return Imports(call_afresh).find_changes(lambda: module.LR, call_on_ranks, 2).values

    assert find_changes(lambda call: call()) == {}  # the hosts themselves differ
    assert find_changes(lambda call: ()) == {("stale_here", "LR"): "0.1"}


def test_a_change_that_cannot_be_sent_raises_if_the_program_uses_it(
    load: Load, cluster: dectool.Cluster
) -> None:
    settings: Any = load("locked_here", SETTINGS)
    lock = threading.Lock()
    settings.double = lambda x: lock.locked()
    with pytest.raises(ArgumentTypeError, match=r"locked_here\.double was changed.*lock"):
        cluster.run(lambda comm: settings.state())
    settings.loose = {"lock": lock}
    with pytest.raises(ArgumentTypeError, match=r"locked_here\.loose was changed.*a lock in it"):
        cluster.run(lambda comm: settings.loose)
    assert cluster.run(lambda comm: comm.rank, 2).values == [0, 1]
