"""Uses a user's PyTorch model as a feature extractor."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from ddjax.backend.torch_state import is_torch
from ddjax.errors import InputError
from ddjax.models.modules import is_converted
from ddjax.models.registry import MODELS


def module_features(
    name: str, kind: str, input_shape: tuple[int, ...], outputs: int
) -> Callable[[Sequence[Any]], np.ndarray]:
    """Return a function that computes features `[B, D]` with a user's PyTorch model.

    The model must be defined in a Python file that was passed to `--include`. The model gets texts as a list, images
    `[B, C, H, W]` from 0 to 1, audio clips `[B, S]` from −1 to 1, token ids `[B, L]`, or rows of numbers `[B, P]`. The
    model must return a tensor `[B, …]`, which is flattened to give the features.

    Args:
      name: name of the model in `MODELS`.
      kind: type of the examples: `texts`, `images`, `sounds`, `token ids` or `rows of numbers`.
      input_shape: shape of one example; it determines the number of channels that is passed to the constructor.
      outputs: number of classes; it is passed to the constructor if the constructor has an argument for it.

    Raises:
      InputError: the name is unknown or does not denote a user's PyTorch model, or the model fails.
    """
    entry = MODELS[name]
    model: Any = entry.source.construct(input_shape, outputs) if is_converted(entry) else None  # type: ignore[attr-defined]
    if not is_torch(model):
        raise InputError(
            f"model {name!r} is not pretrained; name a PyTorch model from a file of --include, or a model from the "
            "Hugging Face Hub, such as facebook/dinov2-small"
        )
    import torch

    model.eval()

    def compute(examples: Sequence[Any]) -> np.ndarray:
        dtype = torch.int64 if kind == "token ids" else torch.float32
        x: Any = examples if kind == "texts" else torch.from_numpy(np.stack(examples)).to(dtype)
        try:
            with torch.inference_mode():
                return model(x.movedim(3, 1) / 255 if kind == "images" else x).flatten(1).float().numpy(force=True)
        except Exception as error:  # of any type, from the user's code
            shape = f" {list(x.shape)}" if kind != "texts" else ""
            raise InputError(f"model {name!r} fails for {kind}{shape}: {type(error).__name__}: {error}") from error

    return compute
