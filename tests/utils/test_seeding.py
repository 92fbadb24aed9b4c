"""Generators that are seeded together are those that NumPy seeds one by one."""

import hashlib
import pickle

import numpy as np
import pytest

import dectool
from dectool import algorithms, compression, problems
from dectool._seeds import _seeding
from dectool._user_code._global_generators import changed_since, global_states, set_global_states
from dectool.communicator._random import create_streams, generator
from dectool.compression._randomk import places_of
from tests.solving import same_bits


@pytest.mark.parametrize("words", [4, 8])
def test_the_hash_is_numpys_and_a_wrong_one_is_replaced(monkeypatch, words):
    entropy = np.random.default_rng(0).integers(2**32, size=(9, words), dtype=np.uint32)
    expected = [np.random.SeedSequence(row).generate_state(4, np.uint64) for row in entropy]
    assert np.array_equal(_seeding._hash_columns(entropy.T), expected)
    monkeypatch.setattr(_seeding, "_hash_columns", lambda _: np.zeros((9, 4), np.uint64))
    assert np.array_equal(_seeding.hash_seeds(entropy), expected)


@pytest.mark.parametrize("seed", [0, np.int64(7), 2**70 + 1, 2**128])
def test_streams_draw_spawn_and_pickle_as_numpys(seed):
    for number in (None, 0, 31, 32, 2**32 - 1, 2**32):
        for rank, rng in enumerate(create_streams(seed, 9, "noise", number)):
            expected = generator(seed, rank, "noise", number)
            assert rng.random() == expected.random()
            assert rng.spawn(1)[0].random() == expected.spawn(1)[0].random()
            assert pickle.dumps(rng) == pickle.dumps(expected)


@pytest.mark.parametrize("seed", [0, np.int64(7), 2**70 + 1, 2**128])
@pytest.mark.parametrize("number", [0, np.int64(5), 2**32 - 1, 2**32])
def test_a_numbered_stream_has_the_key_of_its_rank_purpose_and_number(seed, number):
    purpose = np.frombuffer(hashlib.sha256(b"noise").digest()[:8], "<u4").tolist()
    sequence = np.random.SeedSequence(seed, spawn_key=(3, *purpose, number))
    rng, expected = generator(seed, 3, "noise", number), np.random.default_rng(sequence)
    assert rng.random() == expected.random()
    assert rng.spawn(2)[1].random() == expected.spawn(2)[1].random()


def test_each_simulated_rank_reads_its_own_global_state():
    def program(comm):
        before = global_states(["numpy"])
        comm.barrier()
        if comm.rank == 1:
            np.random.normal()  # noqa: NPY002
        comm.barrier()
        return before["numpy"], bool(changed_since(before))

    states, changes = zip(*dectool.run(program, n=3, backend="sim").values, strict=True)
    assert len(set(states)) == 3
    assert changes == (False, True, False)


def test_random_k_decodes_many_seeds_as_it_does_one():
    seeds = [2**64 - 1, 0, 0, *(3**power for power in range(40))]
    heads = np.array(seeds, "<u8")[:, None].view(np.uint8)
    expected = [places_of(seed, 50, 4) for seed in seeds]
    assert np.array_equal(compression.RandomK(4).decode_indices(heads, 50, 4), expected)


def test_noise_is_that_of_sim():
    problem = problems.Averaging(np.eye(9)).with_noise(1.0).with_noise(0.5)
    method = algorithms.ATC(0.1)
    same_bits(
        dectool.solve(method, problem, steps=3),
        dectool.solve(method, problem, steps=3, backend="sim"),
    )


def test_a_spare_normal_number_is_seen_in_a_state_that_was_read_without_one():
    def draw(count):
        np.random.seed(0)  # noqa: NPY002
        np.random.normal(size=count)  # noqa: NPY002
        return global_states(["numpy"])

    without = draw(2)
    draw(4)
    spare = draw(1)
    assert spare["numpy"][0] == without["numpy"][0]
    assert spare != without
    for states in (without, spare, without):
        set_global_states(states)
        assert global_states(["numpy"]) == states
