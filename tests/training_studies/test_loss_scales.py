"""No comparison judges losses of different scales."""

import math

import pytest

from dectool import Comparison
from dectool._training.studies._loss_scales import FirstLoss, find_loss_scales
from tests.results.test_ranking import runs

DDP = runs("ddp", [2.0, 2.1, 1.9], 10.0)
HALF = runs("ddp:fp16", [2.0, 2.1, 1.9], 5.0)
LOCAL = runs("localsgd", [1.0, 1.06, 0.94])
CONTROL = runs("no communication", [1.2, 1.3, 1.1], 0.5)


def compare(*groups, **about):
    about = {"problem": "train.py", "metric": "val", **about}
    return Comparison([run for group in groups for run in group], about)


@pytest.mark.parametrize("target", [None, 2.5])
@pytest.mark.parametrize("baseline", ["ddp", "localsgd"])
def test_losses_of_different_scales_get_no_verdict(baseline, target):
    ranking = compare(DDP, LOCAL, loss_scales={"ddp": 2}).ranking(baseline=baseline, target=target)
    assert ranking.decision == "cannot tell"
    assert "ddp exceed those of localsgd by a factor of 2" in ranking.verdict
    assert "average_tokens_across_devices=False" in ranking.verdict
    first, other = ranking
    assert first.strategy == baseline
    assert {other.quality, other.final_verdict, other.time_verdict} == {"undecided"}
    numbers = other.speedup, other.difference, other.time_to_target, other.steps_to_target
    assert all(map(math.isnan, numbers))
    for text in (repr(ranking), ranking._summarize(), ranking._html(), str(ranking.to_records())):
        assert "better" not in text
        assert "worse (" not in text
    assert "nan" not in repr(ranking)


def test_no_run_reaches_a_target_on_another_scale():
    comparison = compare(DDP, LOCAL, loss_scales={"ddp": 2})._with_target()
    assert {run.algorithm for run in comparison if run.reached} == {"ddp"}


def test_a_comparison_without_the_entry_keeps_its_ranking():
    ranking = compare(DDP, LOCAL).ranking()
    assert (ranking.decision, ranking["localsgd"].quality) == ("switch", "better")


def test_equal_scales_keep_their_verdict_also_beside_a_control_of_another_scale():
    scales = {"ddp": 2, "ddp:fp16": 2}
    assert str(compare(DDP, HALF, loss_scales=scales)) == str(compare(DDP, HALF))
    ranking = compare(DDP, HALF, CONTROL, loss_scales=scales).ranking(margin=0.1)
    assert ranking.verdict.startswith("Switch to ddp:fp16")
    assert "does as well" not in ranking.verdict
    assert ranking["no communication"].quality == "undecided"
    (note,) = (note for note in ranking.notes if "without communication" in note)
    assert note.startswith("On another scale of the loss")


def test_the_scales_survive_saving_and_joining(tmp_path):
    comparison = compare(DDP, LOCAL, loss_scales={"ddp": 2})
    path = comparison.save(tmp_path / "comparison.json")
    assert "better" not in path.read_text()
    assert str(Comparison.load(path)) == str(comparison)
    joined = compare(LOCAL) + compare(DDP, loss_scales={"ddp": 2})
    assert "different scales" in joined.ranking().verdict


@pytest.mark.parametrize(
    ("ddp", "local", "factor", "expected"),
    [
        pytest.param([8.0, 8.4], [2.0, 2.1], 4, {"ddp": 4}, id="seen"),
        pytest.param([8.0, 8.4], [2.0, 2.1], 1, {"ddp": 4}, id="not seen"),
        pytest.param([9.0, 9.4], [3.0, 3.1], 4, {"ddp": 4}, id="on one term"),
        pytest.param([math.nan] * 2, [2.0, 2.1], 4, {"ddp": 4}, id="no first loss"),
        pytest.param([2.0, 2.1], [2.0, 2.1], 4, {}, id="undone by a subclass"),
        pytest.param([2.0, 2.1], [2.0, 2.1], 1, {}, id="equal"),
        pytest.param([8.0, 2.1], [2.0, 2.1], 1, {}, id="in one seed"),
        pytest.param([0.0, 0.0], [0.0, 0.0], 1, {}, id="zero"),
    ],
)
def test_the_first_losses_and_the_seen_factor_give_the_scales(ddp, local, factor, expected):
    starts = [
        *((run, FirstLoss(value, 4, factor)) for run, value in zip(DDP, ddp, strict=False)),
        *((run, FirstLoss(value, 4)) for run, value in zip(LOCAL, local, strict=False)),
    ]
    assert find_loss_scales(starts) == expected


def test_a_stored_run_without_the_factor_has_the_scale_of_a_new_one_that_starts_alike():
    starts = [(DDP[0], FirstLoss(4.0, 2)), (HALF[0], FirstLoss(4.0, 2, 2))]
    assert find_loss_scales(starts) == {}
    starts.append((LOCAL[0], FirstLoss(2.0, 2)))
    assert find_loss_scales(starts) == {"ddp": 2, "ddp:fp16": 2}


def test_a_swept_value_that_doubles_the_loss_is_no_scale():
    starts = [
        (runs(name, [1.0], weight=weight)[0], FirstLoss(weight, 2))
        for name in ("ddp", "localsgd")
        for weight in (1.0, 2.0)
    ]
    assert find_loss_scales(starts) == {}
