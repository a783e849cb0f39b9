"""Output folder of one run, which holds `config.json`, `metrics.csv`, `devices.csv` and `summary.json`."""

import contextlib
import csv
import datetime
import io
import json
import math
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax

from ddjax.backend.processes import broadcast_from_first_process, max_over_processes
from ddjax.data.patterns import is_pattern, split_pattern
from ddjax.errors import InputError, warn_user
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.file_names import CONFIG
from ddjax.registry import partition_spec
from ddjax.settings.objects import Code
from ddjax.settings.record import Record
from ddjax.simulation import Checkpoints, Evaluation, Snapshot
from ddjax.simulation.checkpoint import HostCheckpoints
from ddjax.storage import layout, records
from ddjax.storage.changes.column_writers import (
    CALLBACKS,
    check_callbacks,
)
from ddjax.storage.changes.trace_changes import TRACES, TraceRecord
from ddjax.storage.files import (
    csv_text,
    errors_with_filename,
    escape_formula,
    find_newest,
    find_writable,
    truncate_file,
    write_atomically,
)
from ddjax.storage.folder_lock import FolderLock
from ddjax.storage.migration.corrections import explain_refusal, find_corrections
from ddjax.storage.migration.origins import name_original
from ddjax.storage.migration.runs import upgrade_state
from ddjax.storage.mirror import Mirror
from ddjax.storage.model_files import Trained, remove_models, save_models
from ddjax.storage.recovery import Recovery
from ddjax.storage.resuming import (
    check_data,
    check_files,
    check_resume,
    check_resumed_code,
    check_traffic,
    saved_config,
)
from ddjax.text import format_count


class RunFolder:
    """Folder of a run, locked by this process.

    If there are several processes, only process 0 checks the folder and writes into it. It broadcasts the results of
    its checks to the other processes.

    Args:
      settings: settings of the run, whose `output_dir` is local.
      mirror: the mirror of which `output_dir` is the local copy, if the user has given a URL.
      warn: function that is told about damaged files.

    Attributes:
      path: path of the folder.
      checkpoints: checkpoints of the run.

    Raises:
      InputError: another process uses the folder, the folder of a new run is not empty, or the folder of a resumed run
        holds no run that matches `settings`.
    """

    def __init__(
        self,
        settings: Record,
        mirror: Mirror | None = None,
        warn: Callable[[str], None] = warn_user,
        defers_code: bool = False,
    ):
        if settings.resume and not settings.output_dir:
            raise InputError("--resume needs the --output_dir of the run to continue")
        self._settings = settings
        self._warn = warn
        self._defers_code = defers_code  # until `check_code`
        self._mirror = mirror or Mirror()
        self._writes = jax.process_index() == 0
        self._lock: FolderLock | None = None
        self._has_rows = False  # whether this process has opened the tables, so that they must exist
        self._config: dict[str, Any] = {}  # as `create` has written it
        self._has_lost_checkpoint = False
        self._is_repeated = False  # whether the folder held this run as finished, with the same number of rounds
        self.path = Path(broadcast_from_first_process(self._acquire))
        self.path = Path(settings.output_dir) if self._mirror.url else self.path  # each process has its own copy
        is_apart = self._mirror.url and jax.process_count() > 1
        self.checkpoints = (HostCheckpoints if is_apart else Checkpoints)(self.path / "checkpoints")
        self._metrics = self.path / "metrics.csv"
        self._devices = self.path / "devices.csv"
        self.checkpoints._tables = [self._metrics]
        try:
            if settings.resume:
                broadcast_from_first_process(self._require_closed_tables)
                self._recovery.verify()
                self.checkpoints._accept_latest()
                self._repair_metrics()
                broadcast_from_first_process(self._index_tables)
        except BaseException:
            self.close()
            raise

    def _acquire(self) -> str:
        """Lock the folder and return its path; when resuming, also check the saved settings."""
        settings = self._settings
        stamp = datetime.datetime.now().strftime("%Y%m%d-%H%M%S")
        source = split_pattern(settings.dataset)[0].absolute() if is_pattern(settings.dataset) else settings.dataset
        name = Path(partition_spec(str(source))[0]).name.split(".")[0]
        name = name.encode(errors="ignore").decode()  # TensorBoard opens only folders whose names are UTF-8
        default = f"runs/{settings.algorithm.replace(':', '_')}-{name}-{stamp}"
        lock = FolderLock(settings.output_dir, default, settings.resume, ", or continue with --resume")
        try:
            if settings.resume:
                check_resume(settings, saved_config(lock.path), self._defers_code)
        except InputError:
            lock.release()
            raise
        self._lock = lock
        return str(lock.path)

    @property
    def is_taken_over(self) -> bool:
        """Whether another process has taken the folder while this one was suspended; a bucket has no locks."""
        return not (self._lock is None or self._mirror.url or self._lock.is_held)

    def check_lock(self) -> None:
        """Raise `InputError` if the folder `is_taken_over`; call this before writing."""
        if self.is_taken_over and self.path.exists():
            raise InputError(f"another process has taken over output_dir {str(self.path)!r}, so this one stops")

    def _require_closed_tables(self) -> str:
        for table in self._metrics, self._devices:
            if find_writable(table) != table:
                raise InputError(f"cannot resume: {str(table)!r} is open in another program; close it")
        return ""

    def _index_tables(self) -> str:
        """Find where each round begins in the CSV files; raise `InputError` if one is damaged."""
        if self.checkpoints.latest() is not None:
            self.rows()
        heads = {self._metrics: b"round,", self._devices: b"round,device,"}
        self._starts = {path: _round_offsets(path, head) for path, head in heads.items()}
        return ""

    def _repair_metrics(self) -> None:
        """Replace `metrics.csv` by its copy in the last checkpoint, unless it has the earlier rows of that copy."""
        copy = self.checkpoints.directory / str(self.checkpoints.latest()) / self._metrics.name
        if not (copy.exists() and (self._writes or self._mirror.url)):
            return
        with contextlib.suppress(InputError):
            _round_offsets(self._metrics, b"round,")
            expected = _read_rows(copy)[:-1]  # a resumed run writes the last row again
            rows = self.rows()[: len(expected)]
            # The table may have gained columns since.
            if len(rows) == len(expected) and all(a.items() <= b.items() for a, b in zip(expected, rows, strict=True)):
                return
        if self._metrics.exists():
            (self.path / layout.DAMAGED).mkdir(exist_ok=True)
            self._metrics.rename(self.path / layout.name_damaged(self._metrics.name))
        write_atomically(self._metrics, copy.read_bytes())
        self._warn(f"{str(self._metrics)!r} was missing or damaged, and is restored from the last checkpoint")

    def check_data(self, metadata: Mapping[str, Any]) -> str:
        """Refuse to resume a run on other data or on another graph; see `resuming.check_data`."""
        if not self._settings.resume:
            return ""
        return broadcast_from_first_process(lambda: check_data(self._settings, metadata, saved_config(self.path)))

    def check_code(self, trace: Callable[[], TraceRecord]) -> None:
        """Refuse to resume a run that has fingerprints with other code; all processes call `trace` for today's."""
        if not self._settings.resume or TRACES not in (config := saved_config(self.path)):
            return
        traces = trace()

        def check() -> str:
            check_resumed_code(self._settings, config, traces)
            return ""

        broadcast_from_first_process(check)

    def check_callbacks(self, codes: Sequence[Code]) -> None:
        """Refuse to resume a run if a callback that has written one of its columns has changed."""

        def check() -> str:
            for warning in check_callbacks(codes, [saved_config(self.path)], "since the run began"):
                warn_user(warning)
            return ""

        if self._settings.resume and codes:
            broadcast_from_first_process(check)

    def check_corrections(self) -> None:
        """Refuse to resume a run whose results so far have an error that was corrected since."""

        def check() -> str:
            config = saved_config(self.path)
            for correction in find_corrections(config):
                if not (correction.changes_bytes or correction.is_after_training):  # `restore` compares the traffic
                    raise InputError(f"cannot resume: {explain_refusal(config, correction)}")
            return ""

        if self._settings.resume:
            broadcast_from_first_process(check)

    @property
    def _recovery(self) -> Recovery:
        has_own_copy = bool(self._writes or self._mirror.url)
        return Recovery(self._mirror, self.path, self._set_aside, has_own_copy, max_over_processes)

    def _set_aside(self, step: int, damage: str) -> None:
        unit = f"checkpoints/{step}"
        place = broadcast_from_first_process(lambda: self._mirror.set_aside(self.path, unit))
        if self._mirror.url:
            shutil.rmtree(self.path / unit, ignore_errors=True)
        self._has_lost_checkpoint = True
        self._warn(f"the checkpoint of round {step:,} is damaged ({damage}), so it is not used; it is now in {place!r}")

    def restore(self, experiment: Experiment) -> tuple[Snapshot, Evaluation] | None:
        """Load the newest intact checkpoint; `None` if there is none."""

        def read(step: int) -> tuple[Snapshot, Evaluation]:
            self.checkpoints._accept_latest()
            snapshot, last = self.checkpoints.restore(experiment.simulation)
            check_traffic(experiment, snapshot, last, saved_config(self.path))
            state = upgrade_state(experiment, self.checkpoints.directory / str(step), snapshot.state)
            return snapshot._replace(state=state), last

        # Without checksums, the cause may be another, so the only checkpoint stays, and with several processes all do.
        return self._recovery.read_newest(read, spared=1 if jax.process_count() == 1 else math.inf)

    def complete(self) -> bool:
        """Return whether the run to resume is complete and has no checkpoint from which to continue.

        Raises:
          InputError: the run ended without a checkpoint, and one of the following holds: a different number of rounds
            is requested, the run was killed during the measurements after its last round, or its data have changed.
        """
        if not ((self.path / "summary.json").exists() and self.checkpoints.latest() is None):
            return False
        rounds = saved_config(self.path)["flags"]["rounds"]
        is_measured = "unfinished_measurements" not in (self.path / "summary.json").read_text("utf-8")
        if self._has_lost_checkpoint and (rounds < self._settings.rounds or not is_measured):
            return False  # the run begins again
        if rounds != self._settings.rounds:
            raise InputError(
                f"cannot resume with --rounds={self._settings.rounds}: the run ended after "
                f"{format_count(rounds, 'round')} without a checkpoint; begin a new run in another --output_dir, with "
                "--checkpoint_every if it may go on later"
            )
        if not is_measured:
            raise InputError(
                "cannot resume: the run was killed during the measurements after its last round, without a checkpoint; "
                f"its other results and its models are in {str(self.path)!r}"
            )
        check_files(self._settings, saved_config(self.path))
        return True

    def early_stop(self) -> int | None:
        """Return the round after which a callback stopped the complete run in this folder; `None` if none did."""
        with contextlib.suppress(ValueError):
            summary = json.loads((self.path / "summary.json").read_text("utf-8"))
            return summary["rounds"] if summary.get("stopped_early") else None
        return None

    def upload(self) -> None:
        """Bring the folder at the user's URL up to date, if there is one; during an outage, only begin to do so.

        Raises:
          TransientError: the local tables have vanished, so that a checkpoint would lack its rows.
        """
        if not (self._writes and self._mirror.url):
            return
        if self._is_repeated and not (self.path / "summary.json").exists():
            return
        names = self._mirror.list_changes(self.path)
        self._require_tables()
        self._mirror.push(self.path, names)
        self._mirror.flush(patient=False)

    def _require_tables(self) -> None:
        if self._has_rows:
            self._mirror.require(self.path, [self._metrics.name, self._devices.name])

    def close(self) -> None:
        """Release the folder, and remove it if nothing was written into it."""
        if self._has_rows and not self.is_taken_over:
            for table in self._metrics, self._devices:
                with contextlib.suppress(OSError):
                    find_writable(table)  # the user may have closed it since the last row
        if self._lock:
            self._lock.release()

    def rows(self) -> list[dict[str, str]]:
        """Return the rows of `metrics.csv`, without the last row if it was only partly written.

        The list is empty if the run was resumed from round 0 and killed before it wrote a row again.

        Raises:
          InputError: the file is missing or damaged.
        """
        return _read_rows(find_newest(self._metrics))

    def create(self, experiment: Experiment, resumed_round: int = 0) -> None:
        """Write `config.json`; when resuming, also remove the CSV rows from the round of the checkpoint onwards.

        `metrics.csv` and `devices.csv` are truncated in place. If the process is killed meanwhile, the rows before the
        checkpoint stay intact, and the next resume completes the truncation.

        Args:
          experiment: the experiment.
          resumed_round: round of the checkpoint's evaluation; rows of this round and of later rounds are dropped.

        Raises:
          InputError: the folder is not writable.
        """
        if not self._writes:
            return
        config = records.build_config(experiment)
        if self._settings.resume and (callbacks := saved_config(self.path).get(CALLBACKS)):
            config[CALLBACKS] = callbacks
        self._config = config
        self.check_lock()
        config["flags"]["output_dir"] = self._mirror.url or self._settings.output_dir
        try:
            if self._settings.resume and (original := name_original(CONFIG, saved_config(self.path))):
                write_atomically(self.path / original, (self.path / CONFIG).read_bytes())
            write_atomically(self.path / CONFIG, json.dumps(config, indent=2) + "\n")
            if self._settings.resume:
                self._remove_results()
                self._has_rows = all(self._starts.values())
                for path, starts in self._starts.items():
                    if starts:
                        truncate_file(path, min(start for round, start in starts.items() if round >= resumed_round))
        except OSError as error:
            raise InputError(f"cannot write to output_dir {str(self.path)!r}: {error.strerror}") from None

    def _remove_results(self) -> None:
        """Delete the final results of a run that continues.

        At a URL, a finished run stays as it is until its repetition has ended, unless the user asks for more rounds.
        """
        with contextlib.suppress(OSError, ValueError, KeyError):
            summary = json.loads((self.path / "summary.json").read_text("utf-8"))
            self._is_repeated = summary["rounds"] == self._settings.rounds
        tables = ["links.csv", "confusion.csv", "timeline.csv"]
        uploaded = [name for name in self._mirror.list_names(self.path) if name.startswith("models/")]
        remove_models(self.path)
        (self.path / "summary.json").unlink(missing_ok=True)
        for name in tables:
            find_newest(self.path / name).unlink(missing_ok=True)
            (self.path / name).unlink(missing_ok=True)
        if not self._is_repeated:
            models = [name for name in uploaded if not (self.path / name).exists()]
            self._mirror.remove(self.path, ["summary.json"])
            self._mirror.remove(self.path, [*tables, *models])

    def add(self, row: dict, devices: Sequence[dict]) -> None:
        """Append one evaluation: `row` to `metrics.csv`, and the rows `devices` (one per device) to `devices.csv`."""
        self.check_lock()
        if self._writes:
            self._require_tables()
            self._last_row_start = _append_rows(self._metrics, [row])
            _append_rows(self._devices, devices)
            self._has_rows = True

    def add_callbacks(self, records: Mapping[str, Any]) -> None:
        """Add the records of `changes.column_writers` to `config.json`, unless it has them."""
        if self._writes and not records.items() <= (stored := self._config.get(CALLBACKS, {})).items():
            self._config[CALLBACKS] = {**stored, **records}
            self.check_lock()
            write_atomically(self.path / CONFIG, json.dumps(self._config, indent=2) + "\n")

    def amend(self, row: dict) -> None:
        """Replace the row that `add` has just appended to `metrics.csv`."""
        self.check_lock()
        if self._writes:
            truncate_file(find_writable(self._metrics), self._last_row_start)
            self._last_row_start = _append_rows(self._metrics, [row])

    def replace_last(self, row: dict, devices: Sequence[dict]) -> None:
        """Replace the rows of the last evaluation with `row` in `metrics.csv` and with `devices` in `devices.csv`."""
        self.check_lock()
        for path in map(find_writable, (self._metrics, self._devices)):
            truncate_file(path, _round_offsets(path, b"round,")[row["round"]])
        self.add(row, devices)

    def add_partition(self, rows: Iterable[dict]) -> None:
        """Write `partition.csv`."""
        if self._writes:
            write_atomically(self.path / "partition.csv", csv_text(rows))

    def add_links(self, rows: Iterable[dict]) -> None:
        """Write `links.csv` if any link carried a message."""
        if text := csv_text(rows):
            write_atomically(self.path / "links.csv", text)

    def keep(self, models: Sequence[Trained]) -> None:
        """Write the trained models."""
        self.check_lock()
        save_models(self.path, models, self._settings.include)

    def summarize(self, summary: dict) -> None:
        """Write `summary.json`."""
        self.check_lock()
        if self._writes:
            write_atomically(self.path / "summary.json", json.dumps(summary, indent=2, allow_nan=False) + "\n")


def _read_rows(path: Path) -> list[dict[str, str]]:
    try:
        text = path.read_bytes().decode()
        table = csv.DictReader(io.StringIO(text[: text.rfind("\n") + 1], newline=""), strict=True)
        rows = list(table)
        complete = all(int(row["round"]) >= 0 and None not in row and None not in row.values() for row in rows)
        if "round" in (table.fieldnames or ()) and complete:
            return rows
    except OSError, ValueError, KeyError, TypeError, csv.Error:
        pass
    raise InputError(f"cannot resume: {str(path)!r} is missing or damaged")


def _append_rows(path: Path, rows: Sequence[dict]) -> int:
    """Append rows to a CSV file, with the header or the columns that it lacks; return the offset of the first row."""
    with errors_with_filename(path):
        with find_writable(path).open("a+", encoding="utf-8", newline="") as file:
            file.seek(0)
            table = csv.DictReader(file)
            columns = list(dict.fromkeys([*(table.fieldnames or ()), *rows[0]]))
            has_new_columns = table.fieldnames and columns != list(table.fieldnames)
            widened = csv_text(dict.fromkeys(columns, "") | row for row in table) if has_new_columns else None
        if widened is not None:  # Windows replaces no file that is still open
            write_atomically(path, widened)
        with find_writable(path).open("a", encoding="utf-8", newline="") as file:
            writer = csv.DictWriter(file, columns, restval="")
            if file.tell() == 0:
                writer.writeheader()
            start = file.tell()
            writer.writerows({name: escape_formula(value) for name, value in row.items()} for row in rows)
    return start


def _round_offsets(path: Path, head: bytes) -> dict[float, int]:
    """Map each round in a CSV file to the byte offset of the round's first row.

    The extra key `math.inf` maps to the offset at which the last complete row ends.

    The map is empty if there is no file. Raise `InputError` if the file
    is damaged.
    """
    starts: dict[float, int] = {}
    end, last = 0, b"-1"
    try:
        with path.open("rb") as file:
            for line in file:
                if not line.endswith(b"\n"):  # cut short
                    break
                name = line.partition(b",")[0]
                if end == 0 and not line.startswith(head):
                    raise ValueError
                if end > 0 and name != last:
                    if int(name) <= int(last):
                        raise ValueError
                    starts[int(name)], last = end, name
                end += len(line)
    except FileNotFoundError:
        return {}
    except OSError, ValueError:
        raise InputError(f"cannot resume: {str(path)!r} is damaged") from None
    return starts | {math.inf: end}
