"""Readers of the sources of a report: the folders and URLs of sweeps and runs, runs in memory, and tables."""

import hashlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import pandas as pd

from ddjax.errors import InputError
from ddjax.reports.record import (
    REMEDY,
    SweepRecord,
    explain_read_errors,
    find_record,
    make_record,
    read_record,
    read_texts,
)
from ddjax.settings.record import Origin
from ddjax.settings.settings import Settings
from ddjax.storage.configs import holds_run, holds_sweep
from ddjax.storage.files import find_newest
from ddjax.storage.migration.names import rename_columns
from ddjax.storage.migration.origins import ORIGIN
from ddjax.storage.mirror import Mirror, download_folder
from ddjax.storage.stored_settings import list_requested_flags
from ddjax.sweeps.inventory import Inventory
from ddjax.sweeps.plan import BUILTIN_LISTED
from ddjax.sweeps.stored_plan import StoredPlan, read_plan
from ddjax.sweeps.tables import PROPERTY_COLUMNS, Results, read_tables, show_values_as_run
from ddjax.text import format_count

if TYPE_CHECKING:
    from ddjax.runs.trained_run import TrainedRun


class Source(NamedTuple):
    """One sweep or run.

    Attributes:
      results: a row per evaluation, with the columns of `results.csv`: `cell`, `status`, the settings, `round`, and the
        measurements.
      record: the rest.
      path: the file of `results`, for error messages.
      location: the folder or the URL as the user gave it; empty for results in memory.
      is_table: whether the user gave a table, and so may have changed it.
    """

    results: pd.DataFrame
    record: SweepRecord
    path: Path
    location: str = ""
    is_table: bool = False


def read_source(source: Any) -> Source:
    """Read what `ddjax.sweep` or `ddjax.train` returned, the folder or the URL of either, or a CSV file of results.

    Raises:
      InputError: the source is of another kind, or a file is missing or damaged.
    """
    if isinstance(source, str | os.PathLike):
        return _read_location(source)._replace(location=os.fspath(source))
    if isinstance(source, pd.DataFrame):
        return _read_frame(source)
    if not isinstance(source, _import_run_class()):
        kind = type(source).__name__
        raise InputError(f"results are what ddjax.sweep or ddjax.train returned, or their folders; got a {kind}")
    return _read_run(source)


def _import_run_class() -> type[TrainedRun]:
    from ddjax.runs.trained_run import TrainedRun  # with all that `predict` needs, which a sweep's table does not

    return TrainedRun


def leave_out_interrupted(sources: Sequence[Any]) -> tuple[Sequence[Any], list[str]]:
    """Return the sources without the runs that Ctrl-C has cut short, unless there are no others, and the warnings."""
    finished = [source for source in sources if not _is_interrupted(source)]
    if len(finished) == len(sources):
        return sources, []
    if not finished:
        return sources, ["every run was interrupted, so these are not the final results"]
    return finished, [f"the results leave out {format_count(len(sources) - len(finished), 'interrupted run')}"]


def _is_interrupted(source: Any) -> bool:
    is_run = not isinstance(source, pd.DataFrame) and isinstance(source, _import_run_class())
    return is_run and source.summary.get("interrupted", False)


def _read_location(location: str | os.PathLike) -> Source:
    path = Path(location).expanduser()
    if path.name == "results.csv" and holds_sweep(path.parent):
        return _read_sweep(path.parent)
    if path.is_file():
        with explain_read_errors(path):
            return _read_frame(read_texts(path))._replace(path=path)
    folder = download_folder(location, r"[^/]*\.(csv|json)|failed/.*|cells/[^/]+/[^/]+")
    return _read_run(_import_run_class()(folder, say=lambda text: None)) if holds_run(folder) else _read_sweep(folder)


def _read_sweep(folder: Path) -> Source:
    plan = read_plan(folder)
    path = find_newest(folder / "results.csv")
    is_translated = ORIGIN in plan.content and any(folder.glob("cells/*"))
    if is_translated or not _has_current_tables(folder):
        results, timings, failures = _read_tables(plan)
        return Source(results.to_frame(), read_record(plan, (timings, failures)), path)
    record = read_record(plan)
    with explain_read_errors(path, REMEDY):
        return Source(read_texts(path, "cell", "status"), record, path)


def _read_frame(results: pd.DataFrame) -> Source:
    if results.empty:
        raise InputError("the table of results is empty: no run has finished yet, or a filter has left none")
    needed = "cell", "status", "algorithm", "seed", "devices", "round", "bytes_sent_total"
    if missing := [name for name in needed if name not in results]:
        raise InputError(f"the table lacks the columns {', '.join(missing)}, which the results of ddjax.sweep have")
    if results.columns.has_duplicates:
        raise InputError(f"the table has several columns named {results.columns[results.columns.duplicated()][0]!r}")
    record = find_record(results)
    results = rename_columns(results.reset_index(drop=True).rename(columns=str))
    results.attrs = {}
    is_row_number = results.columns.str.fullmatch(r"(index|level_0|Unnamed: [\d.]+)?")  # as pandas names its index
    return Source(results.loc[:, ~is_row_number], record, Path(record.folder, "results"), is_table=True)


def _read_run(run: TrainedRun) -> Source:
    config = run._config
    summary = run.summary  # refuses an unfinished run
    metrics = run.metrics
    decisions = run.settings.decisions
    requested = list_requested_flags(config) | {name: config["flags"][name] for name in ("devices", "rounds")}
    fixed = {name for name, decision in decisions.items() if decision.origin is Origin.FIXED} - {"devices", "rounds"}
    flags = {
        name: value if name in {*config["used"]} - fixed else None
        for name, value in requested.items()
        if name in BUILTIN_LISTED or name not in vars(Settings)
    }
    flags |= {
        "include": config["include"] + config.get("objects", ""),
        "target_accuracy": config["flags"]["target_accuracy"],
    }
    name = f"{flags['algorithm']}-{hashlib.sha256(repr(flags).encode()).hexdigest()[:10]}"
    results = pd.DataFrame(
        {"cell": name, "status": "done", **show_values_as_run(flags, decisions)}, metrics.index
    ).join(metrics)
    for column in (column for column in PROPERTY_COLUMNS if column not in flags):  # a user's setting may have its name
        results = results.assign(**{column: pd.Series(summary.get(column), results.index, float)})
    record = make_record(str(run.path or ""), {**config, "command": "train"}, {name: config})
    return Source(results, record._replace(settings=[*flags]), Path(run.path or "run", "metrics.csv"))


def _has_results(run: Path) -> bool:
    return (run / "summary.json").exists() and (run / "metrics.csv").exists()


def _has_current_tables(folder: Path) -> bool:
    """Return whether the tables of a sweep show all its finished and failed runs.

    They lag while the sweep is running, and after it was killed. A damaged table counts as current, so that its reader
    reports it.
    """
    inventory = Inventory(folder, Mirror())
    finished = {name for name in inventory.list_finished() if _has_results(folder / "cells" / name)}
    failed = inventory.list_failed()
    if not (inventory.has_plan() and finished):
        return True
    options: dict[str, Any] = {"dtype": str, "skipinitialspace": True}
    try:
        results = pd.read_csv(find_newest(folder / "results.csv"), usecols=["cell", "status"], **options)
        failures = pd.read_csv(find_newest(folder / "failures.csv"), usecols=["cell", "status"], **options)
        timings = pd.read_csv(find_newest(folder / "timings.csv"), usecols=["cell"], **options)
    except FileNotFoundError:
        return False
    except OSError, ValueError:
        return True
    diverged = {*results.loc[results["status"] == "diverged", "cell"]}
    listed = {*failures.loc[failures["status"] == "failed", "cell"]}
    has_runs = finished <= {*results["cell"]} and finished <= {*timings["cell"]}
    return has_runs and diverged <= {*failures["cell"]} and listed == failed


def read_interrupted_sweep(folder: Path) -> tuple[pd.DataFrame, SweepRecord]:
    """Return the results and the record of a sweep, even if a signal has kept it from writing its tables."""
    plan = read_plan(folder)
    if (folder / "results.parquet").exists() and _has_current_tables(folder):
        return pd.read_parquet(folder / "results.parquet"), read_record(plan)
    results, timings, failures = _read_tables(plan)
    return results.to_frame(), read_record(plan, (timings, failures))


def _read_tables(plan: StoredPlan) -> tuple[Results, pd.DataFrame, pd.DataFrame]:
    return read_tables(
        plan.require_runs(),
        lambda name: plan.folder / "cells" / name,
        lambda name: plan.folder / "failed" / f"{name}.json",
    )
