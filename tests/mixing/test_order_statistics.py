"""Medians and trimmed means of many values, against NumPy's sort."""

import jax
import numpy as np
import pytest
from testlib.small import jit

from ddjax.mixing.trimmed_mean import coordinate_trimmed_mean


@pytest.mark.parametrize(("rows", "dtype"), [(65, np.float64), (700, np.float32)])
def test_bisection_equals_sorting_with_ties_nan_and_missing_rows(rows, dtype):
    rng = np.random.default_rng(0)
    values = rng.normal(size=(rows, 100)).astype(dtype)
    values[:, :20] = values[:, :20].round()  # ties, and zeros of both signs
    values[:, 20] = -3
    values[:3, 21:25] = [np.nan, -np.nan, np.inf, -np.inf]
    values[5:, 25:27] = [np.nan, np.inf]
    rule = jit(coordinate_trimmed_mean)
    for missing in (0, 1, rows - 2):
        weights = np.append(1, rng.permutation(rows - 1) >= missing)
        ranked = np.sort(np.where(weights[:, None], values, np.inf), 0)[: rows - missing]
        for trimmed in (0, 4, rows):
            cut = min(trimmed, (len(ranked) - 1) // 2)
            with jax.enable_x64(dtype is np.float64):
                found = rule(values, weights, trimmed)
            tolerance = 0 if trimmed == rows else 20 * np.finfo(dtype).eps
            np.testing.assert_allclose(found, ranked[cut : len(ranked) - cut].mean(0), rtol=0, atol=tolerance)


def test_the_derivative_of_a_median_marks_the_middle_value():
    values = np.random.default_rng(0).normal(size=(65, 2)).astype(np.float32)
    gradient = jit(jax.grad(lambda *inbox: coordinate_trimmed_mean(*inbox).sum()))(values, np.ones(65))
    np.testing.assert_array_equal(gradient, values == np.median(values, 0))
