"""Folders and datasets at URLs, on fsspec's file system in memory; test_cluster.py uses an emulated bucket."""

import re
import tempfile
import threading
from pathlib import Path

import fsspec
import numpy as np
import pandas as pd
import pytest
from testlib.commands import FAST, call, one_line, posix_only, rows, sweep
from testlib.interruptions import signal_at

import ddjax
from ddjax.backend import remote, retries
from ddjax.simulation import runner
from ddjax.storage import mirror

pytestmark = pytest.mark.usefixtures("sketched", "reused_programs")

SMALL = {"algorithm": "dsgd", "devices": 4, "models": "linear", "rounds": 6, "eval_every": 3, "verbose": False}


@pytest.fixture(autouse=True)
def bucket(tmp_path, monkeypatch):
    """An empty file system; no run may leave a local file."""
    files = fsspec.filesystem("memory")
    monkeypatch.setattr(type(files), "store", {})
    monkeypatch.setattr(type(files), "pseudo_dirs", [""])
    monkeypatch.setattr(retries, "_PAUSES", (0.01,))
    monkeypatch.setattr(remote, "cache_folder", lambda: tmp_path / "cache")
    for name in ("here", "temporary"):
        (tmp_path / name).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temporary"))
    monkeypatch.chdir(tmp_path / "here")
    yield files
    assert not [*Path(tmp_path / "here").iterdir()]


def intercept(monkeypatch, before):
    """Call `before` with the name of each file that is about to be uploaded or deleted, one at a time."""
    lock = threading.Lock()
    for name in ("upload", "delete"):

        def request(self, name, *arguments, original=getattr(remote.Remote, name)):  # noqa: B008
            with lock:
                before(name)
                original(self, name, *arguments)

        monkeypatch.setattr(remote.Remote, name, request)


@pytest.mark.second_tier("integration")
def test_wherever_an_upload_is_cut_off_the_last_good_state_remains(bucket, monkeypatch, tmp_path):
    states = []
    with monkeypatch.context() as patch:
        intercept(patch, lambda name: states.append({path: file.getvalue() for path, file in bucket.store.items()}))
        assert call(*FAST, "--rounds=9", "--checkpoint_every=3", "--output_dir=memory://b/run") == 0
    expected, latest, cut = rows(ddjax.load_run("memory://b/run").path), 0, None
    for state in states:
        bucket.store.clear()
        bucket.pipe(state)
        copy = mirror.Mirror("memory://b/run")
        copy.attach(folder := Path(copy.local), "config.json")
        rounds = [int(path.name) for path in folder.glob("checkpoints/*")]
        for round in rounds:  # each has all the files that it ever had
            stored = {name for other in states for name in other if re.search(f"/checkpoints/{round}/[^.]", name)}
            assert len(stored) == sum(path.is_file() for path in (folder / f"checkpoints/{round}").rglob("*"))
            assert rows(folder)[: round // 3 + 1] == expected[: round // 3 + 1]
        assert max(rounds, default=0) >= latest
        assert not (folder / "summary.json").exists() or (folder / "models/linear.safetensors").exists()
        latest = max(rounds, default=0)
        cut = state if latest == 3 else cut
    assert latest == 9
    bucket.store.clear()
    bucket.pipe(cut)
    assert any("/6/.incomplete" in name for name in cut)
    assert call("--resume", "--output_dir=memory://b/run") == 0
    assert rows(ddjax.load_run("memory://b/run").path) == expected
    assert not bucket.glob("**/.incomplete")


@pytest.mark.parametrize(("command", "flag"), [(call, "output_dir"), (sweep, "output_dir")])
def test_an_unsuitable_url_is_refused_before_training(bucket, monkeypatch, capsys, command, flag):
    def refuse(name):
        raise retries.RemoteError("permission denied") from PermissionError()

    bucket.pipe("b/mine/photo.jpg", b"precious")
    for url, message in (
        ("memory://b/mine", "holds other files"),
        ("memory://b", "not a folder within a bucket"),
        ("nosuch://b/run", "Protocol not known"),
    ):
        assert command(*FAST, f"--{flag}={url}") == 2
        assert message in one_line(capsys)
    intercept(monkeypatch, refuse)
    assert command(*FAST, f"--{flag}=memory://b/new") == 2
    assert "cannot write to 'memory://b/new': permission denied" in one_line(capsys)
    assert bucket.cat(bucket.find("")) == {"/b/mine/photo.jpg": b"precious"}


@pytest.mark.second_tier("integration")
def test_training_outlasts_an_outage_and_keeps_the_local_copy(monkeypatch):
    outage = []

    def fail(name):
        if outage[-1:] == [True]:
            raise retries.RemoteError("service unavailable")

    intercept(monkeypatch, fail)
    settings = SMALL | {"rounds": 9, "checkpoint_every": 3}
    with pytest.warns(UserWarning, match=r"not up to date \(service unavailable\); ddjax continues, and retries"):
        run = ddjax.train(
            **settings, output_dir="memory://b/short", callbacks=[lambda row: outage.append(row["round"] < 6)]
        )
    pd.testing.assert_frame_equal(ddjax.load_run("memory://b/short").metrics, run.metrics)

    def fail_for_good(row):
        outage.append(True)
        if row["round"] == 9:
            monkeypatch.setattr(retries, "OUTAGE", 0)

    with pytest.warns(UserWarning, match="not up to date"), pytest.raises(ddjax.InputError) as raised:
        ddjax.train(**settings, output_dir="memory://b/long", callbacks=[fail_for_good])
    local = re.search("everything is kept in '(.*)'", str(raised.value))[1]
    assert ddjax.load_run(local).summary["loss"] == run.summary["loss"]


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@posix_only
def test_a_sweep_continues_from_the_bucket_alone(bucket, monkeypatch, capsys, tmp_path):
    monkeypatch.setattr(runner, "adapt_pace", lambda rounds, seconds, block: 1)
    flags = [*FAST, "--seeds=2", "--model_megabytes=1"]
    with monkeypatch.context() as patch:
        signal_at(patch, 4)
        assert sweep(*flags, "--output_dir=memory://b/sweep") == 143
    assert not [*Path(tempfile.tempdir).glob("ddjax-*")]
    assert sweep(*flags, "--output_dir=memory://b/sweep") == sweep(*flags, f"--output_dir={tmp_path / 'local'}") == 0
    assert "resumed at round 4" in capsys.readouterr().err
    assert bucket.cat("b/sweep/results.csv") == (tmp_path / "local/results.csv").read_bytes()
    assert not bucket.find("b/sweep/unfinished")
    cell, x = next((tmp_path / "local/cells").iterdir()), np.ones((1, 8, 8))
    there = ddjax.load_run(Path(f"memory://b/sweep/cells/{cell.name}"))  # which has only one slash
    pd.testing.assert_frame_equal(there.predict(x), ddjax.load_run(cell).predict(x))


@pytest.mark.second_tier("integration")
def test_a_study_continues_from_the_bucket(bucket, capsys):
    settings = {"algorithm": "dsgd", "dataset": "quadratic", "devices": 4, "rounds": 20, "learning_rate": 0.1}
    for seeds in (1, 2):
        study = ddjax.convergence(**settings, points=4, seeds=seeds, output_dir="memory://b/study")
    assert "2 runs; 1 done already" in capsys.readouterr().out
    assert len(study.runs) == len(bucket.cat("b/study/runs.csv").splitlines()) - 1 == 2


@pytest.mark.second_tier("integration")
def test_a_dataset_at_a_url_is_the_local_file_and_may_not_change(bucket, tmp_path):
    text = "a,b\n" + "".join(f"{i % 7},{'xy'[i % 2]}\n" for i in range(100))
    (tmp_path / "table.csv").write_text(text, "utf-8")
    bucket.pipe("b/table.csv", text.encode())
    settings = SMALL | {"target_column": "b", "dataset": "memory://b/table.csv"}
    results = ddjax.sweep(**settings, output_dir=tmp_path / "sweep")
    run = ddjax.train(**settings | {"dataset": tmp_path / "table.csv"}, extra_test="memory://b/table.csv")
    assert results["loss"].iloc[-1] == run.summary["loss"]
    assert len(run.predict("memory://b/table.csv")) == 100
    bucket.pipe("b/table.csv", (text + "3,x\n").encode())
    with pytest.raises(ddjax.InputError, match=r"'memory://b/table\.csv' has changed"):
        ddjax.sweep(**settings, output_dir=tmp_path / "sweep")
    for url, message in (("memory://b", "is a folder"), ("memory://b/no.csv", "there is no file 'memory:")):
        with pytest.raises(ddjax.InputError, match=message):
            ddjax.load_dataset(url)


def test_a_name_in_a_bucket_cannot_leave_the_local_copy(bucket):
    bucket.pipe({"b/run/config.json": b"{}", "b/run/models/../../outside.json": b"{}"})
    mirror.download_folder("memory://b/run", ".*")
    assert [path.name for path in Path(tempfile.tempdir).rglob("*.json")] == ["config.json"]
