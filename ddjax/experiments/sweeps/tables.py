"""Tables of a sweep, made from the folders of its runs."""

import csv
import json
import math
import re
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import pandas as pd

from ddjax.backend.checksums import find_damage, read_checked_json
from ddjax.errors import InputError
from ddjax.experiments.migration import sweeps as legacy
from ddjax.experiments.options.parameters import setting_fields
from ddjax.experiments.options.settings import Settings

_CLOCK = ["seconds_train", "rounds_per_second"]  # columns that differ when a run is repeated
_TIMES = ["cell", "seconds_compile", "seconds_train", "us_per_device_step"]
_TIMES += ["seconds_prepare", "seconds_evaluate", "seconds_overhead", "runs_at_once"]
_REMEDY = "the command of the sweep repeats that run"
_TYPES = {int: "Int64", float: "Float64", str: "string", bool: "boolean", object: "Float64"}


def read_plan(folder: Path) -> dict[str, dict[str, Any]]:
    """Read run name → settings from the `sweep.json` in a folder; empty if that file does not exist yet.

    Raises:
      InputError: the file is damaged.
    """
    path = folder / "sweep.json"
    try:
        plan = read_checked_json(path)["cells"]
        return {name: legacy.upgrade_run_values(settings, folder / "cells" / name) for name, settings in plan.items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        raise InputError(
            f"{str(path)!r} is damaged; restore it, or repeat the command with all runs of the sweep"
        ) from None


def read_tables(
    plan: Mapping[str, dict[str, Any]], folder_of: Callable[[str], Path], failure_of: Callable[[str], Path]
) -> tuple[pd.DataFrame, pd.DataFrame, pd.DataFrame]:
    """Read the folders of the runs in `plan`, and return three tables: results, timings and failures.

    The rows follow the order of `plan`.

    Args:
      plan: run name → settings, for all runs of the sweep, including any that another process has added.
      folder_of: maps the name of a run to its folder.
      failure_of: maps the name of a run to the file that says why the run failed.

    Raises:
      InputError: a file is damaged.
    """
    runs: list[dict[str, Any]] = []
    rows: list[dict[str, float]] = []
    lengths: list[int] = []
    timings: list[dict[str, Any]] = []
    failures: list[dict[str, Any]] = []
    for name, settings in plan.items():
        folder = folder_of(name)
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
        rows += run.rows
        lengths.append(len(run.rows))
        timings.append(run.timing | {"cell": name})
        if run.status != "done":
            failures.append(status | settings | {"reason": run.reason})
    flags = _build_typed_table(runs)
    metrics = pd.DataFrame(rows).drop(columns=_CLOCK, errors="ignore")
    results = pd.concat([flags.take(flags.index.repeat(lengths)).reset_index(drop=True), metrics], axis=1)
    varied = [name for name in flags.columns[2:] if len({run.get(name) for run in plan.values()} - {None}) > 1]
    times = pd.concat([pd.DataFrame(timings, columns=_TIMES), flags[varied]], axis=1)
    return results, times, _build_typed_table(failures, "reason")


class StoredRun(NamedTuple):
    """What the tables show of a finished run: its `rows` of metrics, its `timing`, and the `reason` for its end."""

    status: str
    rows: list[dict[str, float]]
    timing: dict[str, Any]
    reason: str


def read_run(folder: Path) -> StoredRun:
    """Read a finished run; raise `ValueError`, which names the file, if one is missing or damaged."""
    name = "metrics.csv"
    try:
        with (folder / name).open(encoding="utf-8", newline="") as file:
            rows = [{column: _parse_number(text) for column, text in row.items()} for row in csv.DictReader(file)]
        seconds = float(rows[-1]["seconds_train"])
        name = "summary.json"
        summary = json.loads((folder / name).read_text("utf-8"))
        is_done = summary["status"] == "done"
        lacks_rows = is_done and rows[-1]["round"] != summary["rounds"]
        rate = is_done and summary["device_steps_per_second"]
        timing = {column: summary.get(column) for column in _TIMES}
        timing |= {"seconds_train": seconds, "us_per_device_step": 1e6 / rate if rate else None}
        reason = "" if is_done else summary["reason"]
    except FileNotFoundError:
        raise ValueError(f"{name} is missing") from None
    except (ValueError, KeyError, TypeError, IndexError, AttributeError, csv.Error):
        raise ValueError(f"{name} cannot be read") from None
    if lacks_rows:
        raise ValueError("metrics.csv lacks rows")
    if damage := find_damage(folder, ["metrics.csv", "summary.json"]):
        raise ValueError(damage)
    return StoredRun(summary["status"], rows, timing, reason)


def _read_reason(path: Path) -> str | None:
    """Return why a run has failed; `None` if it has not, or if another process has finished it in the meantime."""
    try:
        return json.loads(path.read_text("utf-8"))["reason"]
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError):
        return f"unknown, because failed/{path.name} is damaged"


def read_configs(folder: Path, omitted: Collection[str] = ()) -> dict[str, dict[str, Any]]:
    """Return run name → content of its `config.json`, for the finished runs of a sweep except the `omitted` ones.

    Raises:
      InputError: a file is damaged.
    """
    configs = {}
    for path in sorted(folder.glob("cells/[!.]*/config.json")):
        if path.parent.name in omitted:
            continue
        try:
            configs[path.parent.name] = dict(json.loads(path.read_text(encoding="utf-8")))
        except (OSError, ValueError, TypeError):
            raise InputError(f"{str(path)!r} is damaged; {_REMEDY}") from None
    return configs


def csv_text(table: pd.DataFrame) -> str:
    """Format a table as CSV, escaping texts such as `=SUM(A1)` so that spreadsheets do not evaluate them.

    Such a text is quoted and preceded by a space. `pandas.read_csv(path, skipinitialspace=True)` returns the text
    unchanged.
    """
    marked = table.copy(deep=False)
    for name in table.select_dtypes(["object", "string"]):
        formulas = [text for text in table[name].unique() if isinstance(text, str) and _looks_like_formula(text)]
        if formulas:
            marked[name] = table[name].replace({text: f"\x02{text}\x02" for text in formulas})
    return re.sub('"?\x02(.*?)\x02"?', r' "\1"', marked.to_csv(index=False, lineterminator="\n"), flags=re.DOTALL)


def _looks_like_formula(text: str) -> bool:
    """Return whether a spreadsheet would take a text for a formula."""
    try:
        return text.lstrip()[:1] in tuple("=+-@") and math.isnan(float(text))
    except ValueError:
        return True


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


def _parse_number(text: str) -> float:
    """Parse a number without the rounding errors that pandas' CSV parser may introduce; an empty text becomes NaN."""
    return int(text) if text.isdecimal() else float(text or "nan")
