"""Topologies whose graph is drawn at random in each round."""

import dataclasses
import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import scipy.sparse

from ddjax.networks.links import Links, round_up_width
from ddjax.networks.matrices import Dense
from ddjax.networks.network import ALL_RECEIVERS, MOST_PAIRED_DEVICES, Network, NetworkRound

_OVERFLOW = 1e-12  # probability that a sparse Erdős-Rényi graph has more links than its arrays hold


class Redrawn(Network):
    """Topology that draws a new graph in each round.

    Over many rounds, all pairs of devices exchange messages. Totals are therefore kept for each pair, `[N, N]`, only up
    to 512 devices. Beyond that, they are the messages that each device has sent and received, `[2, N]`.
    """

    changes = draws = True

    @property
    def counts_links(self) -> bool:  # type: ignore[override]
        """Whether the totals tell the links apart."""
        return self.devices <= MOST_PAIRED_DEVICES

    def tally(self, counts: dict[str, Any], key: jax.Array, round: jax.Array) -> dict[str, Any]:
        """Convert counts on the links of this round into counts by pair, or by device."""
        receivers, senders = self.at_round(key, round).sent.pairs()

        def tally_links(counts: jax.Array) -> jax.Array:
            if counts.ndim == 2:
                return self.tally_pairs(counts)
            if self.counts_links:
                return jnp.zeros((self.devices, self.devices), counts.dtype).at[receivers, senders].add(counts)
            counts = counts.astype(jnp.promote_types(counts.dtype, jnp.int32))
            return jnp.stack([jax.ops.segment_sum(counts, ends, self.devices) for ends in (senders, receivers)])

        return jax.tree.map(tally_links, counts)

    def tally_pairs(self, counts: Any) -> Any:
        """Convert counts `[N, N]` into the form of the totals."""
        if self.counts_links:
            return counts
        return counts.__array_namespace__().stack([counts.sum(0), counts.sum(1)])

    def count_messages(self, counts: Any) -> Any:
        """Add up totals."""
        return counts.sum() if self.counts_links else counts[0].sum()

    def sent_by_device(self, counts: np.ndarray) -> np.ndarray:
        """Sum totals by sender, `[N]`."""
        return counts.sum(0) if self.counts_links else counts[0]

    def received_by_device(self, counts: np.ndarray) -> np.ndarray:
        """Sum totals by receiver, `[N]`."""
        return counts.sum(1) if self.counts_links else counts[1]

    def list_traffic(self, counts: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """List the receivers, the senders and the numbers of the messages."""
        if self.counts_links:
            return super().list_traffic(counts)
        (senders,) = np.nonzero(counts[0])
        return np.full(len(senders), ALL_RECEIVERS), senders, counts[0, senders]


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Relabeled(Redrawn):
    """Regular graph whose devices are permuted uniformly at random in each round.

    A perfect matching becomes a uniformly random matching. A random regular graph becomes another random regular graph,
    but all these graphs are isomorphic.

    Attributes:
      matrix: the mixing matrix before the permutation, which gives all links the same weight.
    """

    matrix: Dense | Links

    @property
    def devices(self) -> int:
        """Number of devices `N`."""
        return self.matrix.devices

    def at_round(self, key: jax.Array, round: jax.Array) -> NetworkRound:
        """Draw a permutation of the devices, and return the matrix with rows and columns in that order."""
        order = jax.random.permutation(key, self.devices)
        matrix: Dense | Links
        if isinstance(self.matrix, Dense):
            weights = jnp.asarray(self.matrix.weights)[order[:, None], order]
            matrix = Dense(weights, most_neighbors=self.matrix.most_neighbors)
        else:
            matrix = _permute_links(jax.tree.map(jnp.asarray, self.matrix), order)
        return NetworkRound(matrix, matrix)

    def sample_matrices(self) -> list[scipy.sparse.csr_array]:
        """Return the unpermuted mixing matrix as a SciPy sparse array, in a list of length 1."""
        return self.matrix.sample_matrices()


def _permute_links(links: Links, order: jax.Array) -> Links:
    """Return the regular graph in which device `n` takes the place of node `order[n]`."""
    devices = jnp.arange(links.devices, dtype=jnp.int32)
    device_of_node = jnp.zeros_like(devices).at[order].set(devices)
    neighbours = links.senders.reshape(links.devices, -1)[order]
    senders = jnp.sort(device_of_node[neighbours])
    degree = senders.shape[1]
    # An inbox begins after its own device, as a dense one does, because robust rules break ties by position.
    smaller = (senders < devices[:, None]).sum(1, keepdims=True)
    inboxes = degree * devices[:, None] + (smaller + jnp.arange(degree)) % degree
    slots = links.slots[0].at[:, :degree].set(inboxes.astype(jnp.int32))
    by_sender = jnp.argsort(senders.ravel()).astype(jnp.int32)
    return Links(links.own, links.weights, senders.ravel(), links.receivers, by_sender, (slots,), None, form=links.form)


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class ErdosRenyi(Redrawn):
    """Erdős-Rényi graph that is resampled in each round, with Metropolis-Hastings weights.

    Each link exists with probability `p`. To compute its weights, a device needs the degrees of its neighbours. The
    messages that would carry these degrees are not counted as traffic.

    Attributes:
      probability: probability `p` of a link.
      size: number of devices `N`.
    """

    probability: Any
    size: int = dataclasses.field(metadata={"static": True})

    @property
    def devices(self) -> int:
        """Number of devices `N`."""
        return self.size

    def draw(self, key: jax.Array) -> jax.Array:
        """Draw a doubly stochastic matrix `[N, N]`."""
        shape = (self.devices, self.devices)
        above = jnp.triu(jax.random.bernoulli(key, self.probability, shape), 1)
        adjacency = (above | above.T).astype(float)
        degree = adjacency.sum(1)
        matrix = adjacency / (1 + jnp.maximum(degree[:, None], degree))
        return matrix + jnp.diag(1 - matrix.sum(1))

    def at_round(self, key: jax.Array, round: jax.Array) -> NetworkRound:
        """Draw the matrix of one round."""
        matrix = Dense(self.draw(key))
        return NetworkRound(matrix, matrix)

    def sample_matrices(self, seed: int = 0) -> list[scipy.sparse.csr_array]:
        """Draw a few mixing matrices as SciPy sparse arrays, from which the spectral gap can be estimated."""
        draws = int(np.clip(2**22 // self.devices**2, 4, 64))  # at most 32 MiB
        keys = jax.random.split(jax.random.key(seed), draws)
        return [scipy.sparse.csr_array(matrix) for matrix in np.asarray(jax.lax.map(self.draw, keys), np.float64)]


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class SparseErdosRenyi(Redrawn):
    """The graphs of `ErdosRenyi`, drawn in time proportional to their links; a key gives another graph than there.

    Each device draws the geometric gaps between its neighbours among the next `N / 2` devices (Batagelj and Brandes,
    Physical Review E 2005). The arrays can hold all links, except with a probability below 10⁻¹¹ per round.

    Attributes:
      probability: probability `p` of a link, below 1.
      size: number of devices `N`.
      form: as in `Links`.
    """

    probability: float = dataclasses.field(metadata={"static": True})
    size: int = dataclasses.field(metadata={"static": True})
    form: str = dataclasses.field(default="", metadata={"static": True})

    @property
    def devices(self) -> int:
        """Number of devices `N`."""
        return self.size

    def _draw_edges(self, key: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Draw the two ends of each undirected edge; the padding joins the last device to itself."""
        size = self.size
        devices = jnp.arange(size, dtype=jnp.int32)[:, None]
        width = _bound_binomial(size // 2, self.probability, _OVERFLOW / size)
        exponentials = jax.random.exponential(key, (size, width))
        gaps = jnp.minimum(exponentials / -math.log1p(-self.probability), size).astype(jnp.int32)
        offsets = jnp.cumsum(1 + gaps, 1)
        # Of two opposite devices, only the first draws their edge.
        is_edge = (2 * offsets < size) | ((2 * offsets == size) & (2 * devices < size))
        most_edges = _bound_binomial(size * (size - 1) // 2, self.probability, _OVERFLOW)
        rows, columns = jnp.nonzero(is_edge, size=most_edges)
        is_drawn = jnp.arange(most_edges) < is_edge.sum()
        partners = (rows + offsets[rows, columns]) % size
        first, second = (jnp.where(is_drawn, ends, size - 1).astype(jnp.int32) for ends in (rows, partners))
        return first, second

    def draw(self, key: jax.Array) -> Links:
        """Draw a doubly stochastic matrix."""
        first, second = self._draw_edges(key)
        receivers, senders = jax.lax.sort((jnp.append(first, second), jnp.append(second, first)), num_keys=2)
        is_link = receivers != senders
        add_up = functools.partial(jax.ops.segment_sum, segment_ids=receivers, num_segments=self.size)
        degree = add_up(is_link.astype(jnp.int32))
        weights = is_link / (1.0 + jnp.maximum(degree[receivers], degree[senders]))
        width = round_up_width(_bound_binomial(self.size - 1, self.probability, _OVERFLOW / self.size))
        columns = jnp.arange(width, dtype=jnp.int32)
        starts = jnp.cumsum(degree) - degree
        slots = jnp.where(columns < degree[:, None], starts[:, None] + columns, len(receivers))
        by_sender = jnp.argsort(senders).astype(jnp.int32)
        return Links(1 - add_up(weights), weights, senders, receivers, by_sender, (slots,), None, form=self.form)

    def at_round(self, key: jax.Array, round: jax.Array) -> NetworkRound:
        """Draw the matrix of one round."""
        matrix = self.draw(key)
        return NetworkRound(matrix, matrix)

    def sample_matrices(self, seed: int = 0) -> list[scipy.sparse.csr_array]:
        """Draw a few mixing matrices as SciPy sparse arrays, from which the spectral gap can be estimated."""
        keys = jax.random.split(jax.random.key(seed), 4)
        return [matrix for key in keys for matrix in _draw_compiled(self, key).sample_matrices()]


_draw_compiled = jax.jit(SparseErdosRenyi.draw)


def _bound_binomial(trials: int, probability: float, risk: float) -> int:
    """Return a number of successes, at least 1, that is exceeded with a probability of at most `risk`."""
    from scipy.special import betainc  # slow to import

    mean = trials * probability
    candidates = np.arange(int(mean) + 1, min(trials, int(mean + 10 * math.sqrt(mean)) + 40))
    are_safe = betainc(candidates + 1, trials - candidates, probability) <= risk
    return int(candidates[are_safe].min(initial=max(trials, 1)))
