"""Input files: detection of compression and encoding, and pipes."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import os
import stat
import sys
import zipfile
import zlib
from collections.abc import Callable
from functools import cached_property
from pathlib import PurePath
from typing import IO, Any, TypeAlias, cast

from dectool._io._paths import expand_home
from dectool._utils._text import note_file_title
from dectool.errors import ArgumentError, DataError

FilePath: TypeAlias = str | os.PathLike[str]

_BLOCK = 1 << 20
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
_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


class Source:
    """An input file that can be opened several times.

    A pipe is read once and kept in memory.

    Args:
        path: The file; "-" for the standard input.
        encoding: Encoding of the text; ``None`` to detect it.

    Attributes:
        name: Name of the file in messages.
        compression: "gzip", "bzip2", "xz" or "zip"; ``None`` for a plain file.

    Raises:
        DataError: It is a spreadsheet, or a zip archive of several files.
        FileNotFoundError: There is no such file.

    Example:
        >>> import gzip, pathlib, tempfile
        >>> path = pathlib.Path(tempfile.mkdtemp()) / "note.txt"
        >>> _ = path.write_bytes(gzip.compress("größe".encode("latin-1")))
        >>> source = Source(path)
        >>> with source.text() as stream:
        ...     source.compression, source.encoding, stream.read()
        ('gzip', 'cp1252', 'größe')
    """

    def __init__(self, path: FilePath, encoding: str | None = None) -> None:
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
        self._given = encoding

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

    @cached_property
    def encoding(self) -> str:
        """Encoding of the text: by its byte order mark, else UTF-8 if valid, else Windows' own.

        Raises:
            DataError: It is no text.
        """
        try:
            with self.binary() as stream:
                block = stream.read(_BLOCK)
                name = self._given or self._detect_bom(block) or "utf-8"
                decoder = codecs.getincrementaldecoder(name)()
                plain = name == "utf-8"
                while block:
                    if not plain or not block.isascii() or decoder.getstate()[0]:
                        decoder.decode(block)
                    block = stream.read(_BLOCK)
                decoder.decode(b"", final=True)
        except LookupError:
            raise ArgumentError(
                f"encoding={self._given!r} is unknown; use a codec name such as 'latin-1'"
            ) from None
        except UnicodeDecodeError as error:
            if self._given is None and name == "utf-8":
                return self._of_one_byte()
            fix = "omit encoding" if self._given else "it may be truncated: write it again"
            raise DataError(
                f"{self.name} is not valid {name} text ({error.reason}); {fix}"
            ) from None
        except (EOFError, OSError, lzma.LZMAError, zlib.error, zipfile.BadZipFile) as error:
            if isinstance(error, OSError) and error.errno is not None:
                raise DataError(f"{self.name} cannot be read: {error}") from error
            raise DataError(
                f"{self.name} cannot be decompressed ({error}); it may be truncated: download it "
                "again"
            ) from None
        return name

    def _detect_bom(self, block: bytes) -> str | None:
        for mark, name in _MARKS:
            if block.startswith(mark):
                return name
        return self._guess_utf16(block) if b"\x00" in block else None

    def _guess_utf16(self, block: bytes) -> str:
        """Return the variant of UTF-16, in which half of the bytes of plain text are 0."""
        even, odd = block[0:4096:2].count(0), block[1:4096:2].count(0)
        half = len(block[:4096]) // 2
        if odd > 0.4 * half and even < 0.1 * half:
            return "utf-16-le"
        if even > 0.4 * half and odd < 0.1 * half:
            return "utf-16-be"
        raise self._no_text()

    def _of_one_byte(self) -> str:
        with self.binary() as stream:
            block = stream.read(_BLOCK)
        if sum(block.count(bytes([code])) for code in (*range(9), *range(14, 32), 127)):
            raise self._no_text()
        try:
            block.decode("cp1252")
        except UnicodeDecodeError:
            return "latin-1"
        return "cp1252"

    def _no_text(self) -> DataError:
        return DataError(f"{self.name} contains binary data; convert it to a text file first")

    def text(self) -> IO[str]:
        """Open the content as text with newlines as line ends.

        Raises:
            DataError: It is no text.
        """
        encoding = self.encoding
        return io.TextIOWrapper(cast(Any, self.binary()), encoding=encoding, newline=None)
