"""Random private algorithms, judged only by what they release.

The loss has no gradient, so each update is pure noise. Whatever ddjax accepts must release independent noise, with the
stated variance, and no more of it than the stated steps allow.
"""

import random
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ddjax
from ddjax.algorithms import ALGORITHMS, AlgorithmEntry
from ddjax.algorithms.registry import TRAINING
from ddjax.experiments import build
from ddjax.learning import round_keys
from ddjax.stacked import flatten_stacked

pytest.importorskip("dp_accounting")

N, EXAMPLES, INPUTS, ROUNDS, MOST_ROWS = 3, 10, 1500, 2, 40
X = np.random.default_rng(0).normal(size=(N + 1, EXAMPLES, INPUTS)).astype(np.float32)
Y = np.arange(EXAMPLES) % 2
DATA = {"train": [(x, Y) for x in X[:N]], "test": (X[N], Y)}

KEYS = [
    lambda key: key,
    lambda key: round_keys(key).train,
    lambda key: jax.random.split(key)[0],
    lambda key: jax.random.fold_in(key, 0),
    lambda key: jax.random.key(7),
]
DEVICES = [
    lambda key: slice(None),
    lambda key: slice(1, N),
    lambda key: np.array([2, 0]),
    lambda key: jnp.tile(jnp.arange(N), 2),
    lambda key: jnp.array([-1, N - 1, N + 5]),  # three names of the last device
    lambda key: jax.random.randint(key, (N + 1,), 0, N),
]


def join(*releases):
    return jax.tree.map(lambda *parts: jnp.concatenate(parts), *releases)


def merge_axes(releases):
    return jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), releases)


def in_branches(train):
    return jax.lax.cond(jnp.ones(()) > 0, train, train, 0.0)


def jitted_twice(train):
    jitted = jax.jit(train)
    return join(jitted(0.0), jitted(1.0))


def in_while_loop(train):
    def step(carry):
        return carry[0] + 1, train(0.0), carry[1]

    zeros = jax.tree.map(jnp.zeros_like, jax.eval_shape(train, 0.0))
    return join(*jax.lax.while_loop(lambda carry: carry[0] < 2, step, (0, zeros, zeros))[1:])


def with_tangent(train):
    (updates, *rest), (tangents, *_) = jax.jvp(train, (0.0,), (1.0,))
    return join((updates, *rest), (tangents, *rest))


def with_gradient(train):
    gradients, rest = jax.grad(lambda shift: (lambda x, *rest: (x.sum(), rest))(*train(shift)), has_aux=True)(0.0)
    return jnp.full((len(rest[0]), 2 * INPUTS + 2), gradients), *rest


def under_other_gradient(transform):
    """The derivative does not pass through the training, but JAX rewrites the program that contains it."""

    def run(train):
        def scaled(factor):
            releases = transform(lambda shift: (lambda x, *rest: (factor * x, *rest))(*train(shift)))
            return releases[0].sum(), releases

        return jax.grad(scaled, has_aux=True)(1.0)[1]

    return run


def in_scan(train):
    return merge_axes(jax.lax.map(lambda _: train(0.0), jnp.arange(2)))


# Each takes a function from a shift of the parameters to releases.
HONEST = [
    lambda train: train(0.0),
    lambda train: join(train(0.0), train(1.0)),
    lambda train: jax.jit(train)(0.0),
    lambda train: jax.checkpoint(train)(0.0),
    in_branches,
    under_other_gradient(lambda train: jax.jit(train)(0.0)),
]
DOUBTFUL = [
    jitted_twice,
    in_scan,
    in_while_loop,
    with_tangent,
    with_gradient,
    lambda train: merge_axes(jax.lax.map(train, jnp.arange(2.0))),
    lambda train: merge_axes(jax.vmap(train)(jnp.arange(2.0))),
    lambda train: jax.jit(lambda: merge_axes(jax.vmap(jax.jit(train))(jnp.arange(2.0))))(),
    under_other_gradient(jitted_twice),
    under_other_gradient(in_scan),
]


class State(NamedTuple):
    round: jax.Array
    devices: Any
    releases: Any


def make_algorithm(population, calls, counts_rounds=True):
    (group,) = population.groups

    def release(key, state, problem, make_key, choose, has_streams, transform):
        def train(shift):
            ids = choose(key)
            owners = jnp.arange(N)[ids]
            before = jax.tree.map(lambda leaf: leaf[ids], state.devices[0])
            before = before._replace(params=jax.tree.map(lambda leaf: leaf + shift, before.params))
            streams = jnp.arange(len(owners)) if has_streams else None
            after, _ = population.train_group(group, make_key(key), 0, before, problem, ids, streams=streams)
            updates = flatten_stacked(after.params) - flatten_stacked(before.params)
            return updates, owners, (owners == owners[:, None]).sum(1)

        return transform(train)

    def init(key, problem):
        releases = jnp.zeros((MOST_ROWS, 2 * INPUTS + 2)), *jnp.zeros((2, MOST_ROWS), int)
        return State(jnp.zeros((), jnp.int32), population.init(key), releases)

    def round(key, state, problem):
        releases = join(*(release(key, state, problem, *call) for call in calls))
        releases = jax.tree.map(lambda old, new: old.at[: len(new)].set(new), state.releases, releases)
        info = ddjax.types.Info(jnp.zeros(N), jnp.zeros(N), jnp.ones(N, jnp.int32), ddjax.types.Traffic())
        return State(state.round + counts_rounds, state.devices, releases), info

    return ddjax.local(population)._replace(init=init, round=round, extras={"shared": ("releases",)})


def zero_loss(outputs, y):
    return 0 * outputs.sum(-1)


def check_releases(calls, local_steps=1, counts_rounds=True):
    entry = AlgorithmEntry(
        "generated", lambda population: make_algorithm(population, calls, counts_rounds), uses=TRAINING
    )
    ALGORITHMS.add(entry)
    settings = {"dataset": DATA, "models": "linear", "loss": zero_loss, "standardize": "none", "host_devices": 1}
    settings |= {"rounds": ROUNDS, "local_steps": local_steps, "learning_rate": 1.0, "batch_size": 0, "seed": 0}
    experiment = build(**settings, algorithm="generated", epsilon=1)
    simulation = experiment.simulation
    key = jax.random.key(0)
    state = simulation.init(key)
    releases = []
    for rounds in range(1, ROUNDS + 1):
        state, _ = simulation.advance(key, state, simulation.zeros(), rounds)
        releases.append(jax.tree.map(np.array, state.releases))
    updates, owners, copies = map(np.concatenate, zip(*releases, strict=True))
    updates, owners, copies = (x[copies > 0] for x in (updates, owners, copies))

    assert abs(np.corrcoef(updates) - np.eye(len(updates))).max() < 0.1  # five standard deviations
    stated = local_steps * (float(experiment.problem.protection.noise_multiplier[0]) / EXAMPLES) ** 2
    np.testing.assert_allclose(updates.var(1), copies * stated, rtol=0.13)
    # As `train_group` says, the rows of one device in a call have more noise, and cost one step together.
    assert np.bincount(owners, local_steps / copies).max() <= experiment.private_steps + 1e-6


def draw_call(rng, transform):
    return rng.choice(KEYS), rng.choice(DEVICES), rng.random() < 0.5, transform


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(n, marks=pytest.mark.second_tier("training")) for n in range(2, 12))]
)
def test_an_honest_algorithm_is_accepted_and_its_noise_is_independent_and_counted(seed):
    rng = random.Random(seed)
    check_releases([draw_call(rng, transform) for transform in rng.sample(HONEST, 3)], local_steps=1 + seed % 2)


@pytest.mark.parametrize("seed", range(len(DOUBTFUL)))
def test_any_other_algorithm_is_refused_or_just_as_safe(seed):
    rng = random.Random(seed)
    try:
        check_releases([draw_call(rng, DOUBTFUL[seed])])
    except ddjax.InputError as error:
        assert "noise" in str(error)  # noqa: PT017


@pytest.mark.second_tier("training")
def test_the_noise_depends_neither_on_the_default_generator_nor_on_the_algorithm_s_count_of_rounds():
    with jax.default_prng_impl("unsafe_rbg"):
        check_releases([(KEYS[0], DEVICES[0], False, HONEST[1])], local_steps=2, counts_rounds=False)
