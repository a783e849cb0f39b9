"""Reader of files that hold mixing matrices."""

import csv
import re
from pathlib import Path

import numpy as np
import scipy.sparse

from ddjax.backend.text_files import check_not_special_file, read_text
from ddjax.errors import InputError, missing_file_error

HEADER = re.compile(r"""[\s,;"]*[^\W\d]""")  # a line of column names

_LINK = re.compile(r"""\s*(\d{1,10})[\s,;]+(\d{1,10})[\s,;]+(?:\{'weight':\s*)?([^\s,;{}]+(?:,\d*)?)\}?[\s;]*""")


def read_matrices(path: str, devices: int = 0) -> list[scipy.sparse.csr_array]:
    """Read a mixing matrix `[N, N]` from a file, or a periodic sequence of them, `[T, N, N]`, from a `.npy` file.

    A text file has a line for each row of the matrix, or a line `n m weight` for each link. In the second format,
    `weight` is the weight that device `n` gives to what it receives from device `m`. Devices are numbered from 0. If no
    link is listed in both directions, each weight applies to both directions. If no device has a weight for itself, the
    diagonal is filled so that each row sums to 1.

    Args:
      path: path of the file.
      devices: number of devices `N`; 0 to take it from the file.

    Raises:
      InputError: the file cannot be read, or does not hold matrices for `N` devices.
    """
    if path.lower().endswith(".npy"):
        check_not_special_file(path)
        try:
            stack = np.load(Path(path).expanduser(), mmap_mode="r", allow_pickle=False)
        except FileNotFoundError:
            raise missing_file_error(path) from None
        except (OSError, EOFError, ValueError) as error:
            raise InputError(f"{path} is not a readable .npy: {error}") from None
    elif path.lower().endswith(".npz"):
        raise InputError(f"{path} is an archive of arrays; save the matrix alone, as .npy")
    else:
        lines = _split_lines(read_text(path, "matrix file"))
        if _are_weighted_links(lines):
            return [_parse_weighted_links(path, lines, devices)]
        stack = _parse_dense_rows(path, lines, _count_rows(lines) or devices or len(lines))
    size = stack.shape[-1] if stack.ndim else 0
    if stack.dtype.kind not in "biuf" or stack.ndim not in (2, 3) or stack.shape[-2] != size or not stack.size:
        shape = f"[{devices}, {devices}]" if devices else "[N, N]"
        raise InputError(f"{path} must hold a matrix {shape} of numbers, got {stack.dtype} {[*stack.shape]}")
    if devices not in (0, size):
        raise InputError(f"{path} has {size} nodes, but there are {devices} devices; set --devices={size}")
    return [scipy.sparse.csr_array(matrix.astype(float)) for matrix in stack.reshape(-1, size, size)]


def is_dense_matrix(text: str) -> bool:
    """Return whether a text has the shape of a matrix with at least three rows."""
    lines = _split_lines(text)
    return _count_rows(lines) > 2 and not _are_weighted_links(lines)


def parse_labelled_matrix(path: str, text: str) -> tuple[list[str], np.ndarray] | None:
    """Return the names and the matrix of a table whose rows and columns have names; `None` for any other text.

    Raises:
      InputError: the rows have other names than the columns, or an entry is no number.
    """
    lines = [line for line in text.split("\n") if line.strip(' \t,;"') and not line.startswith(("#", "%"))]
    size = len(lines) - 1
    if size < 3:
        return None
    separator = next((sign for sign in "\t;," if sign in lines[0]), " ")
    reader = csv.reader((line.rstrip(" \t,;") for line in lines), delimiter=separator, skipinitialspace=True)
    header = [name.strip() for name in next(reader)]
    columns = header[-size:]
    has_number_in_corner = len(header) > size and bool(_parse_numbers(header[0]))
    if len(header) not in (size, size + 1) or len({*columns}) < size or has_number_in_corner:
        return None
    rows = {row[0].strip(): row[1:] for row in reader}
    if rows.keys().isdisjoint(columns) or max(map(len, rows.values())) != size:
        return None
    if missing := [name for name in columns if name not in rows]:
        raise InputError(f"{path} has a column {missing[0]!r}, but no such row; rows and columns need the same names")
    matrix = [_parse_numbers(";".join(rows[name])) for name in columns]
    if wrong := [name for name, row in zip(columns, matrix, strict=True) if len(row) != size]:
        raise InputError(f"{path}: the row {wrong[0]!r} needs {size} numbers; write 1 for a link, and otherwise 0")
    return columns, np.array(matrix)


def _split_lines(text: str) -> list[tuple[int, str]]:
    """Return the lines with their numbers, except for blank lines, comments and a header."""
    lines = [
        (number, line.replace('"', ""))
        for number, line in enumerate(re.split(r"\r\n|\r|\n", text), 1)
        if line.strip(' \t,;"') and not line.lstrip().startswith(("#", "%"))
    ]
    return lines[1:] if lines and HEADER.match(lines[0][1]) else lines


def _count_rows(lines: list[tuple[int, str]]) -> int:
    """Return the size of a matrix that may have the header row and the index column of pandas; 0 if it is no matrix."""
    first = _parse_numbers(lines[0][1]) if lines else []
    if not first or abs(len(first) - len(lines)) > 1:
        return 0
    has_corner = len(first) == len(lines) and np.isnan(first[0])
    return min(len(first), len(lines)) - int(has_corner)


def _are_weighted_links(lines: list[tuple[int, str]]) -> bool:
    is_matrix = _count_rows(lines) > 3 or _are_three_rows(lines)  # with decimal commas, a link may have four parts
    return bool(lines) and not is_matrix and all(_LINK.fullmatch(line) for _, line in lines)


def _are_three_rows(lines: list[tuple[int, str]]) -> bool:
    """Return whether lines of three numbers are the rows of a matrix, as opposed to links `n m weight`.

    Three such lines fit both formats. They are taken as rows if every line either sums to 1 or contains only zeros and
    ones.
    """
    if len(lines) != 3:
        return False
    rows = [_parse_numbers(line) for _, line in lines]
    return all(len(row) == 3 and (abs(sum(row) - 1) < 1e-6 or {*row} <= {0, 1}) for row in rows)


def _parse_numbers(line: str) -> list[float]:
    """Parse the numbers of a line; return an empty list if one is malformed.

    If semicolons or tabs separate the numbers, a comma is a decimal separator.
    """
    if ";" in line or "\t" in line:
        texts = re.split(r"[;\t]", line.replace(",", "."))
    else:
        texts = re.split(r"\s*,\s*|\s+", line.strip())
    while texts and not texts[-1].strip():
        texts.pop()
    try:
        return [float(text.strip() or "nan") for text in texts]
    except ValueError:
        return []


def _parse_dense_rows(path: str, lines: list[tuple[int, str]], devices: int) -> np.ndarray:
    """Parse `lines` as the rows of a matrix, skipping the header row and index column if pandas has written them."""
    rows: list[list[float]] = []
    for number, line in lines:
        rows.append(_parse_numbers(line))
        if len(rows[-1]) not in (devices, devices + 1) or len(rows[-1]) != len(rows[0]):
            raise InputError(
                f"{path}:{number}: expected the {devices} numbers of a row of the matrix, or a link `n m weight`, got "
                f"{line.strip()[:60]!r}"
            )
    stack = np.array(rows)
    index = np.arange(devices)
    if len(stack) == devices + 1 and np.array_equal(stack[0, -devices:], index):
        stack = stack[1:]
    return stack[:, 1:] if stack.shape[1:] == (devices + 1,) and np.array_equal(stack[:, 0], index) else stack


def _parse_weighted_links(path: str, lines: list[tuple[int, str]], devices: int) -> scipy.sparse.csr_array:
    """Parse lines of the form `n m weight` into a sparse mixing matrix, with `W[n, m] = weight`."""
    weights: dict[tuple[int, int], float] = {}
    limit = devices or 2 * len(lines)
    for number, line in lines:
        n, m, weight = _LINK.findall(line)[0]
        try:
            link = (int(n), int(m))
            value = float(weight.strip(",").replace(",", "."))
        except ValueError:
            raise InputError(f"{path}:{number}: the weight must be a number, got {weight!r}") from None
        if max(link) >= limit or link in weights:
            wrong = "is listed twice" if link in weights else f"has a device that is not one of 0 to {limit - 1}"
            raise InputError(f"{path}:{number}: the link {link[0]} {link[1]} {wrong}")
        weights[link] = value
    if not any(n != m and (m, n) in weights for n, m in weights):
        weights |= {(m, n): weight for (n, m), weight in weights.items()}
    ends = np.array([*weights]).T
    devices = devices or int(ends.max()) + 1
    matrix = scipy.sparse.csr_array((np.array([*weights.values()]), ends), shape=(devices, devices))
    if matrix.diagonal().any():
        return matrix
    remainder = 1 - matrix.sum(1)
    if (remainder < -1e-9).any():
        row = int(remainder.argmin())
        raise InputError(
            f"{path}: the weights that device {row} gives to others sum to {1 - remainder[row]:g}, more than 1; if "
            "they are no mixing weights, remove them, and use --topology=edges:FILE"
        )
    return matrix + scipy.sparse.diags_array(remainder.clip(0), format="csr")
