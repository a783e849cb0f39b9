"""Runs with a user's own loss, batches and metrics, compared with plain training loops."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx

import ddjax

RNG = np.random.default_rng(0)
X = RNG.normal(size=(24, 6)).astype(np.float32)
LABELS = (X[:, 0] > 0).astype(int) + (X[:, 1] > 0)
TAGS = X[:, :3] > 0
TEXTS = {"input_ids": RNG.integers(1, 30, (24, 5)), "attention_mask": np.arange(5) < RNG.integers(2, 6, (24, 1))}
IMAGES = RNG.integers(0, 256, (24, 4, 4), np.uint8)
PIXELS = (IMAGES // 86).astype(np.uint8)
PARTS = slice(0, 8), slice(8, 18)  # the examples of two devices
TEST = slice(18, 24)
RATE, ROUNDS = 0.1, 3
RUN = {"rounds": ROUNDS, "batch_size": 0, "optimizer": optax.sgd(RATE), "host_devices": 1, "verbose": False}


class Transformer(linen.Module):
    @linen.compact
    def __call__(self, batch):
        mask = batch["attention_mask"]
        assert (batch["input_ids"].dtype, mask.dtype) == (jnp.int32, bool)
        x = linen.Embed(30, 4, name="embedding", embedding_init=linen.initializers.normal(1))(batch["input_ids"])
        x += linen.MultiHeadAttention(2)(x, mask=linen.make_attention_mask(mask, mask))
        return linen.Dense(3)(x.mean(1, where=mask[..., None]))


class UNet(linen.Module):
    width: int = 2

    @linen.compact
    def __call__(self, images):
        assert (images.dtype, images.ndim) == (jnp.uint8, 3)
        fine = jnp.tanh(linen.Conv(self.width, (3, 3))(images[..., None] / 255))
        coarse = linen.avg_pool(fine, (2, 2), (2, 2)).repeat(2, 1).repeat(2, 2)
        return linen.Dense(3)(jnp.concatenate([fine, coarse], -1))


class Autoencoder(linen.Module):
    width: int = 2

    @linen.compact
    def __call__(self, x):
        code = linen.Dense(self.width)(x)
        return {"reconstruction": linen.Dense(6)(jnp.tanh(code)), "code": code, "penalty": jnp.float32(0.5)}


def smoothed_loss(logits, labels):
    return optax.softmax_cross_entropy(logits, optax.smooth_labels(jax.nn.one_hot(labels, 3), 0.1))


def pixel_loss(logits, labels):
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels)


def autoencoder_loss(outputs, y):
    error = ((outputs["reconstruction"] - y["clean"]) ** 2).mean(1) * y["weight"]
    return error + outputs["penalty"] * (outputs["code"] ** 2).mean(1)


def dice(logits, labels):
    predicted, true = logits.argmax(-1) > 0, labels > 0
    return 2 * (predicted & true).sum((1, 2)) / (predicted.sum((1, 2)) + true.sum((1, 2)))


def take(tree, rows):
    return jax.tree.map(lambda array: jnp.asarray(array[rows]), tree)


def split(x, y):
    """Return a dataset with the two devices `PARTS` and the test set `TEST`."""
    return {"train": [take((x, y), rows) for rows in PARTS], "test": take((x, y), TEST)}


def initialize(model, x):
    return jax.jit(model.init)(jax.random.key(1), take(x, TEST))


def fedavg_loop(model, loss, variables, x, y, frozen=""):
    @jax.jit
    def step(variables, x, y):
        gradient = jax.grad(lambda variables: loss(model.apply(variables, x), y).mean())(variables)
        new = jax.tree.map(lambda value, slope: value - RATE * slope, variables, gradient)
        return {"params": {name: (variables if name == frozen else new)["params"][name] for name in new["params"]}}

    for _ in range(ROUNDS):
        first, second = (step(variables, *take((x, y), rows)) for rows in PARTS)
        variables = jax.tree.map(lambda a, b: (8 * np.asarray(a) + 10 * np.asarray(b)) / 18, first, second)
    return variables


def approx(value):
    return pytest.approx(float(value), rel=1e-4)


def assert_close(actual, expected):
    assert jax.tree.structure(actual) == jax.tree.structure(expected)
    for first, second in zip(*map(jax.tree.leaves, (actual, expected)), strict=True):
        np.testing.assert_allclose(first, second, rtol=1e-4, atol=2e-6)


@pytest.mark.second_tier("integration")
def test_transformer_with_masks_label_smoothing_and_a_frozen_embedding():
    model = Transformer()
    start = initialize(model, TEXTS)
    run = ddjax.train(
        **RUN,
        algorithm="fedavg",
        dataset=split(TEXTS, LABELS),
        reference_dataset="none",
        models=model,
        weights=start,
        loss=smoothed_loss,
        frozen=lambda path: "embedding" in path,
    )
    expected = fedavg_loop(model, smoothed_loss, start, TEXTS, LABELS, frozen="embedding")
    assert_close(run.variables(), expected)
    logits = jax.jit(model.apply)(expected, take(TEXTS, TEST))
    assert run.summary["test_loss_mean"] == approx(smoothed_loss(logits, LABELS[TEST]).mean())
    assert run.summary["accuracy_mean"] == approx((logits.argmax(1) == LABELS[TEST]).mean())
    trained = sum(leaf.size for leaf in jax.tree.leaves(start)) - 30 * 4
    assert run.summary["bytes_sent_total"] == ROUNDS * 2 * 2 * 4 * trained
    assert_close(run.models[0](take(TEXTS, TEST)), jax.nn.softmax(logits))
    assert_close(run.examples(TEXTS), TEXTS)


@pytest.mark.second_tier("integration")
def test_segmentation_with_fedavg_and_the_dice_score(capsys):
    model = UNet()
    start = initialize(model, IMAGES)
    settings = {"models": model, "weights": start, "loss": pixel_loss, "metrics": {"dice": dice}, "verbose": True}
    run = ddjax.train(**RUN | settings, algorithm="fedavg", dataset=split(IMAGES, PIXELS), reference_dataset="none")
    expected = fedavg_loop(model, pixel_loss, start, IMAGES, PIXELS)
    assert_close(run.variables(), expected)
    logits = jax.jit(model.apply)(expected, IMAGES[TEST])
    assert run.metrics["dice_mean"].iloc[-1] == approx(dice(logits, PIXELS[TEST]).mean())
    assert run.summary["accuracy_mean"] == approx((logits.argmax(-1) == PIXELS[TEST]).mean())
    assert run.summary["ensemble_test_loss"] == approx(pixel_loss(logits, PIXELS[TEST]).mean())
    np.testing.assert_array_equal(np.stack(run.predict(IMAGES[TEST])["class"]), logits.argmax(-1))
    assert "[B, 4, 4, 3], assumed to be logits of 3 classes; task='regression' says" in capsys.readouterr().out


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("task", ["classification", "regression"])
def test_two_architectures_distill_segmentations(task):
    models, reference, weight = (UNet(2), UNet(3)), 255 - IMAGES[:4], 0.5
    decide = jax.nn.softmax if task == "classification" else lambda outputs: outputs
    variables = [initialize(model, IMAGES) for model in models]
    run = ddjax.train(
        **RUN,
        algorithm="server_distillation",
        dataset=split(IMAGES, PIXELS),
        reference_dataset=reference,
        reference_size=4,
        distillation_weight=weight,
        models=[*models],
        weights=dict(zip(models, variables, strict=True)),
        loss=pixel_loss,
        task=task,
    )

    @functools.partial(jax.jit, static_argnums=0)
    def step(model, variables, x, y, targets):
        def objective(variables):
            distance = ((decide(model.apply(variables, reference)) - targets) ** 2).sum(-1).mean()
            return pixel_loss(model.apply(variables, x), y).mean() + weight * distance

        return jax.tree.map(lambda value, slope: value - RATE * slope, variables, jax.grad(objective)(variables))

    applies = [jax.jit(model.apply) for model in models]
    for _ in range(ROUNDS):
        targets = sum(decide(apply(own, reference)) for apply, own in zip(applies, variables, strict=True)) / 2
        devices = zip(models, variables, PARTS, strict=True)
        variables = [step(model, own, IMAGES[rows], PIXELS[rows], targets) for model, own, rows in devices]
    for device, expected in enumerate(variables):
        assert_close(run.variables(device), expected)
    assert run.summary["bytes_sent_per_device"] == ROUNDS * 4 * (4 * 4 * 3) * 4


@pytest.mark.second_tier("integration")
def test_multi_label_task_in_micro_batches_with_local_test_sets():
    def loss(logits, tags):  # which is not finite for an example without tags, as zero padding would be
        return optax.sigmoid_binary_cross_entropy(logits, tags) / tags.sum(1, keepdims=True)

    def mistakes(logits, tags):
        return (logits > 0) != tags

    model, tags = linen.Dense(4), np.column_stack([TAGS, np.ones(24, bool)])
    start = initialize(model, X)
    tests = slice(18, 20), slice(20, 24)
    clients = [{"train": (X[a], tags[a]), "test": (X[b], tags[b])} for a, b in zip(PARTS, tests, strict=True)]
    settings = {"loss": loss, "metrics": {"hamming": ddjax.Metric(mistakes, higher_is_better=False)}, "micro_batch": 4}
    run = ddjax.train(
        **RUN | settings, algorithm="fedavg", dataset=clients, reference_dataset="none", models=model, weights=start
    )
    expected = fedavg_loop(model, loss, start, X, tags)
    assert_close(run.variables(), expected)
    errors = [mistakes(model.apply(expected, X[rows]), tags[rows]).mean() for rows in tests]
    assert run.summary["hamming_private_mean"] == approx(np.mean(errors))
    assert run.summary["hamming_private_max"] == approx(max(errors))
    assert "accuracy_mean" not in run.summary
    assert_close(run.predict(X).filter(like="prediction_").to_numpy(), model.apply(expected, X))


@pytest.mark.second_tier("integration")
def test_autoencoder_with_several_outputs_resumes_and_predicts(tmp_path):
    model, y = Autoencoder(), {"clean": X, "weight": np.linspace(0, 1, 24)}
    start = initialize(model, X)
    settings = {"algorithm": "fedavg", "dataset": split(X, y), "reference_dataset": "none", "output_dir": tmp_path}
    settings |= {"models": model, "weights": start, "loss": autoencoder_loss, "frozen": "Dense_1"}
    ddjax.train(**RUN | settings | {"rounds": 1, "eval_every": 1, "checkpoint_every": 1})
    ddjax.train(**RUN | settings, resume=True)
    run = ddjax.load_run(tmp_path, models=model)
    expected = fedavg_loop(model, autoencoder_loss, start, X, y, frozen="Dense_1")
    assert_close(run.variables(), expected)
    assert_close(run.models[1](X), model.apply(expected, X) | {"penalty": None})
    assert {"prediction_code_1", "prediction_reconstruction_5"} <= {*run.predict(X)}
    assert run.summary["disagreement"] is None
    with pytest.raises(ddjax.InputError, match="Python objects"):
        ddjax.train(**RUN | settings | {"rounds": 4, "loss": lambda outputs, y: outputs["code"]}, resume=True)


@pytest.mark.second_tier("integration")
def test_dp_sgd_clips_the_gradients_of_an_own_loss_without_the_frozen_layer():
    pytest.importorskip("dp_accounting")
    settings = {"algorithm": "local", "dataset": [(X[:18], TAGS[:18])], "models": "mlp_4", "evaluate_on": "training"}
    settings |= {"loss": optax.sigmoid_binary_cross_entropy, "frozen": "out", "epsilon": 1, "clipping_norm": 0.05}
    built = ddjax.experiments.build(**settings, batch_size=0, host_devices=1)
    learner = built.population.groups[0].learner
    params = jax.jit(learner.init)(jax.random.key(0)).params
    y = np.asarray(built.problem.y)
    x = np.asarray(built.problem.x)
    tags = y.view(np.uint8)[:, :3]
    noiseless = ddjax.types.Protection(1.0, 0.0, 0.05, 1.0)

    def differentiate(params):
        sample = ddjax.learning.dp_sgd.Sample(jax.random.key(0), (x, y, jnp.ones(18)), 18.0, noiseless)
        return learner.gradient(jax.random.key(0), params, sample)[0]

    gradient = jax.jit(differentiate)(params)

    def clipped(x, tags):
        single = jax.grad(lambda p: optax.sigmoid_binary_cross_entropy(learner.outputs(p, x[None]), tags).mean())(
            params
        )
        return optax.tree.scale(jnp.minimum(1, 0.05 / optax.tree.norm(single)), single)

    assert "out" not in params
    assert_close(gradient, jax.tree.map(lambda leaf: leaf.mean(0), jax.jit(jax.vmap(clipped))(x, tags)))


@pytest.mark.second_tier("integration")
def test_a_dictionary_of_inputs_needs_no_own_loss():
    def cross_entropy(logits, labels):
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels)

    class Product(nnx.Module):
        def __init__(self, num_classes, rngs):
            self.out = nnx.Linear(6, num_classes, rngs=rngs)

        def __call__(self, batch):
            return self.out(batch["table"]["values"] * batch["scale"][:, None])

    x = {"table": {"values": X}, "scale": np.arange(24, dtype=np.int8) % 3}
    settings = {"algorithm": "local", "devices": 1, "models": Product, "metrics": {"entropy": cross_entropy}}
    run = ddjax.train(**RUN | settings, dataset=(x, LABELS, x, LABELS))
    weights = run.variables(0)["out"]
    logits = (X * x["scale"][:, None]) @ weights["kernel"] + weights["bias"]
    assert run.summary["entropy_mean"] == approx(cross_entropy(logits, LABELS).mean())
    np.testing.assert_array_equal(run.predict(x)["class"], logits.argmax(1))


SEGMENTATION = {"dataset": (IMAGES, PIXELS), "models": UNet, "loss": pixel_loss}
TAGGING = {"dataset": (X, TAGS), "models": "linear", "loss": optax.sigmoid_binary_cross_entropy}
SMOOTHING = {"dataset": (X, LABELS), "models": "linear", "loss": smoothed_loss}
AUTOENCODING = {"dataset": (X, {"clean": X, "weight": X[:, 0]}), "models": Autoencoder, "loss": autoencoder_loss}


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (TAGGING | {"partition": "dirichlet"}, "needs one class label for each example"),
        (TAGGING | {"algorithm": "fedproto"}, "needs class labels"),
        (TAGGING | {"algorithm": "ds_fl"}, "needs one array of logits"),
        (TAGGING | {"algorithm": "distillation", "divergence": "kl"}, "the outputs are no logits"),
        (TAGGING | {"loss": lambda outputs, y: outputs.mean(0)}, "must return a scalar, or one array"),
        (TAGGING | {"loss": None}, "give your own loss"),
        (TAGGING | {"dataset": (X, X[:, 0]), "loss": lambda outputs, y: outputs - y}, "each pair of examples"),
        (TAGGING | {"metrics": {"typo": lambda outputs, y: y["tags"]}}, r"the metric typo fails .* bool\[B, 3\]"),
        (TAGGING | {"metrics": {"round": dice}}, "rename your metric"),
        (TAGGING | {"metrics": "f1_macro"}, "needs class labels"),
        (SMOOTHING | {"algorithm": "fedct"}, "prescribes the loss"),
        (SMOOTHING | {"loss": "smoothed_loss"}, "give the Python file"),
        (SMOOTHING | {"dataset": (TEXTS, LABELS)}, "takes one array of numbers"),
        (SMOOTHING | {"dataset": (TEXTS, LABELS), "models": Transformer, "standardize": "whole"}, "one array"),
        (SEGMENTATION | {"augment": "flip"}, "but not their targets"),
        (AUTOENCODING | {"algorithm": "distillation"}, "returns one array"),
        (AUTOENCODING | {"task": "classification"}, "all models return one array"),
        (AUTOENCODING | {"loss": None}, "only your own loss"),
    ],
)
def test_refusals(settings, message):
    with pytest.raises(ddjax.InputError, match=message) as caught:
        ddjax.train(
            **{"algorithm": "fedavg", "devices": 2, "rounds": 1, "host_devices": 1, "verbose": False} | settings
        )
    assert "\n" not in str(caught.value)
