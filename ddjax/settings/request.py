"""Settings as a user gave them, before they are divided among the settings classes of a command."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from ddjax.settings.fields import builtin_fields
from ddjax.settings.parameters import list_parameter_fields
from ddjax.settings.presets import pin_presets
from ddjax.settings.record import Decision, mark_given
from ddjax.settings.settings import Settings


class GivenSettings(NamedTuple):
    """Settings as a user gave them, by flags or by keywords.

    Attributes:
      values: value of every setting, by name.
      present: names of the settings that were given.
      arguments: arguments of a command that are not flags.
      inherited: the names of `from_file` if the user overrides a flag of the file; they may then have no effect.
      from_file: names of the settings that only a flag file gives.
      presets: name → value of each packaged flag file and recommendation that was used; see `pin_presets`.
      reread: function that reads the same flags or keywords again, with other presets.
      grids: the `grids.Grid`s of a sweep.
    """

    values: dict[str, Any]
    present: frozenset[str]
    arguments: list[str]
    inherited: frozenset[str] = frozenset()
    from_file: frozenset[str] = frozenset()
    presets: dict[str, Any] | None = None
    reread: Callable[[dict[str, Any]], GivenSettings] | None = None
    grids: tuple[Any, ...] = ()

    def take(self, cls: Any, **overrides: Any) -> Any:
        """Make an instance of the settings class `cls` from the matching `values`; `overrides` take precedence."""
        parameters = list_parameter_fields(Settings).keys()
        names = builtin_fields(cls).keys() - parameters  # a user's parameter may have had a name before ddjax
        return cls(**{name: self.values[name] for name in names & self.values.keys()} | overrides)

    def list_decisions(self) -> dict[str, Decision]:
        """Return the values that were given, each with its origin."""
        return mark_given({name: value for name, value in self.values.items() if name in self.present}, self.from_file)


def read_with_presets(read: Callable[[], GivenSettings], presets: dict[str, Any]) -> GivenSettings:
    """Read settings with these `presets` pinned, and let the result know its presets and how to read itself again."""
    with pin_presets(record := dict(presets)):
        return read()._replace(presets=record, reread=partial(read_with_presets, read))
