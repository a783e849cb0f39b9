"""Exchanges of parameters between rounds of distillation, and the price of the reference set."""

import jax
import pytest
from testlib.commands import settings
from testlib.small import close, compressor

import ddjax
from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.runs.descriptions.messages import message_lines

IMAGES, PIXELS = 359, 64  # a quarter of the digits, and the bytes of one
LEARNING_FROM_IT = (
    *("distillation", "server_distillation", "corlsr", "fedmd", "ds_fl"),
    *("fedct", "fedct_neighbors", "idkd", "kt_pfl"),
)
OTHERS = ("co_regularization", "dsgd", "dynamic_averaging", "fedavg", "gossip", "local", "relaysgd", "scaffold")


def price(*flags):
    return build(settings("--devices=4", "--models=linear", *flags)).simulation.reference_bytes


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("name", LEARNING_FROM_IT + OTHERS)
def test_only_systems_that_use_the_reference_set_pay_for_it(name):
    flags = [f"--algorithm={name}", *(["--topology=path"] if name == "relaysgd" else [])]
    assert price(*flags) == (4 * IMAGES * PIXELS if name in LEARNING_FROM_IT else 0)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (["--reference_dataset=noise"], 0),
        (["--reference_size=100", "--reference_known=0.5"], 4 * 50 * PIXELS),
        (["--algorithm=fedmd", "--pretraining_steps=5"], 4 * IMAGES * (PIXELS + 4)),  # with a label for each
        (["--dataset=synthetic_regression", "--reference_size=100"], 4 * 100 * 4 * 10),
    ],
)
def test_what_a_device_receives_is_counted_as_it_is_stored(flags, expected):
    assert price(*flags) == expected


def test_an_exchange_of_parameters_is_described_with_its_period():
    built = build(settings("--devices=4", "--models=linear", "--parameters_every=64", "--compressor=uint8"))
    decisions, parameters = message_lines(built, 64)
    assert "648 bytes to a neighbour: 64 soft decisions of 10 classes, compressed by uint8;" in decisions
    assert "658 bytes to a neighbour: parameters, every 64 rounds, compressed by uint8;" in parameters


@pytest.mark.second_tier("integration")
def test_each_exchange_has_the_defaults_of_its_quantity():
    """The defaults of choco are other ones for parameters than for soft decisions."""
    flags = ("--devices=4", "--models=linear", "--mixing=choco", "--consensus=tracking", "--parameters_every=2")
    built = build(settings(*flags))
    decisions, parameters = message_lines(built, 64)
    assert "compressed by top_k:0.1;" in decisions
    assert "compressed by top_k:0.01;" in parameters
    values = built.simulation.hyperparameters
    step, parameter_step = (float(values[name]) for name in ("choco_step_size", "parameter_choco_step_size"))
    # Top-k keeps δ = 1 − (1 − k/P)³ of a uniform message. A ring gets 4δ/3, and a quarter more for a tiny k.
    assert (step, parameter_step) == pytest.approx((4 / 3 * 0.271, 5 / 3 * 0.0297), rel=0.1)
    by_hand = ddjax.distillation(
        built.population,
        ddjax.choco(compressor("top_k:0.1"), step),
        reference_batch_size=64,
        consensus="tracking",
        parameters_every=2,
        draws_per_example=built.settings.draws_per_example,
        parameter_mixer=ddjax.choco(compressor("top_k:0.01"), parameter_step),
    )
    found = []
    for simulation in (built.simulation, ddjax.Simulation(by_hand, built.problem)):
        key = jax.random.key(0)
        state, _ = simulation.advance(key, simulation.init(key), simulation.zeros(), 4)
        found.append(state.devices)
    close(*found)
    one = build(settings(*flags, "--compressor=top_k:0.5", "--choco_step_size=0.2"))
    assert all("compressed by top_k:0.5;" in line for line in message_lines(one, 64))
    assert one.simulation.hyperparameters["parameter_choco_step_size"] == 0.2


def test_a_period_beyond_the_last_round_is_refused():
    with pytest.raises(InputError, match="parameters_every 64 lies beyond the last round, 50, so no parameters"):
        build(settings("--parameters_every=64", "--rounds=50"))
