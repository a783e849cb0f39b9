"""Conversion of Python keywords, whose values may be objects, paths or lists, into the values of settings."""

import os
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.data.readers.containers import is_per_device
from ddjax.errors import InputError
from ddjax.learning.optimizers import has_own_learning_rate
from ddjax.models.recognition import is_pair
from ddjax.networks.node_counts import count_nodes
from ddjax.registry import as_spec, bound_objects, partition_spec
from ddjax.schedules import SCHEDULES, is_complete_schedule
from ddjax.settings.extensions import include_files
from ddjax.settings.fields import Field, stored_name
from ddjax.settings.flag_files import expand_flag_files, included_files
from ddjax.settings.grids import (
    Grid,
    blaming,
    collect_grids,
    list_assignments,
    name_grid,
    split_values,
    take_label,
)
from ddjax.settings.objects import ObjectNames


class Converted(NamedTuple):
    """The result of `convert_keywords`.

    Attributes:
      values: stored name → value, for the settings that are given or that the objects imply. The value of `grid` is a
        tuple of `Grid`s.
      from_file: names of the settings that only the flag file gives.
      inherited: names of the settings from the flag file that may have no effect (see `GivenSettings.inherited`).
    """

    values: dict[str, Any]
    from_file: frozenset[str]
    inherited: frozenset[str]


def include_named_files(keywords: Mapping[str, Any]) -> None:
    """Import the Python files in the keyword `include` or, if it is not given, the `--include` files of `flagfile`."""
    if (files := _as_list("include", keywords.get("include"))) is not None:
        include_files(map(os.fspath, files if isinstance(files, list | tuple) else [files]))
    elif keywords.get("flagfile"):
        include_files(included_files([f"--flagfile={os.fspath(keywords['flagfile'])}"]))


def convert_keywords(
    keywords: Mapping[str, Any], fields: Mapping[str, Field], listed: Collection[str] = ()
) -> Converted:
    """Convert keywords into the values of settings; bounds and types are not checked.

    Args:
      keywords: setting → value, where `None` stands for the default. `flagfile` names a file with further settings.
      fields: the accepted settings, by their stored names.
      listed: names of the settings for which a sweep takes a list of values; each of these gets a list.

    Raises:
      InputError: a setting is given twice, it does not take such an object, or the flag file cannot be read.
    """
    keywords = {name: _as_list(name, value) for name, value in keywords.items() if value is not None}
    path = keywords.pop("flagfile", None)
    flags = [] if path is None else expand_flag_files([f"--flagfile={os.fspath(path)}"])
    from_file = _parse_flags(flags, path, fields, listed)
    has_grids = "grid" in fields and fields["grid"].kind is tuple
    items = keywords.pop("grid", ()) if has_grids else ()
    names = ObjectNames()

    def convert(keywords: Mapping[str, Any]) -> dict[str, list[Any]]:
        return _convert_axes(keywords, from_file, fields, listed, names)

    def convert_grid(number: int, item: Any) -> Grid:
        if not hasattr(item, "items"):  # a ConfigDict is no Mapping
            raise InputError(f"grid {number} must be a dictionary of settings, got a {type(item).__name__}")
        settings = {stored_name(name): _as_list(name, value) for name, value in item.items()}
        with blaming(title := name_grid(number, settings)):
            label = take_label(settings, fields, listed)
            # Objects imply further settings, which may differ from those that the shared objects imply.
            lists = {name: [fields[name].default] for name in axes}
            lists |= convert({stored_name(name): value for name, value in keywords.items()} | settings)
            _check_complete_objects(lists, fields, settings)  # the objects of a grid replace shared step sizes
        lists = {name: axis for name, axis in lists.items() if name in settings or axis != axes.get(name)}
        return Grid(lists, label, title)

    axes = convert(keywords)
    _check_complete_objects(axes, fields, axes)
    values = {name: axis if name in listed else axis[0] for name, axis in axes.items()}
    items = items if isinstance(items, list | tuple) else [items]
    grids = [("grid", item if isinstance(item, str) else convert_grid(n, item)) for n, item in enumerate(items, 1)]
    in_file = [(name, text) for name, text in list_assignments(flags) if name in fields]
    file_names, keyword_names = (
        {*shared, *(name for grid in collect_grids(assignments, fields, listed) for name in grid.lists)}
        for shared, assignments in ((from_file, in_file), (values, grids))
    )
    if has_grids:
        values["grid"] = collect_grids([*in_file, *values.items(), *grids], fields, listed)
    only_in_file = frozenset(file_names - keyword_names)
    return Converted(from_file | values, only_in_file, only_in_file if file_names & keyword_names else frozenset())


def _as_list(name: str, value: Any) -> Any:
    """Turn a sequence such as Hydra's list or a Series into a list, unless it is itself a value of the setting."""
    is_vector = getattr(value, "ndim", 0) == 1 and hasattr(value, "tolist")
    if not (is_vector or isinstance(value, Sequence)) or isinstance(value, str | bytes | list | tuple):
        return value
    if name in ("dataset", "extra_test"):  # their examples have targets
        return [*value] if all(isinstance(item, str | os.PathLike) for item in value) else value
    if name == "reference_dataset" or isinstance(value, np.ndarray | jax.Array) or callable(value):
        return value
    return value.tolist() if is_vector else [_as_list(name, item) for item in value]


def _convert_axes(
    keywords: Mapping[str, Any],
    from_file: Mapping[str, Any],
    fields: Mapping[str, Field],
    listed: Collection[str],
    names: ObjectNames,
) -> dict[str, list[Any]]:
    """Return the list of values of each setting that the keywords give or imply."""
    axes = {stored_name(name): _axis(stored_name(name), value, listed) for name, value in keywords.items()}
    if len(axes) < len(keywords):
        twice = next(name for name in keywords if stored_name(name) != name and stored_name(name) in keywords)
        raise InputError(f"{twice} and {stored_name(twice)} are the same setting; give only one")
    for name in _list_scheduled(fields):
        if any(map(callable, axes.get(name, ()))):
            if not all(map(callable, axes[name])) or axes.get(f"{name}_schedule", ["constant"]) != ["constant"]:
                raise InputError(f"a schedule as {name} cannot be combined with numbers, or with {name}_schedule")
            axes[f"{name}_schedule"] = axes.pop(name)
    names.implied = {}
    models = axes.pop("models", None)
    weights = axes.pop("weights", None)
    axes = {name: [_convert(fields[name], item, names) for item in axis] for name, axis in axes.items()}
    if names.unclear_batch_size and "batch_size" not in {*axes, *from_file}:
        raise InputError(f"{names.unclear_batch_size}, but all devices use one batch size; set batch_size")
    if any(axes.get("loss_function") or np.ravel(from_file.get("loss_function", ""))):  # the model gets all columns
        names.implied.pop("input_key", None)
    axes |= {name: [value] for name, value in names.implied.items() if axes.get(name, [""]) == [""]}
    divides_devices = any(isinstance(item, list | tuple) and not is_pair(item) for item in models or ())
    graphs = [spec for spec in axes.get("topology", ()) if divides_devices or bound_objects(spec)]
    sizes = [*dict.fromkeys(filter(None, map(count_nodes, graphs)))] if "devices" not in {*axes, *from_file} else []
    if len(sizes) == 1:
        axes["devices"] = sizes
    if models is not None:
        counts = axes.get("devices") or sizes or np.ravel(from_file.get("devices", fields["devices"].default)).tolist()
        if len(counts) > 1 and divides_devices:
            raise InputError(
                "a list of models divides one number of devices; give shares instead, as in {A: 0.5, B: 0.5}"
            )
        fields["devices"].check(counts[0])
        axes["models"] = [names.name_models(item, counts[0]) for item in models]
    if weights is not None:
        specs = "+".join([*axes.get("models", ()), *axes.get("proxy", ())]).split("+")
        stems = {partition_spec(spec)[0] for spec in specs}
        axes["weights"] = ["" if item is None else names.name_weights(item, stems) for item in weights]
    return axes


def _check_complete_objects(axes: Mapping[str, list[Any]], fields: Mapping[str, Field], names: Collection[str]) -> None:
    """Refuse a step size among `names` beside an optimizer or a schedule that has its own."""

    def is_set(name: str) -> bool:
        return name in names and any(value != fields[name].default for value in axes.get(name, ()))

    for prefix in ("", "server_"):
        rates = f"{prefix}learning_rate", "server_epsilon" if prefix else "learning_rate_schedule"
        optimizers = map(as_spec, axes.get(f"{prefix}optimizer", [""]))
        if any(map(is_set, rates)) and all(map(has_own_learning_rate, optimizers)):
            optimizer = f"{prefix}optimizer" if prefix else "the optimizer"
            raise InputError(f"{optimizer} has its own learning rate; pass a function such as optax.adam instead")
    for name in _list_scheduled(fields):
        if all(map(is_complete_schedule, axes.get(f"{name}_schedule", [""]))) and is_set(name):
            raise InputError(f"the Optax schedule has its own values; leave out {name}")


def _parse_flags(flags: list[str], path: Any, fields: Mapping[str, Field], listed: Collection[str]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for flag in flags:
        name, equals, text = flag.lstrip("-").partition("=")
        if not equals:  # a switch
            name, text = (name, "true") if name in fields else (name.removeprefix("no"), "false")
        if (field := fields.get(name)) is None:
            raise InputError(f"flag file {os.fspath(path)!r} has the flag {flag}, which this function does not take")
        if field.kind is tuple:
            values[name] = (*values.get(name, ()), text)
        elif name in listed and field.kind in (float, object):  # the planner parses them, and they may be formulas
            values[name] = text.split(",")
        else:
            values[name] = [*map(field.parse, split_values(field, text))] if name in listed else field.parse(text)
    return values


def _axis(name: str, value: Any, listed: Collection[str]) -> list[Any]:
    """Return the values to run for the setting `name`: several if a sweep varies it, and otherwise just `[value]`."""
    if name not in listed:
        return [value]
    if name in ("dataset", "reference_dataset", "extra_test"):
        several = isinstance(value, list) and all(isinstance(item, str | os.PathLike | list) for item in value)
        if not several and isinstance(value, list) and is_per_device(value):
            raise InputError(
                f"in a sweep, a list of datasets is ambiguous; write {name}=[[first, second]] for one dataset per "
                "device, or run one sweep for each dataset"
            )
    elif isinstance(value, np.ndarray | jax.Array):
        several = value.ndim > 0 and name != "weights"
    elif type(value) is tuple:  # but not `(init, apply)` or `(params, state)`
        several = (
            all(isinstance(item, str | os.PathLike) for item in value) if name == "weights" else not is_pair(value)
        )
    else:
        several = isinstance(value, list)
    if several and not len(value):
        raise InputError(f"{name} is an empty list, so the sweep has no runs")
    return [*value] if several else [value]


def _convert(field: Field, value: Any, names: ObjectNames) -> Any:
    if value is None:
        return field.default
    if isinstance(value, jax.Array | np.ndarray) and field.separator:
        value = [*map(_read_number, np.ravel(value))]
    elif isinstance(value, jax.Array | np.ndarray) and not value.ndim:
        value = _read_number(value)
    if isinstance(value, int | float) and field.kind not in (str, tuple):  # whatever the name of a parameter is
        return value.item() if isinstance(value, np.generic) else value
    if field.kind is tuple:
        return tuple(map(_join_group, value if isinstance(value, list | tuple) else [value]))
    if field.name == "metrics":
        return names.name_metrics(value)
    if field.separator and not isinstance(value, str | os.PathLike):
        return field.separator.join(map(str, value if isinstance(value, list | tuple) else [value]))
    return names.name(field.name, value.item() if isinstance(value, np.generic) else value)


def _read_number(array: Any) -> Any:
    """Return the shortest decimal number that rounds to a scalar, so that 0.1 in float32 stays 0.1."""
    scalar = np.asarray(array)[()]
    return float(str(scalar)) if jax.dtypes.issubdtype(scalar.dtype, np.floating) else scalar.item()


def _join_group(item: Any) -> str:
    """Format one item of the setting `include`, `zip` or `exclude` as it would be written on the command line."""
    if isinstance(item, Mapping):
        return ",".join(f"{name}={value}" for name, value in item.items())
    if isinstance(item, list | tuple):
        return ",".join(item)
    return item if isinstance(item, str) else str(item)  # `str` would turn a `PinnedFile` into a plain path


def _list_scheduled(fields: Mapping[str, Field]) -> list[str]:
    """List the step sizes that have a setting for their schedule."""
    return [name.removesuffix("_schedule") for name, field in fields.items() if field.registry is SCHEDULES]
