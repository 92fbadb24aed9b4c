"""Models in training mode and random datasets, against plain PyTorch."""

import copy
from dataclasses import dataclass

import numpy as np
import pytest
import torch

import dectool
from dectool import algorithms, problems
from dectool.problems.torch import _reader, _tensor_pairs
from tests.problems import models
from tests.problems.models import (
    INPUTS,
    LABELS,
    PARTS,
    Jittered,
    N,
    create_model,
    create_problem,
    solve,
)

PASSES = []


def note_pass(model, arguments):
    """Keep the inputs of each ordinary training pass, and the state of the generator."""
    (inputs,) = arguments
    is_ordinary = not torch._C._functorch.is_functorch_wrapped_tensor(inputs)
    if is_ordinary and model.training and torch.is_grad_enabled():
        PASSES.append((inputs.clone(), torch.get_rng_state()))


def watch(model):
    watched = copy.deepcopy(model)
    watched.register_forward_pre_hook(note_pass)
    return watched


def check_against_loop(names):
    model = create_model(*names)
    problem = create_problem(watch(model))
    PASSES.clear()
    history = solve(problem, check=False)

    def restore_masks(inputs):
        if PASSES:  # a model under vmap draws nothing
            torch.set_rng_state(next(state for seen, state in PASSES if torch.equal(seen, inputs)))

    expected = models.train_replicas(model, restore_masks)
    assert np.abs(expected - history.x0).max() > 0.01
    np.testing.assert_allclose(history.x, expected, rtol=1e-9, atol=1e-12)


@pytest.mark.slow
@pytest.mark.sample(4)
@pytest.mark.parametrize("name", models.LAYERS)
def test_each_layer_trains_as_in_a_loop_over_replicas(name):
    check_against_loop([name])


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(10))
def test_generated_models_train_as_in_a_loop_over_replicas(seed):
    check_against_loop(models.generate_names(seed))


@dataclass(frozen=True)
class Twice(algorithms.Algorithm):
    """Evaluates one batch twice at the starting point, and keeps both gradients."""

    def init(self, comm, x, grad):
        return algorithms.State(x=x, first=0 * x, second=0 * x)

    def step(self, comm, s, grad):
        batch = grad.sample()
        return algorithms.State(x=s.x, first=grad(s.x, batch), second=grad(s.x, batch))


@pytest.mark.parametrize("source", ["torch", "numpy", "random", "own numpy", "own torch", "model"])
def test_a_batch_repeats_its_draws_and_no_other_batch_does(source):
    """All shards are one and the same sample, so only the draws can change a gradient."""
    model = create_model("dropout" if source == "model" else "frozen")
    if source == "model":
        dataset = (INPUTS[[0] * N], LABELS[[0] * N])
    else:
        dataset = torch.utils.data.Subset(Jittered(source), [0] * N)
    problem = problems.Network(model, dataset, n=N)
    runs = [solve(problem, Twice(), steps=k, seed=seed) for k in (1, 2) for seed in (0, 1)]
    for run in runs:
        assert run.state["first"].tobytes() == run.state["second"].tobytes()
    assert len({row.tobytes() for run in runs for row in run.state["first"]}) == 4 * N
    assert solve(problem, Twice(), steps=1, seed=0).state["first"].tobytes() == (
        runs[0].state["first"].tobytes()
    )


def test_a_run_leaves_the_global_generators_and_the_model_alone():
    model = create_model("batch norm", "dropout")
    weights = copy.deepcopy(model.state_dict())
    before = torch.get_rng_state()
    solve(create_problem(model, Jittered()))
    assert torch.equal(torch.get_rng_state(), before)
    assert model.training
    torch.testing.assert_close(model.state_dict(), weights, rtol=0, atol=0)


def test_backends_and_a_resumed_run_have_the_same_bits(tmp_path):
    def create():
        return create_problem(create_model("batch norm", "dropout"), Jittered("own numpy"))

    whole = solve(create(), backend="stacked", record_every=1)
    solve(create(), steps=2, record_every=1, checkpoint_every=2, checkpoint=tmp_path / "half.npz")
    resumed = solve(create(), record_every=1, resume=tmp_path / "half.npz")
    for other in (solve(create(), backend="sim", record_every=1), resumed):
        assert other.x.tobytes() == whole.x.tobytes()
        assert other["objective"].tobytes() == whole["objective"].tobytes()


def calibrate(model, x, inputs):
    """Return a copy with the parameters x and PyTorch's own running statistics of a batch."""
    made = copy.deepcopy(model)
    torch.nn.utils.vector_to_parameters(torch.tensor(x), made.parameters())
    torch.optim.swa_utils.update_bn([inputs], made)
    return made.eval()


def test_evaluation_uses_the_statistics_of_all_shards_or_of_the_own():
    model = create_model("batch norm")
    parts = [np.arange(0, 8), np.arange(8, 20), np.arange(20, 32)]
    inputs = INPUTS + torch.arange(36.0)[:, None, None] / 4  # the shards have other means
    test = (inputs.flip(0) + 0.1, LABELS)
    problem = problems.Network(model, (inputs[:32], LABELS[:32]), partition=parts, test=test)
    history = solve(problem, metrics={"local": problem.local_accuracy})

    def classify(made):
        return (made(test[0]).argmax(1) == LABELS).double().mean().item()

    mean = history.x.mean(axis=0)
    averaged = calibrate(model, mean, inputs[:32])
    losses = [torch.nn.functional.cross_entropy(averaged(inputs[p]), LABELS[p]) for p in parts]
    assert history.last["objective"] == pytest.approx(torch.stack(losses).mean().item(), rel=1e-10)
    assert history.last["accuracy"] == pytest.approx(classify(averaged))
    torch.testing.assert_close(problem.model(mean)(inputs), averaged(inputs))
    local = [
        classify(calibrate(model, x, inputs[p])) for x, p in zip(history.x, parts, strict=True)
    ]
    np.testing.assert_allclose(problem.local_accuracy(history.x), local)
    assert history.last["local"] == pytest.approx(np.mean(local))
    assert not np.allclose(local, problem.accuracy(history.x))


def classify_last(outputs, targets):
    return torch.nn.functional.cross_entropy(outputs.transpose(1, 2), targets)


def by_logit(outputs, targets):
    return torch.nn.functional.binary_cross_entropy_with_logits(outputs[:, 0], targets.double())


def by_probability(outputs, targets):
    return torch.nn.functional.binary_cross_entropy(outputs[:, 0], targets.double())


def by_margin(outputs, targets):
    return torch.relu(1 - outputs[:, 0] * targets).mean()


SCORES = np.array([[[0, 3, 0], [0, 0, 3], [0, 0, 3]]] * 2, float)  # tokens 1, 2, 2; (B, T, V)


@pytest.mark.parametrize(
    ("outputs", "labels", "loss", "expected"),
    [
        (SCORES, [[1, 2, 2], [1, 2, 0]], classify_last, 5 / 6),
        (SCORES.swapaxes(1, 2), [[1, 2, 2], [1, 2, 0]], None, 5 / 6),
        (SCORES[:, :2], [[1, 2], [1, 0]], classify_last, 3 / 4),
        (SCORES, [[1, 2, -100], [1, 0, -100]], classify_last, 3 / 4),
        ([[2.0], [-1.0], [0.1], [0.3]], [1, 0, 1, 0], by_logit, 3 / 4),
        ([[0.9], [0.4], [0.6], [0.7]], [1, 0, 1, 0], by_probability, 3 / 4),
        ([[2.0], [-1.0], [0.1], [0.3]], [1, -1, 1, -1], by_margin, 3 / 4),
    ],
)
def test_accuracy_reads_the_outputs_as_the_loss_does(outputs, labels, loss, expected):
    identity = torch.nn.PReLU(init=1.0).double()
    problem = problems.Network(identity, (np.array(outputs), np.array(labels)), loss, n=2)
    assert problem.accuracy(problem.initial(0)) == pytest.approx(expected)


def test_a_study_repeats_a_run_once_a_layer_is_frozen(tmp_path):
    model = create_model("batch norm")

    def experiment(method, seed):
        return solve(create_problem(model, Jittered()), method(lr=0.1), steps=1)

    def study():
        found = dectool.study(experiment, [algorithms.ATC], processes=1, directory=tmp_path)
        (result,) = tmp_path.rglob("result.json")
        return found.runs[0].x.shape[1], result.stat().st_mtime_ns

    first = study()
    assert study() == first
    model[0].bias.requires_grad_(False)
    assert study()[0] == first[0] - models.WIDTH


class Counted(torch.utils.data.Dataset):
    def __init__(self):
        self.reads = []

    def __len__(self):
        return len(INPUTS)

    def __getitem__(self, index):
        self.reads.append(index)
        return INPUTS[index], LABELS[index]


def test_a_constant_dataset_is_read_once():
    dataset = Counted()
    problem = create_problem(create_model(), dataset)
    dataset.reads.clear()
    history = solve(problem)
    assert (dataset.reads, history.about["dataset"]) == ([], "read once")


def test_a_dataset_that_does_not_fit_is_read_for_each_batch(monkeypatch):
    expected = solve(create_problem(create_model(), test=(INPUTS, LABELS)))
    monkeypatch.setattr(_reader.Reader, "fits", False)
    monkeypatch.setattr(_reader, "_CHUNK", 10)
    monkeypatch.setattr(_tensor_pairs, "KEPT_SAMPLES", 2 * N)
    dataset = Counted()
    problem = create_problem(create_model(), dataset, test=Counted())
    dataset.reads.clear()
    history = solve(problem, check=False)
    assert len(dataset.reads) == 4 * N * models.BATCH
    assert "does not fit into memory" in history.about["dataset"]
    np.testing.assert_allclose(history.x, expected.x, rtol=1e-10)
    np.testing.assert_allclose(history["accuracy"], expected["accuracy"])
    assert [part.tolist() for part in problem.shards] == [part.tolist() for part in PARTS]


def test_records_of_a_random_dataset_use_one_draw():
    problem = create_problem(create_model("dropout"), Jittered(), test=Jittered())
    history = solve(problem, Twice(), record_every=1)
    assert "is random" in history.about["dataset"]
    assert len(set(history["objective"])) == len(set(history["accuracy"])) == 1


def test_a_dataset_that_cannot_be_seeded_warns():
    class Unseeded(Counted):
        def __getitem__(self, index):
            return INPUTS[index] + np.random.default_rng().random(), LABELS[index]

    with pytest.warns(RuntimeWarning, match="other samples after all its generators were seeded"):
        problem = create_problem(create_model(), Unseeded())
    assert "is random" in solve(problem).about["dataset"]


class Scale(torch.nn.Module):
    def __init__(self, shape):
        super().__init__()
        self.exponent = torch.nn.Parameter(torch.full(shape, 0.5, dtype=torch.float64))

    def forward(self, x):
        return x * self.exponent.sum().exp()


@pytest.mark.parametrize("shape", [(), (0,)])
@pytest.mark.parametrize("name", ["tied", "batch norm"])
def test_a_parameter_without_axes_or_elements_trains_as_in_a_loop(name, shape):
    model = create_model(name).append(Scale(shape))
    expected = models.train_replicas(model, lambda inputs: None)
    np.testing.assert_allclose(solve(create_problem(model)).x, expected, rtol=1e-9, atol=1e-12)
