"""A fixed random sample of the devices, to which an evaluation is limited."""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend.exchange import take_rows
from ddjax.errors import InputError
from ddjax.learning.prediction import GroupModels, find_models, predict_groups

_STREAM = 7  # separates this draw from those of training, which use smaller numbers


class DeviceSample(NamedTuple):
    """How to draw a sample of devices without replacement.

    Attributes:
      size: number `M` of devices, which is below their total.
      seed: seed of the draw; it may be traced.
    """

    size: int
    seed: Any

    def select(
        self, predict: Callable[[Any], jax.Array], devices: int, scored: jax.Array | None
    ) -> tuple[jax.Array, Callable[[Any], jax.Array]]:
        """Return the sampled devices `[M]`, and `predict` for only these.

        Each architecture gets its share of the sample. Devices outside the mask `scored` `[N]` are drawn last.
        """
        ranks = jax.random.uniform(jax.random.fold_in(jax.random.key(self.seed), _STREAM), (devices,), jnp.float32)
        if scored is not None:
            ranks = jnp.where(scored, ranks, ranks + 1)
        models = find_models(predict)
        if models is None:
            chosen = _choose_lowest(ranks, self.size)
            return chosen, lambda x: predict(x)[chosen]
        bounds = np.cumsum([0, *(group.size for group in models)])
        counts = _divide_sample(self.size, bounds)
        numbers = []
        sampled = []
        for group, start, count in zip(models, bounds, counts.tolist(), strict=False):
            if count:
                members = _choose_lowest(ranks[start : start + group.size], count)
                numbers.append(start + members)
                sampled.append(_take_models(group, members))
        return jnp.concatenate(numbers), partial(predict_groups, sampled)


def _divide_sample(size: int, bounds: np.ndarray) -> np.ndarray:
    """Return the places of each group in a sample; `bounds` has the first device of each group, and their total."""
    return np.diff(np.rint(bounds * size / bounds[-1]).astype(int))


def check_sample_size(size: int, groups: Sequence[int]) -> None:
    """Raise `InputError` if a sample would have no device of one of the groups, which have these sizes."""
    bounds = np.cumsum([0, *groups])
    if not _divide_sample(size, bounds).all():
        enough = min(bounds[-1], bounds[-1] // min(groups) + 1)
        raise InputError(
            f"--eval_devices={size} would leave out a model that only {min(groups):,} of the {bounds[-1]:,} devices "
            f"have; use --eval_devices={enough} or more"
        )


def _choose_lowest(ranks: jax.Array, count: int) -> jax.Array:
    return jnp.sort(jnp.argsort(ranks)[:count])


def _take_models(models: GroupModels, members: jax.Array) -> GroupModels:
    devices = models.devices if models.is_shared else take_rows(models.devices, members)
    return models._replace(group=models.group._replace(size=len(members)), devices=devices)


def estimate_sampling_error(scores: np.ndarray, population: int) -> float:
    """Return the standard error of the mean of `scores` `[M]`, drawn without replacement from `population` devices."""
    if len(scores) < 2:
        return math.nan
    return float(scores.std(ddof=1) * math.sqrt((1 - len(scores) / population) / len(scores)))
