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
from ddjax.settings.request import GivenSettings


def restore_presets(
    request: GivenSettings,
    plans: Sequence[Mapping[str, Any]],
    continues: Callable[[GivenSettings], bool],
    say: Callable[[str], None],
    is_stored: Callable[[GivenSettings], bool] = lambda request: True,
) -> GivenSettings:
    """Return the request with the presets of the stored sweep that it continues, or else unchanged.

    Args:
      request: the flags or keywords, read with the presets of this version.
      plans: the stored plans of the sweeps that it may continue.
      continues: function that plans the runs of a request, and returns whether they continue a stored sweep.
      say: function that is told which presets differ from those of this version.
      is_stored: function that returns whether a stored sweep already lists all runs of a request.
    """
    current = request.presets
    if current is None or not request.reread:
        return request
    candidates = [plan["presets"] for plan in plans if "presets" in plan]
    needs_earlier = any("presets" not in plan for plan in plans)
    with contextlib.suppress(InputError):  # it is reported when the runs are planned for good
        if plans and continues(request) and is_stored(request):  # this adds the recommended values to `current`
            needs_earlier = False
    if needs_earlier:
        candidates += _list_earlier_presets()
    for presets in {json.dumps(presets): presets for presets in candidates}.values():
        if changed := [name for name in current if presets.get(name, current[name]) != current[name]]:
            with contextlib.suppress(InputError):
                if continues(restored := request.reread(presets)):
                    say(f"note: the stored sweep keeps its earlier values of {' and '.join(changed)}")
                    return restored
    return request


def _list_earlier_presets() -> list[dict[str, Any]]:
    """List the presets of the releases that recorded none, the newest first."""
    changes = json.loads(Path(__file__).with_name("earlier_presets.json").read_text("utf-8"))
    return [*itertools.accumulate(changes.values(), operator.or_)]
