"""Input files: decompression, decoding, and pipes."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import os
import stat
import sys
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import PurePath
from typing import IO, Any, cast

from dectool._io._paths import expand_home
from dectool._utils._text import note_file_title
from dectool.errors import ArgumentError, DataError

FilePath = str | os.PathLike[str]

_HEAD = 1 << 16
"""Number of characters that are searched for NUL, the sign of binary data and of UTF-16."""
_COMPRESSED: dict[bytes, tuple[str, Callable[..., Any]]] = {
    b"\x1f\x8b": ("gzip", gzip.open),
    b"BZh": ("bzip2", bz2.open),
    b"\xfd7zXZ\x00": ("xz", lzma.open),
}
"""Formats by their first bytes, since file names are often wrong."""
_ENDINGS = (".gz", ".bz2", ".xz", ".zip")
_NO_TEXT = {
    b"\xd0\xcf\x11\xe0": ("an Excel file", "save it as CSV"),
    b"PAR1": ("a Parquet file", "read it with pandas.read_parquet and write CSV"),
    b"\x89HDF": ("an HDF5 file", "read it with h5py or pandas and write CSV"),
    b"%PDF": ("a PDF", "save the table in it as CSV"),
    b"\x28\xb5\x2f\xfd": ("compressed with Zstandard", "decompress it first, with zstd -d"),
}
_SHEETS = ("xl/workbook.xml", "content.xml", "xl/workbook.bin")


class Source:
    """An input file that can be opened several times.

    A pipe is read once and kept in memory.

    Args:
        path: The file; "-" for the standard input.
        encoding: Encoding of the text; ``None`` for UTF-8.
        flag: How the command line specifies the encoding of this file, for messages.

    Attributes:
        name: Name of the file in messages.
        encoding: Encoding of the text.
        compression: "gzip", "bzip2", "xz" or "zip"; ``None`` for a plain file.

    Raises:
        DataError: It is a spreadsheet, or a zip archive of several files.
        FileNotFoundError: There is no such file.

    Example:
        >>> import gzip, pathlib, tempfile
        >>> path = pathlib.Path(tempfile.mkdtemp()) / "note.txt"
        >>> _ = path.write_bytes(gzip.compress("größe".encode("latin-1")))
        >>> source = Source(path, "latin-1")
        >>> with source.text() as stream:
        ...     source.compression, stream.read()
        ('gzip', 'größe')
    """

    def __init__(
        self, path: FilePath, encoding: str | None = None, flag: str = "--encoding"
    ) -> None:
        self.encoding = encoding or "utf-8"
        self._flag = flag
        self._path = os.fspath(expand_home(path))
        self._content: bytes | None = None
        self.name = self._path
        if self._path == "-":
            self.name = "standard input"
            self._content = sys.stdin.buffer.read()
        else:
            with open(self._path, "rb") as stream:
                if not stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
                    self._content = stream.read()
        with self._raw() as stream:
            first = stream.read(8)
        self.compression: str | None = None
        self._open: Callable[[Any], Any] | None = None
        self._member = ""
        for mark, (name, opener) in _COMPRESSED.items():
            if first.startswith(mark):
                self.compression, self._open = name, opener
        for mark, (kind, fix) in _NO_TEXT.items():
            if first.startswith(mark):
                raise DataError(f"{self.name} is {kind}; {fix}")
        if first.startswith(b"PK\x03\x04"):
            self.compression, self._member = "zip", self._only_member()

    @property
    def plain(self) -> str | None:
        """The path if the file is plain text there, else ``None``."""
        return self._path if self._content is None and self.compression is None else None

    @property
    def title(self) -> str:
        """The name of the file without folders and suffixes.

        Example:
            >>> import pathlib, tempfile
            >>> path = pathlib.Path(tempfile.mkdtemp()) / "heart.csv.gz"
            >>> _ = path.write_text("1")
            >>> Source(path).title
            'heart'
        """
        if self._path == "-":
            return "data"
        name = PurePath(self._path)
        if name.suffix.lower() in _ENDINGS:
            name = name.with_suffix("")
        return note_file_title(name.stem or name.name)

    def _raw(self) -> IO[bytes]:
        return open(self._path, "rb") if self._content is None else io.BytesIO(self._content)

    def _only_member(self) -> str:
        try:
            with self._raw() as stream, zipfile.ZipFile(stream) as archive:
                names = [name for name in archive.namelist() if not name.endswith("/")]
        except zipfile.BadZipFile as error:
            raise DataError(
                f"{self.name} is a corrupt zip file ({error}); download it again"
            ) from None
        if any(name in _SHEETS for name in names):
            raise DataError(f"{self.name} is a spreadsheet; save the sheet as CSV")
        names = [name for name in names if not name.startswith("__MACOSX/")]
        if len(names) != 1:
            raise DataError(
                f"{self.name} contains {len(names)} files ({', '.join(names[:3])}, ...); extract "
                "it and specify one of them"
            )
        return names[0]

    def binary(self) -> IO[bytes]:
        """Open the content, decompressed."""
        place = self._path if self._content is None else io.BytesIO(self._content)
        if self.compression == "zip":
            with zipfile.ZipFile(place) as archive:  # the member keeps its file open
                return archive.open(self._member)
        return self._raw() if self._open is None else cast(IO[bytes], self._open(place))

    @contextmanager
    def text(self) -> Iterator[IO[str]]:
        """Open the content as text, without a byte order mark and with newlines as line ends.

        Raises:
            DataError: What is read is not text in this encoding, or cannot be decompressed.
            ArgumentError: The encoding is unknown.
        """
        try:
            with self.binary() as content, self._decode(content) as stream:
                head = stream.read(_HEAD)
                if "\0" in head:
                    raise self._not_text("it contains NUL bytes, as UTF-16 and binary data do")
                stream.seek(0)
                if head.startswith("\ufeff"):
                    stream.read(1)
                yield stream
        except UnicodeError as error:
            raise self._not_text(getattr(error, "reason", str(error))) from None
        except (EOFError, OSError, lzma.LZMAError, zlib.error, zipfile.BadZipFile) as error:
            if isinstance(error, OSError) and error.errno is not None:
                raise DataError(f"{self.name} cannot be read: {error}") from error
            raise DataError(
                f"{self.name} cannot be decompressed ({error}); it may be truncated: download it "
                "again"
            ) from None

    def _decode(self, content: Any) -> IO[str]:
        try:
            return io.TextIOWrapper(content, self.encoding)
        except LookupError, TypeError:
            raise ArgumentError(
                f"encoding={self.encoding!r} is unknown; use a codec name such as 'cp1252'"
            ) from None

    def _not_text(self, reason: str) -> DataError:
        return DataError(
            f"{self.name} is not {self.encoding} text ({reason}); pass its encoding with encoding= "
            f"({self._flag} on the command line), such as 'cp1252', 'cp1251', 'gbk' or 'utf-16', "
            "or save it as UTF-8"
        )
