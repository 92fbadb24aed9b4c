"""Rounds of PyTorch on GPUs."""

from functools import partial

import numpy as np
import pytest
import torch

import dectool
from dectool import algorithms, compression, optim, sim
from tests.cuda.checks import own_gpu, read_counters
from tests.cuda.test_networks import run_on_one_gpu
from tests.optim import test_recipes
from tests.problems import models, rounds, test_clients

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(6))
def test_generated_rounds_and_their_resumes_have_the_models_of_the_cpu(gpus, seed):
    arguments = rounds.generate(seed)[0], models.create_model("batch norm", "frozen"), 1e-9
    rounds.check_resume(*arguments, backend=gpus, device="cuda")
    run_on_one_gpu(gpus, lambda: rounds.check_resume(*arguments, device="cuda"))


def test_clients_are_read_on_a_gpu(gpus):
    def train(**options):
        problem = test_clients.create_problem()
        return dectool.solve(test_clients.FedAvg(), problem, steps=3, batch_size=2, **options)

    expected = train()
    for found in (
        train(backend=gpus, device="cuda"),
        run_on_one_gpu(gpus, partial(train, device="cuda")),
    ):
        np.testing.assert_allclose(found.x, expected.x, atol=1e-12)
        np.testing.assert_allclose(found["objective"], expected["objective"])


def test_a_class_follows_the_recipe_on_a_gpu(gpus):
    def train(comm, kind):
        strategy = optim.AsOptimizer(test_recipes.Local)
        with torch.cuda.device(own_gpu(comm)):  # the step of AdamW opens the current GPU
            return test_recipes.train(comm, strategy, kind, restart=3, device=own_gpu(comm))

    for kind in (torch.optim.SGD, torch.optim.AdamW):
        found = dectool.run(partial(train, kind=kind), test_recipes.N, backend=gpus).values
        expected = test_recipes.loop(1, kind is torch.optim.AdamW)
        np.testing.assert_allclose(found, expected, atol=1e-12)


def test_dropout_has_the_same_masks_in_the_simulator(gpus):
    def train(**options):
        model = models.create_model("dropout")
        return rounds.solve(rounds.Generated(), model, steps=2, device="cuda", **options).x

    torch.testing.assert_close(train(backend=gpus), run_on_one_gpu(gpus, train))


def test_a_process_copies_nothing_between_its_rounds(gpus):
    class Watched(rounds.Generated):
        def train_round(self, comm, local):
            torch.cuda.synchronize()
            counts = local.memory.setdefault("counts", [])
            counts.append(read_counters().host_bytes)
            assert local.batch()[0].is_cuda
            super().train_round(comm, local)
            torch.cuda.synchronize()
            counts.append(read_counters().host_bytes)

    options = {"backend": gpus, "device": "cuda", "record_every": rounds.STEPS}
    counts = rounds.solve(Watched(), models.create_model(), **options).state["memory"]["counts"]
    torch.testing.assert_close(counts[3], counts[4])


def test_a_simulated_round_without_a_record_copies_nothing_to_the_host(gpus):
    class Resting(algorithms.TorchAlgorithm):
        def configure_optimizer(self, model):
            return torch.optim.SGD(models.list_trained(model), 0.1, momentum=0.9)

        def setup(self, comm, local):
            local.inputs = local.batch()[0]

        def train_round(self, comm, local):
            local.model(local.inputs).square().mean().backward()
            local.optimizer.step()
            trained = [p.detach() for p in models.list_trained(local.model)]
            torch._foreach_copy_(trained, comm.neighbor_allreduce(trained))

    def count(steps):
        problem = models.create_problem(models.create_model("batch norm", "frozen"))
        before = read_counters().host_bytes
        models.solve(problem, Resting(), steps=steps, record_every=steps, device="cuda")
        torch.cuda.synchronize()
        return read_counters().host_bytes - before

    _, short, long = run_on_one_gpu(gpus, lambda: [*map(count, (2, 2, 6))])
    assert long == short > 0


class Communicates(algorithms.TorchAlgorithm):
    def train_round(self, comm, local):
        weight = local.model[0].weight.detach()
        after = (comm.rank + 1) % comm.size
        before = (comm.rank - 1) % comm.size
        for dtype in (torch.float32, torch.bfloat16, torch.float16):
            x = (weight * (comm.rank + 1.1)).to(dtype)
            rows = torch.stack([x * rank for rank in range(comm.size)])
            state = {"x": x, "count": torch.tensor([comm.rank], device=x.device), "host": x.cpu()}
            with comm.window(x, name=str(dtype)) as window:
                window.put(x)
                comm.barrier()
                updated = window.update()
            sent = x.clone()
            request = comm.isend(sent, after)
            sent.zero_()
            request.wait()
            local.memory[str(dtype)] = [
                updated,
                comm.recv(before),
                comm.neighbor_allreduce([x, -x]),
                comm.neighbor_allreduce(x, compressor=compression.TopK(0.5)),
                comm.ineighbor_allreduce(x).wait(),
                comm.neighbor_allgather(x),
                comm.mix(comm.neighbor_allgather(x), own=x),
                comm.laplacian([x, -x]),
                comm.pair_gossip(x, comm.rank ^ 1 if comm.rank < 2 else comm.rank),
                comm.allreduce(x),
                comm.iallreduce({"a": x, "b": -x}, "sum").wait(),
                comm.allreduce(x, "max"),
                comm.allreduce(state, "sum"),
                comm.broadcast(state, 1),
                comm.allgather(x),
                comm.alltoall(rows),
                comm.reduce_scatter(rows),
                comm.sendrecv(state, after, before),
                comm.exchange({after: x}, [before])[before],
            ]


@pytest.mark.parametrize(
    "network", [sim.AlphaBeta(1e-3, 1e6), sim.Fabric(models.N, nic=sim.Link(1e6), gpu="rtx3090")]
)
def test_simulated_messages_on_the_gpu_have_the_values_and_times_of_the_cpu(gpus, network):
    def solve(**options):
        problem = models.create_problem(models.create_model())
        history = models.solve(problem, Communicates(), steps=1, network=network, **options)
        return history.state["memory"], history["time"], history["bytes"]

    np.testing.assert_equal(run_on_one_gpu(gpus, lambda: solve(device="cuda")), solve())
