"""What a script saves on one rank after its last step is the mean of the replicas."""

import pytest
import torch
from safetensors.torch import load_file

from tests.integrations.launch import DECTOOL, call, written

pytestmark = [pytest.mark.slow, pytest.mark.processes]

TRAINING = """
    import argparse, copy, gzip, io, os, shutil, sys
    import numpy as np, safetensors.torch, torch, torch.distributed as dist

    class Net(torch.nn.Sequential):
        pass

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    net = Net(torch.nn.Linear(2, 3), torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 1))
    model = torch.nn.parallel.DistributedDataParallel(net, broadcast_buffers=False)
    optimizer = torch.optim.Adam(model.parameters(), 0.1)
    for step in range(1, 8):
        optimizer.zero_grad()
        (model(torch.randn(4, 2) + rank) - rank).square().mean().backward()
        optimizer.step()
        if step == 6 and rank == 0:
            best = copy.deepcopy(net.state_dict())
            torch.save(best, "best.pt")
    state = net.state_dict()
    torch.save(state, f"rank{rank}.pt")
"""
EVERY_WAY = """
    if rank == 0:
        checkpoint = {"model": state, "best": best, "optimizer": optimizer.state_dict()}
        torch.save({**checkpoint, "args": argparse.Namespace(lr=0.1)}, "checkpoint.pt")
        torch.save(copy.deepcopy(net), "module.pt")
        torch.save(model, "wrapper.pt")
        torch.save(obj={k: v.double() for k, v in state.items()}, f="double.pt")
        torch.save(best, "best_again.pt")
        os.mkdir("draft")
        safetensors.torch.save_file(copy.deepcopy(state), "draft/model.safetensors")
        os.rename("draft", "export")
        torch.save(state, "draft.pt")
        os.replace("draft.pt", "renamed.pt")
        shutil.copyfile("renamed.pt", "copied.pt")
        os.link("renamed.pt", "linked.pt")
        torch.save({k: v.numpy() for k, v in state.items()}, "arrays.pt")
        torch.save(state, buffer := io.BytesIO())
        with open("buffered.pt", "wb") as file:
            file.write(buffer.getvalue())
        with open("opened.pt", "wb") as file:
            torch.save(dict(state), file)
        with gzip.open("packed.gz", "wb") as file:
            torch.save(state, file)
        with open("two.pt", "wb") as file:
            file.write(b"header")
            torch.save(state, file)
        checkpoint.clear()
    dist.destroy_process_group()
    sys.exit(0)
"""


class Net(torch.nn.Sequential):
    """The script's class."""


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("__main__.Net", Net, raising=False)


def run(folder, ending, *options, strategy="local_sgd:every=4"):
    script = written(folder, TRAINING + ending)
    return call(*DECTOOL, script, "-n", 2, "--strategy", strategy, *options)


def load(name):
    return torch.load(name, weights_only=False)


def find_mean():
    first, second = load("rank0.pt"), load("rank1.pt")
    assert not torch.allclose(first["1.running_mean"], second["1.running_mean"])
    assert not torch.allclose(first["2.bias"], second["2.bias"])
    return {name: (x + second[name]) / 2 for name, x in first.items()}


def assert_equal(state, expected):
    torch.testing.assert_close(dict(state), dict(expected), check_dtype=False)


@pytest.mark.parametrize(
    "backend",
    ["sim", "mpi", "elastic"],
)
def test_each_way_to_save_gives_the_mean_and_other_files_stay(backend, tmp_path):
    output = run(tmp_path, EVERY_WAY, "--backend", backend)
    mean = find_mean()
    for name in ("double", "renamed", "copied", "linked", "buffered", "opened"):
        assert_equal(load(f"{name}.pt"), mean)
    assert_equal({name: torch.from_numpy(x) for name, x in load("arrays.pt").items()}, mean)
    assert_equal(load("module.pt").state_dict(), mean)
    assert "wrapper.pt" in output  # loading it would need a process group
    assert_equal(load_file("export/model.safetensors"), mean)
    checkpoint = load("checkpoint.pt")
    assert_equal(checkpoint["model"], mean)
    assert (checkpoint["args"].lr, checkpoint["optimizer"]["state"][0]["step"]) == (0.1, 7)
    for best in (checkpoint["best"], load("best_again.pt")):
        assert_equal(best, load("best.pt"))
    assert output.count("again, with the mean of the ranks' models") == 1
    assert "ended with different models" not in output
    assert {path.name for path in tmp_path.glob("*.mean.pt")} == {
        "packed.gz.mean.pt",
        "two.pt.mean.pt",
    }
    for name in ("packed.gz", "two.pt"):
        assert_equal(load(f"{name}.mean.pt"), mean)
        assert f"{name}.mean.pt" in output
    assert (tmp_path / "two.pt").read_bytes().startswith(b"header")


def assert_warns_only_of_best(output):
    assert output.count("Warning") == 1
    assert "saved its own model after step 6" in output


EXPORTS = """
    def export(name, value):
        torch.save(value, f"{name}.pt")
    encoder, head = net[0].state_dict(), net[2].state_dict()
    safetensors.torch.save_file(state, f"rank{rank}.safetensors")
    if rank == 0:
        safetensors.torch.save_file(state, "same_bytes.safetensors")
        history = {"loss": torch.tensor(0.5), "losses": torch.rand(7), "rng": torch.get_rng_state()}
        export("encoder", {"encoder": encoder, **history})
        export("transposed", {k: v.t().contiguous() for k, v in state.items()})
        export("nested", {"encoder": encoder, "head": [head["weight"].numpy().T]})
        export("scaled", {**encoder, "head": (100 * head["weight"]).to(torch.int8)})
        export("fused", {**encoder, "head": torch.cat([head["weight"][0], head["bias"]])})
        export("listed", {**encoder, "head": head["weight"].tolist()})
        exported = torch.export.export(net[0], (torch.ones(1, net[0].in_features),))
        torch.export.save(exported, "program.pt2")
        export("tied", {**state, "decoder": encoder["weight"].T.clone()})
        torch.save(vector := torch.nn.utils.parameters_to_vector(net.parameters()), "flat.pt")
        np.save("layer", head["weight"].numpy())
        np.savez_compressed("all", **{k: v.numpy() for k, v in state.items()})
        vector.detach().half().numpy().tofile("raw.bin")
        np.save("losses", history["losses"].numpy())
        torch.save(torch.randn(3, 2), "samples.pt")
    dist.barrier()
    torch.save(state, "shared.pt")
    if rank == 0:
        torch.save(net.half().state_dict(), "cast.pt")
"""


@pytest.mark.parametrize("backend", ["sim", "mpi"])
def test_an_export_keeps_one_model_and_gets_the_mean_beside_it(backend, tmp_path):
    output = run(tmp_path, EXPORTS, "--backend", backend)
    mean, own = find_mean(), load("rank0.pt")
    names = [f"{name}.pt" for name in ("transposed", "nested", "scaled", "fused", "tied", "flat")]
    names += ["cast.pt", "listed.pt", "program.pt2", "layer.npy", "all.npz", "raw.bin"]
    assert {path.name for path in tmp_path.glob("*.mean.pt")} == {f"{n}.mean.pt" for n in names}
    for name in names:  # rank 0 has rounded its buffers
        torch.testing.assert_close(
            dict(load(f"{name}.mean.pt")), mean, check_dtype=False, atol=1e-3, rtol=1e-3
        )
    assert_equal(load("transposed.pt"), {name: x.t() for name, x in own.items()})
    assert torch.equal(load("nested.pt")["encoder"]["bias"], own["0.bias"])
    assert torch.equal(load("cast.pt")["2.bias"], own["2.bias"].half())
    assert_equal(load_file("rank0.safetensors"), own)
    torch.testing.assert_close(load("encoder.pt")["encoder"]["weight"], mean["0.weight"])
    for state in (load("shared.pt"), load_file("same_bytes.safetensors")):
        torch.testing.assert_close(state["2.bias"], mean["2.bias"])
    assert output.count("saved the mean model as") == 1
    assert_warns_only_of_best(output)


def test_files_with_the_common_model_get_no_warning(tmp_path):
    ending = """
    def train():
        model(torch.randn(4, 2) + rank).sum().backward()
        optimizer.step()
    with model.averaged():
        mean = copy.deepcopy(net.state_dict())
    train()
    common = copy.deepcopy(net.state_dict())
    for step in range(4):
        train()
    with torch.no_grad():
        for buffer in net.buffers():
            dist.broadcast(buffer, 0)
    if rank == 0:
        torch.save(mean, "mean.pt")
        torch.save(common, "common.pt")
        torch.save(net.half().state_dict(), "cast.pt")
    """
    output = run(tmp_path, ending)
    assert_warns_only_of_best(output)
    assert not [*tmp_path.glob("*.mean.pt")]


def test_weights_that_the_script_has_restored_stay(tmp_path):
    ending = """
    if rank == 0:
        for name, x in net.named_parameters():
            x.data.copy_(best[name])
        torch.save(net.state_dict(), "final.pt")
    """
    output = run(tmp_path, ending)
    assert torch.equal(load("final.pt")["2.bias"], load("best.pt")["2.bias"])
    assert "with the mean" not in output


def test_a_mean_that_a_load_on_all_ranks_has_destroyed_is_not_claimed(tmp_path):
    ending = """
    if rank == 0:
        torch.save(state, "final.pt")
    dist.barrier()
    net.load_state_dict(torch.load("final.pt"))
    """
    output = run(tmp_path, ending)
    assert "rank 0 saved its own model, not the mean" in output
    assert "with the mean" not in output


def test_a_study_saves_the_mean_in_its_overlay(tmp_path, monkeypatch):
    (project := tmp_path / "project").mkdir()
    (original := tmp_path / "final.pt").write_text("the user's")
    monkeypatch.chdir(project)
    ending = f"""
    if rank == 0:
        torch.save(state, "{original}.draft")
        os.replace("{original}.draft", "{original}")
    """
    options = "-n", 2, "--strategy", "local_sgd:every=4", "--seeds", 1, "-o", "out"
    call(*DECTOOL[:-1], "compare", written(project, TRAINING + ending), *options)
    assert original.read_text() == "the user's"
    (saved,) = project.glob("out/runs/**/final.pt")
    monkeypatch.chdir(next(project.glob("out/runs/**/rank0.pt")).parent)
    assert_equal(load(saved), find_mean())


def test_a_failing_save_leaves_the_file_and_the_run_intact(tmp_path):
    ending = """
    class Fragile:
        def __reduce__(self):
            return int, ("not a number",)
    if rank == 0:
        torch.save([state, Fragile()], "final.pt")
        shutil.copyfile("final.pt", "copy.pt")
    """
    assert "final.pt.mean.pt" in run(tmp_path, ending)
    assert (tmp_path / "final.pt").read_bytes() == (tmp_path / "copy.pt").read_bytes()
    assert_equal(load("final.pt.mean.pt"), find_mean())


def test_an_average_that_is_in_flight_is_no_edit_of_the_script(tmp_path):
    ending = """
    if rank == 0:
        torch.save(state, "final.pt")
    """
    script = written(tmp_path, TRAINING + ending)
    call(*DECTOOL, script, "-n", 4, "--strategy", "atc:overlap=true", "--topology", "ring")
    biases = torch.stack([load(f"rank{rank}.pt")["2.bias"] for rank in range(4)])
    torch.testing.assert_close(load("final.pt")["2.bias"], biases.mean(0))
