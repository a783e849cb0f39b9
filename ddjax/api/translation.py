"""Translation between the Python API and the command line.

Keyword arguments become settings, and command-line flags in errors and printed text become keyword names.
"""

import contextlib
import difflib
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ddjax.algorithms import ALGORITHMS
from ddjax.errors import InputError
from ddjax.registry import as_spec, bound_objects
from ddjax.settings.fields import USUAL_ELSEWHERE, Field, builtin_fields, stored_name
from ddjax.settings.grids import Grid, blaming
from ddjax.settings.keywords import convert_keywords, include_named_files
from ddjax.settings.parameters import (
    describe_undeclared_argument,
    list_parameter_fields,
    offer_parameters,
    setting_fields,
)
from ddjax.settings.record import DEFAULTS
from ddjax.settings.request import GivenSettings
from ddjax.settings.settings import Settings
from ddjax.studies.settings import StudySettings, check_algorithm
from ddjax.sweeps.plan import LISTED, SweepSettings, sweep_fields

# A whole command within a message, which keeps its flags; or a flag, whose value ends before punctuation.
_FLAG = re.compile(
    r"\b(?:ddjax [a-z]+|dask worker(?: \S+)?|srun)(?: --\S+)+"
    r"|(?<![\w-])--(?P<name>\w+)(?:=(?P<value>'[^']*'|\S*?)(?=[,;:.)]?(?:\s|$)))?"
)


def _list_all_fields() -> dict[str, Field]:
    of_commands = builtin_fields(StudySettings) | builtin_fields(SweepSettings)
    return of_commands | setting_fields(Settings)


def in_keywords(message: str) -> str:
    """Rewrite the command-line flags in an error or status message as Python keywords.

    Examples:
      >>> in_keywords("--rounds=5 does not suit --algorithm=idkd; see --resume")
      "rounds=5 does not suit algorithm='idkd'; see resume=True"
    """

    def rewrite(flag: re.Match) -> str:
        if (field := _list_all_fields().get(stored_name(flag["name"] or ""))) is None:
            return flag[0]
        if (value := flag["value"]) is None:
            return f"{field.flag}=True" if field.kind is bool else field.flag
        quoted = field.kind in (str, tuple) and not re.fullmatch(r"'.*'|[A-Z_]+", value)
        return f"{field.flag}={value!r}" if quoted else f"{field.flag}={value}"

    return _FLAG.sub(rewrite, message)


@contextlib.contextmanager
def errors_in_keywords(keywords: Mapping[str, Any] | None = None) -> Iterator[None]:
    """Rewrite the message of an `InputError` raised in the `with` block, so that it names keywords, not flags.

    Within the block, the parameters of the algorithms among `keywords` count as keywords, too.
    """
    with offer_parameters(keywords or {}):
        try:
            yield
        except InputError as error:
            error.args = (in_keywords(str(error)),)
            raise


def read_keywords(
    keywords: Mapping[str, Any], sweeping: bool, fields: Callable[[], Mapping[str, Field]] = sweep_fields
) -> GivenSettings:
    """Convert the keyword arguments of `train` or `sweep` into settings.

    If an argument is a Python object, such as a model class, the setting keeps that object (see `BoundSpec`).

    Args:
      keywords: keyword → value; `None` stands for the default.
      sweeping: whether the keywords are those of a sweep, in which a list gives several values to try.
      fields: function that returns the keywords of that sweep, which may be a convergence study.

    Raises:
      InputError: a keyword is unknown, or its value has the wrong type.
    """
    keywords = {name: value for name, value in keywords.items() if value is not None}
    decisions = keywords.pop("decisions", None)  # as in `dataclasses.asdict(experiment.record)`
    include_named_files(keywords)  # first, because they may add settings
    accepted, listed = (fields(), LISTED) if sweeping else (setting_fields(Settings), ())
    if decisions is not None:  # the defaults of built-in settings must not reach parameters of the same names
        shared = list_parameter_fields(Settings).keys() & builtin_fields(Settings).keys()
        keywords = {name: x for name, x in keywords.items() if name not in shared or x != DEFAULTS[name]}
    keywords |= {key if key in accepted else key.removesuffix("_"): x for key, x in keywords.pop("added", ())}
    for name in keywords.keys() - {"flagfile"}:
        _check_name(name, accepted, keywords.get("algorithm"))
    typed = {name: field for name, field in _list_all_fields().items() if name in accepted}
    values, from_file, inherited = convert_keywords(keywords, typed, listed)
    grids = () if "grid" in listed or not sweeping else tuple(_check_grid(g, typed) for g in values.pop("grid", ()))
    for name, value in values.items():
        field = typed[name]
        values[name] = (
            [x if field.kind is float and isinstance(x, str) else as_spec(_cast(field, x)) for x in value]
            if name in listed
            else _cast(field, value)
        )
    axes = [part[name] for part in (values, *(grid.lists for grid in grids)) for name in part if name in listed]
    if values.get("scheduler") and any(bound_objects(*axis) for axis in axes):
        raise InputError("workers of a scheduler cannot receive Python objects; use files and include instead")
    defaults = {name: field.default for name, field in accepted.items()}
    return GivenSettings(defaults | values, frozenset(values), [], inherited, from_file, grids=grids)


def _check_grid(grid: Grid, fields: Mapping[str, Field]) -> Grid:
    """Check the types of a grid's values, and turn them into texts, as flags give them."""
    with blaming(grid.name):
        lists = {
            name: [item if isinstance(item, str) else as_spec(_cast(fields[name], item)) for item in axis]
            for name, axis in grid.lists.items()
        }
    return grid._replace(lists=lists)


def _cast(field: Field, value: Any) -> Any:
    """Give a value the type of its setting; raise `InputError` if it has another type, or is out of bounds."""
    if isinstance(value, list) and field.name in LISTED:
        raise InputError(f"{field.flag} takes one value; for a list of values, use ddjax.sweep")
    if field.name == "seeds" and (isinstance(value, list | tuple) or getattr(value, "ndim", 0) > 0):
        raise InputError(f"seeds takes the number of seeds; to list them, write seed=[{', '.join(map(str, value))}]")
    field.check(value)
    return field.cast(value)


def _check_name(keyword: str, accepted: Mapping[str, Field], algorithm: Any) -> None:
    """Raise `InputError` if `keyword` does not name one of the `accepted` settings."""
    if (name := stored_name(keyword)) in accepted:
        return
    if name in _list_all_fields() and "target_error" in accepted:
        for spec in algorithm if isinstance(algorithm, list | tuple) else [algorithm]:
            if isinstance(spec, str) and spec in ALGORITHMS:
                check_algorithm(spec)  # which would have used the setting
        remedy = "; use ddjax.train" if name == "debug" else ""
        raise InputError(f"{keyword} has no effect on a convergence study{remedy}")
    for function, settings in (("train", Settings), ("sweep", SweepSettings), ("convergence", StudySettings)):
        if name in setting_fields(settings):
            raise InputError(f"{keyword} is a keyword of ddjax.{function} only")
    flags = [field.flag for field in accepted.values()]
    of_users = {name: setting for entry in ALGORITHMS.additions() for name, setting in entry.settings.items()}
    similar = difflib.get_close_matches((USUAL_ELSEWHERE | of_users).get(keyword, keyword), flags, n=1)
    hint = f"did you mean {similar[0]!r}?" if similar else "help(ddjax.train) lists the keywords"
    raise InputError(f"unknown keyword {keyword!r}; {describe_undeclared_argument(keyword, algorithm) or hint}")
