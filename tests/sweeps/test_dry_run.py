"""The dry run of a sweep, against what the real sweep then does."""

import json
import re

import numpy as np
import pandas as pd
import pytest

import ddjax
from ddjax.cli.sweep import main
from ddjax.errors import InputError
from ddjax.sweeps import estimates, requirements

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
    assert 500 < int(re.search(r"request (\d+) MB per process", output)[1]) <= 1000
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


@pytest.mark.parametrize("settings", [{"precision": "tf32", "cuda_graph": True}, {"precision": "bfloat16"}])
def test_a_plan_for_gpus_takes_their_settings_but_a_plan_for_a_cpu_does_not(settings):
    settings = SMALL | settings | {"algorithm": "local", "devices": 4, "dry_run": True}
    assert len(ddjax.sweep(**settings, gpus=1, gpu_gigabytes=80)) == 1
    with pytest.raises(InputError, match=r"only (available on|for) GPUs"):
        ddjax.sweep(**settings)


@SECOND_TIER
@pytest.mark.parametrize(
    ("variable", "value"), [("XLA_PYTHON_CLIENT_PREALLOCATE", "false"), ("XLA_CLIENT_MEM_FRACTION", "0.75")]
)
def test_a_plan_for_gpus_counts_on_what_jax_may_use(monkeypatch, variable, value):
    monkeypatch.setenv(variable, value)
    with pytest.raises(InputError, match="3 MB is available on a GPU"):
        ddjax.sweep(**SMALL, algorithm="distillation", devices=512, dry_run=True, gpus=1, gpu_gigabytes=0.004)


def test_every_shard_of_gpus_gets_runs():
    settings = SMALL | {"algorithm": "local", "devices": 4, "rounds": 3000, "seeds": 40, "dry_run": True}
    plan = ddjax.sweep(**settings, gpus=1, gpu_gigabytes=80, shard="0/20")
    assert plan.attrs["busy_shards"] == 20
    assert plan["batch_width"].tolist() == [2]


@SECOND_TIER
def test_the_size_of_the_results_counts_the_local_test_sets(tmp_path):
    settings = SMALL | {"algorithm": "local", "devices": 100, "partition": "overlapping_iid", "rounds": 2}
    settings |= {"examples_per_device": 2000, "private_test": 0.25}
    predicted = ddjax.sweep(**settings, dry_run=True).attrs["result_bytes"]
    ddjax.sweep(**settings, output_dir=tmp_path)
    written = sum(map(len, read_folder(tmp_path / "cells").values()))
    assert written <= predicted <= 2 * written


def test_the_peak_grows_with_the_programs_until_the_cache_is_full():
    memory = requirements.Memory(process=0, host=0, accelerator=0, accelerators=1, checkpoint=0, data=0, compiling=1)
    one, kept, more = (requirements.estimate_host_peak([[memory]] * count, 1, 0) for count in (1, 32, 100))
    assert kept == more == 32 * one > 0


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("hardware", [{}, {"gpus": 1, "gpu_gigabytes": 80}])
def test_the_peak_has_the_copies_that_writing_a_checkpoint_makes(hardware):
    """A run with 2.7 GB of state took 11.6 GB while it saved that state, and 4.6 GB while it trained."""
    settings = SMALL | {"algorithm": "local", "models": "mlp", "optimizer": "adam", "partition": "overlapping_iid"}
    plan = ddjax.sweep(**settings, devices=5000, examples_per_device=4, dry_run=True, **hardware)
    state = plan.attrs["checkpoint_bytes"] / 2  # the disk holds two checkpoints
    assert state > 5e8
    assert plan.attrs["host_bytes"] > (3 if hardware else 4) * state


def test_a_request_leaves_a_margin_but_is_not_doubled_by_rounding():
    for peak in np.geomspace(4e8, 1e12, 500):
        assert 1.25 * peak < requirements.choose_request(peak) < 1.75 * peak


@pytest.mark.parametrize(
    ("settings", "name"),
    [
        ({"shard": "0/1000000000"}, "shard"),
        ({"shard": "0/" + "9" * 5000}, "shard"),
        ({"gpus": 10**9, "gpu_gigabytes": 80}, "gpus"),
        ({"gpus": 1, "gpu_gigabytes": 10**9}, "gpu_gigabytes"),
        ({"seeds": 10**9}, "seeds"),
        ({"host_devices": 10**9}, "host_devices"),
    ],
)
def test_huge_counts_are_refused_by_name(settings, name):
    with pytest.raises(InputError, match=name):
        ddjax.sweep(**SMALL, **settings, dry_run=True)


@pytest.mark.parametrize("settings", [{"gpus": 2, "gpu_gigabytes": 80}, {"dry_run": True, "gpus": 2}])
def test_gpus_are_named_completely_and_only_for_a_dry_run(settings):
    with pytest.raises(InputError, match=r"need dry_run|give both"):
        ddjax.sweep(**SMALL, **settings)
