"""Pickles with local functions and classes, such as those of Optax or of a user's script."""

import annotationlib
import inspect
import io
import operator
import pickle
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import cloudpickle


def load_code(content: bytes) -> Any:
    """Unpickle `content` without changing any class that this process has.

    cloudpickle recognizes a class that it has seen before, and overwrites its methods with copies whose global
    variables are frozen. Here, a class that its module defines stays as it is, and any other class becomes a new one.
    """
    return _Unpickler(io.BytesIO(content)).load()


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        loaded = super().find_class(module, name)
        is_cloudpickle = module.startswith("cloudpickle.")  # whose names of functions are part of its format
        if is_cloudpickle and name in ("_make_skeleton_class", "_make_skeleton_enum"):
            return partial(_make_class, loaded)
        if is_cloudpickle and name == "_class_setstate":
            return lambda kind, state: kind if _is_in_module(kind) else loaded(kind, state)
        return loaded


def _make_class(make: Callable[..., type], *arguments: Any) -> type:
    tracked = make(*arguments)
    *definition, _tracking_id, extra = arguments
    return tracked if _is_in_module(tracked) else make(*definition, None, extra)


def _is_in_module(kind: type) -> bool:
    try:
        return operator.attrgetter(kind.__qualname__)(sys.modules.get(kind.__module__)) is kind
    except AttributeError:
        return False


class _Pickler(cloudpickle.Pickler):
    def reducer_override(self, obj: Any) -> Any:
        """Turn annotations that only a type checker can resolve into texts, because cloudpickle evaluates them."""
        if inspect.isfunction(obj):
            try:
                annotationlib.get_annotations(obj)
            except NameError:
                obj.__annotations__ = annotationlib.get_annotations(obj, format=annotationlib.Format.STRING)
        return super().reducer_override(obj)


def pickle_with_functions(value: Any) -> bytes:
    """Return bytes that `pickle.loads` turns into the value."""
    buffer = io.BytesIO()
    _Pickler(buffer).dump(value)
    return buffer.getvalue()
