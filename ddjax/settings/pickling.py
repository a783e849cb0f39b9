"""Pickling of values that include local functions, such as those of Optax or of a user's script."""

import annotationlib
import inspect
import io
from typing import Any

import cloudpickle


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
