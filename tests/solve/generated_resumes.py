"""Generated runs that are cut twice equal the uninterrupted run, in each rank's own state.

Usage: python -m tests.solve.generated_resumes FIRST COUNT. A failure names its seed and its step.
It also counts the values of `unlisted_values` that resume exactly, and those that are refused.
"""

import random
import sys
import tempfile
import warnings
from collections import deque
from dataclasses import dataclass
from pathlib import Path

import numpy as np

import dectool
from dectool import problems, sim, topology
from tests.solve.unlisted_values import count_resumed
from tests.vectorizer.idioms import build

N = 8
STEPS = 9

FIELDS = {
    "float": ("0.1 * comm.rank", "v = 0.9 * v + 0.1; g = g * v"),
    "bool": ("comm.rank % 3 == 0", "g = g * (1 + (v + v) / 4)"),
    "int": ("comm.rank", "v = (v * 2**61 + 1) % 7; g = g * (1 + v / 9)"),
    "float32": ("np.float32(0.5) * comm.rank", "v = v / 2; g = g + v"),
    "no axes": ("np.copy(x[0])", "w = v; w += 0.1; g = g + v"),
    "numbers in a dict": ("dict(t=comm.rank / 9, m=x * 0)", "v['m'] += g; g = g * v['t'] + v['m']"),
    "a log": ("[]", "v.append(comm.rank / 9); g = g * sum(v[-1:]) / len(v)"),
    "mixed types": ("(1, 1.0, True, np.float64(1))[comm.rank % 4]", "g = g * (v + v) / 2"),
    "signed zeros": ("0.0 * (comm.rank - 3)", "g = g * math.copysign(1, v)"),
    "optional": ("None", "g = g if v is None else g + v; v = g if g[0] > 0 else None"),
    "alias": ("y", "v *= 0.5; g = g + y"),
    "alias on some ranks": ("y if comm.rank % 2 else y.copy()", "v *= 0.5; g = g + y"),
    "equal on rank 0 only": ("y.copy() if comm.rank else y", "y *= 0.5; v *= 0.5; g = g + v"),
    "alias in a deque": ("deque([y, -y], maxlen=2)", "y += 0.1; v.rotate(); g = g + v[0]"),
    "one list twice": ("[[x * 0]] * 2", "v[0][0] = g; g = g + v[1][0]"),
    "dataclass": (
        "Memory(x * 0, comm.rank / 9)",
        "g = g * v.t + v.m / 2; v = Memory(g, v.t)",
    ),
    "alias in a dataclass": ("Memory(y, 0)", "y *= 0.5; g = g + v.m"),
    "view": ("y[:0:-1]", "v *= 0.9; g = g + y"),
    "fortran": ("np.outer(x, y).T", "g = g + np.tanh(v @ g)"),
    "long int": ("1 << 10 * comm.rank", "v = v * 3; g = g * (1 + v % 7 / 9)"),
    "stream": ("comm.rng('noise')", "g = g + v.normal() - comm.rng('noise').normal()"),
    "shared stream": ("comm.rng('coin', shared=True)", "g = g * v.random()"),
    "clock": ("0.0", "v = comm.now(); g = g * (1 + np.sin(v) / 2).astype(g.dtype)"),
}
"""The initial value of a field v, and what a step does with it and with the gradient g."""

OF_SOME_RANKS = {
    "": "",
    "server": "if comm.rank == 0: own['m'] = m = 0.9 * getattr(s, 'm', 0) + g; g = m",
    "clients": "if comm.rank: own['c'] = c = getattr(s, 'c', 0.5) * 0.9; g = g * c",
    "late": "if g[0] > 0 or 'n' in s: own['n'] = n = s.get('n', 0) + 1; g = g / n",
}

SOURCE = """
@dataclass(frozen=True)
class Generated(Algorithm):
    lr: object = LR

    def init(self, comm, x, grad):
        y = x / 2
        return State(x=x, y=y, {initial})

    def step(self, comm, s, grad):
        {watch}
        g = grad(s.x)
        y = s.y
        own = dict()
{body}
        x = comm.neighbor_allreduce((s.x - self.lr * np.tanh(g)).astype(s.x.dtype))
        return State(x=x, **own, y=y)
"""


@dataclass
class Memory:
    m: np.ndarray
    t: float


class Traced(sim.NetworkModel):
    """Links whose bandwidth falls with time."""

    serial_send = True
    serial_receive = False
    is_ideal = False

    def transfer(self, source, dest, nbytes, start):
        end = start + nbytes * (1 + start) / 200
        return end, end


def describe(value, seen):
    """Return the types and the bits of a value, and which earlier arrays and lists it shares."""
    if isinstance(value, np.ndarray):
        arrays = [(k, other) for k, other in enumerate(seen) if isinstance(other, np.ndarray)]
        shared = [k for k, other in arrays if np.shares_memory(value, other)]
        seen.append(value)
        return value.dtype, value.shape, value.flags.fnc, value.tobytes(), shared
    if isinstance(value, (dict, list, deque)):
        same = [k for k, other in enumerate(seen) if other is value]
        seen.append(value)
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return type(value), same, [(key, describe(item, seen)) for key, item in items]
    if isinstance(value, Memory):
        return Memory, describe(vars(value), seen)
    if hasattr(value, "bit_generator"):
        return value.bit_generator.state
    return type(value), repr(value)


def write(seed, watch="pass"):
    """Return the source of an algorithm."""
    rng = random.Random(seed)
    names = rng.sample(sorted(FIELDS), rng.randint(1, 3))
    initial = ", ".join(f"v{k}={FIELDS[name][0]}" for k, name in enumerate(names))
    lines = [f"v = s.v{k}; {FIELDS[name][1]}; own['v{k}'] = v" for k, name in enumerate(names)]
    lines.append(rng.choice(["", "", *OF_SOME_RANKS.values()]))
    body = "\n".join(" " * 8 + line for line in lines)
    return SOURCE.format(initial=initial, body=body, watch=watch)


def create_options(seed):
    rng = random.Random(-seed - 1)
    x0 = np.random.default_rng(seed).normal(size=(N, 3)).astype(rng.choice("fd"))
    options = {"x0": x0, "seed": seed, "check": False}
    options["topology"] = rng.choice([topology.ring(N), topology.one_peer_exponential(N)])
    options["compute"] = rng.choice([None, sim.Constant(0.1), sim.Exponential(0.1)])
    options["network"] = rng.choice([None, Traced(), sim.AlphaBeta(0.01, 1e3)])
    options["stop"] = rng.choice([None, None, lambda record: record["step"] >= STEPS - 2])
    return options


def check(seed, folder, backends=("stacked", "sim"), gathers=(True,)):
    """Compare the runs of a seed; return the paths on which its parts have run."""
    rng = random.Random(seed)
    options = create_options(seed)
    is_real = "sim" not in backends
    if is_real:
        options |= {"compute": None, "network": None}
    problem = problems.Quadratic.random(N, 3, seed=seed)
    lr = 0.1 if seed % 2 else lambda k: 0.3 / (1 + k)
    file = Path(folder, f"{seed}.npz")
    seen = {}

    def watch(comm, s, k):
        seen[comm.rank, k] = describe(dict(s), [])

    def solve(steps, is_watched=False, **more):
        source = write(seed, "WATCH(comm, s, grad.step)" if is_watched else "pass")
        source = source.replace("comm.now()", "0.0") if is_real else source
        method = build(source, seed, LR=lr, WATCH=watch, Memory=Memory)
        return dectool.solve(method, problem, steps=steps, **options | more)

    whole = solve(STEPS, backend="sim")
    paths = set()
    # The last job comes after the end of the run.
    for steps in (*sorted(rng.sample(range(1, STEPS - 2), 2)), STEPS, STEPS):
        job = {"backend": rng.choice(backends), "gather": rng.choice(gathers)}
        history = solve(steps, checkpoint=file, checkpoint_every=2, resume=file, **job)
        paths.add(history.about["execution"])
    assert (history.status, history.step) == (whole.status, whole.step)
    for name in whole.records.keys() - ({"time", "worst_rank"} if is_real else set()):
        # Ranks that measure themselves round differently.
        np.testing.assert_allclose(history[name], whole[name], 1e-6 if is_real else 0, err_msg=name)

    further = {"steps": whole.step + 1, "is_watched": True, "backend": "sim", "stop": None}
    solve(**further)
    expected = [seen.pop((rank, whole.step)) for rank in range(N)]
    solve(**further, resume=file, x0=None)
    assert [seen[rank, whole.step] for rank in range(N)] == expected
    return paths


def check_seeds(seeds, folder, **options):
    """Check some seeds; return the paths that they have taken."""
    paths = set()
    for seed in seeds:
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", ".*(float32 iterates|its state|for all ranks)")
                paths |= check(seed, folder, **options)
        except Exception as error:
            error.add_note(f"seed {seed}:{write(seed)}")
            raise
    return paths


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    with tempfile.TemporaryDirectory() as temporary:
        print("equal on", *check_seeds(range(first, first + count), temporary))
        print("{} values resume exactly, and {} are refused".format(*count_resumed(temporary)))
