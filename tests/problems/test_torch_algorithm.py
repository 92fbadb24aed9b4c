"""A round of PyTorch does what a loop over replicas does, or is refused by name."""

import copy
from argparse import Namespace
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import dectool
from dectool import algorithms, problems, sim, theory, topology
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.errors import ArgumentError, UnsupportedOperation
from dectool.optim.strategies._from_algorithm import ByAlgorithm
from tests.problems import models, rounds
from tests.problems.models import N
from tests.problems.rounds import Generated

EVEN = sim.PerRank([0.01] * N)


@dataclass(frozen=True)
class AdaptThenCombine(algorithms.TorchAlgorithm):
    lr: float = models.LR

    def configure_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), self.lr)

    def train_round(self, comm, local):
        inputs, labels = local.batch()
        local.optimizer.zero_grad()
        cross_entropy(local.model(inputs), labels).backward()
        local.optimizer.step()
        trained = models.list_trained(local.model)
        x = nn.utils.parameters_to_vector(trained).detach()
        nn.utils.vector_to_parameters(comm.neighbor_allreduce(x), trained)


def extend(action):
    class Extended(AdaptThenCombine):
        def train_round(self, comm, local):
            super().train_round(comm, local)
            action(local)

    return Extended()


@pytest.fixture
def problem():
    return models.create_problem(models.create_model("frozen", "batch norm"))


@pytest.mark.sample(6)
@pytest.mark.parametrize("seed", range(12))
def test_generated_rounds_equal_a_loop_over_replicas(seed):
    rounds.check_against_loop(seed)


@pytest.mark.sample(3)
@pytest.mark.parametrize("seed", range(6))
def test_a_resume_has_the_same_bits(seed):
    rounds.check_resume(*rounds.generate(seed))


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.sample(3)
@pytest.mark.parametrize("seed", range(6, 12))
def test_mpi_has_the_same_bits(cluster, seed):
    rounds.check_resume(*rounds.generate(seed), backend=cluster)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"sampler": "epochs"},
        {"batch_size": None},
        {"compute": sim.PerRank([0.01, 0.05, 0.01]), "network": sim.AlphaBeta(1e-3, 1e6)},
        {"compute": EVEN, "duration": 0.055, "steps": None},
        {"compute": EVEN, "faults": [sim.Crash(2, at=0.025)], "missing": "self"},
    ],
)
def test_batches_are_drawn_counted_and_timed_as_gradients(problem, options):
    found = models.solve(problem, AdaptThenCombine(), **options)
    expected = models.solve(problem, backend="sim", **options)
    np.testing.assert_allclose(found.x, expected.x, atol=1e-12)
    for name in ("time", "gradients", "bytes", "objective"):
        np.testing.assert_allclose(found[name], expected[name], rtol=1e-9, err_msg=name)


def test_the_survivors_models_are_measured_after_a_crash():
    model = models.create_model("batch norm")
    history = rounds.solve(
        Generated(), model, compute=EVEN, faults=[sim.Crash(0, at=0.05)], missing="self"
    )
    survivors = [models.create_problem(model).local_model(history.state, rank) for rank in (1, 2)]
    hits = [(one(-models.INPUTS).argmax(1) == models.LABELS).numpy() for one in survivors]
    assert history.last["local"] == pytest.approx(np.mean(hits))


def test_a_function_of_the_step_reaches_the_optimizer(problem):
    def lr(k):
        return 0.2 / (1 + k)

    found = models.solve(problem, AdaptThenCombine(lr))
    np.testing.assert_allclose(found.x, models.solve(problem, algorithms.ATC(lr)).x, atol=1e-12)
    rounds.check_resume(Generated(lr), models.create_model())
    with pytest.raises(ArgumentError, match="scheduler sets the learning rate too"):
        models.solve(problem, Generated(lr, scheduler="cosine"))


def test_it_is_compared_with_a_built_in_method(problem):
    methods = [AdaptThenCombine(), algorithms.ATC(models.LR)]
    options = {"steps": 3, "batch_size": 4, "metrics": {"local": problem.local_accuracy}}
    ours, theirs = dectool.compare(
        methods, problem, topologies=[topology.ring(N)], processes=1, **options
    )
    np.testing.assert_allclose(ours.records["objective"], theirs.records["objective"])
    assert ours.records["local"][-1] == dectool.solve(methods[0], problem, **options).last["local"]


def test_the_first_use_of_an_own_optimizer_is_no_edit(problem):
    class Own(torch.optim.Optimizer):
        @torch.no_grad()
        def step(self):
            for p in self.param_groups[0]["params"]:
                p -= p.grad.sign()

    class Inherited(Own):
        pass

    class Signs(AdaptThenCombine):
        def configure_optimizer(self, model):
            Inherited(model.parameters(), {})
            return Own(models.list_trained(model), {})

    key = fingerprint(Signs())
    models.solve(problem, Signs())
    assert fingerprint(Signs()) == key


@pytest.mark.parametrize("source", ["torch", "numpy", "own torch"])
def test_transforms_follow_the_seed_and_the_rank(source):
    problem = models.create_problem(models.create_model(), models.Jittered(source))
    algorithm = extend(lambda local: local.memory.update(inputs=local.batch()[0][:8]))

    def draw(seed):
        history = models.solve(problem, algorithm, seed=seed, batch_size=None, steps=1)
        plain = [models.load_shard(rank)[0][:8] for rank in range(N)]
        return (history.state["memory"]["inputs"] - np.stack(plain))[:, :, 0, 0].round(9)

    np.testing.assert_array_equal(draw(0), draw(0))
    assert np.unique([draw(0), draw(1)]).size == 2 * N * 8


def test_memory_keeps_its_types_and_aliases_through_a_checkpoint(problem, tmp_path):
    def create(rank):
        half = torch.full((rank + 1,), 0.1, dtype=torch.bfloat16)
        numbers = [rank, rank / 3, rank > 0, torch.tensor(rank), torch.tensor(0.1)]
        return {"half": half, "alias": half, "numbers": numbers, "peers": {rank: (1, 2.0)}}

    class Keeper(algorithms.TorchAlgorithm):
        def setup(self, comm, local):
            local.memory.update(create(comm.rank))

        def train_round(self, comm, local):
            assert repr(local.memory) == repr(create(comm.rank))
            assert local.memory["alias"] is local.memory["half"]

    models.solve(problem, Keeper(), steps=1, checkpoint=tmp_path / "run.npz", checkpoint_every=1)
    assert models.solve(problem, Keeper(), steps=2, resume=tmp_path / "run.npz").step == 2


def test_the_attributes_of_layers_are_resumed():
    def anneal(local):
        local.model[1].p /= 2
        local.model[2].eval()

    rounds.check_resume(extend(anneal), models.create_model("dropout", "batch norm"))


@pytest.mark.parametrize(
    ("action", "message"),
    [
        (lambda local: setattr(local, "model", nn.Tanh()), r"local\.model cannot be replaced"),
        (lambda local: setattr(local, "optimizer", None), r"local\.optimizer cannot be replaced"),
        (lambda local: setattr(local.model, "helper", object()), "attribute of local"),
        (lambda local: local.memory.update(old=local.model.state_dict()), "'old'.* shares"),
        (lambda local: local.model.append(nn.Tanh()), "_modules"),
        (lambda local: local.model.register_buffer("mask", torch.ones(1)), "buffer 'mask'"),
        (lambda local: local.model.register_forward_hook(lambda *_: None), "lasting hooks"),
        (lambda local: local.model[0].float(), r"'0\.weight' a torch\.float32"),
        (lambda local: local.model.requires_grad_(), r"unfrozen '1\.weight'"),
        (lambda local: local.model[1].bias.zero_(), r"'1\.bias', which is frozen"),
        (lambda local: local.model[1].bias.data.zero_(), r"'1\.bias', which is frozen"),
    ],
)
def test_what_the_state_cannot_hold_is_refused_and_spares_the_problem(problem, action, message):
    before = models.solve(problem, AdaptThenCombine(), steps=1).x
    with pytest.raises(ArgumentError, match=message):
        models.solve(problem, extend(action))
    np.testing.assert_array_equal(models.solve(problem, AdaptThenCombine(), steps=1).x, before)


class Pruned(nn.Module):
    def __init__(self):
        super().__init__()
        self.args = Namespace(scale=1.0)
        self.register_buffer("mask", torch.ones(models.CLASSES))

    def forward(self, x):
        return self.args.scale * self.mask * x


@pytest.mark.parametrize(
    "action",
    [
        lambda local: local.model[-1].mask[0].zero_(),
        lambda local: setattr(local.model[-1].args, "scale", local.model[-1].args.scale / 2),
    ],
)
def test_masks_and_settings_are_resumed(action):
    model = models.create_model("batch norm").append(Pruned())
    rounds.check_resume(extend(action), model)


@pytest.mark.filterwarnings("ignore:.*seed= has no effect")
def test_the_generator_of_an_optimizer_is_resumed():
    class Noisy(torch.optim.SGD):
        def __init__(self, params):
            super().__init__(params)
            self.generator = torch.Generator().manual_seed(0)

        def step(self):
            self.param_groups[0]["params"][0].data += torch.rand((), generator=self.generator)

    class Langevin(AdaptThenCombine):
        def configure_optimizer(self, model):
            return Noisy(model.parameters())

    rounds.check_resume(Langevin(), models.create_model())


@pytest.mark.parametrize("drop_last", [False, True])
def test_an_epoch_has_the_sizes_of_a_data_loader(problem, drop_last):
    def measure(loader):
        return [len(loader), len(iter(loader)), len(loader.dataset), *(len(y) for _, y in loader)]

    def note(local):
        loader = local.epoch()
        loader.drop_last = drop_last
        local.memory["sizes"] = str(measure(loader))

    sizes = models.solve(problem, extend(note), batch_size=6).state["memory"]["sizes"]
    for rank in range(N):
        shard = torch.utils.data.TensorDataset(*models.load_shard(rank))
        assert sizes[rank] == str(
            measure(torch.utils.data.DataLoader(shard, 6, drop_last=drop_last))
        )


def test_a_copy_of_an_epoch_follows_its_batch_sampler_and_counts_its_batches(problem):
    def note(local):
        loader = local.epoch()
        other = copy.deepcopy(loader)
        other.batch_sampler.batch_size = 2
        other.batch_sampler.sampler = [4, 0, 3, 1, 2]
        other.batch_sampler.drop_last = True
        assert len(other) == 2
        assert len(loader) == -(-len(loader.dataset) // 6)
        for batch, places in zip(other, ([4, 0], [3, 1]), strict=True):
            torch.testing.assert_close(tuple(batch), loader.dataset[places])

    plain = models.solve(problem, extend(lambda local: None), batch_size=6, steps=1)
    history = models.solve(problem, extend(note), batch_size=6, steps=1)
    assert history["gradients"][-1] == plain["gradients"][-1] + 4 * N  # in samples


@pytest.mark.parametrize(
    "index",
    [slice(3), slice(0), slice(1, None, 2), [1, -1], np.array([2, 0]), torch.tensor([1]), -1],
)
def test_the_dataset_of_an_epoch_is_indexed_as_a_tensor_dataset(problem, index):
    def note(local):
        dataset = local.epoch().dataset
        columns = map(torch.stack, zip(*dataset, strict=True))
        torch.testing.assert_close(dataset[index], torch.utils.data.TensorDataset(*columns)[index])

    models.solve(problem, extend(note), steps=1)


def test_an_epoch_can_be_rebuilt_as_lightning_does_to_predict(problem):
    def note(local):
        loader = local.epoch()
        rebuilt = type(loader)(loader.dataset, batch_sampler=[[1, 0]])
        torch.testing.assert_close([*map(tuple, rebuilt)], [loader.dataset[[1, 0]]])

    models.solve(problem, extend(note), steps=1)


@pytest.mark.parametrize("options", [{}, {"duration": 0.02, "steps": None}])
def test_a_write_to_one_element_of_a_large_frozen_weight_is_refused(options):
    model = models.create_model()
    model.table = nn.Parameter(torch.ones(100, 100, dtype=torch.float64), requires_grad=False)
    algorithm = extend(lambda local: local.model.table.data[0, 1].add_(1e-9))
    with pytest.raises(ArgumentError, match="'table', which is frozen"):
        models.solve(models.create_problem(model), algorithm, compute=sim.Constant(0.01), **options)


def test_frozen_weights_exist_once(problem):
    algorithm = extend(lambda local: local.memory.update(id=id(local.model[1].weight)))
    assert np.unique(models.solve(problem, algorithm).state["memory"]["id"]).size == 1


def test_a_scheduler_that_is_never_stepped_gives_a_warning(problem):
    class Forgetful(AdaptThenCombine):
        def configure_optimizer(self, model):
            return Generated(scheduler="cosine").configure_optimizer(model)

    with pytest.warns(Warning, match=r"local\.scheduler\.step"):
        models.solve(problem, Forgetful())


@pytest.mark.parametrize(
    "use",
    [
        lambda method: theory.rate(method, topology.ring(4), problems.Quadratic.random(4, 2)),
        lambda method: theory.certify(method, topology=topology.ring(4), mu=1.0, L=2.0),
        ByAlgorithm,
    ],
)
def test_theory_and_strategies_refuse_it(use):
    with pytest.raises(UnsupportedOperation, match="its own backward passes"):
        use(AdaptThenCombine())


def test_it_needs_a_network():
    with pytest.raises(ArgumentError, match=r"problems\.Network"):
        dectool.solve(AdaptThenCombine(), problems.Quadratic.random(4, 2), steps=1)
