"""Defaults that several algorithms prefer to the usual ones.

With many classes, linear models get the full distillation weight at once, and other models only in long runs. On the
150 classes of CLINC150, the full weight lets MLPs trail local training by 3.1 ± 1.2 points after 400 rounds, but lead
by 3.8 ± 3.0 after 3,000 (three seeds, validation data).
"""

from typing import Any

from ddjax.algorithms.registry import DataSize, Preference
from ddjax.models.linear import LINEAR_MODELS
from ddjax.registry import partition_spec

_SHORTEST_RUN = 100  # rounds; a shorter run is a trial, which should be quick
FEWEST_DRAWS = 16  # of each reference example in a run
_FEWEST_DRAWS_IN_REGRESSION = 48
_LARGEST_BATCH = 1024
_LONG_RUN = 3000  # rounds

ONE_EPOCH = Preference(1, "a single local step would not outweigh an epoch on the reference examples")


def prefer_several_steps(twin: str) -> Preference:
    """Return the preference of an algorithm that equals the algorithm `twin` if devices take one step per round."""
    return Preference(5, f"with one local step, it equals {twin}")


def _choose_weight(settings: Any, data: DataSize) -> float | None:
    # Without the limit, as with Adam, the larger weight costs accuracy.
    if settings.divergence != "squared_euclidean" or data.classes <= 10 or not settings.polyak_limit:
        return None
    factor = data.classes**2 / 100
    if not all(partition_spec(model)[0] in LINEAR_MODELS for model in settings.models.split("+")):
        # Hidden layers learn their features more slowly under a large weight, which only a long run makes up for.
        factor = max(factor * min(settings.rounds / _LONG_RUN, 1), 1)
    return round(settings.distillation_weight * factor, 1)


def _choose_reference_batch(settings: Any, data: DataSize) -> int | None:
    has_stored_targets = settings.consensus in ("gradient", "tracking")
    if not has_stored_targets or settings.rounds < _SHORTEST_RUN:
        return None
    needed = data.reference * (FEWEST_DRAWS if data.classes else _FEWEST_DRAWS_IN_REGRESSION)
    size = settings.reference_batch_size
    while settings.rounds * size < needed and size < min(data.reference, _LARGEST_BATCH):
        size *= 2
    return size


FOR_SOFT_DECISIONS = {
    "distillation_weight": Preference(
        _choose_weight, "many classes give a small gradient; --polyak_limit=1 goes with this weight"
    ),
    "reference_batch_size": Preference(_choose_reference_batch, "targets lag if their examples are rarely drawn"),
}
