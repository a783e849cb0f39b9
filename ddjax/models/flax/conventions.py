"""The usual ways in which JAX models take their mode and their random keys, and return their outputs."""

import dataclasses
import inspect
import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
from flax import linen, nnx

from ddjax.calls import read_signature
from ddjax.errors import InputError
from ddjax.models.parameters import by_name

# Name of an argument or a field → its value in training. Evaluation has the opposite value.
FLAGS = dict.fromkeys(("train", "training", "is_train", "is_training", "update_stats"), True)
FLAGS |= dict.fromkeys(("deterministic", "use_running_average", "inference"), False)
_KEY = re.compile(r"rngs|(\w+_)?(key|rng|prng)")
_ARRAY = re.compile(r"^(?!.*Rngs).*(Array|Key)")  # annotation of a key, such as jax.Array or chex.PRNGKey
_EMPTY = inspect.Parameter.empty


class Convention(NamedTuple):
    """How a function takes its inputs, its mode and its keys.

    Attributes:
      parameters: the named parameters of the function.
      inputs: name of the parameter for the inputs; empty if they go into `*args`.
      flags: names of the parameters that are in `FLAGS`.
      keys: names of the parameters for random keys.
      has_more_keywords: whether a user's function takes further keywords as `**kwargs`.
    """

    parameters: Mapping[str, inspect.Parameter]
    inputs: str = ""
    flags: tuple[str, ...] = ()
    keys: tuple[str, ...] = ()
    has_more_keywords: bool = False

    def bind(self, x: jax.Array, training: bool, key: jax.Array | None) -> tuple[list[Any], dict[str, Any]]:
        """Return the positional and the keyword arguments of a call; optional keys are given only in training."""
        values: dict[str, Any] = {self.inputs: x}
        for name in self.flags:
            values[name] = FLAGS[name] == training
        for number, name in enumerate(self.keys):
            is_required = self.parameters[name].default is _EMPTY
            if training or is_required:
                values[name] = self._derive_key(name, key, number)
        return self._split_arguments(values)

    def _derive_key(self, name: str, key: jax.Array | None, number: int) -> jax.Array | nnx.Rngs:
        """Return the value of the parameter `name`; `rngs` gets an `nnx.Rngs` unless its annotation asks for a key."""
        if key is None:
            key = jax.random.key(0)
        key = jax.random.fold_in(key, number)
        is_array = _ARRAY.search(str(self.parameters[name].annotation))
        if name == "rngs" and not is_array:
            return nnx.Rngs(key)
        return key

    def _split_arguments(self, values: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        """Pass the arguments up to the inputs by position, because a decorator may not pass on the inputs' name."""
        positional = []
        keywords = dict(values)
        for name, parameter in self.parameters.items():
            has_passed_inputs = self.inputs not in keywords
            if has_passed_inputs or name not in keywords or parameter.kind is parameter.KEYWORD_ONLY:
                break
            positional.append(keywords.pop(name))
        if "" in keywords:  # the inputs go into `*args`
            positional.append(keywords.pop(""))
        return positional, keywords

    def list_other_switches(self) -> list[str]:
        """List the Boolean arguments that keep their defaults, as in `decode=False`."""
        switches = []
        for name, parameter in self.parameters.items():
            is_boolean = isinstance(parameter.default, bool) or "bool" in str(parameter.annotation)
            if is_boolean and name not in FLAGS:
                switches.append(f"{name}={parameter.default}")
        return switches


def read_convention(function: Callable, skipped: int = 0) -> Convention:
    """Read the convention of a function, without its first `skipped` parameters.

    Raises:
      InputError: the function needs an argument that is neither the inputs, nor a flag, nor a key.
    """
    declared = [*read_signature(function).parameters.items()][skipped:]
    parameters = {
        name: parameter
        for name, parameter in declared
        if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    }
    flags = tuple(name for name in parameters if name in FLAGS)
    keys = tuple(filter(_KEY.fullmatch, parameters))
    data_names = [name for name in parameters if name not in (*flags, *keys)]
    inputs = data_names[0] if data_names else ""
    required = [name for name in data_names[1:] if parameters[name].default is _EMPTY]
    if required:
        raise InputError(
            f"the model is called with its inputs, but it also needs the argument {required[0]!r}; wrap it in a model "
            "that supplies this argument"
        )
    is_users = not getattr(function, "__module__", "").startswith("flax.")
    has_more_keywords = is_users and any(parameter.kind is parameter.VAR_KEYWORD for _, parameter in declared)
    return Convention(parameters, inputs, flags, keys, has_more_keywords)


def read_linen_convention(module: linen.Module) -> Convention:
    """Read the convention of a Linen module; of a field and an optional argument for one flag, Flax allows only one."""
    convention = read_convention(module.__call__)
    flags = []
    for name in convention.flags:
        is_optional = convention.parameters[name].default is None
        is_decided_by_field = is_optional and isinstance(getattr(module, name, None), bool)
        if not is_decided_by_field:
            flags.append(name)
    return convention._replace(flags=tuple(flags))


def find_flag_fields(record: Any) -> list[str]:
    """Name the flags among the fields of a dataclass, such as a Linen module, and of the configurations in it."""
    if not dataclasses.is_dataclass(record) or isinstance(record, type | nnx.Module):
        return []
    is_module = isinstance(record, linen.Module) and callable(record)
    arguments = read_signature(record.__call__).parameters if is_module else {}  # type: ignore[operator]
    names = []
    for field in dataclasses.fields(record):
        if not field.init or field.name == "parent":
            continue
        name = field.name
        value = getattr(record, name)
        # A field that is `None` leaves the mode to the argument of the same name, if the call has one.
        selects_mode = isinstance(value, bool) or (value is None and name not in arguments)
        if name in FLAGS and selects_mode:
            names.append(name)
        elif not isinstance(value, linen.Module):  # a submodule's mode is its owner's decision
            names += [f"{name}.{inner}" for inner in find_flag_fields(value)]
    return names


def set_flag_fields(record: Any, training: bool) -> Any:
    """Return a copy of a dataclass in which the fields that `find_flag_fields` names are set for one mode."""
    changes: dict[str, Any] = {}
    for path in find_flag_fields(record):
        name, _, inner_path = path.partition(".")
        if inner_path:
            changes[name] = set_flag_fields(getattr(record, name), training)
        else:
            changes[name] = FLAGS[name] == training
    if not changes:
        return record
    if isinstance(record, linen.Module):
        return record.clone(**changes)
    return dataclasses.replace(record, **changes)


def find_prediction(outputs: Any, examples: int, width: int | None) -> str:
    """Name the array in a tuple or a dictionary of outputs that the loss takes.

    This is the entry `logits`, or else the first array with `width` numbers for each example.

    Raises:
      InputError: no array fits, or several entries of a dictionary do.
    """
    arrays = {name: leaf for name, leaf in by_name(outputs).items() if getattr(leaf, "shape", ())[:1] == (examples,)}
    if "logits" in arrays:
        return "logits"
    names = [name for name, leaf in arrays.items() if leaf.ndim > 1 and width in (None, leaf.shape[-1])]
    if not names and width in (1, 2):  # one number, or one logit for two classes
        names = [name for name, leaf in arrays.items() if leaf.shape[1:] in ((), (1,))]
    # In a tuple, the first array is the main one. The order of a dictionary's entries says nothing.
    is_ambiguous = len(names) > 1 and isinstance(outputs, Mapping)
    if not names or is_ambiguous:
        shapes = ", ".join(f"{name} {[*getattr(leaf, 'shape', ())]}" for name, leaf in by_name(outputs).items())
        raise InputError(
            f"it is unclear which output the loss takes; for {examples} examples, the model returns "
            f"{shapes or 'no array'}; return only the predictions, or name them 'logits'"
        )
    return names[0]
