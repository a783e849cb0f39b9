"""Converts a user's PyTorch model to JAX, once for each kind of inputs."""

import functools

import jax

from ddjax.backend.torch_state import torch_state
from ddjax.backend.waits import waiting_for
from ddjax.errors import InputError
from ddjax.extensions.pytorch import Network
from ddjax.models.registry import ADAPTERS
from ddjax.models.source import Source, candidate_layouts, channel_arguments
from ddjax.text import install_hint
from ddjax.types import working_dtype


@functools.lru_cache(maxsize=64)
def convert_torch_module(
    source: Source, input_shape: tuple[int, ...], outputs: int, tokens: bool, adapters: str, causal: bool
) -> Network:
    """Convert a PyTorch model in the first layout of inputs that it takes."""
    with waiting_for(f"converting {source.name} from PyTorch"), torch_state():
        return _convert_in_first_layout(source, input_shape, outputs, tokens, adapters, causal)


def _convert_in_first_layout(
    source: Source, input_shape: tuple[int, ...], outputs: int, tokens: bool, adapters: str, causal: bool
) -> Network:
    try:
        from ddjax.extensions.pytorch.export import TRACED_BATCH, ShapeError, convert_module
    except ImportError as error:
        raise InputError(f"model {source.name!r} needs PyTorch; {install_hint('torch')}") from error
    adapt = ADAPTERS.parse(adapters).build() if adapters else None
    failures = []
    for layout in candidate_layouts(input_shape, tokens):
        make = functools.partial(
            source.call_constructor, channel_arguments(source, input_shape, layout, outputs), outputs
        )
        try:
            network = convert_module(make, source.name, layout.shape, outputs, tokens, adapt, causal, layout.image)
        except ShapeError as error:
            failures.append(error)
            continue
        source.remember_layout(input_shape, layout)
        dtype = jax.dtypes.canonicalize_dtype(int) if tokens else working_dtype()
        return network.examined(jax.ShapeDtypeStruct((TRACED_BATCH, *input_shape), dtype))
    raise max(failures, key=lambda failure: failure.progress)
