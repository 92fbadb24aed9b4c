"""Losses, types of samples, collators and in-place operations, against a loop with a DataLoader."""

import pytest

from tests.problems import programs
from tests.problems.programs import Program, check_program

pytestmark = pytest.mark.slow

FEATURES = {
    "loss": programs.LOSSES,
    "samples": programs.SAMPLES,
    "collator": programs.COLLATORS,
    "in_place": programs.IN_PLACE,
}


@pytest.mark.sample(10)
@pytest.mark.parametrize(
    ("feature", "name"), [(feature, name) for feature in FEATURES for name in FEATURES[feature]]
)
def test_each_feature_trains_as_in_a_loop_or_names_a_remedy(feature, name):
    check_program(Program(**{feature: name}))


@pytest.mark.sample(6)
@pytest.mark.parametrize("seed", range(100))
def test_generated_programs_train_as_in_a_loop_or_name_a_remedy(seed):
    check_program(programs.generate_program(seed))
