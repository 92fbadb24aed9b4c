"""Generated algorithms of a user, a DDP script that knows nothing of them, and what ``solve`` says.

The script gets its gradients from autograd, and ``solve`` from a formula in NumPy.
"""

import runpy
from dataclasses import dataclass
from pathlib import Path

import numpy as np

import dectool
from dectool import algorithms, problems, topology

STEPS, BATCH, SAMPLES = 6, 3, 10
SHAPES = (4, 3), (4,), (1, 4)
"""Those of the model's parameters."""

SCRIPT = """
import argparse, os, numpy as np, torch, torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--stop", type=int)
parser.add_argument("--saver", choices=["all", "first"], default="all")
parser.add_argument("--cuda", action="store_true")
args = parser.parse_args()
if args.cuda:
    import tests.cuda.stub.kernels

dist.init_process_group("nccl" if args.cuda else "gloo")
rank = dist.get_rank()
device = f"cuda:{os.environ['LOCAL_RANK']}" if args.cuda else "cpu"
data = {name: torch.from_numpy(value) for name, value in np.load("data.npz").items()}
layers = torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 1, bias=False)
net = torch.nn.Sequential(*layers).double()
torch.nn.utils.vector_to_parameters(data["x0"], net.parameters())
model = torch.nn.parallel.DistributedDataParallel(net.to(device))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.3, weight_decay=0.2)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
parts = {"model": net, "optimizer": optimizer, "scheduler": scheduler}
checkpoint = f"checkpoint{rank if args.saver == 'all' else 0}.pt"
start = 0
if os.path.exists(checkpoint):
    saved = torch.load(checkpoint)
    start = saved["start"]
    for name, part in parts.items():
        part.load_state_dict(saved[name])
for iteration, rows in list(enumerate(data["batches"][rank]))[start : args.stop]:
    inputs, targets = (data[name][rank][rows].to(device) for name in ("A", "y"))
    optimizer.zero_grad()
    (model(inputs)[:, 0] - targets).square().mean().backward()
    optimizer.step()
    scheduler.step()
    weights = torch.nn.utils.parameters_to_vector(net.parameters())
    assert weights.is_cuda == args.cuda
    np.save(f"weights-{rank}-{iteration + 1}.npy", weights.detach().cpu().numpy())
if args.stop and (args.saver == "all" or rank == 0):
    saved = {name: part.state_dict() for name, part in parts.items()}
    torch.save({**saved, "start": args.stop}, checkpoint)
dist.destroy_process_group()
"""

_SOURCE = """\
from dataclasses import dataclass
import numpy as np
from dectool.algorithms import Algorithm, State

@dataclass(frozen=True)
class Generated(Algorithm):
    lr: float
    decay: float = 0.5

    def init(self, comm, x, grad):
        g = {first}
        return State(x=x, g=g, last=0 * x, m=g, v=np.zeros_like(x), y=0 * x, k=0)

    def step(self, comm, s, grad):
        x, g, m, v, y, k = s.x, s.g, s.m, s.v, s.y, s.k + 1
        {body}
        return State(x=x, g=g, last=last, m=m, v=v, y=y, k=k)
"""
_MOMENTA = (
    "m = self.decay * m + {c} * g",
    "m = {mix}(self.decay * m + {c} * g)",
    "m = g + {c} * (m - y)",
)
_SCALES = (
    "v = {c} * v + (1 - {c}) * g**2",
    "v = np.maximum(v, {c} * {mix}(g * g))",
    "v = v + {c} * comm.allreduce(m * m)",
)
_TRACKERS = (
    "y = {mix}(y + g - s.last)",
    "y = {c} * y + np.tanh(g - s.last)",
    "y = {c} * comm.allreduce(y) + g / k",
)
_DIRECTIONS = (
    "m / (np.sqrt(v / (1 - {c} ** k)) + 1e-3) + {c} * y",
    "np.sign(m + {c} * y) / (1 + v)",
    "np.clip(y, -{c}, {c}) + m / np.sqrt(1 + v)",
    "(m + y) / (np.linalg.norm(v) + {c})",
)
_MOVES = (
    "x = {mix}(x - self.lr * d)",
    "x = {mix}(x) - self.lr * d",
    "x = x + {c} * ({mix}(x) - x) - self.lr * d",
)


@dataclass(frozen=True)
class Method:
    """A file with the class ``Generated``, and after how many iterations it has each iterate."""

    source: str
    iterations: list[int]


def write_method(seed):
    """Return a random recursion.

    The two lowest bits of the seed choose the number of gradients, and where the step takes them.
    """
    rng = np.random.default_rng(seed)
    calls, ends_with_gradient = 1 + seed % 2, bool(seed // 2 % 2)

    def choose(lines):
        mix = rng.choice(["comm.neighbor_allreduce", "comm.allreduce"], p=[0.8, 0.2])
        return rng.choice(lines).format(c=round(rng.uniform(0.3, 0.9), 2), mix=mix)

    lines = [choose(lines) for lines in rng.permutation([_MOMENTA, _SCALES, _TRACKERS]).tolist()]
    if calls == 2:
        lines.append("m = (m + grad(x - self.lr * np.tanh(m))) / 2")
    lines += [f"d = {choose(_DIRECTIONS)}", choose(_MOVES), "last = g"]
    lines.insert(len(lines) if ends_with_gradient else 0, "g = grad(x)")
    first = "grad(x)" if ends_with_gradient else "np.zeros_like(x)"
    source = _SOURCE.format(first=first, body="\n        ".join(lines))
    # The model is where the next gradient is taken, and in both forms that is the new iterate.
    return Method(source, [calls * step for step in range(1, STEPS + 1)])


def compute_loss(x, A, y):
    W, b, w = _split(x)
    return np.mean((np.tanh(A @ W.T + b) @ w[0] - y) ** 2)


def compute_gradient(x, A, y):
    W, b, w = _split(x)
    hidden = np.tanh(A @ W.T + b)
    residual = 2 * (hidden @ w[0] - y) / len(y)
    inner = np.outer(residual, w[0]) * (1 - hidden**2)
    return np.concatenate([(inner.T @ A).ravel(), inner.sum(0), residual @ hidden])


def _split(x):
    parts = np.split(x, np.cumsum([np.prod(shape) for shape in SHAPES[:-1]]))
    return [part.reshape(shape) for part, shape in zip(parts, SHAPES, strict=True)]


@dataclass(frozen=True)
class _Drawing(algorithms.Algorithm):
    """Its iterate lists the samples of the minibatches that ``solve`` gives an algorithm."""

    count: int

    def init(self, comm, x, grad):
        return algorithms.State(x=x)

    def step(self, comm, s, grad):
        rows = [grad.sample().indices for _ in range(self.count)]
        return algorithms.State(x=np.concatenate(rows).astype(float))


class Case:
    """Writes a method, the script and its data into a folder, and checks what the script saves."""

    strategy = "method.py:Generated:lr=0.05,decay=0.7"

    def __init__(self, folder: Path, seed: int, n: int):
        self.folder, self.n = folder, n
        self.method = write_method(seed)
        (folder / "method.py").write_text(self.method.source)
        (folder / "train.py").write_text(SCRIPT)
        rng = np.random.default_rng(seed)
        A, y = rng.normal(size=(n, SAMPLES, 3)), rng.normal(size=(n, SAMPLES))
        x0 = rng.normal(size=sum(map(np.prod, SHAPES))) / 2
        shards = list(zip(A, y, strict=True))
        self.settings = {"batch_size": BATCH, "seed": seed, "optimum": False, "backend": "sim"}
        self.settings["topology"] = topology.ring(n)
        self.problem = problems.from_functions(
            compute_loss, shards, shape=x0.shape, grad=compute_gradient
        )
        self.x0 = x0
        np.savez(folder / "data.npz", A=A, y=y, x0=x0, batches=self._draw_batches(shards))

    def _draw_batches(self, shards):
        count = self.method.iterations[-1]
        flat = problems.from_functions(
            lambda x, A, y: 0.0, shards, shape=count * BATCH, grad=lambda x, A, y: 0 * x
        )
        drawn = dectool.solve(_Drawing(count), flat, steps=1, check=False, **self.settings).x
        return drawn.astype(int).reshape(self.n, count, BATCH)

    def check(self, restart=0):
        """Assert that each rank's model has passed through all its iterates of ``solve``.

        With ``restart``, the algorithm begins anew at the mean model after so many iterations.
        """
        kind = runpy.run_path(str(self.folder / "method.py"))["Generated"]

        class Late(kind):
            def init(self, comm, x, grad):
                for _ in range(restart):
                    grad.sample()
                return super().init(comm, x, grad)

        algorithm = (Late if restart else kind)(0.05, 0.7)
        previous = x0 = np.mean(self._read_weights(restart), axis=0) if restart else self.x0
        for steps, iteration in enumerate(self.method.iterations, 1):
            if restart + iteration > self.method.iterations[-1]:
                break
            x = dectool.solve(algorithm, self.problem, steps=steps, x0=x0, **self.settings).x
            assert np.abs(x - previous).max() > 1e-3, "the method must move"
            previous = x
            trained = self._read_weights(restart + iteration)
            np.testing.assert_allclose(trained, x, rtol=0, atol=1e-11, err_msg=self.method.source)

    def _read_weights(self, iteration):
        return [np.load(self.folder / f"weights-{i}-{iteration}.npy") for i in range(self.n)]
