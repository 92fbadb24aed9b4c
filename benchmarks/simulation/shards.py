"""Peak memory of simulated ranks that each read their own shard from a list.

Each row runs in a new process. The memory is the growth of its proportional set size (on other
systems than Linux, of its resident size) while all ranks are alive.

    python -m benchmarks.simulation.shards [--ranks 100 1000] [--kilobytes 64]
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from importlib.util import find_spec
from typing import Any

import numpy as np
import psutil

import dectool


def read_memory() -> int:
    memory = psutil.Process().memory_full_info()
    return int(getattr(memory, "pss", memory.rss))


def use(comm: Any, shard: Any) -> int:
    comm.allreduce(float(shard.mean()))
    memory = read_memory() if comm.rank == 0 else 0
    comm.barrier()
    return memory


def indexed(comm: Any, shards: list[Any]) -> int:
    return use(comm, shards[comm.rank])


def iterated(comm: Any, shards: list[Any]) -> int:
    return use(comm, next(itertools.islice(shards, comm.rank, None)))


def measure(library: str, program: Any, ranks: int, kilobytes: int) -> int:
    shards: list[Any] = [np.ones(125 * kilobytes) for _ in range(ranks)]
    if library == "torch":
        import torch

        shards = [*map(torch.from_numpy, shards)]
    dectool.run(program, 2, args=(shards[:2],))  # imports
    before = read_memory()
    return int(dectool.run(program, ranks, args=(shards,)).values[0] - before)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--ranks", type=int, nargs="+", default=[100, 1000])
    parser.add_argument("--kilobytes", type=int, default=64, help="size of a shard")
    options = parser.parse_args()
    libraries = filter(find_spec, ["numpy", "torch"])
    print("library  list      ranks  data [MB]  run [MB]")
    for library, program, ranks in itertools.product(libraries, [indexed, iterated], options.ranks):
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            memory = pool.submit(measure, library, program, ranks, options.kilobytes).result()
        data = ranks * options.kilobytes / 1e3
        print(f"{library:9}{program.__name__:9}{ranks:6}{data:11.1f}{memory / 1e6:10.1f}")


if __name__ == "__main__":
    main()
