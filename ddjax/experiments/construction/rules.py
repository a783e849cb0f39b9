"""The ordered rules that turn a request into a record, for runs, sweeps, studies, `build` and `make_run_function`.

A rule yields decisions, which later rules see. It reads the values of settings, never their origins, so giving a value
that the run would have had anyway changes nothing. The exception is the distillation weight, which is constant if it is
given. A run evaluates each rule once, as soon as the inputs of that rule exist.
"""

import enum
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

from ddjax.experiments.construction import derived, implied, preferences, recommended
from ddjax.schedules import name_time_constant
from ddjax.settings.checks import drop_unused_settings
from ddjax.settings.device_counts import compute_formulas, find_common_size
from ddjax.settings.objects import bind_components
from ddjax.settings.record import Decision, Decisions, Origin, Record, is_automatic
from ddjax.settings.settings import SCHEDULE_SETTINGS


class Sources(NamedTuple):
    """What the rules know before a run is built.

    Attributes:
      values: the values of keywords, flags and flag files.
      optional: names of the settings that are dropped, and not refused, if the run does not use them.
      stored: the values with which stored work began.
      checks_formulas: whether invalid values of formulas are refused at once; a sweep first applies its exclusions.
    """

    values: Mapping[str, Decision] = {}
    optional: Collection[str] = ()
    stored: Mapping[str, Decision] = {}
    checks_formulas: bool = True


class Stage(enum.Enum):
    """What a rule needs, and therefore when it is evaluated."""

    REQUEST = "the `Sources`"
    ENTRIES = "only the registry entries of the selected components"
    DATA = "the dataset, whose reader may start JAX"
    BUILD = "the `derived.Parts` of the experiment"


def _take_requested(settings: Record, sources: Sources) -> Decisions:
    """Yield the given values, and the stored values of all other settings."""
    requested = {name: x for name, x in sources.values.items() if not is_automatic(name, x.value)}
    yield from bind_components(settings.update({**sources.stored, **requested})).decisions.items()


def _count_nodes(settings: Record, sources: Sources) -> Decisions:
    if settings.is_open("devices") and (size := find_common_size([settings.topology])):
        yield "devices", Decision(size, Origin.PREFERRED, "the graph has this many nodes")


def _name_time_constants(settings: Record, sources: Sources) -> Decisions:
    for name in SCHEDULE_SETTINGS:
        spec = getattr(settings, name)
        if (complete := name_time_constant(spec)) != spec:
            yield name, Decision(complete, Origin.FORMULA, "this is the default time constant, in rounds")


RULES: tuple[tuple[Stage, Callable[[Record, Any], Decisions]], ...] = (
    (Stage.REQUEST, _take_requested),
    (Stage.REQUEST, _count_nodes),
    (Stage.ENTRIES, implied.fix_values),
    (Stage.REQUEST, lambda settings, sources: compute_formulas(settings, sources.checks_formulas)),
    (Stage.REQUEST, recommended.recommend),
    (Stage.REQUEST, _name_time_constants),
    (Stage.ENTRIES, implied.fill_algorithm_defaults),
    (Stage.REQUEST, preferences.prefer_for_algorithm),
    (Stage.REQUEST, preferences.prefer_error_feedback),
    (Stage.REQUEST, preferences.prefer_early_gossip),
    (Stage.REQUEST, preferences.prefer_adam),
    (Stage.ENTRIES, implied.follow_algorithm),
    (Stage.ENTRIES, implied.fill_component_defaults),
    (Stage.DATA, preferences.limit_distillation_weight),
    (Stage.DATA, preferences.prefer_for_data),
    (Stage.DATA, implied.pin_parameters),
    (Stage.BUILD, derived.describe_data),
    (Stage.BUILD, derived.fit_to_graph),
    (Stage.BUILD, derived.fit_choco_steps),
    (Stage.BUILD, derived.fit_to_models),
)


def apply_rules(settings: Record, context: Any, *stages: Stage) -> Record:
    """Evaluate the rules of these stages in their order; `context` is what `Stage` says that they need."""
    for stage, rule in RULES:
        if stage in stages:
            settings = settings.update(dict(rule(settings, context)))
    return settings


def decide(sources: Sources, start: Callable[[Record], None] = lambda settings: None) -> Record:
    """Decide all settings that are known before the run is built; `start` is called before JAX may start.

    Raises:
      InputError: a file of `include` cannot be read, a setting names an unknown component, or a formula is invalid.
    """
    settings = apply_rules(Record(), sources, Stage.REQUEST, Stage.ENTRIES)
    start(settings)
    return drop_unused_settings(apply_rules(settings, sources, Stage.DATA), sources.optional)


def imply_again(settings: Record) -> Record:
    """Return a changed or a stored record with the values that its registry entries imply."""
    return apply_rules(settings.without_implied(), Sources(), Stage.ENTRIES)
