"""The usual ways in which JAX models take their mode and their random keys, and return their outputs."""

import dataclasses
import inspect
import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
from flax import linen, nnx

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
        values: dict[str, Any] = {self.inputs: x} | {name: FLAGS[name] == training for name in self.flags}
        for number, name in enumerate(self.keys):
            if training or self.parameters[name].default is _EMPTY:
                drawn = jax.random.fold_in(jax.random.key(0) if key is None else key, number)
                is_array = _ARRAY.search(str(self.parameters[name].annotation))
                values[name] = nnx.Rngs(drawn) if name == "rngs" and not is_array else drawn
        positional = []
        for name, parameter in self.parameters.items():  # up to the inputs, whose name a decorator may not pass on
            if self.inputs not in values or name not in values or parameter.kind is parameter.KEYWORD_ONLY:
                break
            positional.append(values.pop(name))
        return [*positional, *([values.pop("")] if "" in values else [])], values

    def list_other_switches(self) -> list[str]:
        """List the Boolean arguments that keep their defaults, as in `decode=False`."""
        return [
            f"{name}={parameter.default}"
            for name, parameter in self.parameters.items()
            if name not in FLAGS and (isinstance(parameter.default, bool) or "bool" in str(parameter.annotation))
        ]


def read_convention(function: Callable, skipped: int = 0) -> Convention:
    """Read the convention of a function, without its first `skipped` parameters.

    Raises:
      InputError: the function needs an argument that is neither the inputs, nor a flag, nor a key.
    """
    declared = [*inspect.signature(function).parameters.items()][skipped:]
    parameters = {
        name: parameter
        for name, parameter in declared
        if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    }
    flags = tuple(name for name in parameters if name in FLAGS)
    keys = tuple(filter(_KEY.fullmatch, parameters))
    inputs, *further = [name for name in parameters if name not in (*flags, *keys)] or [""]
    if required := [name for name in further if parameters[name].default is _EMPTY]:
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
    flags = [
        name
        for name in convention.flags
        if convention.parameters[name].default is not None or not isinstance(getattr(module, name, None), bool)
    ]
    return convention._replace(flags=tuple(flags))


def find_flag_fields(record: Any) -> list[str]:
    """Name the flags among the fields of a dataclass, such as a Linen module, and of the configurations in it."""
    if not dataclasses.is_dataclass(record) or isinstance(record, type | nnx.Module):
        return []
    is_module = isinstance(record, linen.Module) and callable(record)
    arguments = inspect.signature(record.__call__).parameters if is_module else {}  # type: ignore[operator]
    names = []
    for name in (field.name for field in dataclasses.fields(record) if field.init and field.name != "parent"):
        value = getattr(record, name)
        if name in FLAGS and (isinstance(value, bool) or (value is None and name not in arguments)):
            names.append(name)
        elif not isinstance(value, linen.Module):  # a submodule's mode is its owner's decision
            names += [f"{name}.{inner}" for inner in find_flag_fields(value)]
    return names


def set_flag_fields(record: Any, training: bool) -> Any:
    """Return a copy of a dataclass in which the fields that `find_flag_fields` names are set for one mode."""
    changes: dict[str, Any] = {
        name: set_flag_fields(getattr(record, name), training) if inner else FLAGS[name] == training
        for name, _, inner in (path.partition(".") for path in find_flag_fields(record))
    }
    if not changes:
        return record
    return record.clone(**changes) if isinstance(record, linen.Module) else dataclasses.replace(record, **changes)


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
    if not names or (len(names) > 1 and isinstance(outputs, Mapping)):
        shapes = ", ".join(f"{name} {[*getattr(leaf, 'shape', ())]}" for name, leaf in by_name(outputs).items())
        raise InputError(
            f"it is unclear which output the loss takes; for {examples} examples, the model returns "
            f"{shapes or 'no array'}; return only the predictions, or name them 'logits'"
        )
    return names[0]
