"""Labels that a network cannot score or has not seen, and what its passes cost."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import dectool
from dectool import algorithms, problems
from dectool.errors import ArgumentError
from dectool.problems.torch import _fx_trace, _model_copies
from dectool.problems.torch._fx_trace import trace
from dectool.problems.torch._pass_inputs import PassInputs
from tests.problems import graphs, models
from tests.problems.models import INPUTS, LABELS


class Relabelled(torch.utils.data.Dataset):
    def __init__(self):
        self.targets = LABELS.clone()

    def __len__(self):
        return len(INPUTS)

    def __getitem__(self, index):
        return INPUTS[index], int(self.targets[index])


@pytest.mark.parametrize("options", [{}, {"collate_fn": torch.utils.data.default_collate}])
def test_a_run_warns_if_samples_that_were_read_once_have_changed(options):
    dataset = Relabelled()
    problem = models.create_problem(models.create_model(), dataset, **options)
    models.solve(problem)
    with pytest.warns(RuntimeWarning, match="the dataset has changed"):
        models.solve(problem, on_record=lambda record: dataset.targets.zero_())


@pytest.mark.parametrize(
    "options",
    [
        {"loss": lambda outputs, labels: cross_entropy(outputs, labels - 1)},
        {"compute_loss": lambda model, batch: cross_entropy(model(batch[0]), batch[1] - 1)},
    ],
)
def test_labels_beyond_the_outputs_have_no_accuracy(options):
    problem = models.create_problem(models.create_model(), (INPUTS, LABELS + 1), **options)
    with pytest.warns(RuntimeWarning, match="a label is beyond"):
        history = models.solve(problem, metrics={"local": problem.local_accuracy})
    assert np.isnan([history["accuracy"], history["local"]]).all()
    assert np.isfinite(history["objective"]).all()


@pytest.mark.parametrize("options", [{}, {"collate_fn": torch.utils.data.default_collate}])
@pytest.mark.parametrize("ignored", [255, 0])
def test_the_accuracy_leaves_out_the_ignore_index_of_the_loss(ignored, options):
    labels = torch.as_tensor(LABELS).clone()
    labels[::3] = ignored
    inputs = torch.as_tensor(INPUTS)
    loss = torch.nn.CrossEntropyLoss(ignore_index=ignored)
    problem = models.create_problem(models.create_model(), (inputs, labels), loss=loss, **options)
    history = models.solve(problem)
    is_right = problem.model(history.x.mean(axis=0))(inputs).argmax(dim=1) == labels
    assert history["accuracy"][-1] == pytest.approx(is_right[labels != ignored].double().mean())


def test_shifted_test_labels_are_refused():
    with pytest.raises(ArgumentError, match="test"):
        models.create_problem(models.create_model(), test=(INPUTS, LABELS + 1))


def test_the_default_loss_takes_soft_labels():
    soft = nn.functional.one_hot(LABELS).double()
    found = models.solve(models.create_problem(models.create_model(), (INPUTS, soft)))
    expected = models.solve(models.create_problem(models.create_model()))
    np.testing.assert_allclose(found.x, expected.x, atol=1e-12)


def differentiate_batches(problem, sizes):
    def program(comm):
        grad = problems.Oracle(comm, problem)
        return [grad(problem._copies.start, np.arange(size)) for size in sizes][-1]

    return dectool.run(program, models.N).values


def test_only_a_batch_size_that_recurs_is_traced(monkeypatch):
    monkeypatch.setattr(_model_copies, "_CALLS", 3 * models.N)
    problem = models.create_problem(models.create_model())
    eager = differentiate_batches(problem, [*range(2, 8), 7])
    assert not problem._copies._recorded
    traced = differentiate_batches(problem, [7] * 3)
    assert [*map(callable, problem._copies._recorded.values())] == [True]
    np.testing.assert_array_equal(eager, traced)


def test_a_trace_of_large_layers_has_the_bits_of_eager_calls(monkeypatch):
    monkeypatch.setattr(_model_copies, "_CALLS", 2)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv1d(4, 4, 1), nn.Flatten(), nn.Linear(128, 256))
    problem = problems.Network(model, (torch.randn(8, 4, 32), torch.arange(8)), n=2)
    X = np.tile(problem._copies.start, (2, 1))
    eager = problem.grad(X, problem.ranks)
    problem.grad(2.0 * X, problem.ranks)
    assert [*map(callable, problem._copies._recorded.values())] == [True]
    np.testing.assert_array_equal(problem.grad(X, problem.ranks), eager)


@pytest.mark.filterwarnings("ignore:Annealing changes")
@pytest.mark.parametrize("layer", [graphs.HasTemperature, graphs.CountsCalls, graphs.Iterates])
def test_a_trace_does_not_freeze_a_value_that_changes(layer, monkeypatch):
    monkeypatch.setitem(graphs.SETTINGS, "temperature", 1.0)
    options = {"algorithm": graphs.Annealing(), "steps": 14, "device": None}
    expected = graphs.solve(graphs.create_problem(extra=layer), **options)
    monkeypatch.setattr(_model_copies, "_CALLS", 2)
    found = graphs.solve(graphs.create_problem(extra=layer), **options)
    np.testing.assert_array_equal(found.x, expected.x)


@pytest.mark.parametrize("layer", models.LAYERS)
def test_the_layers_of_pytorch_keep_no_state_that_rules_out_a_graph(layer):
    model = models.create_model(layer)
    inputs = PassInputs(model, nn.CrossEntropyLoss())
    model(INPUTS).sum().backward()
    assert (inputs.name_hidden_state(), inputs.has_changed()) == ("", False)


def test_a_setting_among_the_builtins_is_an_input_of_a_pass(monkeypatch):
    inputs = PassInputs(models.create_model(), None)
    monkeypatch.setattr("builtins.TEMPERATURE", 2.0, raising=False)
    assert inputs.has_changed()


def test_a_trace_with_other_bits_is_not_used(monkeypatch):
    def trace_wrongly(function, given):
        return trace(lambda *own: [part * (1.0 + 1e-15) for part in function(*own)], given)

    monkeypatch.setattr(_model_copies, "_CALLS", 2 * models.N)
    monkeypatch.setattr(_fx_trace, "trace", trace_wrongly)
    problem = models.create_problem(models.create_model())
    first = differentiate_batches(problem, [7])
    np.testing.assert_array_equal(differentiate_batches(problem, [7] * 3), first)
    assert [*problem._copies._recorded.values()] == [None]


@pytest.mark.filterwarnings("error")
def test_an_lstm_takes_one_ordinary_pass_for_each_rank():
    torch.manual_seed(0)
    model = nn.Sequential(models.Recurrent(nn.LSTM), nn.Flatten())
    inputs, labels = torch.randn(7, 3, models.WIDTH), torch.arange(7)
    problem = problems.Network(model, (inputs, labels), partition=[range(4), range(4, 7)])
    assert not problem._copies.is_vectorized
    found = problem.grad(np.tile(problem._copies.start, (2, 1)), problem.ranks)
    for slope, own in zip(found, (slice(4), slice(4, 7)), strict=True):
        loss = nn.functional.cross_entropy(model(inputs[own]), labels[own])
        expected = nn.utils.parameters_to_vector(torch.autograd.grad(loss, model.parameters()))
        np.testing.assert_allclose(slope, expected, atol=1e-6)


def watch_sizes(model):
    sizes = []
    model.register_forward_pre_hook(lambda _, arguments: sizes.append(len(arguments[0])))
    return sizes


def test_a_record_takes_few_large_samples_at_once():
    model = nn.Sequential(nn.Conv2d(3, 32, 1), nn.AdaptiveAvgPool2d(1), nn.Flatten())
    sizes = watch_sizes(model)
    images = torch.rand(2048, 3, 32, 32)
    labels = torch.arange(2048) % 32
    problem = problems.Network(model, (images, labels), n=2)
    value = problem.objective(nn.utils.parameters_to_vector(model.parameters()).detach().numpy())
    assert max(sizes) <= 512
    pooled = images.mean((2, 3), keepdim=True)
    assert value == pytest.approx(cross_entropy(model(pooled), labels).item(), rel=1e-5)


def test_costly_records_give_advice_that_spares_their_pass():
    model = nn.Linear(1, 2)
    sizes = watch_sizes(model)
    inputs, labels = torch.rand(30_000, 1), torch.arange(30_000) % 2
    problem = problems.Network(model, (inputs, labels), n=2, test=(inputs[:8], labels[:8]))
    options = {"steps": 100, "batch_size": 2}
    with pytest.warns(Warning, match="recording takes most of the time"):
        whole = dectool.solve(algorithms.ATC(0.1), problem, **options)
    sizes.clear()
    own = dectool.solve(algorithms.ATC(0.1), problem, metrics={"objective": np.std}, **options)
    assert sum(sizes) < len(inputs)
    np.testing.assert_array_equal(own["accuracy"], whole["accuracy"])
