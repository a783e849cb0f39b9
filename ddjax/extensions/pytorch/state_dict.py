"""Conversion of trained parameters back into the `state_dict` of the original PyTorch model."""

from collections.abc import Mapping
from typing import Any, cast

import numpy as np
import torch

from ddjax.backend.torch_state import torch_state
from ddjax.extensions.pretrained.hub import load_language_model
from ddjax.extensions.pytorch.adapters import merge_lora
from ddjax.extensions.pytorch.fine_tuned import LanguageModel
from ddjax.models.modules import NetworkEntry
from ddjax.models.origins import is_pretrained
from ddjax.models.registry import MODELS


def construct_network(name: str, input_shape: tuple[int, ...], outputs: int, next_token: bool) -> torch.nn.Module:
    """Construct the PyTorch module of a model without adapters; the arguments are those of `build_model`."""
    if next_token and is_pretrained(name):
        return LanguageModel(load_language_model(name))
    with torch_state():
        torch.manual_seed(0)  # as in the conversion, which keeps buffers that the constructor draws
        return cast(NetworkEntry, MODELS[name]).source.construct(input_shape, outputs)


def complete_state_dict(network: torch.nn.Module, trained: Mapping[str, np.ndarray]) -> dict[str, Any]:
    """Return a complete `state_dict` for `network`, in which the `trained` tensors replace the original ones.

    Args:
      network: model without adapters, which supplies frozen parameters and constant buffers. It is not modified.
      trained: the trained parameters and running statistics, by name. A tied weight appears under only one of its
        names. Adapters are merged into the weights that they adapt.

    Raises:
      InputError: an adapter cannot be merged.
    """
    state = network.state_dict(keep_vars=True)
    merged = merge_lora(network, {name: torch.from_numpy(np.array(array)) for name, array in trained.items()})
    values = {id(state[name]): tensor for name, tensor in merged.items() if name in state}
    for tensor in state.values():
        if id(tensor) not in values:
            values[id(tensor)] = tensor.detach().clone() if isinstance(tensor, torch.Tensor) else tensor
    return {name: values[id(tensor)] for name, tensor in state.items()}
