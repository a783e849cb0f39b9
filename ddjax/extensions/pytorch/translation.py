"""Names and arguments of PyTorch's operations, translated for JAX."""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch

_UNUSED = {"device", "layout", "memory_format", "pin_memory", "non_blocking", "generator"}  # arguments


def name_of(operation: Any) -> str:
    """Return the key under which the table `OPERATIONS` lists a PyTorch operation.

    An in-place operation, such as `add_`, has the same key as its out-of-place version.
    """
    name, _, overload = str(operation).removeprefix("aten.").partition(".")
    return f"{name.removesuffix('_')}.{overload or 'default'}"


def translate_argument(value: Any, place: Callable[[Any], Any]) -> Any:
    """Convert an argument of a PyTorch operation for JAX, applying `place` to each tensor or graph node in it."""
    if isinstance(value, torch.fx.Node | torch.Tensor):
        return place(value)
    if isinstance(value, list | tuple):
        return [translate_argument(part, place) for part in value]
    if isinstance(value, torch.dtype):
        if value.is_floating_point:
            return float
        return bool if value == torch.bool else int
    return value


def options_of(options: dict[str, Any], place: Callable[[Any], Any]) -> dict[str, Any]:
    """Convert the keyword arguments of a PyTorch operation for JAX, dropping those that have no meaning in JAX."""
    return {name: translate_argument(value, place) for name, value in options.items() if name not in _UNUSED}


def copy_tensor(tensor: torch.Tensor) -> np.ndarray:
    """Copy a tensor to a NumPy array."""
    return (tensor.float() if tensor.dtype == torch.bfloat16 else tensor).numpy(force=True).copy()
