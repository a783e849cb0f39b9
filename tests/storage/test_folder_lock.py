"""Real processes compete for a folder, on a file system whose `flock` fails."""

import contextlib
import errno
import os
import shutil
import signal
import socket
import subprocess
import sys
from unittest import mock

import psutil
import pytest

import ddjax
from ddjax.storage import folder_lock
from ddjax.storage.folder_lock import FolderLock

fcntl = pytest.importorskip("fcntl")

LEASE = 2.5
RUN = {"algorithm": "local", "models": "linear", "devices": 2, "rounds": 4, "eval_every": 1, "checkpoint_every": 1}
RUN |= {"host_devices": 1, "verbose": False}
START = f"""
import os, signal, socket, sys
socket.gethostname = lambda: sys.argv[2]
import ddjax
from ddjax.storage import folder_lock
folder_lock._LEASE_SECONDS = {LEASE}
"""
HOLD = START + "lock = folder_lock.FolderLock(sys.argv[1], ''); print('held', flush=True); input()"
TRAIN = f"""{START}
def pause(row):
    if row["round"] == 2:
        print("held", flush=True)
        os.kill(os.getpid(), signal.SIGSTOP)
try:
    ddjax.train(**{RUN}, output_dir=sys.argv[1], callbacks=[pause])
except ddjax.InputError as error:
    print(error)
"""


@pytest.fixture(autouse=True)
def _without_flock(monkeypatch):
    def flock(*arguments):
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr(fcntl, "flock", flock)
    monkeypatch.setattr(folder_lock, "_LEASE_SECONDS", LEASE)


@contextlib.contextmanager
def start(code, folder, host):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "encoding": "utf-8"}
    with subprocess.Popen([sys.executable, "-c", code, str(folder), host], **pipes) as process:
        try:
            assert process.stdout.readline() == "held\n"
            with contextlib.ExitStack() as stack:
                if host != socket.gethostname():  # whose processes this host cannot see
                    stack.enter_context(mock.patch.object(psutil.Process, "open_files", return_value=[]))
                yield process
        finally:
            process.kill()


@pytest.mark.parametrize("host", [socket.gethostname(), "node17"], ids=["same host", "other host"])
def test_a_living_process_keeps_its_folder_and_a_killed_one_loses_it(tmp_path, host):
    with start(HOLD, tmp_path, host) as process:
        if host != "node17":
            process.send_signal(signal.SIGSTOP)
        with pytest.raises(ddjax.InputError, match="in use by another process"):
            FolderLock(str(tmp_path), "")
    lock = FolderLock(str(tmp_path), "")
    assert lock.is_held
    lock.release()
    assert not [*tmp_path.iterdir()]


def test_a_copy_of_a_folder_in_use_is_free(tmp_path):
    with contextlib.ExitStack() as stack:
        stack.callback(FolderLock(str(tmp_path / "run"), "").release)
        copy = FolderLock(str(shutil.copytree(tmp_path / "run", tmp_path / "copy")), "")
        stack.callback(copy.release)
        assert copy.is_held


def test_the_file_of_a_killed_run_of_an_earlier_release_does_not_block(tmp_path):
    (tmp_path / ".ddjax-lock").touch()
    lock = FolderLock(str(tmp_path), "")
    assert lock.is_held
    lock.release()


@pytest.mark.slow
def test_a_suspended_run_on_another_host_writes_nothing_after_it_has_lost_its_folder(tmp_path):
    def read_files():
        return {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}

    with start(TRAIN, tmp_path, "node17") as process:
        resumed = ddjax.train(**RUN, output_dir=tmp_path, resume=True)
        before = read_files()
        process.send_signal(signal.SIGCONT)
        assert "another process has taken over" in process.communicate(timeout=120)[0]
    assert read_files() == before
    assert (
        resumed.metrics["loss"][1:].tolist()
        == ddjax.train(**RUN | {"checkpoint_every": 0}).metrics["loss"][1:].tolist()
    )
