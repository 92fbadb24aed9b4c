"""What a checkpoint holds, and the migration of format 1."""

import json
import random
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import dectool
from dectool import optim
from dectool.errors import ArgumentError, ArgumentTypeError

FORMAT_1 = Path(__file__).parent / "checkpoint_format_1"
"""Written in format 1 by ``dectool.run(train, 2, args=(FORMAT_1, 0, 3))``."""


def wrap(comm, model, strategy=None):
    sgd = torch.optim.SGD(model.parameters(), lr=0.125, momentum=0.5)
    return optim.DistributedOptimizer(sgd, comm, strategy or optim.DiLoCo(2), model=model)


def train(comm, directory, start, stop):
    model = nn.Linear(3, 1)
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    optimizer = wrap(comm, model, optim.DiLoCo(2, lr=0.5, momentum=0.5))
    if start:
        assert optim.load(directory, optimizer) == {"step": start}
    for _ in range(start, stop):
        model(torch.randint(8, (3,)).float()).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    optim.save(directory, optimizer, step=stop)
    return model.weight.tolist()


def test_format_1_resumes_and_the_next_save_upgrades_it(tmp_path):
    expected = dectool.run(train, 2, args=(tmp_path / "new", 0, 7)).values
    old = shutil.copytree(FORMAT_1, tmp_path / "old")
    for version, start, stop in [(1, 3, 5), (4, 5, 7)]:
        assert json.loads((old / "checkpoint.json").read_text())["format"] == version
        resumed = dectool.run(train, 2, args=(old, start, stop)).values
    assert resumed == expected


def test_format_1_loads_with_another_world_size_but_not_another_strategy(tmp_path):
    mean = sum(load_file(file)["model.weight"] for file in FORMAT_1.glob("rank*")) / 2
    old = shutil.copytree(FORMAT_1, tmp_path / "old")
    assert dectool.run(train, 3, args=(old, 3, 3)).values == [mean.tolist()] * 3
    with pytest.raises(ArgumentError, match=r"saved with DiLoCo\(every=2, lr=0.5"):
        dectool.run(lambda comm: optim.load(FORMAT_1, wrap(comm, nn.Linear(3, 1))), 2)


class Counting(nn.Linear):
    calls = 0

    def forward(self, x):
        self.calls += 1
        self.register_buffer("cache", torch.ones(self.calls), persistent=False)
        return super().forward(x) / self.cache.sum()

    def get_extra_state(self):
        return self.calls

    def set_extra_state(self, state):
        self.calls = state


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["sim", pytest.param("mpi", marks=pytest.mark.slow)])
def test_two_models_extra_state_and_all_generators_resume(tmp_path, backend, request):
    def program(comm, start):
        first, second = Counting(4, 2), nn.Linear(2, 1)
        second.bias.requires_grad_(False)
        optimizer, critic = wrap(comm, first), wrap(comm, second, optim.SlowMo(2))
        record = optim.Record(comm, every=2)
        # The resumed ranks have swapped nodes.
        directory = tmp_path / str((comm.rank + start) % 2)
        if start:
            optim.load(directory, optimizer, critic=critic, record=record)
        for step in range(start, 6):
            x = [torch.rand(()), random.gauss(), np.random.randn(), comm.rng("x").random()]  # noqa: NPY002
            loss = second(first(torch.tensor(x))).sum()
            loss.backward()
            record(loss=loss)
            for one in (optimizer, critic):
                one.step()
                one.zero_grad()
            if step == 2:
                optim.save(directory, optimizer, critic=critic, record=record)
        return first.weight.tolist(), second.weight.tolist(), record.curves()["loss"].tolist()

    where = request.getfixturevalue("cluster") if backend == "mpi" else backend
    whole, resumed = (dectool.run(program, 2, backend=where, args=(k,)).values for k in (0, 3))
    assert resumed == whole


def test_equal_frozen_weights_are_written_once(tmp_path):
    def program(comm):
        model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2))
        optimizer = wrap(comm, model)
        model[0].bias.fill_(comm.rank)
        inodes = set()
        for _ in range(2):
            optim.save(tmp_path, optimizer, again=model)
            inodes |= {file.stat().st_ino for file in tmp_path.glob("frozen*")}
        return len(inodes)

    assert dectool.run(program, 2).values == [1, 1]
    frozen, *ranks = (load_file(file) for file in sorted(tmp_path.glob("*.safetensors")))
    assert list(frozen) == ["model.0.weight"]
    for rank, tensors in enumerate(ranks):
        assert [name for name in tensors if "weight" in name] == ["model.1.weight"][rank:]
        assert tensors["model.0.bias"].tolist() == [rank, rank]


def test_values_keep_their_types(tmp_path):
    values = {
        "keys": {1: torch.ones(1), "1": torch.zeros(1), (2, (3,)): None},
        "plain": [b"\0", {4}, torch.bfloat16, float("inf"), 2**100],
        "arrays": (np.arange(3, dtype=np.int32)[::-1], np.array(1j), torch.ones(0)),
        "tensors": [torch.eye(2).to_sparse(), torch.tensor([1j], dtype=torch.complex128).conj()],
    }

    def program(comm):
        optimizer = wrap(comm, nn.Linear(1, 1))
        optim.save(tmp_path, optimizer, **values)
        return optim.load(tmp_path, optimizer)

    assert repr(dectool.run(program, 1).values[0]) == repr(values)


def test_a_mistake_on_one_rank_raises_on_all_and_changes_nothing(tmp_path):
    def program(comm):
        model = nn.Linear(1, 1)
        optimizer = wrap(comm, model)
        optim.save(tmp_path, optimizer, step=1)
        nn.init.ones_(model.weight)
        with pytest.raises(ArgumentTypeError, match="step has type object"):
            optim.save(tmp_path, optimizer, step=object() if comm.rank else 2)
        with pytest.raises(ArgumentError, match="has no 'ema'"):
            optim.load(tmp_path, optimizer, **({"ema": model} if comm.rank else {}))
        with pytest.raises(ArgumentError, match=r"shape \[1, 1\] for 'weight'"):
            optim.load(tmp_path, wrap(comm, nn.Linear(2, 1)))
        return model.weight.item(), optim.load(tmp_path, optimizer)

    assert dectool.run(program, 2).values == [(1.0, {"step": 1})] * 2


def test_a_loader_keeps_its_fraction_of_the_epoch_with_more_ranks(tmp_path):
    def program(comm):
        optimizer = wrap(comm, nn.Linear(1, 1))
        loader = optim.loader((np.arange(16),), comm, batch_size=2)
        if comm.size == 1:
            loader.load_state_dict({"epoch": 0, "batch": 6})
            optim.save(tmp_path, optimizer, loader=loader)
        optim.load(tmp_path, optimizer, loader=loader)
        return len(list(loader))

    assert [dectool.run(program, n).values for n in (1, 2)] == [[2], [1, 1]]


@pytest.mark.parametrize("resumed_on", [4, 3])
def test_what_is_equal_on_all_ranks_is_stored_once(tmp_path, resumed_on):
    def program(comm, resume):
        model = nn.Linear(128, 128)
        optimizer = optim.DistributedOptimizer(
            adam := torch.optim.AdamW(model.parameters()), comm, optim.AllReduce(), model
        )
        own = {}
        if resume:
            own = optim.load(tmp_path / "ranks", optimizer)
        else:
            model(torch.randn(2, 128)).sum().backward()
            optimizer.step()
            optim.save(tmp_path / "ranks", optimizer, rank=torch.tensor(comm.rank))
            torch.save([model.state_dict(), adam.state_dict()], tmp_path / "one.pt")
        return torch.stack([model.weight, adam.state[model.weight]["exp_avg"]]).detach(), own

    saved, _ = dectool.run(program, 4, args=(False,)).values[0]
    size = sum(file.stat().st_size for file in (tmp_path / "ranks").iterdir())
    assert size < 1.5 * (tmp_path / "one.pt").stat().st_size
    for rank, (loaded, own) in enumerate(dectool.run(program, resumed_on, args=(True,)).values):
        assert torch.equal(loaded, saved)
        assert own == {"rank": rank}


def test_format_2_has_every_tensor_in_each_rank_file(tmp_path, monkeypatch):
    expected = dectool.run(train, 2, args=(tmp_path / "new", 0, 7)).values
    with monkeypatch.context() as patch:
        patch.setattr("dectool.optim._checkpoint._commit._find_equal", lambda *_: {})
        dectool.run(train, 2, args=(tmp_path / "old", 0, 4))
    path = tmp_path / "old/checkpoint.json"
    manifest = {**json.loads(path.read_text()), "format": 2}
    del manifest["shared"], manifest["owner"]
    path.write_text(json.dumps(manifest))
    assert dectool.run(train, 2, args=(tmp_path / "old", 4, 7)).values == expected


def test_a_tilde_is_the_home_directory_and_a_url_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    dectool.run(train, 2, args=("~/run", 0, 1))
    for url in ("s3://bucket/run", Path("gs://bucket/run")):
        with pytest.raises(ArgumentError, match="is a URL"):
            dectool.run(train, 2, args=(url, 0, 1))
    assert [path.name for path in tmp_path.iterdir()] == ["home"]
    assert (tmp_path / "home/run/checkpoint.json").exists()
