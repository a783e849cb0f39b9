"""Continuation of a stored sweep with the presets with which it began (see `settings.presets`).

`sweep.json` records them. For releases that recorded none, `earlier_presets.json` lists, from the newest release to
the oldest, the presets in which each release differs from the next one.
"""

import contextlib
import itertools
import json
import operator
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from ddjax.errors import InputError
from ddjax.experiments.construction.preferences import LIMIT_PRESET, REGRESSION_PRESET, WEIGHT_PRESET
from ddjax.experiments.construction.preferences import PRESET as PREFERENCES
from ddjax.experiments.construction.rules import DISPLACED_PRESET
from ddjax.settings.request import GivenSettings
from ddjax.settings.settings import Settings
from ddjax.storage.migration.origins import ORIGIN

_FAULTS = "message_loss", "churn", "participation", "training_rates", "link_rates", "byzantine"
_OF_CONSENSUS = "mixing", "compressor", "message_delay", "consensus_step_size", "consensus_step_size_schedule"
# Until 0.13, naming a setting switched off some of the preferred and recommended values, whatever its value was.
_UNTIL_0_13 = {
    REGRESSION_PRESET: [0.5, 1.0],
    DISPLACED_PRESET: {
        **{name: ["mixing", "parameter_mixing"] for name in ("topology", "mixing_weights")},
        **{name: ["mixing", "parameter_mixing", "consensus"] for name in _FAULTS},
        **{name: ["consensus"] for name in _OF_CONSENSUS},
        "mixing": ["consensus", "parameter_mixing"],
        "optimizer": ["learning_rate", "weight_decay"],
        "learning_rate": ["optimizer"],
        "local_steps": ["local_epochs"],
    },
}


def restore_presets(
    request: GivenSettings,
    plans: Sequence[Mapping[str, Any]],
    continues: Callable[[GivenSettings], bool],
    say: Callable[[str], None],
) -> GivenSettings:
    """Return the request with the presets of the stored sweep that it continues, or else unchanged.

    Args:
      request: the flags or keywords, read with the presets of this version.
      plans: the stored plans of the sweeps that it may continue.
      continues: function that plans the runs of a request, and returns whether they continue a stored sweep.
      say: function that is told which presets differ from those of this version.
    """

    def try_continuing(request: GivenSettings) -> bool:
        with contextlib.suppress(InputError):  # reported when the runs are planned for good
            return continues(request)
        return False

    current = request.presets
    if current is None or not request.reread:
        return request
    candidates = [plan["presets"] for plan in plans if "presets" in plan]
    if plans and not try_continuing(request):  # which also adds the recommended values to `current`
        if any("presets" not in plan for plan in plans):
            candidates += _list_earlier_presets()
        candidates += [_UNTIL_0_13 | presets for presets in candidates]
        if any(plan[ORIGIN]["defaults"] <= 5 for plan in plans if ORIGIN in plan):
            candidates += [presets | {REGRESSION_PRESET: [1.0, 1.0]} for presets in candidates]
        candidates += [{PREFERENCES: False} | presets for presets in candidates]  # until 0.12.0, there were none
        candidates += [{LIMIT_PRESET: 0.0} | presets for presets in candidates]  # until 0.4.0, there was no limit
        # Until commit 294d11f4, this default did not depend on `--augment`, so no sweep recorded it.
        candidates += [{WEIGHT_PRESET: Settings.distillation_weight} | presets for presets in candidates]
    for presets in {json.dumps(presets): presets for presets in candidates}.values():
        if changed := [name for name in current if presets.get(name, current[name]) != current[name]]:
            with contextlib.suppress(InputError):
                if continues(restored := request.reread(presets)):
                    say(f"note: the stored sweep keeps its earlier values of {' and '.join(changed)}")
                    return restored
    if PREFERENCES in current and any(ORIGIN in plan for plan in plans):
        try:
            continues(request)
        except InputError:  # the refusal should name a real difference, and not a default that has changed since
            continues(request.reread(current | {PREFERENCES: False}))
    return request


def _list_earlier_presets() -> list[dict[str, Any]]:
    """List the presets of the releases that recorded none, the newest first."""
    changes = json.loads(Path(__file__).with_name("earlier_presets.json").read_text("utf-8"))
    return [*itertools.accumulate(changes.values(), operator.or_)]
