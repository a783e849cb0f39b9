"""What a sweep has recorded besides its table of results, such as its failures and its selected hyperparameters."""

import contextlib
import csv
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple

import pandas as pd

from ddjax.errors import InputError
from ddjax.experiments.file_names import PLAN, WARNINGS
from ddjax.settings.equal_work import select_work
from ddjax.settings.grids import FORMULAS, parse_formulas
from ddjax.settings.record import is_automatic
from ddjax.storage.changes.code_changes import list_recorded_digests
from ddjax.storage.changes.stored_code import list_present_code
from ddjax.storage.changes.trace_changes import TRACES
from ddjax.storage.files import find_newest, unescape_formula
from ddjax.storage.migration.corrections import Job, describe_errors, examine_runs
from ddjax.storage.migration.names import rename_columns
from ddjax.storage.stored_settings import read_used_settings
from ddjax.sweeps.stored_plan import StoredPlan, read_configs

REMEDY = "; to restore it, repeat the command of the sweep"
_ORIGIN = {"command": "", "versions": {}, "backend": "unknown", "accelerators": []}
_ATTRIBUTE = "ddjax_record"


class RunRecord(NamedTuple):
    """What a report needs from the record of a finished run.

    Attributes:
      revision: the `REVISION` with which the run began.
      inputs: name → digest, for each file, dataset in memory and piece of the user's code.
      warnings: what the run warned of when it began, such as weak settings.
      saw_labels: whether the algorithm got the labels of the reference set.
      rule_title: the title of the user's consensus rule, if it has one.
      owners: name → the entry to which it belongs, for the parameters of the user's entries.
      outdated: the version of ddjax that computed the run, if its results have an error that was corrected since.
      scored_server_model: the name of the server's model, if all scores are those of this model.
      work: the run's local work, optimizer and private examples, with their origins.
    """

    revision: int
    inputs: dict[str, str]
    warnings: Sequence[str] = ()
    saw_labels: bool = False
    rule_title: str = ""
    owners: Mapping[str, str] = {}
    outdated: str = ""
    scored_server_model: str = ""
    work: Mapping[str, Sequence[Any]] = {}


class SweepRecord(NamedTuple):
    """The parts of a sweep, or of a single run, that are no rows of its results. All values suit JSON.

    Attributes:
      folder: where the files of the runs are; empty if they are gone.
      origin: the `command`, the `versions`, the `backend` and the `accelerators`.
      planned: names of the runs, in the order of the plan.
      levels: setting → its values as texts, in the order of the plan, if it has several.
      times: run → microseconds per device and step, summed over its accelerators.
      failures: a row of texts for each diverged or failed run, with `cell`, `status`, `reason` and its settings.
      selection: the rows of `selection.csv`, as texts.
      runs: the record of each finished run.
      titles: name → title, for the user's algorithms.
      traces: the records of the user's traced code.
      warnings: corrected faults that concern the runs, and doubts about the selection.
      settings: names of the settings.
    """

    folder: str
    origin: dict[str, Any]
    planned: list[str]
    levels: dict[str, list[str]]
    times: dict[str, float]
    failures: list[dict[str, str]]
    selection: list[dict[str, str]]
    runs: dict[str, RunRecord]
    titles: dict[str, str]
    traces: list[Mapping[str, Any]]
    warnings: list[str]
    settings: Sequence[str] = ()


def make_record(folder: str, stored: Mapping[str, Any], configs: Mapping[str, Mapping[str, Any]]) -> SweepRecord:
    """Make a record without tables, from the `stored` plan or record of a run, and from run name → its record."""
    present, traces = list_present_code(stored if "cells" in stored else {})
    traces = traces or [config[TRACES] for config in configs.values() if TRACES in config]
    job: Job = "sweep" if "cells" in stored else "run"
    errors = examine_runs(configs, job)
    runs = {
        name: RunRecord(
            config.get("revision", 0),
            _list_inputs(config, present, traces),
            config.get("warnings", ()),
            config.get("data", {}).get("reference", {}).get("labels", False),
            config.get("rule_title", ""),
            config.get("parameter_owners", {}),
            config["versions"]["ddjax"] if name in errors else "",
            config.get("scored_server_model", ""),
            select_work(read_used_settings(config).decisions),
        )
        for name, config in configs.items()
    }
    return SweepRecord(
        folder=folder,
        origin={key: stored.get(key, default) for key, default in _ORIGIN.items()},
        planned=[*stored.get("cells", ())],
        levels={},
        times={},
        failures=[],
        selection=[],
        runs=runs,
        titles={config["flags"]["algorithm"]: config["title"] for config in configs.values() if "title" in config},
        traces=traces,
        warnings=describe_errors(folder or "run", errors.values()),
    )


def _list_inputs(config: Mapping[str, Any], present: Mapping[str, str], traces: list[Any]) -> dict[str, str]:
    """Return `RunRecord.inputs`; the `present` code and the `traces` of a sweep replace digests that a run stored."""
    latest = {label.rpartition(" ")[2]: digest for label, digest in present.items()}
    flags = {flag: digest for record in traces for flag, digest in record.get("flags", {}).items()}
    named = re.findall(r"([^,]+):([^,:]+)", f"{config.get('include', '')},{config.get('objects', '')}")
    inputs = {key: latest.get(key, digest) for key, digest in named} | config.get("data", {}).get("files", {})
    for label in config.get(TRACES, {}).get("objects", ()):  # an included object has no digest of its own
        inputs.setdefault(label.rpartition(" ")[2], "")
    inputs |= {f"--{flag}": flags.get(flag, digest) for flag, digest in config.get(TRACES, {}).get("flags", {}).items()}
    for label, digest in list_recorded_digests(config).items():
        inputs[label.rpartition(" ")[2]] = present.get(label, digest)
    return inputs


def read_record(plan: StoredPlan, tables: tuple[pd.DataFrame, pd.DataFrame] | None = None) -> SweepRecord:
    """Read the record of a sweep; `tables` has its timings and failures, if their files are out of date.

    Raises:
      InputError: a file is missing or damaged, or the folder holds a study.
    """
    folder = plan.folder
    with explain_read_errors(folder / PLAN, REMEDY):
        if plan.data is None:
            raise FileNotFoundError
        if plan.is_damaged:
            raise ValueError("it is damaged")
    if plan.is_study:
        raise InputError(f"{str(folder)!r} holds a convergence study; its summary.md has its tables and figures")
    with explain_read_errors(folder / "cells"):
        record = make_record(str(folder), plan.content, read_configs(folder))
    with explain_read_errors(find_newest(folder / "timings.csv"), REMEDY) as path:
        times = _sum_times(tables[0] if tables else read_texts(path, "cell", "us_per_device_step"))
    with explain_read_errors(find_newest(folder / "failures.csv"), REMEDY) as path:
        failures = format_as_texts(tables[1]) if tables else read_texts(path, "cell", "status", "reason")
    with explain_read_errors(find_newest(folder / "selection.csv"), REMEDY) as path:
        selection = read_texts(path, "bytes_budget", "validation", "trials") if path.exists() else pd.DataFrame()
    with explain_read_errors(folder / WARNINGS, REMEDY) as path:
        warnings = [*map(str, json.loads(path.read_text("utf-8")))] if path.exists() else []
    return record._replace(
        levels=_list_levels(plan.runs.values()),
        settings=[*dict.fromkeys(name for values in plan.runs.values() for name in values)],
        times=times,
        failures=_list_rows(failures),
        selection=_list_rows(selection),
        warnings=record.warnings + warnings,
    )


def _list_levels(runs: Iterable[dict[str, Any]]) -> dict[str, list[str]]:
    levels: dict[str, dict[str, None]] = {}
    for values in runs:
        for name, value in (values | parse_formulas(values.get(FORMULAS))).items():
            if not is_automatic(name, value):
                levels.setdefault(name, {})["" if value is None else str(value)] = None
    return {name: [*texts] for name, texts in levels.items() if len(texts) > 1}


def _sum_times(timings: pd.DataFrame) -> dict[str, float]:
    timings = timings.set_index("cell").reindex(columns=["us_per_device_step", "accelerators"])
    accelerators = pd.to_numeric(timings["accelerators"]).fillna(1)
    times = pd.to_numeric(timings["us_per_device_step"]) * accelerators
    return {str(run): float(time) for run, time in times.dropna().items()}


def _list_rows(table: pd.DataFrame) -> list[dict[str, str]]:
    return [dict(zip(table.columns, row, strict=True)) for row in table.itertuples(index=False)]


def attach_record(results: pd.DataFrame, record: SweepRecord) -> pd.DataFrame:
    """Let the table that `ddjax.sweep` returns carry the sweep's record, since its folder may be temporary.

    The record is one text, because pandas copies `attrs` in each operation.
    """
    # The user may filter the table.
    results.attrs[_ATTRIBUTE] = json.dumps(record._replace(planned=[])._asdict())
    return results


def find_record(results: pd.DataFrame) -> SweepRecord:
    """Return the record that a table carries; it is empty if the user has made the table."""
    attached = results.attrs.get(_ATTRIBUTE)
    if not isinstance(attached, str):
        return make_record("", {}, {})
    record = SweepRecord(**{name: x for name, x in json.loads(attached).items() if name in SweepRecord._fields})
    return record._replace(runs={name: RunRecord(*values) for name, values in record.runs.items()})


@contextlib.contextmanager
def explain_read_errors(path: Path, remedy: str = "") -> Iterator[Path]:
    """Turn the errors of reading and parsing a file into an `InputError` that names it."""
    try:
        yield path
    except InputError:
        raise
    except FileNotFoundError:
        raise InputError(f"{str(path)!r} is missing; name a folder that ddjax sweep wrote") from None
    except (OSError, ValueError, KeyError, TypeError, csv.Error) as error:
        raise InputError(f"{str(path)!r} cannot be read: {error}{remedy}") from None


def read_texts(path: Path, *needed: str) -> pd.DataFrame:
    """Read a CSV file as texts; raise `ValueError` if it is malformed, or lacks a `needed` column."""
    with path.open(newline="", encoding="utf-8-sig") as file:
        table = rename_columns(_parse_texts(file))
    if missing := {*needed} - {*table}:
        raise ValueError(f"it has no column {min(missing)!r}")
    return table


def _parse_texts(file: IO[str]) -> pd.DataFrame:
    head, *rows = csv.reader(file, skipinitialspace=True, strict=True)
    if len(head) == 1 and ";" in head[0]:
        raise ValueError("a spreadsheet program saved it with semicolons")
    if any(len(row) != len(head) for row in rows):  # pandas would pad the row
        raise ValueError("a row is truncated")
    rows = [[*map(unescape_formula, row)] if "“" in "".join(row) else row for row in rows]
    return pd.DataFrame(rows, columns=head, dtype=str)


def format_as_texts(table: pd.DataFrame) -> pd.DataFrame:
    """Return the values of a table as the texts that a CSV file would have; a missing value becomes empty."""
    rows = table.to_numpy(object)
    texts = [["" if pd.isna(value) is True else str(value) for value in row] for row in rows]
    return pd.DataFrame(texts, table.index, table.columns, dtype=str)
