"""Models in training mode as problems, on GPUs."""

from __future__ import annotations

import pytest
import torch

from dectool import problems
from tests.cuda.checks import checked
from tests.problems import models

pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


def run_on_one_gpu(gpus, program):
    return gpus.run(checked, n=1, args=(lambda comm, where: program(),), timeout=120).values[0]


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "layer", ["batch norm", "instance norm", "convolution", "tied", "frozen", "control flow"]
)
def test_simulated_ranks_have_the_history_of_the_cpu(gpus, layer):
    run_on_one_gpu(gpus, lambda: models.check_device("stacked", [layer], models.Jittered()))


def test_a_process_per_rank_has_the_history_of_the_cpu(gpus):
    models.check_device(gpus, ["batch norm", "tied"], models.Jittered())


@pytest.mark.parametrize("layer", ["batch norm", "tied"])
def test_accuracies_are_computed_on_the_gpu_in_small_batches(gpus, layer):
    def program():
        model, passes = models.create_model(layer), []

        @model.register_forward_pre_hook
        def note_pass(_, arguments):
            (inputs,) = arguments
            passes.append(inputs.device.type)
            if inputs.is_cuda and len(inputs) > 2 * models.BATCH:
                raise torch.OutOfMemoryError

        many = models.INPUTS.repeat(4, 1, 1), models.LABELS.repeat(4)
        problem = models.create_problem(model, test=many)
        metrics = {"local": problem.local_accuracy, "each": problem.accuracy}
        passes.clear()
        models.solve(problem, steps=1, device="cuda", metrics=metrics, check=False)
        return set(passes)

    assert run_on_one_gpu(gpus, program) == {"cuda"}


def test_dropout_repeats_its_masks_and_leaves_the_generator_alone(gpus):
    def program():
        problem = models.create_problem(models.create_model("dropout"))
        before = torch.cuda.get_rng_state()
        first, second = (models.solve(problem, device="cuda").x.tobytes() for _ in range(2))
        return first == second and torch.equal(before, torch.cuda.get_rng_state())

    assert run_on_one_gpu(gpus, program)


@pytest.mark.sample(2)
@pytest.mark.parametrize("layer", ["gru", "lstm", "batch norm", "convolution"])
def test_with_cudnn_a_model_reaches_the_first_call_of_the_library(gpus, layer):
    """The stub has no cuDNN, so nothing may fail before an ordinary call of it."""

    def program():
        model = models.create_model(layer).float()
        problem = models.create_problem(model, (models.INPUTS.float(), models.LABELS))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("torch.backends.cudnn.enabled", True)
            patch.setattr(torch, "_cudnn_rnn_flatten_weight", lambda *arguments: None)
            try:
                models.solve(problem, steps=1, device="cuda")
            except RuntimeError as error:
                return str(error)
        return "finished"

    outcome = gpus.run(lambda comm: program(), n=1, timeout=120).values[0]
    assert "CUDNN_STATUS_NOT_INITIALIZED" in outcome or "Could not run 'aten::cudnn_" in outcome


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_a_gpu_holds_frozen_weights_once(gpus, backend):
    assert run_on_one_gpu(gpus, lambda: models.count_frozen_copies(backend, "cuda")) == 1


def test_own_datasets_with_class_weights_have_the_history_of_the_cpu(gpus):
    loss = torch.nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 5.0]).double())
    model = models.create_model("batch norm", "frozen")
    problem = problems.Network(model, models.load_shard, loss, n=models.N)
    found = models.solve(problem, steps=2, backend=gpus, device="cuda")
    expected = models.solve(problem, steps=2)
    for name in ("objective", "accuracy", "consensus_error"):
        assert found[name] == pytest.approx(expected[name], rel=1e-9)
