"""Comparison of what a user's JAX models assume about their inputs with the minibatches that they will get."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from ddjax.errors import InputError
from ddjax.experiments.construction.customization import Customization
from ddjax.learning.dataflow import only_compares_inputs
from ddjax.models.build import Constructor
from ddjax.settings.record import Record
from ddjax.types import Problem


def check_models(
    settings: Record, problem: Problem, facts: Any, custom: Customization, models: Sequence[Constructor]
) -> Customization:
    """Return `custom` with `has_full_batches` set if a model needs minibatches without padding, and gets them.

    Raises:
      InputError: ddjax would standardize integers that a model takes for token ids or categories.
    """
    behaviors = [model.behavior for model in models if model.behavior]
    is_scaled = facts["standardized"]["inputs"]["how"] != "none" and not settings.standardize
    if is_scaled and "int" in facts["inputs"]["dtype"] and any(only_compares_inputs(b.programs[0]) for b in behaviors):
        raise InputError(
            "a model only tests its inputs for equality, as one_hot does with token ids, but ddjax would standardize "
            "these integers; set --standardize=none"
        )
    pools_padding = any(behavior.pools_examples and not behavior.ignores_padding for behavior in behaviors)
    return custom._replace(has_full_batches=pools_padding and not _has_padding(settings, problem))


def _has_padding(settings: Record, problem: Problem) -> bool:
    """Return whether some private minibatch of the run may be padded."""
    counts = np.asarray(problem.private_counts)
    if not settings.batch_size:
        return bool(counts.min() < counts.max())
    return bool(settings.local_epochs and (counts % settings.batch_size).any())
