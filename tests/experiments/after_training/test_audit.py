"""`--audit`: it notices what was memorized, and nothing where nothing was."""

import numpy as np
import pytest
from testlib.commands import FAST, call, rows, settings, summary

from ddjax.data.partitioning.local_tests import hold_out_local_tests
from ddjax.experiments import build
from ddjax.extensions.measurements.audit import run_membership_audit
from ddjax.extensions.measurements.canaries import canary_epsilon_bound

FAST_LEARNING = ["--learning_rate=0.3", "--distillation_weight=1", "--rounds=200"]


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    ("flags", "advantage", "epsilon"),
    [
        (FAST_LEARNING, 0.05, 0.3),
        ([*FAST_LEARNING, "--parameters_every=120"], 0.5, 1),
        # The server's average has forgotten what each device learned by heart and sent.
        (["--algorithm=fedavg", "--learning_rate=0.3", "--local_epochs=100", "--rounds=2"], 0.5, 1),
    ],
)
def test_random_labels_are_recognized_once_they_are_memorized(tmp_path, flags, advantage, epsilon):
    """Devices can learn the labels by heart, because the examples have more dimensions than a device has examples."""
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(640, 60)), rng.integers(2, size=640)
    np.savez(tmp_path / "data.npz", x_train=x[:600], y_train=y[:600], x_test=x[600:], y_test=y[600:])
    flags = [*flags, "--models=linear", "--devices=8", "--examples_per_device=40", "--reference_size=200"]
    flags += ["--partition=iid", "--eval_every=200", f"--dataset={tmp_path / 'data.npz'}"]
    experiment = build(settings("--audit", "--private_test=0.5", *flags))
    steps = experiment.iterate()
    first = next(steps)[0].state
    if experiment.record.entry.offers == "soft_decisions":
        ignorant = run_membership_audit(experiment.record, experiment.simulation, experiment.population, first)
        assert ignorant.advantage_low < 0 < ignorant.advantage_high
        assert ignorant.epsilon == 0
    *_, (_, last) = steps
    assert last.measured["audit"].advantage_low > advantage
    assert last.measured["audit"].epsilon > epsilon


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_canaries_notice_that_noise_is_missing():
    flags = ["--devices=8", "--models=linear", "--rounds=40", "--batch_size=32", "--epsilon=1", "--algorithm=dsgd"]
    experiment = build(settings(*flags, "--audit", "--private_test=0.1"))
    simulation, problem = experiment.simulation, experiment.simulation.problem
    assert canary_epsilon_bound(experiment.record, simulation, experiment.population) < 1
    silent = problem.protection._replace(noise_multiplier=0 * problem.protection.noise_multiplier)
    broken = simulation.with_problem(problem._replace(protection=silent), simulation.hyperparameters)
    assert canary_epsilon_bound(experiment.record, broken, experiment.population) > 2


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_a_run_reports_its_audit_after_the_last_round(tmp_path):
    flags = [*FAST, "--dataset=synthetic_regression", "--proxy=linear", "--private_test=0.4", "--audit", "--delta=1e-6"]
    assert call(*flags, f"--output_dir={tmp_path / 'run'}") == 0
    *before, last = rows(tmp_path / "run")
    assert [row["audit_advantage"] for row in before] == ["", ""]
    results = summary(tmp_path / "run")
    assert float(last["audit_advantage"]) == results["audit_advantage"]
    assert -1 <= results["audit_advantage_low"] < results["audit_advantage"] < results["audit_advantage_high"] <= 1


def test_an_audit_needs_held_out_examples_and_messages_that_it_understands(capsys):
    assert call(*FAST, "--audit") == 2
    assert "set --private_test" in capsys.readouterr().err
    assert call(*FAST, "--audit", "--private_test=0.4", "--algorithm=ditto") == 2
    assert "--audit does not work with ditto, because models stay" in capsys.readouterr().err


def test_coins_decide_which_examples_are_held_out():
    parts = np.split(np.arange(20_000), 1000)
    kept, held_out, holders = hold_out_local_tests(parts, 0.3, np.random.default_rng(0), coins=True)
    sizes = np.bincount(holders, minlength=1000)
    np.testing.assert_array_equal(np.sort(np.concatenate([*kept, held_out])), np.arange(20_000))
    assert sizes.mean() == pytest.approx(20 * 0.3, rel=0.05)
    assert sizes.var() == pytest.approx(20 * 0.3 * 0.7, rel=0.15)
