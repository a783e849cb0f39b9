"""Translation between the Python API and the command line.

Keyword arguments become settings, and command-line flags in errors and printed text become keyword names.
"""

import contextlib
import difflib
import os
import re
from collections import ChainMap
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from ddjax.data.readers.memory import is_per_device
from ddjax.errors import InputError
from ddjax.experiments.objects import ObjectNames
from ddjax.experiments.options.extensions import include_files, registered_objects
from ddjax.experiments.options.fields import (
    ADDED_SETTINGS,
    Field,
    GivenSettings,
    builtin_fields,
    setting_fields,
    stored_name,
)
from ddjax.experiments.options.resolution import has_own_learning_rate
from ddjax.experiments.options.settings import Settings
from ddjax.experiments.sweeps.plan import LISTED, SweepSettings, sweep_fields

_FIELDS = ChainMap(ADDED_SETTINGS, builtin_fields(Settings), builtin_fields(SweepSettings))
# Setting → the character that joins its parts, for settings that a list may give.
_JOINED = dict.fromkeys(("metrics", "augment", "ignore_columns", "input_key", "reference_classes", "clock"), "+")
_JOINED |= dict.fromkeys(("target_accuracy", "select_per", "select_megabytes"), ",")
# Keywords of other tools, for the hint of an error.
_USUAL_ELSEWHERE = {"lr": "learning_rate", "epochs": "local_epochs", "clients": "devices", "num_clients": "devices"}
_USUAL_ELSEWHERE |= {"server_lr": "server_learning_rate"}
# A whole command within a message, which keeps its flags; or a flag, whose value ends before punctuation.
_FLAG = re.compile(
    r"\b(?:ddjax [a-z]+|tfds build \S+|dask worker(?: \S+)?|srun)(?: --\S+)+"
    r"|(?<![\w-])--(?P<name>\w+)(?:=(?P<value>'[^']*'|\S*?)(?=[,;:.)]?(?:\s|$)))?"
)


def in_keywords(message: str) -> str:
    """Rewrite the command-line flags in an error or status message as Python keywords.

    Examples:
      >>> in_keywords("--rounds=5 does not suit --algorithm=idkd; see --resume")
      "rounds=5 does not suit algorithm='idkd'; see resume=True"
    """

    def rewrite(flag: re.Match) -> str:
        if (field := _FIELDS.get(stored_name(flag["name"] or ""))) is None:
            return flag[0]
        if (value := flag["value"]) is None:
            return field.flag + "=True" * (field.kind is bool)
        quoted = field.kind in (str, tuple) and not re.fullmatch(r"'.*'|[A-Z_]+", value)
        return f"{field.flag}={value!r}" if quoted else f"{field.flag}={value}"

    return _FLAG.sub(rewrite, message)


@contextlib.contextmanager
def errors_in_keywords() -> Iterator[None]:
    """Rewrite the message of an `InputError` raised in the `with` block, so that it names keywords, not flags."""
    try:
        yield
    except InputError as error:
        error.args = (in_keywords(str(error)),)
        raise


@contextlib.contextmanager
def read_keywords(keywords: Mapping[str, Any], sweeping: bool) -> Iterator[tuple[GivenSettings, ObjectNames]]:
    """Convert the keyword arguments of `train` or `sweep` into settings, for use in a `with` block.

    Settings refer to Python objects, such as models or arrays, by name. These objects are therefore registered under
    temporary names until the block ends.

    Args:
      keywords: keyword → value; `None` stands for the default.
      sweeping: whether the keywords are those of a sweep, in which a list gives several values to try.

    Raises:
      InputError: a keyword is unknown, or its value has the wrong type.
    """
    keywords = {name: value for name, value in keywords.items() if value is not None}
    keywords |= dict(keywords.pop("added", ()))  # as in `dataclasses.asdict(settings)`
    include_files(_find_included_files(keywords))  # first, because they may add settings
    accepted = sweep_fields() if sweeping else setting_fields(Settings)
    from_file = _read_flag_file(keywords.pop("flagfile"), accepted) if "flagfile" in keywords else {}
    by_name = {_check_name(name, accepted): value for name, value in keywords.items()}
    if len(by_name) < len(keywords):
        twice = next(name for name in keywords if stored_name(name) != name and stored_name(name) in keywords)
        raise InputError(f"{twice} and {stored_name(twice)} are the same setting; give only one")
    names, values = ObjectNames(), {}
    for name, value in by_name.items():
        if name != "models":
            values[name] = [_convert(name, item, names) for item in _axis(name, value, sweeping)]
    values |= {name: [value] for name, value in names.implied.items() if name not in by_name}
    if "models" in by_name:
        counts = values.get("devices") or str(from_file.get("devices", Settings().devices)).split(",")
        values["models"] = [
            _name_models(models, counts, names) for models in _axis("models", by_name["models"], sweeping)
        ]
    settings = {name: [*map(str, axis)] if sweeping and name in LISTED else axis[0] for name, axis in values.items()}
    inherited = from_file.keys() - settings.keys() if from_file.keys() & settings.keys() else ()
    settings = from_file | settings
    defaults = {name: field.default for name, field in accepted.items()}
    with registered_objects(names.objects):
        optimizers = values.get("optimizer", [""])
        if all(map(has_own_learning_rate, optimizers)) and by_name.keys() & {"learning_rate", "learning_rate_schedule"}:
            raise InputError("the optimizer has its own learning rate; pass a function such as optax.adam instead")
        if all(map(has_own_learning_rate, values.get("server_optimizer", [""]))) and "server_learning_rate" in by_name:
            raise InputError("server_optimizer has its own learning rate; pass a function such as optax.adam instead")
        yield GivenSettings(defaults | settings, frozenset(settings), [], frozenset(inherited)), names


def _find_included_files(keywords: Mapping[str, Any]) -> Sequence[str]:
    """List the user's Python files that the setting `include` names.

    The setting comes from the keyword `include` if it is given, and otherwise from the flag file.
    """
    if "include" in keywords or "flagfile" not in keywords:
        return _convert("include", keywords.get("include", ()), ObjectNames())
    from ddjax.cli.flags import included_files  # loads absl

    return included_files([f"--flagfile={os.fspath(keywords['flagfile'])}"])


def _read_flag_file(name: Any, accepted: Mapping[str, Field]) -> dict[str, Any]:
    from ddjax.cli.flags import parse_command_line  # loads absl

    command_line = parse_command_line(accepted, ["", f"--flagfile={os.fspath(name)}"])
    return {name: command_line.values[name] for name in accepted if name in command_line.present}


def _check_name(keyword: str, accepted: Mapping[str, Field]) -> str:
    """Return the internal name of the setting for `keyword`; raise `InputError` if that name is not in `accepted`."""
    if (name := stored_name(keyword)) in accepted:
        return name
    if name in _FIELDS:
        raise InputError(
            f"{keyword} is a keyword of ddjax.{'train' if name in setting_fields(Settings) else 'sweep'} only"
        )
    flags = [field.flag for field in accepted.values()]
    similar = difflib.get_close_matches(_USUAL_ELSEWHERE.get(keyword, keyword), flags, n=1)
    hint = f"did you mean {similar[0]!r}?" if similar else "help(ddjax.train) lists the keywords"
    raise InputError(f"unknown keyword {keyword!r}; {hint}")


def _axis(name: str, value: Any, sweeping: bool) -> list[Any]:
    """Return the values to run for the setting `name`: several if a sweep varies it, and otherwise just `[value]`."""
    if not (sweeping and name in LISTED):
        return [value]
    if name in ("dataset", "reference_dataset", "extra_test"):
        if isinstance(value, list) and is_per_device(value):
            raise InputError(
                f"in a sweep, a list of datasets is ambiguous; write {name}=[[first, second]] for one dataset per "
                "device, or run one sweep for each dataset"
            )
        several = isinstance(value, list) and all(isinstance(item, str | os.PathLike | list) for item in value)
    else:
        several = isinstance(value, list | range | np.ndarray) or type(value) is tuple
    if several and not len(value):
        raise InputError(f"{name} is an empty list, so the sweep has no runs")
    return [*value] if several else [value]


def _convert(name: str, value: Any, names: ObjectNames) -> Any:
    """Convert a value to the type of its setting; raise `InputError` if that is impossible."""
    field = _FIELDS[name]
    if field.kind is tuple:
        items = value if isinstance(value, list | tuple) else [value]
        return tuple(map(_join_group, items))
    if name in _JOINED and not isinstance(value, str | os.PathLike):
        return _JOINED[name].join(map(str, value if isinstance(value, list | tuple) else [value]))
    value = names.name(name, value.item() if isinstance(value, np.generic) else value)
    if isinstance(value, list) and name in LISTED:
        raise InputError(f"{field.flag} takes one value; for a list of values, use ddjax.sweep")
    field.check(value)
    return field.kind(value)


def _join_group(item: Any) -> str:
    """Format one item of the setting `include`, `zip` or `exclude` as it would be written on the command line."""
    if isinstance(item, Mapping):
        return ",".join(f"{name}={value}" for name, value in item.items())
    return ",".join(item) if isinstance(item, list | tuple) else str(item)


def _name_models(models: Any, counts: list[Any], names: ObjectNames) -> str:
    if isinstance(models, list | tuple) and len(counts) > 1:
        raise InputError("a list of models divides one number of devices; give one value of devices")
    return names.name_models(models, int(counts[0]))
