"""Random draws on "stacked": those of all ranks together equal those of each alone."""

import warnings

import numpy as np
import pytest

import dectool
from dectool.errors import ArgumentError, UnsupportedOperation

FOUR = np.array([1.0, 2.0, 3.0, 4.0])

DRAWS = {
    "normal, a vector of means": lambda rng: rng.normal(FOUR),
    "normal, means by name": lambda rng: rng.normal(loc=FOUR, scale=0.1, size=4),
    "choice, what from": lambda rng: rng.choice(FOUR, 2),
    "choice, with probabilities": lambda rng: rng.choice(4, 2, p=FOUR / 10),
    "permutation": lambda rng: rng.permutation(FOUR),
    "permutation of rows": lambda rng: rng.permutation(np.arange(12).reshape(4, 3)),
    "dirichlet": lambda rng: rng.dirichlet(FOUR),
    "multivariate normal": lambda rng: rng.multivariate_normal(FOUR, np.diag(FOUR)),
    "integers, limits": lambda rng: rng.integers(np.array([10, 20, 30, 40])),
    "a list": lambda rng: rng.normal([0.0, 1.0, 2.0, 3.0]),
}


def alike(program, n):
    sim, stacked = (dectool.run(program, n, backend=b).values for b in ("sim", "stacked"))
    for rank in range(n):
        np.testing.assert_array_equal(np.asarray(stacked[rank]), np.asarray(sim[rank]))


@pytest.mark.parametrize("n", [3, 4])
@pytest.mark.parametrize("name", DRAWS)
def test_the_shape_of_an_argument_changes_nothing(name, n):
    alike(lambda comm: DRAWS[name](comm.rng("x")), n)


@pytest.mark.parametrize(
    "draw",
    [
        lambda comm: comm.rng("x").normal(comm.per_rank(lambda rank: 10.0 * rank)),
        lambda comm: comm.rng("x").normal(comm.per_rank(lambda rank: FOUR + rank)),
        lambda comm: comm.rng("x").integers(100 * (comm.rank + 1), size=3),
        lambda comm: comm.rng("x").normal(0.5 * comm.rank),
        lambda comm: comm.rng("x").poisson(comm.rng("rate").uniform(1.0, 9.0), size=2),
        lambda comm: comm.rng("x").permutation(comm.rng("what").normal(size=4)),
    ],
)
def test_what_belongs_to_ranks_is_handed_to_each(draw):
    alike(draw, 4)


def test_a_selection_by_rank_is_asked_for_in_words():
    def program(comm):
        return comm.rng("x").normal(FOUR[comm.rank])

    with pytest.raises(ArgumentError, match="argument 0 of normal is an array with 4 entries"):
        dectool.run(program, 4, backend="stacked")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        alike(lambda comm: comm.rng("x").normal(comm.per_rank(FOUR.__getitem__)), 4)
        alike(lambda comm: comm.rank + comm.rng("x").choice(4, p=np.full(4, 0.25)), 4)


def test_what_is_written_into_needs_a_row_for_each_rank():
    def program(comm):
        rows = comm.per_rank(lambda rank: np.arange(5))
        comm.rng("x").shuffle(rows)
        return rows

    alike(program, 3)
    with pytest.raises(UnsupportedOperation, match="shuffle modifies argument 0"):
        dectool.run(lambda comm: comm.rng("x").shuffle(np.arange(5)), 3, backend="stacked")


def test_the_ranks_are_an_index_of_which_pytorch_does_not_warn():
    def program(comm):
        assert comm.rank.flags.writeable  # PyTorch warns only once in a process

    dectool.run(program, 4, backend="stacked")


def test_an_augmented_assignment_changes_no_other_name_of_the_rank():
    def program(comm):
        peer = rank = comm.rank
        peer += 1
        return 100 * comm.rank + 10 * rank + peer

    alike(program, 4)
