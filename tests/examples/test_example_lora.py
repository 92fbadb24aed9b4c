"""The LoRA example on a tiny DistilBERT: against a loop over replicas, on MPI, and requeued."""

import copy
import signal
import subprocess
import sys
import time

import numpy as np
import pytest
import torch
import transformers
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import DataLoader

import dectool
from dectool import topology
from dectool.backends.mpi.job import _variables
from examples import finetune_lora as example
from tests.examples import lora
from tests.problems.models import list_trained
from tests.problems.philox import minibatch

pytestmark = pytest.mark.slow

GENERATORS = {}
"""The state from which each batch has drawn its dropout masks."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return lora.save_inputs(tmp_path_factory.mktemp("lora"))


def note_generator(model, _, batch):
    if model.training:
        GENERATORS[str(batch["input_ids"].tolist())] = torch.get_rng_state()


def train_replicas(model, shards, collator, steps):
    """Return the parameters of a model for each rank, with PyTorch's Adam and `solve`'s batches."""
    W = torch.tensor(topology.ring(len(shards)).to_dense())
    replicas = [copy.deepcopy(model) for _ in shards]
    optimizers = [torch.optim.Adam(list_trained(replica), lora.LR) for replica in replicas]
    loaders = []
    for rank, shard in enumerate(shards):
        chosen = [minibatch(0, rank, step, lora.BATCH, len(shard)) for step in range(steps)]
        loaders.append(DataLoader(shard, batch_sampler=chosen, collate_fn=collator))
    for batches in zip(*loaders, strict=True):
        for replica, optimizer, batch in zip(replicas, optimizers, batches, strict=True):
            torch.set_rng_state(GENERATORS[str(batch["input_ids"].tolist())])
            optimizer.zero_grad()
            replica(**batch).loss.backward()
            optimizer.step()
        X = W @ torch.stack([parameters_to_vector(list_trained(one)) for one in replicas]).detach()
        for x, replica in zip(X, replicas, strict=True):
            vector_to_parameters(x.clone(), list_trained(replica))
    return X


def test_iterates_and_records_are_those_of_a_loop_over_replicas(folder):
    model = example.load_model(folder).double()
    with model.register_forward_pre_hook(note_generator, with_kwargs=True):
        history = lora.solve(folder, model, n=4, check=False)

    tokenizer = lora.load_tokenizer(folder)
    collator = transformers.DataCollatorWithPadding(tokenizer)
    shards = [example.tokenize(tokenizer, pairs) for pairs in lora.SHARDS]
    assert len({len(sample["input_ids"]) for sample in shards[0]}) > 2
    assert collator(shards[0])["input_ids"].unique().numel() > 10
    X = train_replicas(model, shards, collator, steps=4)
    assert np.median(np.abs(history.x - history.x0)) > 0.1 * lora.LR
    np.testing.assert_allclose(history.x, X, rtol=1e-9, atol=1e-12)

    vector_to_parameters(X.mean(0), list_trained(model))
    model.eval()
    losses = [model(**collator(shard)).loss.item() for shard in shards]
    assert history.last["objective"] == pytest.approx(np.mean(losses), rel=1e-9)
    test = collator(example.tokenize(tokenizer, lora.TEST))
    is_correct = model(**test).logits.argmax(1) == test["labels"]
    assert history.last["accuracy"] == pytest.approx(is_correct.double().mean().item())


def assert_same_bits(real, simulated):
    for name in ("x", "m", "v"):
        assert real.state[name].tobytes() == simulated.state[name].tobytes(), name
    for name in ("step", "objective", "accuracy"):
        np.testing.assert_allclose(real[name], simulated[name], rtol=1e-6, err_msg=name)


def test_a_first_and_a_resumed_job_on_mpi_have_the_simulated_bits(folder, cluster, tmp_path):
    file = tmp_path / "run.npz"
    job = {"backend": cluster, "checkpoint": file, "checkpoint_every": 2, "resume": file}
    for steps in (2, 4):
        real = lora.solve(folder, example.load_model(folder), steps=steps, **job)
        simulated = lora.solve(folder, example.load_model(folder), steps=steps, backend="stacked")
        assert_same_bits(real, simulated)


@pytest.mark.processes
@pytest.mark.timeout(300)
def test_the_script_continues_after_a_signal_to_mpiexec(folder, tmp_path):
    file = tmp_path / "run.npz"
    arguments = [*map(str, lora.list_files(folder, 2)), f"--model={folder}"]
    command = [_variables.mpiexec(), "-n", "2", sys.executable]
    command += [example.__file__, *arguments, "--backend=mpi", f"--checkpoint={file}"]
    env = _variables.environment({"OMP_NUM_THREADS": "1"})
    with subprocess.Popen([*command, "--steps=100000"], env=env) as job:
        try:
            while job.poll() is None and not file.exists():
                time.sleep(0.05)
            job.send_signal(signal.SIGUSR1)
            job.wait()
        finally:
            job.terminate()
    saved = dectool.History.load(file)
    assert saved.status == "unfinished"
    steps = f"--steps={saved.step + 3}"
    done = subprocess.run([*command, steps], env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "Warning" not in done.stderr
    assert_same_bits(dectool.History.load(file), example.main([*arguments, steps]))


def test_without_files_it_trains_on_generated_reviews(folder, capsys):
    history = example.main([f"--model={folder}", "--steps=3"])
    assert history["objective"][1] < history["objective"][0]
    assert "step 3: loss" in capsys.readouterr().out


@pytest.mark.parametrize("line", ["no label", "good\ttext", "2\ttext", "1"])
def test_a_malformed_line_is_named(line, tmp_path):
    file = tmp_path / "shard.tsv"
    file.write_text(f"0\tfine\n\n{line}\n")
    with pytest.raises(ValueError, match=r"line 3 of .*shard\.tsv.*a class from 0 to 1"):
        example.read_texts(file, classes=2)
