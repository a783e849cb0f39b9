"""Byzantine devices and their attacks: they send adversarial values in place of their own."""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.scipy.special import ndtri
from optax.projections import projection_simplex

from ddjax.backend.derivatives import call_with_safe_roots
from ddjax.calls import record_call
from ddjax.errors import InputError
from ddjax.mixing.layers import declare_layer
from ddjax.networks import MixingMatrix, NetworkRound
from ddjax.registry import Argument, Entry, Registry, number_in_range
from ddjax.stacked import expand_like, fill_missing, select_devices, without_statistics
from ddjax.types import Mixer, MixerState, PyTree, Traffic


class HonestStatistics(NamedTuple):
    """What a Byzantine device knows about the values that the honest devices send in a round.

    Attributes:
      mean: mean of the honest values, with the shape of one device's message.
      std: their coordinate-wise standard deviation.
      round: `[]` number of earlier rounds in which messages were sent.
      senders: number of devices that send a message, honest or not.
      byzantine: `[]` number of Byzantine devices among the senders.
      value: what the Byzantine device would send if it were honest.
      start: the server's parameters from which the Byzantine device started its local training; `None` unless the
        messages are locally trained versions of the server's parameters.
    """

    mean: jax.Array
    std: jax.Array
    round: jax.Array
    senders: int = 1
    byzantine: Any = 0
    value: Any = None
    start: Any = None


class PerReceiverAttack(NamedTuple):
    """Attack that sends a different value to each receiver, and therefore cannot target a server.

    Attributes:
      tell: `(x [N, …], byzantine [N], W) → [N, …]`, what each device receives from all its Byzantine neighbours;
        `x` contains the true values of the devices.
    """

    tell: Callable[[jax.Array, jax.Array, MixingMatrix], jax.Array]


Attack = Callable[[jax.Array, HonestStatistics], jax.Array] | PerReceiverAttack


@dataclasses.dataclass(frozen=True)
class AttackEntry(Entry):
    """Byzantine attack in the registry.

    `build` is `(share, *arguments) → attack`, where `share` is the fraction of Byzantine devices. An attack is either a
    function `(key, honest) → value`, which returns the message of one Byzantine device, or a `PerReceiverAttack`. If
    the devices exchange soft decisions, the attack's message is projected onto the simplex, so that receivers cannot
    reject it as an invalid probability vector.

    Attributes:
      certain: whether a soft decision from the attack is made one-hot, instead of being projected onto the simplex. All
        mass then goes to the class with the largest value.
      relabel: `(labels [M], K) → labels`, for a data poisoning attack. The Byzantine devices then follow the algorithm,
        but train on the new labels. For such an attack, `build` returns `None`.
      trigger: `(x [M, …]) → x`, which adds a backdoor trigger to a NumPy array of inputs. Each Byzantine device then
        adds the trigger to every second one of its examples, and labels these examples as the first class. `build` may
        return `None`.
      fewest: number of senders in a round, honest or not, below which the attack would change no message.
    """

    arguments: tuple[Argument, ...] = (Argument("FRACTION", number_in_range(0, 0.49)),)
    certain: bool = False
    relabel: Callable[[np.ndarray, int], np.ndarray] | None = None
    trigger: Callable[[np.ndarray], np.ndarray] | None = None
    fewest: int = 1


ATTACKS: Registry[AttackEntry] = Registry("attack")


def flip_attack(share: float) -> Attack:
    """Sign flipping: send the negative mean of the honest devices (Allen-Zhu et al., ICLR 2021).

    If the devices exchange soft decisions, send the one-hot vector of the class that the honest devices find least
    probable. This is the strongest of the attacks in Roux, Zimmer, Pokutta (2024).
    """
    return lambda key, honest: -honest.mean


def noise_attack(share: float) -> Attack:
    """Send standard Gaussian noise; for soft decisions, send the one-hot vector of a random class per example."""
    return lambda key, honest: jax.random.normal(key, honest.mean.shape, honest.mean.dtype)


def constant_attack(share: float) -> Attack:
    """Send 1 in every coordinate; for soft decisions, send the one-hot vector of the first class for every example."""
    return lambda key, honest: jnp.ones_like(honest.mean)


def little_is_enough_attack(share: float) -> Attack:
    """Collude to send one value within the spread of the honest devices: "A Little Is Enough".

    The value is `mean − z · std`, with the mean and standard deviation of the honest values. To form a majority of `n`
    senders, `m` Byzantine devices need the support of `s = ⌊n/2 + 1⌋ − m` honest devices. As in Baruch et al. (NeurIPS
    2019), `z` therefore solves `Φ(z) = (n − m − s) / (n − m)`, where `Φ` is the standard normal distribution function.
    """

    def attack(key: jax.Array, honest: HonestStatistics) -> jax.Array:
        honest_count = jnp.maximum(honest.senders - honest.byzantine, 1)
        # The bounds keep `z` finite if the Byzantine devices are a majority, or if there are at most two senders.
        num_below = jnp.clip(honest.senders - (honest.senders // 2 + 1), 0.5, honest_count - 0.5)
        return honest.mean - ndtri(num_below / honest_count) * honest.std

    return attack


def drift_attack(share: float) -> Attack:
    """Send the mean of the honest devices' values, times a factor that falls linearly from 1 to −1.

    The factor reaches −1 after 200 communication rounds, and then stays there.
    """
    return lambda key, honest: honest.mean * jnp.maximum(1 - honest.round / 100, -1)


def dissensus_attack(share: float, epsilon: float = 1.5) -> Attack:
    """Keep each device from reaching consensus with its honest neighbours (He, Karimireddy, Jaggi 2022).

    Device `n` receives `x_n − ε Σ_h W[n, h] (x_h − x_n) / Σ_l W[n, l]`, where `h` are honest neighbours and `l` are
    Byzantine neighbours. With `ε = 1`, these messages cancel the honest ones in a weighted average, so the device keeps
    its value. The authors' code uses `ε = 1.5`.
    """

    def tell(x: jax.Array, byzantine: jax.Array, matrix: MixingMatrix) -> jax.Array:
        honest = (~byzantine).astype(x.dtype)
        weight = matrix.product_with(1 - honest)
        pull = matrix.product_with(expand_like(honest, x) * x) - expand_like(matrix.product_with(honest), x) * x
        return x - epsilon * pull / expand_like(jnp.where(weight > 0, weight, jnp.inf), x)

    return PerReceiverAttack(tell)


def backdoor_attack(share: float, boost: float = 1.0) -> Attack | None:
    """Multiply the update by `boost`, so that it outweighs the others (model replacement; Bagdasaryan et al. 2020).

    With `boost` = 1, the Byzantine devices follow the algorithm, and only their data are poisoned.
    """

    def attack(key: jax.Array, honest: HonestStatistics) -> jax.Array:
        if honest.start is None:
            raise InputError("model replacement scales an update of a server's model; use backdoor:FRACTION here")
        return honest.start + boost * (honest.value - honest.start)

    return None if boost == 1 else attack


def stamp_corner(x: np.ndarray) -> np.ndarray:
    """Add a backdoor trigger: a square in the bottom right corner of each image, as in BadNets (Gu et al. 2017).

    The square's pixels are set to the largest value in `x`. Its side is an eighth of the image's shorter side, but at
    least 2 pixels. If the inputs are vectors, their last 4 features are set to this value instead.

    Raises:
      InputError: the inputs are token ids.
    """
    if not np.issubdtype(x.dtype, np.floating):
        raise InputError("the trigger of the backdoor is a pattern of pixels, but the inputs are token ids")
    stamped = x.copy()
    side = max(2, min(x.shape[1:3]) // 8)
    stamped[(slice(None), slice(-side, None), slice(-side, None)) if x.ndim > 2 else (slice(None), slice(-4, None))] = (
        x.max()
    )
    return stamped


def adapt_to_soft_decisions(lie: Attack, certain: bool) -> Attack:
    """Wrap the attack `lie` so that its messages are valid soft decisions, that is, probability vectors.

    If `certain` is true, each vector becomes one-hot at its largest entry. Otherwise it is projected onto the simplex.
    """

    def to_simplex(value: jax.Array) -> jax.Array:
        if certain:
            return jax.nn.one_hot(value.argmax(-1), value.shape[-1], dtype=value.dtype)
        return jnp.vectorize(projection_simplex, signature="(k)->(k)")(value)

    if isinstance(lie, PerReceiverAttack):
        return PerReceiverAttack(lambda *arguments: to_simplex(lie.tell(*arguments)))
    return lambda key, honest: to_simplex(lie(key, honest))


def apply_attack(
    lie: Attack, byzantine: jax.Array, key: jax.Array, x: PyTree, round: jax.Array, starts: PyTree = None
) -> PyTree:
    """Apply the attack `lie` to the messages `x` `[m, …]`; the mask `byzantine` `[m]` marks the Byzantine senders.

    The attack is given the mean and standard deviation of the honest senders' values. If no sender is honest, these
    statistics are computed from the Byzantine devices' own values. If the messages are locally trained parameters,
    `starts` `[m, …]` holds the parameters from which each sender started its training.

    Raises:
      InputError: the attack sends a different value to each receiver.
    """
    if isinstance(lie, PerReceiverAttack):
        raise InputError(
            "this attack sends each neighbour a different value, so it needs devices that mix with neighbours"
        )
    keys = jax.random.split(key, len(byzantine))
    honest = ~byzantine | byzantine.all()

    def corrupt(leaf: jax.Array, start: jax.Array | None = None) -> jax.Array:
        def mean(values: jax.Array) -> jax.Array:
            return jnp.where(expand_like(honest, values), values, 0).sum(0) / honest.sum()

        center = mean(leaf)
        deviation = call_with_safe_roots(jnp.sqrt, mean((leaf - center) ** 2))
        honest_values = HonestStatistics(center, deviation, round, len(byzantine), byzantine.sum())
        attack_messages = jax.vmap(
            lambda key, value, start: lie(key, honest_values._replace(value=value, start=start))
        )(keys, leaf, start)
        return jnp.where(expand_like(byzantine, leaf), attack_messages, leaf)

    if starts is None:
        return jax.tree.map(corrupt, x)
    return jax.tree.map(corrupt, x, fill_missing(without_statistics(starts), x))  # a scaled variance could be negative


def _mix_per_receiver(
    inner: Mixer,
    attack: PerReceiverAttack,
    byzantine: jax.Array,
    key: jax.Array,
    x: PyTree,
    state: MixerState,
    network: NetworkRound,
) -> tuple[PyTree, Traffic]:
    """Mix under an attack that sends a different value to each receiver; return the mixed values and the traffic.

    The mixer `inner` runs once for each receiver, on the values that this receiver gets.
    """
    if jax.tree.leaves(state) or inner.traits & {"central", "relayed"}:
        raise InputError(f"this attack sends each neighbour a different value, which {inner.name} does not support")
    attack_messages = jax.tree.map(lambda leaf: attack.tell(leaf, byzantine, network.received), x)

    def mix_for(receiver: jax.Array) -> tuple[PyTree, Traffic]:
        sent = jax.tree.map(
            lambda leaf, values: jnp.where(expand_like(byzantine, leaf), values[receiver], leaf), x, attack_messages
        )
        result, _, messages = inner.mix(key, sent, state, network)
        return jax.tree.map(lambda leaf: leaf[receiver], result), messages

    results, messages = jax.lax.map(mix_for, jnp.arange(len(byzantine)))
    return results, jax.tree.map(lambda count: count[0], messages)


@record_call
def with_byzantine(inner: Mixer, lie: Attack, byzantine: jax.Array) -> Mixer:
    """Wrap a mixer so that some of the devices are Byzantine.

    As is usual in the literature, Byzantine devices are omniscient: they know what the honest devices send. They ignore
    the messages that they receive and keep their own values, so they train alone.

    Args:
      inner: mixer that is attacked.
      lie: the attack, `(key, honest) → value` or a `PerReceiverAttack`; see `AttackEntry`.
      byzantine: `[N]` bool, the attackers. To exclude them from evaluation, put the mask `~byzantine` under the name
        `scored` in `Algorithm.extras`.

    Examples:
      >>> byzantine = jnp.array([False, True, False, False])
      >>> attack = ddjax.mixing.byzantine.constant_attack(0.25)
      >>> mixer = ddjax.mixing.byzantine.with_byzantine(ddjax.weighted_average(), attack, byzantine)
      >>> mixed, state, sent = mixer.mix(key, x, mixer.init(x, 1), network)
      >>> print(3 * mixed[:, 0])  # device 1 has a 3, but sends a 1
      [1. 9. 1. 0.]
    """

    def init(x: PyTree, leading: int) -> MixerState:
        state = inner.init(x, leading)
        return state._replace(rest=(state.rest, jnp.zeros((), jnp.int32)))

    def mix(key: jax.Array, x: PyTree, state: MixerState, network: NetworkRound):
        rest, round = state.rest
        attack_key, mix_key = jax.random.split(key)
        if isinstance(lie, PerReceiverAttack):
            mixed, messages = _mix_per_receiver(inner, lie, byzantine, mix_key, x, state._replace(rest=rest), network)
        else:
            sent = apply_attack(lie, byzantine, attack_key, x, round)
            mixed, state, messages = inner.mix(mix_key, sent, state._replace(rest=rest), network)
            rest = state.rest
        return select_devices(byzantine, x, mixed), state._replace(rest=(rest, round + 1)), messages

    def among(members: np.ndarray) -> Mixer:
        return with_byzantine(inner.among(members) if inner.among else inner, lie, byzantine[members])

    return declare_layer(
        inner._replace(init=init, mix=mix, among=among), "attack", with_byzantine, inner, lie, byzantine
    )


ATTACKS.add(AttackEntry("flip", flip_attack, certain=True))
ATTACKS.add(AttackEntry("noise", noise_attack, certain=True))
ATTACKS.add(AttackEntry("constant", constant_attack, certain=True))
ATTACKS.add(AttackEntry("collude", little_is_enough_attack, fewest=2))
ATTACKS.add(AttackEntry("drift", drift_attack))
ATTACKS.add(AttackEntry("dissensus", dissensus_attack))
# As in Xie, Koyejo, Gupta (ICML 2019) and Fang et al. (USENIX Security 2020), the class `y` becomes `K − 1 − y`.
ATTACKS.add(AttackEntry("label_flip", lambda share: None, relabel=lambda labels, classes: classes - 1 - labels))
ATTACKS.add(
    AttackEntry(
        "backdoor",
        backdoor_attack,
        (Argument("FRACTION", number_in_range(0, 0.49)), Argument("BOOST", number_in_range(1), optional=True)),
        trigger=stamp_corner,
    )
)
