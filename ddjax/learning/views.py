"""Random views of the reference set, which all devices derive from a shared key without sending a byte."""

import jax
import jax.numpy as jnp

from ddjax.errors import InputError
from ddjax.learning.augmentation import random_crop, random_flip
from ddjax.learning.projection import draw_mixtures
from ddjax.learning.reference_phase import draw_reference
from ddjax.registry import Entry, Registry
from ddjax.stacked import expand_like
from ddjax.types import Problem

VIEWS: Registry[Entry] = Registry("views")

_LARGEST_PATCH = 0.8  # side of a pasted patch, relative to that of the image
_SMALLEST_IMAGE = 8  # pixels


def draw_image_views(key: jax.Array, problem: Problem, count: int) -> jax.Array:
    """Draw `[count, …]` reference images; randomly shift and flip each image, and paste in a patch of another image.

    A shift is at most an eighth of the image's side. The patches are those of CutMix (Yun et al., ICCV 2019).

    Raises:
      InputError: the inputs are not images.
    """
    x = draw_reference(key, problem, count)
    if x.ndim not in (3, 4):
        raise InputError(f"--views=images is for images, but the inputs have the shape {[*x.shape[1:]]}")
    crop_key, flip_key, center_key, size_key = jax.random.split(jax.random.fold_in(key, 1), 4)
    height, width = x.shape[1:3]
    for augment, part in ((random_crop(max(1, min(height, width) // 8)), crop_key), (random_flip(), flip_key)):
        x = jax.vmap(augment, (0, 0, None))(jax.random.split(part, count), x, x.min())
    centers = jax.random.uniform(center_key, (2, count, 1))
    half = jax.random.uniform(size_key, (count, 1), maxval=_LARGEST_PATCH / 2)
    rows, columns = (
        jnp.abs((jnp.arange(side) + 0.5) / side - center) < half
        for side, center in zip((height, width), centers, strict=True)
    )
    return jnp.where(expand_like(rows[:, :, None] & columns[:, None], x), jnp.roll(x, 1, 0), x)


def choose_views(problem: Problem, shifts_help: bool = True) -> str:
    """Choose the kind of views that suits the inputs: `images`, `mixtures` or `plain`.

    If `shifts_help` is false, the result is never `images`. This suits spectrograms and signals, which must not be
    flipped. It also suits models without convolutions, which treat a shifted image as a different example.
    """
    _, *shape = problem.reference.shape
    if jnp.issubdtype(problem.reference.dtype, jnp.integer):
        return "plain"
    return "images" if shifts_help and len(shape) in (2, 3) and min(shape[:2]) >= _SMALLEST_IMAGE else "mixtures"


VIEWS.add(Entry("images", lambda: draw_image_views))
VIEWS.add(Entry("mixtures", lambda: draw_mixtures))
VIEWS.add(Entry("plain", lambda: draw_reference))
