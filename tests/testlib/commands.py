"""Commands as a user calls them, and the files that they write."""

import csv
import json
import os
import signal

import pytest

from ddjax.cli import benchmark as benchmarks
from ddjax.cli import sweep as sweeps
from ddjax.cli import train
from ddjax.cli.flags import parse_command_line
from ddjax.experiments import Settings
from ddjax.experiments.construction.rules import imply_again
from ddjax.settings.parameters import setting_fields
from ddjax.settings.record import Record
from ddjax.sweeps.course import plan_from_command_line
from ddjax.sweeps.plan import SweepSettings, list_fields

FAST = ["--rounds=6", "--eval_every=3", "--devices=4", "--models=linear"]


def call(*flags):
    """The exit code of train.py with these flags."""
    return train.main(["train.py", *flags])


def benchmark(*flags):
    """The exit code of benchmark.py with these flags."""
    return benchmarks.main(["benchmark.py", *flags])


def one_line(capsys):
    """What a command wrote to stderr, which is one line."""
    error = capsys.readouterr().err
    assert error.count("\n") == 1
    return error


posix_only = pytest.mark.skipif(not hasattr(signal, "SIGHUP"), reason="it needs the signals or the files of Unix")


def until_stopped(process):
    """Wait until a process has stopped itself."""
    _, status = os.waitpid(process.pid, os.WUNTRACED)
    assert os.WIFSTOPPED(status), process.stderr.read()


def summary(folder):
    return json.loads((folder / "summary.json").read_text("utf-8"))


def rows(folder):
    """metrics.csv without the columns that depend on the clock."""
    with (folder / "metrics.csv").open(encoding="utf-8") as file:
        return [{k: v for k, v in row.items() if "second" not in k} for row in csv.DictReader(file)]


def files(folder):
    """The content of each file in a folder, however deep."""
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def settings(*flags):
    """The settings that flags of train.py stand for."""
    request = parse_command_line(setting_fields(Settings), ["", *flags])
    return imply_again(Record().update(request.list_decisions()))


def sweep(*flags):
    """The exit code of sweep.py with these flags."""
    return sweeps.main(["sweep.py", *flags])


def cells(*flags):
    """The cells that flags of sweep.py stand for."""
    given = parse_command_line(setting_fields(SweepSettings) | list_fields(), ["", *flags])
    return plan_from_command_line(given, given.take(SweepSettings), print)
