"""Comparison of the costs that a benchmark predicts with those of an earlier, saved benchmark (the baseline)."""

import json
from collections.abc import Sequence
from pathlib import Path

from ddjax.errors import InputError, missing_file_error
from ddjax.extensions.benchmarks.targets import Target
from ddjax.extensions.benchmarks.workloads import Case

# Quantities that make a row worse than the baseline if they grow.
FIGURES = ("temporary_bytes", "estimate_ms", "traffic_bytes", "collectives", "collective_bytes", "kernels")


def read_rows(path: Path) -> list[dict]:
    """Return the rows that a benchmark has written into a file; the list is empty for any other file."""
    try:
        rows = json.loads(path.read_text("utf-8"))
    except ValueError:
        return []
    if isinstance(rows, list) and all(isinstance(row, dict) and "versions" in row for row in rows):
        return rows
    return []


def load_baseline(path: str, planned: Sequence[tuple[Target, Case]]) -> list[dict]:
    """Load the saved results of an earlier benchmark, one dictionary per row of its table.

    Args:
      path: file that `--save` or `--output` wrote in a benchmark with `--target`.
      planned: the `(target, workload)` pairs whose predicted costs will be compared with the saved results.

    Raises:
      InputError: the file does not exist, is not a saved benchmark, or has none of the `planned` pairs.
    """
    try:
        rows = read_rows(Path(path).expanduser())
    except FileNotFoundError:
        raise missing_file_error(path) from None
    if not rows or not all({"target", "fits", *FIGURES} <= row.keys() for row in rows):
        raise InputError(f"{path!r} does not hold rows that --save wrote with a --target")
    keys = {_row_key({"target": target.name, **case._asdict()}) for target, case in planned}
    if not keys & {_row_key(row) for row in rows}:
        raise InputError(f"{path!r} has none of the rows to compare; give the flags with which it was written")
    return rows


def describe_regression(row: dict, baseline: Sequence[dict], tolerance: float) -> str:
    """Return one line that lists the predicted costs that exceed their baseline by more than `tolerance`.

    The line also says if the workload no longer fits into memory. It is empty if nothing got worse.

    Args:
      row: predicted costs of one workload, from `planning.plan_row`.
      baseline: rows of an earlier benchmark. If none has the accelerators and workload of `row`, nothing is compared.
      tolerance: largest fraction by which a cost may grow.
    """
    previous = next((stored for stored in baseline if _row_key(stored) == _row_key(row)), row)
    changes = ["no longer fits"] if previous["fits"] and not row["fits"] else []
    for name in FIGURES:
        old = previous[name]
        new = row[name]
        if old is not None and new is not None and new > old * (1 + tolerance):
            changes.append(f"{name} {old:.4g} → {new:.4g}")
    if changes and previous["versions"] != row["versions"]:
        changes.append(f"compiled with {row['versions']}, before with {previous['versions']}")
    label = f"{row['target']} {row['work']} {row['models']} {row['devices']}×{row['batch_size']}"
    return f"{label}: {', '.join(changes)}" if changes else ""


def _row_key(row: dict) -> tuple:
    """Return the key that identifies a row of benchmark results: its target accelerators and its workload."""
    return tuple(row.get(name) for name in ("target", *Case._fields))
