"""The functions `ddjax.train`, `ddjax.sweep` and `ddjax.report`."""

from __future__ import annotations  # so that `inspect.signature` needs none of the late imports

import contextlib
import inspect
import signal
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Never, Unpack

from ddjax.api.keywords import SweepKeywords, TrainKeywords
from ddjax.api.sweep_callbacks import SweepCallbacks
from ddjax.api.terminal import signals
from ddjax.api.terminal.progress import ProgressBar, WaitDisplay
from ddjax.api.terminal.streams import write_encodable
from ddjax.api.terminal.sweep_progress import Display
from ddjax.api.translation import errors_in_keywords, in_keywords, read_keywords
from ddjax.backend.remote import as_url
from ddjax.backend.waits import observe_waits
from ddjax.calls import read_signature
from ddjax.errors import InputError, TrainingInterrupted, warn_user
from ddjax.experiments.construction.execution import restore_cache_options
from ddjax.experiments.runner import Callback, MetricsLogger
from ddjax.registry import bound_objects
from ddjax.runs.last_programs import LastPrograms
from ddjax.runs.single_run import PHASES, Caller, run_training
from ddjax.runs.stopwatch import Clock
from ddjax.runs.trained_run import RunCollector, TrainedRun
from ddjax.settings.fields import Field, Sweep, builtin_fields, stored_name
from ddjax.settings.parameters import list_shipped_fields
from ddjax.settings.record import Record
from ddjax.settings.request import GivenSettings, read_with_presets
from ddjax.settings.settings import Settings
from ddjax.storage.changes.column_writers import (
    WatchedCallback,
    identify_callbacks,
)
from ddjax.sweeps import plan
from ddjax.sweeps.reporter import Reporter, SweepDisplay

if TYPE_CHECKING:
    import pandas as pd

    from ddjax.reports.collection import Report

_LAST_PROGRAMS = LastPrograms()


def _say(text: str) -> None:
    if sys.stdout:
        write_encodable(sys.stdout, f"{in_keywords(text)}\n")
        sys.stdout.flush()


def _warn(text: str) -> None:
    warn_user(in_keywords(text))


def _refuse_positional(function: str, arguments: Sequence[Any]) -> None:
    if arguments:
        raise InputError(
            f"ddjax.{function} takes only keywords, as in ddjax.{function}(dataset=(x, y), algorithm='fedavg')"
        )


def train(
    *positional: Never,
    callbacks: Sequence[Callback | Callable[[dict[str, float]], Any]] = (),
    verbose: bool = True,
    **settings: Unpack[TrainKeywords],
) -> TrainedRun:
    """Train simulated devices with a federated or decentralized algorithm, as the command `ddjax train` does.

    Every flag of the command is a keyword argument. The following keywords also accept Python objects:

    - `dataset`: arrays `(x, y)` or `(x_train, y_train, x_test, y_test)`, a DataFrame (with `target_column`), a dataset
      of PyTorch, Hugging Face or ddjax, or a DataLoader. To give each device its own dataset, pass a list or a
      dictionary of datasets. To give splits, pass `{"train": …, "test": …}`. The two forms can be nested in either
      order. `x` may be a dictionary of arrays, and with your own `loss`, so may `y`. A dictionary of columns (with
      `target_column`) and any source with `__len__` and `__getitem__` are datasets, too.
    - `loss`: a function `(outputs, y)` that returns a value for each example; further axes are averaged.
    - `metrics`: a dictionary from names to functions like the loss, or to instances of `Metric`.
    - `frozen`: a function that says from a parameter's path, a tuple of names, whether it is frozen; or an NNX filter.
    - `models`: a class or a module of Flax or PyTorch, a pair of functions `(init, apply)`, or a function that
      constructs a model. With a list of models, the devices are divided evenly among them, and `{model: count}` gives
      each model its number of devices.
    - `weights`: initial weights, as `TrainedRun.variables` returns them; with several models, `{model: variables}`.
    - `optimizer` and `server_optimizer`: an Optax optimizer such as `optax.adam(0.01)`, or a function that takes the
      learning rate and returns an optimizer.
    - `learning_rate`: an Optax schedule, which counts optimizer steps.
    - `topology`: a NetworkX graph, whose nodes in sorted order are the devices.
    - `mixing`: a `Mixer`.

    Files are written only if you set `output_dir`.

    Args:
      *positional: not accepted; every setting is a keyword.
      callbacks: instances of `Callback`, or functions that get the metrics of each evaluation as a dictionary. A
        callback of either kind can return `True` to stop training early.
      verbose: whether to print how ddjax understood the settings and the data, and to show a progress bar.
      **settings: the settings; `flagfile` reads more settings from a flag file.

    Returns:
      A `TrainedRun` with the results and the trained models, as `load_run` returns.

    Raises:
      InputError: a setting, the data or the output folder is unsuitable.
      DivergedError: the training of a device diverged.
      TrainingInterrupted: Ctrl-C, or the stop button of a notebook, has ended the run; the exception has the results.

    Examples:
      >>> run = ddjax.train(algorithm="fedavg", models="linear", devices=4, rounds=20, eval_every=10, verbose=False)
      >>> run.metrics["round"].tolist(), run.summary["bytes_sent_total"]
      ([0, 10, 20], 416000)
    """
    _refuse_positional("train", positional)
    keywords: dict[str, Any] = dict(settings)
    if not isinstance(callbacks, list | tuple) or not all(map(_is_callback, callbacks)):
        raise InputError(f"callbacks takes a list of functions or of ddjax.Callback instances, got {callbacks!r}")
    codes = identify_callbacks(callbacks)
    observers: list[Callback] = [
        WatchedCallback(item, codes[position]) if isinstance(item, Callback) else MetricsLogger(item)
        for position, item in enumerate(callbacks)
    ]
    caller = Caller(_say if verbose else lambda text: None, _warn, lambda: bool(signals.pending_signal()))
    caller = caller._replace(programs=_LAST_PROGRAMS, is_verbose=verbose)
    with errors_in_keywords(keywords):
        request = read_keywords(keywords, sweeping=False)
        collector = RunCollector()
        with (
            signals.handle_signals("ddjax.train", ends=False, second_raises=True),
            observe_waits(WaitDisplay()) if verbose else contextlib.nullcontext(),
            restore_cache_options(),
        ):
            all_callbacks = [collector, *observers]
            if verbose:
                all_callbacks.insert(0, ProgressBar())
            outcome = run_training(request, all_callbacks, caller, Clock(PHASES))
            number = signals.pending_signal()
        if number and number != signal.SIGINT:
            signal.raise_signal(number)  # the checkpoint is written, so the program may end
        if outcome.status == "complete":
            models = bound_objects(
                *(request.values[name] for name in ("models", "proxy", "server_model", "second_model"))
            )
            return TrainedRun(outcome.folder, request.values["include"], objects=models)._read_results()
    run = collector.run
    if as_url(outcome.folder):  # its local copy is gone
        run.path = None  # type: ignore[assignment]
    run.summary["seconds"] = outcome.seconds
    if outcome.status == "interrupted":
        hint = "; resume=True continues it" if outcome.folder else ""
        raise TrainingInterrupted(f"the run was interrupted after round {run.summary['rounds']:,}{hint}", run)
    if number == signal.SIGINT:  # it came too late for this run, but must still end the caller's loop
        raise TrainingInterrupted("the run was interrupted after it had finished", run)
    return run


def _is_callback(value: Any) -> bool:
    return isinstance(value, Callback) or (callable(value) and not isinstance(value, type))


class _Reporter(Reporter):
    """Reporter of a sweep's progress and warnings, with Python keywords in place of command-line flags."""

    def __init__(self, verbose: bool, command: str = Reporter.command):
        self._verbose = verbose
        self.command = command
        self.began = time.monotonic()

    def say(self, text: str) -> None:
        if self._verbose:
            _say(text)

    def warn(self, text: str) -> None:
        _warn(text)

    def defer_interrupts(self) -> contextlib.AbstractContextManager[Callable[[], bool]]:
        return signals.defer_signals()

    def display(
        self, total: int, done: int, works: Mapping[str, float], stage: str
    ) -> contextlib.AbstractContextManager[SweepDisplay]:
        return Display(total, done, works, stage) if self._verbose else super().display(total, done, works, stage)


@contextlib.contextmanager
def _save_on_signals(function: str, verbose: bool) -> Iterator[None]:
    """Show the waits of a sweep or a study, and pass on a signal such as SIGTERM only after the `with` block."""
    try:
        with (
            signals.handle_signals(function, ends=False, second_raises=True),
            observe_waits(WaitDisplay()) if verbose else contextlib.nullcontext(),
            restore_cache_options(),
        ):
            yield
    except signals.Interrupted as interrupt:
        if interrupt.number != signal.SIGINT:
            signal.raise_signal(interrupt.number)
        raise


def sweep(
    *positional: Never,
    callbacks: Sequence[Callback | type[Callback] | Callable[[dict[str, Any]], Any]] = (),
    verbose: bool = True,
    **settings: Unpack[SweepKeywords],
) -> pd.DataFrame:
    """Train with every combination of the listed values of the settings, as the command `ddjax sweep` does.

    The keywords are those of `train`, but a list gives several values to try. An inner list counts as one value, and
    means the same as that list does in `train`. For example, `models=["mlp", ["mlp", Net]]` compares a run in which all
    devices have `mlp` with a run in which the devices are divided between `mlp` and `Net`. To give each algorithm
    its own settings, pass a list of dictionaries as `grid`; each dictionary overrides the other keywords.

    Files are written only if you set `output_dir`; repeating the call then resumes the sweep from its checkpoints.
    Runs that fail or diverge cause a warning.

    Args:
      *positional: not accepted; every setting is a keyword.
      callbacks: as in `train`, but calls for different runs may interleave; they never overlap. A function gets a row
        of the table as a dictionary: the run's name `cell`, the settings that the run uses, and the metrics. A subclass
        of `Callback` is instantiated for each run. An instance gets the events of all runs, and is closed at the end.
        An exception in a callback fails only that run. A resumed run reports its last evaluation again.
      verbose: whether to print which runs the sweep will make, and to show a progress bar.
      **settings: the settings; `flagfile` reads more settings from a flag file.

    Returns:
      The table of `results.csv`: a row for each run and evaluation, with a column for each setting and each metric. If
        the setting `select` is used to choose the best hyperparameters, the table has the test results of the chosen
        configurations. With `shard`, it has the runs that all shards have finished so far, and may be empty.
        With `dry_run`, it is the plan instead, with a row for each compiled program: the settings that tell programs
        apart, `runs`, `finished`, `batch_width`, `accelerators`, `run_bytes`, `batch_bytes` and `shards`. Its `attrs`
        have the peaks `host_bytes` and `accelerator_bytes`, the `request_bytes` of a process, `result_bytes` and
        `checkpoint_bytes` for the disk, and the number of `busy_shards`.

    Raises:
      InputError: a setting, the data or the output folder is unsuitable, or every run has failed.
      TrainingInterrupted: Ctrl-C has ended the sweep; the exception has the table of the finished runs. If no run has
        begun, the exception is a plain `KeyboardInterrupt`.

    Examples:
      >>> results = ddjax.sweep(algorithm=["local", "dsgd"], models="linear", devices=4, rounds=10, verbose=False)
      >>> results[results["round"] == 10]["bytes_sent_total"].tolist()
      [0, 208000]
    """
    import pandas as pd  # slow to import, and `train` needs neither

    from ddjax.reports.record import attach_record, read_record
    from ddjax.reports.sources import read_interrupted_sweep
    from ddjax.sweeps.context import open_sweep
    from ddjax.sweeps.course import run_sweep
    from ddjax.sweeps.dry_run import plan_dry_run
    from ddjax.sweeps.stored_plan import read_plan

    _refuse_positional("sweep", positional)
    keywords: dict[str, Any] = dict(settings)
    given_folder = keywords.pop("output_dir", None)
    with (
        _save_on_signals("ddjax.sweep", verbose),
        errors_in_keywords(keywords),
        tempfile.TemporaryDirectory(prefix="ddjax-") as temporary,
        contextlib.closing(SweepCallbacks(callbacks)) as make_callbacks,
    ):
        keywords["output_dir"] = given_folder or Path(temporary, "sweep")
        request = read_with_presets(lambda: read_keywords(keywords, sweeping=True), {})
        if not (given_folder or request.values["dry_run"]):
            _refuse_without_folder(request)
        if callbacks and request.values["scheduler"]:
            raise InputError("workers of a scheduler cannot call callbacks; use shard or tensorboard instead")
        options: Any = {"is_temporary": not given_folder, "make_callbacks": make_callbacks if callbacks else None}
        options["callback_code"] = [*make_callbacks.codes.values()]
        with open_sweep(request, _Reporter(verbose), **options) as (request, context):
            if request.values["dry_run"]:
                return plan_dry_run(request, context)
            folder = Path(request.values["output_dir"]).expanduser()
            is_permanent = given_folder and not context.mirror.url
            place = str(folder.resolve()) if is_permanent else ""
            try:
                run_sweep(request, context)
            except KeyboardInterrupt as interrupt:
                is_ctrl_c = getattr(interrupt, "number", signal.SIGINT) == signal.SIGINT
                has_begun = (folder / "results.parquet").exists() or any(folder.glob("cells/*"))
                if not (is_ctrl_c and has_begun):
                    raise
                results, record = read_interrupted_sweep(folder)
                finished = attach_record(results, record._replace(folder=place))
                raise TrainingInterrupted("the sweep was interrupted", finished) from None
            if not (folder / "results.parquet").exists():  # other shards have trials left
                return pd.DataFrame()
            results = pd.read_parquet(folder / "results.parquet")
            return attach_record(results, read_record(read_plan(folder))._replace(folder=place))


def _refuse_without_folder(request: GivenSettings) -> None:
    """Raise `InputError` if a sweep or a study that has no folder has a setting that needs one."""
    fields = builtin_fields(plan.SweepSettings) | plan.WHOLE
    for name in ("tensorboard", "shard", "checkpoint_minutes", "model_megabytes"):
        if name in request.present - {*plan.LISTED} and request.values[name] not in (fields[name].default, 0):
            raise InputError(f"{name} needs a folder; set output_dir")


def report(
    *results: Any,
    x: str = "",
    target_accuracy: float | Sequence[float] = (),
    target: float | str = "",
    where: Mapping[str, Any] | str | None = None,
    spread: str = "",
) -> Report:
    """Compare runs over their seeds, in tables and figures that are ready for a paper.

    Args:
      *results: tables that `sweep` returned, runs that `train` returned, folders of sweeps or runs, or lists of these.
        You may filter, concatenate and extend tables, or give their CSV files. The rows that agree in all settings and
        in your columns of texts are one run.
      x: numeric setting whose values become the columns of the table and the panels of a figure; by default, the number
        of devices if it varies, and otherwise the first numeric setting that does.
      target_accuracy: target values of the mean accuracy; the report gives the traffic needed to reach each target.
      target: a target for any column of the results instead, as in `accuracy_average_model:0.6` or `mse_max:0.1`.
      where: setting → its value or its values, to report only on these runs, as in `plot`.
      spread: what tables and figures show of the seeds: `std`, `ci` (the 95 % t-interval), `range` or `none`. By
        default, tables show `std`, and figures show `ci`.

    Returns:
      A `Report`, which a notebook displays. Its methods `table`, `latex`, `markdown` and `figure` return one table or
        figure each, and `save` writes them all, with an HTML page.

    Raises:
      InputError: the results cannot be read, mix classification and regression, or differ for the same run and round.

    Examples:
      >>> results = ddjax.sweep(algorithm=["local", "dsgd"], models="linear", devices=4, rounds=10, verbose=False)
      >>> ddjax.report(results).table(metric="bytes").index.tolist()
      ['Local training', 'D-SGD']
    """
    from ddjax.reports.collection import Report  # slow to import
    from ddjax.reports.read import read_results

    sources = [source for item in results for source in (item if isinstance(item, list | tuple) else [item])]
    if not sources:
        raise InputError("ddjax.report needs results: what ddjax.sweep or ddjax.train returned, or their folders")
    targets = ",".join(map(str, target_accuracy if isinstance(target_accuracy, list | tuple) else [target_accuracy]))
    with errors_in_keywords():
        runs = read_results(sources)
        for warning in runs.warnings:
            _warn(warning)
        accuracies = Record(target_accuracy=targets).target_accuracies()
        return Report(runs, stored_name(x), accuracies, where, spread, target)


def _document_keywords(function: Any, settings: Mapping[str, Field]) -> None:
    """Add the settings to the signature and the docstring of `function`, so that `help()` and notebooks show them."""
    signature = read_signature(function)
    kind, lines, section = inspect.Parameter.KEYWORD_ONLY, [], ""
    parameters = [inspect.Parameter(field.flag, kind, default=field.default) for field in settings.values()]
    declared = [parameter for parameter in signature.parameters.values() if parameter.kind is kind]
    declared = [parameter.replace(annotation=parameter.empty) for parameter in declared]
    flagfile = inspect.Parameter("flagfile", kind, default=None)
    function.__signature__ = signature.replace(parameters=[*parameters, flagfile, *declared])
    for field in sorted(
        settings.values(), key=lambda field: [f.section for f in settings.values()].index(field.section)
    ):
        if field.section != section:
            lines.append(f"\n{(section := field.section)}:")
        text = in_keywords(f"{field.flag}: {field.help}{field.choices}")
        lines.append(textwrap.fill(text, 110, initial_indent="  ", subsequent_indent="    "))
    function.__doc__ = "\n".join([inspect.cleandoc(function.__doc__ or ""), *lines])


_SWEPT = {name: field for name, field in list_shipped_fields(Settings).items() if field.sweep is Sweep.LIST}
_document_keywords(train, list_shipped_fields(Settings))
_document_keywords(sweep, builtin_fields(plan.SweepSettings) | _SWEPT | plan.WHOLE)
