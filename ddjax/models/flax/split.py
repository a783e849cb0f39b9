"""NNX modules as pure functions of their state, their inputs, their mode and a key."""

import itertools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen, nnx

from ddjax.backend.precision import round_to_dtype
from ddjax.errors import InputError
from ddjax.models.flax.conventions import (
    FLAGS,
    Convention,
    find_flag_fields,
    read_convention,
    read_linen_convention,
    set_flag_fields,
)
from ddjax.models.flax.functional import MUTABLE, FunctionalModule, check_collections
from ddjax.models.normalization import intercept_batch_norm, with_example_weights
from ddjax.models.parameters import name_path, split_complex
from ddjax.models.views import OnView
from ddjax.stacked import mark_statistics
from ddjax.types import PyTree, working_dtype

# Random layers fold this number, or one just below it, into the key of a step; nothing else uses these numbers.
_RNG_STREAM = 2**31 - 1
_STATISTICS = nnx.Not(nnx.Any(nnx.Param, nnx.RngState))


class Effects(NamedTuple):
    """What a call did besides computing outputs.

    Attributes:
      statistics: the new values of the variables that are no parameters; `None` for those that no layer or transform
        has assigned to.
      module: the module after the call.
    """

    statistics: PyTree
    module: nnx.Module


class SplitModule:
    """The static part of an NNX module, in training and in evaluation mode.

    The other part, `params`, is a nested dictionary of floating-point arrays. Besides the parameters (`nnx.Param`), it
    has all other variables and arrays except for random keys. These count as running statistics.

    Args:
      module: abstract module, from `make_abstract_module`; it is modified.

    Attributes:
      statistics: path → shape and original dtype of each running statistic.
      narrow_types: path → dtype of each variable that the module holds in fewer than 32 bits. `params` has a master
        copy in full precision, which is rounded for each call. It has a complex variable as real numbers `[…, 2]`, so
        that all algorithms treat its two parts as they treat any other parameter.
      is_random: whether the module holds random keys or takes them in its call.
      flags: names of the arguments and fields that select the mode, apart from those of Flax's own layers.

    Raises:
      InputError: a Dropout layer gets no key, or a variable has a type that cannot be trained or averaged.
    """

    def __init__(self, module: nnx.Module):
        self._rng_state: Any = nnx.state(module, nnx.RngState)
        self.statistics = leaves_by_path(nnx.to_pure_dict(nnx.state(module, _STATISTICS)))
        variables = leaves_by_path(nnx.to_pure_dict(nnx.state(module, nnx.Not(nnx.RngState))))
        _check_types(variables, self.statistics)
        self.narrow_types = {path: leaf.dtype for path, leaf in variables.items() if is_narrow_float(leaf)}
        self._complex_types = {path: leaf.dtype for path, leaf in variables.items() if jnp.iscomplexobj(leaf)}
        _refuse_gradient_overwrites(module)
        conventions = [*list_conventions(module)]
        takes_keys = any(convention.keys for convention in conventions)
        self.is_random = takes_keys or bool(jax.tree.leaves(self._rng_state))
        self.flags = {flag for convention in conventions for flag in convention.flags}
        for _, layer in nnx.iter_modules(module):
            if _needs_key(layer) and not self.is_random:
                raise InputError(
                    "a Dropout layer of the model has no key; construct it with nnx.Dropout(…, rngs=rngs), or give "
                    "__call__ the argument rngs"
                )
            is_plain_batch_norm = isinstance(layer, nnx.BatchNorm) and type(layer).__call__ is nnx.BatchNorm.__call__
            if is_plain_batch_norm:
                layer.__class__ = with_example_weights(type(layer))  # which leaves out padding
        # A disabled Dropout layer that can get no key must stay disabled in training.
        layers = [layer for _, layer in nnx.iter_modules(module) if takes_keys or not _is_disabled_dropout(layer)]
        self._definitions = {}
        for training in (False, True):
            for layer in layers:
                self.flags.update(_set_mode(layer, training))
            view = _apply_own_views(module, training)
            _call_own_mode_method(view, training)  # last, because the user's method may exempt some layers
            self._definitions[training] = nnx.split(view)[0]

    def restore_types(self, params: PyTree) -> PyTree:
        """Give the variables that are integers, Booleans, narrow floats or complex in the module these types again."""
        discrete = {path: leaf.dtype for path, leaf in self.statistics.items() if _is_discrete(leaf)}

        def restore(path: tuple, leaf: jax.Array) -> jax.Array:
            if path in discrete and leaf.dtype != discrete[path]:
                return leaf.round().astype(discrete[path])
            if path in self._complex_types and not jnp.iscomplexobj(leaf):
                return jax.lax.complex(leaf[..., 0], leaf[..., 1]).astype(self._complex_types[path])
            if path in self.narrow_types and leaf.dtype != self.narrow_types[path]:
                return round_to_dtype(leaf, self.narrow_types[path])
            return leaf

        return jax.tree_util.tree_map_with_path(restore, params)

    def call(
        self,
        params: PyTree,
        x: jax.Array,
        training: bool,
        key: jax.Array | None = None,
        stream: int = 0,
        method: Callable[[Any, jax.Array, bool, jax.Array | None], Any] | None = None,
    ) -> tuple[Any, Effects]:
        """Call the module on inputs `[B, …]`, and return its outputs as they are.

        Each `stream` has its own random numbers for one `key`. `method` replaces `call_module`.
        """
        params = self.restore_types(params)
        rng_states = []
        if self.is_random:
            rng_state, key = self._draw_rng_state(key, stream)
            rng_states.append(rng_state)
        module = nnx.merge(self._definitions[training], *rng_states, nnx.State(params))
        with linen.intercept_methods(intercept_batch_norm):
            outputs = (method or call_module)(module, x, training, key)
        if not (training and self.statistics):
            return outputs, Effects({}, module)
        return outputs, Effects(_find_assigned_statistics(params, module), module)

    def _draw_rng_state(self, key: jax.Array | None, stream: int) -> tuple[PyTree, jax.Array]:
        """Return new values for the `nnx.Rngs` inside the module, and a further key for the arguments of its call.

        Deriving them from the key of each step keeps random state out of the parameters, which devices average.
        """
        if key is None:
            key = jax.random.key(0)
        key = jax.random.fold_in(key, _RNG_STREAM - stream)
        leaves, structure = jax.tree.flatten(self._rng_state)
        drawn = []
        for number, leaf in enumerate(leaves):
            if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
                drawn.append(jax.random.split(jax.random.fold_in(key, number), leaf.shape))
            else:  # the counter of a stream
                drawn.append(jnp.zeros(leaf.shape, leaf.dtype))
        return jax.tree.unflatten(structure, drawn), jax.random.fold_in(key, len(leaves))


def _find_assigned_statistics(params: PyTree, module: nnx.Module) -> PyTree:
    """Return the running statistics of a module after a call, with `None` for those that the call has left alone."""
    before = leaves_by_path(params)
    after = nnx.to_pure_dict(nnx.state(module, nnx.All(_STATISTICS, nnx.Not(nnx.Intermediate))))

    def keep_if_assigned(path: tuple, leaf: jax.Array) -> jax.Array | None:
        is_assigned = path in before and leaf is not before[path]  # a new variable has been sown
        return split_complex(leaf).astype(float) if is_assigned else None

    return jax.tree_util.tree_map_with_path(keep_if_assigned, after)


def make_abstract_module(build: Callable[[nnx.Rngs], nnx.Module]) -> nnx.Module:
    """Construct a module without computing its variables; its plain arrays stay arrays."""
    definitions = []

    def construct() -> nnx.State:
        definition, state = nnx.split(build(nnx.Rngs(0)))
        definitions.append(definition)
        return state

    def fill(leaf: Any) -> Any:
        # NNX must still recognize a plain attribute as an array. A broadcast zero takes no memory.
        is_plain = isinstance(leaf, jax.ShapeDtypeStruct) and isinstance(leaf.dtype, np.dtype)
        return np.broadcast_to(np.zeros((), leaf.dtype), leaf.shape) if is_plain else leaf

    state = jax.tree.map(fill, jax.eval_shape(construct), is_leaf=lambda node: isinstance(node, nnx.Variable))
    return nnx.merge(definitions[0], state)


def extract_params(module: nnx.Module, constant: bool) -> PyTree:
    """Return the `params` of an initialized module; `constant` says that training changes no statistic."""
    state = nnx.to_pure_dict(nnx.state(module, nnx.Not(nnx.RngState)))
    statistics = nnx.to_pure_dict(nnx.state(module, _STATISTICS))
    return widen_types(mark_statistics(state, statistics, constant))


def widen_types(state: PyTree) -> PyTree:
    """Convert integers, which are to be averaged, floats of up to 32 bits, and complex numbers to the run's floats."""

    def widen(leaf: jax.Array) -> jax.Array:
        is_narrow = leaf.dtype == jnp.float32 or is_narrow_float(leaf) or _is_discrete(leaf)
        return leaf.astype(working_dtype()) if is_narrow else leaf

    return jax.tree.map(lambda leaf: widen(split_complex(jnp.asarray(leaf))), state)


def call_module(module: Any, x: jax.Array, training: bool, key: jax.Array | None) -> Any:
    """Call a module with the flags and the keys that it takes."""
    if isinstance(module, OnView):
        return call_module(module.model, module.select(x), training, key)
    if isinstance(module, FunctionalModule):
        return module(x, key)
    if _is_chain(module):
        for number, layer in enumerate(module.layers):
            layer_key = None if key is None else jax.random.fold_in(key, number)
            x = call_module(layer, x, training, layer_key) if isinstance(layer, nnx.Module) else layer(x)
        return x
    positional, keywords = _read_module_convention(module).bind(x, training, key)
    if training and isinstance(module, nnx.bridge.ToNNX):
        keywords["mutable"] = MUTABLE
    return module(*positional, **keywords)


def initialize_bridges(module: nnx.Module, example: PyTree) -> None:
    """Create the variables of the Linen modules inside an NNX module, unless its constructor has done so."""
    bridges = [layer for _, layer in nnx.iter_modules(module) if isinstance(layer, nnx.bridge.ToNNX)]
    has_variables = any(jax.tree.leaves(nnx.state(bridge, nnx.Not(nnx.RngState))) for bridge in bridges)
    if bridges and not has_variables:
        x = jax.tree.map(jnp.ones_like, example)
        positional, keywords = _read_module_convention(module).bind(x, False, None)
        nnx.bridge.lazy_init(module, *positional, **keywords)


def list_conventions(module: Any) -> Iterator[Convention]:
    """Yield the conventions of the functions to which `call_module` passes flags and keys."""
    if isinstance(module, OnView):
        yield from list_conventions(module.model)
    elif isinstance(module, FunctionalModule):
        functions = module._functions()
        yield functions.convention._replace(flags=(*functions.convention.flags, *functions.fields), keys=("key",))
    elif type(module).__call__ is nnx.Sequential.__call__:
        for layer in module.layers:
            if isinstance(layer, nnx.Module):
                yield from list_conventions(layer)
    else:
        yield _read_module_convention(module)


def is_library_layer(layer: nnx.Module) -> bool:
    """Return whether Flax or ddjax defines the class of a layer."""
    return type(layer).__module__.partition(".")[0] in ("ddjax", "flax")


def leaves_by_path(tree: PyTree) -> dict[Any, Any]:
    """Return JAX's key path → leaf."""
    return dict(jax.tree_util.tree_leaves_with_path(tree))


def _read_module_convention(module: Any) -> Convention:
    if isinstance(module, nnx.bridge.ToNNX):
        return read_linen_convention(module.to_nnx__module)
    if type(module).__call__.__module__.startswith(("flax.", "ddjax.")):  # these layers have their mode as attributes
        if _needs_key(module):
            return read_convention(lambda x, *, rngs=None: None)  # Dropout's signature, without its flag
        return Convention({})
    return read_convention(module.__call__)


def _needs_key(layer: Any) -> bool:
    return isinstance(layer, nnx.Dropout) and layer.rngs is None and layer.rate > 0 and not layer.deterministic


def _is_disabled_dropout(layer: Any) -> bool:
    return isinstance(layer, nnx.Dropout) and layer.rngs is None and bool(layer.deterministic)


def _has_own_view(path: Any, layer: Any) -> bool:
    return hasattr(layer, "set_view") and not is_library_layer(layer)


def _apply_own_views(module: nnx.Module, training: bool) -> nnx.Module:
    """Return Flax's view of a module in one mode, for the user's layers that have the method `set_view`."""
    if not any(itertools.starmap(_has_own_view, nnx.iter_modules(module))):
        return module
    flags: dict[str, Any] = {name: value == training for name, value in FLAGS.items()}
    return nnx.view(module, only=_has_own_view, raise_if_not_found=False, **flags)


def _refuse_gradient_overwrites(module: nnx.Module) -> None:
    """Refuse the scales of Linen's FP8 layers inside an NNX module."""
    kinds = {type(variable).__name__ for _, variable in nnx.to_flat_state(nnx.state(module))}
    check_collections(kinds)


def _call_own_mode_method(module: nnx.Module, training: bool) -> None:
    """Call `train()` or `eval()` if the module's class overrides that method."""
    name = "train" if training else "eval"
    if getattr(type(module), name) is not getattr(nnx.Module, name):
        getattr(module, name)()


def _is_chain(module: Any) -> bool:
    """Return whether a module is a `Sequential` with layers that need flags or keys, which it may not pass on."""
    is_sequential = type(module).__call__ is nnx.Sequential.__call__
    return is_sequential and any(convention.flags or convention.keys for convention in list_conventions(module))


def _set_mode(layer: nnx.Module, training: bool) -> list[str]:
    """Set the flags among the attributes of a layer; return the names of those that a user has defined."""
    names = []
    inherited = {name: getattr(type(layer), name) for name in FLAGS if hasattr(type(layer), name)}
    for name, value in (inherited | vars(layer)).items():
        if name in FLAGS and (value is None or isinstance(value, bool)):
            setattr(layer, name, FLAGS[name] == training)
            if not is_library_layer(layer):
                names.append(name)
        elif fields := find_flag_fields(value):
            setattr(layer, name, set_flag_fields(value, training))
            names += [f"{name}.{field}".removeprefix("to_nnx__module.") for field in fields]
    return names


def is_narrow_float(leaf: Any) -> bool:
    """Return whether an array has floating-point numbers of fewer than 32 bits, such as bfloat16."""
    return jnp.issubdtype(leaf.dtype, jnp.floating) and leaf.dtype.itemsize < 4


def _is_discrete(leaf: Any) -> bool:
    return not jnp.issubdtype(leaf.dtype, jnp.inexact)


def _check_types(variables: dict[Any, Any], statistics: dict[Any, Any]) -> None:
    for path, leaf in variables.items():
        name = name_path(path)
        if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key) or leaf.dtype == jnp.uint32:
            raise InputError(f"the model stores the random key {name}; keep keys in nnx.Rngs, or take them in the call")
        if _is_discrete(leaf) and path not in statistics:
            raise InputError(f"the parameter {name} has the type {leaf.dtype}, which has no gradient")
