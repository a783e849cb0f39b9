"""Faults of a topology: message loss, churn, partial participation and sporadic training."""

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import scipy.sparse

from ddjax.backend.limits import MOST_DENSE_LINKS, check_count
from ddjax.errors import InputError, check_number
from ddjax.networks.complete import MeanMatrices
from ddjax.networks.network import MixingMatrix, Network, NetworkRound

_RATES = 4  # number of the random stream of a run from which rates are drawn


class FaultyRound(NetworkRound):
    """Communication graph of one round, plus a mask (an extra pytree leaf) of the devices that the server reaches."""

    _reached: jax.Array

    def __new__(cls, sent: MixingMatrix, received: MixingMatrix, reached: jax.Array) -> FaultyRound:
        """Make a round in which a server reaches only the devices that `reached` `[N]` marks."""
        network_round = super().__new__(cls, sent, received)
        network_round._reached = reached
        return network_round

    @property
    def reached(self) -> jax.Array:
        """Boolean mask `[N]` of the devices that can exchange messages with the server in this round."""
        return self._reached


jax.tree_util.register_pytree_node(
    FaultyRound, lambda round: ((*round, round.reached), None), lambda _, parts: FaultyRound(*parts)
)


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Faulty(Network):
    """Wrapper that adds faults to a topology. `Simulation` applies the faults; some algorithms reject them.

    In a round, a link between two devices, or between a device and a server, fails with the probability
    `message_loss`. Then the messages in both directions are sent, but do not arrive. Devices that are offline or not
    sampled send and receive nothing, do not train, and keep their state.

    If a message is lost, the receiver adds the message's weight to its own weight, so the rows of the mixing matrix `W`
    still sum to 1. Because links fail in both directions, a symmetric matrix stays doubly stochastic, and mixing
    preserves the mean. On a directed graph, lost messages change the mean. Set `by_sender` for column-stochastic
    matrices, as in push-sum. A sender that gets no acknowledgement then adds the link's weight to its own, so columns
    still sum to 1, and no mass is lost.

    Attributes:
      inner: the topology without faults.
      message_loss: probability with which a link fails in a round, in [0, 1].
      churn: the mean number of rounds for which a device stays online, and the mean number for which it stays offline.
        Both must be at least 1. The lengths of these periods are geometrically distributed. `None` if all devices are
        always online.
      participation: fraction in (0, 1] of the devices that are sampled in each round. The number of devices is rounded
        down, but is at least 1. A device is *present* if it is both sampled and online.
      by_sender: whether the weight of a lost message goes to its sender instead of its receiver.
      present: `[N]` bool, the devices that are present in this round; `None` if all are. `Simulation` draws this mask.
      training_rates: `[N]` probability that a present device trains in a round. A device that does not train still
        sends and mixes. `None` if all devices train.
      link_rates: for each link between two devices, the probability that it is used in a round, equal in both
        directions; `[N, N]` if the graph is redrawn. A link that is not used carries no message. `None` if all links
        are used. With both `training_rates` and `link_rates`, D-SGD becomes sporadic D-SGD (Zehtabi et al., ICLR 2025).
      training: `[N]` bool, the devices that train in this round; `None` if all do. `Simulation` draws this mask.

    Examples:
      >>> import jax
      >>> from ddjax.networks import Faulty, as_network, build_topology
      >>> network = Faulty(as_network(build_topology("ring", 4).network), message_loss=0.5)
      >>> print(network.at_round(jax.random.key(1), 0).received.links())  # the link between devices 0 and 1 has failed
      [[0 0 0 1]
       [0 0 1 0]
       [0 1 0 1]
       [1 0 1 0]]
    """

    inner: Network
    message_loss: float = dataclasses.field(default=0.0, metadata={"static": True})
    churn: tuple[float, float] | None = dataclasses.field(default=None, metadata={"static": True})
    participation: float = dataclasses.field(default=1.0, metadata={"static": True})
    by_sender: bool = dataclasses.field(default=False, metadata={"static": True})
    present: Any = None
    training_rates: Any = None
    link_rates: Any = None
    training: Any = None

    changes = loses_messages = True

    def __post_init__(self) -> None:
        check_number("message_loss", self.message_loss, maximum=1)
        check_number("participation", self.participation, maximum=1, positive=True)
        for rounds in self.churn or ():
            check_number("churn", rounds, 1)

    @property
    def devices(self) -> int:
        """Number of devices `N`."""
        return self.inner.devices

    @property
    def draws(self) -> bool:  # type: ignore[override]
        """Whether the graph of a round is drawn at random."""
        return self.inner.draws

    @property
    def keeps_mean(self) -> bool:  # type: ignore[override]
        """Whether mixing preserves the mean over devices, as it does with symmetric matrices or with `by_sender`."""
        if self.inner.loses_messages and not self.inner.keeps_mean:
            return False
        return self.by_sender or all_symmetric(self.sample_matrices())

    def at_round(self, key: jax.Array, round: jax.Array) -> NetworkRound:
        """Return this round's communication graph with the faults applied.

        Its matrix `sent` lacks the links of offline or unsampled devices, and the links that `link_rates` leaves
        unused. Its matrix `received` also lacks the links that fail in this round.
        """
        sent, received = self.inner.at_round(key, round)
        works, reached = self.arrivals(key, round)
        receivers, senders = sent.pairs()
        used = None
        if self.present is not None:
            used = self.present[receivers] & self.present[senders]
            reached &= self.present
        if self.link_rates is not None:
            keys = _link_keys(jax.random.fold_in(key, self.devices + 1), receivers, senders)
            drawn = jax.vmap(jax.random.bernoulli)(keys, self.find_link_rates(sent).ravel()).reshape(receivers.shape)
            used = drawn if used is None else used & drawn
        if used is not None:
            lossless = received is sent
            sent = sent.thinned(used, self.by_sender)
            received = sent if lossless else received.thinned(used, self.by_sender)
        return FaultyRound(sent, received.thinned(works, self.by_sender) if self.message_loss else received, reached)

    def find_link_rates(self, matrix: MixingMatrix) -> Any:
        """Return the `link_rates` of the links of one round's matrix, as a per-link array."""
        return jnp.asarray(self.link_rates)[matrix.pairs()] if self.draws else self.link_rates

    def arrivals(self, key: jax.Array, round: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Draw which links work in a round: a mask over the links between devices, and a mask `[N]` for server links.

        Whether a link works depends only on `key` and on the link's two endpoints, not on the rest of the graph.
        """
        receivers, senders = self.inner.at_round(key, round).sent.pairs()
        works = jax.vmap(lambda key: jax.random.bernoulli(key, 1.0 - self.message_loss))
        servers = _link_keys(key, jnp.arange(self.devices), jnp.full(self.devices, self.devices))
        return works(_link_keys(key, receivers, senders)).reshape(receivers.shape), works(servers)

    def sample_matrices(self) -> Sequence[scipy.sparse.csr_array]:
        """Return the mixing matrices of the underlying fault-free topology, as SciPy sparse arrays."""
        return self.inner.sample_matrices()

    @property
    def counts_links(self) -> bool:  # type: ignore[override]
        """Whether the totals of messages tell the links apart."""
        return self.inner.counts_links

    def tally(self, counts: dict[str, Any], key: jax.Array, round: jax.Array) -> dict[str, Any]:
        """Convert the per-link counts of a round into totals."""
        return self.inner.tally(counts, key, round)

    def tally_pairs(self, counts: Any) -> Any:
        """Convert counts `[N, N]` into totals."""
        return self.inner.tally_pairs(counts)

    def count_messages(self, counts: Any) -> Any:
        """Add up totals."""
        return self.inner.count_messages(counts)

    def list_traffic(self, counts: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """List the receivers, the senders and the numbers of the messages."""
        return self.inner.list_traffic(counts)

    def sent_by_device(self, counts: np.ndarray) -> np.ndarray:
        """Sum per-link message counts by sender, `[N]`."""
        return self.inner.sent_by_device(counts)

    def received_by_device(self, counts: np.ndarray) -> np.ndarray:
        """Sum per-link message counts by receiver, `[N]`."""
        return self.inner.received_by_device(counts)

    def ends(self, counts: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the receivers and senders of the links that carried messages."""
        return self.inner.ends(counts)


def _link_keys(key: jax.Array, receivers: jax.Array, senders: jax.Array) -> jax.Array:
    """Derive a random key for each link, as a flat array; both directions of a link get the same key."""
    first = jnp.minimum(receivers, senders).ravel()
    last = jnp.maximum(receivers, senders).ravel()
    return jax.vmap(lambda first, last: jax.random.fold_in(jax.random.fold_in(key, first), last))(first, last)


def draw_rates(network: Network, alpha: float, beta: float, seed: int = 0, by_link: bool = False) -> np.ndarray:
    """Draw the probabilities with which devices train or links are used, from Beta(`alpha`, `beta`).

    The result has one probability per device, `[N]`, or one per link if `by_link` is true. Each probability depends
    only on the seed and on the device (or the two ends of the link), not on the graph.

    Raises:
      InputError: a parameter of the distribution is not positive.

    Examples:
      >>> from ddjax.networks import build_topology
      >>> from ddjax.networks.faults import draw_rates
      >>> draw_rates(build_topology("ring", 4).network, 0.5, 0.5).round(2)
      array([0.74, 0.02, 0.97, 0.25])
    """
    for parameter in (alpha, beta):
        check_number("a parameter of the Beta distribution", parameter, positive=True)
    from scipy.special import betaincinv  # slow to import

    key = jax.random.fold_in(jax.random.key(seed), _RATES)
    numbers = jnp.arange(network.devices)
    ends = list_rated_links(network) if by_link else (numbers, numbers)
    draw = jax.vmap(lambda key: jax.random.bits(key, dtype="uint32"))
    bits = jax.jit(lambda *ends: draw(_link_keys(key, *ends)))(*ends)  # one program compiles faster than many
    return betaincinv(alpha, beta, (np.asarray(bits, float) + 0.5) / 2**32).reshape(ends[0].shape)


def list_rated_links(network: Network) -> tuple[jax.Array, jax.Array]:
    """Return the receivers and senders of the links that have `Faulty.link_rates`; a redrawn graph may use any pair."""
    if not network.draws:
        return network.at_round(jax.random.key(0), jnp.int32(0)).sent.pairs()
    remedy = "on a redrawn graph, each pair has a rate; leave out --link_rates, or use fewer devices"
    check_count(network.devices * (network.devices - 1), MOST_DENSE_LINKS, "rates of links", remedy)
    receivers, senders = jnp.indices((network.devices, network.devices))
    return receivers, senders


def all_symmetric(matrices: Sequence[scipy.sparse.csr_array]) -> bool:
    """Return whether all matrices are symmetric, up to rounding."""
    if isinstance(matrices, MeanMatrices):
        return True
    return all(abs(matrix - matrix.T).max() < 1e-6 for matrix in matrices)


def can_miss_server(network: Network) -> bool:
    """Return whether a device may miss a message of the server that other devices receive."""
    return isinstance(network, Faulty) and bool(network.message_loss or network.churn or network.participation < 1)


def check_faultless(network: Network, reason: str) -> None:
    """Raise `InputError` for a `Faulty` topology; `reason` says why every device and message is needed."""
    if isinstance(network, Faulty):
        raise InputError(f"{reason}; leave out the faults")


def check_no_training_rates(network: Network) -> None:
    """Raise `InputError` if a topology has `training_rates`, with which a device may send without training.

    An algorithm calls this check if it uses results of local training other than the trained parameters.
    """
    if network.training_rates is not None:
        raise InputError("this algorithm needs every sending device to train; leave out training_rates")
