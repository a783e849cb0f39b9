"""A bucket never loses finished work, whatever fails: requests, transfers, processes or local copies."""

import base64
import contextlib
import errno
import hashlib
import http.server
import io
import os
import random
import re
import shutil
import signal
import threading
import uuid
import warnings
from pathlib import Path
from unittest import mock

import fsspec
import pandas as pd
import pytest
from testlib.commands import call as train
from testlib.commands import posix_only, rows, sweep
from testlib.flaky_bucket import Bucket, FlakyFileSystem
from testlib.interruptions import signal_at

import ddjax
from ddjax.backend import remote, retries
from ddjax.cli import status
from ddjax.reports.read import read_results
from ddjax.simulation import runner
from ddjax.storage import mirror

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("reused_programs")]
URL = "flaky://b/job"
RUN = ["--algorithm=dsgd", "--dataset=synthetic_classification", "--devices=4", "--models=linear", "--rounds=4"]
RUN += ["--eval_every=2"]
TUNED = [*RUN, "--learning_rate=1e-4,0.01,0.5", "--seeds=2", "--validation_examples=100", "--runs_at_once=1"]
TUNED += ["--select=accuracy_mean@validation", "--select_megabytes=inf"]
TABLES = ["-trials/results.csv", "-trials/failures.csv", "/selection.csv", "/results.csv", "/tested.csv"]
SMALL = {"algorithm": "dsgd", "dataset": "synthetic_classification", "devices": 4, "models": "linear", "rounds": 4}
SMALL |= {"eval_every": 2, "verbose": False}


@pytest.fixture(autouse=True)
def bucket(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "adapt_pace", lambda rounds, seconds, block: 1)
    monkeypatch.setattr("ddjax.sweeps.frontier.draw_frontier", lambda results, metric, is_sampled: {})
    return Bucket(monkeypatch, tmp_path)


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """The tables of the tuned sweep in one process and a local folder."""
    folder = tmp_path_factory.mktemp("undisturbed") / "job"
    assert sweep(*TUNED, f"--output_dir={folder}") == 0
    return {f"/b/job{name}": folder.parent.joinpath(f"job{name}").read_bytes() for name in TABLES}


def refuse(kind, path):
    raise ConnectionError("503 Service Unavailable")


class Chaos:
    """Random faults of one process, and the invariants that must hold after each request."""

    def __init__(self, bucket, seed):
        self.bucket = bucket
        self.random = random.Random(seed)
        self.finished = {}  # path → content, for all files of the runs that have ever been finished
        self.checkpoints = {}  # folder of a batch → number of its last complete checkpoint
        self.hit = set()  # folders of the runs and batches that have been damaged
        self.violations = []

    def begin_process(self):
        self.bucket.give_up(False)
        self.lifetime = self.random.randrange(600)  # in requests
        self.bucket.intercept(self.intercept)

    def intercept(self, kind, path, perform):
        self.lifetime -= 1
        if self.lifetime < 0:  # nothing that a killed process would still have done reaches the bucket
            self.bucket.give_up()
            refuse(kind, path)
        if self.random.random() < 0.006:
            self.clean()
        draw = self.random.random()
        if draw < 0.05:
            refuse(kind, path)
        answer = perform()
        if kind == "stage" and self.random.random() < 0.03:  # the upload arrives short
            self.bucket.write({path: FlakyFileSystem.store[path].getvalue()[:-1]})
        self.check()
        if draw < 0.1:  # the request has its effect, but its answer is lost
            refuse(kind, path)
        return answer

    def damage(self, pattern):
        """Truncate a stored file, or change one of its bits; only its own run or checkpoint may then be replaced."""
        files = {path: content for path, content in self.bucket.read(pattern).items() if content and "/." not in path}
        if not files:
            return None
        path = self.random.choice(sorted(files))
        content = bytearray(files[path])
        position = self.random.randrange(max(len(content) - 1, 1))
        if self.random.random() < 0.5:
            del content[position:]
        else:
            content[position] ^= 1 << self.random.randrange(8)
        self.bucket.write({path: bytes(content)})
        self.hit.update(re.findall(r".*/cells/[^/]+/|.*(?=/checkpoints/)", path))
        self.hit.discard("")
        return bytes(content)

    def clean(self):
        """Delete the older local files, or everything."""
        times = {}
        for folder, _, names in os.walk(self.bucket.temporary):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    times[f"{folder}/{name}"] = os.stat(f"{folder}/{name}").st_mtime_ns
        share = min(2 * self.random.random(), 1)
        for path in sorted(times, key=times.get)[: int(share * len(times))]:
            with contextlib.suppress(FileNotFoundError):
                os.remove(path)
        if share == 1:
            for copy in list(self.bucket.temporary.iterdir()):
                shutil.rmtree(copy, ignore_errors=True)

    def check(self):
        files = self.bucket.read("^(?!.*/damaged/)")
        self.finished = {path: data for path, data in self.finished.items() if not path.startswith((*self.hit,))}
        self.violations += [f"{path} has changed" for path in self.finished if files.get(path) != self.finished[path]]
        runs = [path.removesuffix("summary.json") for path in files if path.endswith("/summary.json")]
        for run in runs:
            for name in ("config.json", "metrics.csv", "devices.csv", "summary.json"):
                self.finished.setdefault(run + name, files.get(run + name, b"missing"))
        latest = {}
        for path in files:
            match = re.fullmatch(r"(.*)/checkpoints/(\d+)/progress/metadata", path)
            if match and f"{match[1]}/checkpoints/{match[2]}/.incomplete" not in files:
                latest[match[1]] = max(latest.get(match[1], 0), int(match[2]))
        for folder, number in self.checkpoints.items():
            run = folder.replace("/unfinished/", "/cells/").rpartition("-")[0]
            if latest.get(folder, 0) < number and f"{run}/" not in runs and self.hit.isdisjoint([folder, f"{run}/"]):
                self.violations.append(f"{folder} has lost checkpoint {number}")
        self.checkpoints |= latest


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("seed", range(int(os.environ.get("DDJAX_FAULT_SEEDS", 1))))
def test_random_faults_change_neither_the_tables_nor_the_selection(bucket, undisturbed, capsys, seed):
    chaos = Chaos(bucket, seed)
    flags = [*TUNED, f"--output_dir={URL}", "--checkpoint_minutes=1e-9"]
    for _ in range(8):
        chaos.begin_process()
        assert sweep(*flags, f"--shard={chaos.random.randrange(2)}/2") in (0, 2)
        assert not chaos.violations
        chaos.damage("/checkpoints/")
        chaos.damage(chaos.random.choice(["/cells/", r"/sweep\.json$"]))
    assert chaos.checkpoints
    bucket.give_up(False)
    bucket.watch(lambda kind, path: chaos.check())

    def submit_shards():
        for shard in (0, 1, 0):
            assert sweep(*flags, f"--shard={shard}/2") == 0, capsys.readouterr().err

    submit_shards()
    damaged = {chaos.damage(f"/{folder}/cells/") for folder in ("job", "job-trials")}
    submit_shards()
    assert damaged <= {*bucket.read("/damaged/").values()}
    assert not chaos.violations
    assert bucket.read("|".join(f"job{name}" for name in TABLES)) == undisturbed
    assert not bucket.read("/unfinished/|/failed/")


@pytest.mark.second_tier("integration")
@posix_only
def test_a_trial_whose_checkpoint_cannot_be_read_delays_the_selection(bucket, undisturbed, monkeypatch, capsys):
    flags = [*TUNED, f"--output_dir={URL}"]
    with monkeypatch.context() as patch:
        signal_at(patch, 3)
        assert sweep(*flags) == 143
    bucket.give_up()
    bucket.watch(lambda kind, path: "/unfinished/" in path and refuse(kind, path))
    assert sweep(*flags) == 2
    assert "503 Service Unavailable" in capsys.readouterr().err.splitlines()[-1]
    bucket.watch()
    assert not bucket.read("/failed/|/job/")
    assert sweep(*flags) == 0
    assert "resumed at round 3" in capsys.readouterr().err
    assert bucket.read("|".join(f"job{name}" for name in TABLES)) == undisturbed


@posix_only
@pytest.mark.parametrize(("command", "flag"), [(train, "output_dir"), (sweep, "output_dir")])
def test_a_signal_keeps_its_exit_code_while_the_bucket_hangs(bucket, monkeypatch, capsys, command, flag):
    released = threading.Event()

    def hang(kind, path):
        if "/checkpoints/" in path and not released.is_set():
            os.kill(os.getpid(), signal.SIGUSR2)
            released.wait(600)
            refuse(kind, path)

    monkeypatch.setattr(retries, "AFTER_SIGNAL", 0.1)
    monkeypatch.setattr(remote, "_SECONDS", 600)
    bucket.watch(hang)
    try:
        assert command(*RUN, f"--{flag}={URL}", "--checkpoint_minutes=1e-9") == 128 + signal.SIGUSR2
    finally:
        released.set()
    assert "cannot write to 'flaky://b/job" in capsys.readouterr().err


def test_a_folder_that_vanishes_while_it_is_made_counts_as_a_lost_copy(bucket, monkeypatch):
    fsspec.filesystem("flaky").pipe_file("/b/job/config.json", b"{}")
    with mirror.open_mirror(URL, print) as copy, monkeypatch.context() as patch:
        folder = Path(copy.local)
        copy.attach(folder, "config.json", "nothing")
        patch.setattr(Path, "mkdir", mock.Mock(side_effect=FileExistsError))
        copy.fetch(folder, ["config.json"])
        with pytest.raises(retries.TransientError, match="deleted from the local copy"):
            copy.require(folder, ["config.json"])


def test_a_failed_upload_is_repeated_without_a_further_checkpoint(bucket):
    failures = [ConnectionError("503")] * 3
    arrived = threading.Event()

    def intercept(kind, path, perform):
        if "/checkpoints/" in path and failures:
            raise failures.pop()
        answer = perform()
        if kind == "delete" and path.endswith("/checkpoints/2/.incomplete"):
            arrived.set()
        return answer

    bucket.intercept(intercept)
    waits = []
    callbacks = [lambda row: waits.append(row["round"] < 2 or arrived.wait(60))]
    ddjax.train(**SMALL, output_dir=URL, checkpoint_every=2, callbacks=callbacks)
    assert waits == [True] * 3


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(("command", "flag"), [(train, "output_dir"), (sweep, "output_dir")])
def test_training_ends_when_the_bucket_stays_away(bucket, capsys, command, flag):
    bucket.give_up()
    bucket.watch(lambda kind, path: "/checkpoints/" in path and refuse(kind, path))
    assert command(*RUN, "--rounds=100000000", f"--{flag}={URL}", "--checkpoint_minutes=1e-9") == 2
    assert "503 Service Unavailable" in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.second_tier("integration")
def test_a_run_that_loses_its_local_copy_continues_from_the_bucket(bucket, tmp_path):
    def clean(row):
        if row["round"] == 2:
            for path in bucket.list_local_files():
                path.unlink()

    settings = SMALL | {"checkpoint_every": 2}
    with pytest.raises(ddjax.InputError, match="deleted from the local copy"):
        ddjax.train(**settings, output_dir=URL, callbacks=[clean])
    ddjax.train(**settings, output_dir=URL, resume=True)
    ddjax.train(**settings, output_dir=tmp_path / "local")
    assert rows(ddjax.load_run(URL).path) == rows(tmp_path / "local")
    # A requeued job repeats the end of the finished run, which must stay finished meanwhile.
    deleted = []
    bucket.watch(lambda kind, path: kind == "delete" and "/." not in path and deleted.append(path))
    ddjax.train(**settings, output_dir=URL, resume=True)
    assert not deleted
    ddjax.train(**settings | {"rounds": 6}, output_dir=URL, resume=True)
    assert deleted[0] == "/b/job/summary.json"
    assert {path.split("/")[4] for path in bucket.read("/checkpoints/")} == {"4", "6"}


def test_a_sweep_outlasts_a_cleaner_of_old_files(bucket):
    def clean(row):
        for path in bucket.list_local_files():
            if path.name == "sweep.json" or path.parent.name in old:
                path.unlink()

    old = {*ddjax.sweep(**SMALL, output_dir=URL)["cell"]}
    finished = bucket.read("/cells/")
    assert ddjax.sweep(**SMALL, seeds=2, output_dir=URL, callbacks=[clean])["cell"].nunique() == 2
    assert finished.items() < bucket.read("/cells/").items()


@pytest.mark.second_tier("integration")
def test_every_state_of_a_bucket_can_be_reported_and_no_shard_needs_the_runs_of_others(bucket, capsys):
    flags = [*RUN, "--seeds=4", "--runs_at_once=1", f"--output_dir={URL}"]
    assert sweep(*flags, "--shard=0/2") == 0
    requests, states = [], []

    def record(kind, path):
        requests.append((kind, path))
        states.append(bucket.read())

    bucket.watch(record)
    assert sweep(*flags, "--shard=1/2") == 0
    first_upload = next(n for n, (kind, path) in enumerate(requests) if kind == "stage" and "/cells/" in path)
    downloads = [path for kind, path in requests[:first_upload] if kind == "read" and "/cells/" in path]
    assert sorted(path.rpartition("/")[2] for path in downloads) == ["checksums.json", "config.json"]
    counts = set()
    for state in [states[n] for n, (kind, _) in enumerate(requests) if kind == "write"]:
        bucket.restore(state)
        count = sum(path.endswith("/summary.json") for path in state)
        assert len(read_results([URL]).cells) == count
        assert status.main(["status", URL]) == 0
        assert f"{count} finished, 0 failed, {4 - count} unfinished" in capsys.readouterr().out
        counts.add(count)
    assert counts == {2, 3, 4}


@pytest.mark.second_tier("integration")
def test_a_shard_neither_replaces_nor_overlooks_what_another_has_stored_meanwhile(bucket):
    flags = [*RUN, "--seeds=2", "--runs_at_once=1", f"--output_dir={URL}"]
    assert sweep(*flags) == 0
    finished = bucket.read("/cells/")
    for moment in ("/cells/", "/results.csv"):

        def let_the_other_end(kind, path, moment=moment):
            if moment in path and not finished.keys() <= bucket.read().keys():
                bucket.write({path: finished[path] for path in finished.keys() - bucket.read().keys()})
                refuse(kind, path)

        bucket.restore({})
        bucket.watch(let_the_other_end)
        assert sweep(*flags, "--shard=0/2") == 0
        (table,) = bucket.read("results.csv").values()
        assert pd.read_csv(io.BytesIO(table))["cell"].nunique() == 2
        assert moment != "/cells/" or bucket.read("/cells/") == finished


def test_a_run_that_an_earlier_release_left_half_uploaded_is_repeated(bucket):
    expected = ddjax.sweep(**SMALL, output_dir=URL)
    cell = f"/b/job/cells/{expected['cell'][0]}"
    files = bucket.read()
    del files[f"{cell}/metrics.csv"]
    bucket.restore(files | {f"{cell}/.incomplete": b""})
    pd.testing.assert_frame_equal(ddjax.sweep(**SMALL, output_dir=URL), expected)
    assert not bucket.read("incomplete")


def test_a_listing_that_fails_in_a_subfolder_hides_no_file(bucket, monkeypatch):
    """Like sftp and smb, the file system has fsspec's generic `find`, which omits what it cannot list."""
    monkeypatch.setattr(FlakyFileSystem, "find", fsspec.AbstractFileSystem.find)
    bucket.write({"/b/job/config.json": b"{}", "/b/job/checkpoints/3/state": b"3"})
    failures = [ConnectionResetError("reset by peer")]

    def fail_once(kind, path):
        if path.endswith("/checkpoints") and failures:
            raise failures.pop()

    bucket.watch(fail_once)
    assert (mirror.download_folder(URL, ".*") / "checkpoints/3/state").exists()
    assert not failures


def test_unsuitable_file_systems_are_refused_before_training(bucket):
    def refuse_to_replace(kind, path):
        if kind == "write" and path in bucket.read():
            raise FileExistsError("STATUS_OBJECT_NAME_COLLISION")

    with pytest.raises(ddjax.InputError, match="cannot be a chained URL"):
        ddjax.train(**SMALL, output_dir=f"simplecache::{URL}")
    bucket.watch(refuse_to_replace)
    with pytest.raises(ddjax.InputError, match="cannot replace a file"):
        ddjax.train(**SMALL, output_dir=URL)
    assert not bucket.read()


def test_the_cached_copy_of_a_dataset_serves_during_an_outage(bucket):
    bucket.write({"/b/table.csv": b"a,b\n1,x\n"})
    copy = remote.find_local_copy("flaky://b/table.csv")
    bucket.watch(refuse)
    with pytest.warns(UserWarning, match="its cached copy is used"):
        assert remote.find_local_copy("flaky://b/table.csv") == copy
    bucket.give_up()
    with pytest.raises(retries.TransientError, match="503"):
        remote.find_local_copy("flaky://b/other.csv")


@pytest.mark.second_tier("integration")
def test_an_http_server_that_is_busy_or_signs_its_links_leaves_the_cached_copy_in_use(bucket):
    pytest.importorskip("aiohttp")
    content = b"a,b\n1,x\n"
    bodies = [content, b"a,b\n3,x\n"]  # the first download has a changed bit, and there is no third
    answer = 200

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_HEAD(self):
            code = answer if "?" in self.path else 302
            self.send_response_only(code)
            self.send_header("Location", f"/table.csv?signature={uuid.uuid4()}")
            self.send_header("Content-Length", str(len(content) if code == 200 else 0))
            self.send_header("Content-MD5", base64.b64encode(hashlib.md5(content).digest()).decode())
            self.end_headers()
            if code == 200 and self.command == "GET":
                self.wfile.write(bodies.pop())

        do_GET = do_HEAD

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server, contextlib.ExitStack() as stack:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        url = f"http://127.0.0.1:{server.server_port}/table.csv"
        copy = remote.find_local_copy(url)
        assert Path(copy).read_bytes() == content
        with warnings.catch_warnings(action="error", category=UserWarning):
            assert remote.find_local_copy(url) == copy
        for answer in (429, 503):
            with pytest.warns(UserWarning, match=f"{answer}.*cached copy"):
                assert remote.find_local_copy(url) == copy
        bucket.give_up()
        for answer in (503, 404):
            with pytest.raises(ddjax.InputError) as failure:
                remote.find_local_copy(f"{url}.new")
            assert retries.is_transient(failure.value) == (answer == 503)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("code", [401, 403])
def test_a_refusal_of_gcs_is_not_awaited(bucket, code):
    validate = pytest.importorskip("gcsfs.retry").validate_response
    bucket.give_up(False)
    bucket.watch(lambda kind, path: validate(code, b"no permission", path))
    with pytest.raises(ddjax.InputError, match="access is refused"):
        ddjax.train(**SMALL, output_dir=URL)


def test_a_full_local_disk_is_named_and_keeps_no_partial_checkpoint(bucket, tmp_path, monkeypatch):
    def fail(*arguments, **options):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    bucket.write({"/b/job/config.json": b"{}"})
    bucket.watch(lambda kind, path: kind == "read" and fail())
    with pytest.raises(ddjax.InputError, match=r"local disk .* is full"):
        ddjax.load_run(URL)
    monkeypatch.setattr("orbax.checkpoint.JsonCheckpointHandler.finalize", fail)
    with pytest.raises(ddjax.InputError, match="local disk is full"):
        ddjax.train(**SMALL, output_dir=tmp_path / "run", checkpoint_every=2)
    assert not [*tmp_path.glob("run/checkpoints/*")]
