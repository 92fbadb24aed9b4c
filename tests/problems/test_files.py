"""CSV and LIBSVM files: round trips, and errors with the number of a malformed line."""

from __future__ import annotations

import bz2
import gzip
import lzma
import os
import threading
import zipfile

import numpy as np
import pytest
from hypothesis import given, settings, strategies as st
from hypothesis.extra.numpy import arrays

from dectool import problems
from dectool.errors import ArgumentError, DataError
from tests.profiles import examples

numbers = st.floats(-1e6, 1e6, allow_subnormal=False)
tables = st.tuples(st.integers(1, 8), st.integers(1, 5)).flatmap(
    lambda shape: arrays(np.float64, shape, elements=numbers)
)


@settings(max_examples=examples(50), deadline=None)
@given(X=tables, header=st.booleans(), first=st.booleans())
def test_csv_round_trip(tmp_path_factory, X, header, first):
    path = tmp_path_factory.mktemp("csv") / "data.csv"
    y = np.arange(len(X)) % 2
    table = np.column_stack([y, X] if first else [X, y])
    names = ",".join(f"c{j}" for j in range(table.shape[1]))
    lines = [",".join(repr(float(v)) for v in row) for row in table]
    path.write_text("\n".join([names] * header + lines) + "\n")
    data = problems.load_csv(path, 0 if first else -1)
    assert (data.X == X).all()
    assert (data.y == y).all()
    assert data.y.dtype == np.int64
    assert data.name == "data"


def test_csv_forms(tmp_path):
    path = tmp_path / "forms.csv"
    path.write_text('a;kind;b\n1;"no";2\n\n3;yes;4\n5; no;6\n')
    data = problems.load_csv(path, "kind", delimiter=";")
    assert data.X.tolist() == [[1, 2], [3, 4], [5, 6]]
    assert data.y.tolist() == [0, 1, 0]
    assert data.classes == ("no", "yes")
    same = problems.load_csv(path, 1, delimiter=";", header=True)
    assert (same.X == data.X).all()
    path.write_text("1,0.5\n2,1.5\n")
    assert problems.load_csv(path).y.tolist() == [0.5, 1.5]
    assert problems.load_csv(path, header=True).y.tolist() == [1.5]


def test_csv_compressed_and_windows(tmp_path):
    text = "\ufeffx,y\r\n1,0\r\n2,1\r\n".encode()
    for ending, opener in (("", open), (".gz", gzip.open), (".bz2", bz2.open)):
        path = tmp_path / f"win.csv{ending}"
        with opener(path, "wb") as stream:
            stream.write(text)
        data = problems.load_csv(path)
        assert (data.X.tolist(), data.y.tolist(), data.name) == ([[1], [2]], [0, 1], "win")


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("1,2,0\n3,,1\n", ["line 2", "column 2 is empty", "remove the line"]),
        ("a,b,y\n1,2,0\n3, ,1\n", ["line 3", "column 2 is empty"]),
        ("1,2,0\n\n3,1\n", ["line 3", "2 values", "first line has 3"]),
        ("1,2,0\n3,4,5,1\n", ["line 2", "4 values", "first line has 3"]),
        ("1,2,0\n3,x1,1\n", ["line 2", "column 2 contains 'x1'", "not a number"]),
        ("1,2,0\n3,4,1\n5,nan,0\n", ["line 3", "column 2 contains 'nan'", "not finite"]),
        ("1,2,0\n3,-inf,1\n", ["line 2", "column 2 contains '-inf'", "not finite"]),
        ("1,2,0\n3,4,\n", ["line 2", "column 3 is empty"]),
        ("1,2,0\n3,4,yes\n", ["line 2", "column 3 contains 'yes'", "not a number"]),
        ("1,2,no\n3,4,\n", ["line 2", "column 3 is empty"]),
        ("1,2,no\n3,oops,yes\n", ["line 2", "column 2 contains 'oops'"]),
        ("1,2,no\n3,4,5,yes\n", ["line 2", "4 values"]),
        ("nan,2,0\n3,4,1\n", ["line 1", "column 1 contains 'nan'"]),
        ("1,oops,0\n3,4,1\n", ["line 1", "column 2 contains 'oops'"]),
        ("1,2,0\n# note\n", ["line 2", "1 values"]),
        ("1\n2\n", ["line 1", "one value", "delimiter"]),
        ("", ["is empty", "one sample per line"]),
        ("\n\n", ["is empty"]),
        ("a,b\n", ["header only"]),
    ],
)
def test_malformed_csv(tmp_path, text, parts):
    path = tmp_path / "bad.csv"
    path.write_text(text)
    with pytest.raises(DataError) as caught:
        problems.load_csv(path)
    for part in [str(path), *parts]:
        assert part in str(caught.value)


def test_csv_arguments(tmp_path):
    path = tmp_path / "a.csv"
    path.write_text("size,kind\n1,0\n2,1\n")
    with pytest.raises(ArgumentError, match=r"label_column='knd'.*did you mean 'kind'"):
        problems.load_csv(path, "knd")
    with pytest.raises(ArgumentError, match="label_column='kind' needs header=True"):
        problems.load_csv(path, "kind", header=False)
    with pytest.raises(ArgumentError, match=r"label_column=2 is out of range.*2 columns"):
        problems.load_csv(path, 2)
    with pytest.raises(DataError, match="line 1: column 1 contains 'size'"):
        problems.load_csv(path, header=False)
    with pytest.raises(FileNotFoundError):
        problems.load_csv(tmp_path / "none.csv")


@settings(max_examples=examples(30), deadline=None)
@given(X=tables)
def test_libsvm_round_trip(tmp_path_factory, X):
    from sklearn.datasets import dump_svmlight_file

    path = tmp_path_factory.mktemp("svm") / "data.svm"
    y = 2 * (np.arange(len(X)) % 2) - 1
    dump_svmlight_file(X, y, str(path), zero_based=False)
    data = problems.load_libsvm(path, features=X.shape[1])
    assert pytest.approx(X, rel=1e-15) == data.X
    assert (data.y == y).all()
    assert data.y.dtype == np.int64


def test_libsvm_forms(tmp_path):
    path = tmp_path / "forms.svm"
    path.write_text("+1 1:0.5 3:2 # a comment\n\n-1 2:1e-1\n0.5\n")
    data = problems.load_libsvm(path)
    assert data.X.tolist() == [[0.5, 0, 2], [0, 0.1, 0], [0, 0, 0]]
    assert data.y.tolist() == [1, -1, 0.5]
    assert problems.load_libsvm(path, features=5).X.shape == (3, 5)


PLAIN = "+1 1:0.5 3:2\n-1 2:1\n"


FORMS = {
    "BOM": PLAIN.encode("utf-8-sig"),
    "Windows lines": PLAIN.replace("\n", "\r\n").encode(),
    "old Mac lines": PLAIN.replace("\n", "\r").encode(),
    "tabs": PLAIN.replace(" ", "\t").encode(),
    "qid": PLAIN.replace("1 ", "1 qid:7 ").encode(),
    "comments": ("# größe\n\n" + PLAIN.replace("\n", " # note 9:9\n")).encode(),
    "columns from 0": b"+1 0:0.5 2:2\n-1 1:1\n",
    "gzip": gzip.compress(PLAIN.encode()),
    "bzip2": bz2.compress(PLAIN.encode()),
    "xz": lzma.compress(PLAIN.encode()),
}


@pytest.mark.parametrize("form", FORMS)
def test_libsvm_files_as_people_have_them(tmp_path, form):
    path = tmp_path / "a9a.t"
    path.write_bytes(FORMS[form])
    data = problems.load_libsvm(path)
    assert data.X.tolist() == [[0.5, 0, 2], [0, 1, 0]]
    assert data.y.tolist() == [1, -1]
    assert (data.name, data.reading.format) == ("a9a", "libsvm")


@pytest.mark.parametrize("read", [problems.load_libsvm, problems.load_data])
@pytest.mark.parametrize("encoding", ["cp1251", "utf-16", "utf-16-le"])
@pytest.mark.parametrize("before", [0, 1000])
def test_libsvm_files_in_another_encoding(tmp_path, read, encoding, before):
    path = tmp_path / "pets"
    path.write_text(f"dog 1:1 # {'x' * 99}\n" * before + "dog 1:2\nкот 2:1\n", encoding)
    with pytest.raises(DataError, match=r"pets is not utf-8 text.*encoding="):
        read(path)
    assert read(path, encoding=encoding).classes == ("dog", "кот")


def test_libsvm_from_a_zip_and_a_pipe(tmp_path):
    with zipfile.ZipFile(tmp_path / "tiny.zip", "w") as archive:
        archive.writestr("tiny", PLAIN)
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    writer = threading.Thread(target=pipe.write_text, args=(PLAIN,))
    writer.start()
    for path in (tmp_path / "tiny.zip", pipe):
        assert problems.load_libsvm(path).X.tolist() == [[0.5, 0, 2], [0, 1, 0]]
    writer.join()


def test_libsvm_names_of_classes(tmp_path):
    path = tmp_path / "pets"
    path.write_text("dog 1:1\n\ncat 1:2 # x\ndog\nape 2:1\n")
    data = problems.load_libsvm(path)
    assert (data.y.tolist(), data.classes) == ([2, 1, 2, 0], ("ape", "cat", "dog"))
    assert data.X.tolist() == [[1, 0], [2, 0], [0, 0], [0, 1]]


def test_libsvm_sets_for_training_and_test(tmp_path):
    train, test = tmp_path / "a", tmp_path / "a.t"
    train.write_text("1 0:1 3:1\n-1 1:1\n")
    test.write_text("1 1:1\n-1 2:1\n")
    p = problems.LogisticRegression.from_data(problems.load_libsvm(train), n=1, l2=0.1)
    assert p.accuracy([0.0, 1.0, -1.0, 0.0], problems.load_libsvm(test)) == 1
    bare = problems.LogisticRegression(np.eye(4)[:2], [1, -1], n=1)
    with pytest.raises(ArgumentError, match=r"data has 2 features.* 4: read it with features=4"):
        bare.accuracy(np.zeros(4), problems.load_libsvm(test))
    rest = problems.load_libsvm(test, features=4, zero_based=True)
    assert rest.X.tolist() == [[0, 1, 0, 0], [0, 0, 1, 0]]
    with pytest.raises(DataError, match=r"line 1: '0:1' has index 0; omit zero_based"):
        problems.load_libsvm(train, zero_based=False)
    with pytest.raises(DataError, match=r"line 1: index 3 is above features=3, counted from 0"):
        problems.load_libsvm(train, features=3)


def test_libsvm_is_sparse_where_an_array_would_be_large(tmp_path):
    path = tmp_path / "wide"
    path.write_text("+1 1:0.5 999999999:2\n-1 2:1\n")
    data = problems.load_libsvm(path)
    assert data.X.shape == (2, 999_999_999)
    assert data.X.nnz == 3
    assert data.standardized().X.data.tolist() == [2, 2, 2]
    with pytest.raises(ArgumentError, match=r"999,999,999 features.* GB of memory.*a mistake"):
        problems.LogisticRegression.from_data(data.take([0, 1] * 500), n=1000)
    path.write_text("+1 1:0.5 999999999:2\n" * 1000)
    with pytest.raises(ArgumentError, match=r"1,000 x 999,999,999 .* GB of memory.*sparse=True"):
        problems.load_libsvm(path, sparse=False)
    with pytest.raises(ArgumentError, match="sparse='no' must be True, False or None"):
        problems.load_libsvm(path, sparse="no")
    path.write_text(PLAIN)
    assert isinstance(problems.load_libsvm(path).X, np.ndarray)
    assert problems.load_libsvm(path, sparse=True).X.nnz == 3


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("1 1:2\n-1 2:1 1:3\n", ["line 2", "index 1 comes after index 2", "ascend"]),
        ("1 1:2\n-1 2:1 2:3\n", ["line 2", "index 2 comes after index 2"]),
        ("1 1:2\n-1 -3:1\n", ["line 2", "'-3:1'", "not an integer"]),
        ("1 1:2\n-1 7\n", ["line 2", "'7' has no colon", "index:value"]),
        ("1 1:2\n-1 1:x\n", ["line 2", "'1:x'", "'x', which is not a number"]),
        ("1 1:2\n-1 1:\n", ["line 2", "the value of '1:'", "not a number"]),
        ("1 1:2\n-1 1:nan\n", ["line 2", "'nan', which is not finite"]),
        ("1 1:2\ninf 1:1\n", ["line 2", "label is 'inf'", "finite"]),
        ("1 1:2\nyes 1:1\n", ["line 2", "label is 'yes'", "not a number"]),
        ("yes 1:2\n1 1:1\n", ["line 2", "label is '1', a number", "strings for all"]),
        ("1,3 1:2\n2 1:1\n", ["line 1", "label is '1,3'", "one label"]),
        (f"1 1:2\n1 {10**20}:1\n", ["line 2", f"index {10**20}", "below"]),
        ("1 1:2\n1 2147483648:1\n", ["line 2", "index 2147483648", "2147483647 or below"]),
        ("1 1:2\n1:1 2:2\n", ["line 2", "starts with '1:1'", "label"]),
        ("1 1:2\n1 9:2\n", ["line 2", "index 9 is above features=8"]),
        ("", ["is empty"]),
        ("1\n-1\n", ["labels only"]),
    ],
)
def test_malformed_libsvm(tmp_path, text, parts):
    path = tmp_path / "bad.svm"
    path.write_text(text)
    with pytest.raises(DataError) as caught:
        problems.load_libsvm(path, features=8 if "features" in "".join(parts) else None)
    for part in [str(path), *parts]:
        assert part in str(caught.value)


def test_a_file_with_one_class_cannot_be_classified(tmp_path):
    path = tmp_path / "one.svm"
    path.write_text("1 1:2\n1 1:3\n")
    data = problems.load_libsvm(path)
    with pytest.raises(DataError, match=r"y contains 1 class \(1\) in 2 samples.*at least 2"):
        problems.LogisticRegression.from_data(data, n=1)
