"""Settings of a study of convergence.

The `cost` of a study is not part of the names of its runs, although tuning depends on it. Stored studies keep their
names, and any cost can still be reported from a folder.
"""

import contextlib
import dataclasses
import math
from functools import partial

from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.registry import CONSENSUS, AlgorithmEntry
from ddjax.backend.limits import MOST_STEPS
from ddjax.errors import InputError, unknown_name_error
from ddjax.settings.fields import Field, Role, setting
from ddjax.settings.parameters import setting_fields
from ddjax.studies.rules import find_rules
from ddjax.sweeps.plan import LISTED, WHOLE, SweepRun, SweepSettings, list_fields
from ddjax.theory.convergence import measure_averaging

_study = partial(setting, section="The study")
# By default, a study solves linear least squares, with full-batch gradients.
DEFAULTS = {
    "dataset": "synthetic_regression",
    "models": "linear",
    "devices": "16",
    "distillation_weight": "1",
    "batch_size": "0",
    "reference_batch_size": "0",
    "draws_per_example": "0",
    "choco_initial_step_size": "0",
    "learning_rate": "0",
    "rounds": "0",
}
ERRORS = ("suboptimality", "distance_to_optimum", "gradient_norm_sq", "consensus_error")
COSTS = {
    "rounds": "rounds",
    "gradient_evaluations": "gradient evaluations",
    "bytes": "bytes sent",
    "seconds": "simulated seconds",
    "examples": "examples in gradients",
    "communications": "communications",
    "bits_up": "bits sent by the devices",
    "bits_down": "bits sent by the server",
}
_HELP = {
    "learning_rate": "Learning rate, or a formula such as 1/L; 0 tunes or derives it. It is tuned if there is a "
    "--target_error. Deriving needs linear models, squared loss, one sgd step of constant size on all data per round, "
    "uncompressed averaging and a graph that does not change.",
    "rounds": "Communication rounds; 0 chooses them. A run then has 10,000 rounds with --target_error, and otherwise "
    "lasts until theory predicts that the distance to the fixed point has shrunk by "
    "a factor of 1e5 (1e10 in float64). This has the same requirements as --learning_rate=0, and needs a constant "
    "consensus step size.",
    "evaluate_on": "With training, the default for algorithms with one model, the devices keep all examples. With "
    "test, examples are withheld for a test set and a reference set, as in ddjax train.",
}


@dataclasses.dataclass(frozen=True)
class StudySettings:
    """Settings that apply to a convergence study as a whole, not to its individual runs."""

    points: int = _study(
        60,
        "Maximum number of measured rounds after round 0, which are evenly spaced on a logarithmic scale.",
        minimum=2,
        maximum=MOST_STEPS,
    )
    window: str = _study(
        "",
        "First and last round over which convergence rates are fitted, as FIRST:LAST; default: the last nine tenths "
        "of the rounds before an error reaches the level of rounding.",
    )
    endpoints: int = _study(
        0,
        "Maximum number of devices per seed whose final models are classified as minima or saddle points; if devices "
        "average their parameters, the mean model is classified.",
        minimum=0,
    )
    output_dir: str = _study(
        "", "Folder or URL of a new study, or of one to continue; default runs/convergence-<time>.", is_main=True
    )
    target_error: float = _study(
        0.0,
        "Error below which a run must stay. The study tunes the step size for it, unless you give --learning_rate. "
        "With a target or a convex problem, the precision is float64 by default, except on a TPU.",
        minimum=0,
        is_main=True,
    )
    error: str = _study(ERRORS[0], f"Error of the target and of the main figure. One of {', '.join(ERRORS)}.")
    cost: str = _study(
        "rounds",
        "Cost that tuning minimizes, and that tables and figures show. "
        f"One of {', '.join(COSTS)}; seconds needs --clock.",
    )
    step_sizes: str = _study(
        "",
        "Smallest and largest step size of the search, as LOW:HIGH. By default, HIGH is 8/L, or 8 if the smoothness L "
        "is unknown, and LOW is HIGH/32768.",
    )
    weigh_by_examples: bool = _study(
        False, "Whether the objective weighs devices by their numbers of examples, as FedAvg does, instead of equally."
    )
    measure_at: str = _study(
        "mean", "Models whose errors count: mean, or devices for the average over the devices' own models."
    )

    def check(self) -> None:
        """Raise `InputError` if a setting has an invalid value."""
        for name, field in setting_fields(self).items():
            field.check(getattr(self, name))
        for name, accepted in (("error", ERRORS), ("cost", COSTS), ("measure_at", ("mean", "devices"))):
            if getattr(self, name) not in accepted:
                raise unknown_name_error(name, getattr(self, name), accepted)
        self.parse_step_sizes()

    def parse_step_sizes(self, smoothness: float = 1.0) -> tuple[float, float]:
        """Return the bounds of the search for a step size; raise `InputError` if `step_sizes` is malformed."""
        if not self.step_sizes:
            return 2**-12 / smoothness, 8 / smoothness
        with contextlib.suppress(ValueError):
            low, high = map(float, self.step_sizes.split(":"))
            if 0 < low < high < math.inf:
                return low, high
        raise InputError(f"step_sizes must be LOW:HIGH with 0 < LOW < HIGH, as in 1e-4:1, got {self.step_sizes!r}")


def has_one_model(entry: AlgorithmEntry) -> bool:
    """Return whether an algorithm learns a global model, or models whose average is meaningful."""
    has_trait = not entry.traits.isdisjoint({"pooled", "mean_model"})
    return has_trait or entry.offers == "parameters" or entry.measure is measure_averaging


def find_ranges(run: SweepRun, study: StudySettings, smoothness: float = 1.0) -> dict[str, tuple[float, float]]:
    """Return setting → bounds for the settings that a study tunes in a run, beginning with the learning rate."""
    ranges = {name: rule.bounds for name, rule in find_rules(run).items() if rule.bounds}
    if is_tuned(run, study):
        ranges["learning_rate"] = study.parse_step_sizes(smoothness)
    return dict(sorted(ranges.items(), key=lambda item: item[0] != "learning_rate"))


def is_tuned(run: SweepRun, study: StudySettings) -> bool:
    """Return whether a study searches the step size of a run within `step_sizes`."""
    return bool(study.target_error) and run.values["learning_rate"] == 0


def measurable_algorithms() -> list[str]:
    """List the algorithms that a convergence study supports."""
    return [entry.name for entry in ALGORITHMS.entries() if entry.measure or has_one_model(entry)]


def check_algorithm(name: str) -> None:
    """Raise `InputError` if convergence studies do not support the algorithm `name`."""
    entry = ALGORITHMS.parse(name).entry
    if "server_predicts" in entry.traits:
        raise InputError(f"a study measures the models of the devices, but {name} predicts with that of its server")
    if not (entry.measure or has_one_model(entry)):
        raise InputError(f"convergence of {name!r} is not measured, because it has no global or average model")


def study_fields() -> dict[str, Field]:
    """Return name → definition for the command-line flags of a convergence study.

    These are the fields of `StudySettings`, some flags of a sweep, and the settings of a run,
    most of which accept a list of values.

    Output and evaluation settings are left out, because a study does not use the test set.
    Settings of Byzantine attacks and of unsupported algorithms are also left out.
    """
    flags = setting_fields(StudySettings)
    sweep = {
        name: field
        for name, field in setting_fields(SweepSettings).items()
        if name in ("seeds", "grid", "zip", "exclude", "shard", "scheduler", "runs_at_once")
    }
    used = {name for algorithm in measurable_algorithms() for name in ALGORITHMS[algorithm].names}
    used |= {name for entry in CONSENSUS.entries() for name in entry.names}
    # The parameters of a user's algorithm stay, so that the refusal of that algorithm is the first.
    unmeasured = {name for entry in ALGORITHMS.own.values() for name in entry.names} - used
    lists = {
        name: dataclasses.replace(
            field, default=DEFAULTS.get(name, field.default), default_text="", help=_HELP.get(name, field.help)
        )
        for name, field in list_fields().items()
        if (field.role not in (Role.OUTPUT, Role.EVALUATION) or name in ("clock", "evaluate_on"))
        and name not in unmeasured
        and name != "uniform_start"  # the theory assumes it
        and field.alters != "messages"  # a study measures all devices in the same way
    }
    lists["evaluate_on"] = dataclasses.replace(lists["evaluate_on"], default="")
    return flags | sweep | lists


def shared_settings(values: dict) -> dict:
    """Select from the parsed flags `values` the settings that take a single value for all runs of a study."""
    return {name: values[name] for name in WHOLE if name in values and name not in LISTED}
