"""A script starts again on a GPU only if it has failed for the lack of one, before it trained."""

import textwrap

import pytest

from tests.integrations.launch import DECTOOL, ENV, call, written

pytestmark = [pytest.mark.slow, pytest.mark.processes]

START = """
import contextlib, sys, torch, torch.distributed as dist

dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.Linear(2, 1)

def train():
    model(torch.ones(2)).backward()
    torch.optim.SGD(model.parameters()).step()
"""
AGAIN = "starts again with --device cuda"


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # dectool counts this GPU, and PyTorch finds none on any machine.
    monkeypatch.setitem(ENV, "CUDA_VISIBLE_DEVICES", "absent")


def fail(folder, text):
    script = written(folder, START + textwrap.dedent(text))
    options = "-n", 2, "--compute", "constant:1ms"
    return call(*DECTOOL, script, *options, succeeds=False, preload=True)


REQUESTS = {
    "a move": "model.cuda()",
    "an assertion": "assert torch.cuda.is_available()",
    "an exit": "torch.cuda.device_count() >= 2 or sys.exit(3)",
    "a test of the model first": "model(torch.ones(2)).backward(); torch.cuda.set_device(rank)",
    "an error that cannot be unpickled": """
        class Refusal(Exception):
            def __init__(self, *, wanted):
                super().__init__(wanted)
        try:
            model.to("cuda")
        except Exception:
            raise Refusal(wanted=2)
    """,
}


@pytest.mark.parametrize("name", REQUESTS)
def test_a_refused_request_starts_the_script_again_whatever_its_words(name, tmp_path):
    assert fail(tmp_path, REQUESTS[name]).count(AGAIN) == 1


OTHER_FAILURES = {
    "words": "torch.manual_seed(0); raise RuntimeError('needs a GPU, or --cuda-is-cpu')",
    "a handled refusal": """
        with contextlib.suppress(Exception):
            model.cuda()
        raise ValueError("the budget of GPU hours is negative")
    """,
}


@pytest.mark.parametrize("name", OTHER_FAILURES)
def test_another_failure_does_not_start_the_script_again(name, tmp_path):
    output = fail(tmp_path, OTHER_FAILURES[name])
    assert "GPU" in output
    assert AGAIN not in output


def test_a_missing_folder_is_not_blamed_on_the_gpu(tmp_path):
    output = fail(tmp_path, "torch.cuda.is_available(); open('gpu_times/out.txt', 'w')")
    assert "gpu_times/out.txt: No such file" in output
    assert "--device cuda" not in output


TRAINING = {
    "on all ranks": "train()",
    "on another rank": "rank or train(); dist.barrier(); rank or dist.barrier()",
    "by hand": "for _ in range(2): model(torch.ones(2)).backward()",
}


@pytest.mark.parametrize("name", TRAINING)
def test_a_script_that_has_trained_is_not_repeated(name, tmp_path):
    output = fail(tmp_path, f"{TRAINING[name]}\nmodel.cuda()")
    assert "the script has trained, so it is not started again" in output
    assert AGAIN not in output


def compare(folder, text, *, succeeds):
    script = written(folder, START + textwrap.dedent(text))
    options = "-n", 2, "--strategy", "ddp", "--seeds", 1, "-o", "out"
    return call(*DECTOOL[:-1], "compare", script, *options, succeeds=succeeds, preload=True)


WITH_DDP = """
model = torch.nn.parallel.DistributedDataParallel(model.cuda())
optimizer = torch.optim.SGD(model.parameters())
for step in range(3):
    model(torch.randn(2)).backward()
    optimizer.step()
"""
WITHOUT_GPU = {
    "an assertion": "assert torch.cuda.is_available()",
    "a fallback to one process": "torch.cuda.is_available() or sys.exit(train())",
}


@pytest.mark.parametrize("name", WITHOUT_GPU)
def test_a_comparison_assumes_a_gpu_for_a_script_that_lacks_one(name, tmp_path):
    output = compare(tmp_path, WITHOUT_GPU[name] + WITH_DDP, succeeds=True)
    assert "so an A100 is assumed" in output
    assert "failed" not in output  # the probe has shown it


def test_a_comparison_assumes_no_gpu_for_the_words_of_an_error(tmp_path):
    # Only the virtual GPU has this patch, which tells without a request for CUDA.
    text = "raise ValueError(f'no GPU hours; virtual: {hasattr(torch.zeros, '__wrapped__')}')"
    assert "virtual: False" in compare(tmp_path, text, succeeds=False)
