"""Frozen parameters, the trees that Optax's masks see, and habits of published Flax models."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx

import ddjax

X = np.random.default_rng(0).normal(size=(40, 6)).astype(np.float32)
Y = (X[:, 0] > 0).astype(int) + (X[:, 1] > 0)
RUN = {"dataset": (X, Y), "algorithm": "fedavg", "devices": 2, "rounds": 2, "host_devices": 1, "verbose": False}
# With these settings, a run is the loop of `plain_loop`.
ALONE = RUN | {"dataset": (X, Y, X[:9], Y[:9]), "devices": 1, "batch_size": 0, "optimizer": optax.sgd(0.1)}
ALONE |= {"reference_dataset": "none"}


class Net(linen.Module):
    dtype: object = jnp.float32

    @linen.compact
    def __call__(self, x):
        annotated = linen.with_partitioning(linen.initializers.lecun_normal(), (None, "wide"))
        x = linen.Dense(4, name="body", param_dtype=self.dtype, kernel_init=annotated)(x)
        return linen.Dense(3, name="top", param_dtype=self.dtype)(jnp.tanh(x))


class Stack(nnx.Module):
    def __init__(self, rngs):
        self.body = nnx.LoRALinear(6, 4, lora_rank=1, rngs=rngs)
        self.top = nnx.Linear(4, 3, rngs=rngs)

    def __call__(self, x):
        return self.top(jnp.tanh(self.body(x)))


START = linen.unbox(Net().init(jax.random.key(1), X))


def plain_loop(apply, params, optimizer):
    @jax.jit
    def step(params):
        gradient = jax.grad(lambda p: optax.softmax_cross_entropy_with_integer_labels(apply(p, X), Y).mean())(params)
        return optax.apply_updates(params, optimizer.update(gradient, optimizer.init(params), params)[0])

    return step(step(params))


def assert_close(actual, expected, atol=1e-6):
    for first, second in zip(*map(jax.tree.leaves, (actual, expected)), strict=True):
        np.testing.assert_allclose(np.asarray(first, float), np.asarray(second, float), atol=atol)


def hold_body(labels):
    return optax.multi_transform({"still": optax.set_to_zero(), "moves": optax.sgd(0.1)}, labels)


def label_body(params):
    return {name: "still" if name == "body" else "moves" for name in params}


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": "fedavg", "compressor": "bits:4", "host_devices": 2},
        {"algorithm": "choco", "compressor": "sign", "weight_decay": 0.1},
        {"algorithm": "student_distillation", "reference_batch_size": 4, "fit_iterations": 1},
    ],
)
def test_frozen_parameters_never_move(settings):
    run = ddjax.train(**RUN | settings, models=Net, weights=START, frozen="bo*")
    trained = run.variables(1)["params"]
    assert_close(trained["body"], START["params"]["body"], atol=0)
    assert abs(trained["top"]["kernel"] - START["params"]["top"]["kernel"]).max() > 1e-4
    assert run.summary["parameters_per_device"] == 4 * 3 + 3


@pytest.mark.second_tier("integration")
def test_an_nnx_filter_freezes_and_a_mask_may_cover_all_parameters():
    module = Stack(nnx.Rngs(0))
    definition, params = nnx.split(module)
    decayed = jax.tree.map(lambda leaf: leaf.ndim > 1, params)
    optimizer = optax.chain(optax.add_decayed_weights(0.5, decayed), optax.sgd(0.1))
    frozen = nnx.All(nnx.PathContains("body"), nnx.Not(nnx.LoRAParam))
    held = nnx.map_state(lambda path, variable: variable.replace(frozen(path, variable)), params)
    loop = optax.chain(optimizer, optax.masked(optax.set_to_zero(), held))
    expected = plain_loop(lambda params, x: nnx.merge(definition, params)(x), params, loop)
    run = ddjax.train(**ALONE | {"optimizer": optimizer}, models=module, frozen=frozen)
    assert_close(run.variables(), nnx.to_pure_dict(expected))


@pytest.mark.parametrize("labels", [label_body, lambda tree: {"0": label_body(tree["0"])}])
def test_labels_may_be_written_for_the_params_of_a_pair_or_for_the_earlier_tree(labels, capsys):
    def apply(params, state, x):
        return Net().apply({"params": params}, x), state

    pair = lambda key, x: (START["params"], {"calls": jnp.zeros(())}), apply
    run = ddjax.train(**ALONE | {"optimizer": hold_body(labels), "verbose": True}, models=pair)
    expected = plain_loop(lambda params, x: apply(params, None, x)[0], START["params"], hold_body(label_body))
    assert_close(run.variables()[0], expected)
    assert "frozen keeps them constant" in capsys.readouterr().out


@pytest.mark.second_tier("integration")
def test_a_bound_module_with_annotations_and_parameters_in_bfloat16():
    model = Net(jnp.bfloat16)
    start = model.init(jax.random.key(1), X)
    run = ddjax.train(**ALONE, models=model.bind(start))
    assert_close(run.variables(), plain_loop(model.apply, linen.unbox(start), optax.sgd(0.1)), atol=0.01)
    assert run.variables()["params"]["top"]["kernel"].dtype == jnp.bfloat16


def test_a_language_model_learns_the_next_ids_of_a_tokenizer(tmp_path):
    model = linen.Embed(8, 8)
    ids = (np.arange(21)[:, None] + np.arange(4)) % 7 + 1
    np.savez(tmp_path / "ids.npz", x_train=ids, x_test=ids[:7], vocabulary_size=8)
    settings = {"dataset": tmp_path / "ids.npz", "devices": 1, "learning_rate": 50.0, "reference_dataset": "none"}
    run = ddjax.train(**RUN | settings, task="next_token", models=model, batch_size=0)
    np.testing.assert_array_equal(model.apply(run.variables(), ids[:7, 0]).argmax(1), ids[:7, 1])
    np.testing.assert_array_equal(run.predict(ids[:7])["class"], ids[:7, -1] % 7 + 1)


@pytest.mark.second_tier("integration")
def test_a_run_traces_its_model_six_times_and_once_more_to_guard_its_predictions():
    calls = []

    class Counted(linen.Module):
        @linen.compact
        def __call__(self, x):
            calls.append(x.shape)
            return linen.Dense(3)(x)

    ddjax.train(**RUN, models=Counted)
    assert len(calls) <= 6 + 1


@pytest.mark.parametrize(
    ("frozen", "message"),
    [
        ("bod", "selects no parameter; the layers are body, top"),
        ("body+top", "nothing is left to train"),
        (lambda path: path.startswith("body"), "a path is a tuple"),
        ("filter:is_body", "give the Python file"),
    ],
)
def test_refusals(frozen, message):
    with pytest.raises(ddjax.InputError, match=message):
        ddjax.train(**RUN, models=Net, frozen=frozen)


class Normalized(linen.Module):
    @linen.compact
    def __call__(self, x, train: bool):
        x = linen.BatchNorm(use_running_average=not train, name="norm")(linen.Dense(4, name="body")(x))
        return linen.Dense(3, name="top")(x)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"algorithm": "fedbn", "frozen": "body+top"}, "nothing to share"),
        ({"algorithm": "fedper", "frozen": "body+norm", "compressor": "uint8"}, "only running statistics"),
    ],
)
def test_a_personalized_algorithm_refuses_to_share_only_frozen_layers(settings, message):
    with pytest.raises(ddjax.InputError, match=message):
        ddjax.train(**RUN | settings, models=Normalized)
