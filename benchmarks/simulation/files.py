"""Time and memory of reading data files, beside pandas and scikit-learn.

Each file is read in a process of its own, so that its memory can be measured. The import of
libraries and their one-time work at a first file are not counted.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks._harness.tables import Row, compare, main
from benchmarks.simulation.sparse import measure as measure_sparse

_MEASURE = """
import resource, sys, time
def peak(): return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
{prepare}
def read(path):
    {read}
read(sys.argv[2])
before, start = peak(), time.perf_counter()
kept = read(sys.argv[1])
print(time.perf_counter() - start, peak() - before)
"""
_OURS = "import numpy, {library}; from dectool import problems", "return problems.load_data(path)"
_PANDAS = (
    "import pandas",
    "f = pandas.read_csv(path); return f.iloc[:, :-1].to_numpy(), f.iloc[:, -1].to_numpy()",
)
_SKLEARN = (
    "import sklearn.datasets",
    "return sklearn.datasets.load_svmlight_file(path)",
)
_COLUMNS = 20


def _write_table(path: Path, megabytes: int) -> None:
    rng = np.random.default_rng(0)
    with path.open("w") as stream:
        stream.write(",".join(f"f{j}" for j in range(_COLUMNS)) + ",label\n")
        while stream.tell() < megabytes * 1_000_000:
            block = np.column_stack([rng.normal(size=(2000, _COLUMNS)), rng.integers(0, 2, 2000)])
            np.savetxt(stream, block, delimiter=",", fmt=["%.17g"] * _COLUMNS + ["%d"])


def _write_sparse(path: Path, megabytes: int) -> None:
    rng = np.random.default_rng(0)
    with path.open("w") as stream:
        while stream.tell() < megabytes * 1_000_000:
            for label in rng.integers(0, 2, 500):
                places = np.unique(rng.integers(1, 47_000, 74))
                pairs = " ".join(f"{j}:{v:.6g}" for j, v in zip(places, rng.random(74)))  # noqa: B905
                stream.write(f"{2 * label - 1} {pairs}\n")


def _cost(how: tuple[str, str], path: Path) -> tuple[float, float]:
    """Return the time [s] and the memory [MiB] of reading a file."""
    small = path.with_name(f"small{path.suffix}")
    code = _MEASURE.format(prepare=how[0], read=how[1])
    done = subprocess.run(
        [sys.executable, "-c", code, str(path), str(small)],
        check=True,
        capture_output=True,
        text=True,
    )
    seconds, memory = map(float, done.stdout.split())
    return seconds, memory


def _beside(name: str, ours: tuple[str, str], rival: tuple[str, str], path: Path) -> list[Row]:
    found = [(_cost(ours, path), _cost(rival, path)) for _ in range(3)]
    times = [median(pair[k][0] for pair in found) for k in range(2)]
    memory = [median(pair[k][1] for pair in found) for k in range(2)]
    return [
        compare(f"{name}, seconds", *times, ratio_at_most=2.0),
        compare(f"{name}, MiB", *memory, ratio_at_most=1.5),
    ]


def measure(tell: Callable[[str], None]) -> tuple[list[Row], list[str]]:
    """Measure tables and sparse data of 10 and 100 MB."""
    rows: list[Row] = []
    with tempfile.TemporaryDirectory() as folder:
        _write_table(Path(folder) / "small.csv", 5)
        _write_sparse(Path(folder) / "small.svm", 1)
        for megabytes in (10, 100):
            tell(f"{megabytes} MB")
            table, sparse = Path(folder) / "table.csv", Path(folder) / "sparse.svm"
            _write_table(table, megabytes)
            _write_sparse(sparse, megabytes)
            by_pandas = (_OURS[0].format(library="pandas"), _OURS[1])
            by_sklearn = (_OURS[0].format(library="sklearn.datasets"), _OURS[1])
            rows += _beside(f"table of {megabytes} MB; pandas", by_pandas, _PANDAS, table)
            rows += _beside(f"libsvm, {megabytes} MB; scikit-learn", by_sklearn, _SKLEARN, sparse)
    sparse_rows, notes = measure_sparse(tell)
    notes.append(f"Tables have {_COLUMNS} numbers of 17 digits and a label in each line.")
    return rows + sparse_rows, notes


if __name__ == "__main__":
    main("Reading files", measure, unit="seconds and MiB")
