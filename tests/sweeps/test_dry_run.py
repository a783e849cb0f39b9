"""The dry run of a sweep, against what the real sweep then does."""

import json

import numpy as np
import pandas as pd
import pytest

import ddjax
from ddjax.cli.sweep import main
from ddjax.errors import InputError
from ddjax.sweeps import estimates

SMALL = {"dataset": "digits", "models": "linear", "verbose": False}
SECOND_TIER = pytest.mark.second_tier("integration")


def read_folder(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture
def built(monkeypatch):
    """The numbers of devices of the runs that are built for an estimate."""
    counts = []
    original = estimates.estimate_experiment

    def record(experiment):
        counts.append(experiment.record.devices)
        return original(experiment)

    monkeypatch.setattr(estimates, "estimate_experiment", record)
    return counts


def test_the_command_prints_a_plan_and_writes_nothing(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(["sweep", "--dry_run", "--algorithm=local", "--models=linear", "--devices=4,8", "--seeds=3"]) == 0
    output = capsys.readouterr().out
    assert "6 runs in 2 compiled programs; 0 done already" in output
    assert "request 1 GB per process" in output
    assert not any(tmp_path.iterdir())


@SECOND_TIER
def test_a_real_sweep_has_the_batches_and_shards_of_its_dry_run(tmp_path):
    settings = SMALL | {"algorithm": ["local", "dsgd"], "devices": [4, 6], "learning_rate": [0.1, 0.2, 0.3, 0.4]}
    settings |= {"rounds": 300, "output_dir": tmp_path / "sweep", "shard": "1/3"}
    plan = ddjax.sweep(**settings, dry_run=True).set_index(["algorithm", "devices"])
    assert plan["batch_width"].max() > 1
    results = ddjax.sweep(**settings).drop_duplicates("cell")
    for run in results.itertuples():
        summary = json.loads((tmp_path / "sweep" / "cells" / run.cell / "summary.json").read_text("utf-8"))
        planned = plan.loc[run.algorithm, run.devices]
        assert (summary["runs_at_once"], summary["accelerators"]) == (planned["batch_width"], planned["accelerators"])
    assert {*plan.index[plan["shards"] == "1"]} == {*zip(results["algorithm"], results["devices"], strict=True)}

    before = read_folder(tmp_path)
    again = ddjax.sweep(**settings, dry_run=True).set_index(["algorithm", "devices"])
    assert read_folder(tmp_path) == before
    assert again["finished"].sum() == len(results)
    pd.testing.assert_frame_equal(again.drop(columns="finished"), plan.drop(columns="finished"))


@SECOND_TIER
def test_many_device_counts_are_interpolated_between_a_few_that_are_built(built):
    settings = SMALL | {"algorithm": "distillation", "dry_run": True, "gpus": 0, "runs_at_once": 1}
    plan = ddjax.sweep(**settings, devices=[*range(8, 65)]).set_index("devices")
    assert sorted(built) == [8, 16, 32, 64]
    exact = ddjax.sweep(**settings, devices=[11, 47]).set_index("devices")
    np.testing.assert_allclose(plan["run_bytes"][exact.index], exact["run_bytes"], atol=2e5)


@SECOND_TIER
def test_a_graph_is_checked_even_if_its_program_is_not_built(built):
    with pytest.raises(InputError, match="devices=9"):
        ddjax.sweep(**SMALL, algorithm="dsgd", topology="random_regular:3", devices=[*range(8, 17)], dry_run=True)
    assert sorted(built) == [8, 16]


@SECOND_TIER
def test_every_value_is_checked_even_if_runs_share_a_program():
    partitions = ["overlapping_dirichlet", "dirichlet"]
    with pytest.raises(InputError, match=r"partition=dirichlet.*too few"):
        ddjax.sweep(**SMALL, devices=[8, 2000], partition=partitions, examples_per_device=20, dry_run=True)


@SECOND_TIER
def test_named_gpus_decide_the_width_of_batches_and_whether_a_run_is_spread():
    settings = SMALL | {"algorithm": "distillation", "devices": 512, "seeds": 40, "dry_run": True}
    large, small = (ddjax.sweep(**settings, gpus=1, gpu_gigabytes=size).iloc[0] for size in (80, 1))
    assert large["batch_width"] == 40 > small["batch_width"]
    assert small["batch_bytes"] < 1e9
    tables = 512 * 359 * 10 * 4  # devices, reference examples, classes, bytes
    assert large["run_bytes"] > tables
    spread = ddjax.sweep(**settings, gpus=8, gpu_gigabytes=0.9 * tables / 1e9).iloc[0]
    assert spread["accelerators"] == 8
    with pytest.raises(InputError, match=r"needs at least .* is available on a GPU; .* reference_size"):
        ddjax.sweep(**settings, gpus=1, gpu_gigabytes=0.9 * tables / 1e9)


@pytest.mark.parametrize("settings", [{"gpus": 2, "gpu_gigabytes": 80}, {"dry_run": True, "gpus": 2}])
def test_gpus_are_named_completely_and_only_for_a_dry_run(settings):
    with pytest.raises(InputError, match=r"need dry_run|give both"):
        ddjax.sweep(**SMALL, **settings)
