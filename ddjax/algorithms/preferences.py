"""Defaults that several algorithms prefer to the usual ones."""

from typing import Any

from ddjax.algorithms.registry import DataSize, Preference
from ddjax.models.linear import LINEAR_MODELS
from ddjax.registry import partition_spec

ONE_EPOCH = Preference(1, "with one local step, distillation erases what the labels have taught")
GROWING_WINDOW = Preference(
    lambda settings, data: 16 if data.classes else 48,
    "stored targets lag if their examples are rarely drawn; 0 gives the paper's draws",
)


def _choose_warmup(settings: Any, data: DataSize) -> int | None:
    is_linear = all(partition_spec(model)[0] in LINEAR_MODELS for model in settings.models.split("+"))
    is_slow = data.classes > 10 and settings.divergence == "kl" and not is_linear
    return 1000 if is_slow and settings.is_open("distillation_weight") else None


FOR_MANY_CLASSES = {
    "divergence": Preference(
        lambda settings, data: "kl" if data.classes > 10 else None,
        "the squared distance has almost no gradient with more than ten classes",
    ),
    "distillation_warmup": Preference(_choose_warmup, "the full weight makes hidden layers fit early, wrong targets"),
}


def prefer_several_steps(twin: str) -> Preference:
    """Return the preference of an algorithm that equals the algorithm `twin` if devices take one step per round."""
    return Preference(5, f"with one local step, the algorithm equals {twin}")
