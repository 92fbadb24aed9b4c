"""The warning about a loss that rises under an outer step."""

import numpy as np
import pytest
import torch

from dectool import optim
from dectool.integrations.script.findings._rising_loss import LossTrend, _LossWatch
from tests.integrations.launch import DECTOOL, call, written

pytestmark = pytest.mark.slow

STEPS = np.arange(2000)
FALLING = 2 + 3 * np.exp(-STEPS / 20)


def has_risen(losses, period=4):
    trend = LossTrend(period)
    for window in np.reshape(losses, (-1, 8)):
        trend.extend(window)
        if trend.has_risen:
            return True
    return False


@pytest.mark.parametrize("noise", [0.0, 0.05, 0.3])
def test_noise_is_no_rise_and_hides_none(noise):
    for seed in range(5):
        factors = np.random.default_rng(seed).lognormal(0, noise, len(STEPS))
        assert not has_risen(FALLING * factors)
        assert not has_risen(2 * factors)
        assert has_risen((FALLING + 4 * (STEPS > 200)) * factors)


def test_only_a_lasting_and_large_rise_counts():
    assert not has_risen(FALLING + 100 * (STEPS % 100 < 5))  # spikes
    assert not has_risen(np.exp(-STEPS / 10) + 1e-6 * STEPS)  # a multiple of nearly nothing
    assert not has_risen(FALLING + 3 * (STEPS % 200 < 50), period=200)  # after each outer step
    assert has_risen(FALLING - 10 + 3 * (STEPS > 200))
    assert has_risen(np.where(STEPS > 200, np.nan, FALLING))


def test_dry_steps_are_no_level_to_rise_from_and_steps_keep_their_numbers():
    watch = _LossWatch(optim.DiLoCo(every=4))
    optimizer = torch.optim.SGD([torch.zeros(1)])

    def train(loss, steps):
        for _ in range(steps):
            watch.record_losses([torch.tensor(loss)])
            watch.end_step(optimizer)

    train(0.0, 16)
    watch.restart(100)
    train(1.0, 32)  # a warning would be an error
    with pytest.warns(RuntimeWarning, match="from 1 at step 108 to 2 at step 148"):
        train(2.0, 16)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("lr", "mode", "warns"),
    [
        (2, "scaled", True),
        (0.7, "scaled", False),
        (0.7, "adversarial", False),
    ],
)
def test_a_run_names_the_outer_learning_rate(tmp_path, lr, mode, warns):
    # A round all but solves the problem, so the outer step is stable for lr < 2(1 + μ)/(1 + 2μ).
    source = """
        import sys, torch, torch.distributed as dist
        dist.init_process_group("gloo")
        models = [torch.nn.Linear(1, 1, bias=False) for _ in range(1 + ("adversarial" in sys.argv))]
        models = [torch.nn.parallel.DistributedDataParallel(model) for model in models]
        optimizers = [torch.optim.SGD(model.parameters(), 0.2) for model in models]
        scaler = torch.amp.GradScaler("cpu", 1.0, growth_interval=4, enabled="scaled" in sys.argv)
        for step in range(64):
            for k, (model, optimizer) in enumerate(zip(models, optimizers)):
                optimizer.zero_grad()
                loss = (model(torch.ones(1)) - 3 - dist.get_rank() / 100).square().sum()
                scaler.scale(1 + loss + k * step).backward()
                scaler.step(optimizer)
                scaler.update()
        """
    strategy = f"diloco:every=4,lr={lr}"
    output = call(*DECTOOL, written(tmp_path, source), "-n", 2, "--strategy", strategy, "--", mode)
    assert output.count("the training loss of rank 0 has risen") == warns
    if warns:
        assert "outer learning rate of DiLoCo, lr=2 with momentum=0.9" in output
        assert "adding lr=1,momentum=0.45 to the options of --strategy" in output
