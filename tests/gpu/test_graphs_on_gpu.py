"""Passes as real CUDA graphs have the results of ordinary passes."""

import numpy as np
import pytest
import torch
from torch import nn

import dectool
from benchmarks.simulation.resnet import resnet20
from dectool import algorithms, problems
from tests.problems import graphs, models


@pytest.fixture(autouse=True)
def deterministic_convolutions(monkeypatch):
    monkeypatch.setattr(torch.backends.cudnn, "deterministic", True)


@pytest.mark.parametrize("offload", [None, True])
@pytest.mark.parametrize("name", graphs.CAPTURED)
def test_graphs_have_the_bits_of_ordinary_passes(name, offload):
    graphs.check_captured(name, steps=12, tolerance=0, offload=offload)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("layer", models.LAYERS)
def test_each_layer_trains_as_under_ordinary_passes(layer, dtype):
    problem = graphs.create_problem(layer, "dropout", n=11, dtype=dtype)
    passes = graphs.compare_with_ordinary(problem, steps=12, tolerance=0)
    assert passes.endswith("on 8 streams") or layer in ("control flow", "lstm"), passes


@pytest.mark.parametrize("layer", graphs.DECLINED)
def test_a_pass_that_may_not_repeat_stays_ordinary(layer):
    graphs.check_declined(layer)


def test_a_changed_temperature_ends_the_graph_of_vmap():
    graphs.check_temperature_under_vmap()


def test_the_event_simulator_replays_one_graph():
    problem = graphs.create_problem("batch norm", "dropout")
    passes = graphs.compare_with_ordinary(problem, backend="sim", tolerance=0)
    assert "as CUDA graphs" in passes
    assert "not" not in passes


def test_a_resumed_run_has_the_bits_of_an_uninterrupted_one():
    problem = graphs.create_problem("batch norm", "dropout", "convolution")
    resumed = graphs.solve(problem, steps=9, resume=graphs.solve(problem, steps=4))
    np.testing.assert_array_equal(resumed.x, graphs.solve(problem, steps=9).x)


def test_graphs_leave_the_generator_and_the_memory_as_they_were():
    problem = graphs.create_problem("batch norm", "dropout")
    graphs.solve(problem)  # libraries keep their workspaces
    before = torch.cuda.get_rng_state(), torch.cuda.memory_allocated()
    graphs.solve(problem)
    assert torch.equal(torch.cuda.get_rng_state(), before[0])
    assert torch.cuda.memory_allocated() == before[1]


class QueriesStream(nn.Module):
    """PyTorch does not count a query as a wait, so CUDA invalidates the capture."""

    def forward(self, x):
        if x.is_cuda:
            torch.cuda.current_stream().query()
        return x


def test_the_process_works_after_cuda_has_invalidated_a_capture():
    problem = graphs.create_problem("batch norm", "dropout", extra=QueriesStream)
    assert "the capture has failed" in graphs.compare_with_ordinary(problem)
    reserved = torch.cuda.memory_reserved()
    torch.rand(1 << 28, device="cuda")
    torch.cuda.empty_cache()
    assert torch.cuda.memory_reserved() <= reserved
    graphs.check_captured("batch norm")


class MixedPrecision(nn.Sequential):
    def forward(self, x):
        with torch.autocast(x.device.type, torch.bfloat16):
            return super().forward(x).float()


def test_channels_last_under_autocast():
    torch.manual_seed(0)
    model = MixedPrecision(nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.Flatten(), nn.Linear(288, 3))
    images = torch.randn(36, 3, 8, 8).to(memory_format=torch.channels_last)
    model = model.to(memory_format=torch.channels_last)
    problem = problems.Network(model, (images, models.LABELS), n=3)
    assert graphs.compare_with_ordinary(problem, tolerance=0).endswith("on 3 streams")


def test_a_graph_that_has_missed_a_change_raises():
    graphs.check_hidden_change()


def test_a_step_can_change_the_weights_of_the_loss():
    graphs.check_changed_loss()


@pytest.mark.parametrize("backend", ["stacked", "sim"])
@pytest.mark.parametrize("name", graphs.LATE_CHANGES)
def test_a_run_does_not_end_with_a_graph_that_has_missed_a_change(name, backend):
    graphs.check_hidden_change_at_the_end(name, backend)


def test_no_checkpoint_has_the_steps_of_a_graph_that_has_missed_a_change():
    graphs.check_hidden_change_before_a_checkpoint()


@pytest.mark.parametrize("name", ["TEMPERATURE", "sharpness"])
def test_a_changed_setting_of_an_installed_package_ends_the_graphs(name):
    graphs.check_installed_setting(name)


@pytest.mark.parametrize("kind", graphs.MIXUPS)
def test_a_loss_reads_what_the_collator_has_drawn_for_its_batch(kind):
    graphs.check_collator(kind)


@pytest.mark.parametrize("replaces_memory", [False, True])
def test_a_pass_that_writes_a_shared_tensor_stays_ordinary(replaces_memory):
    graphs.check_shared_write(replaces_memory)


def test_a_capture_does_not_disturb_another_thread():
    graphs.check_other_thread()


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_no_graph_outlives_an_interrupted_run(backend):
    graphs.check_interrupted_replay(backend)


def test_graphs_that_are_freed_at_different_times_share_no_stream():
    graphs.check_nested_run()


def test_a_model_that_names_the_gpu_is_told_which_line_to_change():
    graphs.check_named_gpu()


class Flattens(models.Recurrent):
    def forward(self, x):
        self.cells.flatten_parameters()
        return super().forward(x)


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU])
def test_a_recurrent_layer_that_packs_its_weights_in_each_pass_keeps_its_graphs(kind):
    def overwrite_free_memory(record):
        torch.cuda.empty_cache()
        blocks = [torch.empty(128, device="cuda") for _ in range(1000)]
        for block in blocks:
            block.fill_(torch.nan)

    problem = graphs.create_problem("dropout", extra=lambda: Flattens(kind), dtype=torch.float32)
    options = {"steps": 12, "record_every": 1, "on_record": overwrite_free_memory}
    assert graphs.compare_with_ordinary(problem, tolerance=0, **options).endswith("on 3 streams")


def train_at_a_real_size(model, inputs, batch_size):
    """Return the passes of a run that is long enough for three comparisons of its graphs."""
    problem = problems.Network(model, (inputs, torch.randint(10, (len(inputs),))), n=4)
    options = {"steps": 70, "record_every": 70, "batch_size": batch_size, "device": "cuda"}
    return dectool.solve(algorithms.ATC(lr=0.02), problem, **options).about["passes"]


def test_a_resnet_keeps_its_graphs_under_the_default_settings_of_cudnn(monkeypatch):
    monkeypatch.setattr(torch.backends.cudnn, "deterministic", False)
    torch.manual_seed(0)
    passes = train_at_a_real_size(resnet20(), torch.randn(512, 3, 32, 32), 32)
    assert passes.endswith("on 4 streams"), passes


def test_attention_in_bfloat16_keeps_its_graphs():
    torch.manual_seed(0)
    blocks = [nn.TransformerEncoderLayer(256, 4, 512, batch_first=True) for _ in range(4)]
    head = nn.AdaptiveAvgPool2d((1, 256)), nn.Flatten(), nn.Linear(256, 10)
    model = nn.Sequential(nn.Embedding(100, 256), MixedPrecision(*blocks), *head)
    passes = train_at_a_real_size(model, torch.randint(100, (32, 512)), 4)
    assert passes.endswith("on 4 streams"), passes
