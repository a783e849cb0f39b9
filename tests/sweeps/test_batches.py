"""Runs of a sweep that are trained together, and what they share; `consistency/` batches every algorithm."""

import json
import shutil
from unittest import mock

import jax
import numpy as np
import pandas as pd
import pytest
from testlib.commands import cells, one_line
from testlib.commands import sweep as call
from testlib.hardware import ROWS
from testlib.tiny_runs import base_settings
from testlib.variations import find_difference

import ddjax
from ddjax.api.terminal.sweep_progress import Pace
from ddjax.backend.memo import Memo, ObjectKey, share_results
from ddjax.backend.plan import make_plan
from ddjax.data import sharing
from ddjax.experiments import build
from ddjax.simulation.batch import Batch
from ddjax.sweeps.batches import divide_into_batches
from ddjax.sweeps.estimates import Estimate

TINY = ["--algorithm=dsgd", "--devices=4", "--models=linear", "--rounds=7", "--eval_every=3", "--clock=phones:1"]
GRID = [*TINY, "--learning_rate=0.1,1e9,0.3,0.02", "--seeds=2", "--message_loss=0.3"]


def read(folder, name="results"):
    return pd.read_csv(folder / f"{name}.csv")


@pytest.fixture(scope="module")
def batched(tmp_path_factory):
    """Three batches, of which the second has two seeds and the third is not full."""
    folder = tmp_path_factory.mktemp("batched")
    assert call(*GRID, "--runs_at_once=3", f"--output_dir={folder}") == 3
    return folder


@pytest.mark.second_tier("integration")
@pytest.mark.accelerator
def test_each_run_of_a_batch_has_its_own_results_bytes_and_divergence(batched, tmp_path):
    assert call(*GRID, "--runs_at_once=1", f"--output_dir={tmp_path}") == 3
    together, alone = read(batched), read(tmp_path)
    pd.testing.assert_frame_equal(together, alone, rtol=1e-4)
    assert together.filter(like="bytes").equals(alone.filter(like="bytes"))
    assert together.query("round == 7")["bytes_received_per_device"].nunique() == 2
    assert read(batched, "failures").equals(read(tmp_path, "failures"))
    assert list(read(batched, "failures")["learning_rate"]) == [1e9, 1e9]


def test_timings_name_the_varied_settings_and_the_size_of_the_batch(batched):
    timings = read(batched, "timings").sort_values(["seed", "runs_at_once"])
    assert list(timings["runs_at_once"]) == [3, 3, 3, 3, 2, 2, 3, 3]
    assert set(timings) & set(read(batched)) == {"cell", "seed", "learning_rate"}
    assert timings.filter(like="seconds_").notna().all(axis=None)


@pytest.mark.second_tier("integration")
def test_results_do_not_depend_on_shards(batched, tmp_path):
    for shard in ("1/3", "2/3", "0/3"):
        call(*GRID, "--runs_at_once=3", f"--shard={shard}", f"--output_dir={tmp_path}")
    assert (tmp_path / "results.csv").read_bytes() == (batched / "results.csv").read_bytes()
    assert read(tmp_path, "timings")["runs_at_once"].equals(read(batched, "timings")["runs_at_once"])


@pytest.mark.second_tier("integration")
def test_runs_that_are_missing_from_several_batches_are_joined(batched, tmp_path):
    shutil.copytree(batched, tmp_path, dirs_exist_ok=True)
    missing = read(batched).query("learning_rate == 0.3")["cell"].unique()
    for name in missing:
        shutil.rmtree(tmp_path / "cells" / name)
    call(*GRID, "--runs_at_once=3", f"--output_dir={tmp_path}")
    pd.testing.assert_frame_equal(read(tmp_path), read(batched), rtol=1e-4)
    assert read(tmp_path, "timings").set_index("cell")["runs_at_once"][missing].tolist() == [2, 2]


@pytest.mark.second_tier("integration")
def test_runs_of_a_batch_that_fails_are_executed_alone(tmp_path, capsys):
    with mock.patch.object(Batch, "advance", side_effect=NotImplementedError("no batching rule")):
        assert call(*TINY, "--seeds=2", "--runs_at_once=2", f"--output_dir={tmp_path}") == 0
    assert "one at a time: no batching rule" in capsys.readouterr().err
    assert list(read(tmp_path, "timings")["runs_at_once"]) == [1, 1]


def test_a_negative_number_of_runs_is_refused(tmp_path, capsys):
    assert call(*TINY, "--runs_at_once=-1", f"--output_dir={tmp_path}") == 2
    assert "runs_at_once" in one_line(capsys)


def test_the_size_of_a_batch_follows_the_hardware():
    runs = cells("--learning_rate=0.1,0.2,0.3", "--seeds=4", "--rounds=1000")

    def seeds(requested=0, hardware="cpu", memory=0, is_shared=False, **costs):
        estimate = Estimate(0, 0, 10**8, {}, [], make_plan(ROWS[hardware], memory), **costs)
        batches = divide_into_batches(runs, estimate, requested, len(runs), is_shared)
        return ["".join(str(run.settings.seed) for run in batch.runs) for batch in batches]

    assert seeds(round_memory=1000) == ["000", "111", "222", "333"]
    assert seeds(round_memory=10**7) == seeds(parameters=10**4) == [*"000111222333"]
    assert seeds(hardware="gpu", memory=2 * 10**9) == ["000111", "222333"]
    assert seeds(hardware="gpu", memory=2 * 10**9, is_shared=True, accelerator_memory=8 * 10**9) == ["000111222333"]
    with pytest.raises(ddjax.InputError, match=r"runs_at_once=12 needs about 1\.2"):
        seeds(12, free_memory=10**9)


@pytest.mark.parametrize(("seeds", "rounds", "alone", "shared"), [(40, 20_000, [40], [5] * 8), (5, 100, [5], [5])])
def test_a_gpu_gets_all_runs_at_once_unless_others_share_the_sweep(seeds, rounds, alone, shared):
    runs = cells(f"--seeds={seeds}", f"--rounds={rounds}")
    estimate = Estimate(0, 0, 10**8, {}, [], make_plan(ROWS["gpu"], 105 * 10**9))
    for is_shared, widths in (False, alone), (True, shared):
        assert [batch.width for batch in divide_into_batches(runs, estimate, 0, seeds, is_shared)] == widths


def test_a_condition_on_the_round_stays_a_branch():
    simulation = build(**base_settings("distillation", parameters_every=2)).simulation
    assert "stablehlo.case" in Batch([simulation] * 2, [jax.random.key(0), jax.random.key(1)]).lower().as_text()


def test_a_file_with_a_test_set_is_read_once_and_divided_once_per_seed():
    with (
        mock.patch.object(sharing, "read_dataset", wraps=sharing.read_dataset) as reading,
        mock.patch.object(ddjax.data, "prepare_problem", wraps=ddjax.data.prepare_problem) as dividing,
        share_results(Memo(1e9)),
    ):
        runs = [base_settings(name, seed=seed) for name in ("local", "dsgd") for seed in (0, 1)]
        last = [build(**run) for run in runs][-1]
    assert (reading.call_count, dividing.call_count) == (1, 2)
    assert not find_difference(last, alone := build(**runs[-1]))
    assert json.dumps(last.facts) == json.dumps(alone.facts)


def test_a_dataset_whose_test_set_is_drawn_is_not_shared_between_seeds():
    with share_results(Memo(1e9)):
        shared = [sharing.load_shared_dataset("digits", ddjax.data.ReadOptions(seed)) for seed in (0, 1, 0)]
    assert shared[0] is shared[2]
    np.testing.assert_array_equal(shared[1].y_test, ddjax.load_dataset("digits", seed=1).y_test)


def test_a_key_does_not_keep_a_dataset_alive_that_exceeds_the_limit():
    memo, key = Memo(25), ("digest", ObjectKey(np.zeros(30, np.uint8)))
    assert memo.recall(key, lambda: "small") == "small"
    assert key not in memo


def test_a_memo_forgets_what_was_used_longest_ago():
    memo = Memo(25)
    for key, size in zip("abacd", (10, 10, 10, 10, 30), strict=True):
        memo.recall(key, np.zeros(size, np.uint8).copy)
    assert [key for key in "abcd" if key in memo] == ["a", "c"]


def test_the_time_left_scales_compilation_and_each_algorithm_separately():
    pace = Pace({"a1": 1.0, "a2": 1.0, "b1": 1.0, "larger b": 4.0})
    pace.group(["a1", "a2"], 5.0, "a")
    pace.group(["b1"], 5.0, "b")
    pace.group(["larger b"], 5.0, "b")
    for name, start, end in (("a1", 0.0, 11.0), ("b1", 11.0, 24.0)):
        pace.begin(name, start)
        pace.follow(name, 0.0, start + 10, compiling=10.0)
        pace.end(name, end, ran=True)
    assert pace.seconds_left(24.0) == pytest.approx(1 + 10 + 4 * 3)
