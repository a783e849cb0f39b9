"""The default learning rates, and the default length of texts."""

import json

import numpy as np
import optax
import pandas as pd
import pytest

import ddjax
from ddjax.experiments import build

SMALL = {"devices": 2, "models": "linear", "algorithm": "local"}
LABELS = np.arange(200) % 2
# Only the last word tells the class, and one text is as long as a book.
TEXTS = [f"{'and so on ' * (150_000 if n == 7 else 30)}{('dull', 'fine')[n % 2]}" for n in range(200)]


def draw_images(*shape):
    return np.random.default_rng(0).integers(256, size=(40, *shape), dtype=np.uint8), LABELS[:40]


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    ("settings", "rate"),
    [
        ({"dataset": draw_images(32, 32, 3)}, 0.05),
        ({"dataset": draw_images(64, 64, 3)}, 0.0031),
        ({"dataset": draw_images(64, 64, 3), "models": "resnet8"}, 0.05),
        ({"optimizer": "rmsprop", "dataset": "synthetic_regression"}, 0.001),
        ({"optimizer": lambda rate: optax.chain(optax.clip(1.0), optax.adamw(rate))}, 0.001),
        ({"optimizer": lambda rate: optax.chain(optax.clip(1.0), optax.sgd(rate))}, 0.05),
    ],
)
def test_the_default_rate_suits_the_optimizer_and_the_shapes(settings, rate):
    assert build(**SMALL | settings).learning_rate == rate


def test_an_outlier_lowers_the_rate_until_no_step_overshoots():
    x = np.random.default_rng(0).normal(size=(200, 3)).astype(np.float32)
    x[77] = [0, 100, 0]
    data = {"dataset": (x, x[:, 0], x[:9], x[:9, 0]), "reference_dataset": "none", "standardize": "none"}
    experiment = build(**SMALL, **data, batch_size=16)
    assert experiment.learning_rate == pytest.approx(16 / (100**2 + 1), rel=0.01)
    assert "outliers" in experiment.default_rate.reason


@pytest.mark.second_tier("integration")
def test_a_linear_model_learns_from_the_ends_of_texts():
    run = ddjax.train(**SMALL, dataset=(TEXTS, LABELS), partition="iid", rounds=20, verbose=False)
    assert run.summary["accuracy_mean"] == 1
    assert run.examples(TEXTS[:2]).shape == (2, 128)


@pytest.mark.second_tier("integration")
def test_max_length_cuts_texts_and_refuses_other_inputs(tmp_path):
    pd.DataFrame({"text": TEXTS, "label": LABELS}).to_csv(tmp_path / "texts.csv", index=False)
    settings = SMALL | {"dataset": tmp_path / "texts.csv", "input_key": "text", "models": "transformer"}
    assert [build(**settings, max_length=length).problem.x.shape[1] for length in (0, 80)] == [64, 80]
    with pytest.raises(ddjax.InputError, match="max_length is for texts"):
        build(**SMALL, max_length=80)


def test_the_rate_of_a_regression_does_not_depend_on_how_its_data_are_divided():
    x = np.random.default_rng(0).normal(size=(4000, 4))
    x[:, 0] = np.exp(2 * x[:, 0])
    variants = [{}, {"devices": 64, "examples_per_device": 5}, {"algorithm": "centralized"}, {"partition": "quantity"}]
    (rate,) = {build(**SMALL | variant, dataset=(x, x[:, 1])).learning_rate for variant in variants}
    assert rate < 0.05


def test_the_rate_follows_the_norm_of_the_inputs_and_under_privacy_only_that_of_public_inputs():
    dense = np.random.default_rng(0).normal(size=(40, 4 * 3072)).astype(np.float32)

    def find_rate(x, **settings):
        return build(**SMALL, dataset=(x, LABELS[:40]), **settings).learning_rate

    words = dense > 2.5
    assert find_rate(words.astype(np.uint8)) == find_rate(words.astype(np.float32).reshape(40, -1, 96)) == 0.05
    assert find_rate(dense) == pytest.approx(0.05 / 4**2, rel=0.01)
    private = {"epsilon": 8, "rounds": 1, "batch_size": 2, "reference_dataset": "none"}
    assert find_rate(dense, **private) == find_rate(dense / 10, **private)


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("sketched")
def test_a_report_names_different_default_rates():
    results = ddjax.sweep(**SMALL, optimizer=["sgd", "adam"], rounds=1, verbose=False)
    caption = ddjax.report(results).table().attrs["caption"]
    assert "learning rate (0.05 for optimizer = SGD; 0.001 for optimizer = Adam)" in caption
    assert "learning rate" not in ddjax.report(results.query("optimizer == 'adam'")).table().attrs["caption"]


@pytest.mark.second_tier("integration")
def test_a_resumed_run_takes_its_recorded_rate(tmp_path):
    settings = SMALL | {"eval_every": 1, "checkpoint_every": 1, "output_dir": tmp_path, "verbose": False}
    ddjax.train(**settings, rounds=1)
    config = json.loads((tmp_path / "config.json").read_text("utf-8"))
    config["flags"]["learning_rate"] = 0.0123
    (tmp_path / "config.json").write_text(json.dumps(config), "utf-8")
    assert ddjax.train(**settings, rounds=2, resume=True).summary["learning_rate"] == 0.0123
