"""Ends of a command from outside: signals, kills, an output without a reader, other runs at the same time."""

import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from testlib.commands import call, posix_only, rows, until_stopped

from ddjax.errors import InputError
from ddjax.storage.folder_lock import FolderLock

pytestmark = pytest.mark.usefixtures("reused_programs")

TRAIN = Path(__file__).parents[1] / "testlib/undrawn.py"
# Not digits: scikit-learn takes a second to import.
SMALL = ["--devices=4", "--models=linear", "--host_devices=1", "--dataset=synthetic_classification"]
LONG = [*SMALL, "--optimizer=adam", "--consensus=tracking", "--rounds=200", "--eval_every=20", "--checkpoint_every=20"]


@pytest.fixture
def start(launch):
    """Start train.py in its own process, with environment variables for it and for `undrawn.py`."""

    def start(*flags, cwd=None, **variables):
        return launch([sys.executable, TRAIN, *flags], cwd=cwd, env=os.environ | variables)

    return start


def signalled(process, number):
    """Send a signal to a process that has stopped itself, and let it continue."""
    until_stopped(process)
    process.send_signal(number)
    process.send_signal(signal.SIGCONT)


@pytest.mark.second_tier("integration")
@posix_only
@pytest.mark.usefixtures("fresh_programs")
def test_a_run_that_is_ended_goes_on_to_the_bit(tmp_path, capsys, start):
    """The first process writes to a terminal without Greek, and is killed. The second, whose output nobody reads,
    ignores SIGHUP, and is interrupted."""
    whole, folder = tmp_path / "whole", tmp_path / "a folder"
    assert call(*LONG, f"--output_dir={whole}") == 0
    assert {path.name for path in (whole / "checkpoints").iterdir()} == {"180", "200"}
    folder.mkdir()
    process = start(*LONG, cwd=folder, STOP_AT="60", PYTHONIOENCODING="ascii")
    until_stopped(process)
    (out,) = (folder / "runs").iterdir()
    resume = [*LONG, "--resume", f"--output_dir={out}"]
    assert call(*resume) == 2
    assert "is in use by another process" in capsys.readouterr().err
    process.kill()
    printed, error = process.communicate()
    assert r"4 \xd7 linear" in printed
    assert not error
    assert [row["round"] for row in rows(out)] == ["0", "20", "40", "60"]

    process = start(*resume, STOP_AT="80 120", UNDER_NOHUP="yes")
    process.stdout.close()
    signalled(process, signal.SIGHUP)
    signalled(process, signal.SIGINT)
    (last,) = process.stderr
    assert process.wait() == 130, last
    line = "train.py: interrupted (SIGINT); continue from round "
    reached = int(last.removeprefix(line).split()[0])
    assert last == f"{line}{reached} with --resume --output_dir='{out}'\n"
    assert (out / "checkpoints" / str(reached)).exists()
    assert not list(out.glob(".*"))

    assert call(*resume) == 0  # a process that ended no longer claims the folder
    assert f"  resumed    at round {reached}\n" in capsys.readouterr().out
    assert rows(out) == rows(whole)
    assert (out / "links.csv").read_bytes() == (whole / "links.csv").read_bytes()


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@posix_only
def test_a_signal_before_the_first_round_ends_the_process(tmp_path, start):
    process = start(*LONG, f"--output_dir={tmp_path / 'run'}", STOP_AT="build")
    signalled(process, signal.SIGTERM)
    _, error = process.communicate()
    assert (process.returncode, error.splitlines()) == (143, [error.strip()])
    assert "interrupted (SIGTERM); " in error
    assert "no round is lost; repeat the command" in error


@pytest.mark.parametrize(
    "number", [n for n in signal.Signals if n.name in ("SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2", "SIGINT")]
)
def test_each_signal_has_its_exit_code(tmp_path, monkeypatch, capsys, number):
    monkeypatch.setattr(
        "ddjax.runs.single_run.build_experiment", lambda *arguments, **others: signal.raise_signal(number)
    )
    former = signal.signal(number, signal.default_int_handler)  # these tests may run under nohup
    try:
        assert call(*SMALL, f"--output_dir={tmp_path / 'run'}") == 128 + number
    finally:
        signal.signal(number, former)
    said = f"train.py: interrupted ({number.name}); no round is lost; repeat the command\n"
    assert capsys.readouterr().err == said


STUCK = """
import signal, sys, time
from ddjax.api.terminal import signals

signals._LIMIT = 0.1
with signals.handle_signals("stuck", ends=True), signals.defer_signals():
    signal.raise_signal(signal.SIGUSR1)
    time.sleep(300)
    sys.exit(1)
"""


@pytest.mark.second_tier("integration")
@posix_only
def test_a_command_that_is_stuck_still_ends_with_the_code_of_its_signal(launch):
    process = launch([sys.executable, "-c", STUCK])
    assert "ended immediately" in process.communicate()[1]
    assert process.returncode == 128 + signal.SIGUSR1


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no device that is always full")
def test_a_full_output(tmp_path, monkeypatch, capsys):
    out = tmp_path / "run"
    with open("/dev/full", "w", encoding="utf-8") as full:
        monkeypatch.setattr(sys, "stdout", full)
        assert call(*SMALL, "--rounds=5", "--reference_batch_size=0", f"--output_dir={out}") == 0
    said = "train.py: stdout cannot be written to (No space left on device); continuing without it\n"
    assert capsys.readouterr().err == said
    assert (out / "summary.json").exists()


@pytest.mark.slow
def test_a_backend_that_is_not_there(tmp_path, start):
    process = start(*SMALL, f"--output_dir={tmp_path / 'run'}", JAX_PLATFORMS="cuda", CUDA_VISIBLE_DEVICES="")
    error = process.communicate()[1]
    assert process.returncode == 2
    assert error.startswith("train.py: JAX cannot run with JAX_PLATFORMS='cuda'")
    assert error.count("\n") == 1
    assert not list(tmp_path.iterdir())


def test_runs_that_start_at_once_do_not_mix(tmp_path):
    """Eight runs with default folders, and eight with one folder."""

    def claimed(output_dir):
        try:
            return FolderLock(output_dir, f"{tmp_path}/runs/now")
        except InputError as error:
            return str(error)

    with ThreadPoolExecutor(8) as pool:
        apart = list(pool.map(claimed, [""] * 8))
        same = list(pool.map(claimed, [f"{tmp_path}/same"] * 8))
    assert len({claim.path for claim in apart}) == 8
    holders = [claim for claim in same if isinstance(claim, FolderLock)]
    assert len(holders) == 1
    assert all("is in use by" in refusal for refusal in same if refusal not in holders)
    for claim in apart + holders:
        claim.release()
