"""Images that stay bytes give the numbers of images that the host scales, up to rounding."""

import jax
import numpy as np
import pytest
from testlib.hardware import use_hardware

from ddjax.data.preprocessing import pixels
from ddjax.experiments import build

IMAGES = np.random.default_rng(0).integers(256, size=(120, 5, 5), dtype=np.uint8)
SETTINGS = {"dataset": (IMAGES, np.arange(120) % 2), "models": "linear", "devices": 4, "rounds": 3}


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "settings"),
    [
        (2**28, {"algorithm": "fedavg", "participation": 0.5, "batch_size": 2}),
        (0, {"algorithm": "dsgd"}),
    ],
)
def test_pixels_that_stay_bytes_give_the_same_run(monkeypatch, limit, settings):
    floats = build(**SETTINGS, **settings)
    use_hardware(monkeypatch, pixel_values=0)
    monkeypatch.setattr(pixels, "_MANY", limit)
    in_bytes = build(**SETTINGS, **settings)
    assert in_bytes.simulation.problem.x.rows.dtype == np.uint8
    assert (in_bytes.simulation.problem.x_test.rows.dtype == np.uint8) == (limit == 0)
    np.testing.assert_array_max_ulp(np.asarray(in_bytes.simulation.problem.x), np.asarray(floats.simulation.problem.x))
    result, expected = in_bytes.run()[-1], floats.run()[-1]
    np.testing.assert_allclose(result.loss, expected.loss, rtol=1e-6)
    np.testing.assert_equal(result.score, expected.score)


def test_seeds_with_different_scales_can_share_a_program(monkeypatch):
    use_hardware(monkeypatch, pixel_values=0)
    first, second = (build(**SETTINGS, algorithm="dsgd", seed=seed).problem.x for seed in (0, 1))
    assert first.scaling != second.scaling
    assert jax.tree.structure(first) == jax.tree.structure(second)
