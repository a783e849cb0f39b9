"""Reading of users' files, with decompression and detection of the text encoding."""

import bz2
import codecs
import gzip
import io
import lzma
import math
import os
import zipfile
import zlib
from pathlib import Path
from typing import Any

from ddjax.errors import InputError, missing_file_error

LARGEST = 2**32  # size limit of a decompressed file, in bytes
COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".zip")  # suffixes of compressed files
_BLOCK = 2**20
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark is the beginning of this one
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_SAVE_ARRAYS = "save its numbers as arrays in a .npz"
_READ_ERRORS = (OSError, EOFError, RuntimeError, ValueError, zlib.error, lzma.LZMAError, zipfile.BadZipFile)


def check_not_special_file(path: str) -> None:
    """Raise `InputError` for a pipe or a device file, because ddjax reads files twice and could block forever."""
    file = os.path.expanduser(path)
    if os.path.exists(file) and not (os.path.isfile(file) or os.path.isdir(file)):
        raise InputError(f"{path} is a pipe or a device; save its content as a file")


def read_text(path: str, kind: str, encoding: str = "", *, most: int = 0, remedy: str = _SAVE_ARRAYS) -> str:
    """Return the text of a file, which may be compressed (see `read_content`).

    Args:
      path: path of the file.
      kind: expected type of the file, such as `.csv`; used only in error messages.
      encoding: encoding of the file; empty to detect it from the byte-order mark. A file without a mark is read as
        UTF-8, unless its zero bytes indicate UTF-16.
      most: largest accepted size in bytes; 0 for `LARGEST`.
      remedy: advice for a larger file.

    Raises:
      InputError: the file is missing or cannot be read, or is not in this encoding.
    """
    content = read_content(path, kind, most or LARGEST, remedy)
    detected = _detect_encoding(content)
    try:
        return content.decode(encoding or detected)
    except LookupError:
        raise InputError(f"unknown encoding {encoding!r}; use utf-8, utf-16, latin-1, cp1252, …") from None
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise InputError(
            f"{path} is not a readable {kind}: byte {content[error.start]:#04x} on line {line} is not "
            f"{(encoding or detected).upper().removesuffix('-SIG')}; "
            + ("set --encoding, for example to cp1252, or " if kind in (".csv", ".txt") else "")
            + "save the file in UTF-8"
        ) from None


def read_content(path: str, kind: str, most: int = 0, remedy: str = _SAVE_ARRAYS) -> bytes:
    """Return the content of a file, decompressed if it is a gzip, bzip2, xz or zip archive of one file.

    Args:
      path: path of the file.
      kind: expected type of the file, such as `.csv`; used only in error messages.
      most: largest accepted size after decompression, in bytes; 0 for no limit.
      remedy: advice for a larger file.

    Raises:
      InputError: the file is missing, damaged or too large, or an archive holds several files.
    """
    check_not_special_file(path)
    too_large = InputError(f"{path} is larger than {most / 1e9:.2g} GB; {remedy}")
    limit = most or math.inf
    content = io.BytesIO()
    try:
        file = Path(path).expanduser()
        if file.stat().st_size > limit:
            raise too_large
        with _open_decompressed(file, path) as stream:
            # `read(most)` would allocate that much at once.
            while content.tell() <= limit and (block := stream.read(_BLOCK)):
                content.write(block)
    except FileNotFoundError:
        raise missing_file_error(path) from None
    except InputError:
        raise
    except _READ_ERRORS as error:
        raise InputError(f"{path} is not a readable {kind}: {getattr(error, 'strerror', None) or error}") from None
    if content.tell() > limit:
        raise too_large
    return content.getvalue()


def as_utf8(content: bytes) -> bytes:
    """Convert text from its detected Unicode encoding to UTF-8 without a byte-order mark."""
    encoding = _detect_encoding(content)
    return content.removeprefix(codecs.BOM_UTF8) if "8" in encoding else content.decode(encoding, "replace").encode()


def first_lines(path: Path, size: int = 2**16) -> str:
    """Return the beginning of a file as text, ending with a complete line; empty if it cannot be read."""
    text, complete = _read_head(path, size)
    return text if complete else text[: text.rfind("\n") + 1]


def first_characters(path: Path) -> str:
    """Return the beginning of a file as text without whitespace; empty if the file cannot be read."""
    return "".join(_read_head(path, 2**12)[0].split())


def _read_head(path: Path, size: int) -> tuple[str, bool]:
    """Decode the first `size` bytes of a file; return the text and whether it covers the whole file."""
    try:
        with _open_decompressed(path, str(path)) as stream:
            content = stream.read(size)
    except _READ_ERRORS:
        return "", True
    return content.decode(_detect_encoding(content), "replace"), len(content) < size


def _detect_encoding(content: bytes) -> str:
    """Detect the encoding from the byte-order mark; UTF-16 without a mark is recognized by its zero bytes."""
    for mark, name in _BYTE_ORDER_MARKS:
        if content.startswith(mark):
            return name
    start = content[:1000]
    even = start[::2].count(0)
    odd = start[1::2].count(0)
    if 4 * max(even, odd) > len(start) > 1 and min(even, odd) == 0:
        return "utf-16-le" if odd else "utf-16-be"
    return "utf-8"


def _open_decompressed(file: Path, path: str) -> Any:
    """Open a file for reading, and decompress it if its first bytes identify a compressed format."""
    with file.open("rb") as stream:
        start = stream.read(6)
    if start[:2] == b"\x1f\x8b":
        return gzip.open(file)
    if start[:3] == b"BZh":
        return bz2.open(file)
    if start == b"\xfd7zXZ\0":
        return lzma.open(file)
    if start[:4] != b"PK\x03\x04":
        return file.open("rb")
    with zipfile.ZipFile(file) as archive:
        names = [name for name in archive.namelist() if not name.endswith("/") and "__MACOSX" not in name]
        if "[Content_Types].xml" in names or "mimetype" in names:
            raise InputError(f"{path} is a workbook of a spreadsheet program; save the sheet as .csv")
        if len(names) != 1:
            contents = ", ".join(names[:6]) or "nothing"
            raise InputError(f"{path} must hold one file, but holds {contents}; unpack it, and name one of its files")
        return archive.open(names[0])
