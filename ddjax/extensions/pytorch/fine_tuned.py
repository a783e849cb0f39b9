"""Pretrained models with a new classification head, or with their own head for next-token prediction."""

from typing import Any

import torch
from torch import nn
from torch.nn import functional

from ddjax.errors import InputError
from ddjax.extensions.pretrained.hub import Pretrained


class FineTuned(nn.Module):
    """Pretrained model with a new linear head on its pooled output.

    Args:
      pretrained: model for texts or images.
      outputs: number `K` of outputs.
      stated_colors: as in `models.origins.Origin`.

    Raises:
      InputError: the image processor changes colors in a way other than reordering, shifting and scaling the channels.
    """

    colours: torch.Tensor  # mean and deviation of each channel, [2, 3, 1, 1]

    def __init__(self, pretrained: Pretrained, outputs: int, stated_colors: bool = False):
        super().__init__()
        self.network, self._pretrained = pretrained.network, pretrained
        self.out = nn.Linear(pretrained.width, outputs)
        if pretrained.kind == "images":
            self._order, colours, self._edges = _measure_processor(pretrained.processor, stated_colors)
            self.register_buffer("colours", colours[..., None, None])

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Map token ids `[B, L]` or images `[B, C, H, W]` to outputs `[B, K]`.

        Token ids must come from `Pretrained.token_ids`, and pixel values must lie between 0 and 1.
        """
        if self._pretrained.kind == "texts":
            padding = self._pretrained.tokenizer.pad_token_id
            inputs = {"input_ids": torch.where(x > 0, x - 1, padding), "attention_mask": (x > 0).long()}
        else:
            inputs = {"pixel_values": self._normalized(x)}
        return self.out(self._pretrained.pooled(**inputs))

    def _normalized(self, x: torch.Tensor) -> torch.Tensor:
        """Resize images to the model's input size without cropping, and normalize them as its image processor does."""
        x = functional.interpolate(x.expand(-1, 3, -1, -1), self._edges, mode="bicubic", antialias=True)
        if self._order != [0, 1, 2]:
            x = torch.stack([x[:, channel] for channel in self._order], 1)
        return (x - self.colours[0]) / self.colours[1]


def _measure_processor(processor: Any, stated_colors: bool) -> tuple[list[int], torch.Tensor, list[int]]:
    """Measure what an image processor does, by applying it to single-color images.

    Returns:
      `(order, scaling, size)`. Output channel `c` comes from input channel `order[c]`. `scaling` `[2, 3]` holds the
        mean and the standard deviation that standardize each output channel, for pixel values from 0 to 1. `size` is
        the height and width of the processed images.
    """
    from PIL import Image

    colors = [(0, 0, 0), (255, 0, 0), (0, 255, 0), (0, 0, 255), (200, 120, 30)]
    pixels = processor([Image.new("RGB", (224, 224), color) for color in colors], return_tensors="pt")["pixel_values"]
    size = processor.crop_size if getattr(processor, "do_center_crop", False) else getattr(processor, "size", None)
    edges = [size.height or size.shortest_edge, size.width or size.shortest_edge] if size else [*pixels.shape[2:]]
    stated = None
    if getattr(processor, "image_mean", None) is not None:
        stated = torch.tensor([processor.image_mean, processor.image_std])
    if stated_colors and stated is not None:
        return [0, 1, 2], stated, edges
    outputs = pixels[..., pixels.shape[-2] // 2, pixels.shape[-1] // 2].float()
    slopes = outputs[1:4] - outputs[0]
    order = slopes.abs().argmax(0)
    deviation = 1 / slopes.sum(0)
    measured = torch.stack([-outputs[0] * deviation, deviation])
    if outputs.shape[1:] == (3,):
        for scaling in (stated, measured):  # the stated numbers are free of rounding errors
            if scaling is not None and scaling.shape == (2, 3):
                imitated = (torch.tensor(colors)[:, order] / 255 - scaling[0]) / scaling[1]
                if torch.allclose(imitated, outputs, rtol=1e-4, atol=1e-4):
                    return order.tolist(), scaling, edges
    raise InputError(
        f"fine-tuning cannot reproduce what {type(processor).__name__} does to colors; compute features of the images "
        "instead"
    )


class LanguageModel(nn.Module):
    """Pretrained model that predicts the next token at each position.

    Args:
      network: model from `models.hub.load_language_model`.
    """

    def __init__(self, network: nn.Module):
        super().__init__()
        self.network = network

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Map token ids `[B, L]` from `Pretrained.token_ids` to logits `[B, L, K]`; padding must be on the right."""
        return self.network(input_ids=torch.clamp(x - 1, min=0), use_cache=False).logits
