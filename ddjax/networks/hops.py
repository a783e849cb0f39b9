"""Multiplication by the mixing matrix of a circulant graph.

In a circulant graph, every device `n` receives from the devices `n + h` for the same offsets `h`, called hops.
"""

import jax
import jax.numpy as jnp
import numpy as np
import scipy.sparse

from ddjax.backend import sharding
from ddjax.backend.sharding import map_column_shards
from ddjax.networks.network import sum_inboxes
from ddjax.stacked import expand_like


def find_hops(receivers: np.ndarray, senders: np.ndarray, devices: int) -> tuple[tuple[int, ...], np.ndarray | None]:
    """Find the hops of a circulant graph: the `H` offsets `h` such that each device `n` receives from `n + h`.

    Also return an array `[N, H]` with the index of the link for each receiver and hop. If the graph is not circulant,
    return `((), None)`.
    """
    hop = (senders - receivers + devices // 2) % devices - devices // 2
    hops, counts = np.unique(hop, return_counts=True)
    if not len(hops) or (counts != devices).any():
        return (), None
    return tuple(map(int, hops)), np.lexsort((hop, receivers)).reshape(devices, -1).astype(np.int32)


def hops_if_sparse(matrix: scipy.sparse.csr_array) -> tuple[int, ...]:
    """Return the offsets `h` of a sparse circulant graph, in which each device `n` receives from the devices `n + h`.

    Return an empty tuple if the graph is not circulant, or if it has more than `N / 8` offsets. Beyond that number, a
    dense matrix multiplication was measured to be faster on a CPU than a sum of shifted arrays.
    """
    devices = matrix.shape[0]
    if matrix.nnz > devices * (devices / 8 + 1):
        return ()
    links = matrix.tocoo()
    linked = links.row != links.col
    hops, _ = find_hops(links.row[linked], links.col[linked], devices)
    return hops if len(hops) <= devices / 8 else ()


def circulant_product(hops: tuple[int, ...], diagonal: jax.Array, weights: jax.Array, x: jax.Array) -> jax.Array:
    """Compute `W x` for the mixing matrix `W` of a circulant graph.

    Args:
      hops: the `H` offsets `h` such that each device `n` receives from device `n + h`, with `|h| ≤ N/2`.
      diagonal: `[N]` weights that devices give themselves.
      weights: `[N, H]` weights that device `n` gives to the devices `n + h`.
      x: `[N, …]` values of the devices.
    """
    devices = len(x)
    shards = sharding.shard_count()
    before = max(0, *(-hop for hop in hops))
    after = max(0, *hops)

    def hop_sum(extended: jax.Array, x: jax.Array, diagonal: jax.Array, weights: jax.Array) -> jax.Array:
        """Compute `diagonal · x` plus, for each offset in `hops`, a weighted copy of `x` shifted by that offset.

        The shifted copies are slices of `extended`, which is `x` with the neighbouring rows added at both ends.
        """
        total = expand_like(diagonal, x) * x
        for hop, weight in zip(hops, weights.T, strict=True):
            total = total + expand_like(weight, x) * extended[before + hop : before + hop + len(x)]
        return total

    def on_one_shard(values: tuple[jax.Array, jax.Array], x: jax.Array) -> jax.Array:
        return hop_sum(jnp.concatenate([x[len(x) - before :], x, x[:after]]), x, *values)

    def on_each_shard(carry: tuple, x: jax.Array, *values: jax.Array) -> jax.Array:
        return hop_sum(sharding.add_halo_rows(x, before, after), x, *values)

    if shards > 1 and not sharding.prefers_halo(devices, shards, before, after):
        return map_column_shards(on_one_shard, (diagonal, weights), x)
    if devices % shards:  # the padding breaks the constant offsets
        senders = (jnp.arange(devices)[:, None] + jnp.array([0, *hops])) % devices
        inboxes = senders, jnp.column_stack([diagonal, weights])
        return sharding.map_neighborhoods(sum_inboxes, x, max(before, after), *inboxes)
    return sharding.map_device_shards(on_each_shard, (), x, diagonal, weights)
