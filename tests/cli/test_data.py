"""``dectool data``: its output agrees with the reader."""

import json


def test_data(cli, refused, tmp_path):
    path = tmp_path / "flowers.csv"
    path.write_text("id,len;gth,kind\n1,5.5,a\n2,,b\n3,6.5,a\n")
    assert "line 3: column 2 is empty" in refused("data", path)
    result = cli("data --gaps drop", path)
    assert result.exit_code == 0, result.output
    for part in ("comma", "lines dropped: 1", "id (index)", "a: 2", "len;gth", "5.5", "6.5"):
        assert part in result.stdout
    found = json.loads(cli("data --json --gaps mean --label last", path).stdout)
    assert found["classes"] == {"a": 2, "b": 1}
    assert found["features"][0]["mean"] == 6.0
    assert [column["role"] for column in found["reading"]["columns"]] == [
        "index",
        "feature",
        "label",
    ]


def test_options_of_files(refused, tmp_path):
    path = tmp_path / "a.csv"
    path.write_text("a,y\n1,0\n2,1\n")
    assert "--header perhaps must be yes or no" in refused("data --header perhaps", path)
    assert "--delimiter 'colon' must be one character" in refused("data --delimiter colon", path)
    assert "--gaps fill must be error, drop" in refused("data --gaps fill", path)
    text = refused("solve EXTRA --problem digits --label last")
    assert "--label last applies" in text


def test_a_file_in_another_encoding(cli, refused, tmp_path):
    path = tmp_path / "pets.csv"
    path.write_text("a,y\n" + "1.5,кот\n2.5,пёс\n" * 4, "cp1251")
    assert "--encoding" in refused("data", path)
    found = json.loads(cli("data --json --encoding cp1251", path).stdout)
    assert found["classes"] == {"кот": 4, "пёс": 4}
    assert (
        cli("solve extra -n 2 --steps 2 --lr 0.1 --encoding cp1251 --problem", path).exit_code == 0
    )
