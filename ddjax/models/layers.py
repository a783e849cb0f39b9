"""Components that several models share: input checks, reshaping, and small layers."""

import math

import jax
import jax.numpy as jnp
from flax import nnx
from jax import lax

from ddjax.errors import InputError
from ddjax.models.kernels import operations as kernels
from ddjax.models.registry import MODELS
from ddjax.types import working_dtype


def require_numeric(x: jax.Array) -> jax.Array:
    """Check that the inputs `x` are numeric features and not token ids, and return `x`.

    Raises:
      InputError: the inputs are token ids, which are categories, not quantities.

    Examples:
      >>> import jax
      >>> from ddjax.models import require_numeric
      >>> require_numeric(jax.numpy.zeros((5, 8, 8))).shape
      (5, 8, 8)
      >>> require_numeric(jax.numpy.zeros((5, 12), int))
      Traceback (most recent call last):
      ddjax.errors.InputError: this model needs numeric inputs, but these inputs are token ids ...
    """
    if jnp.issubdtype(x.dtype, jnp.integer):
        supported = [entry.name for entry in MODELS.entries() if entry.tokens]
        raise InputError(
            f"this model needs numeric inputs, but these inputs are token ids ({x.dtype} {list(x.shape[1:])}); "
            f"models that take token ids: {', '.join(supported) or 'none is registered'}"
        )
    return x


def token_ids(x: jax.Array) -> jax.Array:
    """Check that the inputs `x` are token ids `[B, L]`, and return `x`.

    Raises:
      InputError: the inputs are floating-point numbers, or they are not sequences.

    Examples:
      >>> import jax
      >>> from ddjax.models import token_ids
      >>> token_ids(jax.numpy.zeros((5, 12), int)).shape
      (5, 12)
    """
    if not jnp.issubdtype(x.dtype, jnp.integer) or x.ndim != 2:
        raise InputError(
            "this model needs token ids (integers [examples, length]), "
            f"but the inputs are {x.dtype} [examples, {', '.join(map(str, x.shape[1:]))}]"
        )
    return x


def flatten_inputs(x: jax.Array) -> jax.Array:
    """Flatten inputs, `[B, …] → [B, D]`; raise `InputError` for token ids."""
    return require_numeric(x).reshape(x.shape[0], -1)


def make_conv(
    in_features: int,
    out_features: int,
    size: int,
    rngs: nnx.Rngs,
    strides: int = 1,
    use_bias: bool = True,
    padding: str = "SAME",
):
    """Make a convolution layer with `size`×`size` kernels, whose parameters have the dtype `working_dtype()`."""
    return nnx.Conv(
        in_features,
        out_features,
        (size, size),
        strides,
        padding=padding,
        use_bias=use_bias,
        param_dtype=working_dtype(),
        rngs=rngs,
    )


def average_pool(x: jax.Array) -> jax.Array:
    """Average over blocks of 2×2 pixels; if the height or width is odd, the last row or column is dropped.

    Convergence proofs assume a smooth model. Average pooling is smooth, and max pooling is not.
    """
    b, h, w, c = x.shape
    return x[:, : h // 2 * 2, : w // 2 * 2].reshape(b, h // 2, 2, w // 2, 2, c).mean((2, 4))


def max_pool(x: jax.Array) -> jax.Array:
    """Max-pool over blocks of 2×2 pixels; if the height or width is odd, the last row or column is dropped."""
    return kernels.max_pool(_block_maxima, x, (2, 2), (2, 2))


def _block_maxima(x: jax.Array) -> jax.Array:
    def first_maximum(a: jax.Array, b: jax.Array) -> jax.Array:
        """Of equal values, the first gets the gradient, as in the kernels and in PyTorch."""
        return jnp.where((b > a) | jnp.isnan(b), b, a)

    # On CPUs, a reduction over the blocks is much slower than these slices.
    x = x[:, : x.shape[1] // 2 * 2, : x.shape[2] // 2 * 2]
    return first_maximum(*(first_maximum(x[:, row::2, ::2], x[:, row::2, 1::2]) for row in (0, 1)))


def with_channels(x: jax.Array) -> jax.Array:
    """Return the images `x` as `[B, height, width, channels]`, adding a channel axis of length 1 if they have none.

    Raise `InputError` if `x` holds token ids.
    """
    return require_numeric(x)[..., None] if x.ndim == 3 else require_numeric(x)


def count_channels(model: str, input_shape: tuple[int, ...], side: int = 4) -> int:
    """Return the number of channels; raise `InputError` unless inputs are images of at least `side`×`side` pixels."""
    if len(input_shape) not in (2, 3) or min(input_shape[:2]) < side:
        raise InputError(
            f"model {model!r} needs images of at least {side}×{side}, [height, width] or [height, width, channels]; "
            f"an example here has shape {list(input_shape)}"
        )
    return input_shape[2] if len(input_shape) == 3 else 1


def normalize_groups(
    x: jax.Array, groups: int, epsilon: float, scale: jax.Array | None, bias: jax.Array | None
) -> jax.Array:
    """Normalize each group of channels of each example `[B, …, C]`, then scale and shift each channel.

    The statistics are summed over the pixels first, and then over the channels of a group. This order is faster,
    because the sum over pixels can be vectorized, and leaves only `[B, C]` values to sum by group.
    """
    axes = tuple(range(1, x.ndim - 1))

    def mean(x: jax.Array) -> jax.Array:
        channels = x.sum(axes) / math.prod(x.shape[1:-1])
        means = jnp.repeat(channels.reshape(len(x), groups, -1).mean(-1), x.shape[-1] // groups, 1)
        return jnp.expand_dims(means, axes)

    gain = 1.0 if scale is None else scale
    offset = 0.0 if bias is None else bias
    if kernels.kernels_accept(x):
        means, variances = kernels.image_moments(x)
        center = mean(means)
        variance = mean(variances + jnp.square(means - center))
        return kernels.shift_and_scale(x, center, lax.rsqrt(variance + epsilon) * gain, offset)
    center = mean(x)
    factor = lax.rsqrt(jnp.maximum(mean(x * x) - center * center, 0.0) + epsilon) * gain
    return x * factor + (offset - center * factor)


class GroupNorm(nnx.GroupNorm):
    """Variant of Flax's GroupNorm that sums over the pixels first, and then over the channels of a group."""

    scale: nnx.Param
    bias: nnx.Param

    def __call__(self, x: jax.Array) -> jax.Array:  # type: ignore[override]
        """Normalize images `[B, H, W, C]`."""
        return normalize_groups(x, self.num_groups, self.epsilon, self.scale[...], self.bias[...])


def select_last_token(outputs: jax.Array, x: jax.Array) -> jax.Array:
    """Return the rows `[B, K]` of `outputs` `[B, L, K]` at the last token of each text of `x` `[B, L]`."""
    last = jnp.maximum((x > 0).sum(1) - 1, 0)
    return jnp.take_along_axis(outputs, last[:, None, None], 1)[:, 0]
