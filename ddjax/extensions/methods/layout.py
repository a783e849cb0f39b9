"""Where the layers of a model lie in the flat vectors of a method."""

import dataclasses
import math
from collections.abc import Mapping

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.errors import InputError
from ddjax.mixing.per_layer import Shape, matrix_shape


@dataclasses.dataclass(frozen=True)
class Layout:
    """The dotted names and the `shapes` of a model's trainable arrays, in the order in which a vector holds them."""

    shapes: Mapping[str, Shape]

    @classmethod
    def from_size(cls, size: int) -> Layout:
        """Make the layout of a dense layer with `size` parameters, for a trace before the model exists."""
        side = math.isqrt(size - 1)
        return cls({"bias": (size - side**2,)} | ({"kernel": (side, side)} if side else {}))

    @property
    def size(self) -> int:
        """The length `P` of a vector."""
        return sum(map(math.prod, self.shapes.values()))

    def split(self, x: jax.Array, matrices: bool = False) -> dict[str, jax.Array]:
        """Divide vectors `[…, P]` into arrays `[…, *shape]`."""
        if jnp.shape(x)[-1:] != (self.size,):
            raise InputError(f"net.to_layers takes vectors of {self.size} parameters, but got {[*jnp.shape(x)]}")
        stops = np.cumsum([math.prod(shape) for shape in self.shapes.values()])
        parts = jnp.split(x, stops[:-1], axis=-1)
        shapes = self._list_shapes(matrices)
        return {name: part.reshape(*x.shape[:-1], *shapes[name]) for name, part in zip(shapes, parts, strict=True)}

    def join(self, layers: Mapping[str, jax.Array]) -> jax.Array:
        """Undo `split`."""
        if not isinstance(layers, Mapping) or layers.keys() != self.shapes.keys():
            raise InputError("net.from_layers takes a dictionary with the keys that net.to_layers returns")
        for shapes in map(self._list_shapes, (False, True)):
            first = next(iter(shapes))
            leading = layers[first].shape[: layers[first].ndim - len(shapes[first])]
            if all(layers[name].shape == (*leading, *shapes[name]) for name in shapes):
                return jnp.concatenate([layers[name].reshape(*leading, -1) for name in shapes], axis=-1)
        raise InputError("net.from_layers takes arrays with the shapes that net.to_layers returns")

    def _list_shapes(self, matrices: bool) -> Mapping[str, Shape]:
        return {name: matrix_shape(name, shape) for name, shape in self.shapes.items()} if matrices else self.shapes
