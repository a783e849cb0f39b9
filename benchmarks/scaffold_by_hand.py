"""Run SCAFFOLD on the split of `niid_adult` in plain NumPy: `python benchmarks/scaffold_by_hand.py SEED`.

Only the data come from ddjax. The initialization and the minibatches are drawn independently.
"""

import sys

import numpy as np

from ddjax.experiments import build

SHAPES = [(124, 32), (33, 16), (17, 8), (9, 2)]  # the last row of a layer is its bias
ENDS = np.cumsum(np.prod(SHAPES, axis=1))


def view_layers(vector: np.ndarray) -> list[np.ndarray]:
    """Return the layers of an MLP as views of its parameter vector."""
    return [part.reshape(shape) for part, shape in zip(np.split(vector, ENDS[:-1]), SHAPES, strict=True)]


def forward(layers: list[np.ndarray], x: np.ndarray) -> tuple[list[np.ndarray], np.ndarray]:
    """Return the input of each layer, and the logits."""
    inputs = []
    for layer in layers:
        inputs.append(x)
        outputs = x @ layer[:-1] + layer[-1]
        x = np.maximum(outputs, 0)
    return inputs, outputs


def compute_gradient(layers: list[np.ndarray], x: np.ndarray, y: np.ndarray) -> np.ndarray:
    """Return the gradient of the mean cross-entropy as a vector."""
    inputs, logits = forward(layers, x)
    error = np.exp(logits - np.logaddexp(logits[:, :1], logits[:, 1:]))
    error[np.arange(len(y)), y] -= 1
    error /= len(y)
    parts = []
    for layer, features in zip(layers[::-1], inputs[::-1], strict=True):
        parts += [error.sum(0), (features.T @ error).ravel()]
        error = error @ layer[:-1].T * (features > 0)
    return np.concatenate(parts[::-1])


def train_device(
    random: np.random.Generator, start: np.ndarray, drift: np.ndarray, x: np.ndarray, y: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Train for ten epochs, and return the parameters and the mean gradient, which is the new control variate."""
    params = start.copy()
    layers = view_layers(params)
    velocity = np.zeros_like(start)
    total = np.zeros_like(start)
    batches = [rows for _ in range(10) for rows in np.split(random.permutation(len(y)), range(64, len(y), 64))]
    for rows in batches:
        gradient = compute_gradient(layers, x[rows], y[rows])
        total += gradient
        velocity = 0.9 * velocity + gradient - drift + 1e-5 * params
        params -= 0.01 * velocity
    return params, total / len(batches)


def main(seed: int) -> None:
    """Print the test accuracy after each round."""
    split = {"devices": 10, "partition": "class_shares", "dirichlet_alpha": 0.5, "reference_dataset": "none"}
    problem = build(dataset="a9a", algorithm="scaffold", seed=seed, **split).problem
    x, y, x_test, y_test = map(np.asarray, (problem.x, problem.y, problem.x_test, problem.y_test))
    holdings = [np.asarray(rows)[:n] for rows, n in zip(problem.private_indices, problem.private_counts, strict=True)]
    for rows in holdings:
        print(f"{len(rows):,} examples, {y[rows].mean():.1%} positive")
    random = np.random.default_rng(seed)
    params = np.zeros(ENDS[-1], "float32")
    for layer in view_layers(params):
        layer[:-1] = random.normal(0, (len(layer) - 1) ** -0.5, layer[:-1].shape)
    controls = np.zeros((len(holdings), len(params)), "float32")
    for _ in range(50):
        drifts = controls - controls.mean(0)
        results = [train_device(random, params, drifts[n], x[rows], y[rows]) for n, rows in enumerate(holdings)]
        models, controls = np.stack(results, axis=1)
        params = models.mean(0)
        _, logits = forward(view_layers(params), x_test)
        print(f"{np.mean(logits.argmax(1) == y_test):.3f}", flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]))
