"""The user's functions that the settings `loss`, `metrics` and `frozen` name, from a call or from included files."""

import re
from collections.abc import Callable
from typing import Any

from ddjax.errors import InputError, unknown_name_error
from ddjax.learning import TASKS
from ddjax.learning.own_loss import Metric
from ddjax.learning.tasks import OWN_TASK
from ddjax.models.frozen import Predicate, as_predicate, match_pattern
from ddjax.registry import Entry, Registry, bound_objects
from ddjax.settings.extensions import list_included_objects

FUNCTIONS: Registry[Entry] = Registry("function")  # for objects that a call passes; nothing is registered

_FILTER = "filter:"
# Other columns of `metrics.csv` and `devices.csv` have these names, or begin or end with them.
_TAKEN = re.compile(
    rf"round|device|model|owner|epsilon|updates|staleness|{OWN_TASK.metric}|\w+_(private|extra|personal)"
)


def find_loss(settings: Any) -> Callable | None:
    """Return the user's loss; `None` if the run has the loss of its task.

    Raises:
      InputError: no included file defines a function with the name that the setting gives.
    """
    if not (name := settings.loss_function):
        return None
    loss = _find_object(name, settings)
    if not callable(loss):
        raise _make_missing_error("--loss", name, settings)
    return loss


def find_metrics(settings: Any, registered: Registry) -> dict[str, Metric]:
    """Return name → metric for the user's functions in the setting `metrics`.

    A name that is `registered` as a measurement after training stands for that measurement, and not for a function of
    an included file.

    Raises:
      InputError: the name of a metric is that of another column.
    """
    metrics = {}
    for name in filter(None, settings.metrics.split("+")):
        if name.partition(":")[0] in registered and not _list_passed_objects(name):
            continue
        metric = _find_object(name, settings)
        if callable(metric):
            metric = Metric(metric, TASKS[name].best == "max" if name in TASKS else True)
        if isinstance(metric, Metric):
            check_metric_name(name)
            metrics[str(name)] = metric
    return metrics


def check_metric_name(name: Any) -> None:
    """Raise `InputError` unless the columns of a user's metric can have this name."""
    if not (isinstance(name, str) and name.isidentifier()):
        raise InputError(f"the name of a metric must consist of letters, digits and underscores, got {name!r}")
    if _TAKEN.fullmatch(name):
        raise InputError(f"ddjax uses the name {name!r} for a column; rename your metric")


def find_frozen_filters(settings: Any) -> dict[str, Predicate]:
    """Return each part of the setting `frozen` with the predicate by which it selects parameters.

    Raises:
      InputError: no included file defines a filter that a part names.
    """
    filters = {}
    for part in filter(None, settings.frozen.split("+")):
        if passed := _list_passed_objects(part):
            filters[part] = as_predicate(passed[0])
        elif not part.startswith(_FILTER):
            filters[part] = match_pattern(part)
        elif (selection := _find_object(part.removeprefix(_FILTER), settings)) is not None:
            filters[part] = as_predicate(selection)
        else:
            raise _make_missing_error("--frozen", part.removeprefix(_FILTER), settings)
    return filters


def list_filter_names(settings: Any) -> list[str]:
    """List the names of the user's filters in the setting `frozen`, as opposed to patterns."""
    parts = [part for part in settings.frozen.split("+") if part.startswith(_FILTER) or _list_passed_objects(part)]
    return [str(part).removeprefix(_FILTER) for part in parts]


def _list_passed_objects(name: str) -> list[Any]:
    objects = [named for named in bound_objects(name) if named.registry is FUNCTIONS]
    return [named.entry.build() for named in objects if named.entry.name == str(name)]


def _find_object(name: str, settings: Any) -> Any:
    """Return the object that a call has passed under this name, or else that of an included file; `None` if neither."""
    objects = _list_passed_objects(name) or [
        namespace[str(name)] for namespace in list_included_objects(settings.include) if str(name) in namespace
    ]
    if any(candidate is not objects[0] for candidate in objects):
        raise InputError(f"several included files define {name!r}; rename it in one of them")
    return objects[0] if objects else None


def _make_missing_error(flag: str, name: str, settings: Any) -> InputError:
    if not settings.include:
        return InputError(f"{flag} names the function {name!r}; give the Python file that defines it with --include")
    namespaces = list_included_objects(settings.include)
    names = {key for namespace in namespaces for key, value in namespace.items() if callable(value)}
    return unknown_name_error(f"function for {flag}", name, names)
