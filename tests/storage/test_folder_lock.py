"""Real processes compete for a folder, on a file system whose `flock` fails."""

import contextlib
import errno
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from unittest import mock

import psutil
import pytest

import ddjax
from ddjax.backend import leases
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


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("host", [socket.gethostname(), "node17"], ids=["same host", "other host"])
def test_a_living_process_keeps_its_folder_and_a_killed_one_loses_it(tmp_path, host):
    with start(HOLD, tmp_path, host) as process:
        if host != "node17":
            process.send_signal(signal.SIGSTOP)
        with pytest.raises(
            ddjax.InputError, match=rf"in use by another process .process {process.pid} on .*ddjax-lease"
        ):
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


@pytest.mark.second_tier("integration")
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


def test_a_failed_read_and_a_snapshot_by_hard_links_are_no_loss(tmp_path):
    lock = FolderLock(str(tmp_path / "run"), "")
    os.link(tmp_path / "run/.ddjax-lease", tmp_path / "snapshot")
    assert lock.is_held
    with mock.patch("pathlib.Path.read_bytes", side_effect=OSError(errno.ESTALE, "Stale file handle")):
        assert lock.is_held
    lock.release()
    assert not lock.is_held


@pytest.mark.parametrize("is_linked", [False, True], ids=["empty", "with a hard link"])
def test_a_lease_that_nobody_renews_expires(tmp_path, monkeypatch, is_linked):
    monkeypatch.setattr(folder_lock, "_LEASE_SECONDS", 0.3)
    monkeypatch.setattr(leases, "_TOLERANCE", 0.3)
    file = tmp_path / "run/.ddjax-lease"
    lock = FolderLock(str(file.parent), "", resume=True)
    content = file.read_bytes()
    lock.release()
    file.parent.mkdir()
    file.write_bytes(content if is_linked else b"")
    if is_linked:
        os.link(file, tmp_path / "snapshot")
    lock = FolderLock(str(file.parent), "")
    assert lock.is_held
    lock.release()


def test_renewals_go_on_after_an_outage(tmp_path):
    lease = leases.Lease(tmp_path / "lease", 0.3)
    assert lease.try_now()
    deadline = time.monotonic() + 60
    with mock.patch("os.utime", side_effect=OSError(errno.EIO, "Input/output error")):
        while not lease._lock.compromise and time.monotonic() < deadline:
            time.sleep(0.05)
        before = lease.file.stat().st_mtime_ns
    while lease.file.stat().st_mtime_ns == before and time.monotonic() < deadline:
        time.sleep(0.05)
    assert lease._lock.compromise
    assert lease.file.stat().st_mtime_ns != before
    assert lease.is_held
    lease.release()
