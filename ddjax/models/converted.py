"""What ddjax needs to know of models that come from another library, such as PyTorch, or from a hub."""

import dataclasses
from collections.abc import Callable, Mapping

from flax import nnx

from ddjax.registry import Entry, Registry


class ConvertedModule(nnx.Module):
    """Flax module that runs a model of another library.

    Attributes:
      conv_general_dilated: implementation of its convolutions, which a run may replace.
    """

    conv_general_dilated: Callable

    @property
    def frozen(self) -> str:
        """Hash of the parameters that never change, and so are no variables; empty if there are none."""
        raise NotImplementedError

    @property
    def layer_classes(self) -> Mapping[str, tuple[str, ...]]:
        """Name of each original layer → the names of its class and its base classes."""
        raise NotImplementedError

    @property
    def flax_axes(self) -> Mapping[str, tuple[int, ...]]:
        """Name of a parameter → the permutation that gives it the axes of Flax's layer, if these differ."""
        raise NotImplementedError

    @property
    def example_shape(self) -> tuple[int, ...] | None:
        """The shape in which the original model gets an example; `None` for images, which get their channels first."""
        raise NotImplementedError


@dataclasses.dataclass(frozen=True, kw_only=True)
class LibraryEntry(Entry):
    """Registry entry for the models of a library, under the name that `find_library` gives it.

    `build` is `(Source, input_shape, outputs, tokens, adapters, causal, rngs) → ConvertedModule`.

    Attributes:
      accept: `(Source, model, call) → model`, which gets each model that the constructor's `call` has returned.
      call: `(Source, model, shape)`, which raises an exception unless the model takes examples of this shape.
      inspect: `(Source) → ModelTraits`.
      check_token_ids: `(Source, ids [B, L], outputs, adapters, causal)`, which raises `InputError` if an id is out of
        range for an embedding.
      export: `(name, input_shape, outputs, causal, weights)`, which returns trained weights as the library stores them.
    """

    accept: Callable
    call: Callable
    inspect: Callable
    check_token_ids: Callable
    export: Callable


LIBRARIES: Registry[LibraryEntry] = Registry("library")
# `build` is `(name) → ModelEntry`, for a name that `is_pretrained`.
HUBS: Registry[Entry] = Registry("hub")
