"""The trees in which a user's own training loop would give parameters to an optimizer.

ddjax holds parameters as nested dictionaries. Masks and labels of Optax may instead be written for an `nnx.State`, for
the `params` of a pair `(init, apply)`, or for a tree that still has the frozen parameters.
"""

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from flax import nnx

from ddjax.models.flax.functional import FunctionalModule, name_trained_variables
from ddjax.models.frozen import join_path, list_parameters
from ddjax.models.parameters import by_name, from_names
from ddjax.types import PyTree


class ParameterTree(NamedTuple):
    """Arrangement of a model's parameters for an optimizer.

    Attributes:
      structure: structure of the tree.
      names: ddjax's name of each leaf.
      ranks: number of axes of each leaf.
      transposed: names of the matrices that the optimizer gets transposed, which gives `Dense` the layout of Flax.
    """

    structure: Any
    names: tuple[str, ...]
    ranks: tuple[int, ...]
    transposed: frozenset[str] = frozenset()

    def arrange(self, params: PyTree) -> PyTree:
        """Arrange ddjax's `params` in this tree; a frozen parameter becomes a single 0, so that it needs no state."""
        arrays = self._transpose(by_name(params))
        pairs = zip(self.names, self.ranks, strict=True)
        return self.structure.unflatten(
            arrays[name] if name in arrays else jnp.zeros((1,) * rank) for name, rank in pairs
        )

    def restore(self, tree: PyTree, like: PyTree) -> PyTree:
        """Invert `arrange` for parameters with the structure of `like`."""
        return from_names(self._transpose(dict(zip(self.names, jax.tree.leaves(tree), strict=True))), like)

    def _transpose(self, arrays: Mapping[str, jax.Array]) -> dict[str, jax.Array]:
        return {name: array.T if name in self.transposed else array for name, array in arrays.items()}


def list_parameter_trees(module: nnx.Module, frozen: Collection[str]) -> list[tuple[ParameterTree, ParameterTree]]:
    """List pairs of a tree of nested dictionaries and the tree of the user's own loop, which may be equal.

    The first pair leaves out the `frozen` parameters. If there are any, a second pair has all parameters.
    """
    parameters = list_parameters(module)
    ranks = {join_path(path): len(variable.shape) for path, variable in parameters.items()}
    pairs = []
    for omitted in (frozen, ()) if frozen else ((),):
        remaining = {path: variable for path, variable in parameters.items() if join_path(path) not in omitted}
        state = nnx.from_flat_state({path: variable.replace(join_path(path)) for path, variable in remaining.items()})
        in_loop = name_trained_variables(module, omitted) if isinstance(module, FunctionalModule) else state
        pairs.append((_make_tree(nnx.to_pure_dict(state), ranks), _make_tree(in_loop, ranks)))
    return pairs


def _make_tree(names: PyTree, ranks: Mapping[str, int]) -> ParameterTree:
    leaves, structure = jax.tree.flatten(names)
    return ParameterTree(structure, tuple(leaves), tuple(ranks[name] for name in leaves))


def with_parameter_tree(optimizer: optax.GradientTransformation, tree: ParameterTree | None) -> Any:
    """Wrap an optimizer so that it gets gradients and parameters in `tree`; `None` leaves it unchanged."""
    if tree is None:
        return optimizer

    def update(gradient: PyTree, state: Any, params: PyTree = None) -> tuple[PyTree, Any]:
        arranged = None if params is None else tree.arrange(params)
        updates, state = optimizer.update(tree.arrange(gradient), state, arranged)
        return tree.restore(updates, gradient), state

    return type(optimizer)(lambda params: optimizer.init(tree.arrange(params)), update)
