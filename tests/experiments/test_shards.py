"""Processes that divide a sweep or a study; test_cluster.py runs them as jobs of a real Slurm."""

import shutil
import sys
from unittest import mock

import jax
import pandas as pd
import pytest
from commands import cells, one_line
from commands import sweep as call
from jax.experimental import multihost_utils

import ddjax
from ddjax.errors import InputError
from ddjax.experiments.sweeps import estimates, shards
from ddjax.experiments.sweeps.batches import RunBatch
from ddjax.experiments.sweeps.pool import Program

TINY = ["--algorithm=dsgd", "--devices=4", "--models=linear", "--rounds=4", "--eval_every=2"]
TUNED = [*TINY, "--learning_rate=0.01,0.1,0.5", "--seeds=2", "--trial_seeds=1", "--validation_examples=100"]
TUNED += ["--select=accuracy_mean@validation", "--select_megabytes=inf"]


def test_shards_get_equal_work_although_the_largest_runs_dominate():
    """Taking every fourth run would give one shard all the largest runs, and three quarters of the work."""
    works = [100.0, 400.0, 1600.0, 6400.0]
    programs = [Program(RunBatch([(work, seed)], work=work) for seed in range(4)) for work in works]
    parts = [shards.Shard(number, 4).select_batches(programs) for number in range(4)]
    assert sorted(batch.runs for part in parts for batch in part) == [b.runs for p in programs for b in p.cells]
    assert [sum(batch.work for batch in part) for part in parts] == [sum(works)] * 4


@pytest.mark.slow
def test_the_work_follows_the_devices_and_no_execution_strategy():
    def work(*flags):
        (run,) = cells(*TINY, "--models=cnn", "--rounds=1000", "--eval_every=1000", "--eval_examples=10", *flags)
        return estimates.estimate_run(run, jax.devices()[0]).work

    assert work("--devices=64") == pytest.approx(4 * work("--devices=16"), rel=0.1)
    assert work("--convolution=native", "--mixing_product=dense") == work("--convolution=products", "--device_chunk=1")


@pytest.mark.parametrize(("index", "last", "step", "shard"), [(0, 3, 1, "0/4"), (5, 7, 2, "2/4"), (1, 7, 1, None)])
def test_an_array_job_gives_the_numbers_of_the_shard(monkeypatch, index, last, step, shard):
    first = last % step
    for name, value in {"ID": index, "MIN": first, "MAX": last, "STEP": step, "COUNT": 4}.items():
        monkeypatch.setenv(f"SLURM_ARRAY_TASK_{name}", str(value))
    if shard:
        assert str(shards.find_shard("auto", 1, print)) == shard
    else:
        with pytest.raises(InputError, match="without gaps"):
            shards.find_shard("auto", 1, print)


def test_a_process_without_a_job_has_no_automatic_shard(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(jax.distributed, "initialize", mock.Mock(side_effect=ValueError("no coordinator")))
    assert call(*TINY, "--shard=auto", f"--sweep_dir={tmp_path}") == 2
    assert "needs an array job of Slurm" in one_line(capsys)


@pytest.mark.slow
def test_tuning_needs_a_second_submission_and_then_gives_the_tables_of_one_process(tmp_path, capsys):
    whole, divided = tmp_path / "whole", tmp_path / "divided"
    flags = [*TUNED, "--runs_at_once=1"]
    assert call(*flags, f"--sweep_dir={whole}") == 0
    for shard, message in (("0/2", "submit them again"), ("1/2", "have 1 test run left"), ("0/2", "")):
        assert not (divided / "tested.csv").exists()
        assert call(*flags, f"--sweep_dir={divided}", f"--shard={shard}") == 0
        assert message in capsys.readouterr().err
    for name in ("selection.csv", "tested.csv", "results.csv"):
        assert (divided / name).read_bytes() == (whole / name).read_bytes()


@pytest.mark.slow
def test_a_failed_trial_does_not_block_the_test_runs(tmp_path, monkeypatch):
    class Failing(ddjax.Callback):
        def on_start(self, run):
            assert run.experiment.settings.learning_rate != 0.5

    settings = {"algorithm": "dsgd", "devices": 4, "models": "linear", "rounds": 4, "learning_rate": [0.1, 0.5]}
    settings |= {"select": "accuracy_mean@validation", "validation_examples": 100, "output_dir": tmp_path / "sweep"}
    with pytest.warns(UserWarning, match="1 of 2 runs failed"):
        first = ddjax.sweep(**settings, callbacks=[Failing])
    shutil.rmtree(tmp_path / "sweep/cells")  # as after a preemption
    with pytest.warns(UserWarning, match="1 of 2 runs failed"):
        pd.testing.assert_frame_equal(ddjax.sweep(**settings), first)


@pytest.mark.slow
def test_the_last_shard_of_a_study_returns_it(tmp_path):
    settings = {"algorithm": "dsgd", "dataset": "quadratic", "devices": 4, "rounds": 20, "learning_rate": 0.1}
    settings |= {"seeds": 2, "points": 4, "verbose": False}
    assert ddjax.convergence(**settings, shard="1/2", output_dir=tmp_path) is None
    divided = ddjax.convergence(**settings, shard="0/2", output_dir=tmp_path)
    pd.testing.assert_frame_equal(divided.curves, ddjax.convergence(**settings).curves)
    with pytest.raises(InputError, match="shard needs a folder"):
        ddjax.convergence(**settings, shard="0/2")


@pytest.mark.slow
def test_independent_runs_call_no_collective(tmp_path, monkeypatch):
    monkeypatch.setattr(jax, "process_count", lambda *backend: 2)
    for name in ("process_allgather", "broadcast_one_to_all", "sync_global_devices"):
        monkeypatch.setattr(multihost_utils, name, mock.Mock(side_effect=AssertionError(name)))
    flags = ["--autotune", "--device_chunk=2", "--checkpoint_minutes=1e-9", "--shard=0/2"]
    assert call(*TINY, *flags, f"--sweep_dir={tmp_path}") == 0
    assert len(pd.read_csv(tmp_path / "results.csv")) == 3


STUDY = """
import ddjax
from jax._src import xla_bridge
from ddjax.experiments.studies import running

if __name__ == "__main__":
    running._summarize_study = lambda *arguments: exit(f"started: {xla_bridge.backends_are_initialized()}")
    ddjax.convergence(devices=4, rounds=20, points=4, scheduler="local", host_devices=1, verbose=False)
"""


@pytest.mark.release
@pytest.mark.slow
def test_the_client_of_a_study_leaves_the_accelerators_to_its_worker(launch):
    """The worker also chooses the precision, and derives the step size."""
    pytest.importorskip("distributed")
    errors = launch([sys.executable, "-c", STUDY]).communicate()[1]
    assert "started: False" in errors
