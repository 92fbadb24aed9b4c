"""A name that looks like a missing value is kept, or refused until ``na_values`` settles it."""

import json

import pytest

from dectool import problems
from dectool.errors import ArgumentTypeError, DataError


@pytest.fixture
def load(tmp_path):
    def load_text(text, **options):
        (tmp_path / "table.csv").write_text(text)
        return problems.load_data(tmp_path / "table.csv", **options)

    return load_text


def tabulate(labels):
    return "size,kind\n" + "".join(f"{k + 2}.5,{label}\n" for k, label in enumerate(labels))


def list_labels(data):
    return [data.classes[label] for label in data.y] if data.classes else data.y.tolist()


@pytest.mark.parametrize("large", [0, 10**9])
@pytest.mark.parametrize("missing", ["error", "drop", "mean"])
@pytest.mark.parametrize(
    "labels", [[*"+--+"], [*"-" * 150, "+"], [*"+" * 150, "-"], [*"+-0-00"], ["++", "--", "-"]]
)
def test_a_minus_is_a_class_beside_a_plus(load, monkeypatch, labels, missing, large):
    monkeypatch.setattr("dectool._tables._read._LARGE", large)
    assert list_labels(load(tabulate(labels), missing=missing)) == labels


def test_a_minus_is_a_category_beside_a_plus(load):
    data = load("rh,size,y\n+,1,0\n-,-,1\n-,3,0\n", categories="one-hot", missing="mean")
    assert data.features == ("rh=+", "rh=-", "size")
    assert data.X.tolist() == [[1, 0, 1], [0, 1, 2], [0, 1, 3]]


@pytest.mark.parametrize("missing", ["error", "drop", "mean"])
@pytest.mark.parametrize(
    "labels",
    [
        ["flu", "None", "cold"],
        ["flu", "-", "cold"],
        ["EU", "NA", "AS"],
        ["yes", "none", *["no"] * 150, "maybe"],
        ["None"] * 150 + ["flu"],
        ["None", "None"],
    ],
)
def test_a_mark_among_names_needs_na_values(load, labels, missing):
    with pytest.raises(DataError, match=rf"'{labels[1]}' in column 2 \(kind\) .*na_values=\[\]"):
        load(tabulate(labels), missing=missing)
    assert list_labels(load(tabulate(labels), missing=missing, na_values=[])) == labels


def test_the_advice_keeps_the_other_marks_missing(load):
    text = tabulate(["flu", "None", "?", "", "cold"])
    with pytest.raises(DataError, match=r"na_values=\['\?'\] if .* na_values=\['\?', 'None'\] if"):
        load(text, missing="drop")
    assert list_labels(load(text, missing="drop", na_values="?")) == ["flu", "None", "cold"]
    assert list_labels(load(text, missing="drop", na_values=["?", "None"])) == ["flu", "cold"]
    with pytest.raises(DataError, match=r"line 3: column 2 contains 'None'.*missing='drop'"):
        load(text, na_values=["None"])


@pytest.mark.parametrize(
    ("labels", "kept"),
    [
        ([1, "None", 0, "-"], [1, 0]),
        (["yes", "None", "no", "-"], ["yes", "no"]),
        (["cat", "NA", "", "?", "NULL", "nan", "dog"], ["cat", "dog"]),
    ],
)
def test_other_marks_are_missing(load, labels, kept):
    assert list_labels(load(tabulate(labels), missing="drop")) == kept


def test_a_category_named_none_needs_na_values_too(load):
    text = "veneer,size,y\nNone,1,0\nbrick,-,1\nbrick,3,0\n"
    with pytest.raises(DataError, match=r"'None' in column 1 \(veneer\)"):
        load(text, categories="one-hot", missing="mean")
    data = load(text, categories="one-hot", missing="mean", na_values=[])
    assert data.X.tolist() == [[1, 0, 1], [0, 1, 2], [0, 1, 3]]


def test_na_values_add_to_the_marks_among_numbers(load):
    text = "a,b,y\n-999.0,unknown,0\n1,unknown,1\n?,2,0\n3,unknown,1\n"
    data = load(text, missing="mean", na_values=[-999, "unknown"])
    assert data.X.tolist() == [[2, 2], [1, 2], [2, 2], [3, 2]]
    with pytest.raises(DataError, match=r"line 2: .*'-999.0'.*missing='drop'"):
        load(text, na_values=[-999, "unknown"])
    with pytest.raises(ArgumentTypeError, match="na_values="):
        load(text, na_values={"a": -999})


@pytest.mark.parametrize("labels", [["-", "+"], ["None", "flu"]])
def test_like_settles_the_names(load, labels):
    train = load(tabulate(labels), na_values=None if "+" in labels else [])
    assert list_labels(load(tabulate(labels[:1] * 2), like=train)) == labels[:1] * 2
    json.dumps(train.reading.as_dict())


def test_like_settles_the_missing_values(load):
    train = load(tabulate(["flu", "None", "cold"]), na_values=["None"], missing="drop")
    assert list_labels(load(tabulate(["None", "flu"]), like=train, missing="drop")) == ["flu"]


def test_a_column_whose_values_begin_late_is_kept(load):
    data = load("a,b,y\n" + "1,,0\n" * 150 + "2,5,1\n", missing=0)
    assert data.X[-2:].tolist() == [[1, 0], [2, 5]]


def test_a_libsvm_class_may_have_a_number_sign(load):
    data = load("C# 1:2 # remark\nC 2:3#remark\n")
    assert (list_labels(data), data.X.tolist()) == (["C#", "C"], [[2, 0], [0, 3]])


def test_a_mark_beside_a_single_truth_value_may_be_a_category(load):
    text = "phone,car,kind\nnone,yes,none\nyes,no,yes\nyes,none,none\n"
    options = {"categories": "one-hot", "missing": "mean"}
    with pytest.raises(DataError, match=r"\(phone\).*=\[\] if it is a name.*=\['none'\] if"):
        load(text, **options)
    data = load(text, na_values=[], **options)
    assert data.X.tolist() == [[1, 0, 1], [0, 1, 0], [0, 1, 0.5]]
    assert list_labels(data) == ["none", "yes", "none"]
    test = load("phone,car,kind\nyes,none,yes\nyes,yes,yes\n", like=data, **options)
    assert test.X.tolist() == [[0, 1, 0.5], [0, 1, 1]]


def test_a_late_name_among_truth_values_is_no_gap(load):
    text = "car,y\n" + "yes,0\nno,1\n" * 60 + "maybe,1\n"
    with pytest.raises(DataError, match=r"\(car\) is categorical"):
        load(text, missing="mean")
    assert load(text, categories="one-hot").features == ("car=maybe", "car=no", "car=yes")
