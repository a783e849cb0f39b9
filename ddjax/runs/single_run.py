"""Execution of one training run, used by both the function `ddjax.train` and the command `ddjax train`.

`ddjax train` draws its figures itself, after training. A forked process saves one to three seconds, but can deadlock,
and a thread slows the run by as much as it saves.
"""

import contextlib
import dataclasses
import gc
import re
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax

from ddjax.backend import host, sharding
from ddjax.backend.accelerators import runs_on_host
from ddjax.backend.commands import command_invocation, quote
from ddjax.backend.keys import make_key
from ddjax.backend.memo import hand_over_results
from ddjax.backend.processes import max_over_processes
from ddjax.errors import InputError, warn_user
from ddjax.experiments.construction import capacity, execution
from ddjax.experiments.construction.autotuning import LONG_RUN, TuningOptions
from ddjax.experiments.construction.experiment import build_experiment
from ddjax.experiments.construction.rules import Sources
from ddjax.experiments.file_names import CONFIG
from ddjax.experiments.runner import (
    Callback,
    CollapseWarner,
    Run,
    RunState,
    SaveTimer,
    ScheduleGuard,
    UndefinedScoreWarner,
)
from ddjax.experiments.weaknesses import describe_weaknesses
from ddjax.runs.callbacks import Checkpointer, FolderWriter, PhaseTimer, TensorBoardWriter
from ddjax.runs.descriptions.overview import describe_experiment
from ddjax.runs.last_programs import LastPrograms
from ddjax.runs.stopwatch import Clock
from ddjax.settings.checks import describe_idle_settings, describe_replaced_zeros
from ddjax.settings.record import DEFAULTS, Record
from ddjax.settings.request import GivenSettings
from ddjax.storage.changes.column_writers import (
    WatchedCallback,
)
from ddjax.storage.changes.trace_changes import TraceRecord, trace_or_warn
from ddjax.storage.changes.traces import trace_users_code
from ddjax.storage.mirror import Mirror, open_mirror
from ddjax.storage.model_files import check_disk_space, select_models
from ddjax.storage.resuming import (
    decide_or_resume,
    find_stored_plan,
    recorded_models,
    recorded_strategies,
    saved_config,
)
from ddjax.storage.run_folder import RunFolder
from ddjax.storage.scalars import Scalars, check_tensorboard
from ddjax.storage.stored_settings import SECRET_NOISE
from ddjax.text import format_duration

# The phase `compiling` includes building the programs, autotuning and, unless the run is resumed, the first
# evaluation; `evaluating` includes writing rows and checkpoints.
PHASES = ("starting", "data", "compiling", "training", "evaluating", "drawing")


class Caller(NamedTuple):
    """Functions and options through which a run interacts with the command or program that started it.

    Attributes:
      say: function that is called with text for the user: the run's description, and notes on it.
      warn: function that is called if something goes wrong although the run continues.
      interrupted: function that is called about every half second; if it returns true, the run ends unfinished.
      own_process: true if a ddjax command started the run, and false if a user's program did. A command always writes
        an output folder, and may set JAX's floating-point precision for the whole process. A user's program writes a
        folder only if `output_dir` is set.
      is_verbose: whether `say` shows anything; otherwise, the run is not described.
      programs: where a caller that starts several runs keeps their programs.
    """

    say: Callable[[str], None] = lambda text: None
    warn: Callable[[str], None] = warn_user
    interrupted: Callable[[], bool] = lambda: False
    own_process: bool = False
    programs: LastPrograms | None = None
    is_verbose: bool = True


class TrainingEnd(NamedTuple):
    """How a run ended.

    Attributes:
      status: `finished`, `interrupted` or `complete`. `complete` means that the run to be resumed had already finished.
      folder: path or URL of the run's folder; `None` if it has none.
      seconds: wall time in seconds of each stage of the run, such as `compiling` or `training`. The key `total` holds
        the sum.
    """

    status: str
    folder: Path | str | None
    seconds: dict[str, float]


class _AutotuneAdvice(Callback):
    """Suggest `--autotune` once, if the first ten seconds of training show that the run will take long."""

    def __init__(self, say: Callable[[str], None]):
        self._say, self._decided = say, False

    def on_progress(self, run: RunState) -> None:
        settings, progress = run.experiment.record, run.progress
        if self._decided or settings.autotune or progress.seconds_train < 10:
            return
        self._decided = True
        if (seconds := progress.seconds_train * (settings.rounds / progress.round - 1)) > LONG_RUN:
            resumed = ", also for a resumed run" if run.folder else ""
            self._say(  # on a new line, because a progress bar may be on the screen
                f"\n  note       about {format_duration(seconds)} of training remain; --autotune may find a faster "
                f"execution strategy{resumed}"
            )


def run_training(request: GivenSettings, callbacks: Sequence[Callback], caller: Caller, clock: Clock) -> TrainingEnd:
    """Start or resume the run that the settings in `request` describe.

    Args:
      request: the settings.
      callbacks: additional callbacks. They are called after the built-in callbacks that write the output folder.
      caller: the command or program that starts the run.
      clock: measures the wall time of each stage in `PHASES`.

    Raises:
      InputError: a setting, a file or the folder is unsuitable.
      DivergedError: training diverged on a device.
    """
    with open_mirror(request.values["output_dir"], caller.warn) as mirror, hand_over_results():
        located = caller
        if mirror.url:
            # A new run needs only to see that the folder is not empty.
            pattern = ".*" if request.values["resume"] else r"[^/]*\.json"
            mirror.attach(Path(mirror.local), re.escape(CONFIG), pattern)
            request = request._replace(values=request.values | {"output_dir": mirror.local})
            located = _adapt_caller(caller, mirror)
        with _open_folder(request, mirror, located) as (settings, folder):
            if folder and folder.complete():
                outcome = _confirm_completion(settings, folder, located, clock)
            else:
                if folder:
                    folder.check_corrections()
                with execution.precision_scope(settings):
                    outcome = _train(settings, request, folder, callbacks, located, clock)
        if not mirror.url:
            return outcome
        if outcome.status == "interrupted" and mirror.queue.has_given_up() and not caller.interrupted():
            mirror.flush()  # raises the error of the outage
    status = "interrupted" if mirror.is_behind else outcome.status
    return outcome._replace(status=status, folder=mirror.url)


def _adapt_caller(caller: Caller, mirror: Mirror) -> Caller:
    """Let messages name URLs instead of their local copies, and let the run stop if the bucket stays away."""
    return caller._replace(
        say=lambda text: caller.say(mirror.locate(text)),
        warn=lambda text: caller.warn(mirror.locate(text)),
        interrupted=partial(mirror.should_stop, caller.interrupted),
    )


@contextlib.contextmanager
def _open_folder(request: GivenSettings, mirror: Mirror, caller: Caller) -> Iterator[tuple[Record, RunFolder | None]]:
    """Decide and check the settings, start JAX, and keep the run's folder locked during the `with` block."""
    start = partial(_start_jax, caller=caller)
    with recorded_models(decide_or_resume(Sources(request.list_decisions(), request.inherited), start)) as settings:
        stores = caller.own_process or settings.output_dir
        folder = RunFolder(settings, mirror, caller.warn, defers_code=True) if stores else None
        try:
            if folder and request.values["resume"] and not settings.resume:
                caller.say(f"{str(folder.path)!r} holds no run to resume, so a new run starts there")
            yield settings, folder
        finally:
            if folder:
                with contextlib.closing(folder):
                    folder.upload()


def _confirm_completion(settings: Record, folder: RunFolder, caller: Caller, clock: Clock) -> TrainingEnd:
    """Tell the user that the run to be resumed has ended, provided that their code is unchanged."""
    folder.check_code(partial(trace_or_warn, partial(_build_and_trace, settings), caller.warn))
    if (rounds := folder.early_stop()) is not None:
        caller.warn(
            f"a callback stopped the run in {str(folder.path)!r} early, after round {rounds:,}, and it has no "
            "checkpoint from which to continue"
        )
    else:
        caller.say(f"the run in {str(folder.path)!r} is complete")
    return TrainingEnd("complete", folder.path, clock.seconds())


def _start_jax(settings: Record, caller: Caller) -> None:
    """Check the settings of the folder and of the processes, and configure JAX for them."""
    settings.check()
    stores = caller.own_process or settings.output_dir
    for name in ("resume", "checkpoint_every", "tensorboard", "checkpoint_minutes"):
        if getattr(settings, name) not in (0, DEFAULTS[name]) and not stores:
            raise InputError(f"--{name} needs a folder; set --output_dir")
    if settings.tensorboard:
        check_tensorboard(settings.output_dir)
    execution.configure_jax(settings, caller.warn, own_process=caller.own_process)
    if jax.process_count() == 1:
        return
    if stores and not jax.distributed.is_initialized():  # the hosts of a TPU pod find each other without it
        raise InputError(
            f"this run spans {jax.process_count()} processes, which cannot save a checkpoint without "
            "jax.distributed; give --coordinator_address=auto on every host"
        )
    caller.interrupted()  # from now on, no process ends alone; they agree on a round


def _build_and_trace(settings: Record) -> TraceRecord:
    return trace_users_code(build_experiment(dataclasses.replace(settings, autotune=False)))


def _train(
    settings: Record,
    request: GivenSettings,
    folder: RunFolder | None,
    callbacks: Sequence[Callback],
    caller: Caller,
    clock: Clock,
) -> TrainingEnd:
    """Build and run an experiment, and then draw its figures."""
    mesh, mesh_note = (None, "") if caller.own_process else _mesh_as_in_command(settings)
    tuning = TuningOptions(caller.say, recorded=recorded_strategies(settings))
    if jax.process_count() > 1:  # a single process is ended by the signal itself
        tuning = tuning._replace(interrupted=caller.interrupted)
    like = caller.programs.find(settings) if caller.programs else None
    plan = find_stored_plan(saved_config(folder.path)) if folder and settings.resume else None
    experiment = build_experiment(settings, mesh, like, clock.enter, tuning_options=tuning, plan=plan)
    if not (folder and settings.resume):
        experiment = experiment.with_default_noise()
    elif SECRET_NOISE in saved_config(folder.path):
        experiment = experiment.with_secret_noise()
    notes = [folder.check_data(experiment.facts) if folder else "", mesh_note]
    if folder:
        folder.check_code(partial(trace_users_code, experiment))
        folder.check_callbacks([item.code for item in callbacks if isinstance(item, WatchedCallback)])
    memory = capacity.check_and_describe_memory(experiment.simulation)
    if folder and any(score.is_numpy for _, score in experiment.customization.scores):
        # Only real outputs show a mistake in a NumPy metric, which must not leave a half-written folder.
        experiment.simulation.measure(experiment.simulation.init(make_key(settings.seed)))
    resume = folder.restore(experiment) if folder else None
    earlier_rows = []
    if folder and resume:
        earlier_rows = [row for row in folder.rows() if int(row["round"]) <= resume[1].round]
    first_round = int(resume[0].state.round) if resume else 0
    if first_round > settings.rounds:
        raise InputError(f"cannot resume with --rounds={settings.rounds}: the checkpoint is of round {first_round}")
    lines = [*describe_experiment(experiment, request.present)] if caller.is_verbose else []
    lines.append(f"  memory     {memory}")
    lines += [f"  note       {note}" for note in notes if note]
    selection = select_models(experiment)
    if folder:
        check_disk_space(folder.path, selection)
    if len(selection.devices) < selection.trained:
        lines.append(f"  models     the run keeps {selection}")
    if settings.resume:
        reason = "" if resume else ", because the run had no checkpoint"
        lines.append(f"  resumed    at round {first_round:,}{reason}")
    caller.say("\n".join(lines))
    idle = describe_idle_settings(settings, request.present)
    zeros = describe_replaced_zeros(experiment.record, request.present)
    for warning in (*idle, *zeros, *describe_weaknesses(experiment)):
        caller.warn(warning)

    path = folder.path if folder else None
    summary = None
    writes = folder if jax.process_index() == 0 else None
    board = writes.path / "tensorboard" if writes and settings.tensorboard else None
    scalars = Scalars(board, experiment.record.list_used())
    saver = Checkpointer(folder) if folder else None
    stored = [FolderWriter(folder), TensorBoardWriter(scalars), saver] if folder and saver else []
    observers = [PhaseTimer(clock), _AutotuneAdvice(caller.say), UndefinedScoreWarner(caller.warn)]
    observers += [ScheduleGuard(), CollapseWarner(caller.warn), *stored, *callbacks]
    run = Run(experiment, observers, resume, earlier_rows, folder=path)
    try:
        summary = _run_to_end(run, saver, caller.interrupted)
        if caller.programs:
            caller.programs.keep(experiment)
    finally:
        del experiment, resume, run
        if writes and not writes.is_taken_over and (writes.path / "metrics.csv").exists():
            _draw(writes, caller)
        scalars.close(writes.path.glob("*.png") if writes else ())
    seconds = clock.seconds()
    if summary and folder:
        folder.summarize(summary | {"seconds": seconds})
    return TrainingEnd("finished" if summary else "interrupted", path, seconds)


def _run_to_end(run: Run, saver: Checkpointer | None, interrupted: Callable[[], bool]) -> dict[str, Any] | None:
    """Train a run and take its final measurements; return its summary, or `None` if it was interrupted."""
    experiment = run.state.experiment
    timer = SaveTimer(experiment.record.checkpoint_minutes if saver else 0)
    with contextlib.closing(run):
        run.notify("on_start")
        while not timer.train_until_due([run], run.train, interrupted):
            if not saver or max_over_processes(interrupted(), experiment.simulation.mesh):
                run.notify("on_interrupt")
                return None
            saver.save_during_pause(run.state)
        run.finish()
        return run.state.summary


def _mesh_as_in_command(settings: Record) -> tuple[jax.sharding.Mesh | None, str]:
    """Return the JAX mesh that the command `ddjax train` would use, and a note for the user.

    The mesh is `None` on accelerators and in multi-process runs. The note is empty unless JAX has too few CPU devices.
    """
    if not runs_on_host() or jax.process_count() > 1:
        return None, ""
    count = settings.host_devices or host.available_cores()
    available = jax.device_count()
    note = ""
    if available < count:
        note = (
            f"JAX was already running with {available} instead of {count} CPU devices, so this run has the results of "
            f"--host_devices={available}"
        )
    return sharding.make_device_mesh(jax.devices()[:count]), note


def _draw(folder: RunFolder, caller: Caller) -> None:
    """Draw the figures after all results are written; a figure that cannot be drawn only causes a warning."""
    gc.collect()  # figures need less memory than the data, which reference cycles would keep
    names = ["learning_curves", "network", "partition"]
    names += [name for name in ("confusion", "timeline") if (folder.path / f"{name}.csv").exists()]
    for figure in (folder.path / f"{name}.png" for name in names):
        try:
            _draw_figure(figure)
        except Exception as error:  # Matplotlib and its dependencies raise many kinds of errors
            reason = f"{type(error).__name__}: {error}"[:300]
            flag = "" if figure.stem == "learning_curves" else f"--{figure.stem} "
            line = f"{command_invocation('plots')} {flag}{quote(str(figure))} {quote(str(folder.path))}"
            remedy = f"all numbers are in {str(folder.path)!r}, and {line} draws it"
            caller.warn(f"{figure.name} could not be drawn ({reason}); {remedy}")


def _draw_figure(figure: Path) -> None:
    """Draw the figure of this name from the tables in its folder."""
    from ddjax.reports.figures import run_figures  # slow to import

    if figure.stem == "learning_curves":
        run_figures.plot(figure, [figure.parent])
    else:
        getattr(run_figures, f"plot_{figure.stem}")(figure, figure.parent)
