"""The complete graph with equal weights, whose product is a mean and needs no matrix."""

import dataclasses
import functools
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import scipy.sparse

from ddjax.backend.limits import MOST_DENSE_LINKS, check_count
from ddjax.networks.matrices import Dense
from ddjax.networks.network import ALL_RECEIVERS, MOST_PAIRED_DEVICES, MixingMatrix


def _check_pairs(devices: int) -> None:
    remedy = "faults, robust rules and single messages need each of them; use fewer --devices, or another --topology"
    check_count(devices * (devices - 1), MOST_DENSE_LINKS, "links of the complete graph", remedy)


class MeanMatrices(Sequence[scipy.sparse.csr_array]):
    """The list that holds the matrix `11ᵀ / N`, which is built only if it is read."""

    def __init__(self, devices: int):
        self.devices = devices

    def __len__(self) -> int:
        return 1

    def __getitem__(self, index: Any) -> Any:
        return [self._matrix][index]

    @functools.cached_property
    def own_weight(self) -> float:
        """The diagonal, rounded as by `metropolis_hastings`."""
        weights = scipy.sparse.csr_array(np.full((1, self.devices - 1), 1 / self.devices))
        return float(1 - weights.sum(1)[0])

    def iterate_rows(self) -> Iterator[np.ndarray]:
        """Yield the rows `[N]` of the matrix."""
        for device in range(self.devices):
            row = np.full(self.devices, 1 / self.devices)
            row[device] = self.own_weight
            yield row

    @functools.cached_property
    def _matrix(self) -> scipy.sparse.csr_array:
        _check_pairs(self.devices)
        weights = np.fromiter(self.iterate_rows(), (float, self.devices), self.devices)
        columns = np.tile(np.arange(self.devices, dtype=np.int64), self.devices)
        starts = self.devices * np.arange(self.devices + 1, dtype=np.int64)
        return scipy.sparse.csr_array((weights.ravel(), columns, starts), weights.shape)


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Complete(MixingMatrix):
    """Mixing matrix `11ᵀ / N` of the complete graph.

    If each device sends the same to all others, the counts of messages are one row `[1, N]`, which stands for all
    receivers. Operations on single links, such as `thinned`, use a dense matrix.

    Attributes:
      size: number of devices `N`.
    """

    size: int = dataclasses.field(metadata={"static": True})

    @property
    def devices(self) -> int:
        """Number of devices `N`."""
        return self.size

    @property
    def own_weights(self) -> jax.Array:
        """Diagonal `[N]`: the weights that devices give themselves."""
        return jnp.full(self.size, 1 / self.size)

    def multiply(self, x: jax.Array) -> jax.Array:
        """Give each device the mean of the rows of `x` `[N, …]`."""
        return jnp.broadcast_to(x.mean(0), x.shape)

    def product_with(self, leaf: jax.Array) -> jax.Array:
        """Compute `W · leaf`; shards exchange only their sums."""
        return self.multiply(jnp.asarray(leaf))

    def broadcasts(self, counts: Any = 1) -> jax.Array:
        """Return the numbers `[1, N]` of messages that each device sends to every other."""
        return jnp.ones((1, self.size), jnp.int32) * counts

    def uniform(self) -> Complete:
        """Return this matrix, whose weights are equal."""
        return self

    def dense(self) -> jax.Array:
        """Return `W` as an array `[N, N]`."""
        _check_pairs(self.size)
        return jnp.full((self.size, self.size), 1 / self.size)

    def pairs(self) -> tuple[jax.Array, jax.Array]:
        """Return the receivers and senders `[N, N]` of all pairs."""
        return Dense(self.dense()).pairs()

    def links(self) -> jax.Array:
        """Return the int32 mask `[N, N]` of the links."""
        return Dense(self.dense()).links()

    def endpoints(self, count: int) -> tuple[jax.Array, jax.Array]:
        """Return the receivers and senders `[count]` of the links."""
        return Dense(self.dense()).endpoints(count)

    def pushes(self, targets: jax.Array) -> jax.Array:
        """Return the int32 mask `[N, N]` of the links on which devices send to their `targets`."""
        return Dense(self.dense()).pushes(targets)

    def push_targets(self, key: jax.Array) -> jax.Array:
        """Draw one other device for each device, `[N]` int32."""
        number = jax.random.randint(key, (self.size,), 0, self.size - 1)
        return number + (number >= jnp.arange(self.size))

    def reaches(self, targets: jax.Array) -> jax.Array:
        """Return a Boolean mask `[N]` of the devices whose target is another device."""
        return (targets < self.size) & (targets != jnp.arange(self.size))

    def weighted(self, diagonal: jax.Array, weights: jax.Array) -> Dense:
        """Return a matrix with the given `diagonal` and link `weights`, with each row divided by its sum."""
        return Dense(self.dense()).weighted(diagonal, weights)

    def thinned(self, mask: jax.Array, by_sender: bool = False) -> Dense:
        """Remove the links where `mask` is 0; see `MixingMatrix.thinned`."""
        return Dense(self.dense()).thinned(mask, by_sender)

    def take(self, turn: jax.Array) -> Complete:
        """Return this matrix, which is the same in all rounds."""
        return self

    def sample_matrices(self) -> MeanMatrices:
        """Return the list that holds the mixing matrix."""
        return MeanMatrices(self.size)

    def tally(self, counts: dict[str, Any], key: jax.Array, round: jax.Array) -> dict[str, Any]:
        """Give all kinds of messages one row, or else all pairs without the diagonal, which broadcasting has filled."""
        if all(len(by_link) == 1 for by_link in counts.values()):
            return counts
        return {kind: by_link * self.links() for kind, by_link in counts.items()}

    def tally_pairs(self, counts: Any) -> Any:
        """Convert counts `[N, N]` that are equal for all receivers into one row."""
        return counts.max(0, keepdims=True)

    def count_messages(self, counts: Any) -> Any:
        """Add up totals."""
        return self.sent_by_device(counts).sum()

    def sent_by_device(self, counts: np.ndarray) -> np.ndarray:
        """Sum totals by sender, `[N]`."""
        return counts[0] * (self.size - 1) if len(counts) == 1 else counts.sum(0)

    def received_by_device(self, counts: np.ndarray) -> np.ndarray:
        """Sum totals by receiver, `[N]`."""
        return counts.sum() - counts[0] if len(counts) == 1 else counts.sum(1)

    def list_traffic(self, counts: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """List the receivers, the senders and the numbers of the messages."""
        if len(counts) > 1 or self.size <= MOST_PAIRED_DEVICES:
            return super().list_traffic(counts * ~np.eye(self.size, dtype=bool))
        (senders,) = np.nonzero(counts[0])
        return np.full(len(senders), ALL_RECEIVERS), senders, self.sent_by_device(counts)[senders]
