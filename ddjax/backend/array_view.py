"""A base for pytrees that store an array in another form, and can be used like that array."""

import abc
from collections.abc import Callable
from typing import Any

import jax


class ArrayView(abc.ABC):
    """Dataclass that forwards operators, methods and the functions of `jax.numpy` to the array that it stands for."""

    @property
    @abc.abstractmethod
    def shape(self) -> tuple[int, ...]:
        """Shape of the array."""

    @abc.abstractmethod
    def __jax_array__(self) -> jax.Array:
        """Return the array."""

    @property
    def ndim(self) -> int:
        """Number of axes of the array."""
        return len(self.shape)

    def __len__(self) -> int:
        return self.shape[0]

    def __getattr__(self, name: str) -> Any:
        """Look up an attribute or a method, such as `mean`, on the array."""
        if name.startswith("_") or name in self.__dataclass_fields__:  # as while an object is copied
            raise AttributeError(name)
        return getattr(self.__jax_array__(), name)

    def __eq__(self, value: object) -> Any:
        if isinstance(value, type(self)):  # so that problems of the same shapes are equal
            return vars(self) == vars(value)
        return self.__jax_array__() == value

    def __hash__(self) -> int:
        return hash(tuple(vars(self).values()))


def _forward_operator(name: str) -> Callable[..., jax.Array]:
    """Make a method that forwards the operator `name` to the array; Python skips `__getattr__` for operators."""
    return lambda view, *operands: getattr(view.__jax_array__(), name)(*operands)


for _name in ["add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "matmul", "and", "or", "xor"]:
    setattr(ArrayView, f"__{_name}__", _forward_operator(f"__{_name}__"))
    setattr(ArrayView, f"__r{_name}__", _forward_operator(f"__r{_name}__"))
for _name in ["lt", "le", "gt", "ge", "ne", "neg", "abs", "invert"]:
    setattr(ArrayView, f"__{_name}__", _forward_operator(f"__{_name}__"))
