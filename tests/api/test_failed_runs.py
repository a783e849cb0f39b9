"""What a run says if compression ruins it, or changes its defaults."""

import warnings

import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen

import ddjax
import ddjax.experiments
from ddjax.experiments import build

SERVED = {"models": "linear", "devices": 8, "rounds": 60, "local_steps": 5, "host_devices": 1, "verbose": False}


def list_warnings(**settings):
    with warnings.catch_warnings(record=True, action="always") as caught:
        run = ddjax.train(**settings)
    return run, " ".join(str(item.message) for item in caught)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "fails"),
    [
        ({"algorithm": "fedavg", "mixing": "median", "compressor": "top_k:0.01"}, True),
        ({"algorithm": "fedavg", "mixing": "median", "compressor": "top_k:0.01", "rounds": 2}, False),
        ({"algorithm": "local", "dirichlet_alpha": 0.01}, False),
        ({"algorithm": "local", "dirichlet_alpha": 0.01, "devices": 4, "examples_per_device": 50}, False),
    ],
)
def test_only_a_long_run_whose_ensemble_has_not_learned_is_called_failed(settings, fails):
    run, text = list_warnings(**SERVED | settings)
    assert run.summary["accuracy_mean"] < 0.4
    assert ("failed to learn" in text) == fails


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_run_with_few_examples_is_not_called_failed():
    rng = np.random.default_rng(0)
    y = rng.integers(10, size=8000)
    x = rng.normal(0.2 * rng.normal(size=(10, 256))[y]).astype(np.float32)
    run, text = list_warnings(**SERVED, algorithm="fedavg", dataset=(x, y), examples_per_device=8)
    assert run.summary["accuracy_mean"] < 0.4  # the class means of 800 test examples score about 0.85
    assert "failed to learn" not in text


@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float16])
def test_a_narrow_layer_does_not_overwrite_its_parameters(dtype):
    model = linen.Sequential([lambda x: x.reshape(len(x), -1), linen.Dense(10, param_dtype=dtype)])
    notes = build(algorithm="fedavg", models=model, devices=2).facts["notes"]
    assert notes
    assert not any("overwrit" in note for note in notes)
