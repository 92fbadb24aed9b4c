"""Merged terminal output of ranks: whole lines, and lines that rewrite themselves."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any

import pytest

import dectool
from dectool.backends.mpi.job._pipes import ERR, OUT
from dectool.backends.mpi.job._prefixed_output import OutputPrinter

RANKS = {"0": (0, OUT), "1": (1, OUT), "e": (0, ERR)}


@pytest.mark.parametrize(
    ("pieces", "shown"),
    [
        (["0 one\ntw", "1 three\n", "0 o\n"], "[0] one\n[1] three\n[0] two\n"),
        (["0 no end", "1 no end either"], "[0] no end\n[1] no end either\n"),
        (["0 \n\n"], "[0] \n[0] \n"),
        (["0 \r1 of 2", "0 \r2 of 2", "0 \n"], "\r[0] 1 of 2\r[0] 2 of 2\n"),
        (["0 1 of 2\r", "0 2 of 2\r", "0 done\n"], "[0] 1 of 2\r[0] 2 of 2\r[0] done\n"),
        (["0 \r1 o", "0 f 2\n"], "\r[0] 1 of 2\n"),
        (["0 \r1 of 2", "1 \r1 of 2", "0 \r2 of 2"], "\r[0] 1 of 2\r[1] 1 of 2\r[0] 2 of 2\n"),
        (["0 \r1 of 2", "1 a line\n", "0 \r2 of 2"], "\r[0] 1 of 2\n[1] a line\n\r[0] 2 of 2\n"),
        (["0 1 of 2\r", "1 a line\n"], "[0] 1 of 2\r\n[1] a line\n"),
        (["0 from\r\nelsewhere\r\n"], "[0] from\r\n[0] elsewhere\r\n"),
        (["0 \rbar", "0 \r   \r"], "\r[0] bar\r       \r\n"),
        (["e \r1 of 2", "0 a line\n"], "\r[0] 1 of 2\n[0] a line\n"),
    ],
)
def test_what_is_shown(
    pieces: list[str], shown: str, capsys: pytest.CaptureFixture[str], monkeypatch: Any
) -> None:
    monkeypatch.setattr(sys, "stderr", sys.stdout)
    screen = OutputPrinter()
    for piece in pieces:
        screen.show(RANKS[piece[0]], piece[2:].encode())
    screen.flush()
    assert capsys.readouterr().out == shown


def test_a_letter_that_comes_in_two_pieces(capsys: pytest.CaptureFixture[str]) -> None:
    screen = OutputPrinter()
    for piece in ("\r█".encode()[:2], "\r█".encode()[2:], b"\n"):
        screen.show((3, OUT), piece)
    assert capsys.readouterr().out == "\r[3] █\n"


def test_a_progress_bar_moves_while_the_program_runs(
    cluster: dectool.Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The rank goes on only when what it showed was seen."""

    class Watching:
        def write(self, text: str) -> None:
            for step in range(3):
                if f"[0] {step} of 3" in text:
                    (tmp_path / str(step)).touch()

        def flush(self) -> None: ...

    def program(comm: Any) -> int:
        for step in range(3):
            print(f"\r{step} of 3", end="", file=sys.stderr, flush=True)
            limit = time.monotonic() + 20.0
            while not (tmp_path / str(step)).exists():
                if time.monotonic() > limit:
                    return step
                time.sleep(0.01)
        return 3

    monkeypatch.setattr(sys, "stderr", Watching())
    assert cluster.run(program, 1).values[0] == 3
