"""Separately loaded files give the results of one file, since they are matched by name."""

import copy
import pickle

import numpy as np
import pytest
import torch
from scipy import sparse
from sklearn.datasets import dump_svmlight_file

import dectool
from dectool import algorithms, problems
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.errors import ArgumentError, ArgumentTypeError

REAL = [pytest.mark.processes, pytest.mark.slow]
ROWS = [
    {"size": i % 5 / 4, "color": ("blue", "green", "red")[i % 3], "label": "xyz"[i // 2 % 3] * 2}
    for i in range(36)
]
PARTS = [
    [i for i, row in enumerate(ROWS) if row["label"] != label and row["color"] != color]
    for label, color in (("xx", "blue"), ("yy", "red"), ("zz", "green"))
]
"""Each lacks a class and a category."""


def write(path, rows, columns=("size", "color", "label"), *, header=True):
    lines = [",".join(str(row[name]) for name in columns) for row in rows]
    path.write_text("\n".join([",".join(columns)] * header + lines) + "\n")
    return path


def load(path, **options):
    return problems.load_data(path, categories="one-hot", **options)


def pick(part):
    return [ROWS[i] for i in part]


@pytest.fixture
def whole(tmp_path):
    return load(write(tmp_path / "whole.csv", ROWS))


@pytest.fixture
def files(tmp_path):
    orders = [("size", "color", "label")] * 2 + [("label", "color", "size")]
    return [write(tmp_path / f"{i}.csv", pick(PARTS[i]), orders[i]) for i in range(3)]


def create_network(dataset, **options):
    torch.manual_seed(0)
    return problems.Network(torch.nn.Linear(4, 3).double(), dataset, n=3, **options)


def create_regression(data, **options):
    return problems.from_functions(
        lambda x, A, y: np.mean((A @ x - y) ** 2) / 2,
        data,
        shape=4,
        grad=lambda x, A, y: A.T @ (A @ x - y) / len(y),
        **options,
    )


@pytest.mark.parametrize(
    ("backend", "options"),
    [
        ("stacked", {}),
        ("sim", {}),
        pytest.param("cluster", {}, marks=REAL),
        pytest.param("elastic", {"missing": "self"}, marks=REAL),
    ],
)
def test_a_network_on_the_ranks_files_is_that_on_one_file(whole, files, backend, options, request):
    backend = request.getfixturevalue(backend) if backend == "cluster" else backend
    one = create_network(lambda rank: whole.take(PARTS[rank]), test=whole.take(PARTS[0]))
    each = create_network(lambda rank: load(files[rank]), test=load(files[0]))
    expected = dectool.solve(algorithms.ATC(lr=0.5), one, steps=4)
    found = dectool.solve(algorithms.ATC(lr=0.5), each, steps=4, backend=backend, **options)
    np.testing.assert_allclose(found.x, expected.x)
    assert found.last["accuracy"] == expected.last["accuracy"]
    x = found.x[0]
    assert each.accuracy(x, load(files[2])) == one.accuracy(x, whole.take(PARTS[2]))


@pytest.mark.slow
@pytest.mark.processes
def test_a_real_process_opens_only_its_own_file(whole, files, cluster):
    opened = []

    def load_own(rank):
        opened.append(rank)
        assert len(opened) == 1
        return load(files[rank])

    method = algorithms.DGD(lr=0.1)
    found = dectool.solve(method, create_regression(load_own, n=3), steps=3, backend=cluster)
    expected = dectool.solve(method, create_regression([*map(whole.take, PARTS)]), steps=3)
    np.testing.assert_allclose(found.x, expected.x)


@pytest.mark.parametrize("form", ["list", "function"])
def test_one_shard_of_own_functions_has_the_names_of_all(whole, files, form):
    data = [*map(load, files)] if form == "list" else lambda rank: load(files[rank])
    found = create_regression(data, n=3)
    expected = create_regression([*map(whole.take, PARTS)])
    x = np.arange(4.0)
    for rank in (2, 0, 1):
        np.testing.assert_allclose(found.grad(x, rank), expected.grad(x, rank))


def test_an_edited_file_changes_the_names_of_all_shards(tmp_path):
    def edit(rank, label):
        (tmp_path / f"{rank}.csv").write_text(f"a,b,c,d,label\n1,0,0,0,{label}\n1,0,0,0,{label}\n")

    edit(0, "mm")
    edit(1, "zz")
    problem = create_regression(lambda rank: load(tmp_path / f"{rank}.csv"), n=2)
    key = fingerprint(problem)
    assert dectool.solve(algorithms.DGD(lr=1.0), problem, steps=1).x[:, 0].tolist() == [0, 1]
    assert fingerprint(problem) == key
    edit(1, "aaa")
    assert dectool.solve(algorithms.DGD(lr=1.0), problem, steps=1).x[:, 0].tolist() == [1, 0]


@pytest.mark.parametrize("kind", ["softmax", "network", "clients", "collated"])
def test_a_test_file_scores_as_its_rows_of_the_training_file(whole, files, kind):
    options = {
        "clients": {"clients": 5},
        "collated": {"collate_fn": torch.utils.data.default_collate},
    }
    test = load(files[2])
    if kind == "softmax":
        problem = problems.SoftmaxRegression.from_data(whole, n=3)
    elif kind == "collated":
        torch.manual_seed(0)
        problem = problems.Network(torch.nn.Linear(4, 3), whole, n=3, test=test, **options[kind])
    else:
        problem = create_network(whole, test=test, **options.get(kind, {}))
    X = np.random.default_rng(0).normal(size=(6, *problem.shape))
    for one in (problem, pickle.loads(pickle.dumps(problem))):
        for file, part in zip(files, PARTS, strict=True):
            expected = one.accuracy(X, whole.take(part))
            np.testing.assert_array_equal(one.accuracy(X, load(file)), expected)
    if kind != "softmax":
        np.testing.assert_array_equal(problem.accuracy(X), expected)


def test_names_are_no_part_of_a_problems_key(whole):
    named = problems.SoftmaxRegression.from_data(whole, n=3)
    bare = problems.SoftmaxRegression(whole.X, whole.y, n=3, name=whole.name)
    assert fingerprint(named) == fingerprint(bare)


def test_an_unseen_category_is_all_zeros_and_a_further_column_is_left_out(whole, tmp_path):
    rows = [{"id": 7, "size": 2, "color": color, "label": "zz"} for color in ("pink", "red")]
    data = load(write(tmp_path / "t.csv", rows, ("id", "color", "size", "label")), like=whole)
    assert data.features == ("size", "color=blue", "color=green", "color=red")
    assert data.X.tolist() == [[2, 0, 0, 0], [2, 0, 0, 1]]
    assert (data.y.tolist(), data.classes) == ([2, 2], whole.classes)


def test_a_class_may_differ_in_case_and_a_trailing_period(whole, tmp_path):
    rows = [row | {"label": row["label"].upper() + "."} for row in pick(PARTS[0])]
    path = write(tmp_path / "t.csv", rows)
    data = problems.load_csv(path, categories="one-hot", like=whole)
    np.testing.assert_array_equal(data.y, whole.y[PARTS[0]])


def test_classes_keep_the_order_and_the_labels_of_the_training_data(tmp_path):
    train = problems.Dataset([[1.0], [2.0]], [-1, 1], classes=("yes", "no"))
    (tmp_path / "t.csv").write_text("a,label\n1,no\n2,yes\n3,no\n")
    assert problems.load_csv(tmp_path / "t.csv", like=train).y.tolist() == [1, -1, 1]


def test_class_names_that_are_numbers_in_one_file_are_names(tmp_path):
    (tmp_path / "a.csv").write_text("a,label\n1,1\n2,2\n3,many\n4,many\n5,many\n")
    (tmp_path / "b.csv").write_text("a,label\n1,2\n2,1\n")
    train = problems.load_csv(tmp_path / "a.csv")
    assert problems.load_csv(tmp_path / "b.csv", like=train).y.tolist() == [1, 0]


def test_a_file_without_a_header_is_matched_by_position(whole, tmp_path):
    data = load(write(tmp_path / "t.csv", ROWS, header=False), label_column="last", like=whole)
    np.testing.assert_array_equal(data.X, whole.X)


@pytest.mark.parametrize(
    ("change", "columns", "message"),
    [
        ({"label": "new"}, ("size", "color", "label"), "the classes new, .* xx, yy, zz"),
        ({"mass": 1}, ("mass", "color", "label"), "lacks the columns size; it has mass"),
        ({}, ("size", "label"), "lacks the columns color; it has size"),
    ],
)
def test_names_that_cannot_be_matched_are_listed(whole, tmp_path, change, columns, message):
    data = load(write(tmp_path / "t.csv", [row | change for row in ROWS], columns))
    problem = problems.SoftmaxRegression.from_data(whole, n=3)
    with pytest.raises(ArgumentError, match=f"data.* {message}"):
        problem.accuracy(np.zeros(problem.shape), data)
    with pytest.raises(ArgumentError, match=f"test.* {message}"):
        create_network(whole, test=data)


def test_like_must_be_a_dataset(files):
    with pytest.raises(ArgumentTypeError, match="like is a str"):
        load(files[0], like="train.csv")


def dump(path, X, *, zero_based=True):
    dump_svmlight_file(np.array(X), np.arange(len(X)) % 2, str(path), zero_based=zero_based)
    return path


@pytest.mark.parametrize("zero_based", [True, False])
@pytest.mark.parametrize("options", [{}, {"features": 4}, {"sparse": True}])
def test_a_libsvm_file_gets_the_index_base_and_the_width(tmp_path, zero_based, options):
    X = [[0, 2, 0, 0], [0, 0, 3, 0]]
    train = problems.load_libsvm(dump(tmp_path / "a", np.eye(4), zero_based=zero_based))
    path = dump(tmp_path / "b", X, zero_based=zero_based)
    test = problems.load_libsvm(path, like=train, **options)
    assert sparse.csr_array(test.X).toarray().tolist() == X
    problem = problems.LogisticRegression.from_data(train, n=2)
    for data in (test, copy.deepcopy(test), problems.load_libsvm(path, **options)):
        assert problem.accuracy([1.0, -1.0, 1.0, -1.0], data) == 1
    shards = create_regression([problems.load_libsvm(path, **options), train])
    np.testing.assert_array_equal(shards.grad(np.zeros(4), 0), [0, 0, -1.5, 0])


def test_a_libsvm_index_that_training_has_not_seen_is_left_out(tmp_path):
    train = problems.load_libsvm(dump(tmp_path / "a", np.eye(2), zero_based=False))
    path = dump(tmp_path / "b", np.eye(3), zero_based=False)
    assert problems.load_data(path, like=train).X.tolist() == [[1, 0], [0, 1], [0, 0]]


@pytest.mark.parametrize("zero_based", [True, False])
def test_libsvm_files_that_may_have_different_bases_need_zero_based(tmp_path, zero_based):
    train = problems.load_libsvm(
        first := dump(tmp_path / "a", np.eye(3), zero_based=zero_based),
    )
    second = dump(tmp_path / "b", np.eye(3), zero_based=not zero_based)
    with pytest.raises(ArgumentError, match="load both with zero_based="):
        problems.load_libsvm(second, like=train)
    train = problems.load_libsvm(first, zero_based=zero_based)
    test = problems.load_libsvm(second, zero_based=not zero_based, like=train)
    np.testing.assert_array_equal(test.X, np.eye(3))


def test_the_label_column_is_matched_by_its_name(tmp_path):
    rows = [{**row, "sort": row["label"], "fold": i % 2} for i, row in enumerate(ROWS)]
    train = load(write(tmp_path / "train.csv", rows, ("size", "color", "sort")))
    path = write(tmp_path / "test.csv", rows, ("sort", "size", "color", "fold"))
    test = load(path, like=train)
    np.testing.assert_array_equal(test.y, train.y)
    np.testing.assert_array_equal(test.X, train.X)
    problem = problems.SoftmaxRegression.from_data(train, n=2, l2=0.1)
    with pytest.raises(ArgumentError, match=r"from the column 'fold'.*'sort'.*label_column="):
        problem.accuracy(problem.optimum, load(path))


@pytest.mark.parametrize("words", [("yes", "no", "unknown"), ("a", "b", "c")])
def test_a_column_stays_categorical_in_a_file_with_fewer_words(words, tmp_path):
    rows = [{**row, "color": words[i % 3]} for i, row in enumerate(ROWS)]
    train = load(write(tmp_path / "train.csv", rows))
    kept = [i for i in range(len(rows)) if i % 3 < 2]
    test = load(write(tmp_path / "test.csv", [rows[i] for i in kept]), like=train)
    np.testing.assert_array_equal(test.X, train.X[kept])
