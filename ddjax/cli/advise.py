"""Recommend an algorithm and its settings for a project with limits on traffic and time.

    ddjax advise --dataset=mine.csv --devices=50 --megabytes_per_day=2 --days=7 --clock=phones

The command runs a sweep that selects hyperparameters on validation data (see `course.select`). The default search space
is in `published/advice.flags`, and flags on the command line override its values. Each run has as many rounds as the
limits allow.
"""

import dataclasses
import functools
import sys
from collections.abc import Sequence
from pathlib import Path

import jax

from ddjax.api.terminal.progress import WaitDisplay
from ddjax.backend.commands import command_invocation, message_prefix, quote
from ddjax.backend.waits import observe_waits
from ddjax.cli import sweep
from ddjax.cli.flags import parse_command_line, run_with_flags
from ddjax.errors import InputError
from ddjax.experiments.construction import execution
from ddjax.experiments.construction.rules import imply_again
from ddjax.extensions.advice import (
    Limits,
    adapt_to_task,
    collect_answers,
    describe_search,
    fit_rounds_to_limits,
    flag_lines,
    rank_answers,
)
from ddjax.learning import TASKS
from ddjax.settings.fields import Field
from ddjax.settings.parameters import setting_fields
from ddjax.settings.record import Record
from ddjax.settings.request import GivenSettings
from ddjax.storage import files
from ddjax.sweeps import plan, selection
from ddjax.sweeps.context import Context, open_sweep
from ddjax.sweeps.course import plan_from_command_line, select
from ddjax.sweeps.plan import LISTED, SweepRun, SweepSettings
from ddjax.text import format_number

# Flags of a sweep that follow from the limits.
_DERIVED = ("rounds", "eval_every", "evaluate_on", "local_epochs", "target_accuracy", "shard")
_PROJECT = ("dataset", "devices", "topology", "clock")  # settings that describe the project


@functools.cache
def default_search_space() -> GivenSettings:
    """Read the flag file that lists the algorithms and hyperparameter values that `ddjax advise` tries by default."""
    return parse_command_line(plan.sweep_fields(), ["", "--flagfile=advice"])


def advice_fields() -> dict[str, Field]:
    """Return the flags of `ddjax advise` by name: the limits on traffic and time, and the flags of a sweep.

    The sweep flags take their defaults from the default search space.
    """
    space = default_search_space()
    flags = {
        name: dataclasses.replace(field, default=space.values[name], default_text="")
        if name in space.present
        else field
        for name, field in plan.sweep_fields().items()
        if name not in _DERIVED and not name.startswith("select") and (name != "grid" or name in LISTED)
    }
    return setting_fields(Limits) | flags


def add_search_defaults(command_line: GivenSettings) -> GivenSettings:
    """Take the value of each omitted flag from the default search space.

    A filled-in flag is marked as `present` only if the sweep itself or at least one candidate algorithm uses it.

    Raises:
      InputError: a flag that describes the user's project, such as `--dataset` or `--devices`, has several values, or
        an algorithm is unknown.
    """
    values = default_search_space().values | command_line.values
    flag_names = command_line.present
    for name in flag_names & LISTED.keys():
        if "," in values[name] and (LISTED[name].section == "Data" or name in ("devices", "clock")):
            raise InputError(f"--{name} takes one value here, because advice is for one project; got {values[name]}")
    candidates = [imply_again(Record(algorithm=name)) for name in values["algorithm"].split(",")]
    used = setting_fields(SweepSettings).keys() | set().union(*(candidate.used for candidate in candidates))
    return GivenSettings(values, default_search_space().present & used | flag_names, [])


def format_assumed_flags(cells: Sequence[SweepRun], metric: str, limits: Limits, flag_names: frozenset[str]) -> str:
    """List the values that are assumed for omitted flags that describe the project, such as `--dataset`.

    `flag_names` contains the names of the flags that the user gave.
    """
    settings = cells[0].settings
    values = {name: getattr(settings, name) for name in _PROJECT if any(run.values[name] for run in cells)}
    values |= {"partition": settings.partition or TASKS[metric].partition}
    values |= {name: format_number(getattr(limits, name)) for name in ("megabytes_per_day", "days")}
    return " ".join(f"--{name}={value}" for name, value in values.items() if name not in flag_names)


def run_advise(command_line: GivenSettings) -> int:
    """Search for the best configuration within the limits, print it, and store it as a flag file."""
    limits = command_line.take(Limits)
    for name, field in setting_fields(limits).items():
        field.check(getattr(limits, name))
    line = add_search_defaults(command_line)
    line = line._replace(values=line.values | {"select": "accuracy_mean@validation", "select_megabytes": "inf"})
    if line.values["scheduler"]:  # the accelerators belong to the workers, which do not inherit this option
        jax.config.update("jax_platforms", "cpu")
    execution.configure_jax(Record(host_devices=line.values["host_devices"]), shares_run=False)
    with observe_waits(WaitDisplay()), open_sweep(line, sweep._Console()) as (line, context):
        return _search(command_line, line, limits, context)


def _search(command_line: GivenSettings, line: GivenSettings, limits: Limits, context: Context) -> int:
    """Run the search; `line` is the `command_line` with the defaults of the search space."""
    settings = line.take(SweepSettings)
    runs = plan_from_command_line(
        line,
        settings,
        warn=lambda text: print(f"{message_prefix('advise')}: {text}", file=sys.stderr),
    )
    runs, metric = adapt_to_task(runs, command_line.present)
    if flags := format_assumed_flags(runs, metric, limits, command_line.present):
        print(f"assumed by default: {flags}", flush=True)
    runs, seconds = fit_rounds_to_limits(runs, limits, say=functools.partial(print, flush=True))
    settings = dataclasses.replace(settings, select=f"{metric}_mean@validation")
    column = plan.selection_column(settings, runs)
    print(describe_search(runs, settings, seconds), flush=True)
    selected = select(runs, column, line, settings, context)
    answers = collect_answers(selected.path, selected.choices, selected.tested, selection.seeds_of(runs), metric)
    if not answers:
        raise InputError(f"no run finished; see failures.csv in {selected.path}")
    answers, verdict = rank_answers(answers, metric)
    print("\nthe best settings of each algorithm, with the mean over the seeds ± half of the 95 % t-interval:")
    for answer in answers:
        print(answer.text)
    best = answers[-1]
    path = selected.path / "advice.flags"
    files.write_atomically(path, "\n".join([f"# {best.text}", *flag_lines(best.settings), ""]))
    allowed = format_number(limits.megabytes_per_day * limits.days)
    stopped = (best.settings.rounds + 1) * best.settings.local_steps > limits.steps
    reason = f", because runs end after {limits.steps:,} steps (--steps)" if stopped else ""
    print(f"The last algorithm used {format_number(best.megabytes)} of the {allowed} MB allowed{reason}.")
    if context.mirror.url:
        print(f"advice.flags is in {context.mirror.url}; download it for the following command.")
        path = Path(path.name)
    print(f"{verdict}: {command_invocation('train')} --flagfile={quote(str(path))}")
    return selected.code


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command with the arguments of the process, or with `argv`, and return its exit code."""
    summary = (
        "Find the best algorithm within limits on traffic and time:\n\n"
        f"  {command_invocation('advise')} --devices=16 --megabytes_per_day=2 --days=7"
    )
    hint = "finished runs are kept, and the same command continues the search"
    return run_with_flags(run_advise, advice_fields, summary, argv, hint=hint)


if __name__ == "__main__":
    sys.exit(main())
