"""The defaults that suit an algorithm: what a run chooses, says and records, and what it leaves alone."""

import dataclasses
from unittest import mock

import numpy as np
import pytest
from testlib.commands import cells
from testlib.records import decide_record

import ddjax
from ddjax.data import sharing
from ddjax.experiments import Settings, build
from ddjax.settings.record import Record

SMALL = {"models": "linear", "devices": 4, "host_devices": 1, "verbose": False}


def draw_classes(classes, rows=2000):
    rng = np.random.default_rng(0)
    y = np.arange(rows) % classes
    return (rng.normal(size=(classes, 16))[y] + 0.5 * rng.normal(size=(rows, 16))).astype("float32"), y


@pytest.mark.parametrize(
    ("keywords", "name", "expected"),
    [
        ({"algorithm": "fedprox"}, "local_steps", 5),
        ({"algorithm": "fedprox", "local_steps": 1}, "local_steps", 1),
        ({"algorithm": "fedprox", "local_epochs": 2}, "local_steps", 1),
        ({"algorithm": "fedavg"}, "local_steps", 1),
        ({"algorithm": "ds_fl"}, "local_epochs", 1),
        ({"algorithm": "ds_fl", "local_steps": 1}, "local_epochs", 0),
        ({"algorithm": "dsgd", "compressor": "sign"}, "mixing", "choco"),
        ({"algorithm": "dsgd", "compressor": "sign", "mixing": "average"}, "mixing", "average"),
        ({"algorithm": "dsgd", "compressor": "sign", "topology": "ring"}, "mixing", "choco"),
        ({"algorithm": "dsgd", "compressor": "uint8"}, "mixing", "average"),
        ({"algorithm": "dsgd", "compressor": "sign", "message_loss": 0.1}, "mixing", "average"),
        ({"algorithm": "dsgd", "models": "embedding_bag"}, "optimizer", "adam"),
        ({"algorithm": "dsgd", "models": "embedding_bag", "learning_rate": 0.5}, "optimizer", "adam"),
        ({"draws_per_example": 0}, "draws_per_example", 0),
    ],
)
def test_only_a_setting_that_was_not_given_gets_the_preferred_value(keywords, name, expected):
    assert getattr(decide_record(**keywords), name) == expected


def test_the_default_run_has_the_plain_defaults():
    assert decide_record() == Record(polyak_limit=1.0, draws_per_example=16)


@pytest.mark.parametrize(
    ("classes", "divergence", "warmup", "temperature"),
    [(10, "squared_euclidean", 0, 0.1), (11, "kl", 1000, 0.09), (100, "kl", 1000, 0.03)],
)
def test_the_loss_and_the_sharpening_follow_the_number_of_classes(classes, divergence, warmup, temperature):
    data = draw_classes(classes)
    record = decide_record(dataset=data)
    assert (record.divergence, record.distillation_warmup, record.polyak_limit) == (divergence, warmup, 1)
    assert decide_record(dataset=data, divergence=divergence).distillation_warmup == warmup
    assert decide_record(dataset=data, models="linear").distillation_warmup == 0
    assert decide_record(dataset=data, divergence="squared_euclidean").distillation_weight == 10
    assert decide_record(dataset=data, algorithm="ds_fl").sharpening_temperature == temperature


def test_a_copy_of_settings_keeps_every_value():
    settings = Settings(algorithm="fedprox", models="linear", devices=4)
    assert build(settings).settings.local_steps == 5
    assert build(dataclasses.replace(settings, local_steps=1)).settings.local_steps == 1


def test_planning_reads_a_file_once_for_all_numbers_of_devices(tmp_path):
    x, y = np.random.default_rng(0).normal(size=(500, 3)), np.arange(500) % 2
    np.savez(tmp_path / "data.npz", x_train=x[:400], y_train=y[:400], x_test=x[400:], y_test=y[400:])
    with mock.patch.object(sharing, "read_dataset", wraps=sharing.read_dataset) as reading:
        runs = cells(f"--dataset={tmp_path / 'data.npz'}", "--devices=4,8,16", "--seeds=2")
    assert (len(runs), reading.call_count) == (6, 1)


@pytest.mark.second_tier("integration")
def test_a_run_reads_its_data_once(tmp_path, monkeypatch):
    x, y = draw_classes(3, 4000)
    np.savez(tmp_path / "data.npz", x=x, y=y)
    reads = []
    read = sharing.read_dataset
    monkeypatch.setattr(sharing, "read_dataset", lambda *arguments: reads.append(1) or read(*arguments))
    ddjax.train(**SMALL, dataset=tmp_path / "data.npz", rounds=1)
    assert len(reads) == 1


@pytest.mark.parametrize(("algorithm", "examples"), [("fedavg", 300), ("distillation", 225)])
def test_owners_keep_their_examples_unless_a_reference_set_is_needed(algorithm, examples):
    x, y = draw_classes(3, 1500)
    data = {"train": [(x[n:1200:4], y[n:1200:4]) for n in range(4)], "test": (x[1200:], y[1200:])}
    experiment = build(dataset=data, algorithm=algorithm, models="linear")
    assert experiment.problem.private_counts.mean() == examples


@pytest.mark.second_tier("integration")
def test_distillation_gains_with_a_hundred_classes():
    options = SMALL | {"dataset": draw_classes(100, 5000), "devices": 8, "examples_per_device": 100, "rounds": 1000}
    scores = [ddjax.train(**options, algorithm=name).summary["accuracy_mean"] for name in ("local", "distillation")]
    assert scores[1] > scores[0] + 0.1


@pytest.mark.second_tier("integration")
def test_a_table_names_the_rule_the_mixer_and_the_steps_that_ran(tmp_path):
    grids = [
        {"algorithm": "distillation", "consensus": "neighbors"},
        {"algorithm": "dsgd", "compressor": "sign"},
        {"algorithm": "fedprox", "local_steps": 5},
    ]
    ddjax.sweep(**SMALL, grid=grids, rounds=2, output_dir=tmp_path / "sweep")
    table = ddjax.report(tmp_path / "sweep").table()
    text = table.to_string() + table.attrs["caption"]
    assert "Distillation, neighbors" in text
    assert "CHOCO" in text
    assert "local steps" in text.replace("_", " ").lower()
