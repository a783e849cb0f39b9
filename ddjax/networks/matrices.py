"""Dense mixing matrices; `links.py` has the sparse ones."""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import scipy.sparse

from ddjax.backend import sharding
from ddjax.backend.plan import current_plan
from ddjax.networks.hops import circulant_product
from ddjax.networks.network import MixingMatrix


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Dense(MixingMatrix):
    """Mixing matrix stored as an array.

    Attributes:
      weights: the matrix `[N, N]`, or `[T, N, N]` for a topology that cycles through `T` matrices.
      hops: the offsets `h` of a sparse circulant graph, in which every device `n` receives only from the devices
        `n + h`; empty for other graphs.
      most_neighbors: as in `MixingMatrix`.
    """

    weights: Any
    hops: tuple[int, ...] = dataclasses.field(default=(), metadata={"static": True})
    most_neighbors: int = dataclasses.field(default=0, metadata={"static": True})

    @property
    def devices(self) -> int:
        """Number of devices `N`."""
        return self.weights.shape[-1]

    @property
    def own_weights(self) -> jax.Array:
        """Diagonal `[N]`: the weights that devices give themselves."""
        return jnp.diag(self.weights)

    def product_with(self, leaf: jax.Array) -> jax.Array:
        """Compute `W · leaf` for an array `[N, …]`, using the execution strategy in the property `picked`."""
        if self.picked == "dense":
            return super().product_with(leaf)
        receivers = jnp.arange(self.devices)
        senders = (receivers[:, None] + jnp.array(self.hops)) % self.devices
        return circulant_product(self.hops, self.own_weights, self.weights[receivers[:, None], senders], leaf)

    @property
    def picked(self) -> str:
        """How products with `W` are computed on the current JAX mesh.

        `dense` means a matrix multiplication, and `shift` means a weighted sum of shifted copies of the operand.
        """
        shifts = current_plan().hardware.mixing_costs is None or sharding.shard_count() > 1
        return "shift" if self.hops and shifts else "dense"

    def multiply(self, x: jax.Array) -> jax.Array:
        """Compute `W x` within one shard: `x` `[N, …]` has the rows of all devices, but only this shard's columns."""
        # A multiplication in reduced precision would not preserve the mean.
        return jnp.tensordot(self.weights, x, 1, precision=jax.lax.Precision.HIGHEST)

    def links(self) -> jax.Array:
        """Return an int32 mask `[N, N]` of the links, which are the nonzero entries of `W` off the diagonal."""
        return ((self.weights != 0) & ~jnp.eye(self.devices, dtype=bool)).astype(jnp.int32)

    def endpoints(self, count: int) -> tuple[jax.Array, jax.Array]:
        """Return the receivers and senders `[count]` of the links."""
        receivers, senders = jnp.nonzero(self.links(), size=count)
        return receivers.astype(jnp.int32), senders.astype(jnp.int32)

    def pushes(self, targets: jax.Array) -> jax.Array:
        """Return an int32 mask `[N, N]` that is 1 at `[targets[n], n]`, the link on which device `n` sends."""
        return jax.nn.one_hot(targets, self.devices, axis=0, dtype=jnp.int32)

    def push_targets(self, key: jax.Array) -> jax.Array:
        """Draw one out-neighbour of each device, `[N]` int32; `N` for a device without out-neighbours."""
        links = self.links()
        degree = links.sum(0)
        number = jax.random.randint(key, (self.devices,), 0, jnp.maximum(degree, 1))
        target = (jnp.cumsum(links, axis=0) > number).argmax(0)
        return jnp.where(degree > 0, target, self.devices)

    def reaches(self, targets: jax.Array) -> jax.Array:
        """Return a Boolean mask `[N]` of the devices `n` that have a link to the device `targets[n]`."""
        return (self.links() * self.pushes(targets)).sum(0) > 0

    def weighted(self, diagonal: jax.Array, weights: jax.Array) -> Dense:
        """Return a matrix with the given `diagonal` and link `weights`, with each row divided by its sum."""
        rows = weights + jnp.diag(diagonal)
        return Dense(rows / rows.sum(1, keepdims=True))

    def thinned(self, mask: jax.Array, by_sender: bool = False) -> Dense:
        """Remove the links where `mask` is 0, and add their weights to the diagonal; see `MixingMatrix.thinned`."""
        lost_weights = jnp.where(mask.astype(bool) | jnp.eye(self.devices, dtype=bool), 0, self.weights)
        weights = self.weights - lost_weights + jnp.diag(lost_weights.sum(0 if by_sender else 1))
        return Dense(weights, most_neighbors=self.most_neighbors)

    def dense(self) -> jax.Array:
        """Return the mixing matrix as an array `[N, N]`."""
        return self.weights

    def take(self, turn: jax.Array) -> Dense:
        """Return the matrix with the index `turn`, if this object stacks the matrices of a time-varying topology."""
        return Dense(self.weights[turn], most_neighbors=self.most_neighbors)

    def sample_matrices(self) -> list[scipy.sparse.csr_array]:
        """Return the mixing matrix, or all stacked matrices of a time-varying topology, as a list of SciPy arrays."""
        stack = np.asarray(self.weights, np.float64).reshape(-1, self.devices, self.devices)
        return [scipy.sparse.csr_array(matrix) for matrix in stack]
