"""Linen modules and pairs of functions `(init, apply)`, as NNX modules that hold their variables."""

from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import flax
import jax
import jax.numpy as jnp
from flax import linen, nnx

from ddjax.calls import read_signature
from ddjax.errors import InputError
from ddjax.models.flax.conventions import (
    Convention,
    find_flag_fields,
    read_convention,
    read_linen_convention,
    set_flag_fields,
)
from ddjax.models.flax.initialization import trace_without_mesh
from ddjax.models.parameters import by_name, drop_empty_entries, from_names
from ddjax.types import PyTree

_DIAGNOSTICS = ("intermediates", "perturbations")
MUTABLE = linen.DenyList(("params", *_DIAGNOSTICS))  # the Linen collections that training may change


class Functions(NamedTuple):
    """Model whose variables are passed to it.

    Attributes:
      init: `(key, x) → variables`, in the model's own form.
      apply: `(variables, x, training, key) → (outputs, new variables)`.
      is_trained: function that says whether a variable is a parameter, from its name in `by_name(variables)`.
      convention: convention of the user's function.
      fields: names of the fields that select the mode.
      is_linen: whether the variables are the collections of a Linen module.
      has_state: whether the variables are a pair `(params, state)`.
    """

    init: Callable[[jax.Array, jax.Array], PyTree]
    apply: Callable[[PyTree, jax.Array, bool, jax.Array], tuple[Any, PyTree]]
    is_trained: Callable[[str], bool]
    convention: Convention
    fields: tuple[str, ...] = ()
    is_linen: bool = False
    has_state: bool = False

    def shorten(self, name: str) -> str:
        """Return ddjax's name of a variable; as in NNX, a layer has its parameters and its statistics side by side."""
        if self.is_linen:
            return name.partition(".")[2]  # without the collection
        return name or "params"  # a single array has no name


def wrap_linen(evaluated: linen.Module, trained: linen.Module) -> Functions:
    """Return the functions of a Linen module, which may have been constructed separately for training."""
    bound = None
    if trained.scope is not None:  # as after `module.bind(variables)`
        trained, bound = trained.unbind()
        evaluated = evaluated.unbind()[0]
    modules = {False: set_flag_fields(evaluated, False), True: set_flag_fields(trained, True)}
    convention = read_linen_convention(modules[True])

    def prepare(x: jax.Array, training: bool, key: jax.Array) -> tuple[dict[str, jax.Array], Callable]:
        # Flax draws from `params` for any stream that is not given.
        params_key, dropout_key, argument_key = jax.random.split(key, 3)
        rngs = {"params": params_key}
        if training:
            rngs["dropout"] = dropout_key
        positional, keywords = convention.bind(x, training, argument_key)
        return rngs, lambda module: module(*positional, **keywords)

    def init(key: jax.Array, x: jax.Array) -> PyTree:
        rngs, call = prepare(x, True, key)
        variables: Any = bound or modules[True].init(rngs, method=call, mutable=linen.DenyList(_DIAGNOSTICS))
        check_collections(variables)
        variables = jax.tree.map(_unbox, flax.core.unfreeze(variables), is_leaf=linen.meta.is_axis_metadata)
        return {name: tree for name, tree in variables.items() if name not in _DIAGNOSTICS and not _is_sown(tree)}

    def apply(variables: PyTree, x: jax.Array, training: bool, key: jax.Array) -> tuple[Any, PyTree]:
        rngs, call = prepare(x, training, key)
        if training:
            return modules[True].apply(variables, rngs=rngs, method=call, mutable=MUTABLE)
        return modules[False].apply(variables, rngs=rngs, method=call, mutable=False), {}

    def is_trained(name: str) -> bool:
        return name.startswith("params.")

    fields = tuple(find_flag_fields(trained))
    return Functions(trace_without_mesh(init), apply, is_trained, convention, fields, is_linen=True)


def check_collections(names: Collection[str]) -> None:
    """Raise `InputError` if a Linen model has a collection whose new values are its gradients."""
    if linen.fp8_ops.OVERWRITE_WITH_GRADIENT in names:
        raise InputError(
            f"it has FP8 scales in the collection {linen.fp8_ops.OVERWRITE_WITH_GRADIENT}, which ddjax cannot update, "
            "because algorithms add and average gradients; use bfloat16 instead of FP8"
        )


def _unbox(leaf: Any) -> Any:
    """Remove an annotation; `Partitioned.unbox` would apply it as a constraint on the sharding."""
    return linen.meta.unbox(leaf.value if isinstance(leaf, linen.Partitioned) else leaf)


def _is_sown(collection: PyTree) -> bool:
    """Return whether a collection has only the tuples to which `sow` appends."""
    return all(isinstance(node, tuple) for node in jax.tree.leaves(collection, lambda node: isinstance(node, tuple)))


def wrap_pair(init: Callable, apply: Callable) -> Functions:
    """Return the functions of `init(key, x) → params` and `apply(params, x) → outputs`.

    If the second parameter of `apply` is named `state`, the forms are `init(key, x) → (params, state)` and
    `apply(params, state, x) → (outputs, state)`.
    """
    has_state = [*read_signature(apply).parameters][1] == "state"
    convention = read_convention(apply, skipped=2 if has_state else 1)

    def initialize(key: jax.Array, x: jax.Array) -> PyTree:
        variables = init(key, x)
        if has_state and not _is_tuple_of_two(variables):
            raise InputError("apply takes a state, so init must return the pair (params, state)")
        if isinstance(variables, Mapping) and "batch_stats" in variables:
            raise InputError("init returns batch_stats, which would be trained; pass the Linen module itself")
        return variables

    def call(variables: PyTree, x: jax.Array, training: bool, key: jax.Array) -> tuple[Any, PyTree]:
        positional, keywords = convention.bind(x, training, key)
        if not has_state:
            return apply(variables, *positional, **keywords), {}
        results = apply(*variables, *positional, **keywords)
        if not _is_tuple_of_two(results):
            raise InputError("apply takes a state, so it must return the pair (outputs, state)")
        outputs, state = results
        return outputs, (None, state)  # in the structure of the variables, whose parameters a call never changes

    def is_trained(name: str) -> bool:
        return not has_state or name.startswith("0")  # the first part of `(params, state)`

    return Functions(initialize, call, is_trained, convention, has_state=has_state)


def _is_tuple_of_two(value: Any) -> bool:
    return isinstance(value, tuple) and len(value) == 2


class _Part(nnx.Module):
    """Container for the variables of one layer."""


class FunctionalModule(nnx.Module):
    """NNX module that holds the variables of a Linen module or of a pair of functions."""

    def __init__(self, functions: Functions, example: PyTree, rngs: nnx.Rngs):
        variables = functions.init(rngs.params(), jax.tree.map(jnp.ones_like, example))
        self._functions = lambda: functions  # Flax would look for arrays in a tuple
        self.deterministic = False  # one of `FLAGS`, so `SplitModule` sets it for each mode
        self._structure: Any = jax.tree.structure(variables)
        for name, value in by_name(variables).items():
            if not hasattr(value, "dtype") and not isinstance(value, float):
                raise InputError(f"init must return only arrays, but {name} is a {type(value).__name__}")
            part, last = self._locate(name)
            if last in vars(part):
                raise InputError(f"two variables of the model are named {functions.shorten(name)}; rename one of them")
            kind = nnx.Param if functions.is_trained(name) else nnx.BatchStat
            setattr(part, last, kind(jnp.asarray(value)))

    def __call__(self, x: jax.Array, key: jax.Array | None = None) -> Any:
        """Return the outputs for inputs `[B, …]`; in training, also update the variables that are no parameters."""
        variables = self._arrange(lambda name: getattr(*self._locate(name))[...])
        key = jax.random.key(0) if key is None else key
        outputs, updates = self._functions().apply(variables, x, not self.deterministic, key)
        before = by_name(variables)
        for name, value in by_name(updates).items():
            if name not in before:  # kept only so that the examination can tell the user about it
                collection = name.partition(".")[0]
                setattr(self, f"sown_{collection}", nnx.Variable(value))
            elif value is not before[name] and not self.deterministic:
                setattr(*self._locate(name), nnx.BatchStat(value))
        return outputs

    def _locate(self, name: str) -> tuple[nnx.Module, str]:
        """Return the submodule that holds a variable, creating it if necessary, and the variable's name in it."""
        *path, last = self._functions().shorten(name).split(".")
        part: nnx.Module = self
        for step in path:
            if step not in vars(part):
                setattr(part, step, _Part())
            part = vars(part)[step]
        return part, last

    def _arrange(self, look_up: Callable[[str], Any]) -> PyTree:
        """Return a tree in the form of the user's variables, in which each leaf is `look_up(name)`."""
        like = self._structure.unflatten(range(self._structure.num_leaves))
        return from_names({name: look_up(name) for name in by_name(like)}, like)


def name_trained_variables(module: FunctionalModule, omitted: Collection[str]) -> PyTree:
    """Return the `params` of the user's own training loop, with ddjax's names as leaves, and without the `omitted`."""
    functions = module._functions()
    names = module._arrange(functions.shorten)
    if functions.is_linen:
        names = names["params"]
    elif functions.has_state:
        names = names[0]
    if not omitted:
        return names
    return drop_empty_entries(jax.tree.map(lambda name: None if name in omitted else name, names))


def arrange_variables(module: FunctionalModule, arrays: Mapping[str, Any]) -> PyTree:
    """Arrange arrays, which have ddjax's names, as the user's `apply` takes them."""
    return module._arrange(lambda name: arrays[module._functions().shorten(name)])
