"""Time FedAvg with epochs on devices of unequal sizes: `taskset -c 0 python benchmarks/unequal_devices.py`.

The default alternates with its two alternatives: training the devices in vectorized chunks, and one at a time.
"""

import numpy as np
from rounds import time_rounds

from ddjax.experiments import build

DEVICES = 32
MEAN_SIZE = 320
REPEATS = 5


def draw_examples(random: np.random.Generator, count: int, features: int) -> tuple[np.ndarray, np.ndarray]:
    """Draw Gaussian inputs with three classes."""
    x = random.normal(size=(count, features)).astype("float32")
    return x, x[:, :3].argmax(1)


def compare(model: str, features: int, batch_size: int, sigma: float) -> None:
    """Print the median times of a round, for sizes that are log-normal with the parameter `sigma`."""
    random = np.random.default_rng(0)
    shares = random.lognormal(sigma=sigma, size=DEVICES)
    sizes = (MEAN_SIZE * shares / shares.mean()).astype(int)
    private = [draw_examples(random, size, features) for size in sizes]
    dataset = {"train": private, "test": draw_examples(random, 10, features)}
    settings = {"dataset": dataset, "partition": "natural", "reference_dataset": "none", "algorithm": "fedavg"}
    settings |= {"models": model, "batch_size": batch_size, "local_steps": 1, "local_epochs": 2}
    chunk = build(**settings).population.groups[0].chunk
    timers = [time_rounds(**settings, device_chunk=size) for size in (0, chunk, 1)]
    _, *repeats = ([next(timer) for timer in timers] for _ in range(REPEATS + 1))
    default, vectorized, single = 1e3 * np.median(repeats, 0)
    print(
        f"{model:<12} batch {batch_size}, σ = {sigma}: default {default:.1f} ms, vectorized {vectorized:.1f} ms, "
        f"one at a time {single:.1f} ms; {default / min(vectorized, single):.2f} times the better one"
    )


if __name__ == "__main__":
    for case in ("linear", 20, 10), ("linear", 784, 32), ("mlp_32_16_8", 123, 64):
        for spread in 0, 0.3, 1.5:
            compare(*case, spread)
