"""Runs and sweeps that commit bc3b1599 stored with Python objects continue, whatever has been upgraded since."""

import json
import platform
import re
import runpy
import warnings

import numpy as np
import optax
import pandas as pd
import pytest
from testlib.released_files import copied, unpacked

import ddjax
from ddjax.experiments.migration.code_digests import fingerprint_contents
from ddjax.mixing.compression import top_k
from ddjax.reports import curves, read

pytestmark = pytest.mark.slow
COMMIT = "bc3b1599"
SMALL = {"dataset": "iris.csv", "target_column": "species", "devices": 4, "models": "linear", "eval_every": 10}
SMALL |= {"host_devices": 1, "algorithm": "dsgd", "verbose": False}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make_objects(rate=0.01, fraction=0.5):
    return SMALL | {"optimizer": optax.adam(rate), "mixing": ddjax.choco(top_k(fraction), 0.5)}


def read_stored_versions():
    return json.loads((unpacked(COMMIT) / "train/objects/config.json").read_text("utf-8"))["versions"]


def continue_stored(call):
    """Only a version of Optax whose optimizers capture other variables may need the user's word."""
    try:
        return call()
    except ddjax.InputError as error:
        confirmation = re.search(r"the optimizer optax may have changed.*(DDJAX_UNCHANGED)=(\w+)", str(error))
        if not confirmation or read_stored_versions()["optax"] == optax.__version__:
            raise
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(*confirmation.groups())
        return call()


def test_a_run_continues_with_the_same_arguments_only(tmp_path):
    settings = {"output_dir": copied(COMMIT, "train/objects", tmp_path), "resume": True, "rounds": 40}
    for changed in (make_objects(rate=0.5), make_objects(fraction=0.25)):
        with pytest.raises(ddjax.InputError, match="may have changed"):
            ddjax.train(**changed, **settings)
    run = continue_stored(lambda: ddjax.train(**make_objects(), **settings))
    twin = pd.read_csv(unpacked(COMMIT) / "undisturbed/objects.csv")
    np.testing.assert_allclose(run.metrics["loss"], twin["loss"], rtol=1e-3)


def test_a_sweep_keeps_its_names_and_its_checkpoint_and_is_reported_as_one_curve(tmp_path):
    folder = copied(COMMIT, "sweeps/objects", tmp_path)
    rows = []
    settings = {"output_dir": folder, "rounds": 20, "seeds": 3, "runs_at_once": 1, "callbacks": [rows.append]}
    with pytest.raises(ddjax.InputError, match="optimizer optax may have changed"):
        ddjax.sweep(**make_objects(rate=0.5), **settings)
    table = continue_stored(lambda: ddjax.sweep(**make_objects(), **settings))
    pd.testing.assert_frame_equal(ddjax.sweep(**make_objects(), **settings), table)
    assert [row["seed"] for row in rows if row["round"] == 0] == [2]
    twin = pd.read_csv(unpacked(COMMIT) / "undisturbed/sweeps/objects.csv")
    assert table.query("seed < 2")["cell"].tolist() == twin.query("seed < 2")["cell"].tolist()
    np.testing.assert_allclose(table["loss"], twin["loss"], rtol=1e-3)
    assert curves.find_curves(read.read_results([folder])).cells.groupby("curve").size().tolist() == [3]
    with pytest.raises(ddjax.InputError, match=r"has changed .*step_size"):
        ddjax.sweep(**make_objects(rate=0.5), **settings)


def test_a_robust_mixer_keeps_the_fingerprint_that_the_release_stored():
    assert fingerprint_contents(ddjax.mixing.MIXERS["median"].build()) == "f7d24ac13f8b"


def test_a_sweep_recognizes_a_loss_and_a_metric(tmp_path):
    folder = copied(COMMIT, "sweeps/own_task", tmp_path)
    stored = [path.name for path in folder.glob("cells/*")]
    own = runpy.run_path("own_task.py", run_name="own_task")
    settings = SMALL | {"loss": own["smoothed"], "rounds": 20, "output_dir": folder}
    with warnings.catch_warnings(record=True, action="always") as warned:
        table = ddjax.sweep(**settings, metrics={"margin": ddjax.Metric(own["margin"])})
    assert table["cell"].unique().tolist() == stored
    if read_stored_versions()["python"] == platform.python_version():
        assert not any("cannot check" in str(warning.message) for warning in warned)
    with pytest.raises(ddjax.InputError, match="higher_is_better"):
        ddjax.sweep(**settings, metrics={"margin": ddjax.Metric(own["margin"], higher_is_better=False)})
