"""The training examples: a table, a figure, and the simulator's losses on processes."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

pytest.importorskip("matplotlib", reason="needs the extra plot")
pytest.importorskip("mlxtend", reason="needs the extra data")


@pytest.mark.processes
@pytest.mark.timeout(300)
def test_it_draws_a_figure_and_processes_agree(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from examples import strategies as example

    monkeypatch.setattr(sys, "argv", ["strategies", "--steps", "20", "--output", str(tmp_path)])
    example.main()
    assert (tmp_path / "strategies.png").stat().st_size > 10_000
    printed = capsys.readouterr().out
    assert "gradient tracking" in printed
    assert "bitwise identical to the simulator's" in printed


def test_the_text_of_the_language_model_is_built_once(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    from examples import train_lm

    text = train_lm.build_text()
    unused = [text]
    monkeypatch.setattr(train_lm, "build_text", unused.pop)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert train_lm.load_text() == train_lm.load_text() == text
    train, held_out = train_lm.corpus()
    assert (train.shape, held_out.shape) == ((4, 180_000), (4, 20_000))
    assert bytes(held_out[1, :1000].tolist()) == text[200_000:201_000]

    monkeypatch.setenv("XDG_CACHE_HOME", __file__)  # no directory can be created there
    unused.append(b"again")
    assert train_lm.load_text() == b"again"
