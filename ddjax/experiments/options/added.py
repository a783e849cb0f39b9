"""Settings that users add for their own algorithms and mixers."""

import math
import re
import sys

from ddjax.data import ReadOptions, SplitOptions
from ddjax.errors import InputError
from ddjax.experiments.options.fields import ADDED_SECTION, ADDED_SETTINGS, Field, Role, builtin_fields, stored_name
from ddjax.experiments.options.measurements import MEASUREMENTS
from ddjax.experiments.options.settings import Settings
from ddjax.version import __version__

# Flags and keywords that are not in `Settings`, and columns of the tables in which a setting gets a column, too.
_RESERVED = re.compile(
    "help|helpfull|helpshort|h|flagfile|callbacks|verbose|parameter_mixer"
    "|seeds|zip|exclude|sweep_dir|shard|scheduler|select|select_per|select_megabytes|trials|trial_seeds"
    "|points|window|endpoints|megabytes_per_day|days|steps"
    "|cell|status|reason|round|curve|x|time|place|lost|done|failed|diverged|validation|megabytes|worst_device"
    "|disagreement|loss|distillation_loss|device_steps|rounds_per_second"
    r"|(ensemble_)?(accuracy|mse)|(accuracy|mse)_(\w+_)?(mean|min|max|std|model)\w*|(bytes|seconds|joules)_\w+"
    r"|(f1_macro|roc_auc|r2|perplexity|balanced_accuracy)_\w+"
)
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

    An algorithm or a mixer receives the value if its registry entry lists the setting, as in
    `settings={"parameter": name}`. Changing the setting is an error in a run that does not use it. A second call from
    the same module or notebook replaces the definition.

    Args:
      name: name of the flag and the keyword, in lowercase letters, digits and underscores.
      default: value if the setting is not given. Its type is the type of the setting, so write `1.0` for a float.
      help: text that `--help` shows.
      minimum: smallest allowed number.
      maximum: largest allowed number.
      positive: whether the number must be above 0, and above `minimum`.
      static: whether a float is passed as a Python number, so that it can be used in an `if` or a shape. Each value
        then needs its own compilation. If false, the float is passed as a traced scalar, and all values share one
        compiled program. Settings of other types are always static.

    Raises:
      InputError: ddjax or another module uses the name, or the default has an unsupported type or is out of bounds.

    Examples:
      >>> from ddjax.experiments import add_setting
      >>> add_setting("pull_strength", 0.1, "Weight of the pull toward the start of the round.", minimum=0)
      >>> Settings().pull_strength, Settings(pull_strength=0.5).pull_strength
      (0.1, 0.5)
    """
    _check_name(name)
    kind = next((kind for kind in (bool, int, float, str) if isinstance(default, kind)), None)
    if kind is None or not isinstance(help, str):
        raise InputError(
            f"setting {name!r} needs a default that is a float, an int, a bool or a str, and then a help text; got "
            f"{default!r} and {help!r}"
        )
    numeric = kind in (int, float)
    if not numeric and (minimum > -math.inf or maximum is not None or positive):
        raise InputError(f"setting {name!r} has bounds, but its default {default!r} is not a number")
    role = Role.HYPERPARAMETER if kind is float and not static else Role.PROGRAM
    lowest = (max(minimum, 0) if positive else minimum) if numeric else None
    field = Field(
        name, kind, kind(default), help, ADDED_SECTION, role, minimum=lowest, maximum=maximum, positive=positive
    )
    field.check(default)
    module = sys._getframe(1).f_globals.get("__name__", "")
    if ADDED_SETTINGS.get(name, field) != field and _defining_modules[name] != module:
        raise InputError(f"another file has added a different setting {name!r}; choose another name")
    ADDED_SETTINGS[name], _defining_modules[name] = field, module


def add_method_parameter(name: str, default: object) -> None:
    """Define the setting for a parameter of `ddjax.method`; its default is `None`, because each method has its own."""
    _check_name(name)
    kind = next(
        (kind for kind in (bool, int, float, str) if isinstance(0.0 if default is None else default, kind)), None
    )
    if kind is None:
        raise InputError(f"the default of {name!r} must be a float, an int, a bool or a str, got {default!r}")
    if kind is int and name in ADDED_SETTINGS and ADDED_SETTINGS[name].kind is float:
        return  # which another method may need
    role, lowest = (Role.HYPERPARAMETER, -math.inf) if kind is float else (Role.PROGRAM, None)
    ADDED_SETTINGS[name] = Field(name, kind, None, "Parameter of your method.", ADDED_SECTION, role, minimum=lowest)
    _defining_modules[name] = __name__


def _check_name(name: str) -> None:
    """Raise `InputError` if a name is not valid for a flag, or if ddjax already uses it."""
    if not (isinstance(name, str) and re.fullmatch("[a-z][a-z0-9_]*", name)):
        raise InputError(f"the name of a setting must consist of lowercase letters, digits and underscores: {name!r}")
    if name in (builtin := builtin_fields(Settings)) and builtin[name].yields:
        return
    if stored_name(name) in Settings.__dataclass_fields__.keys() - {"added"}:
        raise InputError(
            f"ddjax {__version__} has a setting {name!r} of its own; rename yours, or leave out add_setting to let "
            "your entry take the setting of ddjax"
        )
    options = (*ReadOptions._fields, *SplitOptions._fields, *MEASUREMENTS)
    if _RESERVED.fullmatch(name) or hasattr(Settings, name) or name in options:
        raise InputError(f"ddjax {__version__} uses the name {name!r} for an option or a column; rename your setting")
