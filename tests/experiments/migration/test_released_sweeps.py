"""Sweeps that released versions stored go on, grow and are reported, with the numbers of those versions."""

import json
import shutil

import numpy as np
import optax
import pandas as pd
import pytest
from testlib.commands import sweep as call
from testlib.released_files import copied, unpacked

import ddjax
from ddjax.reports import curves, read

pytestmark = pytest.mark.usefixtures("reused_programs")

SMALL = ["--devices=4", "--models=linear", "--rounds=20", "--eval_every=10", "--host_devices=1"]
SMALL += ["--reference_size=24", "--reference_batch_size=8"]
SYSTEMS = [*SMALL, "--dataset=iris.csv", "--target_column=species"]
REGRESSION = [*SMALL, "--dataset=houses.csv", "--target_column=price", "--consensus=tracking"]
REGRESSION += ["--learning_rate=0.02,1e6"]
AVERAGED = "server_distillation"  # today's name of what fedmd was in 442a648
ALGORITHMS = {"442a648": "local,dsgd,distillation,fedmd", "0d0a73a": f"local,dsgd,distillation,fedmd,{AVERAGED}"}


@pytest.fixture(scope="module", params=ALGORITHMS)
def grown(request, tmp_path_factory):
    """A stored sweep of two seeds that its command, with three seeds, continued; and its commit."""
    commit, folder = request.param, tmp_path_factory.mktemp(request.param)
    out = copied(commit, "sweeps/systems", folder)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        assert call(*SYSTEMS, f"--algorithm={ALGORITHMS[commit]}", "--seeds=3", f"--output_dir={out}") == 0
    return commit, out


@pytest.mark.slow
@pytest.mark.parametrize(
    "commit",
    ["0fe83f4", "ca758137", "294d11f4", "bc3b1599", "1189b81d", "e59ce6fb", "66b13f7c", "1de73b06", "e8ba0ebf"],
)
def test_a_sweep_with_local_test_sets_grows(tmp_path, monkeypatch, commit):
    out = copied(commit, "sweeps/systems", tmp_path)
    monkeypatch.chdir(tmp_path)
    assert (
        call(*SYSTEMS, f"--algorithm={ALGORITHMS['442a648']}", "--private_test=0.3", "--seeds=3", f"--output_dir={out}")
        == 0
    )
    columns, then = ["cell", "round", "disagreement"], unpacked(commit) / "undisturbed/sweeps/systems.csv"
    pd.testing.assert_frame_equal(pd.read_csv(out / "results.csv")[columns], pd.read_csv(then)[columns], rtol=1e-3)


@pytest.mark.slow
def test_the_second_shard_finishes_a_sweep_that_recorded_no_division(tmp_path, monkeypatch):
    """Commit 294d11f4 gave the seeds 0 and 2 to the first of two shards, and the seed 1 to the second."""
    out = copied("294d11f4", "sweeps/unfinished", tmp_path)
    monkeypatch.chdir(tmp_path)
    flags = [*SYSTEMS, "--private_test=0.3", "--seeds=3", "--runs_at_once=1", f"--output_dir={out}"]
    assert call(*flags, "--shard=1/2") == 0
    assert {*pd.read_csv(out / "results.csv")["seed"]} == {0, 1}


@pytest.mark.parametrize(
    ("commit", "name", "changes"),
    [
        ("ba6f7c06", "texts", {"dataset": "texts.csv", "input_key": "text", "devices": 2}),
        ("1189b81d", "regression", {"dataset": "houses.csv", "target_column": "price"}),
        ("ba6f7c06", "regression", {"dataset": "houses.csv", "target_column": "price"}),
        ("ba6f7c06", "sgd", {"dataset": "iris.csv", "target_column": "species", "optimizer": optax.sgd(0.5)}),
    ],
)
def test_a_half_finished_sweep_keeps_its_defaults(tmp_path, monkeypatch, commit, name, changes):
    out = copied(commit, f"sweeps/{name}", tmp_path)
    monkeypatch.chdir(tmp_path)
    settings = {"devices": 4, "models": "linear", "rounds": 20, "eval_every": 10, "host_devices": 1, "seeds": 3}
    settings |= {"reference_size": 24, "reference_batch_size": 8, "runs_at_once": 1}
    now = ddjax.sweep(**settings | changes, output_dir=out)
    then = pd.read_csv(unpacked(commit) / f"undisturbed/sweeps/{name}.csv")
    assert now["cell"].tolist() == then["cell"].tolist()
    np.testing.assert_allclose(now["disagreement"], then["disagreement"], rtol=1e-3, atol=1e-9)
    assert json.loads((out / "sweep.json").read_text("utf-8"))["earlier_defaults"] == (commit == "ba6f7c06")


def test_an_unfinished_sweep_continues_from_its_checkpoint(tmp_path, monkeypatch):
    out = copied("294d11f4", "sweeps/unfinished", tmp_path)
    monkeypatch.chdir(tmp_path)
    settings = {"devices": 4, "models": "linear", "rounds": 20, "eval_every": 10, "host_devices": 1, "seeds": 3}
    settings |= {"dataset": "iris.csv", "target_column": "species", "private_test": 0.3, "runs_at_once": 1}
    settings |= {"reference_size": 24, "reference_batch_size": 8}
    rows = []
    now = ddjax.sweep(**settings, output_dir=out, callbacks=[rows.append])
    assert {row["seed"] for row in rows if row["round"] == 0} == {2}
    then = pd.read_csv(unpacked("294d11f4") / "undisturbed/sweeps/systems.csv").query("algorithm == 'distillation'")
    assert now["cell"].tolist() == then["cell"].tolist()
    np.testing.assert_allclose(now["disagreement"], then["disagreement"], rtol=1e-3)


@pytest.mark.slow
def test_a_stored_sweep_grows_and_keeps_its_cells(grown):
    """The table has the numbers that the released version itself had with three seeds."""
    commit, out = grown
    stored = {path.name for path in (unpacked(commit) / "sweeps/systems/cells").iterdir()}
    algorithms = ALGORITHMS[commit].split(",")
    assert stored < {path.name for path in (out / "cells").iterdir()}
    assert len(list((out / "cells").iterdir())) == len(stored) + len(algorithms)
    then = pd.read_csv(unpacked(commit) / "undisturbed/sweeps/systems.csv")
    if commit == "442a648":
        then["algorithm"] = then["algorithm"].replace("fedmd", AVERAGED)
    key = ["algorithm", "seed", "round"]
    then, now = (table.sort_values(key).reset_index(drop=True) for table in (then, pd.read_csv(out / "results.csv")))
    pd.testing.assert_frame_equal(now[key], then[key])
    for name in ("accuracy_mean", "accuracy_min", "disagreement", "loss", "bytes_sent_total"):
        np.testing.assert_allclose(now[name], then[name], rtol=1e-4, atol=1e-6, err_msg=name)


@pytest.mark.slow
def test_a_report_on_stored_and_new_cells_names_the_systems_of_today(grown):
    commit, out = grown
    expected = {"local", "D-SGD", "distillation", AVERAGED} | ({"fedmd"} if commit == "0d0a73a" else set())
    stored = unpacked(commit) / "sweeps/systems"
    for folders, seeds in (([stored], 2), ([out], 3), ([stored, out], 3)):
        found = curves.find_curves(read.read_results(folders))
        assert set(found.labels) == expected
        assert set(found.cells.groupby("curve").size()) == {seeds}


@pytest.mark.slow
def test_both_releases_in_one_report_are_one_sweep():
    """Their names and defaults differ, but their cells are the same; the first has no cell of today's fedmd."""
    found = curves.find_curves(read.read_results([unpacked(commit) / "sweeps/systems" for commit in ALGORITHMS]))
    assert sorted(found.labels) == ["D-SGD", "distillation", "fedmd", "local", AVERAGED]
    assert set(found.cells.groupby("curve").size()) == {2}


@pytest.mark.slow
@pytest.mark.parametrize("commit", ALGORITHMS)
def test_a_stored_sweep_that_is_complete_is_recognized(tmp_path, monkeypatch, capsys, commit):
    out = copied(commit, "sweeps/regression", tmp_path)
    monkeypatch.chdir(tmp_path)
    for _ in range(2):  # the first start writes the plan in today's format
        assert call(*REGRESSION, "--seeds=2", f"--output_dir={out}") == 3
        assert "4 runs; 4 done already" in capsys.readouterr().out
    assert list(pd.read_csv(out / "failures.csv")["status"]) == ["diverged"] * 2


@pytest.mark.slow
def test_the_folder_of_a_sweep_without_a_name_is_found(tmp_path, monkeypatch, capsys):
    """The first format named the folder by other hashes; its default learning rate is written as 0.05."""
    shutil.copytree(unpacked("442a648") / "sweeps/systems", tmp_path / "runs/sweep-01234567")
    monkeypatch.chdir(tmp_path)
    assert call(*SYSTEMS, f"--algorithm={ALGORITHMS['442a648']}", "--seeds=2") == 0
    said = capsys.readouterr().out
    assert "fedmd stands for today's server_distillation" in said
    assert "8 runs; 8 done already" in said
    assert [path.name for path in (tmp_path / "runs").iterdir()] == ["sweep-01234567"]


@pytest.mark.slow
def test_a_cell_that_the_second_release_took_for_its_own_fedmd_is_told_apart(tmp_path, monkeypatch, capsys):
    """0d0a73a continued sweeps of 442a648, and wrote `fedmd` of today beside the cells of then."""
    out = copied("0d0a73a", "sweeps/systems", tmp_path)
    plan = json.loads((out / "sweep.json").read_text("utf-8"))
    old = next((unpacked("442a648") / "sweeps/systems/cells").glob("fedmd-*"))
    seed = json.loads((old / "config.json").read_text("utf-8"))["flags"]["seed"]
    new = next(name for name, cell in plan["cells"].items() if (cell["algorithm"], cell["seed"]) == ("fedmd", seed))
    shutil.rmtree(out / "cells" / new)
    shutil.copytree(old, out / "cells" / new)
    cells = read.read_results([out]).cells
    assert cells.loc[new, "algorithm"] == AVERAGED
    monkeypatch.chdir(tmp_path)
    assert call(*SYSTEMS, f"--algorithm={ALGORITHMS['0d0a73a']}", "--seeds=2", f"--output_dir={out}") == 0


@pytest.mark.slow
def test_a_half_finished_sweep_keeps_its_start_its_recommended_rule_and_its_step(tmp_path, monkeypatch):
    out = copied("535a9e15", "sweeps/rules", tmp_path)
    monkeypatch.chdir(tmp_path)
    for name in "aec1836121", "8617188401":  # so that a run of `gradient` and one of `tracking` begin anew
        shutil.rmtree(out / f"cells/distillation-{name}")
    settings = {"devices": 4, "models": "linear", "rounds": 20, "eval_every": 10, "host_devices": 1, "seeds": 2}
    settings |= {"dataset": "iris.csv", "target_column": "species", "reference_size": 24, "reference_batch_size": 8}
    grid = [{"consensus": ["gradient", "neighbors"]}, {"algorithm": "distillation"}, {"mixing": "median"}]
    grid.append({"algorithm": "choco", "compressor": "sign"})
    now = ddjax.sweep(**settings, grid=grid, recommended=True, runs_at_once=1, output_dir=out)
    then = pd.read_csv(unpacked("535a9e15") / "undisturbed/sweeps/rules.csv")
    assert now["cell"].tolist() == then["cell"].tolist()
    np.testing.assert_allclose(now["disagreement"], then["disagreement"], rtol=1e-3, atol=1e-9)


@pytest.mark.slow
def test_a_half_finished_sweep_with_two_bits_is_finished_and_its_parameters_mix_as_before(
    tmp_path, monkeypatch, capsys
):
    out = copied("66b13f7c", "sweeps/compressed", tmp_path)
    monkeypatch.chdir(tmp_path)
    flags = ["--seeds=2", "--runs_at_once=1", f"--algorithm={AVERAGED},distillation,dsgd", "--compressor=bits:2"]
    assert call(*SYSTEMS, *flags, f"--output_dir={out}") == 0
    assert "added the error of an unbiased compressor" in "".join(capsys.readouterr())
    now, then = map(pd.read_csv, (out / "results.csv", unpacked("66b13f7c") / "undisturbed/sweeps/compressed.csv"))
    assert now["cell"].tolist() == then["cell"].tolist()
    now, then = (table.query("algorithm == 'dsgd'") for table in (now, then))
    np.testing.assert_allclose(now["disagreement"], then["disagreement"], rtol=1e-3, atol=1e-9)


@pytest.mark.slow
def test_a_shared_compressor_reaches_ds_fl_only_in_a_new_sweep(tmp_path, monkeypatch):
    out = copied("e8ba0ebf", "sweeps/compressed", tmp_path)
    monkeypatch.chdir(tmp_path)
    flags = [*SYSTEMS, "--runs_at_once=1", "--algorithm=ds_fl,fedavg", "--compressor=uint8"]
    for _ in range(2):  # the second call reads what this version has recorded
        assert call(*flags, "--seeds=2", f"--output_dir={out}") == 0
    now, then = map(pd.read_csv, (out / "results.csv", unpacked("e8ba0ebf") / "undisturbed/sweeps/compressed.csv"))
    columns = ["cell", "bytes_sent_total", "loss"]
    pd.testing.assert_frame_equal(now[columns], then[columns], rtol=1e-3)
    assert call(*flags, "--output_dir=new") == 0
    sent = pd.read_csv("new/results.csv").query("algorithm == 'ds_fl'")["bytes_sent_total"].max()
    assert sent == 20 * 4 * 2 * (8 * 3 + 8)
