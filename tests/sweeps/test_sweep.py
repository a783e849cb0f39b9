"""`scripts/sweep.py`: its cells, which have the numbers of single runs; nothing is lost or mixed up."""

import csv
import dataclasses
import errno
import json
import re
import shutil
from pathlib import Path

import jax
import numpy as np
import pandas as pd
import pytest
from testlib.commands import call as call_train
from testlib.commands import cells as planned
from testlib.commands import files, one_line
from testlib.commands import settings as settings_of
from testlib.commands import sweep as call
from testlib.released_files import remove_checksums

import ddjax
from ddjax.experiments import build
from ddjax.experiments.construction import experiment
from ddjax.settings.parameters import setting_fields
from ddjax.settings.settings import Settings
from ddjax.storage import files as files_module
from ddjax.storage.files import unescape_formula
from ddjax.storage.scalars import Scalars
from ddjax.sweeps import estimates, tables

pytestmark = pytest.mark.usefixtures("reused_programs")

ROOT = Path(__file__).parents[2]
TINY = ["--devices=4", "--models=linear", "--rounds=4", "--eval_every=2"]
# Two programs of two sizes, four seeds.
SMALL = ["--algorithm=local,dsgd", "--devices=4,6", "--zip=algorithm,devices", "--seeds=4", *TINY[1:]]
KEPT = {"checksums.json", "config.json", "metrics.csv", "devices.csv", "summary.json"}  # of a cell


def cells(*flags):
    """The values of the cells that flags ask for."""
    return [cell.values for cell in planned(*flags)]


def chosen(found, *names):
    return [tuple(settings[name] for name in names) for settings in found]


# Which cells there are.


def test_cells_are_the_product_seeds_innermost():
    found = cells("--algorithm=local,dsgd", "--devices=8,32", "--seeds=2", "--seed=5")
    assert chosen(found, "algorithm", "devices", "seed") == [
        (algorithm, devices, seed) for algorithm in ("local", "dsgd") for devices in (8, 32) for seed in (5, 6)
    ]


def test_what_is_not_used_makes_no_cell_of_its_own():
    flags = ["--algorithm=local,dsgd,distillation", "--topology=ring,torus", "--consensus=gradient,tracking"]
    found = cells(*flags, "--consensus_step_size=0.1,0.2")
    one = [("local", None, None, None)]
    two = [("dsgd", topology, None, None) for topology in ("ring", "torus")]
    six = [
        ("distillation", topology, consensus, size)
        for topology in ("ring", "torus")
        for consensus, sizes in (("gradient", (0.1, 0.2)), ("tracking", (None,)))
        for size in sizes
    ]
    assert chosen(found, "algorithm", "topology", "consensus", "consensus_step_size") == one + two + six


@pytest.mark.second_tier("integration")
def test_every_flag_that_a_sweep_drops_changes_nothing():
    """Settings that are not `used` change no number."""
    other = {
        "topology": "complete",
        "distillation_weight": 3.0,
        "reference_batch_size": 5,
        "consensus_step_size": 0.1,
        "dirichlet_alpha": 9.0,
        "learning_rate": 0.2,
        "batch_size": 3,
        "optimizer": "adam",
        "local_steps": 3,
        "activation": "relu",
    }
    for flags in (
        ["--algorithm=local", "--partition=iid"],
        ["--algorithm=server_distillation", "--local_epochs=1"],
        ["--consensus=tracking"],
        ["--algorithm=co_regularization"],
    ):
        plain = settings_of(*TINY, *flags)
        spared = {name: value for name, value in other.items() if name not in plain.used}
        changed = dataclasses.replace(plain, **spared)
        assert spared
        # `build` refuses some of these, because they have no effect.
        a, b = (
            final(
                experiment._build_checked(
                    settings, None, None, lambda phase: None, experiment.TuningOptions()
                ).simulation
            )
            for settings in (plain, changed)
        )
        jax.tree.map(np.testing.assert_array_equal, a, b)


def final(simulation):
    """The state after four rounds, and all that was counted."""
    key = jax.random.key(0)
    return simulation.advance(key, simulation.init(key), simulation.zeros(), 4)


def test_weights_of_the_graph_make_no_cells_where_they_do_not_matter():
    """These systems use the graph only for the destinations of messages."""
    found = cells("--algorithm=def_kt,relaysgd,fedct_neighbors,dsgd", "--mixing_weights=uniform,lazy_uniform")
    weights = ("uniform", "lazy_uniform")
    alone = [(name, None) for name in ("def_kt", "relaysgd", "fedct_neighbors")]
    assert chosen(found, "algorithm", "mixing_weights") == alone + [("dsgd", name) for name in weights]


def test_zipped_lists_go_together():
    found = cells("--devices=8,16,32", "--rounds=10,20,30", "--models=linear,mlp", "--zip=devices,rounds")
    pairs = [(8, 10), (16, 20), (32, 30)]
    expected = [(*pair, model) for pair in pairs for model in ("linear", "mlp")]
    assert sorted(chosen(found, "devices", "rounds", "models")) == sorted(expected)


def test_cells_can_be_excluded():
    flags = ["--algorithm=local,dsgd", "--devices=8,32,128", "--learning_rate=0.1,0.2"]
    found = cells(*flags, "--exclude=algorithm=dsgd,devices=128", "--exclude=learning_rate=0.20,devices=8")
    expected = {
        (algorithm, devices, rate)
        for algorithm in ("local", "dsgd")
        for devices in (8, 32, 128)
        for rate in (0.1, 0.2)
        if (algorithm, devices) != ("dsgd", 128) and (rate, devices) != (0.2, 8)
    }
    assert set(chosen(found, "algorithm", "devices", "learning_rate")) == expected
    # The exclusion of a system that is not in this sweep is without effect, so that a flag file serves smaller sweeps.
    assert len(cells(*flags, "--algorithm=local", "--exclude=algorithm=dsgd,devices=128")) == len(
        cells(*flags, "--algorithm=local")
    )


def test_targets_are_of_the_whole_sweep_and_do_not_name_cells():
    plain, targeted = planned("--seeds=2"), planned("--seeds=2", "--target_accuracy=0.5,0.6")
    assert [cell.name for cell in plain] == [cell.name for cell in targeted]
    assert targeted[0].settings.target_accuracy == "0.5,0.6"


def test_cells_that_differ_in_numbers_and_seeds_alone_are_one_program():
    numbers = ["--learning_rate=0.1,0.2", "--distillation_weight=1,2", "--consensus_step_size=0.1,0.2", "--seeds=3"]
    found = planned(*numbers, "--temperature=1,2", "--divergence=kl,squared_euclidean")
    programs = {cell.program for cell in found}
    assert len(programs) == 2


# A user's mistakes.


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--devises=8"], "devises"),
        (["--resume"], "resume"),
        (["--devices=8,x"], "--devices takes a whole number, got 'x'"),
        (["--devices=8,"], "--devices takes a whole number, got ''"),
        (["--algorithm=local,dsdg"], "did you mean 'dsgd'"),
        (["stray"], "unexpected argument 'stray'"),
        (["--exclude=devices=4"], "no runs: all are excluded"),
        (["--exclude=devices=5"], "matches no run"),
        (["--exclude=algorithm=dsdg"], "did you mean 'dsgd'"),
        (["--exclude=device=4"], "did you mean 'devices'"),
        (["--exclude=devices"], "not FLAG=VALUE"),
        (["--exclude=devices=four"], "devices=four"),
        (["--rounds=1,2", "--devices=4,5,6", "--zip=rounds,devices"], "rounds has 2 and devices has 3 values"),
        (["--zip=seed,batchsize"], "list to zip"),
        (["--rounds=1,2", "--models=linear,mlp", "--zip=rounds,models", "--zip=models,rounds"], "zipped twice"),
        (["--seeds=0"], "--seeds takes a positive number"),
        (["--seeds=2", "--seed=1,2"], "--seeds or a list in --seed, not both"),
        (["--shard=2/2"], "shard must be i/n"),
        (["--shard=1"], "shard must be i/n"),
        (["--learning_rate=0.1,-1"], "run learning_rate=-1.0: learning_rate must be at least 0"),
        (["--device_chunk=0,-1"], "device_chunk must be at least 0"),
        (["--algorithm=dsgd", "--message_fraction=0.1,0.5"], "no run uses --message_fraction"),
        (["--algorithm=local", "--exclude=topology=ring"], "matches no run"),
        (["--target_accuracy=70"], "numbers in (0, 1]"),
        (["--devices=4,2000"], "run devices=2000: 1437 training examples are too few"),
        (["--precision=float32,tf32"], "only available on GPUs and TPUs"),
        (["--output_dir=~nosuchuser/x"], "output_dir"),
    ],
)
def test_mistakes_are_one_line_and_leave_nothing(tmp_path, capsys, flags, message):
    out = tmp_path / "sweep"
    assert call(*TINY, f"--output_dir={out}", *flags) == 2
    assert message in one_line(capsys)
    assert not out.exists()


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """A small finished sweep; copy it before you change it."""
    out = tmp_path_factory.mktemp("finished") / "sweep"
    assert call(*SMALL, f"--output_dir={out}") == 0
    return out


def copied(finished, tmp_path):
    return shutil.copytree(finished, tmp_path / "sweep")


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_repeated_command_restores_truncated_tables(tmp_path, finished):
    out = copied(finished, tmp_path)
    for table in out.glob("*.csv"):
        table.write_bytes(table.read_bytes()[:3])
    assert call(*SMALL, f"--output_dir={out}") == 0
    for name in ("results.csv", "failures.csv"):
        assert (out / name).read_bytes() == (finished / name).read_bytes()
    assert pd.read_csv(out / "timings.csv").cell.equals(pd.read_csv(finished / "timings.csv").cell)


@pytest.mark.slow
def test_another_sweep_is_not_mixed_in(tmp_path, capsys, finished):
    out = copied(finished, tmp_path)
    before = files(out)
    table = tmp_path / "table.csv"
    table.write_text("x,label\n1,a\n2,b\n", "utf-8")
    for flags, message in (
        (["--rounds=6"], "rounds=4, here 6"),
        (["--learning_rate=0.2"], "learning_rate=0.0, here 0.2"),
        ([f"--dataset={table}"], f"here {table}; name a new folder"),  # without the settings that only tables use
    ):
        assert call(*SMALL, f"--output_dir={out}", *flags) == 2
        error = one_line(capsys)
        assert "holds another sweep" in error
        assert message in error
    assert call(*SMALL, f"--output_dir={out}", "--seeds=2") == 2
    assert "has 4 runs that this sweep leaves out" in capsys.readouterr().err
    assert files(out) == before


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_sweep_of_an_earlier_version_goes_on_and_may_grow(tmp_path, capsys, finished):
    """The older version had one setting less, and its cells had other names."""
    out = copied(finished, tmp_path)
    remove_checksums(out)
    plan = json.loads((out / "sweep.json").read_text("utf-8"))
    cells = {f"old-{name}": settings for name, settings in plan["cells"].items()}
    for name, settings in cells.items():
        (out / "cells" / name.removeprefix("old-")).rename(out / "cells" / name)
        del settings["standardize"], settings["task"]
    (out / "sweep.json").write_text(json.dumps({**plan, "cells": cells}), "utf-8")
    stamps = {cell: cell.stat().st_mtime_ns for cell in (out / "cells").iterdir()}
    more = ["--algorithm=local,dsgd,local", "--devices=4,6,6"]
    assert call(*SMALL, *more, f"--output_dir={out}") == 0
    printed = capsys.readouterr()
    assert "12 runs; 8 done" in printed.out
    assert printed.err.count(" runs, about ") == 3  # the last line has no time left
    assert len(list((out / "cells").iterdir())) == 12
    assert all(cell.stat().st_mtime_ns == stamp for cell, stamp in stamps.items())
    old, new = (pd.read_csv(folder / "results.csv").drop(columns="cell") for folder in (finished, out))
    pd.testing.assert_frame_equal(new[: len(old)], old, check_exact=True)


@pytest.mark.second_tier("integration")
def test_a_file_that_changes_is_not_mixed_in(tmp_path, capsys):
    """No data, tests or graph may change; finished cells stay, and a sweep that adds nothing is not refused."""
    data, tests, edges = (tmp_path / name for name in ("data", "data.t", "graph.edges"))
    data.write_text("".join(f"{row % 2} 1:{row / 100} 2:1\n" for row in range(100)), "utf-8")
    tests.write_text("0 1:0.5\n1 2:0.5\n", "utf-8")
    edges.write_text("0 1\n1 2\n2 3\n", "utf-8")
    out = tmp_path / "sweep"
    flags = [*TINY, "--algorithm=dsgd", f"--dataset={data}", f"--topology=edges:{edges}", f"--output_dir={out}"]
    assert call(*flags) == 0
    before = files(out)
    for path, line in ((data, "1 2:3\n"), (tests, "1 1:0.7\n"), (edges, "3 0\n")):
        text = path.read_text("utf-8")
        path.write_text(text + line, "utf-8")
        assert call(*flags, "--seeds=2") == 2
        assert f"'{path}' has changed since other runs" in capsys.readouterr().err
        assert files(out) == before
        assert call(*flags) == 2  # the finished runs do not describe the new file
        path.write_text(text, "utf-8")
    assert call(*flags, "--seeds=2") == 0


@pytest.mark.second_tier("integration")
def test_seeds_of_a_table_are_splits_of_one_file(tmp_path):
    """Each seed trains on different rows, which does not count as a changed file."""
    table, out = tmp_path / "table.csv", tmp_path / "sweep"
    table.write_text("a,b\n" + "".join(f"{i % 7},{'xy'[i % 2]}\n" for i in range(100)), "utf-8")
    flags = [f"--dataset={table}", "--target_column=b", "--devices=4", "--models=linear", "--rounds=2", "--seeds=2"]
    assert call(*flags, "--algorithm=local", "--eval_every=2", f"--output_dir={out}") == 0
    assert len(list((out / "cells").iterdir())) == 2


def test_a_folder_of_something_else_is_left_alone(tmp_path, capsys):
    out = tmp_path / "sweep"
    out.mkdir()
    (out / "mine.txt").write_text("precious", "utf-8")
    assert call(*TINY, f"--output_dir={out}") == 2
    assert "something other than a sweep" in capsys.readouterr().err
    assert call(*TINY, f"--output_dir={out / 'mine.txt'}") == 2
    assert "is a file" in capsys.readouterr().err
    assert files(out) == {out / "mine.txt": b"precious"}


@pytest.mark.parametrize(
    ("name", "cut"),
    [
        ("sweep.json", lambda content: b""),
        ("sweep.json", lambda content: content[: len(content) // 2]),
        ("metrics.csv", lambda content: b""),
        ("metrics.csv", lambda content: content[:-60]),
        ("metrics.csv", lambda content: b"".join(content.splitlines(keepends=True)[:-1])),
        ("summary.json", lambda content: content[: len(content) // 2]),
    ],
)
def test_a_half_written_file_is_moved_aside_and_written_anew(tmp_path, capsys, finished, name, cut):
    """The runs have no checksums, like those of earlier releases."""
    out = copied(finished, tmp_path)
    remove_checksums(out)
    results = (out / "results.csv").read_bytes()
    path = next(out.rglob(name))
    path.write_bytes(damaged := cut(path.read_bytes()))
    before = files(out)
    assert call(*SMALL, "--devices=3", f"--output_dir={out}") == 2
    assert files(out) == before
    capsys.readouterr()
    assert call(*SMALL, f"--output_dir={out}") == 0
    assert re.search(f"{re.escape(str(path.parent))}' (is|was) damaged", capsys.readouterr().err)
    assert damaged in files(out / "damaged").values()
    assert (out / "results.csv").read_bytes() == results


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_full_disk_ends_the_sweep_with_one_line_and_whole_cells(tmp_path, capsys, monkeypatch, finished):
    out, written = copied(finished, tmp_path), []
    for row in pd.read_csv(out / "results.csv").query("algorithm == 'local' and round == 0").itertuples():
        shutil.rmtree(out / "cells" / row.cell)

    def write(path, content):
        if len(written) == 11:  # in the middle of a cell
            path.write_bytes(b"half")
            raise OSError(errno.ENOSPC, "No space left on device", str(path))
        written.append(path)
        keep(path, content)

    keep = files_module.write_and_sync
    monkeypatch.setattr(files_module, "write_and_sync", write)
    assert call(*SMALL, f"--output_dir={out}") == 2
    error = capsys.readouterr().err
    assert "No space left" in error.splitlines()[-1]
    stored = list((out / "cells").iterdir())
    assert len(stored) == 4 + 2
    assert all({path.name for path in cell.iterdir()} == KEPT for cell in stored)
    monkeypatch.setattr(files_module, "write_and_sync", keep)
    assert call(*SMALL, f"--output_dir={out}") == 0
    assert (out / "results.csv").read_bytes() == (finished / "results.csv").read_bytes()


# Measured figures.


@pytest.mark.second_tier("integration")
def test_cells_have_the_numbers_of_single_runs(tmp_path, finished):
    """Equal to train.py on one shard to the bit, whatever ran before a cell."""
    results = pd.read_csv(finished / "results.csv")
    for algorithm, devices, seed in (("dsgd", 6, 1), ("local", 4, 3)):
        out = tmp_path / f"{algorithm}{devices}{seed}"
        flags = [*TINY, f"--algorithm={algorithm}", f"--devices={devices}", f"--seed={seed}", f"--output_dir={out}"]
        assert call_train(*flags) == 0
        alone = pd.read_csv(out / "metrics.csv").drop(columns=["seconds_train", "rounds_per_second"])
        chosen = (results.algorithm == algorithm) & (results.devices == devices) & (results.seed == seed)
        pd.testing.assert_frame_equal(results[chosen].reset_index(drop=True)[list(alone)], alone, check_exact=True)


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("fresh_programs")
def test_numbers_are_data_of_one_program_and_give_those_of_single_runs(tmp_path, monkeypatch):
    """Learning rates, weights and step sizes need no new compilation, and each cell has its own numbers."""
    made = []

    class Counted(ddjax.Simulation):
        def __init__(self, *arguments, **options):
            made.append(1)
            super().__init__(*arguments, **options)

    monkeypatch.setattr(experiment, "Simulation", Counted)
    out = tmp_path / "sweep"
    lists = ["--learning_rate=0.05,0.3", "--distillation_weight=1,10", "--consensus_step_size=0.2,0.5", "--seeds=2"]
    assert call(*TINY, *lists, f"--output_dir={out}") == 0
    assert len(made) == len(jax.local_devices())
    results = pd.read_csv(out / "results.csv")
    last = results[results["round"] == 4]
    assert last["loss"].nunique() == 16
    monkeypatch.undo()
    values = {"learning_rate": 0.3, "distillation_weight": 1.0, "consensus_step_size": 0.2, "seed": 1}
    built = build(settings_of(*TINY, *(f"--{name}={value}" for name, value in values.items())))
    _, history = ddjax.run(built.algorithm, built.problem, key=jax.random.key(1), rounds=4, eval_every=2)
    (row,) = last[np.logical_and.reduce([last[name] == value for name, value in values.items()])].to_dict("records")
    # Constants in one program, data in the other: to rounding.
    assert row["loss"] == pytest.approx(history[-1].loss, rel=1e-6)
    assert row["disagreement"] == pytest.approx(history[-1].disagreement, rel=1e-5)


def test_one_table_with_a_row_per_evaluation_and_a_column_per_flag(finished):
    results = pd.read_csv(finished / "results.csv")
    parquet = pd.read_parquet(finished / "results.parquet")
    assert len(results) == len(parquet) == 8 * 3
    assert list(results) == list(parquet)
    flags = set(setting_fields(Settings))
    apart = {
        "include",
        "model_megabytes",
        "output_dir",
        "resume",
        "checkpoint_every",
        "checkpoint_minutes",
        "recommended",
        "debug",
        "host_devices",
        "autotune",
        "cuda_graph",
        "tensorboard",
        "coordinator_address",
    }
    assert flags - set(results) == apart | {"num_processes", "process_id"}
    assert {"cell", "status", "round", "accuracy_mean", "accuracy_min", "bytes_sent_total"} <= set(results)
    for name in ("accuracy_mean", "bytes_sent_total", "devices", "learning_rate"):
        np.testing.assert_array_equal(results[name], parquet[name])
    local, dsgd = (results[results.algorithm == name] for name in ("local", "dsgd"))
    assert local.topology.isna().all()
    assert set(dsgd.topology) == {"ring"}
    assert dsgd.consensus.isna().all()
    timings = pd.read_csv(finished / "timings.csv")
    assert set(timings.cell) == set(results.cell)
    assert (timings.us_per_device_step > 0).all()
    assert pd.read_csv(finished / "failures.csv").empty
    cell = finished / "cells" / results.cell[0]
    assert {path.name for path in cell.iterdir()} == KEPT
    assert json.loads((cell / "config.json").read_text("utf-8"))["flags"]["algorithm"] == "local"


@pytest.mark.slow
def test_a_second_start_does_nothing(tmp_path, capsys, finished):
    out = copied(finished, tmp_path)
    assert call(*SMALL, f"--output_dir={out}") == 0
    assert "8 done" in capsys.readouterr().out
    assert (out / "results.csv").read_bytes() == (finished / "results.csv").read_bytes()


def test_texts_of_users_are_no_formulas_in_spreadsheets(tmp_path):
    """Each begins with another sign than those of formulas, and all can be restored."""
    texts = ["=SUM(A1)", "+1+2", "-a", "@x", '=a"b', "=a,b", "plain", "-1.5", "", None]
    table = pd.DataFrame({"column": texts, "number": np.arange(10) - 5.5})
    path = tmp_path / "table.csv"
    path.write_text(tables.frame_to_csv(table), "utf-8")
    lines = path.read_text("utf-8").splitlines()[1:]
    assert [line.lstrip('"')[0] for line in lines[:6]] == ["“"] * 6
    assert lines[6:8] == ["plain,0.5", "-1.5,1.5"]
    again = pd.read_csv(path, keep_default_na=False, converters={"column": unescape_formula})
    assert list(again["column"]) == [*texts[:-1], ""]
    assert list(again["number"]) == list(table["number"])


@pytest.mark.second_tier("integration")
def test_a_cell_that_fails_is_recorded_and_the_rest_go_on(tmp_path, capsys, monkeypatch):
    out = tmp_path / "sweep"
    flags = [*TINY, "--models=mlp", "--rounds=40", "--eval_every=20", "--algorithm=local,dsgd", f"--output_dir={out}"]
    run = ddjax.iterate

    def sometimes(simulation, **arguments):
        if broken and len(simulation.message_bytes.peer):
            raise RuntimeError("the roof is on fire")
        return run(simulation, **arguments)

    broken = True
    monkeypatch.setattr(experiment, "iterate", sometimes)
    assert call(*flags, "--learning_rate=0.1,1e9") == 3
    printed = capsys.readouterr()
    assert "2 failed, 1 diverged" in printed.err
    assert "3/4" in printed.err
    with (out / "failures.csv").open(encoding="utf-8") as file:
        failures = {(row["algorithm"], float(row["learning_rate"])): row for row in csv.DictReader(file)}
    assert set(failures) == {("local", 1e9), ("dsgd", 0.1), ("dsgd", 1e9)}
    assert "but was 2.3 at the start; try" in failures["local", 1e9]["reason"]
    assert failures["dsgd", 0.1]["reason"] == "the roof is on fire"
    results = pd.read_csv(out / "results.csv")
    assert set(zip(results.learning_rate, results.status, strict=True)) == {(0.1, "done"), (1e9, "diverged")}
    assert "RuntimeError" in next((out / "failed").iterdir()).read_text("utf-8")
    broken = False
    assert call(*flags, "--learning_rate=0.1,1e9") == 3  # failed cells are tried again, diverged ones are not
    assert "2/4" not in capsys.readouterr().err
    failures = pd.read_csv(out / "failures.csv")
    assert list(failures.status) == ["diverged", "diverged"]
    assert not list((out / "failed").iterdir())


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_scalars_for_tensorboard(tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
    from tensorboard.util.tensor_util import make_ndarray

    out, run = tmp_path / "sweep", tmp_path / "run"
    flags = [*TINY, "--algorithm=local", "--tensorboard"]
    assert call(*flags, f"--output_dir={out}") == 0
    assert call_train(*flags, f"--output_dir={run}") == 0
    (cell,) = (out / "tensorboard").iterdir()
    for folder, table in ((cell, out / "results.csv"), (run / "tensorboard", run / "metrics.csv")):
        events = EventAccumulator(str(folder))
        events.Reload()
        rows = pd.read_csv(table)
        for name in ("accuracy_mean", "bytes_sent_total"):
            scalars = events.Tensors(name)  # TensorBoard's form of scalars since 2.0
            assert events.SummaryMetadata(name).plugin_data.plugin_name == "scalars"
            assert [scalar.step for scalar in scalars] == [0, 2, 4]
            np.testing.assert_allclose([make_ndarray(s.tensor_proto) for s in scalars], rows[name], rtol=1e-6)


def test_tensorboard_and_names_that_are_not_utf8(tmp_path, capsys):
    """Python stores the byte 0xfc of a name in latin-1 as U+DCFC."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    for command, flag in ((call, "output_dir"), (call_train, "output_dir")):
        assert command(*TINY, "--tensorboard", f"--{flag}={tmp_path}/pr\udcfcfung") == 2
        assert re.search(r"folder .*pr\\udcfcfung.* not UTF-8", capsys.readouterr().err)
    assert not list(tmp_path.iterdir())
    scalars = Scalars(tmp_path, {"dataset": "S\udcfcd.csv"})
    scalars.add({"round": 0, "accuracy_mean": 0.5})
    scalars.close()
    events = EventAccumulator(str(tmp_path))
    events.Reload()
    assert rb"| dataset | S\udcfcd.csv |" in events.Tensors("settings")[0].tensor_proto.string_val[0]


def test_missing_tensorboard_is_said_before_anything_runs(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    assert call(*TINY, "--tensorboard", f"--output_dir={tmp_path / 'sweep'}") == 2
    assert 'pip install ".[tensorboard]"' in capsys.readouterr().err
    assert not (tmp_path / "sweep").exists()


def test_the_estimate_counts_operations():
    """Linear 64 → 10: a forward pass of a device takes 2 · 640 operations, and a training example three times that."""
    built = build(Settings(models="linear", devices=4, rounds=10, eval_every=5, eval_examples=50))
    forward, references = 4 * 2 * 640, len(built.problem.reference)
    expected = forward * (3 * (16 + 64) * 10 + 3 * (50 + references))
    assert estimates.estimate_flops(built) == expected
