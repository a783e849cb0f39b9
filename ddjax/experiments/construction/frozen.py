"""Selection of the parameters that the setting `frozen` names, and the values that they keep.

Frozen parameters that are drawn at random are the same on all devices, and are constants of the programs. No algorithm
can move or send them. The price is that a sweep compiles once per seed.
"""

from collections.abc import Mapping
from typing import Any

import jax
import numpy as np
from flax import nnx

from ddjax.backend.memo import ObjectKey, compute_once
from ddjax.data.labels import join_names
from ddjax.errors import InputError
from ddjax.experiments.construction.customization import Architecture
from ddjax.models import by_name
from ddjax.models.build import Constructor
from ddjax.models.flax.split import extract_params, make_abstract_module, widen_types
from ddjax.models.frozen import FrozenParameters, Path, Predicate, join_path, list_parameters
from ddjax.settings.functions import find_frozen_filters
from ddjax.settings.record import Record


def freeze_parameters(
    settings: Record, models: Mapping[Architecture, Constructor], weights: Mapping[str, Mapping[str, Any]]
) -> dict[Architecture, FrozenParameters]:
    """Return the frozen parameters of each architecture that has some.

    All devices share their values, which come from `weights` or else from one initialization with the run's seed.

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
        if names:
            frozen[architecture] = _fix_values(settings, models[architecture], names, weights.get(model, {}))
    return frozen


def _select(part: str, predicate: Predicate, parameters: Mapping[Path, nnx.Variable]) -> set[str]:
    try:
        return {join_path(path) for path, variable in parameters.items() if predicate(path, variable)}
    except Exception as error:  # of any type, from the user's code
        raise InputError(
            f"--frozen={part} fails: {type(error).__name__}: {' '.join(str(error).split())[:200]}; a path is a "
            f"tuple of names, such as {next(iter(parameters))}"
        ) from error


def _fix_values(settings: Record, model: Constructor, names: set[str], weights: Mapping[str, Any]) -> FrozenParameters:
    loaded = names & weights.keys()
    drawn = sorted(names - loaded)

    def draw(key: jax.Array) -> dict[str, jax.Array]:
        params = by_name(extract_params(model(nnx.Rngs(key)), constant=False))
        return {name: params[name] for name in drawn}

    def collect() -> FrozenParameters:
        arrays = {name: np.asarray(widen_types(weights[name])) for name in loaded}
        if drawn:  # with the key from which the devices of FedAvg start
            arrays |= jax.jit(draw)(jax.random.fold_in(jax.random.key(settings.seed), 0))
        return FrozenParameters(arrays)

    seed = settings.seed if drawn else None
    return compute_once((FrozenParameters, ObjectKey(model), frozenset(names), settings.weights, seed), collect)
