"""Quick parsing of signals that have only finite numbers below an optional header.

A signal is parsed as a table only if it is more than numbers below a header. The plain parser is several times as fast,
and tells decimal commas from separators more reliably in files without a header.
"""

import re
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ddjax.backend.text_files import first_lines
from ddjax.errors import InputError

_NUMBER = re.compile(r"[-+]?(\d+[.,]?\d*|\.\d+)(e[-+]?\d+)?", re.IGNORECASE)
_PROBED_LINES = 10


def holds_only_numbers(file: str | Path) -> bool:
    """Return whether a file begins with rows of numbers, which may follow a header."""
    rows = [*_split_rows(first_lines(Path(file), 2**20).splitlines()[:_PROBED_LINES]).values()]
    cells = [cell for row in rows[1:] or rows for cell in row]
    return len(cells) > 2 and sum(bool(_NUMBER.fullmatch(cell.strip())) for cell in cells) > 0.9 * len(cells)


def _split_rows(lines: Sequence[str]) -> dict[int, list[str]]:
    """Return line number → cells, without empty lines and comments."""
    filled = {number: text for number, line in enumerate(lines, 1) if (text := line.strip()) and text[0] != "#"}
    last = next(reversed(filled.values()), "").rstrip(";")
    separator = next((sign for sign in ";\t," if sign in last), None)
    if separator == "," and re.search(r"\d +[-+]?\d", last):  # these are decimal commas
        separator = None
    decimal = "." if separator == "," else ","
    return {n: text.rstrip(",;").replace('"', "").replace(decimal, ".").split(separator) for n, text in filled.items()}


def parse_plain_signal(file: Path, text: str) -> tuple[np.ndarray, list[str]]:
    """Return the numbers in the text of a file, and the names in its header, if it has one."""
    rows = _split_rows(text.splitlines())
    header = [cell.strip() for cell in next(iter(rows.values()), ())]
    if any(map(_NUMBER.fullmatch, header)):
        header = []
    elif rows:
        del rows[min(rows)]
    try:
        signal = np.array([*rows.values()], float)
    except ValueError:
        raise _explain_malformed(file, rows) from None
    if not (rows and np.isfinite(signal).all()):
        raise _explain_malformed(file, rows)
    return signal.T if len(signal) == 1 and not header else signal, header


def _explain_malformed(file: Path, rows: dict[int, list[str]]) -> InputError:
    width = len(next(iter(rows.values()), ()))
    for line, cells in rows.items():
        if strange := [cell for cell in cells if not _NUMBER.fullmatch(cell.strip())]:
            return InputError(f"{file}: line {line} has {strange[0][:30]!r}, but a signal must consist of numbers")
        if len(cells) != width:
            return InputError(f"{file}: line {line} has {len(cells)} numbers, but the first row has {width}")
    return InputError(f"{file} has no finite numbers; remove or replace it")
