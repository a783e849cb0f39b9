"""How a mixer wraps another, with which an algorithm can adapt a finished mixer to its messages.

An algorithm rebuilds the mixer that it is given, from its field `layer`. Only the algorithm knows whether it sends
probabilities and needs their mean, whereas users pass it a finished mixer.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, Literal

from ddjax.mixing.compression import Compressor
from ddjax.types import Mixer

Role = Literal["compression", "attack", "delay", "precision"]


@dataclasses.dataclass(frozen=True, eq=False)
class Layer:
    """The origin of the mixer that `wrap(inner, *arguments)` has `built`; `role` says what it adds."""

    built: Mixer
    role: Role
    wrap: Callable[..., Mixer]
    inner: Mixer
    arguments: tuple[Any, ...]

    @property
    def mixer(self) -> Mixer:
        """The result of `wrap`."""
        return self.built._replace(layer=self)


def declare_layer(mixer: Mixer, role: Role, wrap: Callable[..., Mixer], inner: Mixer, *arguments: Any) -> Mixer:
    """Return the mixer with the record of how it wraps `inner`."""
    return Layer(mixer, role, wrap, inner, arguments).mixer


def list_layers(mixer: Mixer) -> list[Layer]:
    """Return the layers of a mixer, the outermost first; it has none if a user has replaced one of its functions."""
    layer = mixer.layer
    if not layer or any(map(callable, _list_changes(mixer, layer).values())):
        return []
    return [layer, *list_layers(layer.inner)]


def _list_changes(mixer: Mixer, layer: Layer) -> dict[str, Any]:
    """Return the fields in which a copy differs from the mixer that its layer has built."""
    pairs = zip(Mixer._fields, mixer, layer.mixer, strict=True)
    return {name: value for name, value, original in pairs if value != original}


def find_layer(mixer: Mixer, role: Role) -> Layer | None:
    """Return the outermost layer with this role, or `None`."""
    return next((layer for layer in list_layers(mixer) if layer.role == role), None)


def find_compressor(mixer: Mixer) -> Compressor | None:
    """Return the compressor of a mixer's layer of compression, or `None`."""
    layer = find_layer(mixer, "compression")
    return layer.arguments[0] if layer else None


def replace_layer(mixer: Mixer, role: Role, replace: Callable[[Layer], Mixer]) -> Mixer:
    """Build the mixer again, with `replace(layer)` in place of its outermost layer with this role, if it has one."""
    if not find_layer(mixer, role):
        return mixer
    layer = list_layers(mixer)[0]
    if layer.role == role:
        rebuilt = replace(layer)
    else:
        rebuilt = layer.wrap(replace_layer(layer.inner, role, replace), *layer.arguments)
    return rebuilt._replace(**_list_changes(mixer, layer))


def is_plain_mean(mixer: Mixer) -> bool:
    """Return whether a mixer computes a plain mean of messages that are not late, whatever else its layers do."""
    layers = list_layers(mixer)
    innermost = layers[-1].inner if layers else mixer
    return innermost.mix is innermost.plain_mean and not find_layer(mixer, "delay")
