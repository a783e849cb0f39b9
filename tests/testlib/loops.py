"""Plain loops over devices in NumPy, which read like the papers' pseudocode.

Each family of algorithms has a function that ends in `_round`. In these, `models[n]` are the
parameters of device `n`, and `batches[n]` its minibatches. `step(model, batch)` takes one step of SGD.
"""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.learning import draw_without_replacement, round_keys
from testlib.small import BATCH, CLASSES, RATE, REFERENCE_BATCH, WEIGHT

_keys, _draw = (
    jax.jit(round_keys),
    jax.jit(draw_without_replacement, static_argnums=(1, 2)),
)  # a test calls them in many rounds


def softmax(x):
    e = np.exp(x - x.max(-1, keepdims=True))
    return e / e.sum(-1, keepdims=True)


class Drawn:
    """The random draws of a round, by the documented rule, for both sides of a comparison."""

    def __init__(self, round_key, problem, local_steps=1, reference_batch_size=REFERENCE_BATCH):
        keys = _keys(round_key)
        self.reference = np.asarray(_draw(keys.reference, problem.reference.shape[0], reference_batch_size))
        self.private = drawn_batches(keys.train, problem, local_steps)


def drawn_batches(train_key, problem, local_steps):
    """For each device, the rows of its minibatches in a local phase."""
    held, places = np.asarray(problem.private_indices), _places(train_key, problem.private_counts, local_steps)
    return [list(rows[drawn]) for rows, drawn in zip(held, np.asarray(places), strict=True)]


@partial(jax.jit, static_argnums=2)
def _places(train_key, counts, local_steps):
    """Draw `[N, S, B]` places among the examples of each device."""

    def drawn(n, number):
        key = jax.random.fold_in(jax.random.fold_in(train_key, n), number)
        return jax.random.randint(jax.random.split(key)[0], (BATCH,), 0, counts[n])

    return jax.vmap(lambda n: jax.vmap(partial(drawn, n))(jnp.arange(local_steps)))(jnp.arange(len(counts)))


def with_bias(x):
    return np.hstack([x, np.ones((len(x), 1))])


def joined(params):
    """Kernels and biases of linear models side by side, `[…, K, P + 1]`, in double precision."""
    kernel, bias = (np.asarray(params["dense"][part], float) for part in ("kernel", "bias"))
    return np.concatenate([kernel, bias[..., None]], axis=-1)


def logits(model, x):
    return with_bias(x) @ model.T


def follow(model, x, error):
    """One step of SGD, from the derivative of the mean loss by the outputs of each example."""
    return model - RATE * error.T @ with_bias(x) / len(x)


def sgd_step(model, x, y, reference=None, target=None, taught=None):
    """One step of softmax regression on the distillation-regularized loss, and the soft decisions on `reference`."""
    new, s = follow(model, x, softmax(logits(model, x)) - np.eye(CLASSES)[y]), None
    if reference is not None:
        s = softmax(logits(model, reference))
    if target is not None:
        pull = 2 * (s - target)
        # The derivative of softmax: (diag(s) − s sᵀ) applied to the pull of the squared distance.
        error = WEIGHT * s * (pull - (s * pull).sum(-1, keepdims=True))
        taught = np.ones(len(s), bool) if taught is None else taught
        if taught.any():
            new = new + follow(model, reference[taught], error[taught]) - model
    return new, s


def step_on(problem):
    """Make `(model, rows) → model`, one step of SGD on private examples."""
    x, y = np.asarray(problem.x, float), np.asarray(problem.y)
    return lambda model, rows: sgd_step(model, x[rows], y[rows])[0]


def distillation_round(models, z, previous, seen, W, B, batches, step, predict, consensus, zeta):
    """Distillation: `z[n]` is the estimate of device `n` for the mean soft decision of the network."""
    devices = range(len(models))
    if consensus == "neighbors":
        sent = [predict(model, B) for model in models]
        targets = [sum(W[n, m] * sent[m] for m in devices) for n in devices]
    elif consensus == "fresh_tracking":
        sent = [predict(model, B) for model in models]
        z[:, B] = [sum(W[n, m] * (z[m, B] + sent[m] - previous[m, B]) for m in devices) for n in devices]
        targets = np.clip(z[:, B], 0, 1)
    else:
        targets = [np.clip(z[n, B], 0, 1) for n in devices]
    s = [None for n in devices]
    for n in devices:
        for batch in batches[n]:  # on the private loss + ρ · distance of the soft decisions from the targets
            models[n], s[n] = step(models[n], batch, B, targets[n], seen[B])
    for place, example in enumerate(B):
        if not seen[example]:
            z[:, example] = [s[n][place] for n in devices]
            seen[example] = True
    old = z.copy()
    for n in devices:
        if consensus == "gradient":
            z[n, B] = sum(W[n, m] * old[m, B] for m in devices) + zeta * (s[n] - old[n, B])
        elif consensus == "tracking":
            z[n, B] = sum(W[n, m] * (old[m, B] + s[m] - previous[m, B]) for m in devices)
    for n in devices:
        previous[n, B] = sent[n] if consensus == "fresh_tracking" else s[n]


def dsgd_round(models, W, batches, step):
    """D-SGD: each device takes a step, and then averages its parameters with those of its neighbours."""
    devices = range(len(models))
    trained = [step(models[n], batches[n]) for n in devices]
    return [sum(W[n, m] * trained[m] for m in devices) for n in devices]


def fedavg_round(server, drawn, counts, batches, step):
    """FedAvg: the drawn devices train the server's model, and the server averages the results by example counts."""
    total = sum(counts[n] for n in drawn)
    average = 0
    for n in drawn:
        model = server
        for batch in batches[n]:
            model = step(model, batch)
        average = average + counts[n] / total * model
    return average


def fedmd_round(models, public, passes, batches, logits, digest, step):
    """FedMD: devices learn from the mean of their logits on public examples, and then from their own examples."""
    mean = np.mean([logits(model, public) for model in models], axis=0)
    for n in range(len(models)):
        for rows in passes[n]:
            models[n] = digest(models[n], public[rows], mean[rows])
        for batch in batches[n]:
            models[n] = step(models[n], batch)
