"""The LoRA example on GPUs, with a tiny DistilBERT."""

import numpy as np
import pytest

from examples import finetune_lora as example
from tests.cuda.test_networks import run_on_one_gpu
from tests.examples import lora

# Each process takes seconds to import transformers.
pytestmark = [pytest.mark.cuda_build, pytest.mark.slow]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return lora.save_inputs(tmp_path_factory.mktemp("lora"))


def check_against_cpu(folder, backend):
    model = example.load_model(folder).double().eval()  # a GPU draws other dropout masks
    found = lora.solve(folder, model, steps=2, backend=backend, device="cuda")
    expected = lora.solve(folder, model, steps=2)
    np.testing.assert_allclose(found.x, expected.x, rtol=1e-9, atol=1e-12)
    for name in ("objective", "accuracy"):
        np.testing.assert_allclose(found[name], expected[name], rtol=1e-9, err_msg=name)


def test_simulated_ranks_have_the_history_of_the_cpu(gpus, folder):
    run_on_one_gpu(gpus, lambda: check_against_cpu(folder, "stacked"))


def test_a_process_per_rank_has_the_history_of_the_cpu(gpus, folder, no_races):
    check_against_cpu(folder, gpus)


def test_the_script_trains_with_dropout(gpus, folder):
    arguments = [f"--model={folder}", "--steps=2", "--device=cuda"]
    first, last = run_on_one_gpu(gpus, lambda: example.main(arguments)["objective"])
    assert last < first
