"""MARINA and DIANA with Rand-k on a nonconvex loss, in NumPy and as a study of ddjax.

python benchmarks/compressed_by_hand.py a9a numpy|ddjax

Five devices hold 1,600 examples each. Two values of k and three seeds give twelve runs of 1,000 rounds. Both variants
print the final squared gradient norms.
"""

import sys

import numpy as np
from sklearn.datasets import load_svmlight_file

DEVICES, EXAMPLES, ROUNDS, STEP, SEEDS, KEPT = 5, 1600, 1000, 0.05, 3, (5, 10)
x, y = load_svmlight_file(sys.argv[1])
x, y = x[: DEVICES * EXAMPLES].toarray().reshape(DEVICES, EXAMPLES, -1), y[: DEVICES * EXAMPLES].reshape(DEVICES, -1)
SIZE = x.shape[2]


def gradients(theta: np.ndarray) -> np.ndarray:
    """Return each device's gradient of the mean of `sigmoid(−y θᵀx)²`."""
    miss = 1 / (1 + np.exp(y * (x @ theta)))
    return ((-2 * y * miss**2 * (1 - miss))[:, None] @ x)[:, 0] / EXAMPLES


def run(name: str, k: int, rng: np.random.Generator) -> float:
    """Return the final squared gradient norm of one run."""

    def compress(rows: np.ndarray) -> np.ndarray:
        return rows * (rng.random(rows.shape).argsort(1) < k) * SIZE / k

    theta, shift = np.zeros(SIZE), np.zeros((DEVICES, SIZE))
    estimate = (old := gradients(theta)).mean(0)
    for _ in range(ROUNDS):
        if name == "marina":
            new = gradients(theta := theta - STEP * estimate)
            estimate, old = new.mean(0) if rng.random() < k / SIZE else estimate + compress(new - old).mean(0), new
        else:
            sent = compress(gradients(theta) - shift)
            theta, shift = theta - STEP * (shift + sent).mean(0), shift + sent * k / SIZE
    return np.square(gradients(theta).mean(0)).sum()


if sys.argv[2] == "numpy":
    for name in ("diana", "marina"):
        for k in KEPT:
            print(name, k, f"{np.mean([run(name, k, np.random.default_rng(seed)) for seed in range(SEEDS)]):.3g}")
else:
    import jax

    import ddjax

    data = [*zip(x, y, strict=True)]
    loss = ddjax.DeviceLoss(lambda theta, d: (jax.nn.sigmoid(-d[1] * (d[0] @ theta)) ** 2).mean(), data, np.zeros(SIZE))
    settings = {"algorithm": ["diana", "marina"], "compressor": [f"unbiased_random_k:{k}" for k in KEPT]}
    print(ddjax.convergence(loss=loss, **settings, learning_rate=STEP, rounds=ROUNDS, seeds=SEEDS, verbose=False))
