"""The temperature, suppressed logits, several positions and a single logit, as users' models have them."""

import flax.linen as nn
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy.special import softmax
from testlib.records import plain_record

import ddjax
from ddjax.experiments import build
from ddjax.learning.losses import lift_masked_logits
from ddjax.mixing.compression import apply_per_position, top_classes
from ddjax.settings.checks import check_settings

DIGITS = ddjax.load_dataset("digits")
X, X_TEST = (np.float32(x).reshape(-1, 64) / 16 for x in (DIGITS.x_train, DIGITS.x_test))
ROWS = X, DIGITS.y_train, X_TEST, DIGITS.y_test
RUN = {"dataset": ROWS, "devices": 4, "partition": "iid", "eval_every": 1000, "host_devices": 1, "verbose": False}
cross_entropy = optax.softmax_cross_entropy_with_integer_labels


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_perplexity_and_predictions_are_those_of_the_models_at_any_temperature():
    model = nn.Dense(10)
    run = ddjax.train(**RUN, models=model, consensus="neighbors", temperature=4.0, metrics="perplexity", rounds=20)
    expected = np.stack([softmax(model.apply(run.variables(n), run.examples(X_TEST)), -1) for n in range(4)])
    chosen = expected[:, np.arange(len(X_TEST)), DIGITS.y_test]
    assert run.summary["perplexity_mean"] == pytest.approx(np.exp(-np.log(chosen).mean(1)).mean(), rel=1e-4)
    np.testing.assert_allclose(run.models[0](X_TEST), expected[0], atol=1e-5)


@pytest.mark.parametrize(
    ("settings", "is_used"),
    [
        *(({"algorithm": name}, False) for name in ("feddf", "ds_fl", "kt_pfl", "cmfd", "fedmd", "fed_distill")),
        *(({"algorithm": name}, True) for name in ("distillation", "async_distillation", "augmented_distillation")),
        ({"algorithm": "dual_distillation"}, False),
        ({"algorithm": "dual_distillation", "divergence": "kl"}, True),
    ],
)
def test_a_temperature_without_effect_is_accepted_but_not_used(settings, is_used):
    assert ("temperature" in check_settings(plain_record(**settings, temperature=4.0)).used) == is_used


@pytest.mark.second_tier("integration")
def test_a_run_and_a_sweep_warn_of_an_idle_temperature():
    settings = RUN | {"models": "linear", "rounds": 1, "local_epochs": 1}
    with pytest.warns(UserWarning, match="temperature has no effect on ds_fl"):
        ddjax.train(**settings, algorithm="ds_fl", temperature=4.0)
    with pytest.warns(UserWarning, match="temperature has no effect on ds_fl"):
        table = ddjax.sweep(**settings, grid=[{"algorithm": "ds_fl", "temperature": [1, 4]}], seeds=1)
    assert table["cell"].nunique() == 1


@pytest.mark.parametrize("fill", [-1e4, -1e9, -np.inf])
def test_only_suppressed_logits_are_raised(fill):
    logits = np.float32([[3, -2, fill], [900, -2000, 5]])
    np.testing.assert_array_equal(lift_masked_logits(logits), [[3, -2, -12], [900, -2000, 5]])


class Masked(nn.Module):
    fill: float

    @nn.compact
    def __call__(self, x):
        return jnp.where(jnp.arange(12) < 10, nn.Dense(12)(x), self.fill)


_LONG = pytest.mark.second_tier("training")


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": "student_distillation", "compressor": "uint8", "local_steps": 4},
        {"consensus": "neighbors", "divergence": "kl", "distillation_weight": 1.0},
        *(
            pytest.param(settings, marks=_LONG)
            for settings in (
                {"divergence": "jensen_shannon", "distillation_weight": 1.0},
                {"algorithm": "dual_distillation", "compressor": "uint8"},
                {"algorithm": "augmented_distillation"},
                {"algorithm": "cmfd", "divergence": "kl"},
                *({"algorithm": name, "local_epochs": 1} for name in ("fedmd", "ds_fl", "feddf")),
            )
        ),
    ],
    ids=lambda settings: "-".join(map(str, settings.values())),
)
def test_minus_infinity_trains_like_a_moderate_constant(settings):
    runs = [
        ddjax.train(**RUN | settings, models=Masked(fill), loss=cross_entropy, learning_rate=0.5, rounds=20)
        for fill in (-15.0, -np.inf)
    ]
    moderate, infinite = (run.summary["accuracy_mean"] for run in runs)
    assert infinite > max(moderate - 0.05, 0.5)


def test_top_classes_keeps_and_counts_the_classes_of_each_position():
    decisions = softmax(np.random.default_rng(0).normal(size=(5, 6, 10)), -1).astype("float32")
    compressor = apply_per_position(top_classes(2), 10)
    sent = compressor.compress(None, decisions.reshape(5, 60)).reshape(decisions.shape)
    np.testing.assert_allclose(np.sort(sent)[..., -2:], np.sort(decisions)[..., -2:])
    np.testing.assert_allclose(sent.sum(-1), 1, rtol=1e-5)
    rows = np.random.default_rng(0).integers(len(X), size=(200, 6))
    sequences = {"dataset": (X[rows], DIGITS.y_train[rows]), "models": nn.Dense(10), "loss": cross_entropy}
    experiment = build(
        **sequences, devices=4, consensus="neighbors", compressor="top_classes:2", reference_batch_size=5
    )
    assert experiment.simulation.message_bytes.peer == {"value": 5 * 6 * (2 * (4 + 1) + 4)}


@pytest.mark.parametrize("algorithm", ["feddf", "ds_fl"])
def test_a_single_logit_is_refused_with_advice_that_can_be_followed(algorithm):
    data = X, np.float32(DIGITS.y_train > 4)[:, None]
    with pytest.raises(ddjax.InputError, match="at least two classes; let the model return one for each"):
        build(algorithm=algorithm, dataset=data, models=nn.Dense(1), loss=optax.sigmoid_binary_cross_entropy)
