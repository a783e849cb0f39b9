"""A sweep that commit bc3b1599 stored with Python objects continues once the user has confirmed them."""

import numpy as np
import optax
import pandas as pd
import pytest
from testlib.released_files import copied, unpacked

import ddjax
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


def continue_stored(call):
    """The hashes of that commit cannot be compared with today's, so the user confirms the optimizer and the mixer."""
    with pytest.MonkeyPatch.context() as patch:
        for _ in range(2):
            with pytest.raises(ddjax.InputError, match="may have changed") as refusal:
                call()
            patch.setenv("DDJAX_UNCHANGED", str(refusal.value).rpartition("=")[2])
        return call()


def test_a_sweep_keeps_its_names_and_its_checkpoint_and_is_reported_as_one_curve(tmp_path):
    folder = copied(COMMIT, "sweeps/objects", tmp_path)
    rows = []
    settings = {"output_dir": folder, "rounds": 20, "seeds": 3, "runs_at_once": 1, "callbacks": [rows.append]}
    with pytest.raises(ddjax.InputError, match="may have changed"):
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
