"""Completion of the settings that a user gave, which is the same for runs, sweeps, `build` and `make_run_function`."""

import dataclasses
from collections.abc import Callable, Collection

from ddjax.experiments.construction.preferences import prefer_for_components, prefer_for_data
from ddjax.experiments.construction.recommended import apply_recommended, list_recommended
from ddjax.settings.device_counts import apply_formulas, describe_formula, find_common_size, list_formulas
from ddjax.settings.distillation_weight import apply_default_weight
from ddjax.settings.objects import bind_components
from ddjax.settings.resolution import drop_unused_settings
from ddjax.settings.settings import Settings


def complete_settings(
    settings: Settings,
    present: Collection[str],
    optional: Collection[str] = (),
    *,
    say: Callable[[str], None] = lambda text: None,
    tell: Callable[[str], None] = lambda text: None,
    prefers: bool = True,
    reads_data: bool = True,
    checks_formulas: bool = True,
) -> Settings:
    """Make explicit every value that depends on which settings the user gave.

    The values that a user's algorithm fixes follow in `build_experiment`, because they are no part of a run's name.

    Args:
      settings: the given values, with defaults for the others.
      present: names of the given settings, including those whose values equal their defaults.
      optional: names of the settings that are reset, and not refused, if the run does not use them.
      say: function that is told what formulas give, and what `recommended` has set.
      tell: function that is told which values the algorithm prefers.
      prefers: whether settings that were left alone get the values that the algorithm prefers.
      reads_data: whether to apply `prefer_for_data` now, which may load the dataset and start JAX.
      checks_formulas: whether to refuse invalid values of formulas now; a sweep first applies its exclusions.

    Raises:
      InputError: a file of `include` cannot be read, a setting names an unknown component, or a formula is invalid.
    """
    settings = bind_components(settings)
    has_default_size = "devices" not in present and settings.devices == Settings.devices
    if has_default_size and (size := find_common_size([settings.topology])):
        settings = dataclasses.replace(settings, devices=size)
    formulas = list_formulas(settings)
    settings = apply_formulas(settings, checks_formulas)
    for name, text in formulas.items():
        say(describe_formula(name, text, {settings.devices: settings.values()[name]}))
    if settings.recommended:
        values = ", ".join(f"--{name}={value}" for name, value in list_recommended(settings, present).items())
        say(f"--recommended sets {values or 'nothing'} for {settings.algorithm}")
    chosen_names = list_chosen_names(settings, present)
    settings = apply_recommended(settings, present)
    if prefers:
        settings = prefer_for_components(settings, chosen_names, tell)
    settings = apply_default_weight(settings, present)
    if prefers and reads_data:
        settings = prefer_for_data(settings, chosen_names, tell)
    return drop_unused_settings(settings, optional)


def list_chosen_names(settings: Settings, present: Collection[str]) -> set[str]:
    """Return the settings that no default may change: those `present`, and those that `recommended` sets."""
    return {*present, *list_recommended(settings, present)}
