"""Generated scripts give the same models with ``allreduce`` as without a strategy."""

import pytest

from tests.optim.differential import unchanged

COUNT = 72
BATCH = 4


def test_the_programs_of_this_test_have_every_option():
    programs = [*map(unchanged.draw, range(COUNT))]
    for wrapper, options in unchanged.OPTIONS.items():
        for name, values in options.items():
            drawn = {program[name] for program in programs if program["wrapper"] == wrapper}
            assert drawn == set(values), (wrapper, name)
    for name, values in unchanged.COMMON.items():
        assert {program[name] for program in programs} >= set(values), name


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.sample(1)
@pytest.mark.parametrize("first", range(0, COUNT, BATCH))
def test_all_ranks_agree_to_rounding(first, tmp_path):
    seeds = range(first, first + BATCH)
    assert unchanged.compare(seeds, "allreduce", tmp_path) == dict.fromkeys(seeds, "equal")
