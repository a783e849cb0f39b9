"""Settings of a study of convergence."""

import dataclasses
from functools import partial

from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.registry import CONSENSUS
from ddjax.errors import InputError
from ddjax.experiments.options.fields import Field, Role, setting, setting_fields
from ddjax.experiments.sweeps.plan import WHOLE, SweepSettings, list_fields

_study = partial(setting, section="The study")
# By default, a study solves linear least squares, with full-batch gradients.
DEFAULTS = {
    "dataset": "synthetic_regression",
    "models": "linear",
    "devices": "16",
    "distillation_weight": "1",
    "batch_size": "0",
    "reference_batch_size": "0",
    "learning_rate": "0",
    "rounds": "0",
}
_HELP = {
    "learning_rate": "Learning rate; 0 derives it from the problem's curvature and the graph's spectrum. This needs "
    "linear models, squared loss, one sgd step of constant size on all data per round, uncompressed averaging and a "
    "graph that does not change.",
    "rounds": "Communication rounds; 0 runs until theory predicts that the distance to the fixed point has shrunk by "
    "a factor of 1e5 (1e10 in float64). This has the same requirements as --learning_rate=0, and needs a constant "
    "consensus step size.",
}


@dataclasses.dataclass(frozen=True)
class StudySettings:
    """Settings that apply to a convergence study as a whole, not to its individual runs."""

    points: int = _study(
        60, "Maximum number of measured rounds, which are evenly spaced on a logarithmic scale.", minimum=2
    )
    window: str = _study(
        "",
        "First and last round over which convergence rates are fitted, as FIRST:LAST; default: the last nine tenths "
        "of the run.",
    )
    endpoints: int = _study(
        0,
        "Maximum number of devices per seed whose final models are classified as minima or saddle points; if devices "
        "average their parameters, the mean model is classified.",
        minimum=0,
    )
    output_dir: str = _study("", "Folder to write into, new or empty; default runs/convergence-<time>.")

    def check(self) -> None:
        """Raise `InputError` if a setting has an invalid value."""
        for name, field in setting_fields(self).items():
            field.check(getattr(self, name))


def measurable_algorithms() -> list[str]:
    """List the algorithms that a convergence study supports."""
    return [entry.name for entry in ALGORITHMS.entries() if entry.measure]


def check_algorithm(name: str) -> None:
    """Raise `InputError` if convergence studies do not support the algorithm `name`."""
    if ALGORITHMS.parse(name).entry.measure is None:
        raise InputError(f"convergence of {name!r} is not measured; accepted: {', '.join(measurable_algorithms())}")


def study_fields() -> dict[str, Field]:
    """Return name → definition for the command-line flags of a convergence study.

    These are the fields of `StudySettings`, the sweep flags `seeds`, `zip` and `exclude`, and the settings of a run,
    most of which accept a list of values.

    Output and evaluation settings are left out, because a study stores no individual runs and does not use the test
    set. Settings of Byzantine attacks and of unsupported algorithms are also left out.
    """
    flags = setting_fields(StudySettings)
    sweep = {
        name: field for name, field in setting_fields(SweepSettings).items() if name in ("seeds", "zip", "exclude")
    }
    used = {name for entry in ALGORITHMS.entries() if entry.measure for name in entry.names}
    used |= {name for entry in CONSENSUS.entries() for name in entry.names}
    unmeasured = {name for entry in ALGORITHMS.entries() for name in entry.names} - used
    lists = {
        name: dataclasses.replace(field, default=DEFAULTS.get(name, field.default), help=_HELP.get(name, field.help))
        for name, field in list_fields().items()
        if field.role not in (Role.OUTPUT, Role.EVALUATION)
        and name not in unmeasured
        and field.alters != "messages"  # a study measures all devices in the same way
    }
    return flags | sweep | lists


def shared_settings(values: dict) -> dict:
    """Select from the parsed flags `values` the settings that take a single value for all runs of a study."""
    return {name: values[name] for name in WHOLE if name in values}
