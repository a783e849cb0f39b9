"""Models of Flax, and pairs of functions, learn as they do in plain Flax and Optax loops."""

import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx, struct

import ddjax
from ddjax.errors import InputError
from ddjax.models import by_name, from_names
from ddjax.models.flax import substitution
from ddjax.models.kernels import operations as kernels

RNG = np.random.default_rng(0)
X, Y = RNG.normal(1, 2, (6, 4)).astype(np.float32), np.arange(6) % 3
OPTIMIZER = optax.chain(optax.add_decayed_weights(0.1), optax.sgd(0.1, momentum=0.9))
KEY = jax.random.key(0)


def cross_entropy(logits, y=Y):
    return optax.softmax_cross_entropy_with_integer_labels(logits, y).mean()


def make_learner(model, shape=(4,), optimizer=OPTIMIZER, **options):
    return ddjax.supervised_learner(ddjax.build_model(model, shape, 3), optimizer, **options)


def learn(model, batch=(X, Y, None), optimizer=OPTIMIZER):
    """Return the named variables before and after three steps in ddjax, and the outputs after them."""
    learner = make_learner(model, batch[0].shape[1:], optimizer)

    @jax.jit
    def run():
        start = learner.init(KEY)
        end = jax.lax.fori_loop(0, 3, lambda _, d: learner.update(d, learner.gradient(KEY, d.params, batch)[0]), start)
        return by_name(start.params), by_name(end.params), learner.outputs(end.params, batch[0])

    return run()


def assert_close(actual, expected):
    assert jax.tree.structure(actual) == jax.tree.structure(expected)
    jax.tree.map(functools.partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-5), actual, expected)


def linen_loop(start, init, train, evaluate, optimizer=OPTIMIZER):
    """Take three steps from `start`, where `train(variables) → (loss, new collections)`."""
    like = linen.meta.unbox(jax.eval_shape(init))
    variables = {name: from_names(start, like[name]) for name in like if name != "losses"}

    def step(_, carry):
        variables, state = carry
        gradient, new = jax.grad(lambda params: train(variables | {"params": params}), has_aux=True)(
            variables["params"]
        )
        updates, state = optimizer.update(gradient, state, variables["params"])
        return variables | new | {"params": optax.apply_updates(variables["params"], updates)}, state

    @jax.jit
    def run():
        end, _ = jax.lax.fori_loop(0, 3, step, (variables, optimizer.init(variables["params"])))
        return {name: leaf for tree in end.values() for name, leaf in by_name(tree).items()}, evaluate(end)

    return run()


def layers(x, train):
    x = linen.BatchNorm(use_running_average=not train, momentum=0.6)(linen.Dense(5, use_bias=False)(x))
    return linen.Dense(3)(jnp.tanh(x) * (1 + train))


class Train(linen.Module):
    @linen.compact
    def __call__(self, x, train=False):
        return layers(x, train)


class Keywords(linen.Module):
    @linen.compact
    def __call__(self, *, inputs, is_training):
        return layers(inputs, is_training)


class Deterministic(linen.Module):
    deterministic: bool | None = None

    @linen.compact
    def __call__(self, x, deterministic=None):
        return layers(x, not linen.merge_param("deterministic", self.deterministic, deterministic))


class Field(linen.Module):
    training: bool

    @linen.compact
    def __call__(self, x):
        return layers(x, self.training)


@struct.dataclass
class Config:
    use_running_average: bool = True


class Configured(linen.Module):
    config: Config

    @linen.compact
    def __call__(self, x):
        return layers(x, not self.config.use_running_average)


class Mutable(linen.Module):
    @linen.compact
    def __call__(self, x):
        return layers(x, self.is_mutable_collection("batch_stats"))


class Several(linen.Module):
    named: bool = False

    @linen.compact
    def __call__(self, x, train=True, verbose=False):
        logits = layers(x, train)
        self.sow("intermediates", "inputs", x)
        self.sow("losses", "size", logits.sum())
        return {"decoy": -logits, "logits": logits} if self.named else (x, logits.sum(), logits)


def constructed_for_a_mode(train=False):
    return Configured(Config(not train))


def compare_with_plain_linen(model, plain, batch=(X, Y, None), examples=(X, Y), optimizer=OPTIMIZER):
    start, end, outputs = learn(model, batch, optimizer)

    def train(variables):
        logits, new = plain.apply(variables, examples[0], True, mutable=["batch_stats", "counts"])
        return cross_entropy(logits, examples[1]), new

    init = functools.partial(plain.init, KEY, examples[0], False)
    assert_close((end, outputs), linen_loop(start, init, train, lambda v: plain.apply(v, batch[0], False), optimizer))


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    "model",
    [Train, Keywords(), Deterministic, Deterministic(True), Field, Configured(Config()), Mutable, Several,
     Several(True), constructed_for_a_mode, (Train().init, Train().apply),
     lambda rngs: nnx.bridge.ToNNX(Train(), rngs=rngs)],
)  # fmt: skip
def test_each_convention_of_linen_learns_as_a_plain_loop(model):
    compare_with_plain_linen(model, Train())


@pytest.mark.second_tier("training")
def test_padding_does_not_count_in_linens_batch_norm():
    compare_with_plain_linen(Train, Train(), (X, Y, jnp.array([1.0, 1, 1, 1, 0, 0])), (X[:4], Y[:4]))


@pytest.mark.second_tier("training")
def test_a_mask_written_for_linens_parameters_fits():
    mask = jax.tree.map(lambda leaf: leaf.ndim > 1, jax.eval_shape(Train().init, KEY, X)["params"])
    compare_with_plain_linen(Train, Train(), optimizer=optax.adamw(0.1, weight_decay=0.5, mask=mask))


@pytest.mark.second_tier("training")
def test_other_collections_of_linen_change_as_in_a_plain_loop():
    class Stateful(linen.Module):
        @linen.compact
        def __call__(self, x, train):
            steps = self.variable("counts", "steps", jnp.zeros, (), int)
            order = self.variable("constants", "order", lambda: jax.random.permutation(self.make_rng(), 4))
            if train and not self.is_initializing():
                steps.value += 1
            dense = linen.Dense(3, kernel_init=linen.with_partitioning(linen.initializers.normal(1), (None, "model")))
            x = dense(jnp.take(x, order.value.astype(int), 1) / (1 + steps.value))
            return linen.SpectralNorm(linen.Dense(3))(x, update_stats=train)

    compare_with_plain_linen(Stateful, Stateful(), batch=(X, Y, jnp.ones(6)))


class Table(nnx.Variable):
    pass


class Nnx(nnx.Module):
    def __init__(self, rngs):
        self.norm, self.out = nnx.BatchNorm(4, momentum=0.6, rngs=rngs), nnx.Linear(4, 3, rngs=rngs)
        self.table, self.positions, self.order = Table(rngs.normal((4,))), jnp.linspace(0, 1, 4), np.array([2, 0, 1, 3])
        self.steps, self.training = nnx.Variable(jnp.array(0)), False

    def __call__(self, x, *, train):
        self.steps[...] += int(train)
        self.sow(nnx.Intermediate, "inputs", x)
        x = self.norm(jnp.take(x, self.order, 1) * self.table[...], use_running_average=not train) + self.positions
        return self.out(x * (1 + self.training)), x


class Bridged(nnx.Module):
    def __init__(self, rngs):
        self.inner, self.training = nnx.bridge.ToNNX(Train(), rngs=rngs).lazy_init(X), False

    def __call__(self, x, *, train):
        return self.inner(x, train, mutable=train and ["batch_stats"]), x


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("model", [Nnx, Bridged, Nnx(nnx.Rngs(1))])
def test_nnx_trains_only_its_parameters_as_a_plain_loop_does(model):
    start, end, outputs = learn(model)
    module = nnx.clone(model) if isinstance(model, nnx.Module) else model(nnx.Rngs(0))
    if not isinstance(model, nnx.Module):
        like = nnx.to_pure_dict(nnx.state(module, nnx.Not(nnx.RngState)))
        nnx.update(module, jax.tree.map(lambda new, old: new.astype(old.dtype), from_names(start, like), like))
    optimizer = nnx.Optimizer(module, OPTIMIZER, wrt=nnx.Param)

    @nnx.jit
    def step(module, optimizer):
        optimizer.update(module, nnx.grad(lambda module: cross_entropy(module(X, train=True)[0]))(module))
        nnx.pop(module, nnx.Intermediate)

    module.training = True
    for _ in range(3):
        step(module, optimizer)
    module.training = False
    assert_close(end, by_name(nnx.to_pure_dict(nnx.state(module, nnx.Not(nnx.RngState)))))
    assert_close(outputs, module(X, train=False)[0])


@pytest.mark.second_tier("training")
def test_spectral_norm_of_nnx_learns_as_in_a_loop_over_split_states():
    def model(rngs):
        return nnx.SpectralNorm(nnx.Linear(4, 3, rngs=rngs), rngs=rngs)

    start, end, _ = learn(model)
    definition, *states = nnx.split(model(nnx.Rngs(0)), nnx.Param, nnx.BatchStat)
    like = dict(zip(("params", "batch_stats"), map(nnx.to_pure_dict, states), strict=True))

    def train(variables):
        module = nnx.merge(definition, *map(nnx.State, variables.values()))
        return cross_entropy(module(X)), {"batch_stats": nnx.to_pure_dict(nnx.state(module, nnx.BatchStat))}

    assert_close(end, linen_loop(start, lambda: like, train, lambda variables: None)[0])


@pytest.mark.second_tier("training")
def test_a_pair_with_a_state_learns_as_a_plain_loop():
    def apply(params, state, x, training):
        return (x - state) @ params[0] + params[1], 0.5 * (state + x.mean(0)) if training else state

    params, state = [RNG.normal(size=(4, 3)), np.zeros(3)], np.zeros(4)
    _, end, outputs = learn((lambda key, x: (params, state), apply), optimizer=optax.sgd(0.1))
    for _ in range(3):
        gradient = jax.grad(lambda params, state: cross_entropy(apply(params, state, X, True)[0]))(params, state)
        params, state = [p - 0.1 * g for p, g in zip(params, gradient, strict=True)], 0.5 * (state + X.mean(0))
    assert_close((end, outputs), (by_name((params, state)), apply(params, state, X, False)[0]))


class LinenDropout(linen.Module):
    @linen.compact
    def __call__(self, x, train=True):
        x = linen.Dropout(0.5, deterministic=not train)(x * self.param("scale", linen.ones, ()))
        return linen.Dropout(0.5, deterministic=not train, rng_collection="other")(x)


class CallKeys(nnx.Module):
    def __init__(self, rngs):
        self.scale, self.first, self.second = nnx.Param(jnp.ones(())), nnx.Dropout(0.5), nnx.Dropout(0.5)

    def __call__(self, x, rngs=None):
        return self.second(self.first(x * self.scale[...], rngs=rngs), rngs=rngs)


def drop(scale, x, key=None):
    return scale * x if key is None else scale * x * jax.random.bernoulli(key, 0.25, x.shape) * 4


@pytest.mark.parametrize(
    "model",
    [LinenDropout, CallKeys, (lambda key, x: jnp.ones(()), drop), lambda rngs: nnx.Sequential(CallKeys(rngs)),
     lambda rngs: nnx.bridge.ToNNX(LinenDropout(), rngs=rngs)],
)  # fmt: skip
def test_dropout_has_independent_masks_in_training_and_none_in_evaluation(model):
    learner, x = make_learner(model, (3,)), np.ones((1000, 3), np.float32)
    params, train = learner.init(KEY).params, jax.jit(learner.training_outputs)
    first, second = (train(params, x, jax.random.key(seed)) for seed in (1, 2))
    assert {*np.unique(first)} == {0, 4}
    assert abs((first == 0).mean() - 0.75) < 0.03
    assert abs(((first == 0) & (second == 0)).mean() - 0.75**2) < 0.03
    np.testing.assert_array_equal(learner.outputs(params, x), x)
    with pytest.raises(InputError, match="epsilon needs a model"):
        make_learner(model, (3,), protected=True)


class Cnn(linen.Module):
    @linen.compact
    def __call__(self, x, train=False):
        x = linen.BatchNorm(not train, axis_name="batch" if x.shape[0] == 7 else None)(linen.Conv(4, (3, 3))(x))
        x = linen.max_pool(linen.relu(x), (3, 3), (2, 2), "SAME")
        return linen.Dense(3)(linen.avg_pool(x, (2, 2), (2, 2)).reshape(len(x), -1))


@pytest.mark.second_tier("training")
@pytest.mark.accelerator
def test_a_cnn_learns_as_a_plain_loop():
    x = RNG.normal(size=(6, 8, 8, 2)).astype(np.float32)
    compare_with_plain_linen(Cnn, Cnn(), (x, Y, None), (x, Y))


def test_on_a_cpu_a_cnn_needs_neither_pooling_nor_convolutions_of_xla():
    x = np.zeros((6, 8, 8, 2), np.float32)
    learner = make_learner(Cnn, (8, 8))  # which adds the axis of the channels
    program = str(jax.make_jaxpr(learner.outputs)(jax.eval_shape(learner.init, KEY).params, x[..., 0]))
    assert "reduce_window" not in program
    assert "conv_general_dilated" not in program
    assert learner.normalization == {"BatchNorm_0"}


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    "function",
    [
        lambda x: linen.max_pool(x, (2, 3), (2, 1), ((0, 1), (2, 0))),
        lambda x: linen.max_pool(x[:, 0], (5,), (2,), "SAME"),
        lambda x: linen.avg_pool(x, (3, 2), (2, 2), "SAME", count_include_pad=False),
        lambda x: jax.lax.reduce_window(x, -jnp.inf, jax.lax.max, (1, 1, 2, 2), (1, 1, 2, 2), "VALID"),
        lambda x: jax.lax.scan(
            lambda x, _: (jax.checkpoint(linen.max_pool, static_argnums=(1, 2, 3))(x, (2, 2), (1, 1), "SAME"), None),
            x,
            length=2,
        )[0],
        lambda x: jax.lax.conv(x, x[:, :, :2, :3], (1, 2), "SAME"),
    ],
)
def test_substitutes_have_the_values_and_gradients_of_xla_also_for_ties(function):
    x = RNG.integers(0, 3, (2, 7, 6, 5)).astype(np.float32)
    substituted = functools.partial(substitution.call_with_substitutes, function, kernels.conv_general_dilated)

    def differentiate(function):
        y, pull = jax.vjp(function, x)
        return y, pull(jnp.cos(jnp.arange(y.size)).reshape(y.shape))

    assert_close(*(jax.jit(functools.partial(differentiate, f))() for f in (substituted, function)))
    assert not {"reduce_window_max", "reduce_window_sum", "conv_general_dilated"} & {
        word.partition("[")[0] for word in str(jax.make_jaxpr(substituted)(x)).split()
    }


def test_a_failed_substitution_continues_in_plain_jax(monkeypatch):
    monkeypatch.setattr(substitution, "_max_pool", lambda x, **options: 1 / 0)
    monkeypatch.setattr("ddjax.backend.fallbacks._reported", set())
    x = RNG.normal(size=(1, 2, 2, 1)).astype(np.float32)
    with pytest.warns(UserWarning, match="continues in plain JAX"):
        assert substitution.call_with_substitutes(lambda x: linen.max_pool(x, (2, 2)), jax.lax.conv, x) == x.max()


class AlwaysTraining(nnx.Module):
    def __init__(self, rngs):
        self.norm = nnx.BatchNorm(4, rngs=rngs)

    def __call__(self, x):
        return self.norm(x, use_running_average=False)[:, :3]


@pytest.mark.parametrize(
    ("model", "notes"),
    [
        (Train, ["gets train=True in training"]),
        (AlwaysTraining, ["uses the statistics of the batch in evaluation"]),
        (Configured(Config()), ["gets config.use_running_average=False in training"]),
        (Several, ["gets train=True", "keeps verbose=False", "only the output 2", "sows losses"]),
        (linen.Sequential([Train()]), ["training never changes, such as layers_0.BatchNorm_0.mean"]),
        (linen.Sequential([linen.Dense(3), linen.Dropout(0.5, deterministic=False)]), ["random numbers in evaluation"]),
        (lambda rngs: nnx.SpectralNorm(nnx.Linear(4, 3, rngs=rngs), rngs=rngs), ["overwrites the parameter"]),
        (lambda rngs: nnx.Linear(4, 3, kernel_init=nnx.with_partitioning(linen.ones, (None, "model")), rngs=rngs), []),
    ],
)
def test_a_run_says_how_it_calls_a_model(model, notes):
    printed = ddjax.build_model(model, (4,), 3).behavior.notes
    assert len(printed) == len(notes)
    assert all(part in text for part, text in zip(notes, printed, strict=True))


class Lengths(linen.Module):
    def __call__(self, x, lengths):
        return x


@dataclasses.dataclass
class OtherLibrary:
    def __call__(self, x):
        return x


@pytest.mark.parametrize(
    ("model", "reason"),
    [
        (Lengths, "also needs the argument 'lengths'"),
        (Configured, "needs the argument 'config'"),
        (linen.BatchNorm(use_running_average=False, name="norm").clone(axis=9), r"fails for inputs \[B, 4\]"),
        (linen.Sequential([linen.BatchNorm(use_running_average=False)]), 'collection "batch_stats" is immutable'),
        ((lambda key, x: Train().init(key, x), lambda variables, x: x), "pass the Linen module itself"),
        ((lambda key, x: jnp.ones(3, int), lambda params, x: x), "int32, which has no gradient"),
        ((lambda key, x: jnp.ones(3), lambda w, x: {"a": x[:, :3] * w, "b": x[:, 1:]}), "unclear which output"),
        (OtherLibrary(), "pair \\(init, apply\\), as docs/flax.md shows"),
        (OtherLibrary, "pair \\(init, apply\\), as docs/flax.md shows"),
    ],
)
def test_what_cannot_be_called_is_refused_with_the_reason(model, reason):
    with pytest.raises(InputError, match=reason):
        make_learner(model)


def test_a_cnn_for_larger_images_is_refused_for_its_dense_layer():
    def cnn(rngs):
        return nnx.Sequential(nnx.Conv(1, 2, (3, 3), rngs=rngs), jax.vmap(jnp.ravel), nnx.Linear(200, 3, rngs=rngs))

    with pytest.raises(InputError, match=r"as images \[B, 8, 8, 1\]: .*128.*200"):
        make_learner(cnn, (8, 8))
