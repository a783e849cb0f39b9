"""Synthetic data, generated for each device.

Synthetic data are drawn in blocks for all devices, not with one key per device. Another order of draws would change all
results on these data, and gain nothing.
"""

import copy
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np

from ddjax.data.dataset import Dataset
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.data.rows import BLOCK, Streamed
from ddjax.registry import Argument, integer_in_range, number_in_range
from ddjax.types import working_dtype


def synthetic_classification(
    seed: int, devices: int, train: int, test: int, classes: int = 10, dimensions: int = 60, heterogeneity: float = 1.0
) -> Dataset:
    """Generate data for classification: all devices share one labelling rule, but their inputs differ.

    The data are similar to Synthetic(α, β) of FedProx (Li et al., MLSys 2020), but all devices share the weights `A`
    and the bias `b`. Device `n` draws `x ~ N(v_n, Σ)` with `v_n ~ N(0, h² I)` and diagonal `Σ_jj = j^−1.2`, where `h`
    is the heterogeneity. The label is `argmax(A x + b)`, with standard normal `A` and `b`. With `h = 0`, all devices
    have the same distribution. With larger `h`, the inputs of different devices are further apart, and each device has
    fewer classes. Test examples come from all devices in equal parts.

    Args:
      seed: seed of all randomness.
      devices: number of devices `N`.
      train: total number of training examples; example `i` belongs to device `i mod N`.
      test: total number of test examples.
      classes: number of classes `K`.
      dimensions: length of an input.
      heterogeneity: heterogeneity `h`.
    """
    rng = np.random.default_rng(seed)
    weights = rng.normal(size=(dimensions, classes))
    bias = rng.normal(size=classes)
    scale = np.arange(1, dimensions + 1) ** -0.6
    centers = heterogeneity * rng.normal(size=(devices, dimensions))
    owner = np.arange(train + test) % devices

    def place(noise: np.ndarray, owner: np.ndarray) -> np.ndarray:
        return centers[owner] + scale * noise

    def label(x: np.ndarray, owner: np.ndarray) -> np.ndarray:
        return (x @ weights + bias).argmax(1).astype(np.int32)

    x_train, x_test, y = _draw_examples(rng, owner, train, dimensions, place, label)
    return Dataset(x_train, y[:train], x_test, y[train:], classes, owner[:train], scaled=True)


def synthetic_regression(
    seed: int,
    devices: int,
    train: int,
    test: int,
    dimensions: int = 10,
    noise: float = 0.1,
    heterogeneity: float = 0.5,
) -> Dataset:
    """Generate data for regression: each device has its own input distribution and its own noisy linear target.

    Device `n` draws `x = S (h c_n + ε)` with diagonal `S_jj² = j^−1.2 / ((1 + h²) Σ_i i^−1.2)`, so that the mean of
    `‖x‖²` is 1. The number to predict is `y = (w + h u_n)ᵀ x + b + σ e`. All of `c_n, ε, w, u_n, b, e` are standard
    normal; all devices share `w` and `b`. Heterogeneity `h = 0` gives all devices the same distribution. With larger
    `h`, the inputs of different devices are further apart, as are the devices' optimal weights. Test examples come from
    all devices in equal parts.

    Args:
      seed: seed of all randomness.
      devices: number of devices `N`.
      train: total number of training examples; example `i` belongs to device `i mod N`.
      test: total number of test examples.
      dimensions: length of an input.
      noise: standard deviation `σ` of the noise.
      heterogeneity: heterogeneity `h`.
    """
    rng = np.random.default_rng(seed)
    weights = rng.normal(size=dimensions)
    bias = rng.normal()
    centers, offsets = heterogeneity * rng.normal(size=(2, devices, dimensions))
    variances = np.arange(1, dimensions + 1) ** -1.2
    owner = np.arange(train + test) % devices
    scale = np.sqrt(variances / ((1 + heterogeneity**2) * variances.sum()))

    def place(noise: np.ndarray, owner: np.ndarray) -> np.ndarray:
        return (centers[owner] + noise) * scale

    def product(x: np.ndarray, owner: np.ndarray) -> np.ndarray:
        return ((weights + offsets[owner]) * x).sum(1)

    x_train, x_test, products = _draw_examples(rng, owner, train, dimensions, place, product)
    y = (bias + noise * rng.normal(size=len(owner)) + products).astype(working_dtype())[:, None]
    return Dataset(x_train, y[:train], x_test, y[train:], 1, owner[:train], scaled=True)


def _draw_examples(
    rng: np.random.Generator, owner: np.ndarray, train: int, dimensions: int, place: Callable, target: Callable
) -> tuple[Any, np.ndarray, np.ndarray]:
    """Draw inputs and compute their targets, one block at a time, so that memory holds the inputs only once.

    If there are several processes, each process regenerates the training inputs whenever it needs them, so that no
    process holds all inputs.

    Args:
      rng: generator, from which all inputs are drawn.
      owner: `[M]` device to which each example belongs.
      train: number of training examples, which come first.
      dimensions: length of an input.
      place: function that turns standard normal samples `[m, P]` into float64 inputs, given each sample's device.
      target: function that computes the target values `[m]` of these inputs, given each input's device.

    Returns:
      The training inputs and the test inputs in the floating-point dtype that is used for training, and the values of
        `target` for all inputs.
    """
    dtype = working_dtype()
    unused = copy.deepcopy(rng)
    starts = range(0, len(owner), BLOCK)

    def inputs(rng: np.random.Generator) -> Iterator[np.ndarray]:
        for start in starts:
            owners = owner[start : start + BLOCK]
            yield place(rng.normal(size=(len(owners), dimensions)), owners)

    def training_inputs() -> Iterator[np.ndarray]:
        blocks = zip(range(0, train, BLOCK), inputs(copy.deepcopy(unused)), strict=False)
        return (x[: train - start].astype(dtype) for start, x in blocks)

    # `process_count` alone would claim the accelerators in a process that only plans runs.
    has_peers = jax.distributed.is_initialized() and jax.process_count() > 1
    first = train if has_peers else 0  # the first input to keep
    inputs_here = np.empty((len(owner) - first, dimensions), dtype)
    targets = []
    for start, x in zip(starts, inputs(rng), strict=True):
        targets.append(target(x, owner[start : start + BLOCK]))
        inputs_here[max(start - first, 0) : max(start + len(x) - first, 0)] = x[max(first - start, 0) :]
    x_train: Any = Streamed((train, dimensions), dtype, training_inputs) if first else inputs_here[:train]
    return x_train, inputs_here[train - first :], np.concatenate(targets)


def _register_generator(make, *arguments: Argument) -> None:
    def build(request: ReadOptions, *values: float) -> Dataset:
        return make(request.seed, request.devices, request.train, max(1000, request.devices), *values)

    optional = tuple(argument._replace(optional=True) for argument in arguments)
    DATASETS.add(DatasetEntry(make.__name__, build, optional, generated=True))


_register_generator(
    synthetic_classification,
    Argument("CLASSES", integer_in_range(2)),
    Argument("DIMENSIONS", integer_in_range(1)),
    Argument("HETEROGENEITY", number_in_range(0)),
)
_register_generator(
    synthetic_regression,
    Argument("DIMENSIONS", integer_in_range(1)),
    Argument("NOISE", number_in_range(0)),
    Argument("HETEROGENEITY", number_in_range(0)),
)
