"""Tables of a sweep, made from the folders of its runs."""

import contextlib
import csv
import io
import itertools
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np
import pandas as pd

from ddjax.backend.checksums import find_damage
from ddjax.errors import InputError
from ddjax.settings.parameters import setting_fields
from ddjax.settings.record import Decision, Origin, is_automatic
from ddjax.settings.settings import Settings
from ddjax.storage.configs import NoRunError, read_config
from ddjax.storage.files import escape_formula
from ddjax.storage.stored_settings import read_used_settings

_CLOCK = ["seconds_train", "rounds_per_second"]  # columns that differ when a run is repeated
_TIMES = ["cell", "seconds_compile", "seconds_train", "us_per_device_step"]
_TIMES += ["seconds_prepare", "seconds_evaluate", "seconds_overhead", "runs_at_once", "accelerators"]
_REMEDY = "the command of the sweep repeats that run"
_TYPES = {int: "Int64", float: "Float64", str: "string", bool: "boolean", object: "Float64"}


# Columns that name, joined by `+`, the settings of a run whose values follow from its other settings.
AUTOMATIC, FIXED = "automatic_settings", "fixed_settings"
# These are constant in a run, and come from its summary.
PROPERTY_COLUMNS = "spectral_gap", "label_skew", "examples_per_step"
_CHUNK = 20_000  # rows that are formatted at a time
_END = "\x03"  # marks the end of a row, because a setting may contain a line break
Poll = Callable[[], None]  # is called often during long work, and raises an exception to end it


class Results(NamedTuple):
    """The table of a sweep's results, without the repetition of a run's settings in each of its rows.

    Attributes:
      runs: a row per run, with its name, its status and its settings.
      metrics: a row per evaluation.
      owners: for each evaluation, the position of its run.
    """

    runs: pd.DataFrame
    metrics: pd.DataFrame
    owners: np.ndarray

    def to_frame(self, rows: slice = slice(None)) -> pd.DataFrame:
        """Return these rows of the whole table."""
        parts = self.runs.take(self.owners[rows]), self.metrics[rows]
        return pd.concat([part.reset_index(drop=True) for part in parts], axis=1)

    def to_csv(self) -> str:
        """Return what `frame_to_csv` makes of the whole table."""
        buffer = io.BytesIO()
        self.write_csv(buffer)
        return buffer.getvalue().decode()

    def write_csv(self, file: BinaryIO, poll: Poll = lambda: None) -> None:
        """Write the text of `to_csv`; the settings of each run are formatted once."""
        file.write(frame_to_csv(self.to_frame(slice(0))).encode())
        for rows in self._divide_rows(poll):
            positions, places = np.unique(self.owners[rows], return_inverse=True)
            runs = self.runs.take(positions)
            marked = pd.concat([runs, pd.Series(_END, runs.index, name=_END)], axis=1)
            _, *settings = frame_to_csv(marked).split(f",{_END}\n")
            columns = [[settings[place] for place in places.tolist()]]
            columns += [_format_numbers(column.to_numpy()) for _, column in self.metrics[rows].items()]
            file.write("".join(",".join(row) + "\n" for row in zip(*columns, strict=True)).encode())

    def write_parquet(self, file: BinaryIO, poll: Poll = lambda: None) -> None:
        """Write the whole table in the Parquet format."""
        from pyarrow import Table, parquet  # slow to import

        schema = Table.from_pandas(self.to_frame(slice(1)), preserve_index=False).schema
        with parquet.ParquetWriter(file, schema) as writer:
            for rows in self._divide_rows(poll):
                writer.write_table(Table.from_pandas(self.to_frame(rows), schema, preserve_index=False))

    def _divide_rows(self, poll: Poll) -> Iterator[slice]:
        for start in range(0, len(self.owners), _CHUNK):
            poll()
            yield slice(start, start + _CHUNK)


def read_tables(
    plan: Mapping[str, dict[str, Any]],
    folder_of: Callable[[str], Path],
    failure_of: Callable[[str], Path],
    poll: Poll = lambda: None,
) -> tuple[Results, pd.DataFrame, pd.DataFrame]:
    """Read the folders of the runs in `plan`, and return three tables: results, timings and failures.

    The rows follow the order of `plan`.

    Args:
      plan: run name → settings, for all runs of the sweep, including any that another process has added.
      folder_of: maps the name of a run to its folder.
      failure_of: maps the name of a run to the file that says why the run failed.
      poll: is called for each run.

    Raises:
      InputError: a file is damaged.
    """
    runs: list[dict[str, Any]] = []
    metrics: list[dict[str, np.ndarray]] = []
    timings: list[dict[str, Any]] = []
    failures: list[dict[str, Any]] = []
    decisions = {}
    for name in plan:
        poll()
        with contextlib.suppress(NoRunError):
            decisions[name] = read_used_settings(read_config(folder_of(name))).decisions
    of_configurations = {repr(plan[name] | {"seed": 0}): decisions[name] for name in decisions}
    for name, values in plan.items():
        poll()
        folder = folder_of(name)
        # A run without a record has derived the same settings as another seed has, but maybe with other values.
        sibling = {} if name in decisions else of_configurations.get(repr(values | {"seed": 0}), {})
        unknown = {key: x._replace(value=None) if x.origin is Origin.DERIVED else x for key, x in sibling.items()}
        settings = show_values_as_run(values, decisions.get(name, unknown))
        if not folder.is_dir():
            if (reason := _read_reason(failure_of(name))) is not None:
                failures.append({"cell": name, "status": "failed"} | settings | {"reason": reason})
            continue
        try:
            run = read_run(folder)
        except ValueError as error:
            if not folder.is_dir():  # another process has moved it aside
                continue
            raise InputError(f"{str(folder)!r} is damaged ({error}); {_REMEDY}") from None
        status = {"cell": name, "status": run.status}
        runs.append(status | settings)
        metrics.append(run.columns)
        timings.append(run.timing | {"cell": name})
        if run.status != "done":
            failures.append(status | settings | {"reason": run.reason})
    flags = _build_typed_table(runs)
    lengths = np.array([len(columns["seconds_train"]) for columns in metrics], int)
    joined = _join_metrics(metrics, lengths)
    joined = joined.drop(
        columns=[name for name in PROPERTY_COLUMNS if name in flags], errors="ignore"
    )  # users' settings
    results = Results(flags, joined, np.arange(len(runs)).repeat(lengths))
    names = flags.columns[2:].drop([AUTOMATIC, FIXED], errors="ignore")
    varied = [name for name in names if len({run.get(name) for run in runs} - {None}) > 1]
    times = pd.concat([pd.DataFrame(timings, columns=_TIMES), flags[varied]], axis=1)
    return results, times, _build_typed_table(failures, "reason")


def show_values_as_run(values: Mapping[str, Any], decisions: Mapping[str, Decision]) -> dict[str, Any]:
    """Put a run's derived and fixed values into its `SweepRun.values`, and name them in `AUTOMATIC` and `FIXED`.

    A value that the run has left to a reader or to the backend becomes `None`.
    """
    automatic = {name: None for name, value in values.items() if is_automatic(name, value)}
    fixed = {}
    for name, (value, origin, _) in decisions.items():
        if origin is Origin.FIXED and values.get(name, "") is None:
            fixed[name] = value
        elif origin is Origin.DERIVED and values.get(name) not in (None, value):
            automatic[name] = value
    return {**values, **automatic, **fixed, AUTOMATIC: "+".join(sorted(automatic)), FIXED: "+".join(sorted(fixed))}


def _join_metrics(runs: Sequence[dict[str, np.ndarray]], lengths: np.ndarray) -> pd.DataFrame:
    """Move the columns of all runs into one table; where a run lacks a column, it has NaN."""
    joined = {}
    for name in dict.fromkeys(name for columns in runs for name in columns if name not in _CLOCK):
        pairs = zip(runs, lengths, strict=True)
        parts = [columns.pop(name) if name in columns else np.full(length, np.nan) for columns, length in pairs]
        joined[name] = np.concatenate(parts)
    return pd.DataFrame(joined, copy=False)


class StoredRun(NamedTuple):
    """What the tables show of a finished run: its `columns` of metrics, its `timing`, and the `reason` for its end."""

    status: str
    columns: dict[str, np.ndarray]
    timing: dict[str, Any]
    reason: str


def read_run(folder: Path) -> StoredRun:
    """Read a finished run; raise `ValueError`, which names the file, if one is missing or damaged."""
    name = "metrics.csv"
    try:
        with (folder / name).open(encoding="utf-8", newline="") as file:
            columns = _parse_columns(filter(None, csv.reader(file)))
        seconds = float(columns["seconds_train"][-1])
        name = "summary.json"
        summary = json.loads((folder / name).read_text("utf-8"))
        is_done = summary["status"] == "done"
        lacks_rows = is_done and columns["round"][-1] != summary["rounds"]
        rate = is_done and summary["device_steps_per_second"]
        timing = {column: summary.get(column) for column in _TIMES}
        timing |= {"seconds_train": seconds, "us_per_device_step": 1e6 / rate if rate else None}
        reason = "" if is_done else summary["reason"]
        for column in filter(summary.__contains__, PROPERTY_COLUMNS):
            columns[column] = np.full(len(columns["round"]), summary[column], float)
    except FileNotFoundError:
        raise ValueError(f"{name} is missing") from None
    except ValueError, KeyError, TypeError, IndexError, AttributeError, csv.Error:
        raise ValueError(f"{name} cannot be read") from None
    if lacks_rows:
        raise ValueError("metrics.csv lacks rows")
    if damage := find_damage(folder, ["metrics.csv", "summary.json"]):
        raise ValueError(damage)
    return StoredRun(summary["status"], columns, timing, reason)


def _read_reason(path: Path) -> str | None:
    """Return why a run has failed; `None` if it has not, or if another process has finished it in the meantime."""
    try:
        return json.loads(path.read_text("utf-8"))["reason"]
    except FileNotFoundError:
        return None
    except ValueError, KeyError, TypeError:
        return f"unknown, because failed/{path.name} is damaged"


def frame_to_csv(table: pd.DataFrame) -> str:
    """Format a table as CSV, with `escape_formula` for its texts."""
    escaped = table.copy(deep=False)
    for name in table.select_dtypes(["object", "string"]):
        if formulas := [text for text in table[name].dropna().unique() if escape_formula(text) is not text]:
            escaped[name] = table[name].replace({text: escape_formula(text) for text in formulas})
    return escaped.to_csv(index=False, lineterminator="\n")


def _build_typed_table(rows: list[dict[str, Any]], *names: str) -> pd.DataFrame:
    """Make a table from `rows` in which the column of each setting has that setting's data type.

    If there are no rows, the table has the columns `cell` (run name), `status`, one per setting, and `names`.
    """
    types = {name: _TYPES[field.kind] for name, field in setting_fields(Settings).items() if field.kind in _TYPES}
    types |= {name: "string" for row in rows for name, value in row.items() if isinstance(value, str)}  # as formulas
    columns = dict.fromkeys(name for row in rows for name in row) or ["cell", "status", *types, *names]
    return pd.DataFrame(
        {name: pd.array([row.get(name) for row in rows], types.get(name, "string")) for name in columns}
    )


def _parse_columns(rows: Iterator[list[str]]) -> dict[str, np.ndarray]:
    """Parse a header and rows of numbers; raise `ValueError` if the rows differ in length."""
    parts: dict[str, list[np.ndarray]] = {name: [] for name in next(rows, ())}
    while chunk := [*itertools.islice(rows, _CHUNK)]:
        for arrays, texts in zip(parts.values(), zip(*chunk, strict=True), strict=True):
            arrays.append(_parse_numbers(texts))
    return {name: np.concatenate(arrays) for name, arrays in parts.items()}


def _parse_numbers(texts: Sequence[str]) -> np.ndarray:
    """Parse numbers without the rounding errors that pandas' CSV parser may introduce; an empty text becomes NaN."""
    if all(map(str.isdecimal, texts)):
        return np.array([*map(int, texts)])
    return np.array([float(text or "nan") for text in texts])


def _format_numbers(numbers: np.ndarray) -> list[str]:
    return ["" if text == "nan" else text for text in map(repr, numbers.tolist())]


def total_traffic_bytes(results: pd.DataFrame) -> pd.Series:
    """Return the total traffic for each row of `results`: the bytes sent by all devices and the server.

    The total includes the distribution of the reference sets, unless an earlier version of ddjax did not record it.
    """
    reference = pd.Series(results.get("bytes_reference", 0), results.index)
    return results["bytes_sent_total"].astype(float) + pd.to_numeric(reference).fillna(0)
