"""A further call of `ddjax.train` reuses programs only where that changes no result."""

import jax
import pytest

import ddjax
from ddjax.api import functions
from ddjax.experiments.construction import experiment

SMALL = {"devices": 4, "models": "linear", "algorithm": "dsgd", "rounds": 5, "eval_examples": 32, "verbose": False}
SMALL |= {"host_devices": 1}  # on several, the rate is a constant of the programs


@pytest.fixture
def traced(monkeypatch):
    """The simulations that were built anew."""
    simulations = []
    build = experiment.Simulation

    def record(*arguments, **options):
        simulations.append(build(*arguments, **options))
        return simulations[-1]

    monkeypatch.setattr(experiment, "Simulation", record)
    return simulations


def test_another_rate_and_seed_give_the_results_of_a_first_call(monkeypatch, traced):
    ddjax.train(**SMALL, learning_rate=0.1, seed=0)
    further = ddjax.train(**SMALL, learning_rate=0.3, seed=1)
    assert len(traced) == 1
    monkeypatch.setattr(functions, "_LAST_PROGRAMS", None)
    first = ddjax.train(**SMALL, learning_rate=0.3, seed=1)
    columns = ["loss", "accuracy_mean", "disagreement", "bytes_sent_total"]
    assert further.metrics[columns].equals(first.metrics[columns])


@pytest.mark.second_tier("integration")
def test_another_option_of_jax_is_traced_again(traced):
    ddjax.train(**SMALL)
    with jax.threefry_partitionable(False):
        ddjax.train(**SMALL)
    assert len(traced) == 2


@pytest.mark.second_tier("integration")
def test_an_edit_of_the_users_code_is_never_missed():
    factors = [1.0]

    def loss(logits, labels):
        return factors[0] * jax.nn.logsumexp(logits, -1)

    before = ddjax.train(**SMALL, loss=loss, learning_rate=0.1).metrics["test_loss_mean"][0]
    factors[0] = 2.0
    after = ddjax.train(**SMALL, loss=loss, learning_rate=0.1).metrics["test_loss_mean"][0]
    assert after == pytest.approx(2 * before)
