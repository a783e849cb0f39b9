"""Folder of a sweep, which holds the list of its runs, a subfolder per finished run, and tables of all results.

Each file or folder is written under another name and then renamed, so that it is always complete. A sweep may therefore
be killed at any time, and several processes may share the folder.
"""

import io
import json
import math
import os
import shutil
import time
import uuid
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pandas as pd

from ddjax.backend.remote import as_url, find_local_copy
from ddjax.data import digest_path
from ddjax.errors import InputError
from ddjax.experiments.migration import sweeps as legacy
from ddjax.experiments.migration.runs import describe_incomparable, list_incomparable_objects
from ddjax.experiments.options.code_digests import OPAQUE
from ddjax.experiments.options.grids import LABEL
from ddjax.experiments.options.objects import code_fingerprints
from ddjax.experiments.storage import files
from ddjax.experiments.storage.mirror import Mirror
from ddjax.experiments.storage.scalars import Scalars
from ddjax.experiments.sweeps.batches import RunBatch
from ddjax.experiments.sweeps.cells import Outcome, failed_outcome
from ddjax.experiments.sweeps.checkpoints import UNFINISHED
from ddjax.experiments.sweeps.plan import SweepRun, hashed_run_name, split_copy
from ddjax.experiments.sweeps.tables import csv_text, read_tables
from ddjax.phrases import format_count

COLLECT_EVERY = 60.0  # seconds between two updates of the tables during the sweep
_UPLOAD_AFTER = 5.0  # seconds for which finished runs are collected before they are uploaded together


class Store:
    """Folder of one sweep.

    Args:
      path: path of the folder, which need not exist.
      cells: all runs of the sweep, whichever process executes them.
      mirror: the mirror to which the folder is attached, if the user has given a URL.

    Attributes:
      cells: the given runs, each with the name under which the folder stores it. This name can differ from the given
        one if an earlier version of ddjax began the sweep.
      distinct: the `cells` that have to be executed. A run with a further label gets a copy of the results.

    Raises:
      InputError: the path is a file or a broken link, or the folder holds another sweep, other files, or a damaged
        run.
    """

    def __init__(self, path: Path, cells: Sequence[SweepRun], mirror: Mirror | None = None):
        self.path, self._mirror = path, mirror or Mirror()
        self._next_upload, self._released = math.inf, set[str]()  # keys of batches whose checkpoints can go
        if path.exists() and not path.is_dir():
            raise InputError(f"sweep_dir {str(path)!r} is a file")
        if path.is_symlink() and not path.exists():
            raise InputError(f"sweep_dir {str(path)!r} is a link to {os.readlink(path)!r}, which does not exist")
        if path.is_dir() and any(path.glob("[!.]*")) and not (path / "sweep.json").exists():
            raise InputError(f"sweep_dir {str(path)!r} holds something other than a sweep; name a new folder")
        saved = self._plan()
        names = {hashed_run_name(_identifying_flags(saved[name])) + split_copy(name)[1]: name for name in saved}
        renamed = [run._replace(name=names.get(run.name, run.name)) for run in cells]
        self.cells, self._earlier = legacy.match_stored_runs(path, saved, renamed)
        stored = {planned.name: run for planned, run in zip(cells, self.cells, strict=True)}
        self._copies = [
            (stored[base], run)
            for name, run in stored.items()
            if (base := split_copy(name)[0]) in stored and base != name
        ]
        copies = {run.name for _, run in self._copies}
        self.distinct = [run for run in self.cells if run.name not in copies]
        self._check()
        read_tables(self._plan(), self._folder, self._failure)  # reports damaged files before any run starts
        self._incomparable: set[str] = set()
        self._digests = self._saved_digests()
        self._executed: list[str] = []

    def _check(self) -> None:
        path = self.path
        saved, names = self._plan(), {*self._earlier, *(run.name for run in self.cells)}
        foreign = [settings for name, settings in saved.items() if name not in names and not split_copy(name)[1]]
        if foreign and names < set(saved):
            raise InputError(
                f"sweep_dir {str(path)!r} has {format_count(len(foreign), 'run')} that this sweep leaves out; name a "
                "new folder (a sweep may grow, but it keeps its runs)"
            )
        if foreign:
            raise InputError(
                f"sweep_dir {str(path)!r} holds another sweep, in which a run has "
                f"{_differences_from_nearest(foreign[0], self.cells)}; name a new folder (a sweep may grow, but it "
                "keeps its runs)"
            )

    def _plan(self) -> dict[str, dict[str, Any]]:
        """Read run name → settings from the folder's `sweep.json`; empty if that file does not exist yet."""
        try:
            plan = json.loads((self.path / "sweep.json").read_text("utf-8"))["cells"]
            return {name: legacy.upgrade_run_values(settings, self._folder(name)) for name, settings in plan.items()}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, KeyError, TypeError, AttributeError):
            path_text = str(self.path / "sweep.json")
            raise InputError(f"{path_text!r} is damaged; restore it, or name a new sweep_dir") from None

    def _saved_digests(self) -> dict[str, str]:
        """Return the digests of input files and the fingerprints of users' code that the finished runs recorded."""
        digests: dict[str, str] = {}
        for run in filter(self.holds, self.cells):
            config_path = self._folder(run.name) / "config.json"
            try:
                config = json.loads(config_path.read_text(encoding="utf-8"))
                names = list_incomparable_objects(config, vars(run.settings))
                digests |= {
                    name: digest for name, digest in config.get("code", {}).items() if name.split()[-1] not in names
                }
                digests |= config.get("data", {}).get("files", {})
                self._incomparable |= names
            except (OSError, ValueError, AttributeError):
                raise InputError(
                    f"{str(config_path)!r} is damaged; remove {str(config_path.parent)!r} to repeat that run"
                ) from None
        return digests

    def check_data(self, digests: Mapping[str, str]) -> None:
        """Raise `InputError` if a file in `digests` (path → digest) has changed since other runs read it."""
        for path, digest in digests.items():
            if self._digests.setdefault(path, digest) != digest:
                raise InputError(
                    f"{path!r} has changed since other runs of {str(self.path)!r} were executed; restore the old file, "
                    "or name a new sweep_dir"
                )

    def check_finished_runs(self, warn: Callable[[str], None] = warnings.warn) -> None:
        """Raise `InputError` if a file or a user's code has changed since the finished runs used it."""
        if self._incomparable:
            warn(describe_incomparable(self._incomparable))
        present = [path for path in self._digests if as_url(path) or Path(path).expanduser().exists()]
        self.check_data({path: digest_path(find_local_copy(path)) for path in present})
        for run in self.cells:
            for name, fingerprint in code_fingerprints(vars(run.settings)).items():
                if fingerprint.startswith(OPAQUE) and self.holds(run):
                    raise InputError(
                        f"the {name} may have changed since runs of {str(self.path)!r} were executed, because its code "
                        f"uses {fingerprint}, which cannot be compared; name a new folder"
                    )
                if self._digests.get(name, fingerprint) != fingerprint:
                    raise InputError(
                        f"the {name}, or a value that it reads, has changed since runs of {str(self.path)!r} were "
                        "executed; undo the change, or name a new folder"
                    )

    def holds(self, cell: SweepRun) -> bool:
        """Return whether a run is finished."""
        return self._folder(cell.name).is_dir()

    def has_failed(self, cell: SweepRun) -> bool:
        """Return whether the last attempt at a run has failed."""
        return not self.holds(cell) and self._failure(cell.name).exists()

    def count_waiting(self) -> int:
        """Count the runs that have neither finished nor failed, including those that other processes have stored."""
        self._mirror.pull(self.path)
        return sum(not (self.holds(run) or self.has_failed(run)) for run in self.cells)

    def count_runs_without_models(self) -> int:
        """Count the finished runs that were not asked to keep their models."""
        folders = [self._folder(run.name) for run in self.cells if self.holds(run)]
        summaries = [json.loads((folder / "summary.json").read_text("utf-8")) for folder in folders]
        return sum(summary["status"] == "done" and "models" not in summary for summary in summaries)

    def read_results(self) -> pd.DataFrame:
        """Return the table of `results.csv` for the runs that are stored now; another process may be replacing it."""
        return pd.read_csv(io.StringIO(csv_text(read_tables(self._plan(), self._folder, self._failure)[0])))

    def list_checkpoints(self) -> frozenset[str]:
        """Return the `RunBatch.key` of each batch that has a checkpoint."""
        names = [name.split("/") for name in self._mirror.list_names(self.path)]
        keys = {parts[1] for parts in names if parts[0] == UNFINISHED}
        return frozenset(keys | {path.name for path in self.path.glob(f"{UNFINISHED}/*")})

    def release_checkpoints(self, batch: RunBatch) -> None:
        """Delete the checkpoints of a batch if all its runs are stored; at a URL, only once they are there too."""
        if all(map(self.holds, batch.runs)):
            shutil.rmtree(self.path / UNFINISHED / batch.key, ignore_errors=True)
            self._released.add(batch.key)

    def upload_if_due(self) -> None:
        """Upload the runs that have ended, once enough time has passed since the first of them."""
        if (start := time.monotonic()) > self._next_upload:
            is_uploaded = self._mirror.push(self.path)
            self._next_upload = math.inf if is_uploaded else start + COLLECT_EVERY + 10 * (time.monotonic() - start)

    def create(self, command: str, environment: Mapping[str, Any]) -> None:
        """Create the folder and list the runs in `sweep.json`.

        Raise `InputError` if another process has begun a different sweep in the folder.
        """
        self._mirror.pull(self.path)
        self._check()
        self.path.mkdir(parents=True, exist_ok=True)
        runs = {run.name: run.values | {"target_accuracy": run.settings.target_accuracy} for run in self.cells}
        runs |= self._earlier
        began = {"began": legacy.FIRST} if legacy.is_legacy_sweep(self.path) else {}
        plan = {"command": command, "cells": runs, **began, **environment}
        files.write_atomically(self.path / "sweep.json", json.dumps(plan, indent=1) + "\n")
        (self.path / "cells").mkdir(exist_ok=True)
        self._mirror.push(self.path)

    def scalars(self, cell: SweepRun) -> Scalars:
        """Return the TensorBoard writer of a run, after deleting any logs from an earlier attempt at the run.

        The writer does nothing unless the setting `tensorboard` is on.
        """
        folder = self.path / "tensorboard" / cell.name
        shutil.rmtree(folder, ignore_errors=True)
        return Scalars(folder if cell.settings.tensorboard else None, cell.values)

    def keep(self, cell: SweepRun, outcome: Outcome) -> str:
        """Store the outcome of a run, and return its result in a few words."""
        try:
            self.check_data(outcome.files)
        except InputError as error:
            outcome = failed_outcome(error)
        if outcome.texts:
            self.put(cell, outcome.texts)
            self._executed.append(cell.name)
        else:
            self.fail(cell, outcome.reason, outcome.trace)
        self._next_upload = min(self._next_upload, time.monotonic() + _UPLOAD_AFTER)
        return outcome.result

    def put(self, cell: SweepRun, texts: Mapping[str, str | bytes]) -> None:
        """Store the files of a finished run, either all or none; `texts` maps file names to contents."""
        temporary = self.path / "cells" / f".{cell.name}-{uuid.uuid4().hex[:8]}"
        try:
            temporary.mkdir()
            for name, text in texts.items():
                (temporary / name).parent.mkdir(parents=True, exist_ok=True)
                files.write_and_sync(temporary / name, text)
            try:
                temporary.rename(self._folder(cell.name))
            except OSError:
                if not self.holds(cell):  # otherwise, another process stored the same results first
                    raise
        finally:
            shutil.rmtree(temporary, ignore_errors=True)
        self._failure(cell.name).unlink(missing_ok=True)

    def fail(self, cell: SweepRun, reason: str, trace: str) -> None:
        """Record why a run could not be executed; it is tried again when the sweep is continued."""
        self._failure(cell.name).parent.mkdir(exist_ok=True)
        files.write_atomically(
            self._failure(cell.name), json.dumps({"reason": reason, "trace": trace}, indent=1) + "\n"
        )

    def collect(self, overhead: Callable[[], float] = lambda: 0.0) -> pd.DataFrame:
        """Write the sweep's tables of results, timings and failures from all stored runs, and return the failures.

        If another process has stored a run in the meantime, write the tables again, so that the last process leaves
        them complete. `overhead` returns the seconds that this process has spent outside of runs, which `timings.csv`
        divides among the runs that the process has executed.
        """
        self._copy_shared_runs()
        if self._mirror.push(self.path):
            self._mirror.pull(self.path)
            self._remove_checkpoints()
        while True:
            before = self._present()
            results, timings, failures = read_tables(self._plan(), self._folder, self._failure)
            for name, frame in (("results", results), ("failures", failures)):
                files.write_atomically(self.path / f"{name}.csv", csv_text(frame))
            files.write_atomically(self.path / "results.parquet", results.to_parquet(index=False))
            shares = self._read_overheads() | dict.fromkeys(self._executed, overhead() / max(len(self._executed), 1))
            timings["seconds_overhead"] = timings["cell"].map(shares).astype(float).round(5)
            files.write_atomically(self.path / "timings.csv", csv_text(timings))
            if self._mirror.push(self.path):
                self._mirror.pull(self.path)
            if before == self._present():
                return failures

    def _copy_shared_runs(self) -> None:
        for original, copy in (pair for pair in self._copies if not self.holds(pair[1])):
            if self.holds(original):
                paths = filter(Path.is_file, (folder := self._folder(original.name)).rglob("*"))
                self.put(copy, {str(path.relative_to(folder)): path.read_bytes() for path in paths})
            elif self.has_failed(original):
                self.fail(copy, **json.loads(self._failure(original.name).read_text("utf-8")))

    def _remove_checkpoints(self) -> None:
        """Delete the released checkpoints or, if the sweep is complete, all; it may have grown into other batches."""
        if is_complete := all(map(self.holds, self.cells)):
            shutil.rmtree(self.path / UNFINISHED, ignore_errors=True)
        prefixes = tuple(f"{UNFINISHED}/{key}/" for key in self._released) + (f"{UNFINISHED}/",) * is_complete
        self._mirror.remove(
            self.path, [name for name in self._mirror.list_names(self.path) if name.startswith(prefixes)]
        )
        self._released.clear()

    def _read_overheads(self) -> dict[str, float]:
        try:
            table = pd.read_csv(self.path / "timings.csv", index_col="cell", skipinitialspace=True)
            return table["seconds_overhead"].astype(float).to_dict()
        except (OSError, ValueError, KeyError):  # there is no such table, or an earlier version wrote it
            return {}

    def _present(self) -> set[Path]:
        return {path for kind in ("cells", "failed") for path in self.path.glob(f"{kind}/[!.]*")}

    def _folder(self, name: str) -> Path:
        return self.path / "cells" / name

    def _failure(self, name: str) -> Path:
        return self.path / "failed" / f"{name}.json"


def attach_sweep(mirror: Mirror, path: Path) -> None:
    """Download what a `Store` reads, which leaves out the tables, the models and the checkpoints."""
    mirror.attach(path, r"sweep\.json", r"sweep\.json|timings\.csv|(failed|tensorboard)/.*|cells/[^/]+/[^/]+")


def _identifying_flags(saved: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of a saved run from which its name is hashed."""
    return {name: value for name, value in saved.items() if name not in ("target_accuracy", LABEL)}


def _differences_from_nearest(settings: dict[str, Any], runs: Sequence[SweepRun]) -> str:
    """List up to three settings in which a run differs from the run in `runs` that is most like it."""
    differences = [
        [
            "other code or data, " * (name == "include") + f"{name}={value}, here {run.values.get(name)}"
            for name, value in _identifying_flags(settings).items()
            if run.values.get(name) != value
        ]
        for run in runs
    ]
    return "; ".join(min(differences, key=len)[:3])
