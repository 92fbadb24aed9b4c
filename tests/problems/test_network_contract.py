"""A network trains what a PyTorch loop would: collators, losses, own datasets, frozen weights."""

import copy
import pickle
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import Subset, default_collate

import dectool
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.algorithms import AllReduceGD
from dectool.errors import AdviceWarning, ArgumentError, ArgumentTypeError
from dectool.problems import Network
from dectool.problems.torch import _reader, _tensor_pairs
from tests.problems import models
from tests.problems.models import INPUTS, LABELS, PARTS, N, create_model, load_shard, solve

pytestmark = pytest.mark.slow

MANY = torch.from_numpy(np.random.default_rng(1).normal(size=(300, 4, 4)))
SORTED = torch.arange(300) // 100


def check_whole_shard(problem, model, loss):
    """The objective and the full gradient of a single rank are those of a PyTorch loss."""
    expected = torch.autograd.grad(loss, models.list_trained(model))
    x = problem.initial(0)
    assert problem.objective(x) == pytest.approx(loss.item(), rel=1e-10)
    flat = torch.cat([part.ravel() for part in expected])
    np.testing.assert_allclose(problem.grad(x, 0), flat, rtol=1e-9, atol=1e-13)


class Tagger(nn.Embedding):
    """Has the interface of a Hugging Face model; with a shift, it predicts the next token."""

    def __init__(self, shift):
        super().__init__(5, 5, dtype=torch.float64)
        self.shift = shift

    def forward(self, tokens, labels):
        logits = super().forward(tokens)
        scores = logits[:, : tokens.shape[1] - self.shift].transpose(1, 2)
        return SimpleNamespace(loss=cross_entropy(scores, labels[:, self.shift :]), logits=logits)


def create_texts():
    rng = np.random.default_rng(0)
    return [{"text": rng.integers(5, size=rng.integers(2, 9)).tolist()} for _ in range(90)]


def pad(samples):
    texts = [torch.tensor(sample.pop("text")) for sample in samples]
    labels = nn.utils.rnn.pad_sequence(texts, batch_first=True, padding_value=-100)
    return {"tokens": labels.clamp(min=0), "labels": labels}


@pytest.mark.parametrize("shift", [0, 1])
def test_a_mean_over_tokens_is_that_of_the_shard_and_is_recorded_in_small_batches(shift):
    torch.manual_seed(0)
    model = Tagger(shift)
    sizes = []
    model.register_forward_hook(lambda _, __, outputs: sizes.append(len(outputs.logits)))
    texts = create_texts()
    problem = Network(model, texts, n=1, collate_fn=pad)
    accuracy = solve(problem, steps=1, topology=None)["accuracy"][0]
    assert max(sizes) <= 32
    assert texts == create_texts()
    check_whole_shard(problem, model, model(**pad(create_texts())).loss)
    predicted = model.weight.argmax(1).numpy()
    rows = [sample["text"] for sample in texts]
    right = [np.mean(predicted[row[: len(row) - shift]] == row[shift:]) for row in rows]
    assert accuracy == pytest.approx(np.mean(right))


def penalize_weights(model, batch):
    return cross_entropy(model(batch[0]), batch[1]) + sum(
        p.square().sum() for p in model.parameters()
    )


def penalize_slopes(model, batch):
    outputs = model(batch[0].requires_grad_())
    (slopes,) = torch.autograd.grad(outputs.square().sum(), batch[0], create_graph=True)
    return cross_entropy(outputs, batch[1]) + slopes.square().mean()


def add_up(model, batch):
    return cross_entropy(model(batch[0]), batch[1], reduction="sum")


@pytest.mark.parametrize("compute_loss", [penalize_weights, penalize_slopes, add_up])
def test_compute_loss_gets_the_model_and_the_shard_as_one_batch(compute_loss):
    model = create_model()
    problem = Network(model, (MANY, SORTED), n=1, compute_loss=compute_loss)
    check_whole_shard(problem, model, compute_loss(model, (MANY.clone(), SORTED)))
    expected = (model(MANY).argmax(1) == SORTED).double().mean().item()
    assert problem.accuracy(problem.initial(0)) == pytest.approx(expected)


def test_the_weight_of_one_rare_class_among_many_counts():
    model = nn.Sequential(nn.Flatten(), nn.Linear(16, 50)).double()
    labels = torch.arange(300) * 49 // 299
    loss = nn.CrossEntropyLoss(torch.tensor([1.0] * 49 + [9.0]).double())
    check_whole_shard(Network(model, (MANY, labels), loss, n=1), model, loss(model(MANY), labels))


def test_ignored_samples_count_neither_in_the_loss_nor_in_the_accuracy():
    model = create_model()
    labels = model(MANY).argmax(1).masked_fill(SORTED == 2, -100)
    problem = Network(model, (MANY, labels), n=1)
    check_whole_shard(problem, model, cross_entropy(model(MANY), labels))
    for one in (problem, models.create_problem(model, test=(MANY, labels))):
        assert one.accuracy(one.initial(0)) == pytest.approx(1.0)


class Apply(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


def test_a_model_that_mixes_the_samples_sees_the_whole_shard():
    model = nn.Sequential(Apply(lambda x: x - x.mean(0)), create_model())
    check_whole_shard(
        Network(model, (MANY, SORTED), n=1), model, cross_entropy(model(MANY), SORTED)
    )


@pytest.mark.parametrize("layer", ["frozen", "batch norm"])
def test_a_model_may_change_its_batch_in_place(layer):
    data = INPUTS.clone(), LABELS
    found, expected = (
        solve(models.create_problem(nn.Sequential(Apply(f), create_model(layer)), data, test=data))
        for f in (lambda x: x.div_(4), lambda x: x / 4)
    )
    assert torch.equal(data[0], INPUTS)
    np.testing.assert_allclose(found.x, expected.x, rtol=1e-12)
    np.testing.assert_allclose(found["objective"], expected["objective"], rtol=1e-12)


@pytest.mark.parametrize("dataset", [(INPUTS, LABELS), load_shard], ids=["one", "own"])
@pytest.mark.parametrize("way", ["penalty", "closure", "hook", "compute_loss"])
def test_code_that_reads_the_original_model_is_refused_and_leaves_it_alone(way, dataset):
    model = create_model("batch norm", "dropout")
    weight = model[0].weight
    options = {
        "penalty": {"loss": lambda a, y: cross_entropy(a, y) + 1e-9 * weight.sum()},
        "compute_loss": {"compute_loss": lambda _, batch: add_up(model, batch)},
    }
    if way == "closure":
        model.insert(1, Apply(lambda x: x @ weight))
    if way == "hook":
        weight.register_hook(torch.tril)
    weight.grad = gradient = torch.ones_like(weight)
    state = copy.deepcopy(model.state_dict())
    generator = torch.get_rng_state()
    with pytest.raises(ArgumentError, match=r"original model.*compute_loss"):
        solve(Network(model, dataset, n=N, **options.get(way, {})))
    torch.testing.assert_close(model.state_dict(), state, rtol=0, atol=0)
    assert weight.grad is gradient
    assert gradient.eq(1).all()
    assert model[0].bias.grad is None
    assert torch.equal(torch.get_rng_state(), generator)


@pytest.mark.parametrize("own", [False, True])
@pytest.mark.parametrize("way", ["teacher", "detached"])
def test_the_original_model_without_gradients_is_a_constant_with_advice(way, own):
    torch.manual_seed(0)
    model = nn.Linear(4, 4).double()
    inputs = MANY[:8, 0]

    def loss(outputs, targets):
        if way == "detached":
            return mse_loss(outputs, targets) / model.weight.detach().norm()
        with torch.no_grad():
            taught = model(targets)
        return mse_loss(outputs, targets) + mse_loss(outputs, taught)

    student = copy.deepcopy(model)
    optimizer = torch.optim.SGD(student.parameters(), 0.1)
    for _ in range(5):
        optimizer.zero_grad()
        loss(student(inputs), inputs).backward()
        optimizer.step()
    dataset = (lambda rank: (inputs, inputs)) if own else (inputs, inputs)
    with pytest.warns(AdviceWarning, match="original model.*compute_loss.*deepcopy"):
        history = dectool.solve(AllReduceGD(0.1), Network(model, dataset, loss, n=2), steps=5)
    expected = nn.utils.parameters_to_vector(student.parameters()).detach()
    np.testing.assert_allclose(history.x[0], expected, rtol=1e-12)


@pytest.mark.parametrize("dtype", [torch.uint8, torch.bool])
def test_a_cast_that_changes_the_outputs_raises_and_a_collator_avoids_it(dtype):
    data = (INPUTS > 0).to(dtype), LABELS
    Network(nn.Sequential(Apply(torch.Tensor.double), create_model()), data, n=1)
    model = nn.Sequential(Apply(lambda x: (~x).double() / 255), create_model())
    with pytest.raises(ArgumentError, match=f"{dtype}.*int64.*collate_fn.*pass int64 values"):
        Network(model, data, n=1)
    Network(model, (data[0].long(), LABELS), n=1)
    problem = Network(model, data, n=1, collate_fn=default_collate)
    check_whole_shard(problem, model, cross_entropy(model(data[0]), LABELS))


def test_own_datasets_are_loaded_at_first_use_and_train_like_a_partition():
    loaded = []

    def load(rank):
        loaded.append(rank)
        return load_shard(rank)

    model = create_model("batch norm", "dropout")
    problem = Network(model, load, n=N, test=(INPUTS, LABELS))
    problem.accuracy(problem.initial(0), rank=1)
    assert loaded == [1]
    assert solve(problem).x.tobytes() == solve(models.create_problem(model)).x.tobytes()
    assert loaded == [1, 0, 2]


@pytest.mark.parametrize("dataset", [models.Jittered(), load_shard], ids=["one", "own"])
def test_a_run_changes_neither_the_key_nor_what_a_pickle_computes(dataset):
    problem = Network(create_model("batch norm"), dataset, n=N, collate_fn=default_collate)
    key = fingerprint(problem)
    history = solve(problem)
    assert fingerprint(problem) == key
    assert solve(pickle.loads(pickle.dumps(problem))).x.tobytes() == history.x.tobytes()


class OnDisk:
    def __init__(self, path):
        self.path = path

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return np.load(self.path)[index], LABELS[index]


def test_own_datasets_follow_their_files(tmp_path):
    model = create_model()
    problem = Network(model, lambda rank: OnDisk(tmp_path / "a.npy"), n=N)
    for inputs in (INPUTS, -INPUTS):
        np.save(tmp_path / "a.npy", inputs.numpy())
        expected = cross_entropy(model(inputs[:8]), LABELS[:8]).item()
        assert solve(problem, steps=1)["objective"][0] == pytest.approx(expected)


def test_shards_may_overlap_and_leave_samples_out():
    parts = [np.arange(0, 9), np.arange(5, 20), np.arange(5, 8)]
    model = create_model()
    problem = Network(model, (INPUTS, LABELS), partition=parts)
    losses = [cross_entropy(model(INPUTS[part]), LABELS[part]).item() for part in parts]
    assert solve(problem)["objective"][0] == pytest.approx(np.mean(losses))


def test_a_dataset_counts_against_its_share_of_the_memory(monkeypatch):
    monkeypatch.setattr(_reader, "ALWAYS_FITS", 0)
    monkeypatch.setattr(_reader, "memory_limit", lambda: 3 * INPUTS.nbytes)
    dataset = Subset([*zip(INPUTS, LABELS, strict=True)], range(36))

    def describe(data):
        return solve(Network(create_model("dropout"), data, n=N), steps=1).about["dataset"]

    assert describe(dataset) == "read once"
    assert "does not fit" in describe(lambda rank: dataset)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    assert "does not fit" in describe(dataset)


@pytest.mark.parametrize("kind", ["tensors", "too large", "own"])
def test_a_local_model_has_the_statistics_of_its_whole_shard(kind, monkeypatch):
    monkeypatch.setattr(_reader.Reader, "fits", False)
    monkeypatch.setattr(_tensor_pairs, "_KEPT_BYTES", 1)
    model = create_model("batch norm")
    samples = [*zip(INPUTS, LABELS, strict=True)]
    if kind == "own":
        problem = Network(model, load_shard, n=N)
    else:
        problem = models.create_problem(
            model, samples if kind == "tensors" else Subset(samples, range(36))
        )
    x = problem.initial(0)
    torch.optim.swa_utils.update_bn([INPUTS[PARTS[1]]], model)
    outputs = model.eval()(MANY)
    torch.testing.assert_close(problem.model(x, rank=1)(MANY), outputs)
    data = MANY, outputs.argmax(1)
    assert problem.accuracy(x, data) < problem.accuracy(x, data, rank=1) == 1.0
    with pytest.raises(ArgumentError, match="rank=3 does not exist"):
        problem.model(x, rank=N)


def test_frozen_weights_exist_once_and_a_returned_model_has_its_own():
    assert models.count_frozen_copies("stacked", None) == 1
    model = create_model("frozen", "dropout")
    problem = models.create_problem(model)
    x = problem.initial(0)
    before = problem.objective(x)
    problem.model(x)[1].weight.zero_()
    model[1].weight.zero_()
    assert problem.objective(x) == before


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"dataset": [(torch.ones(k), 0) for k in range(1, 9)]}, "cannot be stacked.*collate_fn"),
        ({"dataset": [{"input": x} for x in INPUTS]}, "returns no loss.*compute_loss"),
        ({"dataset": {"input": INPUTS}}, "a dict for each sample"),
        ({"dataset": (INPUTS, INPUTS, LABELS)}, "must be a pair.*compute_loss"),
        ({"dataset": lambda rank: []}, "no samples for any rank"),
        ({"dataset": lambda rank: (INPUTS, LABELS + rank)}, "labels from 1 to 3"),
        ({"n": None}, "number of ranks as n="),
        ({"partition": "by_class"}, "omit partition"),
        ({"test": load_shard}, "test is a function"),
        ({"collate_fn": 3}, "collate_fn is 3"),
        ({"loss": cross_entropy, "compute_loss": add_up}, "both given"),
        ({"compute_loss": lambda model, batch: model(batch[0])}, "a tensor with one number"),
    ],
)
def test_a_refusal_names_the_remedy(options, message):
    with pytest.raises((ArgumentError, ArgumentTypeError), match=message):
        solve(Network(create_model(), **{"dataset": load_shard, "n": N, **options}))
