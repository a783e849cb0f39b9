"""The part of the reference set that the growing window has reached, and that the devices must therefore have."""

import functools
from collections.abc import Callable

import numpy as np

from ddjax.settings.record import Record
from ddjax.simulation import Evaluation


def find_reference_share(settings: Record, size: int) -> Callable[[Evaluation], float] | None:
    """Return evaluation → share of the `size` reference examples that a device has; `None` if it always has all."""
    if "send_whole_reference" not in settings.used or settings.send_whole_reference:
        return None
    return functools.partial(_measure_window, size, settings.reference_batch_size or size, settings.draws_per_example)


def _measure_window(size: int, batch: int, draws: int, evaluation: Evaluation) -> float:
    """Return the share of the examples in the window of the latest round, or of the first round before training."""
    if "updates" in evaluation.activity:  # each asynchronous device has its own window, and has begun its next job
        reached = batch * (np.array(evaluation.activity["updates"]) // draws + 1)
    else:
        reached = np.array(max(batch, batch * (evaluation.round - 1) // draws))
    return float(np.minimum(reached, size).mean() / size)
