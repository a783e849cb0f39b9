"""Safe loading of pickles that hold NumPy arrays and plain containers; a pickle cannot trigger any import."""

import collections
import pickle
from typing import IO, Any

import numpy as np

from ddjax.errors import InputError


def _make_empty_array(*arguments: Any) -> np.ndarray:
    """Make the array that the pickle then fills with its shape, its dtype and its content."""
    return np.empty(0, np.uint8)


def _make_scalar(dtype: np.dtype, content: bytes | str) -> Any:
    return np.frombuffer(content.encode("latin-1") if isinstance(content, str) else content, dtype)[0]


def _make_array(content: bytes, dtype: np.dtype, shape: tuple[int, ...], order: Any, axes: Any = None) -> np.ndarray:
    """Make an array of protocol 5; one with permuted `axes` is stored as the array that it is a transpose of."""
    array = np.frombuffer(content, dtype)
    return array.reshape(shape, order=order) if axes is None else array.reshape(shape).transpose(axes)


_ADMITTED = {
    "numpy.ndarray": None,  # only an argument of `_reconstruct`
    "numpy.dtype": np.dtype,
    "numpy.core.multiarray._reconstruct": _make_empty_array,
    "numpy.core.multiarray.scalar": _make_scalar,
    "numpy.core.numeric._frombuffer": _make_array,
    "_codecs.encode": lambda text, encoding: text.encode("latin-1"),  # bytes in protocol 2
    "builtins.bytes": lambda: b"",  # empty bytes in protocol 2
    "collections.OrderedDict": collections.OrderedDict,
    "collections.defaultdict": collections.defaultdict,
    "builtins.list": list,
    "builtins.set": set,
}


class _PlainUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        path = f"{module}.{name}".replace("numpy._core.", "numpy.core.").replace("__builtin__.", "builtins.")
        if path not in _ADMITTED:
            raise pickle.UnpicklingError(
                f"it needs {module}.{name}, but only NumPy arrays, numbers, texts, lists, sets and dicts are admitted"
            )
        return _ADMITTED[path]


def load_plain_pickle(stream: IO[bytes], source: str) -> Any:
    """Load a pickle of Python 2 or 3 from a stream; `source` names the file in error messages.

    Raises:
      InputError: the pickle is damaged, or it holds objects other than NumPy arrays and plain containers.
    """
    try:
        return _PlainUnpickler(stream, encoding="latin-1").load()
    except Exception as error:  # a damaged pickle raises almost any type of exception
        raise InputError(f"{source} is not a readable pickle: {str(error) or type(error).__name__}") from None
