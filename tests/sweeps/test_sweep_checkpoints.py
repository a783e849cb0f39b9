"""A run of a sweep is an ordinary run: it has checkpoints, all accelerators, models and callbacks."""

import contextlib
import json
import re
import shutil
import signal
import sys
from pathlib import Path

import jax
import numpy as np
import pandas as pd
import pytest
from testlib.commands import call as train
from testlib.commands import posix_only, rows
from testlib.commands import sweep as call
from testlib.interruptions import signal_at

import ddjax
from ddjax.cli import status
from ddjax.errors import InputError
from ddjax.experiments.runner import Run
from ddjax.simulation import Checkpoints, checkpoint, runner
from ddjax.simulation.batch import Batch
from ddjax.sweeps import checkpoints, pool

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("sketched", "reused_programs")]
TINY = ["--algorithm=dsgd", "--devices=4", "--models=linear", "--rounds=9", "--eval_every=3", "--clock=phones:1"]
SMALL = {"algorithm": "dsgd", "devices": 4, "models": "linear", "rounds": 9, "eval_every": 3, "verbose": False}
STATEFUL = [*TINY, "--mixing=choco", "--compressor=top_k:0.5", "--optimizer=adam", "--private_test=0.2"]
# The second run diverges before the interruption, and the batch has an empty place.
BATCHES = [*TINY, "--learning_rate=0.1,1e9,0.3,0.02,0.05", "--message_loss=0.3", "--runs_at_once=3"]


@pytest.fixture(autouse=True)
def _pausing_after_each_round(monkeypatch):
    monkeypatch.setattr(runner, "adapt_pace", lambda rounds, seconds, block: 1)


def read_results(folder):
    """All files that do not depend on the clock."""
    names = ("results.csv", "failures.csv", "devices.csv", "private_test.csv", "*.safetensors")
    return {path.relative_to(folder): path.read_bytes() for name in names for path in folder.rglob(name)}


@pytest.mark.second_tier("integration")
@posix_only
@pytest.mark.parametrize(
    ("flags", "code"),
    [([*STATEFUL, "--model_megabytes=1"], 0), (BATCHES, 3), ([*BATCHES, "--seeds=2", "--topology=erdos_renyi:0.7"], 3)],
    ids=["alone", "batches", "several programs in a batch"],
)
@pytest.mark.usefixtures("fresh_programs")
def test_a_sweep_continues_within_its_runs_with_identical_results(tmp_path, capsys, flags, code):
    whole, cut = tmp_path / "whole", tmp_path / "cut"
    assert call(*flags, f"--output_dir={whole}") == code
    assert not (whole / "unfinished").exists()
    for round, number in ((4, signal.SIGUSR1), (6, signal.SIGTERM), (2, signal.SIGTERM))[: 2 + bool(code)]:
        with pytest.MonkeyPatch.context() as patch:
            signal_at(patch, round, number)
            assert call(*flags, f"--output_dir={cut}") == 128 + number
    assert call(*flags, f"--output_dir={cut}") == code
    errors = capsys.readouterr().err
    assert "resumed at round 4" in errors
    assert "resumed at round 6" in errors
    assert "a batch failed" not in errors
    assert read_results(cut) == read_results(whole)
    assert not (cut / "unfinished").exists()


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("flags", [TINY, BATCHES], ids=["alone", "batches"])
def test_a_killed_sweep_loses_only_the_rounds_since_its_last_checkpoint(tmp_path, capsys, monkeypatch, flags):
    whole, saving, killed, save = (*(tmp_path / name for name in "abc"), checkpoints.BatchCheckpoints.save)

    def save_and_copy(self, runs, outcomes):
        is_saved = save(self, runs, outcomes)
        if not killed.exists() and max(run.state.progress.round for run in runs.values()) == 5:
            shutil.copytree(saving, killed)
        return is_saved

    monkeypatch.setattr(checkpoints.BatchCheckpoints, "save", save_and_copy)
    call(*flags, f"--output_dir={whole}")
    assert not killed.exists()
    call(*flags, f"--output_dir={saving}", "--checkpoint_minutes=1e-9")
    damaged = shutil.copytree(killed, tmp_path / "damaged")
    call(*flags, f"--output_dir={killed}")
    assert "resumed at round 5" in capsys.readouterr().err
    assert read_results(killed) == read_results(saving) == read_results(whole)
    if flags is TINY:
        next(damaged.glob("unfinished/*/checkpoints/5/progress/metadata")).write_text("{", "utf-8")
        call(*flags, f"--output_dir={damaged}")
        assert re.search("(?s)is damaged.*resumed at round 4", capsys.readouterr().err)
        assert read_results(damaged) == read_results(whole)


@pytest.mark.second_tier("integration")
@posix_only
def test_a_sweep_that_grows_continues_its_checkpoints(tmp_path, capsys):
    whole, cut, narrow = (tmp_path / name for name in ("whole", "cut", "narrow"))
    flags = [*TINY, "--runs_at_once=3", "--learning_rate=0.3,0.1,0.2"]
    with pytest.MonkeyPatch.context() as patch:
        signal_at(patch, 4)
        assert call(*flags, "--learning_rate=0.1,0.2", f"--output_dir={cut}") == 143
    shutil.copytree(cut, narrow)
    capsys.readouterr()
    assert status.main(["status", str(cut)]) == 0
    assert len(re.findall(r"unfinished +round 4/9 ", capsys.readouterr().out)) == 2
    for shard in ("1/2", "0/2"):
        assert call(*flags, f"--output_dir={cut}", f"--shard={shard}") == 0
    assert capsys.readouterr().err.count("learning_rate=0.1 and 1 more: resumed at round 4") == 1
    assert not (cut / "unfinished").exists()
    assert call(*flags, f"--output_dir={whole}") == 0
    tables = [pd.read_csv(folder / "results.csv") for folder in (cut, whole)]
    pd.testing.assert_frame_equal(*tables, rtol=1e-4)  # other batches round differently
    assert call(*flags, "--runs_at_once=1", f"--output_dir={narrow}") == 0
    assert capsys.readouterr().err.count("resumed at round 4") == 2
    pd.testing.assert_frame_equal(pd.read_csv(narrow / "results.csv"), tables[1], rtol=1e-4)
    assert not (narrow / "unfinished").exists()


RATES = SMALL | {"learning_rate": [0.1, 0.2, 0.3, 0.4], "runs_at_once": 4, "host_devices": 1}
RATE_FLAGS = [*TINY[:-1], "--learning_rate=0.1,0.2,0.3,0.4", "--host_devices=1"]
NO_MEMORY = jax.errors.JaxRuntimeError("RESOURCE_EXHAUSTED: Out of memory while trying to allocate 1024 bytes.")


@pytest.fixture(scope="module")
def undisturbed():
    return ddjax.sweep(**RATES | {"runs_at_once": 1})


def sweep_and_log(**settings):
    """Return the table, and learning rate → the rounds that its callback has seen."""
    rounds = {}
    table = ddjax.sweep(
        **settings, callbacks=[lambda row: rounds.setdefault(row["learning_rate"], []).append(row["round"])]
    )
    return table, rounds


@pytest.mark.second_tier("integration")
@posix_only
def test_runs_continue_from_their_own_rounds_in_any_batch_and_shard(tmp_path, capsys, undisturbed):
    flags = [*RATE_FLAGS, f"--output_dir={tmp_path}"]
    for round, width in (4, 4), (7, 2):
        with pytest.MonkeyPatch.context() as patch:
            signal_at(patch, round)
            patch.setattr(pool.Pool, "_choose", choose_if_idle)
            assert call(*flags, f"--runs_at_once={width}") == 143
    capsys.readouterr()
    assert status.main(["status", str(tmp_path)]) == 0
    assert re.findall(r"round (\d)/9", capsys.readouterr().out) == ["7", "7", "4", "4"]
    logs = [sweep_and_log(**RATES, shard=f"{shard}/3", output_dir=tmp_path) for shard in range(3)]
    assert all(rounds for _, rounds in logs)
    rounds = {rate: seen for _, log in logs for rate, seen in log.items()}
    assert rounds == {0.1: [6, 9], 0.2: [6, 9], 0.3: [3, 6, 9], 0.4: [3, 6, 9]}
    pd.testing.assert_frame_equal(logs[-1][0], undisturbed, rtol=1e-4)
    assert not (tmp_path / "unfinished").exists()


def choose_if_idle(self, process, programs, starting, choose=pool.Pool._choose):
    """Execute one batch at a time, however many cores the process has."""
    return None if self._running or starting else choose(self, process, programs, starting)


@pytest.mark.second_tier("integration")
def test_a_further_value_trains_only_the_new_runs(tmp_path, undisturbed):
    ddjax.sweep(**RATES | {"learning_rate": [0.1, 0.3]}, output_dir=tmp_path)
    table, rounds = sweep_and_log(**RATES, output_dir=tmp_path)
    assert rounds == {0.2: [0, 3, 6, 9], 0.4: [0, 3, 6, 9]}
    assert pd.read_csv(tmp_path / "timings.csv")["runs_at_once"].tolist() == [2] * 4
    pd.testing.assert_frame_equal(table, undisturbed, rtol=1e-4)


@pytest.mark.second_tier("integration")
@pytest.mark.filterwarnings("ignore:.*a batch failed")
@pytest.mark.parametrize("failures", [0, 1, 2], ids=["the batch", "a run too", "both attempts of a run"])
def test_a_lack_of_memory_loses_no_round_and_repeats_no_finished_run(tmp_path, monkeypatch, undisturbed, failures):
    advance, train_alone = Batch.advance, Run.train
    errors = [NO_MEMORY] * failures

    def advance_and_fail(self, states, totals, start, until):
        results = advance(self, states, totals, start, until)  # which overwrites the states
        if until == 5:
            raise NO_MEMORY
        return results

    def train_or_fail(self, pauses):
        if errors and self.state.experiment.record.learning_rate == 0.2:
            raise errors.pop()
        train_alone(self, pauses)

    monkeypatch.setattr(Batch, "advance", advance_and_fail)
    monkeypatch.setattr(Run, "train", train_or_fail)
    settings = RATES | {"checkpoint_minutes": 1e-9, "output_dir": tmp_path}
    with pytest.warns(UserWarning, match="1 of 4 runs failed") if failures == 2 else contextlib.nullcontext():
        table, rounds = sweep_and_log(**settings)
    if failures == 2:
        table, later = sweep_and_log(**settings)
        assert later.keys() == {0.2}
        rounds[0.2] += later[0.2]
    assert rounds == {rate: [0, 3, 3, 6, 9] for rate in RATES["learning_rate"]}  # a resumed run repeats its last row
    pd.testing.assert_frame_equal(table, undisturbed, rtol=1e-4)
    assert not (tmp_path / "unfinished").exists()


@pytest.mark.second_tier("integration")
def test_a_single_run_saves_itself_between_evaluations(tmp_path, monkeypatch):
    saved, save = [], Checkpoints.save
    monkeypatch.setattr(Checkpoints, "save", lambda *a: saved.append(int(a[1].state.round)) or save(*a))
    assert train(*TINY, "--rounds=4", f"--output_dir={tmp_path / 'short'}") == 0
    assert not saved
    assert train(*TINY, "--rounds=4", f"--output_dir={tmp_path / 'long'}", "--checkpoint_minutes=1e-9") == 0
    assert saved == [1, 2, 3, 4]
    assert rows(tmp_path / "long") == rows(tmp_path / "short")


@pytest.mark.second_tier("integration")
@posix_only
def test_a_checkpoint_of_other_data_is_refused_and_kept(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = "a,b\n" + "".join(f"{i % 7},{'xy'[i % 2]}\n" for i in range(100))
    Path("table.csv").write_text(text, "utf-8")
    flags = [*TINY, "--dataset=table.csv", "--target_column=b", "--output_dir=sweep"]
    with monkeypatch.context() as patch:
        signal_at(patch, 4)
        assert call(*flags) == 143
    Path("table.csv").write_text(text.replace("6", "8"), "utf-8")
    assert call(*flags) == 2
    assert "was written with other data" in capsys.readouterr().err
    Path("table.csv").write_text(text, "utf-8")
    assert call(*flags) == 0
    assert "resumed at round 4" in capsys.readouterr().err


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("fresh_programs")
def test_a_run_keeps_the_models_of_a_single_run(tmp_path):
    results = ddjax.sweep(**SMALL, seeds=2, runs_at_once=1, model_megabytes=1, output_dir=tmp_path)
    run, alone = ddjax.load_run(tmp_path / "cells" / results["cell"].iloc[-1]), ddjax.train(**SMALL, seed=1)
    x = ddjax.load_dataset("digits").x_test
    pd.testing.assert_frame_equal(run.predict(x, "each"), alone.predict(x, "each"))


@pytest.mark.second_tier("integration")
def test_models_that_finished_runs_lack_are_mentioned(tmp_path):
    ddjax.sweep(**SMALL, output_dir=tmp_path)
    with pytest.warns(UserWarning, match="1 of the finished runs kept no models"):
        ddjax.sweep(**SMALL, output_dir=tmp_path, model_megabytes=1)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("runs_at_once", [1, 3])
def test_callbacks_follow_each_run_and_can_stop_or_fail_it(runs_at_once):
    logged, closed = [], []

    class Tracker(ddjax.Callback):
        def on_start(self, run):
            self.name, self.rate = run.name, run.experiment.settings.learning_rate

        def on_evaluation(self, run):
            assert int(run.snapshot.state.round) == run.evaluation.round
            if (self.rate, run.evaluation.round) == (0.3, 6):
                raise RuntimeError("the tracker is down")
            return (self.rate, run.evaluation.round) == (0.2, 3)

        def close(self):
            closed.append(self.name)

    settings = SMALL | {"learning_rate": [0.1, 0.2, 0.3], "runs_at_once": runs_at_once}
    with pytest.warns(UserWarning, match="1 of 3 runs failed; the first because a callback raised RuntimeError: the"):
        results = ddjax.sweep(**settings, callbacks=[logged.append, Tracker])
    assert results.groupby("learning_rate")["round"].max().to_dict() == {0.1: 9, 0.2: 3}
    assert len(closed) == len({*closed}) == 3
    columns = ["cell", "algorithm", "learning_rate", "round", "accuracy_mean"]
    table = pd.DataFrame(logged).query("learning_rate < 0.3").sort_values(["learning_rate", "round"])
    assert table[columns].to_numpy().tolist() == results[columns].to_numpy().tolist()
    assert len(ddjax.report(results).table()) == 1


# Two accelerators, of which one has too little memory for more than four devices.
SPREADING = """
import json, ddjax
from ddjax.experiments.construction import capacity

settings = dict(algorithm="dsgd", models="linear", dataset="synthetic_classification", rounds=4, host_devices=2)
meshes = {}

class Meshes(ddjax.Callback):
    def on_start(self, run):
        meshes[run.experiment.settings.devices] = run.experiment.simulation.mesh.size

forced = ddjax.sweep(**settings, devices=6, all_accelerators=True, callbacks=[Meshes], verbose=False)
alone = ddjax.train(**settings, devices=6, verbose=False)
assert forced["loss"].iloc[-1] == alone.summary["loss"]
capacity._available_memory = lambda s: 1e12 if len(s.problem.private_counts) <= 4 * s.mesh.size else 1
ddjax.sweep(**settings, devices=[4, 8], seeds=2, callbacks=[Meshes])
print(json.dumps(meshes))
"""


@pytest.mark.second_tier("integration")
def test_a_run_uses_all_accelerators_if_it_needs_them_or_is_told_to(launch):
    output, errors = launch([sys.executable, "-c", SPREADING]).communicate()
    assert "2 runs on 2 cores each, 1 at a time (devices=8)" in output, errors
    assert json.loads(output.splitlines()[-1]) == {"4": 1, "6": 2, "8": 2}


def test_a_checkpoint_on_the_host_keeps_keys_and_narrow_numbers_and_logs_nothing(tmp_path, caplog):
    caplog.set_level("INFO", "absl")  # as in an absl script

    leaves = {"key": jax.random.split(jax.random.key(3)), "half": jax.numpy.arange(3, dtype="bfloat16")}
    (tmp_path / "1.orbax-checkpoint-tmp/state").mkdir(parents=True)  # from a killed process
    manager = checkpoint.open_manager(tmp_path, alone=True)
    checkpoint.write_checkpoint(manager, 1, jax.tree.map(checkpoint.copy_to_host, leaves), {})
    restored = checkpoint.place_arrays(checkpoint.read_checkpoint(manager, 1)[0], leaves)
    assert all(np.all(restored[name] == leaf) and restored[name].dtype == leaf.dtype for name, leaf in leaves.items())
    assert not [record for record in caplog.records if record.levelname == "INFO"]


def test_load_run_explains_a_sweep_and_its_missing_models(tmp_path):
    ddjax.sweep(**SMALL, output_dir=tmp_path)
    with pytest.raises(InputError, match="it holds a sweep, whose runs are in cells/NAME"):
        ddjax.load_run(tmp_path)
    with pytest.raises(InputError, match="a sweep keeps them only with --model_megabytes"):
        ddjax.load_run(next(tmp_path.glob("cells/*"))).variables()
