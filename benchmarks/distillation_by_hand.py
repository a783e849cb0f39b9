"""The paper's algorithm as a user of JAX would write it: one program per device count.

python distillation_by_hand.py FILE.npz DEVICES SEEDS ROUNDS
For example: python distillation_by_hand.py fashion_mnist.npz 8,32 2 300

Linear models on a ring; 50 examples each, with label skew; 256 reference examples, of which a round uses 64; five
evaluations of every device on 2,000 test examples. It has no checks, counts no bytes, and stores nothing.
"""

import sys

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

ETA, RHO, ZETA = 0.03, 3.0, 0.3
stored, counts = np.load(sys.argv[1]), [int(n) for n in sys.argv[2].split(",")]
seeds, rounds = int(sys.argv[3]), int(sys.argv[4])
x, test_x = (stored[name].reshape(len(stored[name]), -1).astype("float32") for name in ("x_train", "x_test"))
mean, deviation, labels = x.mean(), x.std(), stored["y_train"]
x, test_x = jnp.asarray((x - mean) / deviation), jnp.asarray((test_x[:2000] - mean) / deviation)
data = x, jnp.asarray(labels, "int32"), test_x, stored["y_test"][:2000]
by_class = [256 + np.flatnonzero(labels[256:] == label) for label in range(10)]


def partition(seed: int, devices: int) -> np.ndarray:
    """Draw the rows of each device."""
    random = np.random.default_rng(seed)
    drawn = [random.multinomial(50, shares) for shares in random.dirichlet(np.full(10, 0.5), devices)]
    return np.stack([np.concatenate([random.choice(by_class[c], k) for c, k in enumerate(row)]) for row in drawn])


def loss(params: tuple, inputs: Array, labels: Array, reference: Array, targets: Array) -> tuple[Array, Array]:
    """Compute the loss and the soft decisions of one device."""
    private = -jnp.take_along_axis(jax.nn.log_softmax(inputs @ params[0] + params[1]), labels[:, None], 1).mean()
    decisions = jax.nn.softmax(reference @ params[0] + params[1])
    return private + RHO * jnp.square(decisions - targets).sum(1).mean(), decisions


@jax.jit
def train(key: Array, rows: Array, x: Array, y: Array, test_x: Array, test_y: Array) -> Array:
    """Return the five accuracies of one run."""
    devices, identity = len(rows), jnp.eye(len(rows))
    mixing = (identity + jnp.roll(identity, 1, 0) + jnp.roll(identity, -1, 0)) / 3

    def step(state: tuple, key: Array) -> tuple:
        (params, estimates), (first, second) = state, jax.random.split(key)
        batch = jnp.take_along_axis(rows, jax.random.randint(first, (devices, 16), 0, 50), 1)
        drawn = jax.random.permutation(second, 256)[:64]
        z = estimates[:, drawn]
        differentiate = jax.vmap(jax.grad(loss, has_aux=True), (0, 0, 0, None, 0))
        gradients, s = differentiate(params, x[batch], y[batch], x[drawn], z)
        z = jnp.einsum("nm,mbk->nbk", mixing, z) + ZETA * (s - z)
        return (jax.tree.map(lambda p, g: p - ETA * g, params, gradients), estimates.at[:, drawn].set(z)), None

    def stretch(state: tuple, keys: Array) -> tuple:
        state = jax.lax.scan(step, state, keys)[0]
        logits = jnp.einsum("ef,dfc->dec", test_x, state[0][0]) + state[0][1][:, None]
        return state, (logits.argmax(-1) == test_y).mean()

    start = (jnp.zeros((devices, x.shape[1], 10)), jnp.zeros((devices, 10))), jnp.full((devices, 256, 10), 0.1)
    return jax.lax.scan(stretch, start, jax.random.split(key, (5, rounds // 5)))[1]


for devices in counts:
    accuracies = [train(jax.random.key(seed), partition(seed, devices), *data)[-1] for seed in range(seeds)]
    print(devices, np.mean(accuracies).round(3), flush=True)
