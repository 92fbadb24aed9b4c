"""Long runs do what the printed statements say."""

import pytest

from dectool import algorithms, topology
from tests.theory.proofs.drawn import Draw, Hidden
from tests.theory.proofs.statements import check, judge

pytest.importorskip("clarabel", reason="needs the extra opt")
pytestmark = pytest.mark.slow

SAMPLE = {
    2: ["no proof", "diverges"],
    3: ["cycle"],
    6: ["optimum"],
    8: ["optimum"],
    9: ["optimum"],
    19: ["floor"],
    30: ["optimum"],
}


@pytest.mark.parametrize("seed", SAMPLE)
def test_a_fixed_sample(seed):
    assert check(seed)[2] == SAMPLE[seed]


@pytest.mark.parametrize("seed", range(39))
def test_no_statement_is_false(seed):
    _, statement, verdicts = check(seed)
    assert not any(verdict.startswith("FALSE") for verdict in verdicts), statement


@pytest.mark.parametrize(
    ("build", "statement", "verdict"),
    [
        (algorithms.ATC, "may not be the optimum with rate 0.98", "fixed point"),
        (algorithms.ATC, "may not be the optimum with rate 0.977", "FALSE: rate"),
        (algorithms.ATC, "converges to the optimum with rate 0.98", "FALSE: optimum"),
        (algorithms.ATC, "No rate. The long-run average is at most 1e-9", "FALSE: floor"),
        (algorithms.LocalSGD, "may not be the optimum with rate 0.98", "FALSE: rate"),
        (lambda lr: Hidden(lr, 1.05, "mean"), "the optimum with rate 0.98", "FALSE: diverges"),
    ],
    ids=["true", "rate", "bias", "floor", "cycle", "hidden mode"],
)
@pytest.mark.filterwarnings("ignore:.*diverged")
def test_a_false_statement_would_be_noticed(build, statement, verdict):
    draw = Draw(2)
    draw.algorithm = build(0.02 / draw.mu)
    draw.graphs = topology.path(draw.n)
    assert judge(draw, statement) == [verdict]
