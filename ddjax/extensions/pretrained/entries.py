"""The registry entries of pretrained models."""

import functools
from typing import Any

from flax import nnx

from ddjax.extensions.pretrained.hub import Pretrained, load_language_model, load_pretrained
from ddjax.models.converted import HUBS
from ddjax.models.modules import build_module, source_entry
from ddjax.models.registry import Activation, ModelEntry
from ddjax.models.source import Source
from ddjax.registry import Entry


@functools.cache
def _load_source(name: str, pretrained: Pretrained) -> Source:
    """Load a pretrained language model together with its own head for next-token prediction, once per process."""
    from ddjax.extensions.pytorch.fine_tuned import LanguageModel

    return Source(LanguageModel(load_language_model(name)), name)


@functools.cache
def _make_entry(name: str, pretrained: Pretrained) -> ModelEntry:
    """Make the model registry entry for a pretrained model.

    The model gets a new linear head, except in next-token prediction, where it keeps its own head.
    """

    def build(num_classes: int) -> Any:
        from ddjax.extensions.pytorch.fine_tuned import FineTuned

        return FineTuned(pretrained, num_classes, pretrained.origin.stated_colors)

    def causal(
        input_shape: tuple[int, ...], outputs: int, activation: Activation, rngs: nnx.Rngs, adapters: str = ""
    ) -> Any:
        source = _load_source(name, pretrained)
        return build_module(source, input_shape, outputs, activation, rngs, True, adapters, causal=True)

    return source_entry(Source(build, name, "torch"), causal, pretrained)


HUBS.add(Entry("huggingface", lambda name: _make_entry(name, load_pretrained(name))))
