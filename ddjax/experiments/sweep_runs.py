"""One run of a sweep: the values of its settings, and the name that follows from them.

Both the planning of sweeps and the migration of stored sweeps build on this module.
"""

import hashlib
import json
import re
from collections.abc import ItemsView, Iterator, Mapping
from typing import Any, NamedTuple

from ddjax.experiments.construction.autotuning import STRATEGIES
from ddjax.experiments.construction.factory import OPTIONAL
from ddjax.settings.extensions import include_digests
from ddjax.settings.fields import Field, Role, Sweep, builtin_fields
from ddjax.settings.grids import ANNOTATIONS, FORMULAS, Grid, parse_formulas
from ddjax.settings.objects import object_digests
from ddjax.settings.parameters import (
    list_entry_fields,
    list_parameter_fields,
    list_selected_entries,
    select_parameters,
    setting_fields,
)
from ddjax.settings.record import IMPLIED, Record
from ddjax.settings.settings import Settings


class _ListedFields(Mapping[str, Field]):
    """The settings for which a sweep takes lists, including the parameters of the entries that exist now."""

    def _collect(self) -> dict[str, Field]:
        parameters = list_parameter_fields(Settings)
        return BUILTIN_LISTED | {name: field for name, field in parameters.items() if field.sweep is Sweep.LIST}

    def __getitem__(self, name: str) -> Field:
        return self._collect()[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._collect())

    def __len__(self) -> int:
        return len(self._collect())

    def items(self) -> ItemsView[str, Field]:
        return self._collect().items()


BUILTIN_LISTED = {name: field for name, field in builtin_fields(Settings).items() if field.sweep is Sweep.LIST}
LISTED = _ListedFields()


class SweepRun(NamedTuple):
    """One run of a sweep.

    Attributes:
      name: the algorithm and a hash of the run's settings.
      label: values of the settings that distinguish the run from the others.
      settings: settings of the run.
      values: maps each setting to its value in this run, or to `None` if the run ignores that setting. If a
        grid of the sweep has a label, `LABEL` is among the keys, and with formulas in `N`, `FORMULAS` is.
      grid: the grid from which the run comes.
    """

    name: str
    label: str
    settings: Record
    values: dict[str, Any]
    grid: Grid = Grid({})

    @property
    def written_values(self) -> dict[str, Any]:
        """The `values` as the user wrote them, with each formula in `N` in the place of its number."""
        values = self.values | parse_formulas(self.values.get(FORMULAS))
        values.pop(FORMULAS, None)
        return values

    @property
    def fields(self) -> dict[str, Field]:
        """Name → definition of the settings that a sweep can vary, as this run understands them."""
        return BUILTIN_LISTED | {field.name: field for field in select_parameters(self.settings).values()}

    @property
    def program(self) -> tuple:
        """Key by which runs are scheduled together, because they probably share compiled code; `Blueprint` decides."""
        program_roles = (Role.PROGRAM, Role.EXECUTION)
        settings = ((name, self.values.get(name)) for name, field in self.fields.items() if field.role in program_roles)
        present = [(name, getattr(self.settings, name) > 0) for name in ("epsilon", *OPTIONAL)]
        strategies = [(name, getattr(self.settings, name)) for name in STRATEGIES]  # `values` lacks autotuned ones
        metrics = self.settings.metrics if self.settings.include else ""  # so that each function is traced
        return *settings, *present, *strategies, ("include", f"{self.values.get('include')}{metrics}")


def split_copy(name: str) -> tuple[str, str]:
    """Split the name of a run into that of the run with its first label, and the number of its copy, such as `.2`."""
    match = re.search(r"(?<=-[0-9a-f]{10})\.\d+", name)
    return (name[: match.start()], match[0]) if match else (name, "")


def used_values(settings: Record) -> dict[str, Any]:
    """Map every setting to the value that names the run, or to `None` if the run does not use the setting.

    A value that follows from the others has its default here, because it may be known only when the run is built.
    """
    values: dict[str, Any] = dict.fromkeys(LISTED)
    for key, field in setting_fields(settings).items():
        if key in settings.used and field.sweep is Sweep.LIST:
            values[field.name] = field.default if settings.get_origin(key) in IMPLIED else getattr(settings, key)
    fixed = settings.entry.fixed
    values |= {name: fixed[name] for name in ("devices", "rounds") if name in fixed}  # reports need them
    digests = [include_digests(settings.include), object_digests(settings.values())]
    if any(digests):
        values["include"] = ",".join(filter(None, digests))
    return values


def hashed_run_name(values: Mapping[str, Any]) -> str:
    """Name a run by its algorithm and a hash of the settings that differ from their defaults.

    If a later version adds a setting or a parameter, runs that leave it at its default therefore keep their names. The
    parameters of users' entries are hashed whenever the run uses them, because their defaults may change.
    """
    fields = dict(BUILTIN_LISTED)
    for entry, registry in list_selected_entries(values):
        if entry is registry.own.get(entry.name):
            fields |= list_entry_fields(entry, registry)
    changes = {
        name: value
        for name, value in values.items()
        if value is not None and name not in ANNOTATIONS and (name not in fields or value != fields[name].default)
    }
    digest = hashlib.sha256(json.dumps(changes, sort_keys=True).encode()).hexdigest()
    return f"{values['algorithm'].replace(':', '_')}-{digest[:10]}"
