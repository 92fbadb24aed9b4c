"""Printing the output of ranks, with the rank as a prefix on each line."""

from __future__ import annotations

import codecs
import re
import sys
from typing import Any

from dectool.backends.mpi.job._pipes import OUT

Label = tuple[int, int]
"""Rank and stream."""

_BREAKS = re.compile("([\r\n])")


class OutputPrinter:
    r"""Prints complete lines, so that the output of different ranks is not interleaved.

    A line with a carriage return, as in progress bars, is printed as it comes, and may overwrite
    that of another rank. All other output starts on a new line.

    Example:
        >>> screen = OutputPrinter()
        >>> screen.show((0, OUT), b"one\ntw")
        [0] one
        >>> screen.show((1, OUT), b"three\n")
        [1] three
        >>> screen.show((0, OUT), b"o\n")
        [0] two
    """

    def __init__(self) -> None:
        """Track the partial output of each label, which is a rank with stdout or stderr."""
        # A chunk may end within a UTF-8 character, so each label has its own decoder.
        self._decoders: dict[Label, codecs.IncrementalDecoder] = {}
        self._partial_lines: dict[Label, str] = {}  # text held back until its newline comes
        self._unfinished_line: Label | None = None  # whose line the cursor is on, if any
        self._labeled = False  # whether the "[rank]" prefix was printed since the last CR or LF

    def show(self, label: Label, content: bytes) -> None:
        """Print output of a rank; unfinished lines are kept for the next call.

        ``label`` is the rank and the stream. Text with a carriage return, as from a progress bar,
        and text that continues such a line, is printed at once.
        """
        if label not in self._decoders:
            self._decoders[label] = codecs.getincrementaldecoder("utf-8")("replace")
        text = self._partial_lines.pop(label, "") + self._decoders[label].decode(content)
        if "\r" not in text and self._unfinished_line != label:
            *lines, rest = text.split("\n")
            if rest:
                self._partial_lines[label] = rest
            if lines:
                self._end_line()
                _write(label, "".join(f"[{label[0]}] {line}\n" for line in lines))
            return
        self._rewrite(label, text)

    def flush(self) -> None:
        """Print the text that still lacks a newline, each with its "[rank]" prefix."""
        for label, decoder in self._decoders.items():
            rest = self._partial_lines.pop(label, "") + decoder.decode(b"", final=True)
            # `_end_line` first ends a line that is open on the screen, such as a progress bar.
            if rest:
                self._end_line()
                _write(label, f"[{label[0]}] {rest}\n")
        self._end_line()
        self._decoders.clear()

    def _end_line(self) -> None:
        """Start a new line if the current one is unfinished."""
        if self._unfinished_line is not None:
            _write(self._unfinished_line, "\n")
            self._unfinished_line = None

    def _rewrite(self, label: Label, text: str) -> None:
        """Print text with carriage returns, repeating the rank's number after each.

        ``_unfinished_line`` is the (rank, stream) whose line the cursor is on, if any, and
        ``_labeled`` is whether the prefix was printed since the last carriage return or newline.
        """
        first_line = text.partition("\n")[0]
        if self._unfinished_line != label:
            # A progress bar may overwrite another rank's line; other text starts a new line.
            if not first_line.startswith("\r") and (self._labeled or "\r" not in first_line):
                self._end_line()
            self._labeled = False
        prefix = f"[{label[0]}] "
        shown = []
        is_at_line_start = self._unfinished_line != label
        for piece in _BREAKS.split(text):
            if piece in ("\r", "\n"):
                # An empty line also gets its prefix.
                if piece == "\n" and is_at_line_start:
                    shown.append(prefix)
                shown.append(piece)
                self._labeled = False
                is_at_line_start = piece == "\n"
            elif piece:
                if not self._labeled:
                    # A line of blanks erases the previous one, including its rank number.
                    shown.append(prefix if piece.strip(" ") else " " * len(prefix))
                shown.append(piece)
                self._labeled = True
                is_at_line_start = False
        self._unfinished_line = None if text.endswith("\n") else label
        _write(label, "".join(shown))


def _write(label: Label, text: str) -> None:
    target: Any = sys.stdout if label[1] == OUT else sys.stderr
    target.write(text)
    target.flush()
