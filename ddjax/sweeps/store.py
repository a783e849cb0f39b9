"""Folder of a sweep, which holds the list of its runs, a subfolder per finished run, and tables of all results.

Each file or folder is written under another name and then renamed, so that it is always complete. A sweep may therefore
be killed at any time, and several processes may share the folder. The finished runs are the truth, and are only
ever added; the tables are derived from them. A damaged run counts as unfinished, and only the process that repeats
it moves it aside.

If two labels share a run, the run is executed once, and its folder is copied for the second label. Tables, selection
and reports then need no run with several labels.

Only the shard that repeats a damaged run moves it aside. Another shard might move the repeated run, because a bucket
has no locks.

Before it starts, a shard downloads one `config.json` for all runs that differ only in numbers. Only a text can name a
file or code whose digest must be compared.
"""

import contextlib
import functools
import io
import json
import math
import os
import re
import shutil
import time
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pandas as pd

from ddjax.backend.checksums import CHECKSUMS, add_checksum, format_checksums
from ddjax.backend.remote import as_url, find_local_copy
from ddjax.backend.retries import TransientError
from ddjax.data.digests import digest_path
from ddjax.data.patterns import is_pattern, match_files
from ddjax.errors import InputError, warn_user
from ddjax.experiments.file_names import CONFIG, PLAN
from ddjax.settings.grids import ANNOTATIONS
from ddjax.settings.objects import Code
from ddjax.settings.record import Origin, Record
from ddjax.storage import files, layout
from ddjax.storage.changes.column_writers import (
    check_callbacks,
)
from ddjax.storage.changes.stored_code import StoredCode, StoredWork
from ddjax.storage.changes.trace_changes import TraceRecord, trace_or_warn
from ddjax.storage.configs import holds_sweep
from ddjax.storage.migration import corrections
from ddjax.storage.migration import sweeps as migration
from ddjax.storage.migration.inputs import identify_sources, list_file_digests
from ddjax.storage.migration.origins import name_original, predates_corrections
from ddjax.storage.mirror import Mirror
from ddjax.storage.records import check_prng_options
from ddjax.storage.scalars import Scalars
from ddjax.sweeps.allocation import Workload
from ddjax.sweeps.batches import RunBatch, find_first_run
from ddjax.sweeps.cells import Outcome, Stopped, failed_outcome
from ddjax.sweeps.inventory import DIVISION, INDEX, UNFINISHED, Division, Inventory
from ddjax.sweeps.plan import SweepRun, hashed_run_name, split_copy
from ddjax.sweeps.portable_names import adopt_planned_values, name_for_job_array
from ddjax.sweeps.stored_plan import StoredPlan, read_configs, read_plan
from ddjax.sweeps.tables import Poll, Results, frame_to_csv, read_tables, show_values_as_run
from ddjax.text import format_count
from ddjax.version import FORMAT, REVISION

COLLECT_EVERY = 60.0  # seconds between two updates of the tables during the sweep
_GRACE = 3.0  # seconds for which the last update of the tables may delay a signal
_RESULTS = rf"{INDEX}|timings\.csv|cells/[^/]+/[^/]+"  # what tables are made from, which leaves out the models


class Store:
    """Folder of one sweep.

    Args:
      path: path of the folder, which need not exist.
      cells: all runs of the sweep, whichever process executes them.
      mirror: the mirror to which the folder is attached, if the user has given a URL.
      warn: function that is told about damaged runs and about upgrades.
      is_sharded: whether other tasks of a job array may open the folder at the same time.
      plan: an earlier reading of the folder's plan, which is not migrated again unless it has changed.

    Attributes:
      cells: the given runs, each with the name under which the folder stores it. This name can differ from the given
        one in a job array, or if another version of ddjax or of the user's code began the sweep.
      distinct: the `cells` that have to be executed. A run with a further label gets a copy of the results.
      kept_defaults: the settings for which `cells` have the defaults of the release that began the sweep.
      inventory: what the folder holds.
      postponed: name → reason, for the runs that a failure of storage or of a worker has left unfinished.
      workloads: name of a program's first run → its workload. `create` records them and adds those that were recorded
        before, so that a process need not build the runs that it does not execute.

    Raises:
      InputError: the path is a file or a broken link, or the folder holds another sweep, other files, or a damaged
        list of runs that `cells` cannot replace.
    """

    def __init__(
        self,
        path: Path,
        cells: Sequence[SweepRun],
        mirror: Mirror | None = None,
        warn: Callable[[str], None] = warn_user,
        is_sharded: bool = False,
        plan: StoredPlan | None = None,
    ):
        self._plan = plan
        self._warn = warn
        self.path = path
        self._mirror = mirror or Mirror()
        self.inventory = Inventory(path, self._mirror)
        self.postponed: dict[str, str] = {}
        self.workloads: dict[str, Workload] = {}
        self._released: dict[str, Collection[str]] = {}  # key of checkpoints that can go → names of their runs
        self._finished: set[str] = set()  # at a URL: the runs that it has, or that are on their way
        self._unsent: list[str] = []  # files of finished runs
        self._outdated: list[str] = []  # files to delete at the URL once those have arrived
        self._executed: list[str] = []
        self._configs: dict[str, dict[str, Any]] = {}  # of finished runs, which never change
        self._digests: dict[str, str] = {}  # of the input files
        self._refresh(INDEX)
        fresh = name_for_job_array(cells) if is_sharded else cells
        with self._mirror.guard(path, self._fetch_configs({run.name for run in fresh})):
            self._open(cells, fresh)

    def _open(self, cells: Sequence[SweepRun], fresh: Sequence[SweepRun]) -> None:
        """Match the `cells` with the stored runs; those that are new get the names that they have in `fresh`."""
        _check_folder(self.path)
        saved = self._read_runs(fresh)
        plan = self._read_plan().content
        self._code = StoredCode(plan, cells)
        self._planned = {run.name for run in fresh} if self._has_damaged_plan else {*saved}
        saved = adopt_planned_values(self._code.translate(saved), cells)
        with_defaults = migration.keep_defaults(cells, saved, plan)
        fresh = [new if run is planned else run for planned, run, new in zip(cells, with_defaults, fresh, strict=True)]
        changes = (run.settings.decisions.items() for run in with_defaults if migration.keeps_earlier_defaults(plan))
        self.kept_defaults = sorted({name for items in changes for name, x in items if x.origin is Origin.STORED})
        cells = with_defaults
        # The name that this version gives to a stored run → the name under which it is stored.
        names = {hashed_run_name(_identifying_flags(saved[name])) + split_copy(name)[1]: name for name in saved}
        renamed = [run._replace(name=names.get(run.name, new.name)) for run, new in zip(cells, fresh, strict=True)]
        self.cells, self._earlier = migration.match_stored_runs(self.path, saved, renamed, plan)
        stored = {planned.name: run for planned, run in zip(cells, self.cells, strict=True)}
        self._copies: list[tuple[SweepRun, SweepRun]] = []  # a run, and its copy for a further label
        for name, run in stored.items():
            original, number = split_copy(name)
            if number and original in stored:
                self._copies.append((stored[original], run))
        copies = {run.name for _, run in self._copies}
        self.distinct = [run for run in self.cells if run.name not in copies]
        self._check()

    def _read_plan(self) -> StoredPlan:
        """Return the present plan of the folder, which another process may have extended."""
        self._plan = read_plan(self.path, self._plan)
        return self._plan

    def _read_runs(self, cells: Sequence[SweepRun]) -> dict[str, dict[str, Any]]:
        """Return the planned runs; a damaged plan counts as empty if `cells` account for all work in the folder."""
        plan = self._read_plan()
        self._has_damaged_plan = plan.is_damaged
        if plan.is_damaged:
            begun = {*map(find_first_run, self.inventory.list_checkpoints())}
            work = self.inventory.list_finished() | begun
            if not work and not (self.path / "cells").is_dir():  # the file may be another program's
                raise InputError(f"{self._mirror.locate(self.path / PLAN)!r} is no plan of a sweep; name a new folder")
            if work <= {run.name for run in cells}:
                return {}
        return plan.require_runs() | migration.halve_limits(plan.content, cells)

    def _fetch_configs(self, planned: Collection[str] | None = None) -> list[str]:
        return _fetch_configs(self._mirror, self._read_plan(), planned)

    def _refresh(self, pattern: str, patient: bool = True) -> bool:
        """At a URL, upload what has ended, and download the files that match `pattern`; see `Mirror.pull`."""
        if not self._mirror.url:
            return True
        self._upload()
        if not self._mirror.pull(self.path, pattern, patient=patient):
            return False
        finished = self.inventory.list_finished()
        for name in self._finished - finished:  # its local files have vanished before their upload
            shutil.rmtree(self._folder(name), ignore_errors=True)
        self._finished = finished
        return True

    def verify_runs(self, to_fetch: Sequence[SweepRun] = (), poll: Poll = lambda: None) -> None:
        """Look for damaged runs, and warn of each; see `Inventory.verify_runs`."""
        reported = {*self.inventory.damaged}
        self.inventory.verify_runs({run.name for run in to_fetch}, poll)
        self._finished = self.inventory.list_finished()
        for name, damage in self.inventory.damaged.items():
            if name not in reported:
                place = self._mirror.locate(self._folder(name))
                self._warn(f"{place!r} is damaged ({damage}), so this run counts as unfinished until it is repeated")

    def set_damaged_aside(self, runs: Sequence[SweepRun]) -> None:
        """Move the damaged ones among these runs to `damaged/`, so that they can be repeated."""
        for run in runs:
            if self.inventory.damaged.pop(run.name, ""):
                self._configs.pop(run.name, None)
                self._mirror.set_aside(self.path, f"cells/{run.name}")

    def _read_tables(self, poll: Poll = lambda: None) -> tuple[Results, pd.DataFrame, pd.DataFrame]:
        runs = self._read_plan().require_runs()
        intact = {name: values for name, values in runs.items() if name not in self.inventory.damaged}
        return read_tables(intact, self._folder, self._failure, poll)

    @contextlib.contextmanager
    def reading_runs(self, pattern: str = _RESULTS) -> Iterator[None]:
        """Let the `with` block read the finished runs; raise `TransientError` if their copies vanish meanwhile."""
        names = [name for name in self._mirror.list_names(self.path) if re.fullmatch(pattern, name)]
        self._mirror.fetch(self.path, [name for name in names if not (self.path / name).exists()])
        with self._mirror.guard(self.path, names):
            yield

    def _check(self) -> None:
        """Raise `InputError` if the folder lists a run that this sweep lacks; a copy for a further label may go."""
        path = self.path
        saved = self._code.translate(self._read_runs(self.cells))
        names = {*self._earlier, *(run.name for run in self.cells)}
        foreign = [settings for name, settings in saved.items() if name not in names and not split_copy(name)[1]]
        if foreign and all(migration.is_superseded(settings, self.cells) for settings in foreign):
            return
        if foreign and (reason := migration.explain_mismatch(foreign[0], self.cells, self._read_plan().content)):
            raise InputError(f"cannot continue {self._mirror.locate(path)!r}: {reason}")
        if foreign and names < set(saved):
            raise InputError(
                f"the folder {str(path)!r} has {format_count(len(foreign), 'run')} that this sweep leaves out; name a "
                "new folder (a sweep may grow, but it keeps its runs)"
            )
        if foreign:
            raise InputError(
                f"the folder {str(path)!r} holds another sweep, in which a run has "
                f"{_differences_from_nearest(foreign[0], self.cells)}; name a new folder (a sweep may grow, but it "
                "keeps its runs)"
            )

    def check_data(self, digests: Mapping[str, str]) -> None:
        """Raise `InputError` if a file in `digests` (path → digest) has changed since other runs read it."""
        for path, digest in digests.items():
            if self._digests.setdefault(path, digest) != digest:
                raise InputError(
                    f"{path!r} has changed since other runs of {str(self.path)!r} were executed; restore the old file, "
                    "or name a new folder"
                )

    def check_files(self) -> None:
        """Raise `InputError` if a file has changed since the finished runs read it."""
        configs = self.read_configs()
        for config in (configs[run.name] for run in self.cells if run.name in configs):
            if not config["data"].get("files", {}).keys() <= self._digests.keys():
                self._digests |= list_file_digests(config)
        present = [path for path in self._digests if _is_available(path)]
        self.check_data({path: digest_path(find_local_copy(path)) for path in present})

    @functools.cached_property
    def corrected(self) -> list[tuple[dict[str, Any], corrections.Correction]]:
        """The record of each run that has begun, with each later correction that concerns it."""
        plan = self._read_plan()
        configs = self.read_configs()
        if predates_corrections(plan.content):
            batches = self.inventory.read_checkpoints(self.inventory.list_checkpoints())
            begun = self.inventory.list_finished().union(*(batch.rounds for batch in batches)) & plan.runs.keys()
            configs |= {name: migration.sketch_config(plan.content, name) for name in sorted(begun - configs.keys())}
        job: corrections.Job = "study" if plan.is_study else "sweep"
        return [(config, item) for config in configs.values() for item in corrections.find_corrections(config, job)]

    def check_corrections(self, is_misread: Callable[[Mapping[str, Any], Record], bool]) -> None:
        """Raise `InputError` if further runs would be mixed with results that have a corrected error.

        `is_misread` is `is_read_differently`, wherever the runs are executed.
        """
        start = f"cannot continue {self._mirror.locate(self.path)!r}"
        for config, correction in self.corrected:
            raise InputError(f"{start}: {corrections.explain_refusal(config, correction)}")
        configs = self.read_configs()
        finished = [(configs[run.name], run.settings) for run in self.cells if run.name in configs]
        earlier = {identify_sources(config): (config, x) for config, x in finished if predates_corrections(config)}
        for config, settings in earlier.values():
            if is_misread(config, settings):
                raise InputError(
                    f"{start}: {corrections.explain_refusal(config, corrections.describe_misreading(config))}"
                )

    def check_code(self, trace: Callable[[SweepRun], TraceRecord], callbacks: Sequence[Code] = ()) -> None:
        """Raise `InputError` if a user's code has changed; `trace` returns its fingerprints in a run."""
        warn = functools.cache(self._warn)

        def try_trace(run: SweepRun) -> TraceRecord:
            return trace_or_warn(functools.partial(trace, run), warn)

        since = f"since runs of {self._mirror.locate(self.path)!r} were executed"
        warnings = self._code.check(self.cells, self._read_work, since, try_trace)
        if callbacks:
            work = self._read_work()
            warnings += check_callbacks(callbacks, [*work.configs.values(), *work.checkpoints.values()], since)
        for warning in warnings:
            self._warn(warning)

    def _read_work(self) -> StoredWork:
        inventory = self.inventory
        configs = self.read_configs()
        batches = inventory.read_checkpoints(inventory.list_checkpoints())
        checkpoints = {name: batch.record for batch in batches for name in batch.rounds}
        return StoredWork(configs, checkpoints, inventory.list_finished(), inventory.list_failed())

    def record_traces(self, run: SweepRun, record: TraceRecord) -> None:
        """Keep the fingerprints of a run for `create`."""
        self._code.traces.add(run.name, record)

    def read_configs(self) -> dict[str, dict[str, Any]]:
        """Return name → `config.json` for the finished runs; at a URL, at least for those of `_fetch_configs`."""
        with self._mirror.guard(self.path, self._fetch_configs()):
            self._configs |= read_configs(self.path, {*self.inventory.damaged, *self._configs})
        return {name: self._configs[name] for name in sorted(self._configs) if name not in self.inventory.damaged}

    def holds(self, cell: SweepRun) -> bool:
        """Return whether a run is finished."""
        return self._holds_name(cell.name)

    def _holds_name(self, name: str) -> bool:
        if name in self.inventory.damaged:
            return False
        return name in self._finished if self._mirror.url else self._folder(name).is_dir()

    def has_failed(self, cell: SweepRun) -> bool:
        """Return whether the last attempt at a run has failed."""
        return not self.holds(cell) and self._failure(cell.name).exists()

    def count_waiting(self) -> int:
        """Count the runs that have neither finished nor failed, including those of other processes."""
        ended = self.inventory.list_finished() | self.inventory.list_failed()
        return sum(run.name not in ended for run in self.cells)

    def count_unplanned(self) -> int:
        """Count the runs that the folder did not list when it was opened."""
        return sum(run.name not in self._planned for run in self.cells)

    def count_runs_without_models(self) -> int:
        """Count the finished runs that were not asked to keep their models."""
        with_models = {name.split("/")[1] for name in self._mirror.list_names(self.path) if "/models/" in name}
        runs = [run for run in self.cells if self.holds(run) and run.name not in with_models]
        names = [f"cells/{run.name}/summary.json" for run in runs]
        self._mirror.fetch(self.path, names)
        with self._mirror.guard(self.path, names):
            summaries = [json.loads((self.path / name).read_text("utf-8")) for name in names]
        return sum(summary["status"] == "done" and "models" not in summary for summary in summaries)

    def read_results(self) -> pd.DataFrame:
        """Return the table of `results.csv` for the runs that are stored now; another process may be replacing it."""
        with self.reading_runs():
            results = self._read_tables()[0]
        return pd.read_csv(io.StringIO(results.to_csv()))

    def release_checkpoints(self, batch: RunBatch) -> None:
        """Delete the checkpoints that a batch has written or read, as far as all their runs are stored.

        At a URL, they are deleted only once these runs are there too.
        """
        members: dict[str, Collection[str]] = {batch.key: [run.name for run in batch.runs]}
        if batch.source:
            members.setdefault(batch.source.key, batch.source.rounds.keys())
        for key, names in members.items():
            if all(map(self._holds_name, names)):
                shutil.rmtree(self.path / UNFINISHED / key, ignore_errors=True)
                self._released[key] = names

    def upload_if_idle(self) -> None:
        """Begin to upload the runs that have ended; while earlier ones are on their way, more can gather."""
        if not len(self._mirror.queue):
            self._upload()

    def _upload(self) -> None:
        self._mirror.push(self.path, self._unsent)
        self._mirror.remove(self.path, self._outdated)
        self._unsent, self._outdated = [], []

    def create(self, command: str, environment: Mapping[str, Any], tables: Mapping[str, str]) -> None:
        """Create the folder, list the runs in `sweep.json`, and write `tables`, which maps file names to contents.

        Raise `InputError` if another process has begun a different sweep in the folder.
        """
        if self.corrected:  # nothing is added, and the version that can finish the sweep must be able to read it
            return
        self._refresh(INDEX)
        with self._mirror.guard(self.path, self._fetch_configs({run.name for run in self.cells})):
            self._check()
            since = f"since another task began {self._mirror.locate(self.path)!r}"
            stored = self._read_plan()
            recorded = stored.content
            check_prng_options(recorded, environment["prng"])
            for warning in self._code.check_newer_plan(recorded, self.cells, since):
                self._warn(warning)
            if self._has_damaged_plan:
                self.write_files({layout.name_damaged(PLAN): stored.data or b""})
                self._warn(f"{PLAN} in {self._mirror.locate(self.path)!r} was damaged, and is written anew")
        runs = {run.name: run.values | {"target_accuracy": run.settings.target_accuracy} for run in self.cells}
        runs |= self._earlier
        plan = {"command": command, "cells": runs, **self._code.to_json(), **environment}
        plan |= {"revision": REVISION, "format": FORMAT}
        plan |= migration.select_kept_defaults(recorded)
        if original := name_original(PLAN, recorded):
            self.write_files({original: stored.data or b""})
            self._mirror.flush()
        if not self._has_damaged_plan:
            self.workloads = {name: Workload(**x) for name, x in recorded.get("workloads", {}).items()} | self.workloads
        plan["workloads"] = {name: self.workloads[name]._asdict() for name in sorted(self.workloads)}
        self.write_files({PLAN: json.dumps(add_checksum(plan), indent=1) + "\n", **tables})
        (self.path / "cells").mkdir(exist_ok=True)
        self._mirror.flush()

    def record_division(self, division: Division) -> None:
        """Write the division into shards; it precedes the runs, so that a shard that starts later finds it."""
        self.write_files({DIVISION: json.dumps(division._asdict(), indent=1) + "\n"})
        self._mirror.flush()

    def write_files(self, contents: Mapping[str, str | bytes]) -> None:
        """Write files that belong to no finished run, and begin to upload them; `contents` maps name → content."""
        for name, content in contents.items():
            (self.path / name).parent.mkdir(parents=True, exist_ok=True)
            files.write_atomically(self.path / name, content)
        self._mirror.push(self.path, [*contents])

    def scalars(self, cell: SweepRun) -> Scalars:
        """Return the TensorBoard writer of a run, after deleting any logs from an earlier attempt at the run.

        The writer does nothing unless the setting `tensorboard` is on.
        """
        folder = self.path / "tensorboard" / cell.name
        shutil.rmtree(folder, ignore_errors=True)
        if cell.settings.tensorboard:
            prefix = f"tensorboard/{cell.name}/"
            names = self._mirror.list_names(self.path, complete=False)
            self._mirror.remove(self.path, [name for name in names if name.startswith(prefix)])
        if not cell.settings.tensorboard:
            return Scalars(None)
        return Scalars(folder, show_values_as_run(cell.values, cell.settings.list_used().decisions))

    def keep(self, cell: SweepRun, outcome: Outcome) -> str:
        """Store the outcome of a run, and return its result in a few words."""
        try:
            self.check_data(outcome.files)
        except InputError as error:
            outcome = failed_outcome(error)
        if outcome.texts:
            self.put(cell, outcome.texts)
            self._executed.append(cell.name)
        elif outcome.is_postponed:
            self.postponed[cell.name] = outcome.reason
            self._forget_failure(cell)  # other shards must not take the run for failed
        else:
            self.fail(cell, outcome.reason, outcome.trace)
        self._mirror.push(self.path, self._mirror.list_changes(self.path, f"tensorboard/{cell.name}"))
        return outcome.result

    def put(self, cell: SweepRun, texts: Mapping[str, str | bytes]) -> None:
        """Store the files of a finished run, either all or none; `texts` maps file names to contents."""
        self.set_damaged_aside([cell])
        texts = {CHECKSUMS: format_checksums(texts), **texts}  # the copy of a run keeps the checksums of that run
        temporary = self.path / "cells" / f".{cell.name}-{uuid.uuid4().hex[:8]}"
        try:
            temporary.mkdir(parents=True)
            for name, text in texts.items():
                (temporary / name).parent.mkdir(parents=True, exist_ok=True)
                files.write_and_sync(temporary / name, text)
            try:
                temporary.rename(self._folder(cell.name))
            except OSError:
                if not self._folder(cell.name).is_dir():  # otherwise, another process stored the same results first
                    raise
        finally:
            shutil.rmtree(temporary, ignore_errors=True)
        self._finished.add(cell.name)
        self._unsent += [f"cells/{cell.name}/{name}" for name in texts]
        self._forget_failure(cell)

    def _forget_failure(self, cell: SweepRun) -> None:
        self._failure(cell.name).unlink(missing_ok=True)
        self._outdated.append(f"failed/{cell.name}.json")

    def fail(self, cell: SweepRun, reason: str, trace: str) -> None:
        """Record why a run could not be executed; it is tried again when the sweep is continued."""
        record = json.dumps({"reason": reason, "trace": trace}, indent=1) + "\n"
        self.write_files({f"failed/{cell.name}.json": record})

    def check_ended(self, runs: Sequence[SweepRun]) -> None:
        """After `collect`, raise `TransientError` unless the folder has each of these runs as finished or as failed."""
        ended = self.inventory.list_finished() | self.inventory.list_failed()
        missing = [run.name for run in runs if run.name not in ended]
        if not missing:
            return
        if self.postponed:
            reason = next(iter(self.postponed.values()))
        elif missing[0] in self.inventory.damaged:
            reason = f"{missing[0]} is damaged"
        elif self._mirror.url:
            reason = str(self._mirror.explain_loss())
        else:
            reason = f"{str(self.path)!r} has no result of {missing[0]}"
        raise TransientError(f"the same command continues {format_count(len(missing), 'unfinished run')}: {reason}")

    def update_tables(self, interrupted: Callable[[], bool] = lambda: False) -> None:
        """Write the tables while runs are active; if storage fails or a signal arrives, leave them to a later call."""
        with contextlib.suppress(TransientError, Stopped):
            self._collect(lambda: 0.0, _make_poll(interrupted, 0), patient=False)

    def collect(
        self, overhead: Callable[[], float] = lambda: 0.0, interrupted: Callable[[], bool] = lambda: False
    ) -> pd.DataFrame:
        """Write the sweep's tables of results, timings and failures from all stored runs, and return the failures.

        If another process has stored a run in the meantime, write the tables again, so that the last process leaves
        them complete. `overhead` returns the seconds that this process has spent outside of runs, which `timings.csv`
        divides among the runs that the process has executed.

        Raises:
          Stopped: the tables are still incomplete a few seconds after `interrupted` has returned true.
        """
        failures = self._collect(overhead, _make_poll(interrupted, _GRACE), patient=True)
        assert failures is not None
        return failures

    def _collect(self, overhead: Callable[[], float], poll: Poll, patient: bool) -> pd.DataFrame | None:
        if not self._refresh(_RESULTS, patient):
            return None
        self.verify_runs(poll=poll)
        if self._copy_shared_runs():
            if not self._refresh(_RESULTS, patient):
                return None
            self.verify_runs(poll=poll)
        self._remove_checkpoints()
        while True:
            before = self._list_ended()
            with self.reading_runs():
                results, timings, failures = self._read_tables(poll)
                shares = self._read_overheads()
            shares |= dict.fromkeys(self._executed, overhead() / max(len(self._executed), 1))
            timings["seconds_overhead"] = timings["cell"].map(shares).astype(float).round(5)
            self._write_results(results, poll)
            self.write_files({"failures.csv": frame_to_csv(failures), "timings.csv": frame_to_csv(timings)})
            if not self._refresh(_RESULTS, patient) or before == self._list_ended():
                return failures
            self.verify_runs(poll=poll)

    def _write_results(self, results: Results, poll: Poll) -> None:
        writers = {"results.csv": results.write_csv, "results.parquet": results.write_parquet}
        self.path.mkdir(parents=True, exist_ok=True)
        with contextlib.ExitStack() as stack:  # so that an interruption leaves both files as they were
            for name, write in writers.items():
                write(stack.enter_context(files.open_atomically(self.path / name)), poll)
        self._mirror.push(self.path, [*writers])

    def _copy_shared_runs(self) -> bool:
        """Copy the outcomes of runs for their further labels, and return whether there were any."""
        pairs = [(original, copy) for original, copy in self._copies if not self.holds(copy)]
        pairs = [(original, copy) for original, copy in pairs if self.holds(original) or self.has_failed(original)]
        for original, copy in pairs:
            if self.holds(original):
                folder = self._folder(original.name)
                with self.reading_runs(f"cells/{re.escape(original.name)}/.*"):
                    paths = [path for path in folder.rglob("*") if path.is_file()]
                    contents = {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}
                self.put(copy, contents)
            else:
                self.fail(copy, **json.loads(self._failure(original.name).read_text("utf-8")))
        return bool(pairs)

    def _remove_checkpoints(self) -> None:
        """Delete the checkpoints of this process's finished batches or, if the sweep is complete, of all its runs.

        Another process may have extended the sweep, so the folder's list of runs decides whether it is complete.
        """
        finished = self.inventory.list_finished()
        keys = {key for key, runs in self._released.items() if finished.issuperset(runs)}
        names = [
            name for name in self._mirror.list_names(self.path, complete=False) if name.startswith(f"{UNFINISHED}/")
        ]
        planned = self._read_plan().require_runs().keys()
        if planned and planned <= finished:
            stored = {name.split("/")[1] for name in names} | {path.name for path in self.path.glob(f"{UNFINISHED}/*")}
            keys |= {key for key in stored if find_first_run(key) in finished}
        for key in keys:
            shutil.rmtree(self.path / UNFINISHED / key, ignore_errors=True)
        if planned <= finished:
            with contextlib.suppress(OSError):  # it is missing or not empty
                (self.path / UNFINISHED).rmdir()
        self._mirror.remove(self.path, [name for name in names if name.split("/")[1] in keys])
        self._released.clear()

    def _read_overheads(self) -> dict[str, float]:
        try:
            table = pd.read_csv(self.path / "timings.csv", skipinitialspace=True).set_index("cell")
            return table["seconds_overhead"].astype(float).to_dict()
        except OSError, ValueError, KeyError:  # the table is missing or damaged, or lacks the column
            return {}

    def _list_ended(self) -> tuple[set[str], set[str]]:
        return self.inventory.list_finished(), self.inventory.list_failed()

    def _folder(self, name: str) -> Path:
        return self.path / "cells" / name

    def _failure(self, name: str) -> Path:
        return self.path / "failed" / f"{name}.json"


def _is_available(path: str) -> bool:
    """Return whether an input can be compared with its digest; finished runs stay usable without their data."""
    if is_pattern(path):
        with contextlib.suppress(InputError):
            return bool(match_files(path))
    return bool(as_url(path)) or Path(path).expanduser().exists()


def _make_poll(interrupted: Callable[[], bool], grace: float) -> Poll:
    """Make a function that raises `Stopped` once `interrupted` has been true for `grace` seconds."""
    deadline = math.inf

    def poll() -> None:
        nonlocal deadline
        if interrupted():
            deadline = min(deadline, time.monotonic() + grace)
        if time.monotonic() >= deadline:
            raise Stopped

    return poll


def _check_folder(path: Path) -> None:
    """Raise `InputError` unless a path is free, is an empty folder, or holds a sweep."""
    if path.exists() and not path.is_dir():
        raise InputError(f"the output folder {str(path)!r} is a file")
    if path.is_symlink() and not path.exists():
        raise InputError(f"{str(path)!r} is a link to {os.readlink(path)!r}, which does not exist")
    if path.is_dir() and any(path.glob("[!.]*")) and not holds_sweep(path):
        raise InputError(f"the folder {str(path)!r} holds something other than a sweep; name a new folder")


def attach_sweep(mirror: Mirror, path: Path) -> None:
    """Download what the planning of a sweep reads, which leaves out the tables, the results and the checkpoints."""
    mirror.attach(path, re.escape(PLAN), INDEX)
    _fetch_configs(mirror, read_plan(path))


def upload_tables(mirror: Mirror, path: Path) -> None:
    """Begin to upload what was written beside the runs, such as figures; `Store` uploads the runs themselves."""
    mirror.push(path, [name for name in mirror.list_changes(path) if not layout.find_unit(name)])


def _fetch_configs(mirror: Mirror, plan: StoredPlan, planned: Collection[str] | None = None) -> list[str]:
    """Download the records of `StoredPlan.sample_runs`, and return the files to read."""
    stored = mirror.list_names(plan.folder)
    if PLAN not in stored:
        return []
    finished = {name.split("/")[1] for name in stored if re.fullmatch(rf"cells/[^/]+/{re.escape(CONFIG)}", name)}
    configs = [f"cells/{name}/{CONFIG}" for name in plan.sample_runs(finished, planned)]
    mirror.fetch(plan.folder, configs)
    return [PLAN, *configs]


def _identifying_flags(saved: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of a saved run from which its name is hashed."""
    return {name: value for name, value in saved.items() if name not in ("target_accuracy", *ANNOTATIONS)}


def _differences_from_nearest(settings: dict[str, Any], runs: Sequence[SweepRun]) -> str:
    """List up to three settings in which a run differs from the run in `runs` that is most like it."""
    stored = _identifying_flags(settings)

    def list_differing_names(run: SweepRun) -> list[str]:
        return [name for name, value in stored.items() if run.values.get(name) != value]

    nearest = min(runs, key=lambda run: len(list_differing_names(run)))
    names = list_differing_names(nearest)
    # Whether a run uses a setting follows from its other settings, such as its dataset.
    used_by_both = [name for name in names if None not in (stored[name], nearest.values.get(name))]
    texts = []
    for name in (used_by_both or names)[:3]:
        cause = "other code or data, " if name == "include" else ""
        texts.append(f"{cause}{name}={stored[name]}, here {nearest.values.get(name)}")
    return "; ".join(texts)
