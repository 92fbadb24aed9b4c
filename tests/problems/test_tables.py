"""Tables as written by spreadsheets, pandas, R and people: all give the same data."""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import json
import lzma
import zipfile

import numpy as np
import pytest
from hypothesis import given, settings, strategies as st

from dectool import problems
from dectool.errors import ArgumentError, DataError
from tests.profiles import examples

X = [[1.5, 2.0], [2.5, 1.0], [3.0, 4.0], [0.5, 1.0]]
Y = [1, 0, 1, 0]
PLAIN = "a,b,y\n1.5,2,1\n2.5,1,0\n3,4,1\n0.5,1,0\n"


def load(tmp_path, text, *arguments, encoding="utf-8", **options):
    path = tmp_path / "table.txt"
    path.write_bytes(text.encode(encoding))
    return problems.load_data(path, *arguments, **options)


@pytest.mark.parametrize(
    "text",
    [
        PLAIN,
        PLAIN.replace("\n", "\r\n"),
        PLAIN.replace("\n", "\r"),
        PLAIN.replace(",", "\t"),
        PLAIN.replace(",", "|"),
        PLAIN.replace(",", "   "),
        PLAIN.replace(",", ", "),
        PLAIN.replace(",", ";").replace(".", ","),
        PLAIN.replace(",", "\t").replace(".", ","),
        PLAIN.replace("\n", ",\n"),
        PLAIN.replace("\n", "\n,,\n"),
        PLAIN.replace("\n", ",,\n"),
        "sep=,\n" + PLAIN,
        "sep=;\r\n" + PLAIN.replace(",", ";"),
        "Measured in May\n\n" + PLAIN,
        "Measured in May,,\n,,\n" + PLAIN,
        "# made by hand\n# a b y\n" + PLAIN.split("\n", 1)[1].replace(",", " "),
        '"a","b","y"\n"1.5","2","1"\n"2.5","1","0"\n"3","4","1"\n"0.5","1","0"\n',
        "a,b,y\n1.50E+00,2,1\n+2.5,1.0,0\n 3 ,4,1\n.5,1,0\n",
        ",a,b,y\n0,1.5,2,1\n1,2.5,1,0\n2,3,4,1\n3,0.5,1,0\n",
        "id,a,b,y\n7,1.5,2,1\n9,2.5,1,0\n4,3,4,1\n3,0.5,1,0\n",
        '"a","b","y"\n"1",1.5,2,1\n"2",2.5,1,0\n"3",3,4,1\n"4",0.5,1,0\n',
        "0,1,y\n1.5,2,1\n2.5,1,0\n3,4,1\n0.5,1,0\n",
        "sep=\t\n" + PLAIN.replace(",", "\t"),
        "% notes\n@relation r\n@attribute a real\n@ATTRIBUTE 'b' real\n@attribute y {0,1}\n@data\n"
        + PLAIN.split("\n", 1)[1],
        "SampleId,a,b,y\n1,1.5,2,1\n2,2.5,1,0\n3,3,4,1\n4,0.5,1,0\n",
        "class,a,b\n1,1.5,2\n0,2.5,1\n1,3,4\n0,0.5,1\n",
        "a,b,y\n1.5,2,true\n2.5,1,false\n3,4,true\n0.5,1,false\n",
    ],
)
def test_the_same_table(tmp_path, text):
    data = load(tmp_path, text)
    assert (data.X.tolist(), data.y.tolist()) == (X, Y)


@pytest.mark.parametrize("read", [problems.load_data, problems.load_csv])
@pytest.mark.parametrize(
    ("encoding", "name"),
    [
        ("cp1252", "größe"),
        ("cp1251", "размер"),
        ("gbk", "尺寸"),
        ("utf-16", "尺寸"),
        ("utf-16-le", "size"),
        ("utf-16-be", "size"),
        ("utf-32", "size"),
    ],
)
def test_another_encoding_than_utf_8_must_be_named(tmp_path, read, encoding, name):
    path = tmp_path / "table.csv"
    path.write_text(PLAIN.replace("a", name), encoding)
    with pytest.raises(DataError, match=r"table.csv is not utf-8 text.*encoding= \(--encoding"):
        read(path)
    data = read(path, encoding=encoding)
    assert (data.features, data.X.tolist()) == ((name, "b"), X)


@pytest.mark.parametrize(
    ("written", "given"), [("utf-8", None), ("utf-8",) * 2, ("utf-16-le",) * 2]
)
def test_a_byte_order_mark_is_no_part_of_a_name(tmp_path, written, given):
    path = tmp_path / "table.csv.gz"
    path.write_bytes(gzip.compress(f"\ufeff{PLAIN}".encode(written)))
    assert problems.load_data(path, encoding=given).features == ("a", "b")


@pytest.mark.parametrize("large", [0, 10**9])
def test_another_encoding_is_noticed_at_the_end_of_a_file(tmp_path, monkeypatch, large):
    monkeypatch.setattr("dectool._tables._read._LARGE", large)
    with pytest.raises(DataError, match="encoding="):
        load(tmp_path, "a,y\n" + f"1.5,{'u' * 99}\n" * 4000 + "2.5,кот\n", encoding="cp1251")


@pytest.mark.parametrize("encoding", ["klingon", "hex", 8])
def test_an_unknown_encoding(tmp_path, encoding):
    (tmp_path / "table.csv").write_text(PLAIN)
    with pytest.raises(ArgumentError, match=f"encoding={encoding!r} is unknown"):
        problems.load_data(tmp_path / "table.csv", encoding=encoding)


def test_compression_is_found_whatever_the_name(tmp_path):
    text = PLAIN.encode()
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        archive.writestr("folder/data.csv", text)
    for content in (
        gzip.compress(text),
        bz2.compress(text),
        lzma.compress(text),
        packed.getvalue(),
    ):
        (tmp_path / "data.csv").write_bytes(content)
        assert problems.load_data(tmp_path / "data.csv").X.tolist() == X


def test_missing_values(tmp_path):
    text = "a,b,y\n1,NA,u\n2,5,v\n,3,u\n4,4,?\n"
    with pytest.raises(DataError, match=r"line 2: column 2 contains 'NA'.*missing='drop'"):
        load(tmp_path, text)
    dropped = load(tmp_path, text, missing="drop")
    assert (dropped.X.tolist(), dropped.classes, dropped.reading.dropped) == ([[2, 5]], ("v",), 3)
    assert load(tmp_path, text, missing="mean").X.tolist() == [[1, 4], [2, 5], [7 / 3, 3]]
    assert load(tmp_path, text, missing=0.0).X.tolist() == [[1, 0], [2, 5], [0, 3]]


def test_words(tmp_path):
    text = "color,sunny,size,y\nred,yes,1,0\nblue,no,2,1\nred,yes,3,0\n"
    with pytest.raises(DataError, match=r"column 1 \(color\) is categorical.*categories='one-hot'"):
        load(tmp_path, text)
    data = load(tmp_path, text, categories="one-hot")
    assert data.features == ("color=blue", "color=red", "sunny", "size")
    assert data.X.tolist() == [[0, 1, 1, 1], [1, 0, 0, 2], [0, 1, 1, 3]]


def test_columns_are_chosen_by_name_or_number(tmp_path):
    assert load(tmp_path, PLAIN, "a", features=["y"]).X.ravel().tolist() == Y
    assert load(tmp_path, PLAIN, "first").y.tolist() == [1.5, 2.5, 3, 0.5]
    assert load(tmp_path, PLAIN, "2").y.tolist() == [2, 1, 4, 1]
    assert load(tmp_path, PLAIN, features=["1-2"]).X.tolist() == X
    with pytest.raises(ArgumentError, match="features contains the label"):
        load(tmp_path, PLAIN, features=["1-3"])


def test_a_word_before_the_last_column_may_be_the_label_or_a_category(tmp_path):
    text = "T,2,8\nI,5,12\nT,4,11\n"
    with pytest.raises(DataError, match=r"label_column=0 or label_column=2 \(--label 1 or 3\)"):
        load(tmp_path, text)
    assert load(tmp_path, text, 2, categories="one-hot").y.tolist() == [8, 12, 11]
    for data in (load(tmp_path, text, 0), load(tmp_path, "2,8,T\n5,12,I\n4,11,T\n")):
        assert (data.classes, data.X.tolist()) == (("I", "T"), [[2, 8], [5, 12], [4, 11]])


def test_classes_that_look_alike_are_told(tmp_path):
    with pytest.warns(RuntimeWarning, match="'Cat' and 'cat' are read as two classes"):
        load(tmp_path, "a,kind\n1,cat\n2,Cat\n3,dog\n")


@pytest.mark.parametrize(
    "text",
    [
        "Values,,\nsize,cost,y\ncm,EUR,class\n1,2.5,1\n2,3,0\n4,5,1\n",
        "size,cost,y\n1 cm,$2.50,1\n2 cm,$3,0\n4 cm,$5,1\n",
    ],
)
def test_units_are_no_data(tmp_path, text):
    data = load(tmp_path, text)
    assert data.features == ("size", "cost")
    assert data.X.tolist() == [[1, 2.5], [2, 3], [4, 5]]


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("a;y\n1,234;1\n5,678;0\n", ["'1,234' may be 1.234 or 1234", "decimal="]),
        ("0,1,2\n1,0,2\n2,2,1\n", ["line 1: 0, 1, 2 may be a header or data", "header="]),
        ("a,b,c,y\n1,2,1\n2,1,0\n", ["line 2: 3 values, where line 1 has 4 names"]),
    ],
)
def test_what_may_mean_two_things_is_refused(tmp_path, text, parts):
    with pytest.raises(DataError) as caught:
        load(tmp_path, text)
    assert all(part in str(caught.value) for part in parts)


numbers = st.one_of(st.integers(-(10**6), 10**6), st.floats(-1e9, 1e9, allow_subnormal=False))


@pytest.mark.slow
@settings(max_examples=examples(60), deadline=None)
@given(
    rows=st.integers(1, 4).flatmap(
        lambda width: st.lists(
            st.lists(numbers, min_size=width, max_size=width), min_size=3, max_size=7
        )
    ),
    dialect=st.sampled_from(
        [(",", "."), (";", "."), (";", ","), ("\t", ","), ("|", "."), (" ", ".")]
    ),
    quoting=st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
    end=st.sampled_from(["\n", "\r\n"]),
    by_pandas=st.booleans(),
    index=st.booleans(),
)
def test_random_tables_in_random_dialects(
    tmp_path_factory, rows, dialect, quoting, end, by_pandas, index
):
    delimiter, decimal = dialect
    path = tmp_path_factory.mktemp("dialect") / "data.csv"
    names = [f"f{j}" for j in range(len(rows[0]))] + ["kind"]
    table = [[*map(float, row), "uvw"[k % 3]] for k, row in enumerate(rows)]
    if by_pandas:
        import pandas as pd

        pd.DataFrame(table, columns=names).to_csv(
            path, sep=delimiter, decimal=decimal, quoting=quoting, lineterminator=end, index=index
        )
    else:
        with path.open("w", newline="") as stream:
            writer = csv.writer(stream, delimiter=delimiter, quoting=quoting, lineterminator=end)
            writer.writerow(names)
            writer.writerows([str(cell).replace(".", decimal) for cell in row] for row in table)
    data = problems.load_data(path)
    assert data.X.tolist() == [row[:-1] for row in table]
    assert [data.classes[k] for k in data.y] == [row[-1] for row in table]


@settings(max_examples=examples(60), deadline=None)
@given(content=st.binary(max_size=3000))
def test_random_bytes_are_refused_in_words(tmp_path_factory, content):
    path = tmp_path_factory.mktemp("bytes") / "data.csv"
    path.write_bytes(content)
    try:
        problems.load_data(path)
    except DataError as error:
        message = str(error)
    else:
        message = "data.csv"
    assert "data.csv" in message


@pytest.mark.parametrize("marks", [",.", ";,"])
def test_large_tables_have_the_same_bits_however_they_are_read(tmp_path, monkeypatch, marks):
    rng = np.random.default_rng(0)
    table = rng.normal(size=(200, 5)) * 10.0 ** rng.integers(-8, 8, size=(200, 1))
    text = "a,b,c,d,e,y\n" + "".join(
        ",".join(map(repr, map(float, row))) + f",{'uv'[k % 2]}\n" for k, row in enumerate(table)
    )
    monkeypatch.setattr("dectool._tables._read._LARGE", 0)
    monkeypatch.setattr("dectool._tables._read._read_by_line", None)
    text = text.translate(str.maketrans(",.", marks)).replace("v", '"v, jr."')
    data = load(tmp_path, text)
    assert (table == data.X).all()
    assert (data.classes, data.y.tolist()) == (("u", "v, jr."), [0, 1] * 100)
    assert (table[:, [3, 1]] == load(tmp_path, text, features=["d", "b"]).X).all()


@pytest.mark.parametrize(
    "text", ['a, y\n1234, "u"\n0.5, v\n', "a;y\n1.234;u\n0,5;v\n", 'a,y\n"1234,0",u\n"0,5",v\n']
)
def test_large_tables_have_the_same_quotes_and_digit_groups(tmp_path, monkeypatch, text):
    monkeypatch.setattr("dectool._tables._read._LARGE", 0)
    data = load(tmp_path, text)
    assert (data.X.tolist(), data.classes) == ([[1234], [0.5]], ("u", "v"))


def test_the_numeric_label_of_a_large_table_may_come_first(tmp_path, monkeypatch):
    monkeypatch.setattr("dectool._tables._read._LARGE", 0)
    data = load(tmp_path, "label,a,b\n0,1.5,2.5\n1,3.5,4.5\n", "label")
    assert (data.X.tolist(), data.y.tolist()) == ([[1.5, 2.5], [3.5, 4.5]], [0, 1])


@pytest.mark.parametrize(
    ("line", "what"),
    [("1,2,0,9", "4 values"), ("1,0", "2 values"), ("1,,0", "column 2 is empty"), ("1,x,0", "'x'")],
)
def test_large_tables_have_the_same_faults(tmp_path, monkeypatch, line, what):
    monkeypatch.setattr("dectool._tables._read._LARGE", 0)
    with pytest.raises(DataError, match=f"line 302: .*{what}"):
        load(tmp_path, "a,b,y\n" + "1.5,2.5,0\n" * 300 + line + "\n" + "1.5,2.5,0\n" * 5)


@pytest.mark.parametrize(
    ("text", "label", "samples"),
    [
        ("kind,1,2,3,4,5,6\n" + "cat,5,3,0,0,1,2\ndog,4,4,1,1,0,0\n" * 2, 0, 4),
        ("1;2;3;4;5;6;kind\n" + "5;3;1;0;0;2;cat\n4;4;2;1;1;0;unkind\n" * 2, -1, 4),
        ("y,1,2\n0,5,3\n1,4,4\n", 0, 2),
        ("cat,1,2\ndog,5,3\ncat ,4,4\n", 0, 3),
        ("cat,1,2\n" + "dog,5,3\n" * 200 + "cat,4,4\n", 0, 202),
        ("cat,1,2\ndog,5,3\n", 0, 2),
        ("cat,1\ndog,5\ndog,4\n", 0, 3),
        ("cat,2,3\ndog,5,3\ndog,4,4\n", 0, 3),
        ("1,2,3\n0.5,4,1\n7,4,1\n", -1, 3),
    ],
)
def test_a_line_that_counts_from_1_is_a_header_beside_a_unique_name(tmp_path, text, label, samples):
    assert len(load(tmp_path, text, label).y) == samples


@pytest.mark.parametrize(
    ("text", "reading", "samples"),
    [
        ("rare,1,2\n" + "a,3,4\nb,5,1\n" * 10, "sample", 21),
        ("rare,1,2,3\n" + "a,3.5,4,0.5\nb,5,1.5,2\n" * 10, "sample", 21),
        ("s0,1,2\ns1,0,1\ns2,2,0\n", "sample", 3),
        ("kind,1,2\n" + "a,0.3,0.4\nb,0.5,0.1\n" * 10, "header", 20),
        ("gene,1,2,3,4,5,6\na,5,3,0,0,1,2\nb,4,4,1,1,0,0\n", "header", 2),
    ],
)
def test_a_doubtful_line_that_counts_from_1_is_refused(tmp_path, text, reading, samples):
    with pytest.raises(DataError, match=r"line 1: .* may be a header or data; .*header="):
        load(tmp_path, text, 0)
    assert len(load(tmp_path, text, 0, header=reading == "header").y) == samples


LEAF = {"users": ["u"], "num_samples": [1], "user_data": {"u": {"x": [[0.5, 2]], "y": [1]}}}


@pytest.mark.parametrize("read", [problems.load_data, problems.load_csv, problems.load_libsvm])
@pytest.mark.parametrize(
    ("text", "message"),
    [
        (json.dumps(LEAF), "LEAF's JSON.*partition="),
        (json.dumps(LEAF, indent=2, sort_keys=True), "LEAF's JSON"),
        (json.dumps(LEAF | {"users": ["u"] * 20_000}), "LEAF's JSON"),
        ('{"a": 1, "y": 0}\n{"a": 2, "y": 1}\n', "is JSON.*read_json"),
        ('[{"a": 1, "y": 0}]', "is JSON"),
        (json.dumps(X), "is JSON"),
    ],
)
def test_json_is_refused_by_name(tmp_path, read, text, message):
    (tmp_path / "data").write_text(text)
    with pytest.raises(DataError, match=message):
        read(tmp_path / "data")


def test_a_table_may_have_json_in_a_cell(tmp_path):
    assert load(tmp_path, '{"a":1}\t5\t0\n{"a":2}\t3\t1\n', -1, features=[1]).X.tolist() == [
        [5],
        [3],
    ]


def test_an_encoding_beyond_memory_names_its_cause(tmp_path, monkeypatch):
    monkeypatch.setattr("dectool.problems._memory.memory_limit", lambda: 30_000_000)
    text = "color,user,y\n" + "".join(f"red,u{k},{k % 2}\n" for k in range(1500))
    with pytest.raises(ArgumentError, match=r"column 2 \(user\) has 1,500 distinct.*features="):
        load(tmp_path, text, categories="one-hot")
    data = load(tmp_path, text, "user", categories="one-hot")
    with pytest.raises(ArgumentError, match=r"1,500 classes.*memory.*label_column="):
        problems.SoftmaxRegression.from_data(data, n=2)


def test_a_long_first_line_that_only_counts_is_refused(tmp_path):
    file = tmp_path / "numbered.csv"
    file.write_text("1,2,3,4,5,6\n" + "0.5,0.1,0.2,0.3,0.4,1\n" * 3)
    with pytest.raises(DataError, match=r"1, 2, 3, 4, 5, 6 may be a header.*header=True"):
        problems.load_csv(file)
    assert len(problems.load_csv(file, header=False).y) == 4


@pytest.mark.parametrize("delimiter", [",", ";", "\t", " "])
@pytest.mark.parametrize("cell", ["#DIV/0!", "#N/A", "#WERT!"])
def test_an_error_value_in_the_first_cell_is_no_comment(cell, delimiter, tmp_path):
    rows = "1.25,1\n1.5,0.25,0\n2.5,2.25,1\n3.5,1.75,0\n".replace(",", delimiter)
    file = tmp_path / "table.csv"
    file.write_text(f"{cell}{delimiter}{rows}")
    with pytest.raises(DataError, match="line 1"):
        problems.load_data(file)
    file.write_text(f"{cell} marks a gap\n0.5{delimiter}{rows}")
    assert len(problems.load_data(file).y) == 4
