"""What training loops do around a step: load, edit, unfreeze, accumulate, scale, skip and join."""

import contextlib
import gc
import io
import pickle
import weakref

import pytest
import torch
from torch.nn.utils import clip_grad_norm_

import dectool
from dectool import algorithms, optim, sim
from dectool.algorithms import State
from dectool.errors import ArgumentError, UnsupportedOperation
from tests.optim.networks import flat, network, wrapped

BUCKETS = optim.AllReduce(bucket_bytes=100)
SIGN = optim.AllReduce(compressor="sign")
STATEFUL = [
    optim.DiLoCo(2),
    optim.StreamingDiLoCo(4, fragments=2, compressor="minmax8"),
    optim.EagerDiLoCo(2),
    optim.AWC("minmax8"),
    optim.GradientTracking(),
    optim.PerNode(optim.SlowMo(2)),
    SIGN,
]


def each(*strategies):
    return pytest.mark.parametrize("strategy", strategies, ids=lambda one: one.name)


def run(program, *args, n=2):
    return dectool.run(program, n=n, args=args, compute=sim.Constant(0.1)).values


def loss(model, rank, k):
    x = torch.randn(4, 5, generator=torch.Generator().manual_seed(100 * k + rank))
    x = x.to(next(model.parameters()).dtype)
    return (model(x) - x[:, :3]).square().mean()


def steps(comm, model, optimizer, ks, after=lambda: None):
    for k in ks:
        loss(model, comm.rank, k).backward()
        optimizer.step()
        optimizer.zero_grad()
        after()
    return flat(model)


def assert_equal(a, b):
    torch.testing.assert_close(list(a), list(b), rtol=0, atol=0)


def clamp(model):
    for p in model.parameters():
        p.data.clamp_(-0.2, 0.2)


# -- loads and edits -------------------------------------------------------------------------------


@pytest.mark.slow
@each(*STATEFUL)
def test_training_after_a_load_equals_a_new_run(strategy):
    def train(comm, how):
        model, optimizer = wrapped(comm, strategy, network(0 if how else 1))
        if how:
            steps(comm, model, optimizer, range(4))
        if how == "load":
            model.load_state_dict(network(1).state_dict())
        elif how == "assign":
            torch.nn.utils.vector_to_parameters(flat(network(1)), model.parameters())
        return steps(comm, model, optimizer, range(4))

    expected = run(train, None)
    assert_equal(run(train, "load"), expected)
    assert_equal(run(train, "assign"), expected)


def test_all_ranks_restart_from_the_weights_of_one():
    def train(comm):
        model, optimizer = wrapped(comm, optim.DiLoCo(2))
        steps(comm, model, optimizer, range(3))
        model.load_state_dict(comm.broadcast(dict(model.state_dict())))
        optimizer.param_groups[0]["lr"] = 0.0
        assert torch.equal(flat(model), steps(comm, model, optimizer, range(3)))

    run(train)


def test_weights_swapped_on_one_rank_must_be_restored():
    def train(comm, swaps):
        model, optimizer = wrapped(comm, optim.DiLoCo(2))
        steps(comm, model, optimizer, range(3))
        for other in [network(1), pickle.loads(pickle.dumps(model))][: swaps * comm.rank]:
            model.load_state_dict(other.state_dict())
        return steps(comm, model, optimizer, range(3))

    assert_equal(run(train, 2), run(train, 0))
    with pytest.raises(dectool.DeadlockError, match=r"rank 1 loaded weights .* on all ranks"):
        run(train, 1)


@each(optim.DiLoCo(2), optim.ExactDiffusion())
def test_clamping_is_part_of_the_local_step(strategy):
    def train(comm, inside):
        model = network()
        sgd = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = optim.DistributedOptimizer(sgd, comm, strategy, model)
        steps(comm, model, optimizer, range(3))
        (sgd if inside else optimizer).register_step_pre_hook(lambda *_: clamp(model))
        return steps(comm, model, optimizer, range(6))

    assert_equal(run(train, False), run(train, True))


@each(optim.DiLoCo(2), optim.EagerDiLoCo(2), BUCKETS)
def test_added_parameters_are_broadcast_and_leave_the_others_undisturbed(strategy):
    def train(comm, add):
        model, optimizer = wrapped(comm, strategy, sync="backward")
        steps(comm, model, optimizer, range(3))
        extra = torch.nn.Parameter(torch.full((3,), 1.0 + comm.rank))
        if add:
            optimizer.add_param_group({"params": [extra]})
            assert extra.tolist() == [1.0] * 3
        for k in range(3):
            (loss(model, comm.rank, k) + extra.sum()).backward()
            optimizer.step()
            optimizer.zero_grad()
        assert (extra < 0.9).all() == add
        return flat(model)

    assert_equal(run(train, True), run(train, False))


def two_optimizers(comm, strategy):
    pairs = [wrapped(comm, strategy, network(seed)) for seed in range(2)]
    for k in range(4):
        for model, optimizer in pairs:
            optimizer.param_groups[0]["lr"] = 0.0
            model[0].requires_grad_(k != 1)
            steps(comm, model, optimizer, [k])
    comm.barrier()
    return [flat(model) for model, _ in pairs]


@each(optim.WindowAverage(), optim.ADPSGD(), optim.AsynchronousLocalSGD(1))
def test_windows_of_two_optimizers_stay_separate_when_resized(strategy):
    for found in run(two_optimizers, strategy):
        torch.testing.assert_close(found, [flat(network(seed)) for seed in range(2)])


def test_the_optimizer_of_an_earlier_phase_stays_silent():
    def train(comm):
        model, first = wrapped(comm, BUCKETS, sync="backward")
        steps(comm, model, first, range(1))
        _, second = wrapped(comm, optim.LocalSGD(9), model)
        before = comm.bytes_sent
        steps(comm, model, second, range(2))
        return comm.bytes_sent - before

    assert run(train) == [0, 0]


@pytest.mark.slow
@each(BUCKETS, optim.DiLoCo(1), optim.GradientTracking())
def test_parameters_are_aligned_separate_and_freed(strategy):
    def train(comm):
        model = torch.nn.Sequential(torch.nn.BatchNorm1d(5), network())
        _, optimizer = wrapped(comm, strategy, model, sync="backward", buffers="mean")
        loss(model, comm.rank, 0).backward()
        optimizer.step()
        for p in model.parameters():
            assert p.data_ptr() % 16 == p.grad.data_ptr() % 16 == 0
            assert p.untyped_storage().nbytes() == p.nbytes
        model[0].running_mean.resize_(50)
        return weakref.ref(p)

    references = run(train)
    for _ in range(3):
        if any(reference() is not None for reference in references):
            gc.collect()
    assert [reference() for reference in references] == [None, None]


def test_only_frozen_weights_that_differ_are_broadcast():
    def train(comm):
        torch.manual_seed(0)
        base = torch.nn.Linear(100, 100).requires_grad_(False)
        base.bias.fill_(comm.rank)
        wrapped(comm, model=torch.nn.Sequential(base, network()))
        return base.bias.sum().item(), comm.bytes_sent < base.weight.nbytes / 10

    assert run(train) == [(0.0, True)] * 2


# -- state_dict ------------------------------------------------------------------------------------


class Undeclared(optim.Periodic):
    """Declares no kinds, writes to ``r.vector`` in place, and has state on one rank only."""

    def init(self, r):
        return State() if r.comm.rank else State(old=r.vector.copy())

    def outer(self, r, s):
        mean = r.comm.allreduce(r.vector)
        r.vector[:] = r.comm.broadcast((mean + s.old) / 2 if s else mean)
        return self.init(r)


def resumed(comm, strategy, dtype, files=None):
    model, optimizer = wrapped(comm, strategy, network().to(dtype))
    file = io.BytesIO()
    if files is None:
        model[0].bias.requires_grad_(False)
        steps(comm, model, optimizer, range(3), lambda: clamp(model))
        torch.save([model.state_dict(), optimizer.state_dict()], file)
        model[0].bias.requires_grad_(strategy.name != "GradientTracking")
    else:
        saved = torch.load(io.BytesIO(files[comm.rank]), weights_only=True)
        model[0].bias.requires_grad_(strategy.name != "GradientTracking")
        for index in (comm.rank, 1 - comm.rank):  # in either order
            (model, optimizer)[index].load_state_dict(saved[index])
    return steps(comm, model, optimizer, range(3, 8)), file.getvalue()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "dtype"),
    [(Undeclared(2), torch.float32), *((one, torch.bfloat16) for one in STATEFUL)],
)
def test_state_dict_resumes_bitwise_around_an_unfreezing(strategy, dtype):
    expected, files = zip(*run(resumed, strategy, dtype), strict=True)
    assert_equal([x for x, _ in run(resumed, strategy, dtype, files)], expected)


def test_state_of_another_rank_or_strategy():
    def save(comm):
        model, optimizer = wrapped(comm, optim.AWC("sign"))
        steps(comm, model, optimizer, range(3))
        return optimizer.state_dict() if comm.rank == 0 else None

    def load(comm, strategy):
        model, optimizer = wrapped(comm, strategy)
        optimizer.load_state_dict(saved)
        optimizer.param_groups[0]["lr"] = 0.0
        assert torch.equal(flat(model), steps(comm, model, optimizer, range(2)))
        return optimizer.state_dict()["distributed"]["step"]

    saved = run(save)[0]
    assert run(load, optim.AWC("sign")) == [5, 5]
    with pytest.raises(ArgumentError, match=r"saved with AWC.*the optimizer has LocalSGD"):
        run(load, optim.LocalSGD(2))
    del saved["distributed"]
    assert run(load, optim.LocalSGD(2)) == [2, 2]


# -- gradients -------------------------------------------------------------------------------------


def ddp_loop(comm, strategy, sync="backward", batches=(4, 4)):
    """Two epochs with accumulation, an overflow, clipping and a schedule; or one process."""
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    if comm:
        optimizer = optim.DistributedOptimizer(optimizer, comm, strategy, model, sync=sync)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k: 1 / (1 + k))
    scaler = torch.amp.GradScaler("cpu", growth_interval=3)
    ranks = [comm.rank] if comm else range(len(batches))
    for _ in range(2):
        with optimizer.join() if comm and len(set(batches)) > 1 else contextlib.nullcontext():
            for k in range(max(batches[rank] for rank in ranks)):
                for part in (0, 10):
                    total = sum(
                        loss(model, rank, k + part) * (1e38 if (rank, k) == (1, 2) else 1)
                        for rank in ranks
                        if k < batches[rank]
                    )
                    quiet = comm and not part and (k % 2 == 0 or sync == "step")
                    with optimizer.no_sync() if quiet else contextlib.nullcontext():
                        scaler.scale(total / len(ranks)).backward()
                if k:
                    scaler.unscale_(optimizer)
                    if sync == "step":
                        optimizer.synchronize()
                    clip_grad_norm_(model.parameters(), 0.3)
                scaler.step(optimizer)
                scaler.update()
                model.zero_grad()
                scheduler.step()
    return flat(model), scaler.get_scale()


@pytest.mark.slow
@pytest.mark.sample(2)
@each(optim.AllReduce(), BUCKETS)
@pytest.mark.parametrize("sync", ["step", "backward"])
@pytest.mark.parametrize("batches", [(4, 4), (1, 4)])
def test_a_ddp_loop_equals_one_process(strategy, sync, batches):
    first, second = run(ddp_loop, strategy, sync, batches)
    assert_equal(first, second)
    torch.testing.assert_close(first, ddp_loop(None, None, batches=batches))


@pytest.mark.slow
@pytest.mark.sample
@each(SIGN, optim.AllReduce(compressor="blocktopk:4"), optim.PowerSGD(1))
@pytest.mark.parametrize("sync", ["step", "backward"])
def test_error_feedback_ignores_skipped_steps_and_the_loss_scale(strategy, sync):
    def train(comm, scaled):
        model, optimizer = wrapped(comm, strategy, sync=sync)
        scaler = torch.amp.GradScaler("cpu", growth_interval=2, enabled=scaled)
        for k in range(7) if scaled else (0, 1, 2, 5, 6):
            factor = 1e38 if (comm.rank, k) == (1, 3) else 1
            scaler.scale(loss(model, comm.rank, k) * factor).backward()
            if k == 4:
                optimizer.synchronize()
            else:
                scaler.step(optimizer)
                scaler.update()
            model.zero_grad()
        return flat(model)

    torch.testing.assert_close(list(run(train, True)), list(run(train, False)))


def test_a_rank_that_overflows_still_gossips():
    def train(comm):
        p = torch.nn.Parameter(torch.zeros(1))
        optimizer = optim.DistributedOptimizer(torch.optim.SGD([p], lr=1.0), comm, optim.ATC())
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        scaler.scale(p.sum() * (1e38 if comm.rank else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        return p.item(), scaler.get_scale()

    assert run(train) == [(-0.5, 8.0), (-0.5, 4.0)]


EDITS = {
    "clip": lambda p: clip_grad_norm_(p, 1.0),
    "data": lambda p: p.grad.data.clamp_(-1.0, 1.0),
    "numpy": lambda p: p.grad.numpy().clip(-1.0, 1.0, out=p.grad.numpy()),
    "assignment": lambda p: setattr(p, "grad", p.grad.clamp(-1.0, 1.0)),
}


def edit_late(comm, edit, passes=1, **options):
    """Return the 12th update, in which the gradients 0 and 6 of two ranks are clipped to 1."""
    p, other = (torch.nn.Parameter(torch.zeros(1)) for _ in range(2))
    local = torch.optim.SGD([p, other], lr=1.0)
    optimizer = optim.DistributedOptimizer(local, comm, optim.AllReduce(), **options)
    for k in range(12):
        optimizer.zero_grad()
        (6.0 * comm.rank * (k == 11) * p).sum().backward()
        if k == 11:
            edit(p)
        for _ in range(passes - 1):
            (0.0 * p + 0.0 * other).sum().backward()
        optimizer.step()
    return -p.item()


@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
def test_an_edit_acts_on_the_gradient_that_the_user_has_chosen(edit):
    assert run(lambda comm: edit_late(comm, edit, sync="backward")) == pytest.approx([1.0, 1.0])
    assert run(lambda comm: edit_late(comm, edit, sync="step")) == pytest.approx([0.5, 0.5])
    for passes in (1, 2):
        with pytest.raises(UnsupportedOperation, match=r'synchronize.*"backward".*sync="step"'):
            run(lambda comm, passes=passes: edit_late(comm, edit, passes))


def test_an_unknown_sync_is_refused():
    with pytest.raises(ArgumentError, match="sync='forward' must be 'step' or 'backward'"):
        run(lambda comm: wrapped(comm, sync="forward"))


def test_two_optimizers_join_together():
    def train(comm):
        a, b = (wrapped(comm, one, sync="backward") for one in (BUCKETS, SIGN))
        with a[1].join(), b[1].join():
            for k in range(1 + 2 * comm.rank):
                steps(comm, *a, [k])
                steps(comm, *b, [k])
        return flat(a[0]), flat(b[0])

    assert_equal(*run(train))


# -- numerics --------------------------------------------------------------------------------------


@each(
    optim.DiLoCo(1, lr=1.0, momentum=0.0),
    optim.StreamingDiLoCo(1, lr=1.0, momentum=0.0, fragments=1, delay=0, mix=0.0),
    optim.DecoupledDiLoCo(1, lr=1.0, momentum=0.0),
    optim.SlowMo(1, momentum=0.0),
    algorithms.AllReduceGD(lr=1.0),
)
def test_mean_updates_below_the_resolution_of_bfloat16_add_up(strategy):
    def train(comm):
        p = torch.nn.Parameter(torch.full((1,), 1.5, dtype=torch.bfloat16))
        optimizer = optim.DistributedOptimizer(torch.optim.SGD([p], lr=2**-7), comm, strategy)
        for _ in range(8):
            (p * (comm.rank == 0)).backward()
            optimizer.step()
            optimizer.zero_grad()
        return p.item()

    assert run(train, n=4) == [1.5 - 8 * 2**-7 / 4] * 4


def test_a_slowmo_round_that_ends_at_learning_rate_zero_keeps_its_progress():
    def train(comm, strategy):
        model, optimizer = wrapped(comm, strategy)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k: float(k == 0))
        return steps(comm, model, optimizer, range(4), scheduler.step)

    torch.testing.assert_close(run(train, optim.SlowMo(2))[0], run(train, optim.LocalSGD(2))[0])


@each(optim.CHOCO("sign"), optim.SPARTA(0.3), SIGN, STATEFUL[1])
def test_padding_does_not_change_results(strategy, monkeypatch):
    def train(comm):
        return steps(comm, *wrapped(comm, strategy, network().double()), range(5))

    padded = run(train)[0]
    monkeypatch.setattr("dectool.optim._params._flat.ALIGN", 1)
    torch.testing.assert_close(run(train)[0], padded, rtol=0, atol=1e-12)
