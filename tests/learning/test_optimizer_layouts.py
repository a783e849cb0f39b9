"""A user's optimizer and layers take the steps that they take in a plain loop of Flax."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx

import ddjax
from ddjax.backend.sharding import make_device_mesh, replicated_sharding
from ddjax.experiments.construction.masks import fit_optimizer
from ddjax.learning.parameter_trees import with_parameter_tree
from ddjax.models import by_name, from_names
from ddjax.models.flax.split import extract_params
from ddjax.simulation.checkpoint import place_arrays
from ddjax.simulation.migration import upgrade_moments

RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(24, 4)).astype("f")
Y = (X[:, 0] > 0).astype(int)
RUN = {"dataset": {"train": [(X, Y)], "test": (X, Y)}, "algorithm": "local", "batch_size": 0, "seed": 0}
RUN |= {"host_devices": 1, "verbose": False}
MUONS = {
    "accumulated": optax.MultiSteps(optax.contrib.muon(0.02), 4).gradient_transformation(),
    "noisy": optax.chain(optax.add_noise(0.01, 0.0, key=0), optax.contrib.muon(0.02)),
}


def take_steps(optimizer, params):
    """Take four steps in which the parameters are their own gradient."""

    def step(carry, _):
        updates, state = optimizer.update(carry[0], carry[1], carry[0])
        return (optax.apply_updates(carry[0], updates), state), None

    return jax.jit(lambda: jax.lax.scan(step, (params, optimizer.init(params)), length=4)[0])()


def compare_with_plain_loop(optimizer, model, to_flax):
    """Compare the steps of an optimizer inside ddjax with those on the arrays that `to_flax` makes of the weights."""
    params = extract_params(model(nnx.Rngs(0)), constant=True)
    fitted = with_parameter_tree(optimizer, fit_optimizer(optimizer, model, "model").tree)
    plain = from_names({name: to_flax(name, x) for name, x in by_name(params).items()}, params)
    expected = by_name(take_steps(optimizer, plain)[0])
    for name, array in by_name(take_steps(fitted, params)[0]).items():
        np.testing.assert_allclose(to_flax(name, array), expected[name], atol=1e-4)


@pytest.mark.parametrize("name", MUONS)
def test_muon_inside_a_wrapper_gets_the_matrices_of_flax(name):
    compare_with_plain_loop(MUONS[name], ddjax.build_model("mlp_16", (4,), 2), lambda name, x: x.T)


@pytest.mark.slow
def test_an_optimizer_gets_the_kernels_of_a_pytorch_model_with_the_axes_of_flax():
    nn = pytest.importorskip("torch").nn
    network = nn.Sequential(nn.Conv2d(1, 3, (2, 4)), nn.ConvTranspose2d(3, 2, 1), nn.Flatten(), nn.Linear(8, 2))
    orders = {"0.weight": (2, 3, 1, 0), "1.weight": (2, 3, 0, 1), "3.weight": (1, 0)}
    # Each entry moves by its position, so any other order of the axes gives other steps.
    numbered = optax.stateless_with_tree_map(lambda x, _: jnp.arange(x.size, dtype=float).reshape(x.shape))
    model = ddjax.build_model(network, (3, 5), 2)
    compare_with_plain_loop(numbered, model, lambda name, x: x.transpose(orders.get(name, (0,))))


def test_the_moments_of_a_users_optimizer_are_stored_like_the_parameters():
    model = ddjax.build_model("mlp_16", (4,), 2)
    params = extract_params(model(nnx.Rngs(0)), constant=True)
    optimizer = optax.adam(0.1)
    fitted = with_parameter_tree(optimizer, fit_optimizer(optimizer, model, "model").tree)
    for ours, plain in zip(*(jax.tree.leaves(take_steps(x, params)) for x in (fitted, optimizer)), strict=True):
        np.testing.assert_allclose(ours, plain, atol=1e-6)


def test_the_moments_that_an_earlier_release_stored_transposed_are_turned_back():
    names = [f".state.devices[0].{part}['{layer}']['kernel']" for part in ("params", "optimizer") for layer in "ab"]
    arrays = dict(zip(names, (RANDOM.normal(size=(1, 3, n)).astype("f") for n in (2, 3, 2, 3)), strict=True))
    place = replicated_sharding(make_device_mesh(jax.devices()[:1]))
    needed = {name: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=place) for name, x in arrays.items()}
    for stored in arrays, {name: x.mT if "optimizer" in name else x for name, x in arrays.items()}:
        shapes = {name: [*x.shape] for name, x in stored.items()}
        shapes, read = upgrade_moments(shapes, needed, lambda request, stored=stored: place_arrays(stored, request))
        assert shapes == {name: [*x.shape] for name, x in arrays.items()}
        jax.tree.map(np.testing.assert_array_equal, read(needed), arrays)


class Filter(nnx.Module):
    def __init__(self, rngs):
        self.poles = nnx.Param(jnp.full(4, 1 + 1j))
        self.layer = nnx.Linear(4, 2, rngs=rngs)

    def __call__(self, x):
        return self.layer((jnp.fft.fft(x) * self.poles[...]).real)


def mean_loss(logits):
    return optax.softmax_cross_entropy_with_integer_labels(logits, Y).mean()


@pytest.mark.slow
def test_an_optimizer_and_its_mask_see_a_complex_vector():
    optimizer = optax.adamw(0.1, weight_decay=1.0, mask=lambda params: jax.tree.map(lambda x: x.ndim > 1, params))
    start, run = (ddjax.train(**RUN, models=Filter, optimizer=optimizer, rounds=rounds) for rounds in (0, 1))
    params, x = start.variables(0), run.examples(X)

    def loss(params):
        hidden = (jnp.fft.fft(x) * params["poles"]).real
        return mean_loss(hidden @ params["layer"]["kernel"] + params["layer"]["bias"])

    updates, _ = optimizer.update(jax.tree.map(jnp.conj, jax.grad(loss)(params)), optimizer.init(params), params)
    expected = optax.apply_updates(params, updates)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-4), run.variables(0), expected)


class Spectral(linen.Module):
    has_complex_mean: bool = True

    @linen.compact
    def __call__(self, x, train):
        options = {"param_dtype": jnp.complex64, "force_float32_reductions": False} if self.has_complex_mean else {}
        h = linen.BatchNorm(not train, momentum=0.5, **options)(jnp.fft.fft(x))
        return linen.Dense(2)(jnp.concatenate([h.real, h.imag], -1))


@pytest.mark.slow
@pytest.mark.parametrize("work", [{}, {"batch_size": 32, "local_epochs": 1}], ids=["whole", "padded"])
def test_batch_norm_of_complex_values_takes_the_step_of_flax(work):
    start, run = (ddjax.train(**RUN | work, models=Spectral(), learning_rate=0.1, rounds=n) for n in (0, 1))
    variables = start.variables(0)

    def loss(params):
        logits, changed = Spectral().apply(variables | {"params": params}, run.examples(X), True, mutable="batch_stats")
        return mean_loss(logits), changed

    gradient, changed = jax.jit(jax.grad(loss, has_aux=True))(variables["params"])
    params = jax.tree.map(lambda x, slope: x - 0.1 * slope.conj(), variables["params"], gradient)
    expected = {**changed, "params": params}
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-4), run.variables(0), expected)


def test_complex_values_with_a_real_running_mean_are_refused():
    with pytest.raises(ddjax.InputError, match="running mean is real; in Linen, give it a complex param_dtype"):
        ddjax.train(**RUN, models=Spectral(has_complex_mean=False), rounds=0)


@pytest.mark.slow
def test_a_subclass_of_batch_norm_keeps_its_own_view():
    class Frozen(nnx.BatchNorm):
        def set_view(self, use_running_average=None):
            self.use_running_average = True

    class Tuned(nnx.Module):
        def __init__(self, rngs):
            self.frozen = Frozen(4, momentum=0.5, rngs=rngs)
            self.plain = nnx.BatchNorm(4, momentum=0.5, rngs=rngs)
            self.layer = nnx.Linear(4, 2, rngs=rngs)

        def __call__(self, x):
            return self.layer(self.frozen(x + 3) + self.plain(x + 3))

    run = ddjax.train(**RUN, models=Tuned, rounds=1)
    variables = run.variables(0)
    np.testing.assert_array_equal(variables["frozen"]["mean"], 0)
    np.testing.assert_allclose(variables["plain"]["mean"], 0.5 * (run.examples(X).mean(0) + 3), atol=1e-5)
