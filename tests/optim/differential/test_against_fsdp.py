"""A strategy between the workers of generated FSDP2 programs, against FSDP2 and the DDP wrapper."""

import pytest

from tests.integrations.launch import DECTOOL, call
from tests.optim.differential import sharded

COUNT, BATCH = 24, 4
# Several fragments of a shard are not those of the whole model.
STRATEGIES = ["allreduce", "diloco:every=3", "streaming_diloco:every=3,fragments=1", "awc", "atc"]


def test_the_programs_of_this_test_have_every_ingredient():
    programs = [*map(sharded.Program.draw, range(COUNT))]
    for name, values in sharded.CHOICES.items():
        assert {one.choices[name] for one in programs} == set(values)
    assert set().union(*(one.flags for one in programs)) == set(sharded.FLAGS)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.sample(1)
@pytest.mark.parametrize("first", range(0, COUNT, BATCH))
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_the_outputs_agree_to_rounding(strategy, first, tmp_path):
    options = ["-n", 4, "--ranks-per-node", 2, "--strategy", strategy]
    output = call(*DECTOOL, sharded.__file__, *options, "--", first, BATCH, tmp_path)
    assert f": {BATCH} equal" in output, output
