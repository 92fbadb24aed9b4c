"""Which runs a study makes: longer ones, more seeds, and none after a baseline that fails."""

import functools

import pytest

import dectool
from dectool import sim
from dectool.errors import ArgumentError

torch = pytest.importorskip("torch")
from dectool import optim  # noqa: E402

pytestmark = pytest.mark.slow

LINK = {"n": 2, "network": sim.AlphaBeta(bandwidth=4000), "compute": sim.Constant(0.25)}


def study(loss, *, most=100, **options):
    """Return a study of DDP and local SGD, and the strategy, seed and steps of each training.

    A step computes for 0.25 s, and an average takes 1 s. So DDP's 4 steps last 5 s, and a step of
    local SGD 0.5 s. ``loss(is_local, seed, step)`` is the metric.
    """
    started = []

    def train(comm, strategy, seed, steps):
        is_local = bool(strategy.round_length)
        started.extend([("local" if is_local else "ddp", seed, steps)] * (comm.rank == 0))
        x = torch.nn.Parameter(torch.ones(1000))
        optimizer = optim.DistributedOptimizer(torch.optim.SGD([x], lr=0.1), comm, strategy)
        for step in range(1, min(steps, most) + 1):
            x.sum().backward()
            optimizer.step()
            yield {"val_loss": loss(is_local, seed, step) + seed / 1000}

    strategies = {"ddp": optim.AllReduce(), "local": optim.LocalSGD(4)}
    options = {"steps": 4, "seeds": None, "margin": 0.01, **LINK, **options}
    return dectool.compare(strategies, train, processes=1, **options), started


def slower(factor, is_local, seed, step):
    return (factor if is_local else 1) / step


OWN = [(name, seed, 4) for seed in range(3) for name in ("ddp", "local")]


def test_a_strategy_that_ends_worse_is_lengthened_until_it_ends_as_well(tmp_path):
    comparison, started = study(functools.partial(slower, 2))
    assert started == [*OWN, *(("local", seed, 8) for seed in range(3))]
    ranking = comparison.ranking()
    assert (ranking["local"].length, ranking["local"].speedup) == (8, pytest.approx(1.25, 1e-3))
    assert ranking.verdict.startswith("Switch to local: with steps=8 instead of 4 it is as good")
    assert "This assumes 2 ranks at 0.032 Mbit/s and 250 ms of computation" in ranking.verdict
    # Four averages of 4,004 bytes less two of 4,000 take as long as four steps at 8,016 byte/s.
    assert "On links above 0.0641 Mbit/s, ddp would win." in ranking.verdict
    assert str(dectool.Comparison.load(comparison.save(tmp_path / "c.json"))) == str(comparison)


def test_the_search_has_one_seed_and_ends_where_the_lead_is_lost():
    comparison, started = study(functools.partial(slower, 3))
    assert started == [*OWN, ("local", 0, 8)]
    assert comparison.ranking().decision == "do not switch"
    assert "a longer run loses its lead" in comparison.ranking().verdict


def test_a_length_that_adds_no_steps_is_noticed():
    comparison, started = study(functools.partial(slower, 2), most=4)
    assert started == [*OWN, ("local", 0, 8)]
    assert comparison.ranking().decision == "cannot tell"
    assert "gave local no more steps" in " ".join(comparison.about["assumptions"])


@pytest.mark.parametrize("options", [{"seeds": 3, "equal": "steps"}, {"equal": "steps"}])
def test_a_study_with_given_seeds_or_equal_makes_only_those_runs(options):
    assert study(functools.partial(slower, 2), **options)[1] == OWN


@pytest.mark.parametrize(("noise", "seeds"), [(0.0, 3), (0.008, 5)])
def test_seeds_are_added_only_while_the_answer_is_open(noise, seeds):
    comparison, started = study(lambda local, seed, step: 1 / step + local * noise * (-1) ** seed)
    assert started == [(name, seed, 4) for seed in range(seeds) for name in ("ddp", "local")]
    assert comparison.ranking().decision == "switch"


def test_a_baseline_that_fails_ends_the_study_unless_another_of_its_settings_trains():
    seen = []

    def train(comm, strategy, lr):
        seen.append(lr)
        x = torch.nn.Parameter(torch.ones(1))
        optimizer = optim.DistributedOptimizer(torch.optim.SGD([x], lr=lr), comm, strategy)
        x.sum().backward()
        optimizer.step()
        yield x.item()

    compare = functools.partial(dectool.compare, ["ddp", "awc"], train, processes=1, **LINK)
    with pytest.raises(ValueError, match="learning rate"):
        compare(sweep={"lr": [-1.0]}, seeds=3)
    assert seen == [-1.0, -1.0]  # the ranks of one run
    assert [run.status for run in compare(sweep={"lr": [-1.0, 1.0]})] == ["failed", "completed"] * 2
    with pytest.raises(ArgumentError, match=r"margin=-1 \(--margin\)"):
        compare(margin=-1)


def test_an_interrupt_carries_the_finished_runs():
    def loss(is_local, seed, step):
        if is_local and seed == 1:
            raise KeyboardInterrupt
        return 1 / step

    with pytest.raises(KeyboardInterrupt) as caught:
        study(loss)
    comparison = caught.value.comparison
    assert [(run.algorithm, run.seed) for run in comparison] == [
        ("ddp", 0),
        ("ddp", 1),
        ("local", 0),
    ]
    assert "only one seed" in comparison.ranking().verdict
