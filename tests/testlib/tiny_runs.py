"""The one tiny problem on which generated checks run every algorithm, and what each algorithm needs for it.

Checks that start from `base_settings` share their compiled programs. `docs/support.py` uses the same table.
"""

import tempfile
from pathlib import Path

import numpy as np
from flax import nnx

from ddjax.algorithms import ALGORITHMS
from testlib.records import plain_record

_FOLDER = tempfile.TemporaryDirectory()
FILES = Path(_FOLDER.name)


def draw_images(rng):
    """Return 240 images of 4×4 pixels, and their labels among three classes."""
    y = np.arange(240) % 3
    x = rng.normal(size=(240, 4, 4)) + rng.normal(size=(3, 4, 4))[y]
    return x.astype(np.float32), y


X, Y = draw_images(np.random.default_rng(0))
np.savez(FILES / "images.npz", x_train=X[:200], y_train=Y[:200], x_test=X[200:], y_test=Y[200:])


class Small(nnx.Module):
    """A model with what some algorithms need: LoRA's matrices, a normalization layer, and a head."""

    def __init__(self, rngs):
        self.lora_A, self.lora_B = nnx.Linear(16, 2, rngs=rngs), nnx.Linear(2, 3, rngs=rngs)
        self.norm = nnx.LayerNorm(2, rngs=rngs)

    def __call__(self, x):
        return self.lora_B(self.norm(self.lora_A(x.reshape(len(x), -1))))


SMALL_MODEL = plain_record(models=Small).models
BASE = {"dataset": str(FILES / "images.npz"), "devices": 4, "models": "linear", "rounds": 4, "eval_every": 4}
BASE |= {"examples_per_device": 24, "reference_size": 16, "learning_rate": 0.125}
# What an algorithm needs in order to run at all, or to differ from a simpler one.
NEEDS = {
    **{name: {"dataset": "synthetic_regression", "models": "linear"} for name in ("co_regularization", "corlsr")},
    **{name: {"models": SMALL_MODEL} for name in ("fedbn", "ffa_lora", "fedsa_lora")},
    **{name: {"models": "mlp_4"} for name in ("fedper", "fedrep", "deprl", "lg_fedavg", "fedgh", "moon")},
    **{name: {"models": "mlp_4"} for name in ("fedproto", "fedtgp", "feddf")},
    "relaysgd": {"topology": "path"},
    "idkd": {"homogenize_after": 1},
    "dynamic_averaging": {"check_every": 1},
}


def base_settings(algorithm, **changes):
    return BASE | {"algorithm": algorithm} | NEEDS.get(algorithm, {}) | changes


def distinct_algorithms():
    """List one algorithm for each function that builds algorithms."""
    return [*{entry.build: name for name, entry in reversed([*ALGORITHMS.own.items()])}.values()][::-1]
