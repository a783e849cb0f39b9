"""Convolutional models of the kinds that papers train on CIFAR-10; `--include` takes this file, too."""

from torch import Tensor, nn


def _block(inputs: int, outputs: int, size: int = 3, stride: int = 1, groups: int = 1) -> list[nn.Module]:
    return [nn.Conv2d(inputs, outputs, size, stride, size // 2, groups=groups, bias=False), nn.BatchNorm2d(outputs)]


def _head(features: int, num_classes: int) -> list[nn.Module]:
    return [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(features, num_classes)]


def _stages(widths: list[int], normalized: bool) -> list[nn.Module]:
    """Make a 3×3 convolution for each width, and max pooling for each 0."""
    layers: list[nn.Module] = []
    inputs = 3
    for width in widths:
        if width:
            layers += [*(_block(inputs, width) if normalized else [nn.Conv2d(inputs, width, 3, padding=1)]), nn.ReLU()]
            inputs = width
        else:
            layers.append(nn.MaxPool2d(2))
    return layers


class _Sum(nn.Module):
    def __init__(self, layers: list[nn.Module], shortcut: list[nn.Module]):
        super().__init__()
        self.layers, self.shortcut = nn.Sequential(*layers), nn.Sequential(*shortcut)

    def forward(self, x: Tensor) -> Tensor:
        return self.layers(x) + self.shortcut(x)


def _residual_layers(widths: list[int], num_classes: int) -> list[nn.Module]:
    layers, inputs = [*_block(3, widths[0]), nn.ReLU()], widths[0]
    for width in sorted(widths * 2):
        stride = width // inputs
        branch = [*_block(inputs, width, 3, stride), nn.ReLU(), *_block(width, width)]
        layers += [_Sum(branch, _block(inputs, width, 1, stride) if stride > 1 else []), nn.ReLU()]
        inputs = width
    return [*layers, *_head(inputs, num_classes)]


class FedAvgCNN(nn.Sequential):
    """The CNN of McMahan et al. (AISTATS 2017) without padding, as PFLlib uses it."""

    def __init__(self, num_classes: int = 10):
        first = nn.Conv2d(3, 32, 5), nn.ReLU(), nn.MaxPool2d(2)
        second = nn.Conv2d(32, 64, 5), nn.ReLU(), nn.MaxPool2d(2)
        super().__init__(*first, *second, nn.Flatten(), nn.Linear(1600, 512), nn.ReLU(), nn.Linear(512, num_classes))


class SmallCNN(nn.Sequential):
    """Two convolutions and a dense layer."""

    def __init__(self, num_classes: int = 10):
        super().__init__(*_stages([32, 0, 64, 0], False), nn.Flatten(), nn.Linear(4096, num_classes))


class NarrowCNN(nn.Sequential):
    """Three convolutions of 16 to 64 channels with BatchNorm."""

    def __init__(self, num_classes: int = 10):
        super().__init__(*_stages([16, 0, 32, 0, 64, 0], True), nn.Flatten(), nn.Linear(1024, num_classes))


class WideCNN(nn.Sequential):
    """Three convolutions of 64 to 256 channels."""

    def __init__(self, num_classes: int = 10):
        super().__init__(*_stages([64, 0, 128, 0, 256, 0], False), nn.Flatten(), nn.Linear(4096, num_classes))


class VGG11(nn.Sequential):
    """VGG-11 (Simonyan and Zisserman, ICLR 2015) with a single dense layer."""

    def __init__(self, num_classes: int = 10):
        widths = [64, 0, 128, 0, 256, 256, 0, 512, 512, 0, 512, 512, 0]
        super().__init__(*_stages(widths, False), nn.Flatten(), nn.Linear(512, num_classes))


class ResNet14(nn.Sequential):
    """ResNet-14 with BatchNorm (He et al., CVPR 2016, section 4.2)."""

    def __init__(self, num_classes: int = 10):
        super().__init__(*_residual_layers([16, 32, 64], num_classes))


class ResNet18(nn.Sequential):
    """ResNet-18 with BatchNorm, for images of 32×32."""

    def __init__(self, num_classes: int = 10):
        super().__init__(*_residual_layers([64, 128, 256, 512], num_classes))


class MobileNetV2(nn.Sequential):
    """MobileNetV2 (Sandler et al., CVPR 2018, table 2), whose first two strides are 1 for images of 32×32."""

    def __init__(self, num_classes: int = 10):
        layers, inputs = [*_block(3, 32), nn.ReLU6()], 32
        stages = (16, 1, 1), (24, 2, 1), (32, 3, 2), (64, 4, 2), (96, 3, 1), (160, 3, 2), (320, 1, 1)
        for width, count, first_stride in stages:
            for stride in [first_stride] + [1] * (count - 1):
                hidden = inputs if width == 16 else 6 * inputs
                branch = [*_block(inputs, hidden, 1), nn.ReLU6()] if hidden > inputs else []
                branch += [*_block(hidden, hidden, 3, stride, hidden), nn.ReLU6(), *_block(hidden, width, 1)]
                layers.append(_Sum(branch, []) if (stride, inputs) == (1, width) else nn.Sequential(*branch))
                inputs = width
        super().__init__(*layers, *_block(inputs, 1280, 1), nn.ReLU6(), *_head(1280, num_classes))


class TinyCNN(nn.Sequential):
    """Four convolutions with BatchNorm, for images of 16×16 pixels."""

    def __init__(self, num_classes: int = 10):
        layers = []
        for inputs, outputs, pooled in ((3, 16, True), (16, 32, False), (32, 32, True), (32, 64, True)):
            convolution, normalization = _block(inputs, outputs)
            layers += [convolution, *[nn.MaxPool2d(2)] * pooled, normalization, nn.ReLU()]
        super().__init__(*layers, nn.Flatten(), nn.Linear(256, num_classes))
