"""Time an evaluation with ten times the devices, beside NumPy's product for the models' first layer alone.

    taskset -c 0 python benchmarks/evaluation.py

It needs `fashion_mnist.npz` in the current folder. The times are medians of alternating measurements of CPU time.
"""

import time
from collections.abc import Callable
from statistics import median
from typing import Any

import jax
import numpy as np

from ddjax.experiments import build

MODELS = {"linear": (10, 512), "mlp_32": (32, 128)}  # units of the first layer, and the smaller number of devices
EXAMPLES = 10_128  # the test set, and the sample of the reference set
REPEATS = 3


def time_per_device(work: Callable[[], Any], devices: int) -> float:
    """Return the CPU milliseconds of `work` per device."""
    start = time.process_time()
    work()
    return 1000 * (time.process_time() - start) / devices


def prepare_evaluation(model: str, devices: int) -> Callable[[], float]:
    """Compile an evaluation of different models, print its memory, and return a function that times it."""
    settings: dict[str, Any] = {"dataset": "fashion_mnist.npz", "algorithm": "distillation", "examples_per_device": 10}
    simulation = build(models=model, devices=devices, **settings).simulation
    state = jax.block_until_ready(simulation.init(jax.random.key(0)))
    memory: Any = simulation.lower("measure").compile().memory_analysis()
    print(f"{model}, {devices} devices: {memory.temp_size_in_bytes / 1e6:.1f} MB of temporary arrays")
    return lambda: time_per_device(lambda: simulation.measure(state), devices)


def prepare_product(units: int) -> Callable[[], float]:
    """Return a function that times the first layers of many devices as one matrix product."""
    devices = 2560 // units
    inputs = np.ones((EXAMPLES, 784), np.float32)
    weights = np.ones((784, devices * units), np.float32)
    outputs = inputs @ weights
    return lambda: time_per_device(lambda: np.matmul(inputs, weights, out=outputs), devices)


if __name__ == "__main__":
    for model, (units, devices) in MODELS.items():
        timers = prepare_evaluation(model, devices), prepare_evaluation(model, 10 * devices), prepare_product(units)
        times = [[timer() for timer in timers] for _ in range(REPEATS)]
        few, many, product = map(median, zip(*times, strict=True))
        print(f"{model}, ms per device: {few:.2f}, {many:.2f} with ten times the devices, {product:.2f} in NumPy")
        print(f"{model}, ratios: {many / few:.2f} to fewer devices, {many / product:.2f} to NumPy")
