"""Progress bars: where they show by default, and what notebooks keep of them."""

from __future__ import annotations

import sys
from typing import Any

import pytest

from dectool._display import _progress
from dectool._display._progress import progress_bar


class Kernel:
    """IPython as it is in the process of a notebook, with what was displayed."""

    def __init__(self) -> None:
        self.kernel: Any = object()
        self.display = self
        self.shown: dict[str, dict[str, str]] = {}
        self.seen: list[str] = []

    def get_ipython(self) -> Any:
        return self

    def take(self, data: dict[str, str], *, raw: bool, display_id: str) -> None:
        assert raw
        self.shown[display_id] = data
        self.seen.append(data["text/plain"])


@pytest.fixture
def notebook(monkeypatch: pytest.MonkeyPatch) -> Kernel:
    ipython = pytest.importorskip("IPython", reason="needs the extra dev")
    kernel = Kernel()
    monkeypatch.setattr(ipython, "get_ipython", kernel.get_ipython)
    monkeypatch.setattr("IPython.display.display", kernel.take)
    monkeypatch.setattr("IPython.display.update_display", kernel.take)
    monkeypatch.setattr(_progress, "_DELAY", 0.0)
    monkeypatch.setattr(_progress, "_PERIOD", 0.0)
    return kernel


def test_a_notebook_shows_it_and_keeps_nothing(notebook: Kernel, capsys: Any) -> None:
    with progress_bar(None, "A <b>", 10) as advance:
        advance(0)
        (name,) = notebook.shown
        assert notebook.shown[name]["text/html"].startswith('A &lt;b&gt; <progress value="0"')
        advance(5)
        advance(10)
    assert notebook.seen == ["A <b>: 0/10 steps", *notebook.seen[1:3], ""]
    assert notebook.seen[1].startswith("A <b>: 5/10 steps, 0:00 left")
    assert list(notebook.shown) == [name]
    assert not any(notebook.shown[name].values())
    assert capsys.readouterr() == ("", "")


def test_it_goes_when_the_run_fails(notebook: Kernel) -> None:
    def run() -> None:
        with progress_bar(None, "A", 10) as advance:
            advance(3)
            raise KeyError

    with pytest.raises(KeyError):
        run()
    assert notebook.seen[0] == "A: 3/10 steps"
    assert notebook.seen[-1] == ""


def test_a_short_run_shows_nothing(notebook: Kernel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_progress, "_DELAY", 5.0)
    with progress_bar(None, "A", 10) as advance:
        advance(10)
    assert not notebook.seen


def test_a_notebook_shows_none_if_told_so(notebook: Kernel) -> None:
    with progress_bar(False, "A", 10) as advance:
        advance(10)
    assert not notebook.seen


@pytest.mark.parametrize("terminal", [True, False])
def test_elsewhere_a_terminal_decides(
    terminal: bool, capsys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: terminal)
    with progress_bar(None, "EXTRA", 10) as advance:
        advance(10)
    assert ("EXTRA" in capsys.readouterr().err) == terminal


def test_ipython_in_a_terminal_is_no_notebook(
    notebook: Kernel, capsys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    notebook.kernel = None
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with progress_bar(None, "EXTRA", 10) as advance:
        advance(10)
    assert not notebook.seen
    assert "EXTRA" in capsys.readouterr().err
