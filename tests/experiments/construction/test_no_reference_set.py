"""`reference_dataset="none"`: devices hold all training examples."""

import numpy as np
import pytest
from testlib.commands import FAST, call, summary
from testlib.records import plain_record

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.experiments import Settings, build

SMALL = {"devices": 4, "models": "linear", "rounds": 2, "reference_dataset": "none"}


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    "more",
    [
        {"algorithm": "dsgd", "clock": "lan", "new_devices": 0.25},
        {"algorithm": "fedavg", "feature_shift": "noise:0.1", "private_test": 0.2},
        {"algorithm": "local", "dataset": "synthetic_regression"},
    ],
)
def test_a_run_without_a_reference_set(more):
    experiment = build(Settings(**SMALL, **more))
    assert len(experiment.problem.reference) == 0
    assert np.isfinite(experiment.run()[-1].score).all()


@pytest.mark.second_tier("integration")
def test_devices_get_all_examples_and_disagree_on_the_test_inputs(tmp_path):
    assert call(*FAST, "--algorithm=local", "--reference_dataset=none", f"--output_dir={tmp_path}") == 0
    digits, run = ddjax.load_dataset("digits"), ddjax.load_run(tmp_path)
    assert build(Settings(**SMALL, algorithm="local")).problem.private_counts.sum() == len(digits.x_train)
    assert run.examples(digits.x_train).mean() == pytest.approx(0, abs=1e-5)
    s = np.stack([run.models[device](digits.x_test) for device in range(4)])
    assert summary(tmp_path)["disagreement"] == pytest.approx(((s - s.mean(0)) ** 2).sum(-1).mean(), rel=1e-4)


def test_algorithms_that_learn_from_a_reference_set_keep_it(tmp_path, capsys):
    keeping = {name for name in ALGORITHMS if "reference_dataset" not in plain_record(algorithm=name, **SMALL).used}
    learning = "distillation server_distillation fedmd ds_fl kt_pfl fedct fedct_neighbors idkd corlsr co_regularization"
    assert keeping == {
        *learning.split(),
        "feddf",
        "compressed_feddf",
        "student_distillation",
        "cmfd",
        "dual_distillation",
        "augmented_distillation",
        "async_distillation",
    }
    assert call(*FAST, "--reference_dataset=none", f"--output_dir={tmp_path}") == 0
    printed = capsys.readouterr().out
    assert "--reference_dataset=none is ignored, because the algorithm or a setting needs a reference set" in printed
    assert "not used:" not in printed
