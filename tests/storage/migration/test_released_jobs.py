"""The sweeps, the report and the study that commit e59ce6fb stored continue, and keep their names and numbers."""

import runpy
import shutil
import sys
from pathlib import Path

import numpy as np
import optax
import pandas as pd
import pytest
from testlib.released_files import copied, unpacked

import ddjax
from ddjax.backend.hashing.identity import identify
from ddjax.cli import report
from ddjax.mixing.compression import top_k

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("sketched")]
COMMIT = "e59ce6fb"
SMALL = {"dataset": "iris.csv", "target_column": "species", "rounds": 20, "eval_every": 10, "models": "linear"}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def compare_with_twin(table, name):
    twin = pd.read_csv(unpacked(COMMIT) / f"undisturbed/sweeps/{name}.csv")
    assert table["cell"].tolist() == twin["cell"].tolist()
    np.testing.assert_allclose(table["loss"], twin["loss"], rtol=1e-4)


def list_missing_figures(folder):
    names = (unpacked(COMMIT) / "figures.txt").read_text("utf-8").split()
    return [name for name in names if Path(name).parent == Path(folder) and not Path(name).exists()]


@pytest.mark.second_tier("released")
def test_the_checkpoint_of_a_spread_run_continues(tmp_path, launch):
    folder = copied(COMMIT, "sweeps/spread", tmp_path)
    flags = [f"--{name}={value}" for name, value in SMALL.items()]
    flags += ["--algorithm=dsgd", "--devices=2,16", "--seeds=2", "--partition=iid", "--precision=float64"]
    process = launch([sys.executable, "-m", "ddjax", "sweep", *flags, "--host_devices=2", f"--output_dir={folder}"])
    output, errors = process.communicate()
    assert process.returncode == 0, errors
    assert "4 runs; 1 done already" in output
    assert "resumed at round 10" in errors
    compare_with_twin(pd.read_csv(folder / "results.csv"), "spread")


def test_a_sweep_whose_owners_were_sorted_as_texts_does_not_grow(tmp_path):
    settings = SMALL | {"dataset": "clients.csv", "partition": "natural:client", "topology": "edges:path.edges"}
    settings |= {"devices": 12, "reference_size": 24, "reference_batch_size": 8}
    folder = copied(COMMIT, "sweeps/owners", tmp_path)
    assert ddjax.sweep(**settings, output_dir=folder)["cell"].nunique() == 1
    with pytest.raises(ddjax.InputError, match=r"gave other examples.*finish it with ddjax 0\.7\.0"):
        ddjax.sweep(**settings, seeds=2, output_dir=folder)


def test_a_tuned_sweep_with_objects_is_complete(tmp_path, monkeypatch):
    folder = copied(COMMIT, "sweeps/tuned", tmp_path)
    shutil.copytree(unpacked(COMMIT) / "sweeps/tuned-trials", "sweeps/tuned-trials")
    settings = SMALL | {"models": runpy.run_path("own_model.py", run_name="own_model")["Net"], "devices": 4}
    settings |= {"algorithm": "dsgd", "optimizer": optax.adam, "mixing": ddjax.choco(top_k(0.5), 0.5), "seeds": 2}
    settings |= {"learning_rate": [0.01, 0.1], "validation_examples": 20, "select": "accuracy_mean@validation"}
    monkeypatch.setenv("DDJAX_UNCHANGED", identify(settings["mixing"]).digest)
    trained = []
    table = ddjax.sweep(**settings, output_dir=folder, callbacks=[trained.append])
    assert not trained
    assert table["cell"].tolist() == pd.read_csv(unpacked(COMMIT) / "sweeps/tuned/results.csv")["cell"].tolist()


@pytest.mark.second_tier("released")
def test_a_report_keeps_its_files_and_its_table(tmp_path):
    copied(COMMIT, "sweeps/tuned", tmp_path)
    assert report.main(["report.py", "sweeps/tuned", "--output_dir=reports/tuned"]) == 0
    stored = unpacked(COMMIT) / "reports/tuned"
    assert not list_missing_figures("reports/tuned")
    assert {path.name for path in stored.iterdir()} < {path.name for path in Path("reports/tuned").iterdir()}
    pd.testing.assert_frame_equal(pd.read_csv("reports/tuned/table.csv"), pd.read_csv(stored / "table.csv"))


@pytest.mark.second_tier("released")
def test_a_study_with_a_formula_keeps_its_runs_and_its_figures(tmp_path):
    folder = copied(COMMIT, "studies/formulas", tmp_path)
    settings = {"algorithm": ["dsgd", "gradient_tracking"], "dataset": "quadratic", "devices": [4, 8], "points": 5}
    ddjax.convergence(**settings, learning_rate="0.5/(L*sqrt(N))", rounds=100, output_dir=folder)
    stored = unpacked(COMMIT) / "studies/formulas"
    assert {path.name for path in folder.glob("cells/*")} == {path.name for path in stored.glob("cells/*")}
    then = pd.read_csv(stored / "convergence.csv")
    pd.testing.assert_frame_equal(pd.read_csv(folder / "convergence.csv")[then.columns], then)
    assert not list_missing_figures("studies/formulas")
