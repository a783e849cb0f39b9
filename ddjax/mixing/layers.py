"""A record of how a mixer wraps another, with which an algorithm can adapt a finished mixer to its messages."""

import dataclasses
from collections.abc import Callable
from typing import Any, Literal

from ddjax.types import Mixer

Role = Literal["compression", "attack", "delay", "precision"]


@dataclasses.dataclass(frozen=True)
class Layer:
    """The `mixer` that `wrap(inner, *arguments)` has returned; `role` says what it adds to `inner`."""

    mixer: Mixer
    role: Role
    wrap: Callable[..., Mixer]
    inner: Mixer
    arguments: tuple[Any, ...]


def record_layer(mixer: Mixer, role: Role, wrap: Callable[..., Mixer], inner: Mixer, *arguments: Any) -> Mixer:
    """Record the `Layer` of a mixer that has a new function `mix`, and return the mixer."""
    # `Mixer` cannot get a field, and a subclass would change the names of stored runs that were given a mixer.
    vars(mixer.mix)["layer"] = Layer(mixer, role, wrap, inner, arguments)
    return mixer


def list_layers(mixer: Mixer) -> list[Layer]:
    """Return the layers of a mixer, the outermost first; a mixer that a user has changed or wrapped has none."""
    layer = getattr(mixer.mix, "layer", None)
    if not isinstance(layer, Layer) or layer.mixer is not mixer:
        return []
    return [layer, *list_layers(layer.inner)]


def find_layer(mixer: Mixer, role: Role) -> Layer | None:
    """Return the outermost layer with this role, or `None`."""
    return next((layer for layer in list_layers(mixer) if layer.role == role), None)


def replace_layer(mixer: Mixer, role: Role, replace: Callable[[Layer], Mixer]) -> Mixer:
    """Build the mixer again, with `replace(layer)` in place of its outermost layer with this role, if it has one."""
    if not find_layer(mixer, role):
        return mixer
    layer = list_layers(mixer)[0]
    if layer.role == role:
        return replace(layer)
    return layer.wrap(replace_layer(layer.inner, role, replace), *layer.arguments)


def declare_plain_mean(mixer: Mixer) -> Mixer:
    """Record that a mixer's new function `mix` only averages what the neighbours send, or what a server receives."""
    vars(mixer.mix)["is_plain_mean"] = True
    return mixer


def is_plain_mean(mixer: Mixer) -> bool:
    """Return whether a mixer has the function `mix` that `declare_plain_mean` got."""
    return hasattr(mixer.mix, "is_plain_mean")
