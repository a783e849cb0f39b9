"""Residual networks."""

from collections.abc import Callable, Sequence
from functools import partial

import jax
from flax import nnx

from ddjax.models.dense import Dense
from ddjax.models.layers import GroupNorm, count_channels, make_conv, with_channels
from ddjax.models.normalization import BatchNorm
from ddjax.models.registry import MODELS, Activation, ModelEntry
from ddjax.types import working_dtype

# `(features, rngs) → layer`.
Norm = Callable[[int, nnx.Rngs], nnx.Module]


def _group_norm(groups: int, features: int, rngs: nnx.Rngs) -> nnx.Module:
    return GroupNorm(features, num_groups=groups, param_dtype=working_dtype(), rngs=rngs)


_IN_EIGHT_GROUPS = partial(_group_norm, 8)


def _batch_norm(features: int, rngs: nnx.Rngs) -> nnx.Module:
    return BatchNorm(features, momentum=0.9, param_dtype=working_dtype(), rngs=rngs)


class _Block(nnx.Module):
    """Residual block: two 3×3 convolutions, each followed by normalization, and a shortcut (He et al. 2016).

    If the output and the input differ in shape, the shortcut is a 1×1 convolution, which may be normalized, too.
    """

    def __init__(
        self,
        in_features: int,
        features: int,
        strides: int,
        activation: Activation,
        rngs: nnx.Rngs,
        norm: Norm,
        normalized_shortcut: bool,
    ):
        self.first = make_conv(in_features, features, 3, rngs, strides, use_bias=False)
        self.first_norm = norm(features, rngs)
        self.second = make_conv(features, features, 3, rngs, use_bias=False)
        self.second_norm = norm(features, rngs)
        changes = strides != 1 or in_features != features
        self.shortcut = make_conv(in_features, features, 1, rngs, strides, use_bias=False) if changes else None
        self.shortcut_norm = norm(features, rngs) if changes and normalized_shortcut else None
        self.activation = activation

    def __call__(self, x: jax.Array) -> jax.Array:
        y = self.activation(self.first_norm(self.first(x)))
        y = self.second_norm(self.second(y))
        for layer in (self.shortcut, self.shortcut_norm):
            x = x if layer is None else layer(x)
        return self.activation(y + x)


class ResNet(nnx.Module):
    """Residual network: a 3×3 convolution, stages of blocks, mean pooling and a dense layer.

    Each stage after the first halves the height and width of the feature maps. The argument `blocks` is the number of
    blocks per stage. With three stages, the depth is 2 + 6 · `blocks`; the paper on distributed distillation uses a
    depth of 14. `resnet18` has four stages and is the usual variant for 32×32 images, which omits the initial 7×7
    convolution and max pooling.
    """

    def __init__(
        self,
        blocks: int,
        input_shape: tuple[int, ...],
        outputs: int,
        activation: Activation,
        rngs: nnx.Rngs,
        *,
        widths: Sequence[int] = (16, 32, 64),
        norm: Norm = _IN_EIGHT_GROUPS,
        normalized_shortcuts: bool = False,
    ):
        self.stem = make_conv(count_channels("resnet", input_shape), widths[0], 3, rngs, use_bias=False)
        self.stem_norm = norm(widths[0], rngs)
        shapes = [
            shape
            for inputs, features in zip((widths[0], *widths), widths, strict=False)
            for shape in [(inputs, features, 1 + (inputs != features)), *[(features, features, 1)] * (blocks - 1)]
        ]
        self.blocks = nnx.List([_Block(*shape, activation, rngs, norm, normalized_shortcuts) for shape in shapes])
        self.out = Dense(widths[-1], outputs, rngs=rngs)
        self.activation = activation

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map images to outputs `[B, K]`."""
        x = self.activation(self.stem_norm(self.stem(with_channels(x))))
        for block in self.blocks:
            x = block(x)
        return self.out(x.mean((1, 2)))


_resnet18 = partial(ResNet, 2, widths=(64, 128, 256, 512), normalized_shortcuts=True)
for _name, _build in {
    "resnet8": partial(ResNet, 1),
    "resnet14": partial(ResNet, 2),
    "resnet14_batch_norm": partial(ResNet, 2, norm=_batch_norm, normalized_shortcuts=True),
    "resnet20": partial(ResNet, 3),
    "resnet18": partial(_resnet18, norm=partial(_group_norm, 32)),
    "resnet18_batch_norm": partial(_resnet18, norm=_batch_norm),
}.items():
    MODELS.add(ModelEntry(_name, _build, check=partial(count_channels, _name), convolutional=True))
