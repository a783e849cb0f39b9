"""The trees in which a user's own training loop would give parameters to an optimizer.

ddjax holds parameters as nested dictionaries. Masks and labels of Optax may instead be written for an `nnx.State`, for
the `params` of a pair `(init, apply)`, or for a tree that still has the frozen parameters. Optimizers such as Muon
also depend on the shapes: Flax's matrices are `[in, out]`, whereas `Dense` and PyTorch store `[out, in]`.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

from ddjax.models.converted import ConvertedModule
from ddjax.models.dense import Dense
from ddjax.models.flax.functional import FunctionalModule, name_trained_variables
from ddjax.models.frozen import join_path, list_parameters
from ddjax.models.parameters import by_name, from_names, split_complex
from ddjax.types import PyTree


class ParameterTree(NamedTuple):
    """Arrangement of a model's parameters for an optimizer.

    Attributes:
      structure: structure of the tree.
      names: ddjax's name of each leaf.
      ranks: number of axes of each leaf.
      axes: name and permutation, for each parameter whose axes devices hold in another order than Flax's layers do.
      complex: names of the complex parameters, which devices hold as real numbers `[…, 2]`.
    """

    structure: Any
    names: tuple[str, ...]
    ranks: tuple[int, ...]
    axes: tuple[tuple[str, tuple[int, ...]], ...] = ()
    complex: frozenset[str] = frozenset()

    def arrange(self, params: PyTree) -> PyTree:
        """Arrange ddjax's `params` in this tree; a frozen parameter becomes a single 0, so that it needs no state."""
        arrays = by_name(params)
        arrays |= {name: jax.lax.complex(x[..., 0], x[..., 1]) for name, x in arrays.items() if name in self.complex}
        arrays |= {name: arrays[name].transpose(order) for name, order in self.axes if name in arrays}
        pairs = zip(self.names, self.ranks, strict=True)
        return self.structure.unflatten(
            arrays[name] if name in arrays else jnp.zeros((1,) * rank) for name, rank in pairs
        )

    def restore(self, tree: PyTree, like: PyTree) -> PyTree:
        """Invert `arrange` for parameters with the structure of `like`."""
        arrays = dict(zip(self.names, jax.tree.leaves(tree), strict=True))
        arrays |= {name: arrays[name].transpose(np.argsort(order)) for name, order in self.axes if name in arrays}
        return from_names({name: split_complex(array) for name, array in arrays.items()}, like)

    def permute_state(self, state: PyTree, to_flax: bool) -> PyTree:
        """Permute the parts of an optimizer's state that mirror the parameters, to or from the order of `axes`.

        Devices keep that state in the layout of their parameters, so that the compiler can cancel the transpositions
        around an elementwise optimizer.
        """
        orders = dict(self.axes)
        leaves = jax.tree.leaves_with_path(self.structure.unflatten(self.names))
        by_path = {path: orders[name] for path, name in leaves if name in orders}

        def permute(path: tuple, leaf: Any) -> Any:
            order = next((by_path[path[start:]] for start in range(len(path)) if path[start:] in by_path), None)
            if order is None or jnp.ndim(leaf) != len(order):
                return leaf
            return leaf.transpose(order if to_flax else np.argsort(order))

        return jax.tree.map_with_path(permute, state)


def list_parameter_trees(module: nnx.Module, frozen: Collection[str]) -> list[tuple[ParameterTree, ParameterTree]]:
    """List pairs of a tree of nested dictionaries and the tree of the user's own loop, which may be equal.

    The first pair leaves out the `frozen` parameters. If there are any, a second pair has all parameters.
    """
    parameters = list_parameters(module)
    ranks = {join_path(path): len(variable.shape) for path, variable in parameters.items()}
    axes = tuple(_list_flax_axes(module))
    complex = frozenset(
        join_path(path) for path, x in parameters.items() if jnp.issubdtype(x.dtype, jnp.complexfloating)
    )
    pairs = []
    for omitted in (frozen, ()) if frozen else ((),):
        remaining = {path: variable for path, variable in parameters.items() if join_path(path) not in omitted}
        state = nnx.from_flat_state({path: variable.replace(join_path(path)) for path, variable in remaining.items()})
        in_loop = name_trained_variables(module, omitted) if isinstance(module, FunctionalModule) else state
        nested, own_tree = (_make_tree(names, ranks) for names in (nnx.to_pure_dict(state), in_loop))
        pairs.append((nested._replace(axes=axes, complex=complex), own_tree._replace(axes=axes, complex=complex)))
    return pairs


def _list_flax_axes(module: nnx.Module) -> Iterator[tuple[str, tuple[int, ...]]]:
    for path, layer in nnx.iter_modules(module):
        if isinstance(layer, Dense):
            yield join_path((*path, "kernel")), (1, 0)
        elif isinstance(layer, ConvertedModule):
            yield from ((join_path((*path, name)), order) for name, order in layer.flax_axes.items())


def _make_tree(names: PyTree, ranks: Mapping[str, int]) -> ParameterTree:
    leaves, structure = jax.tree.flatten(names)
    return ParameterTree(structure, tuple(leaves), tuple(ranks[name] for name in leaves))


def with_parameter_tree(optimizer: optax.GradientTransformation, tree: ParameterTree | None) -> Any:
    """Wrap an optimizer so that it gets gradients and parameters in `tree`; `None` leaves it unchanged."""
    if tree is None:
        return optimizer

    def init(params: PyTree) -> Any:
        return tree.permute_state(optimizer.init(tree.arrange(params)), to_flax=False)

    def update(gradient: PyTree, state: Any, params: PyTree = None) -> tuple[PyTree, Any]:
        arranged = None if params is None else tree.arrange(params)
        updates, state = optimizer.update(tree.arrange(gradient), tree.permute_state(state, to_flax=True), arranged)
        return tree.restore(updates, gradient), tree.permute_state(state, to_flax=False)

    return type(optimizer)(init, update)
