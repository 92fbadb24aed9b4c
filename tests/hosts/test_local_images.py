"""A network trains on image files that only their own host can read."""

import subprocess
from functools import partial

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

import dectool
from dectool import algorithms, problems

pytestmark = pytest.mark.slow

RANKS = 4


class Images(torch.utils.data.Dataset):
    """A rank's PNG files, which are decoded at each access, and optionally flipped at random."""

    def __init__(self, folder, rank, flips):
        self.files = sorted((folder / str(rank)).iterdir())
        self.flips = flips

    def __len__(self):
        return len(self.files)

    def __getitem__(self, index):
        with Image.open(self.files[index]) as file:
            image = torch.from_numpy(np.array(file)).permute(2, 0, 1) / 255
        if self.flips and torch.rand(()) < 0.5:
            image = image.flip(2)
        return image, int(self.files[index].stem[-1])


def save_shard(folder, rank):
    """Save images whose class is their brightest channel; shards differ in size and brightness."""
    rng = np.random.default_rng(rank)
    (folder / str(rank)).mkdir(parents=True)
    for index in range(9 + rank):
        label = index % 3
        pixels = rng.integers(100, size=(8, 8, 3), dtype=np.uint8) + 20 * rank
        pixels[..., label] += 60
        Image.fromarray(pixels).save(folder / str(rank) / f"{index}-{label}.png")


@pytest.fixture
def local_disk(cluster, tmp_path):
    """A folder that has a host's own shards there, and is empty in this process."""
    folder = tmp_path / "local"
    folder.mkdir()

    def run_on_each_host(comm, *command):
        if comm.local_rank == 0:
            subprocess.run(command, check=True)

    # Each host has its own mount namespace.
    cluster.run(run_on_each_host, args=["mount", "-t", "tmpfs", "none", folder])
    cluster.run(lambda comm: save_shard(folder, comm.rank))
    yield folder
    cluster.run(run_on_each_host, args=["umount", folder])


def train(folder, flips, **options):
    torch.manual_seed(0)
    features = nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.ReLU()
    model = nn.Sequential(*features, nn.Flatten(), nn.Linear(4 * 6 * 6, 3))
    problem = problems.Network(model, partial(Images, folder, flips=flips), n=RANKS)
    method = algorithms.ATC(lr=0.05)
    return dectool.solve(method, problem, steps=6, batch_size=4, record_every=3, **options)


@pytest.mark.parametrize("flips", [True, False])
def test_each_host_trains_on_the_images_of_its_own_disk(cluster, local_disk, tmp_path, flips):
    visible = cluster.run(lambda comm: sorted(int(path.name) for path in local_disk.iterdir()))
    assert list(visible.values) == [[0, 1], [0, 1], [2, 3], [2, 3]]
    assert not any(local_disk.iterdir())
    real = train(local_disk, flips, backend=cluster)

    for rank in range(RANKS):
        save_shard(tmp_path / "all", rank)
    simulated = train(tmp_path / "all", flips, backend="stacked")
    assert real.x.tobytes() == simulated.x.tobytes()
    for name in ("objective", "accuracy"):
        np.testing.assert_allclose(real[name], simulated[name], rtol=1e-6, err_msg=name)
    assert real.last["accuracy"] > 0.8 > real["accuracy"][0]
