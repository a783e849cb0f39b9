"""Protected steps and their budget, against plain loops over examples, closed forms and the library's own examples."""

from functools import partial

import dp_accounting
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from scipy.stats import binom, norm
from testlib.small import BATCH, CLASSES, DEVICES, DIMENSIONS, make_learners, rounds, small_problem

import ddjax
from ddjax.backend.unstable import open_program, walk_equations
from ddjax.errors import InputError
from ddjax.learning import calibrate_dp_noise, round_keys, with_proxy
from ddjax.learning.accountant import other_epsilons
from ddjax.learning.dp_sgd import NoiseStream, Sample, make_poisson_sampler
from ddjax.learning.losses import softmax_cross_entropy
from ddjax.learning.sealing import PrivateCall
from ddjax.models import Dense, build_model
from ddjax.types import Capacity, Protection

RATE, DELTA = 0.2, 1e-3


class Twice(nnx.Module):
    """A user's model, whose only layer is applied twice."""

    def __init__(self, rngs):
        self.layer, self.out = Dense(DIMENSIONS, DIMENSIONS, rngs=rngs), Dense(DIMENSIONS, CLASSES, rngs=rngs)

    def __call__(self, x):
        return self.out(jnp.tanh(self.layer(jnp.tanh(self.layer(x)))))


class WithSoftmax(Twice):
    def __call__(self, x):
        return nnx.softmax(super().__call__(x))


@partial(jax.jit, static_argnums=1)
def normal(key, shapes):
    """Independent standard normal numbers in arrays of these shapes."""
    return [jax.random.normal(k, shape) for k, shape in zip(jax.random.split(key, len(shapes)), shapes, strict=True)]


def one_by_one(gradient, params, problem, n, key, protection):
    """The parameters of device `n` after a step, and the norm of the gradient of each example that it drew."""
    drawing, noise_key = jax.random.split(key)
    noise_key = jax.random.fold_in(noise_key, 0)
    x, y, indices, counts = map(np.asarray, (problem.x, problem.y, problem.private_indices, problem.private_counts))
    indices, count = indices[n], counts[n]
    drawn = np.asarray(jax.random.uniform(drawing, indices.shape))[:count] < protection.rate[n]
    leaves, structure = jax.tree.flatten(params)
    total, norms = [np.zeros(leaf.shape) for leaf in leaves], []
    for row in indices[:count][drawn]:
        of_example = jax.tree.leaves(gradient(params, (x[row : row + 1], y[row : row + 1], None)))
        of_example = jax.device_get(of_example)
        norms.append(np.sqrt(sum((leaf**2).sum() for leaf in of_example)))
        factor = min(1, protection.clipping_norm[n] / norms[-1])
        total = [leaf + factor * added for leaf, added in zip(total, of_example, strict=True)]
    deviation = protection.noise_multiplier[n] * protection.clipping_norm[n]
    noise = jax.device_get(normal(noise_key, tuple(leaf.shape for leaf in leaves)))
    noisy = [leaf + deviation * drawn for leaf, drawn in zip(total, noise, strict=True)]
    size = protection.rate[n] * count
    ends = [leaf - RATE * step / size for leaf, step in zip(leaves, noisy, strict=True)]
    return jax.tree.unflatten(structure, ends), norms


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("model", ["mlp", Twice, WithSoftmax])
def test_a_step_is_that_of_a_loop_over_examples(model):
    make = build_model(model, (DIMENSIONS,), CLASSES) if model == "mlp" else model
    learner = ddjax.supervised_learner(make, optax.sgd(RATE), protected=True, micro_batch=3)
    population = ddjax.Population([ddjax.Group(learner, DEVICES)], BATCH)
    protection = Protection(*(np.linspace(*ends, DEVICES) for ends in ((0.6, 0.9), (0.1, 2.0), (0.5, 5.0), (1.0, 1.0))))
    problem = small_problem()._replace(protection=jax.tree.map(jnp.asarray, protection))
    before, after = (
        jax.device_get(state.devices[0].params) for state in rounds(ddjax.local(population), problem, 1)[1]
    )
    key = PrivateCall(problem, round_keys(jax.random.fold_in(jax.random.key(7), 0)).train).noise_key
    gradient, norms = jax.jit(jax.grad(learner.objective)), []
    for n in range(DEVICES):
        start, end = (jax.tree.map(lambda leaf, n=n: leaf[n], params) for params in (before, after))
        step_key = jax.random.fold_in(jax.random.fold_in(key, n), 0)
        expected, of_device = one_by_one(gradient, start, problem, n, step_key, protection)
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5), end, expected)
        norms.append(np.array(of_device) < protection.clipping_norm[n])
    assert max(map(len, norms)) > 20  # without a capacity, a sample may be far larger than the batch size
    assert 0 < np.concatenate(norms).mean() < 1  # some gradients are clipped


@pytest.mark.second_tier("training")
def test_without_noise_and_clipping_a_step_is_ordinary():
    problem = small_problem()
    ordinary, protected = (make_learners(batch_size=0, protected=value) for value in (False, True))
    ones = jnp.ones(DEVICES)
    silent = problem._replace(protection=Protection(ones, 0 * ones, 1e6 * ones, ones))

    def run(population, problem):
        algorithm = ddjax.distillation(population, ddjax.weighted_average(), reference_batch_size=5)
        return rounds(algorithm, problem, 3)[0]

    ends = run(ordinary, problem), run(protected, silent)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5), *ends)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("model", ["mlp", Twice])
def test_an_example_without_a_finite_gradient_counts_as_zero(model):
    make = build_model(model, (DIMENSIONS,), CLASSES) if model == "mlp" else model
    learner = ddjax.supervised_learner(make, optax.sgd(RATE), protected=True)
    key = jax.random.key(0)

    @jax.jit
    def differentiate(x, weight):
        sample = Sample(key, (x, jnp.zeros(6, int), weight), 6.0, Protection(1.0, 0.0, 0.5, 1.0))
        gradient, info = learner.gradient(key, learner.init(key).params, sample)
        return gradient, info.loss

    x = jax.random.normal(key, (6, DIMENSIONS))
    broken = x.at[0, 0].set(np.nan).at[1, 0].set(np.inf).at[2].set(np.nan)
    expected = differentiate(x, jnp.array([0.0, 0, 0, 1, 1, 1]))
    actual = differentiate(broken, jnp.array([1.0, 1, 0, 1, 1, 1]))
    jax.tree.map(partial(np.testing.assert_allclose, atol=1e-6, equal_nan=False), actual, expected)
    assert all(leaf.any() for leaf in jax.tree.leaves(expected))


def draw_samples(copy, copies, capacity):
    """Return the inputs and the weights of 2,000 samples of 20 examples, each of which is drawn with chance 1/4."""
    x = jnp.arange(20)
    protection = Protection(0.25, 1.0, 1.0, 1.0, Capacity(capacity))
    sample = make_poisson_sampler(jax.random.key(0), NoiseStream(0, copy, copies), x, x, x, 20, protection)
    return jax.jit(jax.vmap(lambda number: sample(number)._examples[1:]))(jnp.arange(2000))


def test_a_sample_is_complete_or_empty_and_the_rows_of_a_device_share_it():
    rows, weights = draw_samples(0, 1, capacity=6)
    chances = binom.pmf(np.arange(7), 20, 0.25)
    chances[0] += binom.sf(6, 20, 0.25)
    np.testing.assert_allclose(np.bincount(weights.sum(1).astype(int)) / 2000, chances, atol=0.03)
    np.testing.assert_array_equal(draw_samples(1, 2, capacity=6)[0], rows)


def test_a_private_step_has_no_loop_of_unknown_length():
    population = make_learners(protected=True)
    problem = calibrate_dp_noise(small_problem(), population, rounds=1, epsilon=1.0, delta=DELTA)
    train = partial(population.train_group, population.groups[0], jax.random.key(0), 0)
    program = open_program(jax.make_jaxpr(train)(population.shapes[0], problem, jnp.arange(DEVICES)))
    assert "while" not in {equation.primitive.name for equation in walk_equations(program)}


def budget(counts, steps, epsilon, delta, batch_size=0):
    """The protection of devices with these numbers of examples."""
    population = make_learners(batch_size=batch_size, protected=True)
    problem = small_problem()._replace(private_counts=np.array(counts))
    return calibrate_dp_noise(problem, population, rounds=steps, epsilon=epsilon, delta=delta).protection


@pytest.mark.second_tier("training")
def test_noise_is_that_of_the_accountant():
    # Examples in dp_accounting/pld/pld_privacy_accountant_test.py: three steps, with and without sampling.
    assert budget([5], 3, 1.0, 0.15594, batch_size=1).noise_multiplier[0] == pytest.approx(0.5, rel=5e-3)
    assert budget([5], 3, 1.0, 0.126936).noise_multiplier[0] == pytest.approx(np.sqrt(3), rel=5e-3)
    # The closed form of the Gaussian mechanism (Balle and Wang 2018).
    noise = float(budget([1000], 400, 2.0, 1e-5).noise_multiplier[0])
    mu = np.sqrt(400) / noise
    assert norm.cdf(mu / 2 - 2 / mu) - np.exp(2) * norm.cdf(-mu / 2 - 2 / mu) == pytest.approx(1e-5, rel=0.05)


@pytest.mark.second_tier("training")
def test_each_device_has_the_same_budget():
    counts = np.geomspace(20, 2000, 12).astype(int)
    protection = jax.tree.map(np.asarray, budget(counts, 200, 4.0, 1e-5, batch_size=16))
    np.testing.assert_allclose(protection.rate, 16 / counts, rtol=1e-4)
    assert (np.diff(protection.noise_multiplier) < 0).all()
    assert (protection.epsilon > 3.9).all()
    assert (protection.epsilon <= 4).all()


@pytest.mark.second_tier("training")
def test_other_changes_cost_what_the_accountant_says():
    """A run on digits with `ε` = 8 and 64 of 180 examples per step, computed with the library alone."""
    rate, steps = 64 / 180, 1000
    protection = budget([180, 4000], steps, 8.0, 1e-5, batch_size=64)

    def cost(relation, noise, rate):
        accountant = dp_accounting.pld.PLDAccountant(relation, 1e-2)
        event = dp_accounting.PoissonSampledDpEvent(rate, dp_accounting.GaussianDpEvent(noise))
        return accountant.compose(event, steps).get_epsilon(1e-5)

    relations, noise = dp_accounting.NeighboringRelation, float(protection.noise_multiplier[0])
    assert cost(relations.REPLACE_SPECIAL, noise, rate) == pytest.approx(8, rel=5e-3)
    replaced, groups = other_epsilons(protection, steps, 1e-5)
    assert replaced == pytest.approx(cost(relations.REPLACE_ONE, noise, rate), rel=5e-3) == pytest.approx(18.8, abs=0.1)
    for size, epsilon in groups.items():  # at most as if a person's examples were always drawn together
        assert size * 8 < epsilon < cost(relations.REPLACE_SPECIAL, noise / size, rate)


def test_a_person_with_several_examples_costs_what_an_integral_says():
    """One step, in which a binomial number of a person's examples is drawn."""
    protection = budget([100], 1, 2.0, 1e-3, batch_size=30)
    x, noise = np.linspace(-60, 80, 400_001), float(protection.noise_multiplier[0])
    for size, epsilon in other_epsilons(protection, 1, 1e-3)[1].items():
        drawn = np.arange(size + 1)
        held = (binom.pmf(drawn, size, 0.3)[:, None] * norm.pdf(x, drawn[:, None], noise)).sum(0)
        empty = norm.pdf(x, 0, noise)
        pairs = (held, empty), (empty, held)
        delta = max(np.maximum(p - np.exp(epsilon) * q, 0).sum() * (x[1] - x[0]) for p, q in pairs)
        assert delta == pytest.approx(1e-3, rel=0.1)


def test_a_person_s_epsilon_holds_on_the_larger_device_too():
    protection = budget([16, 64], 5, 1.0, 1e-5, batch_size=16)
    chances = binom.pmf(np.arange(11), 10, 0.25).tolist()
    noise = float(protection.noise_multiplier[1])
    step = dp_accounting.dp_event.MixtureOfGaussiansDpEvent(noise, [*map(float, range(11))], chances)
    expected = dp_accounting.pld.PLDAccountant(value_discretization_interval=0.1).compose(step, 5).get_epsilon(1e-5)
    assert other_epsilons(protection, 5, 1e-5)[1][10] == pytest.approx(expected, rel=2e-3)


def test_a_tiny_delta_gets_the_noise_of_renyi_accounting():
    protection = budget([200], 20, 2.0, 1e-16, batch_size=16)
    step = dp_accounting.PoissonSampledDpEvent(
        0.08, dp_accounting.GaussianDpEvent(float(protection.noise_multiplier[0]))
    )
    assert 1.99 < dp_accounting.rdp.RdpAccountant().compose(step, 20).get_epsilon(1e-16) <= 2
    replaced, groups = other_epsilons(protection, 20, 1e-16)
    assert np.isfinite([replaced, *groups.values()]).all()


def test_an_empty_example_has_no_gradient():
    loss = lambda logits: softmax_cross_entropy(logits, jnp.array([-1])).sum()  # noqa: E731
    value, gradient = jax.value_and_grad(loss)(jnp.array([[3.0, -1.0, 0.5]]))
    assert value == 0
    assert not gradient.any()


def test_what_the_budget_does_not_cover_is_refused():
    problem, population = small_problem(), make_learners(protected=True)
    with pytest.raises(InputError, match="logit adjustment"):
        make_learners(protected=True, logit_adjustment=1.0)
    with pytest.raises(InputError, match="two gradients"):
        with_proxy(population.groups[0].learner, make_learners().groups[0].learner)
    with pytest.raises(InputError, match="use local_steps"):
        calibrate_dp_noise(problem, ddjax.Population(population.groups, BATCH, local_epochs=1), rounds=1, epsilon=1.0)
    with pytest.raises(InputError, match=r"delta 0.1 is too large, .* below 0.022"):
        calibrate_dp_noise(problem, population, rounds=1, epsilon=1.0, delta=0.1)
    with pytest.raises(InputError, match="DP-SGD needs both"):
        ddjax.local(population).check(problem)
    protected = calibrate_dp_noise(problem, population, rounds=1, epsilon=1.0, delta=DELTA)
    with pytest.raises(InputError, match="DP-SGD needs both"):
        ddjax.local(make_learners()).check(protected)
    mixer = ddjax.weighted_average()
    for make in (
        lambda: ddjax.idkd(population, mixer, homogenize_after=1),
        lambda: ddjax.fedct(population),
        lambda: ddjax.fedct_neighbors(population),
        lambda: ddjax.def_kt(population),
        lambda: ddjax.gossip(population),
        lambda: ddjax.fedmd(population, reference_batch_size=5, warmup_steps=1),
        lambda: ddjax.corlsr(population, distillation_weight=1.0),
        lambda: ddjax.co_regularization(population, distillation_weight=1.0),
    ):
        with pytest.raises(InputError, match="epsilon does not hold for"):
            make().check(protected)
