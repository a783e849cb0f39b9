"""Presets of algorithms have an effect, and a stored sweep keeps those with which it began."""

import dataclasses
import json

import pandas as pd
import pytest
from testlib.commands import sweep
from testlib.released_files import copied
from testlib.tiny_runs import base_settings
from testlib.variations import find_difference

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.experiments import build
from ddjax.settings import flag_files

pytestmark = pytest.mark.usefixtures("sketched", "reused_programs")

IRIS = "--devices=4 --eval_every=10 --models=linear --dataset=iris.csv --target_column=species --reference_size=24"
AUGMENTED = (
    "--devices=4 --host_devices=1 --eval_every=10 --models=linear --examples_per_device=16 --eval_examples=64 "
    "--reference_size=32 --reference_batch_size=8 --augment=crop:1 --rounds=20"
)


def read_weight(folder):
    return json.loads((folder / "config.json").read_text("utf-8"))["flags"]["distillation_weight"]


@pytest.mark.second_tier("released")
def test_the_default_weight_depends_on_augmentation_unless_it_is_given(tmp_path, capsys):
    settings = base_settings("distillation", dataset="digits", augment="crop:1", rounds=1)
    assert build(**settings).settings.distillation_weight == 6
    assert build(**settings, distillation_weight=10.0).settings.distillation_weight == 10
    assert build(**settings | {"algorithm": "augmented_distillation"}).settings.distillation_weight == 10
    ddjax.train(**settings | {"verbose": True}, output_dir=tmp_path)
    assert read_weight(tmp_path) == 6
    assert "distillation_weight=6, because" in capsys.readouterr().out
    results = ddjax.sweep(**settings | {"augment": ["", "crop:1"]})
    assert results.groupby("augment")["distillation_weight"].max().to_dict() == {"": 10, "crop:1": 6}


def test_a_finished_sweep_with_a_corrected_error_keeps_its_weight_and_its_plan(tmp_path, capsys):
    folder = copied("294d11f4", "sweeps/augmented", tmp_path)
    plan = (folder / "sweep.json").read_bytes()
    assert sweep(*AUGMENTED.split(), f"--output_dir={folder}") == 0
    said = "".join(capsys.readouterr())
    assert "1 run; 1 done already" in said
    assert "left the reference images as they were" in said
    assert pd.read_csv(folder / "results.csv")["distillation_weight"].eq(10).all()
    assert sweep(*AUGMENTED.split(), "--seeds=2", f"--output_dir={folder}") == 2
    assert (folder / "sweep.json").read_bytes() == plan


@pytest.mark.second_tier("released")
@pytest.mark.parametrize("commit", ["9ea86058", "ff833ea3"])
def test_a_released_sweep_keeps_its_recommended_values(tmp_path, monkeypatch, capsys, commit):
    monkeypatch.chdir(tmp_path)
    flags = f"{IRIS} --rounds=20 --algorithm=fedavg,augmented_distillation --recommended --private_test=0.3".split()
    flags.append(f"--output_dir={copied(commit, 'sweeps/systems', tmp_path)}")
    for _ in range(2):  # the first call records the presets
        assert sweep(*flags) == 0
        said = capsys.readouterr().out
        assert "2 runs; 2 done already" in said
        assert ("keep the values of --distillation_weight" in said) == (commit == "9ea86058")
    assert sweep(*flags, "--rounds=21") == 2


@pytest.mark.second_tier("released")
def test_a_released_sweep_keeps_its_constant_weight_and_a_new_one_is_not_mistaken_for_it(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    flags = f"{IRIS} --rounds=20 --host_devices=1 --reference_batch_size=8 --private_test=0.3".split()
    folder = copied("bc3b1599", "sweeps/recommended", tmp_path)
    stored = "--algorithm=distillation,async_distillation", "--recommended", "--seeds=2", f"--output_dir={folder}"
    for _ in range(2):
        assert sweep(*flags, *stored) == 0
        said = " ".join(capsys.readouterr().out.split())
        assert "4 runs; 4 done already" in said
        assert "--polyak_limit" in said
    assert sweep(*flags, *stored, "--polyak_limit=1") == 2
    assert sweep(*flags, "--output_dir=new", "--distillation_weight=10") == 0
    assert sweep(*flags, "--output_dir=new") == 2


def test_a_released_sweep_keeps_its_packaged_flag_file(tmp_path, capsys):
    _, folder = (copied("9ea86058", f"sweeps/{name}", tmp_path) for name in ("packaged-trials", "packaged"))
    flags = "--flagfile=soft_decisions_1024 --devices=4 --topology=ring --dataset=digits --reference_size=80 --seeds=1"
    flags += " --validation_examples=40 --eval_examples=40 --rounds=4,1,4 --learning_rate=0.1"
    assert sweep(*flags.split(), f"--output_dir={folder}") == 0
    assert capsys.readouterr().out.count("3 runs; 3 done already") == 2


def test_a_released_study_is_continued(tmp_path, capsys):
    settings = {"algorithm": "fedavg", "dataset": "quadratic", "devices": 4, "learning_rate": 0.5, "rounds": 100}
    ddjax.convergence(**settings, target_error=1e-6, output_dir=copied("ff833ea3", "sweeps/study", tmp_path))
    assert "1 run; 1 done already" in capsys.readouterr().out


def test_a_tuned_study_continues_with_the_defaults_of_its_release(tmp_path, capsys):
    settings = {"algorithm": "scaffold", "dataset": "quadratic", "devices": 4, "rounds": 100, "target_error": 1e-4}
    folder = copied("scaffold_study", "studies/target", tmp_path)
    ddjax.convergence(**settings, seeds=2, output_dir=folder)
    assert "2 runs; 1 done already" in capsys.readouterr().out
    configs = [json.loads(path.read_text("utf-8")) for path in folder.glob("cells/*/config.json")]
    assert [config["flags"]["local_steps"] for config in configs] == [1, 1]


def test_a_sweep_grows_with_its_presets_after_an_upgrade(tmp_path, monkeypatch):
    monkeypatch.setattr(flag_files, "PUBLISHED", tmp_path)
    settings = base_settings("fedavg", rounds=None, flagfile="short", recommended=True, output_dir=tmp_path / "sweep")
    for version in (1, 2):
        (tmp_path / "short.flags").write_text(f"--rounds={version}", "utf-8")
        monkeypatch.setitem(ALGORITHMS["fedavg"].recommended, "local_epochs", version)
        results = ddjax.sweep(**settings, seeds=version)
    assert results.query("round > 0")[["seed", "round", "local_epochs"]].to_numpy().tolist() == [[0, 1, 1], [1, 1, 1]]


@pytest.mark.second_tier("released")
def test_the_presets_of_an_entry_apply_in_a_run_and_in_a_sweep(tmp_path):
    presets = {"learning_rate": 0.001, "rounds": 3, "devices": 3}
    ALGORITHMS.add(ALGORITHMS["fedavg"].named("short", **presets))
    settings = base_settings("short", **dict.fromkeys(presets))
    expected = ddjax.train(**base_settings("fedavg", **presets)).summary["loss"]
    for _ in range(2):
        assert ddjax.train(**settings, output_dir=tmp_path, resume=True).summary["loss"] == expected
    results = ddjax.sweep(**settings)
    assert results["loss"].iloc[-1] == pytest.approx(expected)
    assert ddjax.report(results).table().index.tolist() == ["short"]
    with pytest.raises(ddjax.InputError, match="short fixes rounds=3"):
        ddjax.train(**settings | {"rounds": 7})


def test_the_default_learning_rate_of_an_entry_applies():
    ALGORITHMS.add(dataclasses.replace(ALGORITHMS["fedavg"], name="slow", defaults={"learning_rate": 0.125}))
    assert not find_difference(build(**base_settings("slow", learning_rate=None)), build(**base_settings("fedavg")))
