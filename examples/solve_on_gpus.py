"""One algorithm from a notebook to GPUs: gradient tracking trains a small neural network.

    python examples/solve_on_gpus.py                        # 16 simulated ranks on one GPU
    python examples/solve_on_gpus.py --backend mpi -n 4     # one GPU per rank

The run is compared with the same one on the CPU.
"""

import argparse
from dataclasses import dataclass

import numpy as np
import torch

import dectool
from dectool import algorithms, problems, topology


@dataclass(frozen=True)
class Tracking(algorithms.Algorithm):
    """Gradient tracking, as in the README."""

    lr: float

    def init(self, comm, x, grad):
        """Start the tracker y at the local gradient."""
        g = grad(x)
        return algorithms.State(x=x, y=g, g=g)

    def step(self, comm, s, grad):
        """Descend along y, and let y track the average gradient."""
        x = comm.neighbor_allreduce(s.x - self.lr * s.y)
        g = grad(x)
        y = comm.neighbor_allreduce(s.y + g - s.g)
        return algorithms.State(x=x, y=y, g=g)


def create_problem(n):
    """Return an MLP on four Gaussian clusters, split over n ranks by class."""
    rng = np.random.default_rng(0)
    labels = rng.integers(4, size=1024)
    inputs = rng.normal(size=(4, 20))[labels] + rng.normal(size=(1024, 20))
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(20, 16), torch.nn.Tanh(), torch.nn.Linear(16, 4))
    return problems.Network(model, (inputs, labels), n=n, partition="by_class")


def main(argv=None):
    """Solve on GPUs and on the CPU, and fail unless the iterates agree."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--backend", default="stacked")
    parser.add_argument("-n", type=int, default=16, help="number of ranks")
    parser.add_argument("--steps", type=int, default=100)
    args = parser.parse_args(argv)

    mine = Tracking(lr=0.03)
    problem = create_problem(args.n)
    options = {"topology": topology.ring(args.n), "steps": args.steps, "batch_size": 32}
    history = dectool.solve(mine, problem, backend=args.backend, device="cuda", **options)
    on_cpu = dectool.solve(mine, problem, **options)
    for run in (history, on_cpu):
        print(
            "{}: loss {objective:.4f}, accuracy {accuracy:.3f}".format(
                run.about["device"], **run.last
            )
        )
    np.testing.assert_allclose(history.x, on_cpu.x, atol=1e-4)


if __name__ == "__main__":
    main()
