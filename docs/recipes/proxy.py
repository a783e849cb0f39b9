"""A rival of distillation for devices with different architectures: train one small proxy together, then copy it.

Each device distils its proxy into its own model, on mixtures of its private images with noise. That takes neither
traffic nor a public dataset.
"""

import functools

import jax
import numpy as np
import optax
from flax import nnx

import ddjax

STEPS, BATCH = 400, 128
PATTERNS = 4096  # noise images that the steps reuse, because new noise in each step is slow


@functools.partial(nnx.jit, static_argnums=0)
def copy_proxy(build, proxy, x, count, key):
    """Train a new model to give the proxy's logits near the first `count` of the examples `x`."""
    graph, params = nnx.split(build(nnx.Rngs(key)))
    optimizer = optax.adam(optax.cosine_decay_schedule(0.01, STEPS))
    pair_key, share_key, pattern_key, noise_key = jax.random.split(key, 4)
    rows = x.reshape(len(x), -1)
    patterns = x.std() * jax.random.normal(pattern_key, (PATTERNS, rows.shape[1]))
    # Drawing these inside the loop takes several times as long on a CPU.
    pairs = jax.random.randint(pair_key, (2, STEPS, BATCH), 0, count)
    shares = jax.random.uniform(share_key, (STEPS, BATCH, 1))
    noises = jax.random.randint(noise_key, (STEPS, BATCH), 0, PATTERNS)

    def compute_loss(params, inputs):
        return optax.squared_error(nnx.merge(graph, params)(inputs), proxy(inputs)).mean()

    def step(carry, draws):
        params, state = carry
        first, second, share, noise = draws
        mixtures = rows[first] + share * (rows[second] - rows[first])
        inputs = (mixtures + patterns[noise]).reshape(BATCH, *x.shape[1:])
        updates, state = optimizer.update(jax.grad(compute_loss)(params, inputs), state)
        return (optax.apply_updates(params, updates), state), None

    (params, _), _ = jax.lax.scan(step, (params, optimizer.init(params)), (*pairs, shares, noises))
    return nnx.merge(graph, params)


class KeepProblem(ddjax.Callback):
    """Keep the examples of a run."""

    def on_start(self, run):
        """Copy the arrays, which the run frees at its end."""
        self.problem = jax.tree.map(np.array, run.experiment.problem._replace(network=None))


build_model = functools.cache(ddjax.build_model)  # equal architectures share a compiled program


def train_by_proxy(architectures, seed=0, **settings):
    """Return the mean accuracy of the devices' own models, and the run of their linear proxy."""
    keeper = KeepProblem()
    run = ddjax.train(algorithm="tree_dsgd", models="linear", seed=seed, callbacks=[keeper], **settings)
    data = keeper.problem
    shape, classes = data.x.shape[1:], len(run.classes)
    proxy = build_model("linear", shape, classes)(nnx.Rngs(0))
    scores = []
    for device, name in enumerate(architectures):
        nnx.update(proxy, run.variables(device))
        count = data.private_counts[device]
        x = data.x[np.resize(data.private_indices[device, :count], data.private_indices.shape[1])]
        key = jax.random.fold_in(jax.random.key(seed), device)
        model = copy_proxy(build_model(name, shape, classes), proxy, x, count, key)
        scores.append(np.mean(model(data.x_test).argmax(-1) == data.y_test))
    return float(np.mean(scores)), run


if __name__ == "__main__":
    models = ["linear", "mlp_32", "mlp_64_64", "mlp_128"]
    accuracy, run = train_by_proxy(models, devices=4, compressor="sign", local_steps=25, rounds=16, verbose=False)
    print(f"accuracy {accuracy:.2f} after {run.summary['bytes_sent_total']:,} bytes")
