"""The tree of parameters for which the masks and labels of a user's Optax optimizer were written."""

import contextlib
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ddjax.data.labels import join_names
from ddjax.learning.optimizers import find_states
from ddjax.learning.parameter_trees import ParameterTree, list_parameter_trees, with_parameter_tree
from ddjax.models import by_name, from_names
from ddjax.models.build import Constructor
from ddjax.models.flax.split import make_abstract_module
from ddjax.models.frozen import join_path, list_parameters
from ddjax.types import working_dtype

_STEPS = 3  # so that a warm-up, which begins with a learning rate of 0, has begun


class Fit(NamedTuple):
    """How an optimizer takes the parameters of a model.

    Attributes:
      tree: the tree in which it gets them; `None` if it gets them as devices hold them.
      notes: sentences for the user that follow the name of the optimizer.
    """

    tree: ParameterTree | None = None
    notes: tuple[str, ...] = ()


def fit_optimizer(optimizer: optax.GradientTransformation, model: Constructor, name: str) -> Fit:
    """Find the tree in which an optimizer can take the parameters of the model `name`.

    A function that makes labels may accept both nested dictionaries and the tree of the user's own loop. If the results
    differ, the tree counts in which the function tells more parameters apart. If no tree works, the result has none.
    """
    module = make_abstract_module(model)
    frozen = model.frozen.arrays.keys() if model.frozen else ()
    parameters = {join_path(path): variable for path, variable in list_parameters(module).items()}
    pairs = list_parameter_trees(module, frozen)
    usual = pairs[0][0]
    held = {
        key: (*variable.shape, 2) if key in usual.complex else variable.shape for key, variable in parameters.items()
    }
    shapes = {key: jax.ShapeDtypeStruct(shape, working_dtype()) for key, shape in held.items()}
    params = from_names(shapes, usual.structure.unflatten(usual.names))
    for pair in pairs:
        responses = {}
        for tree in dict.fromkeys(pair):
            with contextlib.suppress(Exception):  # of any type, from the user's code
                responses[tree] = _respond(with_parameter_tree(optimizer, tree), params)
            if tree in responses and not responses[tree]:
                break
        if not responses:
            continue
        tree, notes = _choose_tree(responses, name)
        notes += _describe_still_parameters(responses[tree], name)
        is_as_held = tree == usual and not (tree.axes or tree.complex)
        return Fit(None if is_as_held else tree, tuple(notes))
    return Fit()


def _respond(optimizer: optax.GradientTransformation, shapes: Any) -> dict[str, float]:
    """Return how far an optimizer moves each parameter if all values and gradients are 1; empty if it has no mask."""

    def take_steps() -> tuple[Any, Any]:
        params = jax.tree.map(jnp.ones_like, shapes)

        def step(state: Any, _: None) -> tuple[Any, Any]:
            updates, state = optimizer.update(params, state, params)
            return state, jax.tree.map(lambda update: abs(update).max(), updates)

        return jax.lax.scan(step, optimizer.init(params), length=_STEPS)

    def take_step(params: Any) -> Any:
        return optimizer.update(params, optimizer.init(params), params)[1]

    if not find_states(jax.eval_shape(take_step, shapes), optax.MaskedState):
        return {}
    return {key: float(np.max(steps)) for key, steps in by_name(jax.jit(take_steps)()[1]).items()}


def _choose_tree(responses: Mapping[ParameterTree, Mapping[str, float]], name: str) -> tuple[ParameterTree, list[str]]:
    """Choose between nested dictionaries, which come first, and the tree of the user's own loop."""
    trees = [*responses]
    sizes = [np.array([*responses[tree].values()]) for tree in trees]
    if len(trees) == 1 or (sizes[0].shape == sizes[1].shape and np.allclose(sizes[0], sizes[1], rtol=1e-4, atol=0)):
        return trees[0], []
    kinds = [len({f"{size:.3g}" for size in part}) for part in sizes]
    if kinds[0] > kinds[1]:
        return trees[0], []
    return trees[1], [f"gets the parameters of {name} in the tree of your own training loop, for its masks and labels"]


def _describe_still_parameters(response: Mapping[str, float], name: str) -> list[str]:
    still = [key for key, size in response.items() if size == 0]
    if not 0 < len(still) < len(response):
        return []
    return [
        f"never updates {join_names(still, 4)} of {name}, but these parameters are still sent, and compression, weight "
        "decay or a step of the algorithm itself can move them; --frozen keeps them constant and off the network"
    ]
