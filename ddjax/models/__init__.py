"""Models: Flax NNX modules that map inputs `[B, …]` to outputs `[B, K]`. Each file has one kind of architecture."""

# The help text lists the models in the order of these imports.
# isort: off
from ddjax.models import linear, mlp, cnn, resnet, text

# isort: on
from ddjax.models.build import CONVOLUTIONS, build_model, micro_batch_for, parse_models
from ddjax.models.dense import Dense
from ddjax.models.layers import require_numeric, token_ids
from ddjax.models.parameters import by_name, from_names
from ddjax.models.registry import ACTIVATIONS, ADAPTERS, MODELS, Activation, ModelEntry
from ddjax.models.views import FeatureView

__all__ = [
    "ACTIVATIONS",
    "ADAPTERS",
    "CONVOLUTIONS",
    "MODELS",
    "Activation",
    "Dense",
    "FeatureView",
    "ModelEntry",
    "build_model",
    "by_name",
    "cnn",
    "from_names",
    "linear",
    "micro_batch_for",
    "mlp",
    "parse_models",
    "require_numeric",
    "resnet",
    "text",
    "token_ids",
]
