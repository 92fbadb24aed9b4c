"""Checks that runs which one system has saved resume bitwise on another.

Usage: python -m tests.windows.exchange save|resume DIRECTORY
"""

import sys
from pathlib import Path

import dectool
from dectool import algorithms, problems, topology


def solve(backend, steps, **options):
    problem = problems.Quadratic.random(6, 3, seed=2)
    method = algorithms.EXTRA(lr=0.02)
    ring = topology.ring(6)
    return dectool.solve(method, problem, topology=ring, steps=steps, backend=backend, **options)


def save(backend, file):
    solve(backend, 20).save(file)


def resume(backend, file):
    resumed = solve(backend, 50, resume=dectool.History.load(file))
    assert resumed.x.tobytes() == solve(backend, 50).x.tobytes()
    print(f"{file} resumes bitwise on {sys.platform}")


if __name__ == "__main__":
    action, directory = sys.argv[1:]
    for backend in ("stacked", "sim"):
        {"save": save, "resume": resume}[action](backend, Path(directory, f"{backend}.npz"))
