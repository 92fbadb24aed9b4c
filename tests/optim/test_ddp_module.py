"""The DDP wrapper where PyTorch's class is no oracle: state, rounds, refusals and lifetimes."""

import copy
import gc
import pickle
import weakref

import pytest
import torch
from torch import nn
from torch.distributed.algorithms import Join
from torch.nn.utils import prune
from torch.nn.utils.rnn import pack_sequence

import dectool
from dectool import optim, topology
from dectool.errors import UnsupportedOperation
from tests.optim.differential.optimizers import SAM
from tests.selection import abbreviate

DDP = optim.DistributedDataParallel


def create_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2))


def compute_loss(comm, model, k):
    x = torch.randn(5, 4, generator=torch.Generator().manual_seed(10 * k + comm.rank))
    return (model(x + comm.rank) - x[:, :2]).square().mean()


def train(comm, model, optimizers, steps):
    for k in steps:
        model.zero_grad()
        compute_loss(comm, model, k).backward()
        for optimizer in optimizers:
            optimizer.step()


def weights(model):
    return torch.cat([x.flatten().float() for x in model.state_dict().values()])


def sgd(parameters, lr=0.1):
    return torch.optim.SGD(parameters, lr=lr)


def run(program, *args, n=2):
    return torch.stack(dectool.run(program, topology=topology.complete(n), args=args).values)


def by_hand(comm, strategy, steps=range(7)):
    model = create_model()
    optimizer = optim.DistributedOptimizer(
        sgd(model.parameters()), comm, strategy, model, sync="backward"
    )
    train(comm, model, [optimizer], steps)
    return weights(model)


STATEFUL = [
    optim.DiLoCo(3),
    optim.AllReduce(compressor="minmax8"),
    optim.PowerSGD(1),
    optim.AWC("minmax8"),
    optim.DeMo(),
    optim.PerNode(optim.DiLoCo(3)),
    dectool.algorithms.EXTRA(lr=1.0),
]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STATEFUL, ids=abbreviate)
def test_the_state_survives_a_new_optimizer_and_the_old_one_is_freed(strategy):
    def program(comm):
        model = DDP(create_model(), strategy, comm)
        first = sgd(model.parameters())
        train(comm, model, [first], range(4))
        first = weakref.ref(first)
        if first() is not None:  # outside of the assertion, which would hold a reference
            gc.collect()
        assert first() is None
        train(comm, model, [sgd(model.parameters())], range(4, 7))
        return weights(model)

    assert torch.equal(run(program), run(by_hand, strategy))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STATEFUL, ids=abbreviate)
@pytest.mark.parametrize("order", ["before wrapping", "after wrapping", "wrapped by hand"])
def test_loaded_state_resumes_exactly(strategy, order):
    def program(comm):
        model = DDP(create_model(), strategy, comm)
        optimizer = sgd(model.parameters())
        train(comm, model, [optimizer], range(4))
        saved = copy.deepcopy((model.module.state_dict(), optimizer.state_dict()))
        module = create_model()
        optimizer = sgd(module.parameters())
        if order == "after wrapping":
            model = DDP(module, strategy, comm)
        module.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
        if order == "before wrapping":
            model = DDP(module, strategy, comm, init_sync=False)
        elif order == "wrapped by hand":
            model, options = module, {"broadcast": False, "sync": "backward"}
            optimizer = optim.DistributedOptimizer(optimizer, comm, strategy, model, **options)
        train(comm, model, [optimizer], range(4, 7))
        return weights(model)

    assert torch.equal(run(program), run(by_hand, strategy))


@pytest.mark.parametrize("strategy", STATEFUL[:2], ids=abbreviate)
def test_one_state_dict_holds_the_state_of_two_wrappers(strategy):
    def program(comm, interrupted):
        saved = None
        for steps in [range(4), range(4, 7)] if interrupted else [range(7)]:
            first, tanh, last = create_model()
            model = nn.Sequential(DDP(first, strategy, comm), tanh, DDP(last, strategy, comm))
            optimizer = sgd([{"params": last.parameters()}, {"params": [first.bias, first.weight]}])
            for one, state in zip((model, optimizer), saved or (), strict=False):
                one.load_state_dict(state)
            train(comm, model, [optimizer], steps)
            saved = model.state_dict(), optimizer.state_dict()
        return weights(model)

    assert torch.equal(run(program, True), run(program, False))


@pytest.mark.parametrize(
    "strategy", [optim.DiLoCo(3), optim.AWC(), optim.AllReduce()], ids=abbreviate
)
def test_two_optimizers_equal_one(strategy):
    def program(comm):
        model = DDP(create_model(), strategy, comm)
        train(comm, model, [sgd(model.module[k].parameters()) for k in (0, 2)], range(7))
        assert len(model.optimizers) == 2
        return weights(model)

    torch.testing.assert_close(run(program), run(by_hand, strategy))


def test_error_feedback_needs_no_optimizer():
    strategy = optim.AllReduce(compressor="sign")

    def program(comm):
        model = DDP(create_model(), strategy, comm)
        masters = [p.detach().clone().requires_grad_() for p in model.parameters()]
        optimizer = sgd(masters)
        for k in range(7):
            compute_loss(comm, model, k).backward()
            for master, p in zip(masters, model.parameters(), strict=True):
                master.grad, p.grad = p.grad, None
            optimizer.step()
            for master, p in zip(masters, model.parameters(), strict=True):
                p.data.copy_(master)
        return weights(model)

    assert torch.equal(run(program), run(by_hand, strategy))


def test_ranks_count_the_same_steps_if_only_one_has_exact_master_weights():
    def program(comm):
        model = DDP(create_model(), optim.PowerSGD(1), comm)
        masters = [(p.detach() + comm.rank).requires_grad_() for p in model.parameters()]
        optimizer = sgd(masters)
        for k in range(4):
            compute_loss(comm, model, k).backward()
            for master, p in zip(masters, model.parameters(), strict=True):
                master.grad, p.grad = p.grad, None
            optimizer.step()
            for master, p in zip(masters, model.parameters(), strict=True):
                p.data.copy_(master)
        return torch.tensor(model._wrapped.engines[0].stepper.r.k)

    assert run(program).tolist() == [3, 3]  # the next forward pass would notice the fourth


def test_master_weights_for_a_part_of_the_model_are_refused_after_the_first_step():
    def program(comm):
        model = DDP(create_model(), optim.AWC(), comm)
        weight = model.module[0].weight
        master = weight.detach().clone().requires_grad_()
        optimizer = sgd([master, *model.module[2].parameters()])
        compute_loss(comm, model, 0).backward()
        master.grad = weight.grad
        optimizer.step()
        weight.data.copy_(master)
        with pytest.raises(UnsupportedOperation, match=r"AWC .* copies that SGD trains"):
            compute_loss(comm, model, 1)

    dectool.run(program, 2)


def test_a_strategy_that_replaces_the_update_refuses_another_optimizer_by_name():
    def program(comm):
        model = DDP(create_model(), optim.OneBitAdam(), comm)
        train(comm, model, [torch.optim.RMSprop(model.parameters())], [0])

    with pytest.raises(TypeError, match=r"OneBitAdam .* RMSprop would be ignored"):
        dectool.run(program, 2)


@pytest.mark.parametrize("strategy", [optim.AWC(), optim.AllReduce()], ids=abbreviate)
def test_gradients_that_bypass_the_wrapper_stay_local_with_a_warning(strategy):
    def program(comm):
        model = DDP(create_model(), strategy, comm)
        sent = comm.bytes_sent
        train(comm, model.module, [sgd(model.parameters())], range(comm.rank * 3))
        return comm.bytes_sent - sent

    with pytest.warns(RuntimeWarning, match="gradients that were not communicated") as caught:
        assert dectool.run(program, 2).values == [0, 0]
    assert len(caught) == 1


def test_one_rank_may_train_on_alone_with_the_module():
    def program(comm):
        model = DDP(create_model(), optim.DiLoCo(2), comm)
        train(comm, model, [optimizer := sgd(model.parameters())], range(2))
        sent = comm.bytes_sent
        for one in (optimizer, sgd(model.parameters())):
            train(comm, model.module, [one], range(comm.rank * 3))
        return comm.bytes_sent - sent

    assert dectool.run(program, 2).values == [0, 0]


def test_training_goes_on_after_an_optimizer_has_raised():
    class Failing(torch.optim.SGD):
        fails = True

        def step(self):
            if self.fails:
                self.fails = False
                raise MemoryError
            super().step()

    def program(comm):
        model = DDP(create_model(), optim.ATC(), comm)
        optimizer = Failing(model.parameters(), lr=0.1)
        with pytest.raises(MemoryError):
            train(comm, model, [optimizer], [0])
        train(comm, model, [optimizer], range(7))
        return weights(model)

    assert torch.equal(run(program), run(by_hand, optim.ATC()))


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("strategy", [optim.ATC(), optim.OneBitAdam(2)], ids=abbreviate)
def test_an_overflow_on_one_rank_is_handled_as_by_the_wrapped_optimizer(strategy, fused):
    def program(comm, wraps_model):
        model, scaler = create_model(), torch.amp.GradScaler("cpu", 8.0)
        optimizer = torch.optim.AdamW(model.parameters(), fused=fused)
        if wraps_model:
            model = DDP(model, strategy, comm)
        else:
            optimizer = optim.DistributedOptimizer(optimizer, comm, strategy, model)
        for k in range(5):
            factor = float("inf") if (k, comm.rank) in ((0, 0), (3, 1)) else 1.0
            optimizer.zero_grad()
            scaler.scale(factor * compute_loss(comm, model, k)).backward()
            scaler.step(optimizer)
            scaler.update()
        return weights(model)

    assert torch.equal(run(program, True), run(program, False))


@pytest.mark.parametrize("wraps_model", [False, True])
def test_replicas_skip_a_step_together_if_one_norm_is_not_finite(wraps_model):
    def program(comm, bad):
        model, strategy = create_model(), optim.OneBitAdam(2)
        optimizer = torch.optim.AdamW(model.parameters())
        if wraps_model:
            model = DDP(model, strategy, comm)
        else:
            optimizer = optim.DistributedOptimizer(optimizer, comm, strategy, model)
        for k in range(5) if bad else (0, 1, 3, 4):
            optimizer.zero_grad()
            (compute_loss(comm, model, k) / ((k, comm.rank) != (2, 1))).backward()
            if wraps_model:
                norm = nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            else:
                norm = optimizer.clip_grad_norm_(1.0)
            if norm.isfinite():
                optimizer.step()
        return weights(model)

    assert torch.equal(run(program, True), run(program, False))


@pytest.mark.parametrize("strategy", [optim.AllReduce(), optim.DiLoCo(1)], ids=abbreviate)
@pytest.mark.parametrize("join", [DDP.join, lambda model: Join([model])], ids=["method", "class"])
def test_join_serves_a_rank_without_any_batch(strategy, join):
    def program(comm):
        model = DDP(create_model(), strategy, comm)
        optimizer = sgd(model.parameters())
        with join(model):
            train(comm, model, [optimizer], range(3 * comm.rank))
        return weights(model)

    first, second = run(program)
    assert torch.equal(first, second)
    assert not torch.equal(first, weights(create_model()))


@pytest.mark.parametrize(
    "strategy", [optim.DiLoCo(3), optim.PerNode(optim.LocalSGD(3))], ids=abbreviate
)
def test_buffers_are_broadcast_at_the_end_of_each_round_only(strategy):
    def program(comm):
        model = DDP(nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2)), strategy, comm)
        optimizer, means = sgd(model.parameters()), []
        for k in range(6):
            train(comm, model, [optimizer], [k])
            means.append(model.module[0].running_mean.clone())
        return torch.stack(means)

    first, second = run(program)
    assert (first == second).all(1).tolist() == [False, False, True] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    [optim.DiLoCo(2), optim.StreamingDiLoCo(4, fragments=2), optim.SparseLoCo(2, 16, 16, bits=32)],
    ids=abbreviate,
)
def test_a_periodic_strategy_starts_from_the_mean_of_unequal_replicas(strategy):
    def program(comm):
        x = nn.Parameter(torch.full((8,), float(comm.rank)))
        optimizer = optim.DistributedOptimizer(sgd([x], 0.0), comm, strategy, broadcast=False)
        for _ in range(100):
            x.sum().backward()
            optimizer.step()
        return x.detach()

    torch.testing.assert_close(run(program, n=3), torch.ones(3, 8))


def test_a_model_may_be_cast_between_phases_and_after_training():
    def program(comm):
        model = DDP(create_model(), optim.DiLoCo(2), comm)
        train(comm, model, [sgd(model.parameters())], range(2))
        model.double()
        optimizer = sgd(model.parameters())
        for k in range(3):
            compute_loss(comm, lambda x: model(x.double()), k).backward()
            optimizer.step()
        distance = model.optimizers[0].consensus_distance()
        model.half()
        return distance, model.optimizers[0].consensus_distance()

    before, after = dectool.run(program, 2).values[0]
    assert after == before > 0


@pytest.mark.parametrize("access", ["hook", "cast", "new wrapper", "dropped wrapper"])
def test_overlap_completes_its_average_before_the_parameters_are_used(access):
    def program(comm, overlap):
        module = create_model()
        if access == "hook":
            prune.l1_unstructured(module[0], "weight", 0.5)
        for k in range(3):
            if not k or "wrapper" in access:
                model = None
                gc.collect(0)
                model = DDP(module, optim.ATC(overlap=overlap), comm)
            train(comm, model, [sgd(module.parameters())], [k])
            if access == "cast":
                module.half().float()
        if access == "dropped wrapper":
            del model
            gc.collect(1)
        return weights(module)

    assert torch.equal(run(program, True), run(program, False))


def test_inputs_move_to_the_device_by_pytorchs_rules(monkeypatch):
    class Devices(nn.Linear):
        def forward(self, packed, *, mask):
            return packed.data.device.type, packed.batch_sizes.device.type, mask.device.type

    def program(comm):
        model = DDP(Devices(1, 1), optim.AllReduce(), comm, device_ids=[torch.device("meta")])
        with torch.no_grad(), monkeypatch.context() as patch:
            patch.setattr(torch.cuda, "is_available", lambda: True)
            return model(pack_sequence([torch.ones(2, 1)]), mask=torch.ones(1))

    assert dectool.run(program, 1).values == [("meta", "cpu", "meta")]


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda model: pickle.loads(pickle.dumps(model))])
@pytest.mark.parametrize("strategy", [optim.AllReduce(), optim.DiLoCo(3)], ids=abbreviate)
def test_a_copy_communicates_once_it_is_trained(strategy, clone):
    def program(comm):
        model = clone(DDP(create_model(), strategy, comm))
        if comm.rank == 0:
            compute_loss(comm, clone(model).eval(), 0)
        train(comm, model, [sgd(model.parameters())], range(7))
        return weights(model)

    assert torch.equal(run(program), run(by_hand, strategy))


def test_the_state_dict_of_a_wrapping_optimizer_resumes_the_strategy():
    def program(comm, interrupted):
        saved = ()
        for steps in [range(4), range(4, 7)] if interrupted else [range(7)]:
            model = DDP(create_model(), optim.DiLoCo(3), comm)
            sam = SAM(model.parameters())
            for one, state in zip((model, sam), saved, strict=False):
                one.load_state_dict(state)
            for k in steps:
                train(comm, model, [], [k])
                sam.step(lambda model=model, k=k: train(comm, model, [], [k]))
            saved = model.state_dict(), sam.state_dict()
        return weights(model)

    assert torch.equal(run(program, True), run(program, False))


class Pulled(torch.optim.Optimizer):
    """SGD on the weights and on a copy, to which the weights move by the fraction `pull`."""

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            z = self.state[p].setdefault("z", p.clone()).sub_(0.01 * p.grad)
            p.sub_(0.01 * p.grad).lerp_(z, self.param_groups[0]["pull"])


@pytest.mark.parametrize("wraps_model", [False, True])
def test_an_optimizer_may_keep_a_copy_of_the_weights_but_not_follow_it(wraps_model):
    def program(comm, create, strategy):
        model = DDP(create_model(), strategy, comm) if wraps_model else create_model()
        optimizer = create(model.parameters())
        if not wraps_model:
            optimizer = optim.DistributedOptimizer(optimizer, comm, strategy, model)
        train(comm, model, [optimizer], range(3))
        return weights(model)

    def train_with(pull, strategy):
        return run(program, lambda parameters: Pulled(parameters, {"pull": pull}), strategy)

    for pull in (0.1, 1.0):
        with pytest.raises(UnsupportedOperation, match=r"Pulled keeps a copy .*'z'.* ATC"):
            train_with(pull, optim.ATC())
    for pull, strategy in ((0.0, optim.ATC()), (1.0, optim.AllReduce())):
        plain = run(program, lambda parameters: torch.optim.SGD(parameters, 0.01), strategy)
        torch.testing.assert_close(train_with(pull, strategy), plain)


@pytest.mark.parametrize(
    "option", [{"throw_on_early_termination": True}, {"divide_by_initial_world_size": False}]
)
def test_an_option_of_join_raises_on_all_ranks_only_if_inputs_are_uneven(option):
    def program(comm, extra):
        model = DDP(create_model(), optim.AllReduce(), comm)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        try:
            with model.join(**option):
                train(comm, model, [optimizer], range(2 + extra * comm.rank))
        except RuntimeError as error:
            return str(error)

    assert dectool.run(program, 3, args=(0,)).values == [None] * 3
    assert all(next(iter(option)) in text for text in dectool.run(program, 3, args=(1,)).values)


def test_a_deadlock_names_the_line_of_the_step():
    def program(comm):
        model = DDP(create_model(), optim.ATC(), comm)
        train(comm, model, [sgd(model.parameters())], range(1 + comm.rank))

    with pytest.raises(dectool.DeadlockError, match=r"in train: optimizer\.step\(\)"):
        dectool.run(program, 2)
