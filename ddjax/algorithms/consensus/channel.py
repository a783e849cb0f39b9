"""The run's mixer, compressor and attack, in the form that suits the messages of a consensus rule."""

import dataclasses

import jax
import jax.numpy as jnp

from ddjax.algorithms.consensus import gathering
from ddjax.algorithms.consensus.rule import ConsensusRule
from ddjax.errors import InputError
from ddjax.mixing.byzantine import Attack, PerReceiverAttack, with_byzantine
from ddjax.mixing.compression import restrict_to_classes
from ddjax.mixing.layers import Layer, find_layer, replace_layer
from ddjax.mixing.messages import price_mixing
from ddjax.types import Mixer, Traffic


@dataclasses.dataclass(frozen=True, kw_only=True)
class Channel:
    """What happens to the arrays that a rule sends.

    Attributes:
      for_mixing: the mixer of `net.mix`.
      for_whole_numbers: that mixer without its compressor.
      for_gathering: the mixer whose compressor and whose graph or server `net.gather` uses.
      attack: the attack and the mask `[N]` of the Byzantine devices; `None` if all devices send honestly.
    """

    for_mixing: Mixer
    for_whole_numbers: Mixer
    for_gathering: Mixer
    attack: tuple[Attack, jax.Array] | None

    def choose_mixer(self, array: gathering.SentArray) -> Mixer:
        """Return the mixer for an array of `net.mix`."""
        return self.for_whole_numbers if array.is_exact else self.for_mixing

    def describe_messages(self, array: gathering.SentArray, rows: tuple[int, int], content: str) -> Traffic:
        """Return the `Message` of each form for an array with the leading axes `rows`; refuse what cannot be sent."""
        if not array.is_gathered:
            x = jax.ShapeDtypeStruct((*rows, array.width), jnp.dtype(array.dtype))
            return price_mixing(self.choose_mixer(array), x, 2, content)
        gathering.check_gathering(self.for_gathering)
        if self.attack and isinstance(self.attack[0], PerReceiverAttack):
            raise InputError("net.gather does not support an attack that sends each neighbour a different value")
        return gathering.describe_messages(self.for_gathering, array, rows[1], content)


def make_channel(rule: ConsensusRule, mixer: Mixer, bounds: tuple[float, float], classes: int) -> Channel:
    """Adapt a mixer to a rule whose soft decisions have the range `bounds` and the width `classes`."""

    def spare_other_widths(layer: Layer) -> Mixer:
        (compressor,) = layer.arguments
        if not compressor.is_for_classes:
            return layer.mixer
        return layer.wrap(layer.inner, restrict_to_classes(compressor, classes))

    def send_honestly(layer: Layer) -> Mixer:
        forge, byzantine = layer.arguments
        if isinstance(forge, PerReceiverAttack):
            raise InputError(
                f"this attack forges messages as probabilities; if all arrays of {rule.name} are such, give its "
                "decorator sends_probabilities=True, and otherwise choose another attack"
            )
        # The wrapper stays, because Byzantine devices still ignore the messages that they receive.
        return with_byzantine(layer.inner, lambda key, honest: honest.value, byzantine)

    attack = find_layer(mixer, "attack")
    if not rule.sends_probabilities:  # its Byzantine devices falsify their predictions instead
        mixer = replace_layer(mixer, "attack", send_honestly)
        mixer = replace_layer(mixer, "compression", spare_other_widths)
    return Channel(
        for_mixing=rule.adapt_mixer(mixer, bounds),
        for_whole_numbers=replace_layer(mixer, "compression", lambda layer: layer.inner),
        for_gathering=mixer,
        attack=attack.arguments if attack else None,
    )
