"""What a run counts and says for an `Algorithm` that a user has built by hand."""

import contextlib

import jax.numpy as jnp
import optax
import pytest

import ddjax
from ddjax.algorithms import AlgorithmEntry
from ddjax.algorithms.registry import TRAINING
from ddjax.learning import distill_on_reference
from ddjax.types import DevicesState, Info

SMALL = {"models": "linear", "devices": 2, "rounds": 1, "eval_every": 1000, "host_devices": 1, "verbose": False}
SMALL |= {"eval_examples": 16}


def make_entry(count=1, finish=lambda decisions: decisions, distills=False):
    def build(population, period=3):
        def round(key, state, problem):
            devices, phase = population.train(key, state.round, state.devices, problem)
            if distills:
                lesson = problem.reference[:], population.predict(devices, problem.reference[:])
                devices, _ = distill_on_reference(
                    population, key, state.round, devices, problem, *lesson, optax.softmax_cross_entropy, 1
                )
            sent = ddjax.Traffic(up={"number": jnp.full(2, count)})
            return DevicesState(state.round + 1, devices), Info(phase.loss, 0 * phase.loss, phase.steps, sent)

        return ddjax.Algorithm(
            lambda key, problem: DevicesState(jnp.int32(0), population.init(key)),
            round,
            lambda state, x: finish(population.predict(state.devices, x)),
            lambda problem: ddjax.Traffic(up={"number": 4}),
        )

    return AlgorithmEntry("by_hand", build, uses=TRAINING)


@pytest.mark.parametrize("count", [jnp.int32(2**31 - 1), jnp.uint8(200), jnp.float32(2**23 + 1)], ids=str)
def test_counts_do_not_overflow_between_evaluations(count):
    run = ddjax.train(**SMALL | {"rounds": 7}, algorithm=make_entry(count))
    assert run.summary["bytes_sent_total"] == 7 * 2 * 4 * int(count)


@pytest.mark.parametrize("has_own_predict", [False, True])
def test_predict_is_refused_if_the_algorithm_was_scored_with_other_predictions(has_own_predict):
    entry = make_entry(finish=lambda decisions: decisions[::-1]) if has_own_predict else make_entry()
    run = ddjax.train(**SMALL, algorithm=entry)
    assert run.summary["models"].get("own_predict", False) == has_own_predict
    with pytest.raises(ddjax.InputError, match="own function") if has_own_predict else contextlib.nullcontext():
        run.predict(ddjax.load_dataset("digits").x_test[:2])


def test_an_algorithm_that_reads_the_reference_set_is_not_told_to_drop_it(capsys):
    ddjax.train(**SMALL | {"verbose": True}, algorithm=make_entry(distills=True))
    assert "uses no reference set" not in "".join(capsys.readouterr())
    with pytest.raises(ddjax.InputError, match="reads the reference set"):
        ddjax.train(**SMALL, algorithm=make_entry(distills=True), reference_dataset="none")


def test_an_undeclared_argument_gets_the_remedy():
    with pytest.raises(ddjax.InputError, match="declare it in the entry of by_hand"):
        ddjax.train(**SMALL, algorithm=make_entry(), period=5)
