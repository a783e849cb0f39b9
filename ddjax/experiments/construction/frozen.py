"""Selection of the parameters that the setting `frozen` names and of a model's constant tables, and their values.

Frozen parameters that are drawn at random are the same on all devices, and are constants of the programs. No algorithm
can move or send them. The price is that a sweep compiles once per seed.
"""

import functools
from collections.abc import Collection, Mapping
from typing import Any

import jax
import numpy as np
from flax import nnx

from ddjax.backend.eager import abstract_key
from ddjax.backend.memo import ObjectKey, compute_once
from ddjax.backend.unstable import dce_jaxpr, open_program
from ddjax.data.labels import join_names
from ddjax.errors import InputError
from ddjax.experiments.construction.customization import Architecture
from ddjax.models import by_name
from ddjax.models.build import Constructor
from ddjax.models.flax.examination import name_constants
from ddjax.models.flax.split import extract_params, make_abstract_module, widen_types
from ddjax.models.frozen import FrozenParameters, Path, Predicate, join_path, list_parameters
from ddjax.settings.functions import find_frozen_filters
from ddjax.settings.record import Record


def freeze_parameters(
    settings: Record, models: Mapping[Architecture, Constructor], weights: Mapping[str, Mapping[str, Any]]
) -> dict[Architecture, FrozenParameters]:
    """Return the frozen parameters of each architecture that has some.

    All devices share their values, which come from `weights` or else from one initialization with the run's seed. They
    include the variables that training never changes, if every initialization gives them the same values.

    Args:
      settings: settings of the run.
      models: constructor of each architecture.
      weights: name of a model → the loaded weights that fit it, by the names of its parameters.

    Raises:
      InputError: a part of the setting selects no parameter, or all parameters of a model are selected.
    """
    filters = find_frozen_filters(settings)
    parameters = {architecture: list_parameters(make_abstract_module(model)) for architecture, model in models.items()}
    selected: dict[Architecture, set[str]] = {architecture: set() for architecture in models}
    for part, predicate in filters.items():
        matches = {architecture: _select(part, predicate, parameters[architecture]) for architecture in models}
        if not any(matches.values()):
            layers = {join_path(path[:-1] or path) for paths in parameters.values() for path in paths}
            raise InputError(f"--frozen={part} selects no parameter; the layers are {join_names(sorted(layers), 12)}")
        for architecture, names in matches.items():
            selected[architecture] |= names
    frozen = {}
    for architecture, names in selected.items():
        model = architecture[0]
        if len(names) == len(parameters[architecture]):
            raise InputError(
                f"--frozen={settings.frozen} selects all parameters of {model}, so nothing is left to train"
            )
        constructor = models[architecture]
        tables = compute_once((_find_tables, ObjectKey(constructor)), functools.partial(_find_tables, constructor))
        if names or tables:
            frozen[architecture] = _fix_values(settings, constructor, names, tables, weights.get(model, {}))
    return frozen


def _select(part: str, predicate: Predicate, parameters: Mapping[Path, nnx.Variable]) -> set[str]:
    try:
        return {join_path(path) for path, variable in parameters.items() if predicate(path, variable)}
    except Exception as error:  # of any type, from the user's code
        raise InputError(
            f"--frozen={part} fails: {type(error).__name__}: {' '.join(str(error).split())[:200]}; a path is a "
            f"tuple of names, such as {next(iter(parameters))}"
        ) from error


def _find_tables(model: Constructor) -> frozenset[str]:
    """Name the variables that training never changes, and whose initial values do not depend on the key."""
    if not (model.behavior and model.behavior.constant):
        return frozenset()
    names = sorted(name_constants(model.behavior, make_abstract_module(model)))
    program = open_program(jax.make_jaxpr(functools.partial(_draw_arrays, model, names))(abstract_key()))
    is_drawn = (dce_jaxpr(program, [result == name for result in names])[1][0] for name in names)
    return frozenset(name for name, reads_key in zip(names, is_drawn, strict=True) if not reads_key)


def _draw_arrays(model: Constructor, names: Collection[str], key: jax.Array) -> dict[str, jax.Array]:
    params = by_name(extract_params(model(nnx.Rngs(key)), constant=False))
    return {name: params[name] for name in names}


def _fix_values(
    settings: Record, model: Constructor, parameters: set[str], tables: frozenset[str], weights: Mapping[str, Any]
) -> FrozenParameters:
    names = parameters | tables
    loaded = names & weights.keys()
    drawn = sorted(names - loaded)

    draw = functools.partial(_draw_arrays, model, drawn)

    def collect() -> FrozenParameters:
        arrays = {name: np.asarray(widen_types(weights[name])) for name in loaded}
        if drawn:  # with the key from which the devices of FedAvg start
            arrays |= jax.jit(draw)(jax.random.fold_in(jax.random.key(settings.seed), 0))
        return FrozenParameters(arrays)

    seed = settings.seed if parameters - loaded else None
    return compute_once((FrozenParameters, ObjectKey(model), frozenset(names), settings.weights, seed), collect)
