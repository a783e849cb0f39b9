"""Reading of users' files, which may be compressed."""

import bz2
import codecs
import gzip
import json
import lzma
import math
import os
import pickle
import zipfile
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any

from ddjax.errors import InputError, missing_file_error

LARGEST = 2**32  # size limit of a decompressed file, in bytes
COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".zip")  # suffixes of compressed files
_BLOCK = 2**20
_OPENERS: dict[str, Callable[..., Any]] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
_ARCHIVES = (".zip", ".xlsx", ".ods")
_PICKLE_HEADERS = tuple(pickle.PROTO + bytes([protocol]) for protocol in range(2, pickle.HIGHEST_PROTOCOL + 1))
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
      encoding: encoding of the file; empty for UTF-8, or for the Unicode encoding that its first bytes show.
      most: largest accepted size in bytes; 0 for `LARGEST`.
      remedy: advice for a larger file.

    Raises:
      InputError: the file is missing or cannot be read, or is not in this encoding.
    """
    return _decode(read_content(path, kind, most or LARGEST, remedy), path, kind, encoding)


def read_utf8(path: str, kind: str, encoding: str = "") -> bytes:
    """Return the text of a file as UTF-8 without a byte-order mark; the arguments are those of `read_text`."""
    content = read_content(path, kind, LARGEST)
    if content.isascii() and (encoding or json.detect_encoding(content)) == "utf-8":
        return content
    return _decode(content, path, kind, encoding).encode().removeprefix(codecs.BOM_UTF8)


def _decode(content: bytes, path: str, kind: str, encoding: str) -> str:
    encoding = encoding or json.detect_encoding(content)  # which reads byte-order marks, in any kind of text
    try:
        return content.decode(encoding)
    except LookupError:
        raise InputError(f"unknown encoding {encoding!r}; use utf-8, utf-16, latin-1, cp1252, …") from None
    except UnicodeDecodeError as error:
        if content.startswith(_PICKLE_HEADERS):
            raise InputError(f"{path} is a pickle, not a {kind}; a pickled partition needs the suffix .pkl") from None
        line = content.count(b"\n", 0, error.start) + 1
        raise InputError(
            f"{path} is not a readable {kind}: byte {content[error.start]:#04x} on line {line} is not "
            f"{encoding.upper().removesuffix('-SIG')}; "
            + ("set --encoding, for example to cp1252, or " if kind in (".csv", ".txt") else "")
            + "save the file in UTF-8; a compressed file needs its suffix, such as .gz"
        ) from None


def read_content(path: str, kind: str, most: int = 0, remedy: str = _SAVE_ARRAYS) -> bytes:
    """Return the content of a file, decompressed if its name ends in one of `COMPRESSED_SUFFIXES`.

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
    blocks = []
    size = 0
    try:
        file = Path(path).expanduser()
        if (stored := file.stat().st_size) > limit:
            raise too_large
        with _open_decompressed(file, path) as stream:
            # `read(most)` would allocate that much at once.
            while size <= limit and (block := stream.read(max(stored, _BLOCK))):
                blocks.append(block)
                size += len(block)
    except FileNotFoundError:
        raise missing_file_error(path) from None
    except InputError:
        raise
    except _READ_ERRORS as error:
        raise InputError(f"{path} is not a readable {kind}: {getattr(error, 'strerror', None) or error}") from None
    if size > limit:
        raise too_large
    return b"".join(blocks)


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
    return content.decode(json.detect_encoding(content), "replace"), len(content) < size


def _open_decompressed(file: Path, path: str) -> IO[bytes]:
    """Open a file for reading, and decompress it as its suffix says."""
    suffix = file.suffix.lower()
    if suffix not in _ARCHIVES:
        return _OPENERS.get(suffix, open)(file, "rb")
    with zipfile.ZipFile(file) as archive:
        names = [name for name in archive.namelist() if not name.endswith("/") and "__MACOSX" not in name]
        if "[Content_Types].xml" in names or "mimetype" in names:
            raise InputError(f"{path} is a workbook of a spreadsheet program; save the sheet as .csv")
        if len(names) != 1:
            contents = ", ".join(names[:6]) or "nothing"
            raise InputError(f"{path} must hold one file, but holds {contents}; unpack it, and name one of its files")
        return archive.open(names[0])
