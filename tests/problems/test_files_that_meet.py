"""Files that are used together agree on numbers, means and units, and errors name the cause."""

import itertools
import pickle

import numpy as np
import pytest

from dectool import problems
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.errors import ArgumentError, DataError
from dectool.problems.data._names import find_names


@pytest.fixture
def load(tmp_path):
    paths = (tmp_path / f"{k}.csv" for k in itertools.count())

    def load_text(text, read=problems.load_data, **options):
        path = next(paths)
        path.write_text(text)
        return read(path, **options)

    return load_text


def join(shards):
    return problems.from_functions(
        lambda x, A, y: x @ x, shards, shape=1, grad=lambda x, A, y: 2 * x
    )


@pytest.mark.parametrize(
    ("first", "second", "value"),
    [
        ("a;y\n1,5;0\n", "a;y\n2.250;0\n", 2250),
        ("a;y\n1,5;0\n", "a;y\n2,250;0\n", 2.25),
        ("a;y\n1,5;0\n", "a;y\n2.25;0\n", 2.25),
        ("a;y\n1,5;0\n", "a,y\n2.250,0\n", 2.25),
        ('a,y\n"1,5",0\n', 'a,y\n"2,250",0\n', 2.25),
        ("a\ty\n1.5\t0\n", "a\ty\n2,250\t0\n", 2250),
        ("a;y\n1.5;0\n", "a;y\n2,25;0\n", 2.25),
    ],
)
def test_like_settles_an_open_decimal_mark(load, first, second, value):
    assert load(second, like=load(first)).X.item() == value


@pytest.mark.parametrize("first", ["a;y\n1;0\n", "a,y\n1.5,0\n"])
def test_a_file_that_says_nothing_about_the_mark_settles_nothing(load, first):
    with pytest.raises(DataError, match="decimal="):
        load("a;y\n2,250;0\n", like=load(first))


def test_points_that_another_file_shows_to_be_thousands_are_refused(load):
    points, commas = "a;y\n2.250;0\n", "a;y\n1,5;0\n"
    with pytest.raises(ArgumentError, match="decimal=','"):
        load(commas, like=load(points))
    with pytest.raises(ArgumentError, match="decimal=','"):
        join([load("a;y\n1;0\n"), load(commas), load(points)])
    join([load(commas), load(points, decimal=",")])


TRAIN = "age,chol,color,y\n30,200,red,0\n50,?,red,1\n40,300,blue,0\n40,250,red,1\n"
OPTIONS = {"missing": "mean", "categories": "one-hot"}


@pytest.mark.parametrize(
    "text",
    [
        "age,chol,color,y\n60,?,?,0\n70,100,red,1\n",
        "age,chol,color,y\n60,?,?,0\n70,-,?,1\n",
        "age,chol,color,y\n60,,,0\n70,,,1\n",
        "y,color,notes,chol,age\n0,,,,60\n1,green,,1,70\n",
        "60,?,?,0\n70,1,red,1\n70,1,blue,1\n",
    ],
)
@pytest.mark.parametrize("prepare", [lambda data: data, problems.Dataset.standardized])
def test_gaps_get_the_means_of_like(load, text, prepare):
    train = prepare(load(TRAIN, **OPTIONS))
    label = None if "y" in text else -1
    test = load(text, like=train, label_column=label, **OPTIONS)
    assert test.X[0].tolist() == [60, 250, 0.25, 0.75]
    third = load("age,chol,color,y\n?,1,red,0\n", like=test, **OPTIONS)
    assert third.X[0, 0] == 40


def test_like_may_be_arrays(load):
    train = problems.Dataset([[1.0, 2.0], [3.0, 6.0]], [0, 1])
    assert load("5,?,0\n7,?,1\n", like=train, missing="mean").X.tolist() == [[5, 4], [7, 4]]


@pytest.mark.parametrize(("cell", "missing"), [("?", "mean"), ("", "mean"), ("?", "drop")])
def test_a_column_without_a_value_is_named(load, cell, missing):
    text = f"age,chol,y\n60,{cell},0\n70,{cell},1\n"
    with pytest.raises(DataError, match=r"every line of the column 'chol'.*features="):
        load(text, missing=missing)
    assert load(text, missing=missing, features=["age"]).X.tolist() == [[60], [70]]


def test_means_stay_out_of_keys_and_messages(load):
    data = load(TRAIN, **OPTIONS)
    assert pickle.loads(pickle.dumps(data)).reading._means[0] == 40
    assert find_names(data).reading._means == ()
    key = fingerprint(data)
    for name in ("_means", "_units", "_decimal_basis", "_na_values"):
        del vars(data.reading)[name]
    assert fingerprint(data) == key


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [
        ("size,y\n5 cm,0\n", "y,size\n0,50 mm\n", "'size' has '.m' in .* but '.m'"),
        ("a,b,y\n1,$5,0\n", "1,5 €,0\n2,6 €,1\n", "feature 2 has"),
        ("a,y\n1,$5\n", "a,y\n1,£5\n", "the label has"),
        ("a,y\n50%,0\n", "a,y\n0.5,0\n", "no unit"),
        ("a,y\nkW,\n1,0\n2,1\n", "a,y\nW,\n1,0\n2,1\n", "'kw'"),
    ],
)
def test_other_units_are_refused(load, first, second, message):
    with pytest.raises(ArgumentError, match=message):
        load(second, like=load(first))
    with pytest.raises(ArgumentError, match=message):
        join([load(first), load(second)])


def test_units_are_compared_between_all_shards(load):
    shards = [load(f"a,y\n5{unit},0\n") for unit in ("", " kg", "KG", " lb")]
    join(shards[:3])
    with pytest.raises(ArgumentError, match="'lb'"):
        join(shards)


@pytest.mark.parametrize("read", [problems.load_data, problems.load_csv, problems.load_libsvm])
@pytest.mark.parametrize(
    "text",
    [
        "3,6 2:1 7:3\n1,2 1:1\n",
        "3 2:1\n1,2 1:1\n",
        "2 7 6\n3,6 2:1\n1 1:1\n",
        " 2:1\n1,2 1:1\n",
        "# scene\nsea,sky 1:1 2:1\nsea 1:1\n",
    ],
)
def test_multi_label_libsvm_is_named(load, read, text):
    with pytest.raises(DataError, match="multi-label"):
        load(text, read)


def test_a_time_in_the_last_column_is_no_pair(load):
    assert load("size,when\n1,Mon 10:30\n2,Tue 11:00\n").classes == ("Mon 10:30", "Tue 11:00")


@pytest.mark.parametrize("large", [0, 10**9])
@pytest.mark.parametrize("rows", [2, 60])
@pytest.mark.parametrize(
    ("header", "again", "lines"),
    [
        ("a,b,y", "a,b,y", "1,2,0\n3,4,1\n"),
        ("a,b,y", "\ufeffb,a,y", "1,2,cat\n3,4,dog\n"),
        ("a,b,y", "a,b,y", "red,big,cat\nblue,small,cat\n"),
        (",a,y", ",a,y", "0,2,0\n1,4,1\n"),
        ("# a b y", "# a b y", "1 2 0\n3 4 1\n"),
    ],
)
def test_a_repeated_header_is_named(load, monkeypatch, header, again, lines, rows, large):
    monkeypatch.setattr("dectool._tables._read._LARGE", large)
    with pytest.raises(DataError, match=f"line {2 * rows + 2}, repeats the header"):
        load(f"{header}\n{lines * rows}{again}\n{lines}", categories="one-hot", missing="drop")


def test_a_repeated_sample_of_words_is_no_header(load):
    assert len(load("red,apple\nyellow,banana\n" * 3, categories="one-hot", label_column=1)) == 6


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("a,b,kind\n1,2,cat\n", "a,b\n1,2\n"),
        ("a,b,y\n1,2,0\n", "b,a\n1,2\n"),
        ("a,b,y\n1,2,0\n", "a,b,y\n1,2,\n"),
        ("a,b,y\n1,2,0\n", "a,b,y\n1,2,?\n"),
        ("a,b,y\n1,2,cat\n", "a,b,y\n1,2,?\n"),
        ("5,2,0\n7,2,1\n", "5,2\n7,2\n"),
    ],
)
def test_a_file_without_the_label_says_so(load, first, second):
    with pytest.raises((ArgumentError, DataError), match="lacks the label"):
        load(second, like=load(first))


def test_a_libsvm_file_without_labels_says_so(load):
    with pytest.raises(DataError, match=r"line 1: .* lacks the label"):
        load("1:0.5 3:2\n2:1\n")


def test_a_label_may_have_another_name(load):
    test = load("a,b,target\n1,2,1\n", like=load("a,b,y\n1,2,0\n"))
    np.testing.assert_array_equal(test.y, [1])


@pytest.mark.parametrize("large", [0, 10**9])
def test_a_repeated_header_of_numbers_is_named(load, monkeypatch, large):
    monkeypatch.setattr("dectool._tables._read._LARGE", large)
    with pytest.raises(DataError, match="line 4, repeats the header"):
        load("0,1,2\n0.5,0.25,0\n0.75,1.5,1\n" * 2)
    assert load("0,1,2\n3,4,0\n0,1,2\n", header=True).y.tolist() == [0, 2]


@pytest.mark.parametrize("names", ["2019,2020", "400.5,450.5"])
def test_a_header_of_numbers_and_a_name_is_no_sample(load, names):
    samples = "0.5,0.25,cat\n0.75,1.5,dog\n" * 3
    with pytest.raises(DataError, match="may be a header or data"):
        load(f"{names},species\n{samples}")
    assert load(f"{names},species\n{samples}", header=True).classes == ("cat", "dog")
    assert load(f"{names},cat\n{samples}").classes == ("cat", "dog")
    assert load(f"0.8,2,fox\n{samples}").classes == ("cat", "dog", "fox")


@pytest.mark.parametrize(
    "text",
    [
        ",a,y\n7,0.5,0\n2,1.5,1\n7,0.5,0\n",
        "Unnamed: 0,a,y\n7,0.5,0\n2,1.5,1\n7,0.5,0\n",
        ",Unnamed: 0,a,y\n0,7,0.5,0\n1,2,1.5,1\n2,4,0.5,0\n",
        "| | a | y |\n|--:|--:|--:|\n| 7 | 0.5 | 0 |\n| 2 | 1.5 | 1 |\n| 4 | 0.5 | 0 |\n",
    ],
)
def test_a_saved_row_index_is_no_feature(load, text):
    assert load(text).X.tolist() == [[0.5], [1.5], [0.5]]


def test_an_escaped_quotation_mark_is_named(load):
    with pytest.raises(DataError, match=r"line 2: 4 values.*qmethod"):
        load('"a" "k"\n"1" 1.5 "5\\" disk"\n"2" 2.5 "z"\n"3" 3 "z"\n')


def test_too_many_ranks_are_refused_at_once():
    with pytest.raises(ArgumentError, match=f"n={10**12} ranks would take"):
        problems.from_functions(lambda x, rank: x @ x, shape=1, grad=lambda x, _: 2 * x, n=10**12)
