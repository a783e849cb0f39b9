"""Random quadratic objectives with chosen constants, in the form of data for least squares."""

import numpy as np

from ddjax.data.dataset import Dataset
from ddjax.data.limits import check_memory
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.errors import InputError
from ddjax.registry import Argument, integer_in_range, number_in_range

DEPENDS_ON_PROCESSOR = "depends_on_processor"  # key of `Dataset.source` for data whose last bits depend on the BLAS


def draw_quadratics(
    options: ReadOptions,
    heterogeneity: float = 1.0,
    dimension: int = 10,
    smoothness: float = 1.0,
    convexity: float = 0.25,
    distance: float = 1.0,
) -> Dataset:
    """Draw a loss `f_n(θ) = ½ ‖A_n θ − b_n‖²` for each device, after Vogels et al. (RelaySGD, NeurIPS 2021).

    A device's examples are the rows of `A_n` and `b_n`, scaled so that their mean squared error is `f_n`. The singular
    vectors of `A_n` are random, and its singular values are evenly spaced from `√μ` to `√L`.

    Args:
      options: the seed and the number of devices.
      heterogeneity: `ζ²`, the mean over devices of `‖∇f_n(θ*)‖²`, where `θ*` minimizes the mean loss.
      dimension: number of parameters.
      smoothness: `L`.
      convexity: `μ`, the constant of strong convexity.
      distance: `‖θ*‖`, the distance from a start at zero.

    Raises:
      InputError: no problem has these constants.
    """
    devices = options.devices
    rng = np.random.default_rng(options.seed)
    if not 0 < convexity <= smoothness or (dimension == 1 and convexity != smoothness):
        raise InputError(f"a quadratic needs 0 < MU ≤ L, and MU = L in one dimension; got {convexity} and {smoothness}")
    if heterogeneity and devices == 1:
        raise InputError("a single device has no heterogeneity; use quadratic:0")
    check_memory("the quadratic", 32 * devices * dimension**2)
    u, _, v = np.linalg.svd(rng.normal(size=(devices, dimension, dimension)))
    a = u * np.linspace(smoothness**0.5, convexity**0.5, dimension) @ v
    optimum = rng.normal(size=dimension)
    gradients = rng.normal(size=(devices, dimension, 1))
    optimum *= distance / np.linalg.norm(optimum)
    gradients -= gradients.mean(0)
    # The centred gradient of a single device has the norm 0.
    scale = (heterogeneity * devices) ** 0.5 / np.linalg.norm(gradients) if heterogeneity else 0.0
    gradients *= scale
    b = a @ optimum[:, None] - np.linalg.solve(a.mT, gradients)
    x, y = (rows.reshape(devices * dimension, -1) * (dimension / 2) ** 0.5 for rows in (a, b))
    owner = np.arange(devices).repeat(dimension)
    return Dataset(x, y, x, y, 1, owner, scaled=True, source={DEPENDS_ON_PROCESSOR: True})


_PARSERS = dict.fromkeys(("HETEROGENEITY", "DIMENSION", "L", "MU", "DISTANCE"), number_in_range(0))
_PARSERS["DIMENSION"] = integer_in_range(1)
_ARGUMENTS = tuple(Argument(name, parser, optional=True) for name, parser in _PARSERS.items())
DATASETS.add(DatasetEntry("quadratic", draw_quadratics, _ARGUMENTS, yields_to_path=True))
