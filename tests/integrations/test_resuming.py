"""A rank that rejoins under Trainer or Lightning starts at the step of the others."""

import json

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset

from tests.integrations.launch import DECTOOL, SCRIPTS, call

pytestmark = pytest.mark.slow


def list_batches(framework, rank):
    """Return the steps and batches of a rank of three that never fails, over 6 epochs."""
    batches = []
    for epoch in range(6):
        if framework == "trainer":  # the ranks take turns with the batches of a permutation
            order = torch.randperm(42, generator=torch.Generator().manual_seed(42 + epoch))
            own = order.view(7, 3, 2)[:, rank]
        else:
            sampler = DistributedSampler(range(42), 3, rank)
            sampler.set_epoch(epoch)
            own = torch.tensor([*sampler]).view(7, 2)
        batches += [[4 * epoch + index // 2, one] for index, one in enumerate(own.tolist())]
    return batches


@pytest.mark.parametrize("framework", ["trainer", "lightning"])
@pytest.mark.sample(1)
def test_restarted_ranks_load_only_the_batches_from_the_step_of_the_others(framework, tmp_path):
    # Rank 0 finds no checkpoint when it restarts, and rank 1 loads one that rank 0 has saved since.
    faults = "--fault=crash:0,at=1.5,restart_after=8", "--fault=crash:1,at=24.5,restart_after=6"
    options = "-n", 3, "--strategy=allreduce", "--missing=self", "--compute=constant:1", *faults
    call(*DECTOOL, SCRIPTS / "rejoining.py", *options, "--", framework, tmp_path, "--resume")
    ranks = [json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(3)]
    starts = [one["batches"][0][0] for one in ranks]
    assert [divmod(step, 4) for step in starts] == [(1, 1), (4, 0), (0, 0)]
    for rank, one in enumerate(ranks):
        assert one["batches"] == list_batches(framework, rank)[-len(one["batches"]) :]
        assert one["loaded"] == [x for _, batch in one["batches"] for x in batch]
        assert (one["steps"], one["weights"]) == (24, ranks[2]["weights"])
    if framework == "trainer":  # 8 evaluations, of which the first is the best
        logged = [*sorted(2 * [*range(3, 25, 3)]), 24]
        assert [one["kept"] for one in ranks] == 3 * [[7, logged, 42]]
        files = tmp_path.glob("checkpoint-*/trainer_state.json")
        saved = {x.parent.name: json.loads(x.read_text())["global_step"] for x in files}
        assert saved == {f"checkpoint-{step}": step for step in range(6, 25, 3)}
    else:  # 6 validations, and an average of the weights after each step
        assert [one["kept"] for one in ranks] == 3 * [[5, 24]]
        saved = {x.stem: torch.load(x)["global_step"] for x in tmp_path.glob("*.ckpt")}
        assert saved == {f"step={step}": step for step in range(6, 25, 3)}


class Indexed(Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        return index


class Streamed(IterableDataset):
    def __iter__(self):
        return iter(range(8))


@pytest.mark.parametrize(
    "make",
    [
        lambda: DataLoader(Indexed(), None),
        lambda: DataLoader(Streamed(), 2),
        lambda: [DataLoader(Indexed(), 1), DataLoader(Indexed(), 4)],
    ],
    ids=["unbatched", "iterable", "cycled"],
)
@pytest.mark.filterwarnings("ignore:.*LeafSpec:FutureWarning")  # from Lightning
def test_lightning_fetcher_skips_the_start_of_one_pass_only(make):
    from lightning.pytorch.loops.fetchers import _PrefetchDataFetcher
    from lightning.pytorch.utilities import CombinedLoader

    from dectool.integrations._resuming._lightning import _restart_fetcher

    def read_rest():
        return [str(batch) for batch, _, _ in iter(fetcher.__next__, None)]

    fetcher = _PrefetchDataFetcher()
    fetcher.setup(CombinedLoader(make(), "max_size_cycle"))
    iter(fetcher)
    whole = read_rest()
    _restart_fetcher(fetcher, 3)
    assert read_rest() == whole[3:] != []
    iter(fetcher)
    assert read_rest() == whole
