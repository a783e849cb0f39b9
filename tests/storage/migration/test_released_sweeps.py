"""Released sweeps are reported, and either grow with the numbers of their versions, or are refused."""

import json
import shutil
from pathlib import Path

import numpy as np
import optax
import pandas as pd
import pytest
from testlib.commands import files
from testlib.commands import sweep as call
from testlib.released_files import ARCHIVES, copied, unpacked
from testlib.samples import sample

import ddjax
from ddjax.reports import curves, read
from ddjax.reports.sources import read_source

pytestmark = pytest.mark.usefixtures("reused_programs")

SMALL = ["--devices=4", "--models=linear", "--rounds=20", "--eval_every=10", "--host_devices=1"]
SMALL += ["--reference_size=24", "--reference_batch_size=8"]
SYSTEMS = [*SMALL, "--dataset=iris.csv", "--target_column=species"]
REGRESSION = [*SMALL, "--dataset=houses.csv", "--target_column=price", "--consensus=tracking"]
REGRESSION += ["--learning_rate=0.02,1e6"]
AVERAGED = "server_distillation"  # today's name of what fedmd was in 442a648
ALGORITHMS = {"442a648": f"local,dsgd,distillation,{AVERAGED}", "0d0a73a": f"local,dsgd,distillation,fedmd,{AVERAGED}"}
WITH_LOCAL_TESTS = ["de43cb1", "1987c40", "0fe83f4", "ca758137", "294d11f4", "bc3b1599", "1189b81d", "e59ce6fb"]
WITH_LOCAL_TESTS += ["66b13f7c", "1de73b06", "e8ba0ebf", "1420d709"]
MARKED = {"294d11f4/augmented", "bc3b1599/own_task", "ba6f7c06/texts", "ba6f7c06/regression", "1189b81d/regression"}
MARKED |= {"e59ce6fb/owners", "535a9e15/rules", "66b13f7c/compressed", "1420d709/epsilon", "bc3b1599/recommended"}
MARKED |= {"1420d709/booleans", "1420d709/repeated"}


@pytest.fixture(scope="module", params=ALGORITHMS)
def grown(request, tmp_path_factory):
    """A stored sweep of two seeds that its command, with three seeds, continued; and its commit."""
    commit, folder = request.param, tmp_path_factory.mktemp(request.param)
    out = copied(commit, "sweeps/systems", folder)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        assert call(*SYSTEMS, f"--algorithm={ALGORITHMS[commit]}", "--seeds=3", f"--output_dir={out}") == 0
    return commit, out


def assert_equal_to_twin(folder, commit, name, other_rounding=None):
    key = ["algorithm", "seed", "round"]
    tables = folder / "results.csv", unpacked(commit) / f"undisturbed/sweeps/{name}.csv"
    now, then = (pd.read_csv(path).sort_values(key, kind="stable") for path in tables)
    assert now["bytes_sent_total"].tolist() == then["bytes_sent_total"].tolist()
    if other_rounding and np.isclose(now["disagreement"].iloc[-1], other_rounding, rtol=1e-3):
        then.loc[then.index[-1], "disagreement"] = other_rounding
    for column in ("loss", "disagreement"):
        np.testing.assert_allclose(now[column], then[column], rtol=1e-3, atol=1e-9, err_msg=column)
    stored = {path.name for path in unpacked(commit).glob(f"sweeps/{name}/cells/*")}
    assert stored < {*now["cell"]} == {path.name for path in folder.glob("cells/*")}


def assert_refused(folder, reason, continue_sweep):
    """The refusal names the correction and a version, and changes nothing."""
    before = files(folder)
    with pytest.raises(ddjax.InputError, match=rf"corrected \(.*{reason}.*finish it with ddjax 0\.\d+\.0"):
        continue_sweep()
    assert files(folder) == before


def is_marked(*folders):
    return "has since corrected" in ddjax.report([*folders]).table().attrs["caption"]


@pytest.mark.slow
@pytest.mark.usefixtures("sketched")
@pytest.mark.parametrize("commit", sorted(path.name.partition(".")[0] for path in ARCHIVES.glob("*[0-9]*.tar.xz")))
def test_each_sweep_is_reported_with_todays_columns_and_without_a_change(monkeypatch, commit):
    monkeypatch.chdir(unpacked(commit))
    for folder in unpacked(commit).glob("sweeps/*"):
        if folder.name != "study":
            before = files(folder)
            names = read.read_results([folder]).names
            assert {"byzantine", "logit_adjustment", "participation"} <= {*names}
            assert not {"liars", "prior_adjustment", "client_fraction"} & {*names}
            assert is_marked(folder) == (f"{commit}/{folder.name}" in MARKED), folder.name
            assert files(folder) == before


@pytest.mark.slow
@pytest.mark.parametrize("commit", sample(WITH_LOCAL_TESTS, quick=0, slow=1, part="released"))
def test_a_sweep_with_local_test_sets_grows(tmp_path, monkeypatch, commit):
    out = copied(commit, "sweeps/systems", tmp_path)
    original = (out / "sweep.json").read_bytes()
    monkeypatch.chdir(tmp_path)
    flags = *SYSTEMS, "--algorithm=local,dsgd,distillation,fedmd", "--private_test=0.3", f"--output_dir={out}"
    assert call(*flags, "--seeds=2") == 0  # which writes the translation
    assert call(*flags, "--seeds=3") == 0
    assert_equal_to_twin(out, commit, "systems")
    assert (out / "sweep.format2.json").read_bytes() == original


@pytest.mark.second_tier("released")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["classes", "renamed"])
def test_a_half_finished_sweep_of_0_12_is_finished_and_grows(tmp_path, monkeypatch, name):
    out = copied("1420d709", f"sweeps/{name}", tmp_path)
    monkeypatch.chdir(tmp_path)
    command = json.loads((out / "sweep.json").read_text("utf-8"))["command"]
    assert call(*command.replace("client_fraction", "participation").split()[2:], "--seeds=3") == 0
    assert_equal_to_twin(out, "1420d709", name)


@pytest.mark.second_tier("released")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["named_graph", "regression", "choco_step"])
def test_a_sweep_of_0_13_grows_with_the_values_that_it_had(tmp_path, monkeypatch, name):
    out = copied("8e6817dc", f"sweeps/{name}", tmp_path)
    monkeypatch.chdir(tmp_path)
    command = json.loads((out / "sweep.json").read_text("utf-8"))["command"]
    for seeds in (2, 3, 3):  # the first call writes the translation
        assert call(*command.split()[2:], f"--seeds={seeds}") == 0
    assert_equal_to_twin(out, "8e6817dc", name)


@pytest.mark.slow
def test_a_regression_of_0_13_without_a_finished_run_keeps_its_names_and_its_limits(tmp_path, monkeypatch):
    out = copied("8e6817dc", "sweeps/regression", tmp_path)
    monkeypatch.chdir(tmp_path)
    shutil.rmtree(out / "cells")
    assert call(*json.loads((out / "sweep.json").read_text("utf-8"))["command"].split()[2:], "--seeds=3") == 0
    assert_equal_to_twin(out, "8e6817dc", "regression")


@pytest.mark.second_tier("released")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("commit", "name"), [("75041f97", "rivals"), ("c41f361c", "rivals"), ("058a3b78", "window"), ("6477ff6e", "sample")]
)
def test_a_sweep_grows_with_its_stored_command(tmp_path, monkeypatch, commit, name):
    out = copied(commit, f"sweeps/{name}", tmp_path)
    monkeypatch.chdir(tmp_path)
    command = json.loads((out / "sweep.json").read_text("utf-8"))["command"]
    assert call(*command.partition(" sweep ")[2].split(), "--seeds=3") == 0
    assert_equal_to_twin(out, commit, name)


@pytest.mark.second_tier("released")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["many_classes", "low_rank"])
def test_a_sweep_of_0_14_grows_with_its_weight_its_step_size_and_its_costs(tmp_path, monkeypatch, name):
    archive = "defaults_of_fourteen"
    out = copied(archive, f"sweeps/{name}", tmp_path)
    monkeypatch.chdir(tmp_path)
    command = json.loads((out / "sweep.json").read_text("utf-8"))["command"]
    for _ in range(2):  # the second call reads the plan that the first has written
        assert call(*command.split()[2:], "--seeds=3") == 0
        assert_equal_to_twin(out, archive, name)
    twin = unpacked(archive) / f"undisturbed/sweeps/{name}.csv"
    now, then = (pd.read_csv(path).sort_values(["seed", "round"]) for path in (out / "results.csv", twin))
    costs = [*then.filter(regex="bytes_reference|_phones")]
    np.testing.assert_allclose(now[costs], then[costs], rtol=1e-5)


def test_the_tables_of_0_13_show_the_values_that_ran():
    regression, compressed = (
        read_source(unpacked("8e6817dc") / f"sweeps/{name}").results for name in ("regression", "named_graph")
    )
    assert regression["learning_rate"].min() > 0
    assert {*regression.query("learning_rate != 0.02")["polyak_limit"]} == {0.5}
    assert dict(zip(compressed["algorithm"], compressed["mixing"], strict=True)) == {
        "dsgd": "average",
        "choco": "choco",
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "reason"),
    [("protocol", "had other prices"), ("booleans", "too many bytes"), ("repeated", "gave other examples")],
)
def test_a_half_finished_sweep_of_0_12_with_a_corrected_error_is_refused(tmp_path, monkeypatch, capsys, name, reason):
    out = copied("1420d709", f"sweeps/{name}", tmp_path)
    monkeypatch.chdir(tmp_path)
    assert call(*json.loads((out / "sweep.json").read_text("utf-8"))["command"].split()[2:]) == 2
    assert reason in capsys.readouterr().err


KEYWORDS = {"devices": 4, "models": "linear", "rounds": 20, "eval_every": 10, "host_devices": 1, "seeds": 3}
KEYWORDS |= {"reference_size": 24, "reference_batch_size": 8, "runs_at_once": 1}
IRIS = {"dataset": "iris.csv", "target_column": "species"}
HOUSES = {"dataset": "houses.csv", "target_column": "price"}
RULES = [{"consensus": ["gradient", "neighbors"]}, {"algorithm": "distillation"}, {"mixing": "median"}]
RULES.append({"algorithm": "choco", "compressor": "sign"})
TWO_BITS = {"algorithm": [AVERAGED, "distillation", "dsgd"], "compressor": "bits:2"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commit", "name", "changes", "reason"),
    [
        ("ba6f7c06", "texts", {"dataset": "texts.csv", "input_key": "text", "devices": 2}, "cut after 64 tokens"),
        ("ba6f7c06", "regression", HOUSES, "default learning rate of regression"),
        ("1189b81d", "regression", HOUSES, "default learning rate of regression"),
        ("535a9e15", "rules", IRIS | {"grid": RULES, "recommended": True}, "could explode"),
        ("66b13f7c", "compressed", IRIS | TWO_BITS, "error of an unbiased compressor"),
        (
            "1420d709",
            "epsilon",
            {"algorithm": "dsgd", "epsilon": 8, "reference_size": None, "reference_batch_size": None} | IRIS,
            "despite differential privacy",
        ),
        ("e8ba0ebf", "compressed", IRIS | {"algorithm": ["ds_fl", "fedavg"], "compressor": "uint8"}, "did not reach"),
    ],
)
def test_a_sweep_with_a_corrected_error_does_not_grow(tmp_path, monkeypatch, commit, name, changes, reason):
    out = copied(commit, f"sweeps/{name}", tmp_path)
    monkeypatch.chdir(tmp_path)
    assert_refused(out, reason, lambda: ddjax.sweep(**KEYWORDS | changes, output_dir=out))


@pytest.mark.slow
def test_a_checkpoint_with_a_corrected_error_suffices_for_the_refusal(tmp_path, monkeypatch):
    out = copied("66b13f7c", "sweeps/compressed", tmp_path)
    monkeypatch.chdir(tmp_path)
    shutil.rmtree(next(out.glob("cells/*")))
    assert_refused(out, "unbiased", lambda: ddjax.sweep(**KEYWORDS | IRIS | TWO_BITS, output_dir=out))


@pytest.mark.slow
def test_results_with_an_error_share_no_mean_with_right_ones(tmp_path, monkeypatch):
    out = copied("66b13f7c", "sweeps/compressed", tmp_path)
    monkeypatch.chdir(tmp_path)
    ddjax.sweep(**KEYWORDS | IRIS | TWO_BITS | {"algorithm": AVERAGED}, output_dir="new")
    found = curves.find_curves(read.read_results([out, "new"]))
    assert sorted(found.cells.groupby("curve").size()) == [1, 3]


@pytest.mark.second_tier("released")
@pytest.mark.usefixtures("optimized")  # like the twin, because this learning rate amplifies rounding errors
def test_a_half_finished_sweep_keeps_its_constant_weight(tmp_path, monkeypatch):
    out = copied("ba6f7c06", "sweeps/sgd", tmp_path)
    monkeypatch.chdir(tmp_path)
    table = ddjax.sweep(**KEYWORDS | IRIS, optimizer=optax.sgd(0.5), output_dir=out)
    # The last bit of the learning rate moves the last value by 0.1 %. With AVX-512, version 0.15.0 gives this one.
    assert_equal_to_twin(out, "ba6f7c06", "sgd", other_rounding=0.136895)
    assert table["uniform_start"].all()


@pytest.mark.second_tier("released")
@pytest.mark.slow
def test_a_half_finished_sweep_keeps_its_start_its_recommended_rule_and_its_step(tmp_path, monkeypatch):
    """The runs with the median, which have an error, are deleted; two others begin anew."""
    out = copied("535a9e15", "sweeps/rules", tmp_path)
    monkeypatch.chdir(tmp_path)
    twin = pd.read_csv(unpacked("535a9e15") / "undisturbed/sweeps/rules.csv")
    deleted = *twin.query("mixing == 'median'")["cell"], "distillation-aec1836121", "distillation-8617188401"
    for folder in (*(f"cells/{name}" for name in deleted), "unfinished"):
        shutil.rmtree(out / folder, ignore_errors=True)
    now = ddjax.sweep(**KEYWORDS | IRIS | {"seeds": 2}, grid=RULES, recommended=True, output_dir=out)
    now, twin = (table[table["mixing"].fillna("") != "median"] for table in (now, twin))
    assert now["cell"].tolist() == twin["cell"].tolist()
    np.testing.assert_allclose(now["disagreement"], twin["disagreement"], rtol=1e-3, atol=1e-9)


@pytest.mark.second_tier("released")
@pytest.mark.slow
def test_an_unnamed_folder_is_found_although_its_settings_were_renamed(tmp_path, monkeypatch):
    copied("1420d709", "sweeps/renamed", tmp_path)
    monkeypatch.chdir(tmp_path)
    folder = Path(shutil.move("sweeps", "runs"), "renamed").rename("runs/sweep-01234567")
    command = json.loads((folder / "sweep.json").read_text("utf-8"))["command"]
    for _ in range(2):
        assert call(*command.replace("client_fraction", "participation").split()[2:-1]) == 0
    assert [path.name for path in Path("runs").iterdir()] == [folder.name]


def test_a_table_of_0_12_joins_a_new_one():
    then = pd.read_csv(unpacked("1420d709") / "undisturbed/sweeps/renamed.csv")
    names = {"liars": "byzantine", "prior_adjustment": "logit_adjustment", "client_fraction": "participation"}
    now = then.drop(columns="participation").rename(columns=names)
    cells = read.read_results([pd.concat([then.query("seed < 2"), now.query("seed == 2")])]).cells
    assert cells[[*names.values()]].to_numpy().tolist() == [["flip:0.25", "1.0", "0.5"]] * 3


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


@pytest.mark.second_tier("released")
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
