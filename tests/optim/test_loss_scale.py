"""Compressed training follows a loss scale that falls and rises."""

import copy
import dataclasses

import pytest
import torch

import dectool
from dectool import optim, sim, topology
from dectool.optim._engine._sync import GradientSync

SPARSE = "topk:0.5|cast:float16"
SCALES = [2.0**power for power in (8, 6, 2, -12, 4, 8, 10, 9, 5, 5)]
"""Loss scales by step, at which no gradient overflows."""
TAKERS = [
    kind
    for kind in (getattr(optim, name) for name in optim.__all__)
    if isinstance(kind, type) and issubclass(kind, optim.Strategy)
    if dataclasses.is_dataclass(kind) and "compressor" in kind.__dataclass_fields__
]
SHORT = {"every": 2, "quorum": 1, "warmup": 2, "fragments": 1, "delay": 1}
WRAPPERS = ["step", "backward", "module"]


def build(kind):
    options = {name: value for name, value in SHORT.items() if name in kind.__dataclass_fields__}
    return kind(compressor="fp16", **options)


def wrap(comm, strategy, wrapper):
    model = torch.nn.Linear(6, 4)
    for parameter in model.parameters():
        torch.nn.init.zeros_(parameter)
    is_adam = isinstance(getattr(strategy, "between", strategy), optim.QAdam)
    optimizer = (torch.optim.AdamW if is_adam else torch.optim.SGD)(model.parameters(), lr=0.02)
    if wrapper == "module":
        return optim.DistributedDataParallel(model, strategy, comm=comm), optimizer
    return model, optim.DistributedOptimizer(optimizer, comm, strategy, model, sync=wrapper)


def take_step(comm, model, optimizer, scaler, step, weight=1.0):
    generator = torch.Generator().manual_seed(100 * step + comm.rank)
    inputs = torch.randn(8, 6, generator=generator)
    loss = weight * (model(inputs) - inputs[:, :4] - 5).square().mean()  # gradients of about 2.5
    optimizer.zero_grad()
    scaler.scale(loss).backward()
    scaler.step(optimizer)


def flat(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


def train(comm, strategy, wrapper, scales):
    model, optimizer = wrap(comm, strategy, wrapper)
    scaler = torch.amp.GradScaler("cpu", scales[0] or 1.0, enabled=bool(scales[0]))
    for step, next_scale in enumerate([*scales[1:], scales[-1]]):
        take_step(comm, model, optimizer, scaler, step)
        scaler.update(next_scale)
    return flat(model)


def run(program, strategy, *args):
    ranks = 4 if isinstance(strategy, optim.PerNode | optim.Hierarchical) else 2
    options = {"topology": topology.ring(ranks), "ranks_per_node": ranks // 2}
    # Unequal speeds fix the order in which asynchronous workers meet.
    options["compute"] = sim.PerRank([1.0] * (ranks // 2) + [1.37] * (ranks // 2))
    return torch.stack(dectool.run(program, args=(strategy, *args), **options).values)


@pytest.mark.parametrize(
    ("per_node", "wrapper"),
    [
        (False, "module"),
        (True, "backward"),
        pytest.param(False, "backward", marks=pytest.mark.slow),
        pytest.param(True, "module", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("kind", TAKERS, ids=lambda kind: kind.__name__)
def test_every_compressing_strategy_trains_as_without_a_scaler(kind, per_node, wrapper):
    strategy = optim.PerNode(build(kind)) if per_node else build(kind)
    # At the first scale, float16 cannot hold the later gradients.
    scales = [2.0**12, 2.0**6, 2.0**2, 2.0**4, 2.0**8, 2.0**5]

    def program(comm, strategy, is_scaled):
        model, optimizer = wrap(comm, strategy, wrapper)
        scaler = torch.amp.GradScaler("cpu", scales[0], enabled=is_scaled)
        for step, next_scale in enumerate([*scales[1:], 1.0]):
            take_step(comm, model, optimizer, scaler, step, weight=0.1 if step == 0 else 10.0)
            scaler.update(next_scale)
        return flat(model)

    plain = run(program, strategy, False)
    assert plain.abs().max() > 0.02
    torch.testing.assert_close(run(program, strategy, True), plain, rtol=0, atol=2e-3)


GRADIENT_MEANS = {
    "cast": optim.AllReduce(compressor="fp16"),
    "sparse": optim.AllReduce(compressor=SPARSE),
    "buckets": optim.AllReduce(compressor=SPARSE, bucket_bytes=32),
    "nodes": optim.PerNode(optim.AllReduce(compressor=SPARSE)),
    "nodes, no feedback": optim.PerNode(optim.AllReduce(compressor="fp16", error_feedback=False)),
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("name", GRADIENT_MEANS)
def test_a_default_scaler_ends_the_overflow_of_float16_messages(name, wrapper):
    """The first batch is repeated until its step is taken, so no skipped step leaves a trace."""

    def program(comm, strategy, is_scaled):
        model, optimizer = wrap(comm, strategy, wrapper)
        scaler = torch.amp.GradScaler("cpu", growth_interval=2, enabled=is_scaled)
        step = 0
        for _ in range(20):
            scale = scaler.get_scale()
            take_step(comm, model, optimizer, scaler, step)
            scaler.update()
            step += scaler.get_scale() >= scale
            if step == 5:
                break
        return flat(model)

    scaled, plain = (run(program, GRADIENT_MEANS[name], is_scaled) for is_scaled in (True, False))
    torch.testing.assert_close(scaled, plain, rtol=0, atol=1e-5)


def test_messages_regain_their_precision_when_the_scale_rises_again():
    def program(comm, strategy):
        model, optimizer = wrap(comm, strategy, "backward")
        scaler = torch.amp.GradScaler("cpu", 256.0)
        for step, next_scale in enumerate([2.0**-30, 256.0, 256.0]):
            take_step(comm, model, optimizer, scaler, step)
            scaler.update(next_scale)
        return flat(model)

    # The second step's gradients underflow, and error feedback sends them in the third.
    assert run(program, GRADIENT_MEANS["cast"]).max() > 0.13


@pytest.mark.parametrize(
    ("compressor", "scales"),
    [("fp16", [1e-3, 3e-3, 1e-3, 7.0, 0.1]), ("bf16", [9.0, 7.0, 0.1]), ("sign", [9.0, 7.0, 0.1])],
)
def test_other_runs_stay_at_the_first_scale(compressor, scales, monkeypatch):
    strategy = optim.AllReduce(compressor=compressor)
    result = run(train, strategy, "backward", scales)
    monkeypatch.setattr(GradientSync, "_match_scales", lambda self: self._loss_scale.factor)
    assert torch.equal(result, run(train, strategy, "backward", scales))


def resume(comm, strategy, stop, on_save):
    model, optimizer = wrap(comm, strategy, "backward")
    scaler = torch.amp.GradScaler("cpu", SCALES[0])
    for step, next_scale in enumerate(SCALES[1:]):
        if step == stop:
            saved = copy.deepcopy([part.state_dict() for part in (model, optimizer, scaler)])
            on_save()
            model, optimizer = wrap(comm, strategy, "backward")
            scaler = torch.amp.GradScaler("cpu")
            for part, state in zip((model, optimizer, scaler), saved, strict=True):
                part.load_state_dict(state)
        take_step(comm, model, optimizer, scaler, step)
        scaler.update(next_scale)
    return flat(model)


@pytest.mark.parametrize("stop", [2, 5, 7])
@pytest.mark.parametrize("name", ["sparse", "nodes"])
def test_a_resume_keeps_the_scale_of_the_errors(name, stop):
    strategy = GRADIENT_MEANS[name]
    whole = run(resume, strategy, None, None)
    assert torch.equal(run(resume, strategy, stop, lambda: None), whole)


def test_a_checkpoint_with_errors_at_the_first_scale_resumes(monkeypatch):
    """Version 0.9 wrote such checkpoints also after the scale had fallen."""
    strategy = GRADIENT_MEANS["sparse"]
    whole = run(resume, strategy, None, None)
    monkeypatch.setattr(GradientSync, "_sends_float16", lambda self: False)
    torch.testing.assert_close(run(resume, strategy, 2, monkeypatch.undo), whole, rtol=0, atol=1e-5)
