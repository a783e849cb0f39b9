"""Adaptive weights: each device learns how much weight to give to each neighbour."""

import jax
import jax.numpy as jnp

from ddjax.backend.sharding import shard_by_column
from ddjax.calls import record_call
from ddjax.errors import check_number
from ddjax.mixing.base import one_message_per_link, uncompressed_mixer
from ddjax.mixing.registry import MIXERS, MixerEntry
from ddjax.networks import Dense, Links, MixingMatrix, NetworkRound
from ddjax.stacked import flatten_stacked
from ddjax.types import Mixer, MixerState, PyTree

_FEW_NEIGHBORS = 8  # up to which padding all devices to the same number of neighbours costs little


@record_call
def adaptive(forgetting: float = 0.05, links: int = 0) -> Mixer:
    """Weighted average whose weights adapt by the relative-variance rule (Tu and Sayed, IEEE CAMSAP 2011).

    See also Sayed, Adaptation, Learning, and Optimization over Networks, 2014. For each neighbour `m`, device `n`
    tracks the squared distance between the value that it receives from `m` and its own value after the last mixing,
    `γ²_nm ← (1 − ν) γ²_nm + ν ‖x_m − x_n^last‖²`. (The squared norm is averaged over the coordinates of `x`, leaving
    out those that the device has never mixed.) The device distributes the weight `1 − W[n, n]` among its neighbours in
    proportion to `1 / γ²_nm`. Neighbours with noisy or unrelated soft decisions therefore lose weight, although the
    rule uses no labels. Unlike in the paper, the device's own weight stays at its entry `W[n, n]` of the mixing matrix.
    Otherwise a device would soon give all weight to its own value, because this value changes little between two
    mixings. The weights in each row sum to 1, but the weights in a column need not, so mixing does not preserve the
    mean over devices. If all devices are honest, the rule hurts learning: a device ignores dissimilar neighbours,
    although it could learn the most from them.
    Augmented and dual distillation have new inputs in every round, so `x_n^last` is there the device's present value.

    Args:
      forgetting: `ν` in (0, 1], the weight of the newest squared distance.
      links: length `E` of the list of links, if the graph is stored as one and is not redrawn; the state then has a
        number for each link. With 0, it has one for each pair of devices. A run sets this argument itself.

    Raises:
      InputError: `ν` is outside (0, 1].

    Examples:
      >>> mixer = ddjax.adaptive()
      >>> mixed, state, sent = mixer.mix(key, x, mixer.init(x, 1), network)
      >>> print(mixed[:, 0].round(2))  # the first mixing has no distances yet
      [1. 1. 1. 0.]
    """
    check_number("forgetting", forgetting, maximum=1, positive=True)

    def init(x: PyTree, leading: int) -> MixerState:
        devices = jax.tree.leaves(x)[0].shape[0]
        # NaN marks an entry that has never been mixed.
        last = jax.tree.map(lambda leaf: jnp.full(leaf.shape, jnp.nan, leaf.dtype), x)
        return MixerState(last, jnp.ones(links or (devices, devices)))

    def mix(key: jax.Array, x: PyTree, state: MixerState, network: NetworkRound):
        matrix = network.received
        flat = flatten_stacked(x)
        last = flatten_stacked(state.rows)
        mask = jnp.isfinite(last)
        last = jnp.where(mask, last, 0)
        receivers, senders = matrix.pairs()
        has_state_by_link = state.rest.shape == receivers.shape
        earlier = state.rest if has_state_by_link else state.rest[receivers, senders]
        squares = _compare(matrix, flat, last, mask)
        squares = jnp.maximum(squares / jnp.maximum(mask.sum(1), 1)[receivers], 1e-12)
        comparable = (matrix.links() == 1) & mask.any(1)[receivers]
        variances = jnp.where(comparable, (1 - forgetting) * earlier + forgetting * squares, earlier)
        x = _distribute_weights(matrix, matrix.links() / variances).product(x)
        if not has_state_by_link:
            variances = state.rest.at[receivers, senders].set(variances)
        return x, MixerState(x, variances), one_message_per_link(network)

    return uncompressed_mixer(mix, init, name="adaptive", weights="row", traits={"biased", "compares"})


def _distribute_weights(matrix: MixingMatrix, shares: jax.Array) -> MixingMatrix:
    """Divide the weight that each device gives to others in proportion to the per-link `shares`."""
    own_weights = matrix.own_weights
    if not isinstance(matrix, Links):
        factors = (1 - own_weights) / jnp.maximum(shares.sum(1), 1e-12)
        return Dense(shares * factors[:, None] + jnp.diag(own_weights))
    sums = jax.ops.segment_sum(shares, matrix.receivers, matrix.devices)
    factors = (1 - own_weights) / jnp.maximum(sums, 1e-12)
    return matrix.weighted(own_weights, shares * factors[matrix.receivers])


def _compare(matrix: MixingMatrix, x: jax.Array, last: jax.Array, mask: jax.Array) -> jax.Array:
    """Return `‖x_m − last_n‖²` for each link `m → n`, over the entries that the `mask` of device `n` marks."""
    if isinstance(matrix, Links) and all(slots.shape[1] <= _FEW_NEIGHBORS for slots in matrix.slots):
        return _compare_inboxes(matrix, x, last, mask)
    x, last, mask = shard_by_column((x, last, mask))
    if isinstance(matrix, Links):
        return jnp.where(mask[matrix.receivers], jnp.square(x[matrix.senders] - last[matrix.receivers]), 0).sum(1)
    return (last**2).sum(1)[:, None] - 2 * _precise_matmul(last, x.T) + _precise_matmul(mask.astype(x.dtype), (x**2).T)


def _compare_inboxes(matrix: Links, x: jax.Array, last: jax.Array, mask: jax.Array) -> jax.Array:
    """Do the work of `_compare` device by device, so that shards exchange only the values of neighbours."""

    def compare(x: jax.Array, senders: jax.Array, last: jax.Array, mask: jax.Array) -> jax.Array:
        return jnp.where(mask[:, None], jnp.square(x[senders] - last[:, None]), 0).sum(2)

    slots = matrix.merge_slots()
    senders = jnp.take(matrix.senders, slots, mode="clip")
    squares = matrix._map_senders(compare, x, senders, last, mask)
    return jnp.zeros(len(matrix.senders), squares.dtype).at[slots].set(squares, mode="drop")


def _precise_matmul(a: jax.Array, b: jax.Array) -> jax.Array:
    return jnp.matmul(a, b, precision=jax.lax.Precision.HIGHEST)


MIXERS.add(MixerEntry("adaptive", adaptive, takes_links=True))
