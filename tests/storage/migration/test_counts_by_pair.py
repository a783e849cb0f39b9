"""Work of 0.15 that kept a number for each pair of devices continues with its numbers."""

import pandas as pd
import pytest
from testlib.released_files import copied, unpacked

import ddjax

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("sketched")]
COLUMNS = ["round", "loss", "accuracy_mean", "bytes_sent_total", "bytes_sent_max", "bytes_received_max"]


def read_undisturbed(name):
    return pd.read_csv(unpacked("large_graphs") / "undisturbed" / f"{name}.csv")


@pytest.mark.parametrize("name", ["complete", "adaptive", "matching", "erdos_renyi"])
def test_a_run_continues_as_its_undisturbed_twin(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    folder = copied("large_graphs", f"stopped/{name}", tmp_path)
    found = ddjax.train(resume=True, output_dir=folder, rounds=40, host_devices=1, verbose=False).metrics
    pd.testing.assert_frame_equal(found[COLUMNS], read_undisturbed(name)[COLUMNS], check_dtype=False, rtol=1e-5)


@pytest.mark.second_tier("released")
def test_a_sweep_gains_a_seed_with_the_graphs_that_it_would_have_had(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder = copied("large_graphs", "sweeps/erdos_renyi", tmp_path)
    settings = {"dataset": "iris.csv", "target_column": "species", "models": "linear", "algorithm": "dsgd"}
    settings |= {"partition": "overlapping_iid", "examples_per_device": 4, "eval_every": 10, "eval_devices": 4}
    settings |= {"topology": "fresh_erdos_renyi:0.002", "devices": 514, "rounds": 10, "runs_at_once": 1}
    found = ddjax.sweep(**settings, seeds=2, output_dir=folder, host_devices=1, verbose=False)
    pd.testing.assert_frame_equal(found[COLUMNS], read_undisturbed("sweep")[COLUMNS], check_dtype=False, rtol=1e-5)
