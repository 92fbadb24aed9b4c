"""Rounds of PyTorch on GPUs."""

import pytest
import torch

from tests.cuda.checks import read_counters
from tests.cuda.test_networks import run_on_one_gpu
from tests.problems import models, rounds

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(6))
def test_generated_rounds_and_their_resumes_have_the_models_of_the_cpu(gpus, seed):
    arguments = rounds.generate(seed)[0], models.create_model("batch norm", "frozen"), 1e-9
    rounds.check_resume(*arguments, backend=gpus, device="cuda")
    run_on_one_gpu(gpus, lambda: rounds.check_resume(*arguments, device="cuda"))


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
