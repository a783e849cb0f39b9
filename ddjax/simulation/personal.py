"""Personalization: after the last round, each device fine-tunes its model on its local data."""

import dataclasses
import functools
import math
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.algorithms.fedavg import replicate_tree
from ddjax.errors import DivergedError, InputError
from ddjax.learning import Population
from ddjax.learning.sealing import is_private
from ddjax.simulation.metrics import mask_unscored, score_local_test_sets
from ddjax.simulation.scoring import find_scorer
from ddjax.simulation.simulation import Simulation
from ddjax.stacked import flatten_stacked
from ddjax.types import Algorithm, Device, Problem


def personalize(
    population: Population, key: jax.Array, state: Any, problem: Problem, steps: int, first_step: int = 0
) -> tuple[Device, ...]:
    """Fine-tune each device on its private examples, starting from its own model or from the server's.

    The optimizer state is reset.

    Args:
      population: the devices.
      key: PRNG key for sampling minibatches.
      state: state of any algorithm in which devices or a server have models; it does not change.
      problem: problem with the private examples.
      steps: number of optimizer steps.
      first_step: the step of the learning-rate schedule from which they begin, rounded up to a multiple of `steps`.

    Raises:
      InputError: if the state contains no model parameters.
    """
    check_has_models(state)
    server = not hasattr(state, "devices")
    models = (
        [replicate_tree(state.params, population.size)] if server else [stacked.params for stacked in state.devices]
    )
    fresh = [jax.vmap(group.learner.restart)(params) for group, params in zip(population.groups, models, strict=True)]
    alone = dataclasses.replace(population, local_steps=steps, local_epochs=0)
    return alone.train(key, jnp.int32(math.ceil(first_step / steps)), tuple(fresh), problem)[0]


def view_models(algorithm: Algorithm, state: Any) -> Any:
    """Return an object that holds the algorithm's models; usually this is `state` itself.

    If the algorithm derives personalized models from `state`, the result has these models in its attribute `devices`.
    """
    derive = algorithm.extras.get("devices")
    return SimpleNamespace(devices=derive(state)) if derive else state


def check_has_models(state: Any) -> None:
    """Raise `InputError` if the state of an algorithm holds no models."""
    if not (hasattr(state, "devices") or hasattr(state, "params")):
        raise InputError("personal_steps needs an algorithm whose state has `devices`, or the `params` of a server")


def evaluate_personalized(simulation: Simulation, state: Any, seed: int, steps: int, first_step: int = 0) -> np.ndarray:
    """Test each device on its local test set after fine-tuning (see `personalize`).

    Returns:
      The scores `[N]`, NaN for a Byzantine device and for a device without a local test set.

    Raises:
      DivergedError: if a device diverges during fine-tuning, in a run without differential privacy.
    """
    score, finite = simulation.apply(_personalized_scorer(steps, first_step), state, np.uint32(seed))
    if not (finite.all() or is_private(simulation.algorithm, simulation.problem)):
        raise DivergedError(int(state.round), int(finite.argmin()))
    return np.asarray(score, np.float64)


@functools.cache  # `Simulation.apply` compiles each function once
def _personalized_scorer(steps: int, first_step: int) -> Callable[..., tuple[jax.Array, jax.Array]]:
    def scores(algorithm: Algorithm, state: Any, problem: Problem, seed: jax.Array) -> tuple[jax.Array, jax.Array]:
        population = algorithm.extras["population"]
        key = jax.random.fold_in(jax.random.key(seed), 2)
        devices = personalize(population, key, view_models(algorithm, state), problem, steps, first_step)
        total, count, _ = score_local_test_sets(
            partial(population.predict, devices),
            population.size,
            *(problem.private_test or ()),
            scorer=find_scorer(algorithm, problem),
        )
        finite = [jnp.isfinite(flatten_stacked(stacked.params)).all(1) for stacked in devices]
        return mask_unscored(total / count, algorithm.extras["scored"]), jnp.concatenate(finite)

    return scores
