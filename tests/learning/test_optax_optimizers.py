"""Users' Optax optimizers take the steps of a plain loop, or are refused with the reason."""

import functools

import jax
import numpy as np
import optax
import pytest
from optax import contrib

import ddjax
from ddjax.errors import InputError
from ddjax.learning import OPTIMIZERS
from ddjax.learning.optimizers import set_schedule_count
from ddjax.learning.pure_model import optimizer_steps

RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(16, 4)).astype(np.float32), np.arange(16) % 3
START = {"kernel": RNG.normal(size=(4, 3)).astype(np.float32), "bias": np.ones(3, np.float32)}
RATE = optax.linear_schedule(0.1, 0.01, 6)
WRAPPED = {
    "MultiSteps": lambda: optax.MultiSteps(optax.adam(RATE), 2),
    "MultiSteps of growing length": lambda: optax.MultiSteps(optax.sgd(RATE), lambda update: update + 1),
    "MultiSteps twice": lambda: optax.MultiSteps(optax.MultiSteps(optax.sgd(RATE), 2), 2),
    "apply_every": lambda: optax.chain(optax.apply_every(2), optax.sgd(RATE)),
    "apply_if_finite": lambda: optax.apply_if_finite(optax.sgd(RATE), 3),
    "conditionally_mask": lambda: optax.conditionally_mask(optax.sgd(RATE), lambda step: step % 2 == 0),
    "conditionally_transform": lambda: optax.conditionally_transform(optax.sgd(RATE), lambda step: step > 1),
    "inject_hyperparams": lambda: optax.inject_hyperparams(optax.sgd)(RATE),
    "masked": lambda: optax.adamw(RATE, weight_decay=0.5, mask={"kernel": True, "bias": False}),
    "partition": lambda: optax.partition({0: optax.sgd(RATE), 1: optax.set_to_zero()}, {"kernel": 0, "bias": 1}),
    "sam": lambda: contrib.sam(optax.sgd(RATE), optax.chain(contrib.normalize(), optax.sgd(0.1))),
    "mechanize": lambda: contrib.mechanize(optax.sgd(RATE)),
}
CONTRIBUTED = "acprop ademamix adopt dadapt_adamw dog dowg muon prodigy"
WRAPPED |= {name: functools.partial(getattr(contrib, name), RATE) for name in CONTRIBUTED.split()}
WRAPPED |= {name: functools.partial(entry.build, RATE) for name, entry in OPTIMIZERS.own.items()}
WRAPPED["fromage"] = lambda: optax.fromage(0.1)  # in Optax 0.2.6, the schedule of its weight decay stands still


def init(key, x):
    return START


def apply(params, x):
    return x @ params["kernel"] + params["bias"]


def gradient(params):
    return jax.grad(lambda params: optax.softmax_cross_entropy_with_integer_labels(apply(params, X), Y).mean())(params)


def plain_loop(optimizer, steps):
    def step(carry, _):
        updates, state = optimizer.update(gradient(carry[0]), carry[1], carry[0])
        return (optax.apply_updates(carry[0], updates), state), None

    return jax.jit(lambda: jax.lax.scan(step, (START, optimizer.init(START)), length=steps)[0][0])()


def train(optimizer, **settings):
    """Train devices on whole datasets with the same gradient, so that averages change nothing."""
    return ddjax.train(
        **{"algorithm": "fedavg", "local_steps": 2, "rounds": 3, "optimizer": optimizer} | settings,
        dataset={"train": [(X, Y), (X, Y)], "test": (X[::-1] + 1, Y)},
        models=(init, apply),
        batch_size=0,
        standardize="none",
        reference_dataset="none",
        verbose=False,
    )


def assert_same(params, expected):
    for name in START:
        np.testing.assert_allclose(params[name], expected[name], atol=2e-5)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("name", WRAPPED)
def test_steps_whose_count_a_round_sets_are_those_of_a_plain_loop(name):
    optimizer = WRAPPED[name]()
    restart, update = optimizer_steps(optimizer, lambda params: params)

    def step(number, device):
        return update(device._replace(optimizer=set_schedule_count(device.optimizer, number)), gradient(device.params))

    assert_same(jax.jit(lambda: jax.lax.fori_loop(0, 8, step, restart(START)).params)(), plain_loop(optimizer, 8))


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    ("algorithm", "local_steps", "optimizer"),
    [
        ("dsgd", 1, WRAPPED["MultiSteps"]()),
        ("fedavg", 2, optax.MultiSteps(optax.sgd(0.1), 2)),
    ],
)
def test_a_run_takes_the_steps_of_a_plain_loop(algorithm, local_steps, optimizer):
    run = train(optimizer, algorithm=algorithm, local_steps=local_steps, rounds=6 // local_steps)
    assert_same(run.variables(), plain_loop(optimizer, 6))


@pytest.mark.second_tier("training")
def test_a_schedule_of_the_weight_decay_continues_when_fedavg_restarts_the_optimizer():
    run = train(optax.chain(optax.add_decayed_weights(RATE), optax.sgd(0.1)), local_steps=1, rounds=6)
    decay = optax.inject_hyperparams(optax.add_decayed_weights)(RATE)
    assert_same(run.variables(), plain_loop(optax.chain(decay, optax.sgd(0.1)), 6))


@pytest.mark.second_tier("training")
def test_a_schedule_of_rounds_counts_rounds_inside_multisteps():
    run = train(
        lambda rate: optax.MultiSteps(optax.sgd(rate), 2), learning_rate=0.1, learning_rate_schedule="steps:0.5:1+2"
    )
    assert_same(run.variables(), plain_loop(optax.sgd(lambda update: 0.1 * 0.5**update), 3))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "settings", "reason"),
    [
        (optax.MultiSteps(optax.sgd(0.1), 4), {"local_steps": 1}, "discard the steps that MultiSteps has not yet"),
        (WRAPPED["apply_every"](), {"algorithm": "ditto", "local_steps": 3}, "discard the steps that ApplyEvery"),
        (WRAPPED["MultiSteps"](), {}, "restarts the optimizer in each round, and with it the schedule inside"),
        (WRAPPED["MultiSteps"](), {"algorithm": "qffl"}, "need an update in every step"),
        (contrib.prodigy, {"learning_rate_schedule": "cosine"}, "with it this optimizer's schedule"),
        (optax.lbfgs(), {}, "the optimizer fails: .* 'value'"),
        (optax.lookahead(optax.sgd(0.1), 2, 0.5), {}, "the optimizer fails: .* 'fast'"),
        ("sgd", {"server_optimizer": optax.polyak_sgd()}, "the server_optimizer fails: .* 'value'"),
        (optax.stateless(lambda updates, _: jax.tree.map(lambda leaf: leaf.mean(0), updates)), {}, "have the shapes"),
    ],
)
def test_what_would_differ_from_a_plain_loop_is_refused(optimizer, settings, reason):
    with pytest.raises(InputError, match=reason):
        train(optimizer, **settings)


@pytest.mark.parametrize("setting", ["optimizer", "server_optimizer"])
def test_a_schedule_free_optimizer_is_refused(setting):
    with pytest.raises(InputError, match="schedule-free"):
        train(**{"optimizer": "sgd", setting: contrib.schedule_free_sgd(RATE)})
