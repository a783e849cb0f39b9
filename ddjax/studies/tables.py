"""The measurements of a study as CSV files, and its summary as JSON."""

import json
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ddjax.storage.files import csv_text, write_atomically
from ddjax.studies.curves import Curve


def write_tables(folder: Path, curves: Sequence[Curve], summary: dict[str, Any]) -> None:
    """Write the CSV files and the summary of the convergence `curves` measured so far; create `folder` if necessary."""
    folder.mkdir(parents=True, exist_ok=True)
    rows, of_devices = [], []
    for curve in curves:
        for s, cell in enumerate(curve.cells):
            for t, number in enumerate(curve.rounds):
                key = {"curve": curve.label, "seed": cell.settings.seed, "round": int(number)}
                rows.append(key | {name: float(values[s, t]) for name, values in curve.values.items()})
                columns = {name: values[s, t].tolist() for name, values in curve.devices.items()}
                of_devices += [
                    key | {"device": n} | dict(zip(columns, row, strict=True))
                    for n, row in enumerate(zip(*columns.values(), strict=True))
                ]
    write_atomically(folder / "convergence.csv", csv_text(rows))
    write_atomically(folder / "devices.csv", csv_text(of_devices))
    write_atomically(folder / "summary.json", json.dumps(_replace_nonfinite(summary), indent=2, allow_nan=False) + "\n")


def _replace_nonfinite(value: Any) -> Any:
    """Replace NaN and infinities by `None` for JSON, which has neither."""
    if isinstance(value, dict):
        return {name: _replace_nonfinite(entry) for name, entry in value.items()}
    if isinstance(value, list | tuple):
        return [_replace_nonfinite(entry) for entry in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value
