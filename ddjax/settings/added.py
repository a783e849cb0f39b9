"""Settings that users add for several of their algorithms and mixers."""

import math
import sys

from ddjax.data import ReadOptions, SplitOptions
from ddjax.errors import InputError
from ddjax.registry import Parameter
from ddjax.settings.fields import ADDED_SECTION, FLAG_NAMES, builtin_fields, stored_name
from ddjax.settings.measurements import MEASUREMENTS
from ddjax.settings.parameters import ADDED_SETTINGS, make_field
from ddjax.settings.record import Record
from ddjax.settings.settings import Settings
from ddjax.version import __version__

_defining_modules: dict[str, str] = {}


def add_setting(
    name: str,
    default: float | bool | str,
    help: str,
    *,
    minimum: float = -math.inf,
    maximum: float | None = None,
    positive: bool = False,
    static: bool = False,
) -> None:
    """Define a new setting, usable as a flag, as a keyword of `ddjax.train` and `Settings`, and in sweeps.

    For a setting of a single algorithm or mixer, prefer the `parameters` of its registry entry.

    An algorithm or a mixer receives the value if its registry entry lists the setting, as in
    `settings={"parameter": name}`. Changing the setting is an error in a run that does not use it. A second call from
    the same module or notebook replaces the definition.

    Args:
      name: name of the flag and the keyword, in letters, digits and underscores.
      default: value if the setting is not given. Its type is the type of the setting, so write `1.0` for a float.
      help: text that `--help` shows.
      minimum: smallest allowed number.
      maximum: largest allowed number.
      positive: whether the number must be above 0, and above `minimum`.
      static: whether a float is passed as a Python number, so that it can be used in an `if` or a shape. Each value
        then needs its own compilation. If false, the float is passed as a traced scalar, and all values share one
        compiled program. Settings of other types are always static.

    Raises:
      InputError: the name is reserved, another module uses it, or the default is unsuitable.

    Examples:
      >>> from ddjax.experiments import Settings, add_setting
      >>> add_setting("pull_strength", 0.1, "Weight of the pull toward the start of the round.", minimum=0)
      >>> Settings(pull_strength=0.5)
      Settings(pull_strength=0.5)
    """
    if stored_name(name) in builtin_fields(Settings):
        raise InputError(
            f"ddjax {__version__} has a setting {name!r} of its own; rename yours, or leave out add_setting to let "
            "your entry take the setting of ddjax"
        )
    (parameter := Parameter(help, minimum, maximum, positive, static, default)).check(name)
    check_parameter_name(name)
    if default is None:
        raise InputError(f"setting {name!r} needs a default that is a float, an int, a bool or a str")
    field = make_field(name, ADDED_SECTION, *parameter)
    module = sys._getframe(1).f_globals.get("__name__", "")
    if ADDED_SETTINGS.get(name, field) != field and _defining_modules[name] != module:
        raise InputError(f"another file has added a different setting {name!r}; choose another name")
    ADDED_SETTINGS[name], _defining_modules[name] = field, module


def check_parameter_name(name: str) -> None:
    """Raise `InputError` if a name is that of a method of `Record`, or of an option of the data or a measurement."""
    options = {*ReadOptions._fields, *SplitOptions._fields, *MEASUREMENTS, *FLAG_NAMES.values()}
    if name not in builtin_fields(Settings) and (hasattr(Record, name) or name in {*options, "decisions"}):
        raise InputError(f"ddjax {__version__} uses the name {name!r} for an option or a column; rename your setting")
