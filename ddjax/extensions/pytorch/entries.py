"""The registry entries through which a run uses PyTorch's models. PyTorch is imported only when one is needed."""

import functools
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from flax import nnx

from ddjax.backend.torch_state import torch_state
from ddjax.errors import InputError
from ddjax.extensions.pytorch.conversion import convert_torch_module
from ddjax.extensions.pytorch.graph import CausalTorchModule, TorchModule
from ddjax.models.converted import LIBRARIES, LibraryEntry
from ddjax.models.registry import ADAPTERS
from ddjax.models.source import Source
from ddjax.models.traits import ModelTraits, slide_along_one_axis
from ddjax.registry import Argument, Entry, integer_in_range


def _build_module(
    source: Source,
    input_shape: tuple[int, ...],
    outputs: int,
    tokens: bool,
    adapters: str,
    causal: bool,
    rngs: nnx.Rngs,
) -> TorchModule:
    kind = CausalTorchModule if causal else TorchModule
    return kind(convert_torch_module(source, input_shape, outputs, tokens, adapters, causal), rngs)


def _accept_model(source: Source, model: Any, call: str) -> Any:
    from ddjax.extensions.pytorch.wrappers import bypass_wrappers

    count = len([*model.parameters()])
    if source.constructs and count != source.tensor_counts.setdefault(call, count):
        raise InputError(
            f"{source.name}({call}) has {source.tensor_counts[call]} parameter tensors at first, and {count} when it "
            "is called again; look for a default such as hidden_dims=[] that a constructor changes, and pass a new list"
        )
    return bypass_wrappers(model)


def _call_model(source: Source, model: Any, shape: tuple[int, ...]) -> None:
    import torch

    from ddjax.extensions.pytorch.export import call_module

    call_module(model, torch.ones(2, *shape), source.name)


def _inspect_layers(source: Source) -> ModelTraits:
    from ddjax.extensions.pytorch.wrappers import has_trained_weights

    channels = source.guess_channels()
    with torch_state():
        # A second call reveals a constructor whose later models differ from its first.
        first, model = (source.call_constructor(channels, 10) for _ in range(2))
        rows = max(getattr(layer, "num_embeddings", 0) for layer in model.modules())
        sliding = [layer for layer in model.modules() if hasattr(layer, "kernel_size")]
        kernels = [
            _read_kernel_shape(layer)
            for layer in sliding
            if type(layer).__module__.startswith("torch.") or hasattr(layer, "weight")
        ]
        return ModelTraits(bool(sliding), rows, has_trained_weights(first, model), slide_along_one_axis(kernels))


def _read_kernel_shape(layer: Any) -> Any:
    """Return the window of a PyTorch convolution or pooling; a pooling stores a square window as one number."""
    if not isinstance(layer.kernel_size, int):
        return layer.kernel_size
    num_axes = 1 if type(layer).__name__.endswith("1d") else 2
    return (layer.kernel_size,) * num_axes


def _check_token_ids(source: Source, ids: np.ndarray, outputs: int, adapters: str, causal: bool) -> None:
    network = convert_torch_module(source, ids.shape[1:], outputs, True, adapters, causal)
    with torch_state():
        network.check_token_ids(ids)


def _export_weights(
    name: str, input_shape: tuple[int, ...], outputs: int, causal: bool, weights: Mapping[str, np.ndarray]
) -> dict[str, Any]:
    from ddjax.extensions.pytorch.state_dict import complete_state_dict, construct_network

    return complete_state_dict(construct_network(name, input_shape, outputs, causal), weights)


def _make_lora(rank: int) -> Callable:
    from ddjax.extensions.pytorch.adapters import with_lora

    return functools.partial(with_lora, rank=rank)


LIBRARIES.add(
    LibraryEntry(
        "torch",
        _build_module,
        accept=_accept_model,
        call=_call_model,
        inspect=_inspect_layers,
        check_token_ids=_check_token_ids,
        export=_export_weights,
    )
)
ADAPTERS.add(Entry("lora", _make_lora, (Argument("RANK", integer_in_range(1)),)))
