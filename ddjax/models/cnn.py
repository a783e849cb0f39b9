"""Convolutional networks."""

import inspect
from functools import partial
from typing import Any

import jax
from flax import nnx

from ddjax.models.dense import Dense
from ddjax.models.layers import GroupNorm, average_pool, count_channels, make_conv, max_pool, with_channels
from ddjax.models.registry import MODELS, Activation, ModelEntry
from ddjax.types import working_dtype


def _convolve_and_pool(layer: nnx.Conv, activation: Activation, x: jax.Array) -> jax.Array:
    """Apply a convolution with strides of 1, the activation and max pooling."""
    if inspect.unwrap(activation) is not inspect.unwrap(nnx.relu) or layer.bias is None:
        return max_pool(activation(layer(x)))
    # The bias and ReLU commute with the maximum, and have a quarter of the work after it.
    padding: Any = layer.padding
    y = layer.conv_general_dilated(x, layer.kernel[...], (1, 1), padding, dimension_numbers=("NHWC", "HWIO", "NHWC"))
    return activation(max_pool(y) + layer.bias[...])


class CNN(nnx.Module):
    """Two 5×5 convolutions (16 and 32 channels), each followed by average pooling, and a dense layer of 64 units."""

    def __init__(self, input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs):
        self.first = make_conv(count_channels("cnn", input_shape), 16, 5, rngs)
        self.second = make_conv(16, 32, 5, rngs)
        self.hidden = Dense((input_shape[0] // 4) * (input_shape[1] // 4) * 32, 64, rngs=rngs)
        self.out = Dense(64, outputs, rngs=rngs)
        self.activation = activation

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map images to outputs `[B, K]`."""
        x = average_pool(self.activation(self.first(with_channels(x))))
        x = average_pool(self.activation(self.second(x)))
        return self.out(self.activation(self.hidden(x.reshape(x.shape[0], -1))))


class LeNet(nnx.Module):
    """LeNet, as many papers use it: two 5×5 convolutions without padding, and dense layers of 120 and 84 units.

    The convolutions have 6 and 16 channels, and each is followed by 2×2 max pooling.
    """

    def __init__(self, input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs):
        height, width = ((side - 12) // 4 for side in input_shape[:2])
        self.first = make_conv(count_channels("lenet", input_shape, 16), 6, 5, rngs, padding="VALID")
        self.second = make_conv(6, 16, 5, rngs, padding="VALID")
        self.third = Dense(height * width * 16, 120, rngs=rngs)
        self.fourth = Dense(120, 84, rngs=rngs)
        self.out = Dense(84, outputs, rngs=rngs)
        self.activation = activation

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map images to outputs `[B, K]`."""
        x = _convolve_and_pool(self.first, self.activation, with_channels(x))
        x = _convolve_and_pool(self.second, self.activation, x)
        x = self.activation(self.third(x.reshape(x.shape[0], -1)))
        return self.out(self.activation(self.fourth(x)))


class GroupNormLeNet(LeNet):
    """`LeNet` with GroupNorm after each pooling, as in Takezawa et al. (NeurIPS 2023)."""

    def __init__(self, input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs):
        super().__init__(input_shape, outputs, activation, rngs)
        norm = partial(GroupNorm, epsilon=1e-5, param_dtype=working_dtype(), rngs=rngs)
        self.first_norm = norm(6, num_groups=2)
        self.second_norm = norm(16, num_groups=4)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map images to outputs `[B, K]`."""
        x = self.first_norm(_convolve_and_pool(self.first, self.activation, with_channels(x)))
        x = self.second_norm(_convolve_and_pool(self.second, self.activation, x))
        x = self.activation(self.third(x.reshape(x.shape[0], -1)))
        return self.out(self.activation(self.fourth(x)))


class WideCNN(nnx.Module):
    """Two convolutions of 32 and 64 channels, each followed by max pooling, and one hidden dense layer.

    Args:
      size: height and width of the kernels.
      padding: `SAME` or `VALID`.
      width: number of units of the hidden dense layer.
    """

    def __init__(
        self,
        input_shape: tuple[int, ...],
        outputs: int,
        activation: Activation,
        rngs: nnx.Rngs,
        *,
        size: int,
        padding: str,
        width: int,
    ):
        margin = size - 1 if padding == "VALID" else 0
        rows, columns = (((side - margin) // 2 - margin) // 2 for side in input_shape[:2])
        self.first = make_conv(count_channels("cnn", input_shape), 32, size, rngs, padding=padding)
        self.second = make_conv(32, 64, size, rngs, padding=padding)
        self.hidden = Dense(rows * columns * 64, width, rngs=rngs)
        self.out = Dense(width, outputs, rngs=rngs)
        self.activation = activation

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map images to outputs `[B, K]`."""
        x = _convolve_and_pool(self.first, self.activation, with_channels(x))
        x = _convolve_and_pool(self.second, self.activation, x)
        return self.out(self.activation(self.hidden(x.reshape(x.shape[0], -1))))


# Name, constructor, and the smallest side of an image.
for _name, _build, _side in (
    ("cnn", CNN, 4),
    ("lenet", LeNet, 16),
    ("lenet_group_norm", GroupNormLeNet, 16),
    ("fedavg_cnn", partial(WideCNN, size=5, padding="VALID", width=512), 16),  # as in PFLlib
    ("cnn_3x3", partial(WideCNN, size=3, padding="SAME", width=128), 4),
):
    MODELS.add(ModelEntry(_name, _build, check=partial(count_channels, _name, side=_side), convolutional=True))
