"""Continuation of a stored sweep with the presets with which it began (see `options.presets`).

`sweep.json` records them. For releases that recorded none, `earlier_presets.json` lists, from the newest release to
the oldest, the presets in which each release differs from the next one.
"""

import contextlib
import itertools
import json
import operator
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from ddjax.errors import InputError
from ddjax.experiments.options.fields import GivenSettings


def restore_presets(
    request: GivenSettings,
    folders: Iterable[Path],
    continues: Callable[[GivenSettings], bool],
    say: Callable[[str], None],
) -> GivenSettings:
    """Return the request with the presets of the stored sweep that it continues, or else unchanged.

    Args:
      request: the flags or keywords, read with the presets of this version.
      folders: folders that may hold the sweep.
      continues: function that plans the runs of a request, and returns whether they continue a stored sweep.
      say: function that is told which presets differ from those of this version.
    """

    def try_continuing(request: GivenSettings) -> bool:
        with contextlib.suppress(InputError):  # reported when the runs are planned for good
            return continues(request)
        return False

    current = request.presets
    if current is None or not request.reread or not (current or "recommended" in request.present):
        return request
    plans = [*filter(None, map(_read_plan, folders))]
    candidates = [plan["presets"] for plan in plans if "presets" in plan]
    if plans and not try_continuing(request):  # which also adds the recommended values to `current`
        candidates += [presets for plan in plans if "presets" not in plan for presets in _list_earlier_presets(plan)]
    for presets in {json.dumps(presets): presets for presets in candidates}.values():
        if changed := [name for name in current if presets.get(name, current[name]) != current[name]]:
            with contextlib.suppress(InputError):
                if continues(restored := request.reread(presets)):
                    say(f"note: the stored sweep keeps its earlier values of {' and '.join(changed)}")
                    return restored
    return request


def _read_plan(folder: Path) -> dict[str, Any]:
    try:
        return dict(json.loads((folder / "sweep.json").read_text("utf-8")))
    except (OSError, ValueError, TypeError):  # `Store` reports damage
        return {}


def _list_earlier_presets(plan: dict[str, Any]) -> list[dict[str, Any]]:
    """List the presets of the releases that may have written a `sweep.json`, the newest first."""
    changes = json.loads(Path(__file__).with_name("earlier_presets.json").read_text("utf-8"))
    releases = [*itertools.accumulate(changes.values(), operator.or_)]
    return releases[:1] if "gradient_noise" in str(plan.get("cells")) else releases  # a setting that ff833ea3 added
