"""Processes that divide a sweep or a study; test_cluster.py runs them as jobs of a real Slurm."""

import functools
import itertools
import re
import shutil
import sys
from types import SimpleNamespace
from unittest import mock

import jax
import pandas as pd
import pytest
from jax.experimental import multihost_utils
from testlib.commands import cells, one_line
from testlib.commands import sweep as call

import ddjax
from ddjax.backend.sharding import make_device_mesh
from ddjax.cli import status
from ddjax.errors import InputError
from ddjax.sweeps import estimates, shards
from ddjax.sweeps.batches import RunBatch
from ddjax.sweeps.inventory import Division
from ddjax.sweeps.pool import BatchQueue

pytestmark = pytest.mark.usefixtures("sketched", "reused_programs")

TINY = ["--algorithm=dsgd", "--devices=4", "--models=linear", "--rounds=4", "--eval_every=2"]
TUNED = [*TINY, "--learning_rate=0.01,0.1,0.5", "--seeds=2", "--trial_seeds=1", "--validation_examples=100"]
TUNED += ["--select=accuracy_mean@validation", "--select_megabytes=inf"]


def make_program(work, seeds):
    return BatchQueue(RunBatch([SimpleNamespace(name=(work, seed))], work=work) for seed in seeds)


def enter_array(patch, task, tasks):
    """Set the variables that Slurm gives to one of these tasks."""
    steps = {after - before for before, after in itertools.pairwise(tasks)}
    step = steps.pop() if len(steps) == 1 else 1
    for name, value in {"ID": task, "MIN": tasks[0], "MAX": tasks[-1], "STEP": step, "COUNT": len(tasks)}.items():
        patch.setenv(f"SLURM_ARRAY_TASK_{name}", str(value))


def test_shards_get_equal_work_although_the_largest_runs_dominate():
    """Taking every fourth run would give one shard all the largest runs, and three quarters of the work."""
    works = [100.0, 400.0, 1600.0, 6400.0]
    programs = [make_program(work, range(4)) for work in works]
    division = shards.Shard(0, 4).divide(programs, (), None)
    assert len(division.runs) == 16
    for number in range(4):
        assert sum(work for (work, _), shard in division.runs.items() if shard == number) == sum(works)


def test_a_division_stays_when_the_sweep_grows_and_another_size_divides_the_remaining_runs():
    first = shards.Shard(0, 4).divide([make_program(100.0, range(16))], (), None)
    finished = {name for name, shard in first.runs.items() if shard != 3}
    grown = shards.Shard(0, 4).divide([make_program(500.0, range(4)), make_program(100.0, range(16))], finished, first)
    assert first.runs.items() < grown.runs.items()
    assert sorted(grown.runs[500.0, seed] for seed in range(4)) == [0, 1, 2, 3]
    halves = shards.Shard(0, 2).divide([make_program(100.0, range(16))], finished, first)
    assert sorted(halves.runs[name] for name in halves.runs.keys() - finished) == [0, 0, 1, 1]


@pytest.mark.parametrize(("total", "finished", "sizes"), [(2, 0, {8}), (8, 0, {2}), (16, 0, {1}), (4, 12, {1})])
def test_batches_are_split_only_if_a_shard_would_have_no_work(total, finished, sizes):
    runs = [SimpleNamespace(name=seed) for seed in range(16)]
    program = BatchQueue(RunBatch(half, 8, work=8.0) for half in (runs[:8], runs[8:]))
    owners = shards.Shard(0, total).divide([program], range(finished), None).runs
    waiting = [owners[seed] for seed in range(finished, 16)]
    assert {waiting.count(number) for number in range(total)} == sizes


def test_new_runs_of_a_batch_go_to_all_shards():
    runs = [SimpleNamespace(name=seed) for seed in range(5)]
    earlier = Division(4, (), {0: 2})
    owners = shards.Shard(0, 4).divide([BatchQueue([RunBatch(runs, 5, work=5.0)])], {0}, earlier).runs
    assert owners == {0: 2, 1: 0, 2: 1, 3: 2, 4: 3}


def test_an_array_with_too_many_tasks_is_refused():
    task = shards.ArrayTask(0, 0, 10**9 - 1, 1, 10**9)
    with pytest.raises(InputError, match="1,000,000,000 shards exceed"):
        shards.Shard(array=task).place(None, False, print)


@pytest.mark.second_tier("integration")
def test_the_work_follows_the_devices_and_no_execution_strategy():
    def work(*flags):
        (run,) = cells(*TINY, "--models=cnn", "--rounds=1000", "--eval_every=1000", "--eval_examples=10", *flags)
        return estimates.estimate_experiment(
            estimates.build_first_run(run, make_device_mesh(jax.devices()[:1]), print)
        ).work

    assert work("--devices=64") == pytest.approx(4 * work("--devices=16"), rel=0.1)
    assert work("--convolution=native", "--mixing_product=dense") == work("--convolution=products", "--device_chunk=1")


@pytest.mark.parametrize(
    ("recorded", "task", "tasks", "shard", "warning"),
    [
        ((), 0, range(4), "0/4", ""),
        ((), 5, range(1, 8, 2), "2/4", ""),
        ((), 1, [1, 2, 7], None, ""),
        ((), 3, [3], "0/1", "records no shards"),
        (range(8), 3, [3], "3/8", ""),
        (range(8), 0, [0], "0/8", ""),
        (range(8), 7, [3, 7], "7/8", ""),
        (range(8), 2, [0, 2], "2/8", ""),
        (range(1, 9), 4, [1, 4, 5], "3/8", ""),
        (range(8), 9, [1, 2, 9], None, ""),
        (range(8), 1, range(2), "1/2", "divided anew"),
        (range(4), 3, range(6), "3/6", "divided anew"),
        (range(4), 4, range(1, 5), "3/4", ""),
    ],
)
def test_an_array_job_gives_the_numbers_of_the_shard(monkeypatch, recorded, task, tasks, shard, warning):
    enter_array(monkeypatch, task, tasks)
    division = Division(len(recorded), tuple(recorded), {}) if recorded else None
    warnings = []
    place = functools.partial(shards.find_shard("auto", 1, print).place, division, True, warnings.append)
    if shard:
        assert str(place()) == shard
    else:
        with pytest.raises(InputError, match="without gaps"):
            place()
    assert [warning in text for text in warnings] == ([True] if warning else [])


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_status_names_the_tasks_to_resubmit_and_they_run_only_their_shards(tmp_path, monkeypatch, capsys):
    def submit(task, tasks, callbacks=()):
        enter_array(monkeypatch, task, tasks)
        seeds = set()
        ddjax.sweep(**settings, callbacks=[lambda row: seeds.add(row["seed"]), *callbacks])
        return seeds

    def read_status():
        assert status.main(["status", str(tmp_path)]) == 0
        return capsys.readouterr().out

    settings = {"algorithm": "local", "devices": 2, "models": "linear", "rounds": 2, "seeds": 4, "runs_at_once": 1}
    settings |= {"shard": "auto", "output_dir": tmp_path, "verbose": False}
    assert status.main(["status", str(tmp_path)]) == 2
    assert "holds no sweep" in one_line(capsys)
    assert len(submit(1, range(1, 5))) == 1
    with pytest.warns(UserWarning, match="1 of 4 runs failed"):
        submit(3, range(1, 5), [lambda row: 1 / 0])
    text = read_status()
    assert re.search(r"^failed +3 +2/4 .*seed=\d +a callback raised ZeroDivisionError", text, re.MULTILINE)
    assert "1 finished, 1 failed, 2 unfinished" in text
    assert "the unfinished runs belong to --array=2,4" in text
    left = {int(task): int(seed) for task, seed in re.findall(r"^\w+ +(\d) .*seed=(\d)", text, re.MULTILINE)}
    for task, tasks in ((4, [2, 4]), (2, [2, 4]), (3, [3])):
        assert submit(task, tasks) == {left[task]}
    assert "4 finished, 0 failed, 0 unfinished" in read_status()


def test_a_process_without_a_job_has_no_automatic_shard(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(jax.distributed, "initialize", mock.Mock(side_effect=ValueError("no coordinator")))
    assert call(*TINY, "--shard=auto", f"--output_dir={tmp_path}") == 2
    assert "needs an array job of Slurm" in one_line(capsys)


@pytest.mark.second_tier("integration")
def test_tuning_needs_a_second_submission_and_then_gives_the_tables_of_one_process(tmp_path, capsys):
    whole, divided = tmp_path / "whole", tmp_path / "divided"
    flags = [*TUNED, "--runs_at_once=1"]
    assert call(*flags, f"--output_dir={whole}") == 0
    for shard, message in (("0/2", "submit them again"), ("1/2", "have 1 test run left"), ("0/2", "")):
        assert not (divided / "tested.csv").exists()
        assert call(*flags, f"--output_dir={divided}", f"--shard={shard}") == 0
        assert message in capsys.readouterr().err
    for name in ("selection.csv", "tested.csv", "results.csv"):
        assert (divided / name).read_bytes() == (whole / name).read_bytes()


@pytest.mark.second_tier("integration")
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


@pytest.mark.second_tier("integration")
def test_the_last_shard_of_a_study_returns_it(tmp_path):
    settings = {"algorithm": "dsgd", "dataset": "quadratic", "devices": 4, "rounds": 20, "learning_rate": 0.1}
    settings |= {"seeds": 2, "points": 4, "verbose": False}
    assert ddjax.convergence(**settings, shard="1/2", output_dir=tmp_path) is None
    divided = ddjax.convergence(**settings, shard="0/2", output_dir=tmp_path)
    pd.testing.assert_frame_equal(divided.curves, ddjax.convergence(**settings).curves)
    with pytest.raises(InputError, match="shard needs a folder"):
        ddjax.convergence(**settings, shard="0/2")


@pytest.mark.second_tier("integration")
def test_independent_runs_call_no_collective(tmp_path, monkeypatch):
    monkeypatch.setattr(jax, "process_count", lambda *backend: 2)
    for name in ("process_allgather", "broadcast_one_to_all", "sync_global_devices"):
        monkeypatch.setattr(multihost_utils, name, mock.Mock(side_effect=AssertionError(name)))
    flags = ["--autotune", "--device_chunk=2", "--checkpoint_minutes=1e-9", "--shard=0/2"]
    assert call(*TINY, *flags, f"--output_dir={tmp_path}") == 0
    assert len(pd.read_csv(tmp_path / "results.csv")) == 3


STUDY = """
import ddjax
from jax._src import xla_bridge
from ddjax.studies import running

if __name__ == "__main__":
    running._summarize_study = lambda *arguments: exit(f"started: {xla_bridge.backends_are_initialized()}")
    ddjax.convergence(devices=4, rounds=20, points=4, scheduler="local", host_devices=1, verbose=False)
"""


@pytest.mark.second_tier("integration")
def test_the_client_of_a_study_leaves_the_accelerators_to_its_worker(launch):
    """The worker also chooses the precision, and derives the step size."""
    pytest.importorskip("distributed")
    errors = launch([sys.executable, "-c", STUDY]).communicate()[1]
    assert "started: False" in errors
