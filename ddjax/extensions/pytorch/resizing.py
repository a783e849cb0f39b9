"""Antialiased bicubic resizing of images, in JAX."""

from typing import Any

import numpy as np

from ddjax.extensions.pytorch.layers import resample_axis
from ddjax.extensions.pytorch.values import ChannelsLast, channels_last, register_operation


@register_operation("_upsample_bicubic2d_aa", "_upsample_bicubic2d_aa.vec")
def _resize_bicubic(value: Any, sizes: Any, *unused: Any) -> Any:
    x = channels_last(value)
    for axis, size in enumerate(sizes, 1):
        x = resample_axis(x, axis, _bicubic_weights(x.shape[axis], size))
    return ChannelsLast(x)


def _bicubic_weights(old: int, new: int) -> np.ndarray:
    """Return the matrix `[new, old]` that resizes an axis from `old` to `new` pixels by bicubic interpolation.

    The kernel is that of Keys (1981) with a = −0.5. When downsampling, it is widened to prevent aliasing.
    """
    scale = old / new
    distance = np.abs(np.arange(old) + 0.5 - (np.arange(new)[:, None] + 0.5) * scale) / max(scale, 1)
    near = (1.5 * distance - 2.5) * distance**2 + 1
    far = ((-0.5 * distance + 2.5) * distance - 4) * distance + 2
    weights = np.where(distance < 1, near, np.where(distance < 2, far, 0))
    return weights / weights.sum(1, keepdims=True)
