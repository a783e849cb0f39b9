"""What commit 1de73b06 stored with mixers and compressors as objects continues."""

import runpy

import numpy as np
import pandas as pd
import pytest
from testlib.released_files import copied, unpacked

import ddjax
from ddjax.backend.hashing.identity import identify

pytestmark = pytest.mark.usefixtures("sketched")
COMMIT = "1de73b06"
SMALL = {"dataset": "iris.csv", "target_column": "species", "devices": 4, "models": "linear", "eval_every": 10}
SMALL |= {"host_devices": 1, "reference_size": 24, "verbose": False}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def objects():
    return runpy.run_path(str(unpacked(COMMIT) / "objects.py"), run_name="objects")


@pytest.mark.slow
def test_a_half_finished_sweep_keeps_its_names_and_its_checkpoint(tmp_path, monkeypatch, objects):
    grid = [objects["RUNS"]["mixer_object"], objects["RUNS"]["compressor_object"]]
    grid.append({"algorithm": "ds_fl", "temperature": [1, 4]})
    settings = SMALL | {"reference_batch_size": 8, "rounds": 20, "seeds": 2, "runs_at_once": 1, "grid": grid}
    monkeypatch.setenv("DDJAX_UNCHANGED", identify(grid[0]["mixing"]).digest)  # its compressor had a subclass
    rows = []
    with pytest.warns(UserWarning, match="temperature has no effect on ds_fl"):
        table = ddjax.sweep(**settings, output_dir=copied(COMMIT, "sweeps/objects", tmp_path), callbacks=[rows.append])
    assert sum(row["round"] == 0 for row in rows) == 4
    twin = pd.read_csv(unpacked(COMMIT) / "undisturbed/sweeps/objects.csv").query("temperature == 1")
    np.testing.assert_allclose(table["loss"], twin["loss"], rtol=1e-3)
    assert table["cell"].tolist() == twin["cell"].tolist()
