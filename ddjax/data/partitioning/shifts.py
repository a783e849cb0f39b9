"""Feature shifts, which give each device a different input distribution for the same classes."""

from collections.abc import Callable
from typing import Any

import numpy as np

from ddjax.data.dataset import Dataset
from ddjax.errors import InputError
from ddjax.registry import Argument, Entry, Registry, number_in_range
from ddjax.types import Problem

Shift = Callable[[np.ndarray, int, int, np.random.Generator], np.ndarray]
SHIFTS: Registry[Entry] = Registry("feature shift")


def rotation(degrees: float) -> Shift:
    """Make a feature shift that rotates each device's images by a different angle.

    The angle grows linearly from `−degrees` on the first device to `degrees` on the last device.
    """
    from scipy import ndimage

    def shift(x: np.ndarray, n: int, devices: int, rng: np.random.Generator) -> np.ndarray:
        if x.ndim not in (3, 4):
            raise InputError(f"feature shift 'rotation' needs images, but an example has shape {list(x.shape[1:])}")
        return ndimage.rotate(x, _device_position(n, devices) * degrees, (2, 1), reshape=False, order=1, mode="nearest")

    return shift


def contrast(factor: float) -> Shift:
    """Make a feature shift that multiplies each device's inputs by a different factor.

    The factor grows geometrically from `1/factor` on the first device to `factor` on the last device.
    """
    return lambda x, n, devices, rng: x * factor ** _device_position(n, devices)


def noise(deviation: float) -> Shift:
    """Make a feature shift that adds Gaussian noise of a different strength to each device's inputs.

    The standard deviation grows linearly from 0 on the first device to `deviation` on the last device.
    """
    return lambda x, n, devices, rng: x + deviation * (1 + _device_position(n, devices)) / 2 * rng.normal(size=x.shape)


def _device_position(n: int, devices: int) -> float:
    """Return the position of device `n` on a scale from −1 for the first device to 1 for the last device."""
    return 2 * n / (devices - 1) - 1 if devices > 1 else 0.0


def apply_shift(spec: str, dataset: Dataset, problem: Problem, tests: int, rng: np.random.Generator) -> None:
    """Apply device-specific feature shifts to the scaled inputs of a problem, in place.

    Private and local test examples get the shift of the device that holds them. Each reference example, each test
    example and each new device gets the shift of a random training device. An extra test set is not shifted.

    Args:
      spec: name of a feature shift in `SHIFTS`, with its arguments.
      dataset: dataset from which the inputs come.
      problem: problem whose inputs are NumPy arrays.
      tests: length of a random sequence of devices that is drawn for the test set. Test example `i` gets the shift of
        the device at position `i % tests` in this sequence.
      rng: source of randomness.

    Raises:
      InputError: the shift is unknown, or it cannot change these inputs.
    """
    shift: Shift = SHIFTS.parse(spec).build()
    if dataset.tokens:
        raise InputError("a feature shift changes numbers, but these inputs are token ids; leave out --feature_shift")
    devices = problem.network.devices
    views: list[tuple[Any, Any]] = [(problem.x, np.repeat(np.arange(devices), problem.private_counts))]
    for x, count in ((problem.reference, len(problem.reference)), (problem.x_test, tests)):
        views.append((x, np.resize(rng.integers(devices, size=count), len(x))))
    if problem.private_test:
        views.append((problem.private_test[0], problem.private_test[2]))
    if problem.new_devices:
        views.append((problem.new_devices[0], rng.permutation(devices)[problem.new_devices[2]]))
    for x, holders in views:
        order = np.argsort(holders, kind="stable")
        numbers, starts = np.unique(np.asarray(holders)[order], return_index=True)
        for n, rows in zip(numbers, np.split(order, starts[1:]), strict=False):
            x[rows] = shift(x[rows], int(n), devices, rng)


SHIFTS.add(Entry("rotation", rotation, (Argument("DEGREES", number_in_range(0, 180, positive=True)),)))
SHIFTS.add(Entry("contrast", contrast, (Argument("FACTOR", number_in_range(1, 100)),)))
SHIFTS.add(Entry("noise", noise, (Argument("DEVIATION", number_in_range(0, 100, positive=True)),)))
