"""What the NumPy loops of algorithms with a server share."""

import jax
import numpy as np

from ddjax.learning import draw_without_replacement, round_keys
from testlib.loops import Drawn, with_bias
from testlib.small import CLASSES, DEVICES

KEY = jax.random.key(7)  # of `rounds`
STEPS, PROXIMAL, SERVER = 3, 0.7, 0.6


def drawn_rounds(problem, count):
    """For each round, the half of the devices that the server draws, and their minibatches."""
    for t in range(count):
        key = jax.random.fold_in(KEY, t)
        drawn = Drawn(key, problem, STEPS)
        yield [
            (n, drawn.private[n])
            for n in np.asarray(draw_without_replacement(round_keys(key).mix, DEVICES, DEVICES // 2))
        ]


def parts(problem):
    """Inputs of each device, their one-hot targets, and the reference inputs; inputs have a column of ones."""
    x, targets = with_bias(np.asarray(problem.x, float)), np.eye(CLASSES)[np.asarray(problem.y)]
    held = [np.asarray(r)[:n] for r, n in zip(problem.private_indices, problem.private_counts, strict=True)]
    return [x[rows] for rows in held], [targets[rows] for rows in held], with_bias(np.asarray(problem.reference, float))
