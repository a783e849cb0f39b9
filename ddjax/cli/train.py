"""One training run of a federated or decentralized algorithm on simulated devices.

The run writes into --output_dir: config.json, metrics.csv (a row per evaluation), devices.csv (a row per evaluation and
device), summary.json, links.csv (traffic of every directed link), learning_curves.png, network.png, partition.csv,
partition.png, and the trained models in models/.
"""

import signal
import sys
from collections.abc import Sequence
from functools import partial

import jax

from ddjax.api.terminal import signals
from ddjax.api.terminal.progress import ProgressBar, WaitDisplay
from ddjax.backend.commands import command_invocation, message_prefix, quote
from ddjax.backend.remote import as_url
from ddjax.backend.waits import observe_waits
from ddjax.cli import console
from ddjax.cli.flags import one_line, run_with_flags
from ddjax.experiments.runner import Callback, RunState
from ddjax.runs.single_run import PHASES, Caller, run_training
from ddjax.runs.stopwatch import Clock, process_age
from ddjax.settings.parameters import setting_fields
from ddjax.settings.request import GivenSettings
from ddjax.settings.settings import Settings
from ddjax.simulation import Checkpoints
from ddjax.storage.model_files import select_models


class _Console(Callback):
    """Callback that prints the results at the end of a run.

    It also keeps up to date the message that tells the user how to resume the run after an interruption.

    Args:
      url: URL of the run's folder; empty if it is local.

    Attributes:
      started: whether the run has begun.
      width: width of the first column of the results.
    """

    def __init__(self, url: str = ""):
        self._url, self.started, self.width = url, False, 14

    def on_start(self, run: RunState) -> None:
        self.started = True
        self.on_interrupt(run)

    def on_evaluation(self, run: RunState) -> None:
        self.on_interrupt(run)

    def on_interrupt(self, run: RunState) -> None:
        assert run.folder
        round = Checkpoints(run.folder / "checkpoints").latest() or 0
        flags = [f"--output_dir={quote(self._url or str(run.folder))}"]
        flags += [f"--include={quote(file)}" for file in run.experiment.record.include]
        signals.set_interrupt_message(f"continue from round {round:,} with --resume {' '.join(flags)}")

    def on_end(self, run: RunState) -> None:
        if jax.process_index() == 0:
            models = select_models(run.experiment)
            self.width = console.print_results(run.experiment, run.evaluation, run.summary, models)


def _warn(text: str) -> None:
    print(f"{message_prefix('train')}: {one_line(text)}", file=sys.stderr)


def train(command_line: GivenSettings, clock: Clock) -> None:
    """Run the experiment that the command line describes."""
    signals.set_interrupt_message("no round is lost; repeat the command")
    caller = Caller(partial(print, flush=True), _warn, lambda: bool(signals.pending_signal()), own_process=True)
    output = _Console(as_url(command_line.values["output_dir"]))
    try:
        with observe_waits(WaitDisplay()):
            outcome = run_training(command_line, [ProgressBar(), output], caller, clock)
        if outcome.status == "interrupted":
            raise signals.Interrupted(signals.pending_signal() or signal.SIGTERM)
    except BaseException:
        if output.started and jax.process_index() == 0:
            console.print_wall_time(clock.seconds())
        raise
    if outcome.status == "finished" and jax.process_index() == 0:
        console.print_wall_time(outcome.seconds, output.width)
        print(f"\nwritten to {outcome.folder}")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command with the arguments of the process, or with `argv`, and return its exit code."""
    summary = (
        f"Simulate one federated or decentralized training run:\n\n  {command_invocation('train')} --algorithm=dsgd "
        "--devices=16 --rounds=1000"
    )
    clock = Clock(PHASES, process_age() if argv is None else 0.0)
    return run_with_flags(partial(train, clock=clock), partial(setting_fields, Settings), summary, argv)


if __name__ == "__main__":
    sys.exit(main())
