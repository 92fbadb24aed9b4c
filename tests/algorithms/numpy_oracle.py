"""Runs generated steps on device arrays, and compares every variable with NumPy's after each line.

After a comparison, the device array gets NumPy's exact values, so that rounding cannot flip a later
branch or tie.
"""

import re
from contextlib import nullcontext

import numpy as np
import torch

import dectool
from dectool import problems, topology
from dectool._device_arrays._device import ArrayDevice
from dectool._device_arrays._placement import is_device_array, to_host
from dectool.algorithms._states import map_leaves
from dectool.problems.objectives._on_device import evaluate_on
from tests.vectorizer import idioms

RANKS = 2
CHECK = "\n        check(locals())\n        "
STATEMENTS = "\n".join(map(str.strip, [idioms.STATEMENTS, idioms.ON_DEVICE, idioms.THROUGH_HOST]))


def write_generated(seed):
    return idioms.write(seed, STATEMENTS, CHECK).replace("b = g[0]\n        ", f"b = g[0]{CHECK}")


def write_single(line):
    """Return the source of an algorithm with one idiom."""
    body = re.sub(r"\b[UVAB]\b", lambda name: dict(zip("UVAB", "gxba", strict=True))[name[0]], line)
    return idioms.SOURCE.format(body=body + CHECK, result="g", kept="y", number="a")


def list_numbers(variables):
    leaves = []
    map_leaves(leaves.append, variables)
    return [leaf for leaf in leaves if isinstance(leaf, (np.ndarray, np.generic, int, float))]


def take_steps(comm, source, size, dtype, check, device=None):
    rng = np.random.default_rng(0)
    A, y = rng.normal(size=(4 * RANKS, size)), rng.normal(size=4 * RANKS)
    problem = problems.LeastSquares(A, y, n=RANKS, l2=0.1)
    x = rng.normal(size=(RANKS, size)).astype(dtype)[comm.rank]
    if device is not None:
        problem = evaluate_on(lambda: device, problem)
        x = device.upload(x)
    algorithm = idioms.build(source, "on a device", check=check)
    grad = problems.Oracle(comm, problem)
    with nullcontext() if device is None else device.as_current(), np.errstate(all="ignore"):
        state = algorithm.init(comm, x, grad)
        check(state)
        check(algorithm.step(comm, state, grad))


def record(comm, source, size, dtype):
    """Return the variables after each line, on NumPy arrays."""
    lines = []

    def check(variables):
        lines.append([(type(x), np.array(x)) for x in list_numbers(variables)])

    take_steps(comm, source, size, dtype, check)
    return lines


def compare(comm, where, source, size, dtype, recorded):
    """Repeat the steps on a device; return the warnings of CPU fallbacks."""
    lines = iter(recorded[comm.rank])
    fallbacks = []

    def check(variables):
        pairs = list(zip(list_numbers(variables), next(lines), strict=True))
        is_single = dtype == "f4" or any(values.dtype == "f4" for _, (_, values) in pairs)
        for x, (kind, expected) in pairs:
            found = np.asarray(to_host(x))
            assert isinstance(x, kind), (x, kind)
            assert (found.shape, found.dtype) == (expected.shape, expected.dtype)
            if found.tobytes() == expected.tobytes():
                continue
            tolerance = 2e-3 if expected.dtype == "f2" else 1e-4 if is_single else 1e-10
            scale = np.abs(np.nan_to_num(expected, posinf=0, neginf=0)).max(initial=1)
            np.testing.assert_allclose(found, expected, 0, tolerance * scale)
            if is_device_array(x):
                x.write(torch.tensor(expected).to(where))

    device = ArrayDevice(torch.device(where), fallbacks.append)
    take_steps(comm, source, size, dtype, check, device)
    return fallbacks


def run_simulated(program, *args):
    return dectool.run(program, topology=topology.ring(RANKS), backend="sim", args=args).values


def check_source(source, size, dtype, run=lambda *args: run_simulated(args[0], "cpu", *args[1:])):
    """Compare the steps of a source with NumPy's; return rank 1's warnings of CPU fallbacks."""
    try:
        recorded = run_simulated(record, source, size, dtype)
        return run(compare, source, size, dtype, recorded)[1]
    except Exception as error:
        error.add_note(f"with {size} elements of {dtype}:{source}")
        raise
