"""The loader: equally many batches on all ranks, from their own samples, in a repeatable order."""

import itertools
import multiprocessing
import os
import random
import signal

import numpy as np
import pytest
import torch
from hypothesis import given, strategies as st
from scipy import sparse
from torch.utils.data import (
    ConcatDataset,
    Dataset,
    IterableDataset,
    Subset,
    TensorDataset,
    default_collate,
    get_worker_info,
)

import dectool
from dectool import optim, problems
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.problems.partition import Dirichlet


def batches(dataset, n=4, epochs=1, seed=0, **options):
    """Return the batches of each rank, one list for each epoch."""

    def program(comm):
        loader = optim.loader(dataset, comm, **options)
        return [list(loader) for _ in range(epochs)]

    return dectool.run(program, n=n, seed=seed, backend="sim").values


def numbers(ranks, part=0):
    """Return for each rank all values of a part of its samples, in order."""
    return [torch.cat([b[part] for epoch in one for b in epoch]).tolist() for one in ranks]


class Squares(Dataset):
    """Samples that are made when they are asked for."""

    def __len__(self):
        return 10

    def __getitem__(self, index):
        return torch.tensor(float(index)), index % 2


@pytest.mark.slow
@given(st.integers(1, 5), st.integers(1, 9), st.integers(5, 40), st.floats(0.2, 5.0))
def test_all_ranks_get_equally_many_batches_and_see_their_samples(n, size, count, alpha):
    labels = np.arange(count) % 3
    how = Dirichlet(alpha, seed=1, allow_empty=False, min_samples=0)
    parts = how(labels, n)
    if min(part.size for part in parts) == 0:
        return
    ranks = batches((np.arange(count), labels), n, batch_size=size, partition=how)
    most = -(-max(part.size for part in parts) // size)
    for rank, part, seen in zip(ranks, parts, numbers(ranks), strict=True):
        assert [len(batch[0]) for batch in rank[0]] == [size] * most
        assert set(seen) <= set(part.tolist())
        # Whatever is repeated comes after a whole pass.
        assert sorted(seen[: part.size]) == sorted(part.tolist())


def test_the_order_repeats_and_changes_with_epoch_rank_and_seed():
    data = (np.arange(64),)
    first = numbers(batches(data, epochs=2, batch_size=16))
    assert first == numbers(batches(data, epochs=2, batch_size=16))
    assert first[0][:16] != first[0][16:]
    assert sorted(first[0][:16]) == sorted(first[0][16:])
    assert first != numbers(batches(data, epochs=2, batch_size=16, seed=1))
    later = numbers(batches(data, batch_size=16, epoch=1))
    assert later == [one[16:] for one in first]


def test_the_global_generator_is_left_alone():
    torch.manual_seed(0)
    expected = torch.rand(1)
    torch.manual_seed(0)
    batches((np.arange(8),))
    assert torch.equal(torch.rand(1), expected)


@pytest.mark.parametrize(
    "dataset",
    [
        Squares(),
        Subset(Squares(), range(10)),
        ConcatDataset([Subset(Squares(), range(4)), Subset(Squares(), range(4, 10))]),
        (np.arange(10.0), np.arange(10) % 2),
        TensorDataset(torch.arange(10.0), torch.arange(10) % 2),
        (np.arange(10.0).astype(">f8"), [0, 1] * 5),
    ],
)
def test_any_data_set_is_split_by_its_labels(dataset):
    ranks = batches(dataset, n=2, batch_size=5, partition="by_class")
    assert [sorted(one) for one in numbers(ranks)] == [[0, 2, 4, 6, 8], [1, 3, 5, 7, 9]]
    assert [set(one) for one in numbers(ranks, 1)] == [{0}, {1}]


def test_a_data_set_of_ours_is_taken():
    ((x, y),) = batches(problems.digits(), n=1, batch_size=7)[0][0][:1]
    assert (x.dtype, x.shape, y.shape) == (torch.float32, (7, 64), (7,))


@pytest.mark.slow
def test_sparse_features_are_arrays_in_batches():
    data = problems.digits()
    thin = problems.Dataset(sparse.csr_array(data.X), data.y)
    for options in ({}, {"partition": "by_class"}, {"collate_fn": default_collate}):
        pairs = [batches(one, n=2, batch_size=7, **options)[1][0][0] for one in (data, thin)]
        assert all(torch.equal(*both) for both in zip(*pairs, strict=True))


def test_labels_may_be_given():
    ranks = batches((np.arange(4),), 2, batch_size=2, partition="by_class", labels=[0, 1, 1, 0])
    assert [sorted(one) for one in numbers(ranks)] == [[0, 3], [1, 2]]


def test_in_order_where_asked():
    assert numbers(
        batches((np.arange(4),), 2, batch_size=3, partition="contiguous", shuffle=False)
    )[1] == [2, 3, 2]


def test_two_loaders_have_orders_of_their_own():
    def program(comm):
        one, other = (list(optim.loader((np.arange(64),), comm, 64)) for _ in range(2))
        return one[0][0].tolist() == other[0][0].tolist()

    assert dectool.run(program, n=2).values == [False, False]


class Noise(Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        return torch.rand(())


@pytest.mark.slow
def test_workers_draw_other_numbers_on_each_rank_in_each_epoch():
    def draws(seed, epoch=0):
        ranks = batches(Noise(), n=2, seed=seed, batch_size=4, num_workers=1, epoch=epoch)
        return [batch.tolist() for rank in ranks for batch in rank[0]]

    first = draws(0)
    assert first == draws(0)
    seen = [*first, *draws(1), *draws(0, epoch=1)]
    assert len({tuple(one) for one in seen}) == len(seen)


def test_a_collate_function_gets_samples():
    data = (torch.arange(12).reshape(4, 3), torch.arange(4))
    ((batch,),) = batches(data, 1, batch_size=4, shuffle=False, collate_fn=list)[0]
    assert [y.item() for _, y in batch] == [0, 1, 2, 3]


class Named(Squares):
    def __getitem__(self, index):
        return {"x": index, "y": index % 2}


class Stream(IterableDataset):
    """Shuffles with the global generator; optionally splits itself among workers."""

    def __init__(self, count=12, splits=False):
        self.count, self.splits = count, splits

    def __len__(self):
        return self.count

    def __iter__(self):
        samples = list(range(self.count))
        if self.splits and (info := get_worker_info()):
            samples = samples[info.id :: info.num_workers]
        random.shuffle(samples)
        return iter(samples)


@pytest.mark.parametrize(
    ("dataset", "options", "error", "words"),
    [
        ((np.arange(3), np.arange(4)), {}, ArgumentError, "arrays of 3 and 4 rows"),
        ((np.array(["a"]),), {}, ArgumentTypeError, r"dataset\[0\] has dtype <U1"),
        (iter(range(3)), {}, ArgumentTypeError, "iterator.*map-style"),
        (Stream(), {"partition": "by_class"}, ArgumentError, "by_class.*map-style"),
        (Stream(), {"shuffle": True}, ArgumentError, "shuffle=True needs a map-style"),
        ((np.arange(9),), {"batch_size": 0}, ArgumentError, "batch_size=0"),
        ((np.arange(9),), {"drop_last": True}, ArgumentError, "drop_last=.*leave it out"),
        (
            (np.ones((9, 2)),),
            {"partition": "by_class"},
            ArgumentError,
            r"labels has shape \(9, 2\)",
        ),
        ((np.arange(9),), {"partition": "by_clas"}, ArgumentError, "by_class"),
        (Named(), {"partition": "by_class"}, ArgumentError, "a dict .* pass labels="),
        ((np.arange(3),), {}, ArgumentError, "4 ranks but only 3 samples"),
    ],
)
def test_what_cannot_be_split_is_refused(dataset, options, error, words):
    with pytest.raises(error, match=words):
        batches(dataset, **options)


@pytest.mark.parametrize("taken", [0, 3, 4, 6])
def test_a_loader_goes_on_where_another_was(taken):
    def program(comm):
        first, second = (optim.loader((np.arange(16),), comm, batch_size=2) for _ in range(2))
        second._order._number = first._order._number
        batches = (batch[0].tolist() for _ in range(3) for batch in first)
        for _ in range(taken):
            next(batches)
        second.load_state_dict(first.state_dict())
        return list(batches), [batch[0].tolist() for _ in range(3) for batch in second]

    for expected, got in dectool.run(program, n=2).values:
        assert got[: len(expected)] == expected
        assert len(expected) == 12 - taken


def listed(epoch):
    return [batch.tolist() for batch in epoch]


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
def test_a_stream_is_covered_once_in_equally_many_batches(size):
    for count in range(21):
        ranks = [listed(rank[0]) for rank in batches(Stream(count), 3, batch_size=size)]
        steps = -(-count // (3 * size))
        assert [len(rank) for rank in ranks] == [steps] * 3
        assert all(1 <= len(batch) <= size for rank in ranks for batch in rank)
        seen = [sample for rank in ranks for batch in rank for sample in batch]
        assert set(seen) == set(range(count))
        assert len(seen) == max(count, 3 * steps)


def test_drop_last_keeps_the_full_batches_of_a_stream():
    for (epoch,) in batches(Stream(17), 2, batch_size=3, drop_last=True):
        assert [len(batch) for batch in epoch] == [3, 3]


@pytest.mark.slow
@pytest.mark.parametrize("splits", [False, True])
def test_workers_do_not_change_the_batches_of_a_stream(splits):
    def read(**options):
        ranks = batches(Stream(13, splits), 2, epochs=2, batch_size=2, **options)
        return [listed(epoch) for rank in ranks for epoch in rank]

    expected = read()
    assert expected[0] != expected[1]
    assert read(num_workers=2, persistent_workers=True) == expected


@pytest.mark.slow
def test_a_presharded_stream_is_not_split_again():
    for (epoch,) in batches(Stream(splits=True), 2, partition="presharded", num_workers=2):
        assert [sorted(batch) for batch in listed(epoch)] == [[*range(k, 12, 2)] for k in (0, 1)]


class Augmented(Noise):
    def __getitem__(self, index):
        return torch.tensor([index, torch.rand(()), random.random(), np.random.rand()])  # noqa: NPY002


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("taken", [4, 5])
@pytest.mark.parametrize(
    ("dataset", "options"),
    [
        (Augmented(), {"num_workers": 1}),
        (Augmented(), {"num_workers": 2, "persistent_workers": True}),
        (Stream(8), {}),
        (Stream(8, splits=True), {"num_workers": 2, "partition": "presharded"}),
    ],
)
def test_resuming_reproduces_batches_and_their_randomness(dataset, options, taken):
    def program(comm, state=None):
        loader = optim.loader(dataset, comm, batch_size=2, **options)
        stream = (batch for _ in range(3) for batch in loader)
        if state:
            loader.load_state_dict(state)
        else:
            list(itertools.islice(stream, taken))
        return loader.state_dict(), listed(itertools.islice(stream, 3))

    ((state, expected),) = dectool.run(program, n=1).values
    assert dectool.run(program, n=1, args=(state,)).values == [(state, expected)]


class Preempted(Noise):
    def __getitem__(self, index):
        os.kill(os.getpid(), signal.SIGTERM)
        return index


@pytest.mark.slow
def test_workers_outlive_a_sigterm_that_the_rank_handles():
    def program(comm):
        before = set(multiprocessing.active_children())
        loader = optim.loader(Preempted(), comm, 4, num_workers=1, persistent_workers=True)
        count = len(list(loader))
        (worker,) = set(multiprocessing.active_children()) - before
        while worker.is_alive():
            worker.terminate()
            worker.join(0.1)
        return count, worker.exitcode

    previous = signal.signal(signal.SIGTERM, lambda *_: None)
    try:
        assert dectool.run(program, n=1).values == [(2, 0)]
    finally:
        signal.signal(signal.SIGTERM, previous)
