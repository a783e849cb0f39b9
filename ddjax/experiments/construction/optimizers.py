"""Checks that a user's Optax optimizer does in a run what it does in a plain training loop."""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax

from ddjax.backend.mistakes import restore_rank_promotion
from ddjax.errors import InputError
from ddjax.experiments.construction import factory
from ddjax.experiments.construction.customization import Architecture
from ddjax.experiments.construction.masks import fit_optimizer
from ddjax.learning import OPTIMIZERS, Population
from ddjax.learning.optimizers import (
    SKIPPING,
    build_optimizer,
    find_states,
    has_own_learning_rate,
    infer_learning_rate,
    is_schedule_state,
)
from ddjax.learning.parameter_trees import ParameterTree
from ddjax.learning.pure_model import optimizer_steps
from ddjax.models.build import Constructor
from ddjax.registry import BoundSpec, NamedObject
from ddjax.schedules import is_complete_schedule
from ddjax.settings.record import Record
from ddjax.types import Algorithm, Learner, Problem

# State of an optimizer whose update takes several steps → its field that is 0 after a complete update.
_CYCLES = {optax.MultiStepsState: "mini_step", optax.ApplyEvery: "count", optax.contrib.SAMState: "steps_since_sync"}


def fit_parameter_trees(
    settings: Record,
    values: factory.Hyperparameters,
    build_models: Callable[[], Mapping[Architecture, Constructor]],
) -> tuple[tuple[tuple[tuple[str, Architecture], ParameterTree], ...], list[str]]:
    """Return `Customization.trees` for the user's optimizers, and notes on their masks."""
    trees = {}
    notes = []
    for setting in ("optimizer", "server_optimizer"):
        if not _is_users(settings, setting):
            continue
        with _refusing(setting):
            optimizer: Any = (
                build_optimizer(settings.optimizer, optax.constant_schedule(1.0))
                if setting == "optimizer"
                else factory.build_configured_server_optimizer(settings, values)
            )
        for architecture, model in build_models().items():
            fit = fit_optimizer(optimizer, model, architecture[0])
            notes += [f"the {setting.replace('_', ' ')} {note}" for note in fit.notes]
            if fit.tree:
                trees[setting, architecture] = fit.tree
    return tuple(trees.items()), [*dict.fromkeys(notes)]


def check_steps(
    settings: Record,
    values: factory.Hyperparameters,
    build_population: Callable[[], Population],
    trees: Mapping[tuple[str, Architecture], ParameterTree],
) -> None:
    """Raise `InputError` if a user's optimizer cannot take a step, for example because it needs the loss."""
    if _is_users(settings, "optimizer"):
        with _refusing("optimizer"):
            for group in build_population().groups:
                _trace_step(group.learner, group.learner.restart, group.learner.update)
            if has_own_learning_rate(name := settings.optimizer) and "learning_rate" in settings.entry.taken:
                jax.eval_shape(infer_learning_rate(OPTIMIZERS.parse(name).build(1.0)), 0)
    if _is_users(settings, "server_optimizer"):
        learner = build_population().groups[0].learner
        with _refusing("server_optimizer"):
            tree = next((tree for (setting, _), tree in trees.items() if setting == "server_optimizer"), None)
            optimizer: Any = factory.build_configured_server_optimizer(settings, values, tree)
            _trace_step(learner, *optimizer_steps(optimizer, learner.trained))


def check_state(
    settings: Record,
    population: Population,
    problem: Problem,
    build_algorithm: Callable[[Record], Algorithm],
) -> list[str]:
    """Check that the algorithm suits what a user's optimizer keeps between steps, and return notes on the optimizer.

    Raises:
      InputError: the algorithm would break the optimizer's schedule, or its accumulation of gradients.
    """
    reads_its_rate = "learning_rate" in settings.entry.taken and has_own_learning_rate(settings.optimizer)
    if not (_is_users(settings, "optimizer") or reads_its_rate):
        return []
    state = population.shapes[0].optimizer
    notes = []
    if find_states(state, optax.AddNoiseState):
        notes.append("the optimizer adds the same noise on all devices; --gradient_noise adds independent noise")
    cycles = find_states(state, *_CYCLES)
    skipping = find_states(state, optax.MultiStepsState, *SKIPPING)
    varies = settings.learning_rate_schedule != "constant" or settings.learning_rate_warmup > 0
    counts_steps = has_own_learning_rate(settings.optimizer) or is_complete_schedule(settings.learning_rate_schedule)
    if cycles and "learning_rate" in settings.entry.taken:
        raise InputError(
            f"the formulas of {settings.algorithm} need an update in every step, but {_name(cycles[0])} takes several "
            "steps for one; use a larger --batch_size instead"
        )
    if varies and not counts_steps and (hidden := [*filter(_has_schedule, find_states(state, *SKIPPING))]):
        raise InputError(f"{_name(hidden[0])} counts its own updates, not rounds; pass an Optax schedule instead")
    scheduled = [*filter(_has_schedule, skipping)] if counts_steps else []
    is_contributed = any(".contrib." in type(part).__module__ for part in find_states(state, tuple))
    own_count = not _has_schedule(state) and (varies or is_contributed)
    if not (cycles or scheduled or own_count) or not _restarts_optimizer(settings, problem, build_algorithm):
        return notes
    start = f"{settings.algorithm} restarts the optimizer in each round"
    if scheduled:
        raise InputError(
            f"{start}, and with it the schedule inside {_name(scheduled[0])}; use --learning_rate_schedule, or a "
            "larger --batch_size instead of accumulation"
        )
    if cycles and (settings.local_epochs or not _completes_update(population.groups[0].learner, settings.local_steps)):
        raise InputError(
            f"{start}, which would discard the steps that {_name(cycles[0])} has not yet applied; set --local_steps to "
            "a multiple of its period, or use a larger --batch_size instead"
        )
    if own_count and varies:
        raise InputError(f"{start}, and with it this optimizer's schedule; wrap it in optax.inject_hyperparams")
    if own_count:
        return [*notes, f"{start}, and with it any schedule that is not in optax.inject_hyperparams"]
    return notes


def _is_users(settings: Record, setting: str) -> bool:
    return setting in settings.used and not OPTIMIZERS.is_builtin(getattr(settings, setting).partition(":")[0])


@contextlib.contextmanager
def _refusing(setting: str) -> Iterator[None]:
    try:
        yield
    except InputError:
        raise
    except Exception as error:  # of any type, from the user's code
        raise InputError(
            f"the {setting} fails: {type(error).__name__}: {' '.join(str(error).split())[:200]}; it gets only a mean "
            "gradient and the parameters, and a function that builds it gets the learning rate as a schedule"
        ) from error


@restore_rank_promotion()
def _trace_step(learner: Learner, restart: Callable, update: Callable) -> None:
    params = jax.eval_shape(learner.init, jax.random.key(0)).params
    device = jax.eval_shape(lambda params: update(restart(params), params), params)
    if find_states(device.optimizer, optax.contrib.ScheduleFreeState):
        raise InputError(
            "a schedule-free optimizer must be evaluated with other parameters than it trains, but devices have only "
            "one set; use its base optimizer, such as adamw, with --learning_rate_schedule=cosine"
        )


def _completes_update(learner: Learner, steps: int) -> bool:
    @jax.jit
    def count() -> list[jax.Array]:
        zeros = jax.tree.map(jnp.zeros_like, jax.eval_shape(learner.init, jax.random.key(0)).params)
        device = jax.lax.fori_loop(0, steps, lambda _, device: learner.update(device, zeros), learner.restart(zeros))
        return [getattr(state, _CYCLES[type(state)]) for state in find_states(device.optimizer, *_CYCLES)]

    return not any(count())


def _restarts_optimizer(settings: Record, problem: Problem, build_algorithm: Callable[[Record], Algorithm]) -> bool:
    """Return whether a round of the algorithm calls the optimizer's `init`."""
    spec = settings.optimizer
    calls = list[None]()
    entry = OPTIMIZERS.parse(spec).entry

    def build(*arguments: Any) -> optax.GradientTransformation:
        optimizer = entry.build(*arguments)

        def init(params: Any) -> Any:
            calls.append(None)
            return optimizer.init(params)

        return optax.GradientTransformation(init, optimizer.update)

    watched = BoundSpec(spec, [NamedObject(OPTIMIZERS, dataclasses.replace(entry, build=build))])
    algorithm = build_algorithm(dataclasses.replace(settings, optimizer=watched))
    key = jax.random.key(0)
    state = jax.eval_shape(algorithm.init, key, problem)
    calls.clear()
    jax.eval_shape(algorithm.round, key, state, problem)
    return bool(calls)


def _has_schedule(state: Any) -> bool:
    return any(map(is_schedule_state, jax.tree.leaves(state, is_schedule_state)))


def _name(state: Any) -> str:
    return type(state).__name__.removesuffix("State")
