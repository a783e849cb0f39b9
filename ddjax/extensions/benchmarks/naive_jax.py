"""Baseline `naive_jax`: a short, straightforward JAX simulator of dense models that uses `vmap` and `jit`."""

import itertools
import math
import time
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.extensions.benchmarks import workloads
from ddjax.extensions.benchmarks.workloads import Case
from ddjax.types import Problem


def logits(params: list, x: jax.Array) -> jax.Array:
    """Compute the logits `[B, K]` of one device."""
    for number, (weights, bias) in enumerate(params):
        x = (jax.nn.gelu(x) if number else x) @ weights + bias
    return x


class Network:
    """Plain JAX simulator of all devices and their training rounds, as a baseline for benchmarks.

    Args:
      case: workload to simulate; all devices have the model `linear` or `mlp`.
      problem: images `[M, …]` and labels; all devices hold the same number of examples.
    """

    def __init__(self, case: Case, problem: Problem):
        inputs = math.prod(case.input_shape)
        hidden = [128] if case.models == "mlp" else []
        widths = [inputs, *hidden, workloads.CLASSES]
        key = jax.random.key(0)
        self.case = case
        self.matrix = jnp.asarray(case.network().matrices[0].toarray(), jnp.float32)
        self.data = problem.x.reshape(-1, inputs), problem.y, problem.private_indices
        self.reference = problem.reference.reshape(-1, inputs)
        params = [
            (jax.random.normal(key, (case.devices, before, after)) / before**0.5, jnp.zeros((case.devices, after)))
            for before, after in itertools.pairwise(widths)
        ]
        z = jnp.full((case.devices, len(self.reference), widths[-1]), 1 / widths[-1])
        self.state: Any = params, z
        self.key = jax.random.key(1)
        self.round = jax.jit(self._round)

    def private_rows(self, key: jax.Array) -> jax.Array:
        """Draw the indices `[N, B]` of each device's minibatch.

        For `fedavg`, return a random permutation `[N, n]` of each device's `n` example indices instead.
        """
        rows = self.data[2]
        if self.case.work == "fedavg":
            return jax.random.permutation(key, rows, axis=1, independent=True)
        columns = jax.random.randint(key, (self.case.devices, self.case.batch_size), 0, rows.shape[1])
        return jnp.take_along_axis(rows, columns, 1)

    def reference_rows(self, key: jax.Array) -> jax.Array:
        """Draw the indices of the reference minibatch that all devices share."""
        return jax.random.choice(key, len(self.reference), (self.case.reference_batch_size or 0,), replace=False)

    def _round(self, key: jax.Array, state: Any, data: Any, shared: jax.Array) -> Any:
        (params, z), (x, y, _) = state, data
        sampled = self.private_rows(key)
        rows = self.reference_rows(key)
        distills = self.case.work == "distillation"

        def loss(params, x, y, targets):
            private = -jnp.take_along_axis(jax.nn.log_softmax(logits(params, x)), y[:, None], 1).mean()
            if not distills:
                return private, None
            s = jax.nn.softmax(logits(params, shared[rows]))
            return private + workloads.DISTILLATION_WEIGHT * ((s - targets) ** 2).sum(1).mean(), s

        def step(params, x, y, targets):
            gradient, s = jax.grad(loss, has_aux=True)(params, x, y, targets)
            return jax.tree.map(lambda p, g: p - workloads.LEARNING_RATE * g, params, gradient), s

        estimates = z[:, rows]
        stops = [*range(self.case.batch_size, sampled.shape[1], self.case.batch_size)]
        for batch in jnp.split(sampled, stops, axis=1):
            params, s = jax.vmap(step)(params, x[batch], y[batch], jnp.clip(estimates, 0, 1))
        if self.case.work == "fedavg":
            params = jax.tree.map(lambda p: jnp.broadcast_to(p.mean(0), p.shape), params)
        if self.case.work == "dsgd":
            params = jax.tree.map(lambda p: jnp.tensordot(self.matrix, p, 1), params)
        if distills:
            mixed = jnp.tensordot(self.matrix, estimates, 1)
            z = z.at[:, rows].set(mixed + workloads.CONSENSUS_STEP_SIZE * (s - estimates))
        return params, z

    def run(self, rounds: int) -> float:
        """Run this many rounds, and return the seconds that they take."""
        start = time.perf_counter()
        for _ in range(rounds):
            self.key, key = jax.random.split(self.key)
            self.state = self.round(key, self.state, self.data, self.reference)
        jax.block_until_ready(self.state)
        return time.perf_counter() - start
