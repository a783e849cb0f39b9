"""Defaults that several algorithms prefer to the usual ones; docs/results.md has the measurements behind them."""

from typing import Any

from ddjax.algorithms.registry import DataSize, Preference

_SHORTEST_RUN = 100  # rounds; a shorter run is a trial, which should be quick
_FEWEST_DRAWS, _FEWEST_DRAWS_IN_REGRESSION = 16, 48
_LARGEST_BATCH = 1024

ONE_EPOCH = Preference(1, "a single local step would not outweigh an epoch on the reference examples")


def prefer_several_steps(twin: str) -> Preference:
    """Return the preference of an algorithm that equals the algorithm `twin` if devices take one step per round."""
    return Preference(5, f"with one local step, it equals {twin}")


def _choose_weight(settings: Any, data: DataSize) -> float | None:
    is_squared = settings.divergence == "squared_euclidean"
    return settings.distillation_weight * data.classes**2 / 100 if is_squared and data.classes > 10 else None


def _choose_reference_batch(settings: Any, data: DataSize) -> int | None:
    has_stored_targets = settings.consensus in ("gradient", "tracking")
    if not has_stored_targets or settings.rounds < _SHORTEST_RUN:
        return None
    needed = data.reference * (_FEWEST_DRAWS if data.classes else _FEWEST_DRAWS_IN_REGRESSION)
    size = settings.reference_batch_size
    while settings.rounds * size < needed and size < min(data.reference, _LARGEST_BATCH):
        size *= 2
    return size


FOR_SOFT_DECISIONS = {
    "distillation_weight": Preference(_choose_weight, "the squared distance of many classes has a small gradient"),
    "reference_batch_size": Preference(_choose_reference_batch, "targets lag if their examples are rarely drawn"),
}
