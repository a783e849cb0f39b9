"""Scores with a user's functions are in the units of the data, and padding counts in none of them."""

import flax.linen as linen
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ddjax

pytestmark = pytest.mark.usefixtures("sketched")
RUN = {"devices": 2, "rounds": 3, "partition": "iid", "host_devices": 1, "verbose": False}
cross_entropy = optax.softmax_cross_entropy_with_integer_labels
RNG = np.random.default_rng(0)
MASK = (np.arange(6) < RNG.integers(2, 7, (80, 1))).astype(np.int32)
IDS = RNG.integers(1, 4, (80, 6)).astype(np.int32) * MASK
TEXTS = {"input_ids": IDS, "attention_mask": MASK}


class Tagger(linen.Module):
    @linen.compact
    def __call__(self, x):
        return linen.Embed(4, 4, embedding_init=lambda *_: jnp.eye(4)[jnp.array([0, 1, 3, 3])], name="table")(
            x["input_ids"] if isinstance(x, dict) else x
        )


def tag(x, loss, **settings):
    """Train on the ids as labels; return the run and the predictions of device 0."""
    settings = RUN | {"algorithm": "fedavg", "reference_dataset": "none"} | settings
    run = ddjax.train(**settings, dataset=(x, IDS, x, IDS), models=Tagger(), loss=loss)
    return run, np.asarray(Tagger().apply(run.variables(0), x)).argmax(-1)


def masked_loss(outputs, y):
    return cross_entropy(outputs, y).mean(1, where=y > 0)


@pytest.mark.second_tier("integration")
def test_the_metrics_of_a_regression_get_the_units_of_the_targets():
    x = RNG.normal(size=(80, 3))
    y = 30_000 + 5_000 * x[:, 0]
    metrics = {
        "each": lambda f, y: jnp.abs(f - y),
        "whole": lambda f, y: jnp.abs(f - y).mean(),
        "numpy": ddjax.Metric(lambda f, y: np.abs(f - y).mean(), numpy=True),
    }
    run = ddjax.train(**RUN, algorithm="fedavg", models="linear", dataset=(x, y, x[:20], y[:20]), metrics=metrics)
    error = np.abs(run.predict(x[:20]).iloc[:, -1] - y[:20]).mean()
    assert [run.summary[f"{name}_mean"] for name in metrics] == pytest.approx(3 * [error], rel=1e-4)


@pytest.mark.parametrize(("x", "loss"), [(IDS, masked_loss), (TEXTS, cross_entropy)], ids=["by label", "by input"])
def test_the_accuracy_leaves_out_padding(x, loss):
    run, predicted = tag(x, loss, rounds=0)
    assert (predicted == IDS).mean() != pytest.approx((predicted == IDS)[MASK > 0].mean())
    assert run.summary["accuracy_mean"] == pytest.approx((predicted == IDS)[MASK > 0].mean())


def test_the_accuracy_counts_a_label_0_that_the_loss_scores():
    run, predicted = tag(IDS, cross_entropy)
    assert run.summary["accuracy_mean"] == pytest.approx((predicted == IDS).mean())


@pytest.mark.second_tier("integration")
def test_the_accuracy_shifts_the_labels_as_the_loss_does():
    run, predicted = tag(IDS, lambda outputs, y: masked_loss(outputs[:, :-1], y[:, 1:]))
    assert run.summary["accuracy_mean"] == pytest.approx((predicted[:, :-1] == IDS[:, 1:])[MASK[:, 1:] > 0].mean())


def test_a_loss_with_another_alignment_has_no_accuracy():
    run, _ = tag(IDS, lambda outputs, y: cross_entropy(outputs, y[:, ::-1]), rounds=0)
    assert "accuracy_mean" not in run.summary


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("algorithm", ["distillation", "dual_distillation", "feddf"])
def test_distillation_does_not_learn_from_padding_by_default(algorithm):
    settings = {"algorithm": algorithm, "reference_dataset": "", "reference_size": 16, "reference_batch_size": 8}
    runs = [tag(TEXTS, masked_loss, **settings, rounds=rounds)[0] for rounds in (0, 3)]
    before, after = (run.variables(0)["params"]["table"]["embedding"] for run in runs)
    np.testing.assert_allclose(after[0], before[0], atol=1e-7)
    assert not np.allclose(after[1], before[1])
