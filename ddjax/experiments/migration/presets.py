"""Continuation of a stored sweep with the presets with which it began (see `options.presets`).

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

from ddjax.algorithms import ALGORITHMS
from ddjax.errors import InputError
from ddjax.experiments.migration.defaults import read_conventions
from ddjax.experiments.options.distillation_weight import LIMIT_PRESET, OPTAX_PRESET
from ddjax.experiments.options.distillation_weight import PRESET as WEIGHT_PRESET
from ddjax.experiments.options.fields import stored_name
from ddjax.experiments.options.grids import split_list
from ddjax.experiments.options.presets import resolve_preset
from ddjax.experiments.options.request import GivenSettings
from ddjax.experiments.options.settings import Settings

_COMPRESSION_PRESET = "--compressor for FedMD, FedProto and their like"
_UNCOMPRESSED_UNTIL_0_11 = "fedmd", "ds_fl", "kt_pfl", "cmfd", "fed_distill", "fedproto", "fedtgp", "fedgh"


def withhold_compressor(values: dict[str, Any]) -> dict[str, Any]:
    """Return the values of a sweep's run, without a compressor that its algorithm lacked when the sweep began."""
    name = values.get("algorithm", "").partition(":")[0]
    is_affected = values.get("compressor") and name in _UNCOMPRESSED_UNTIL_0_11 and ALGORITHMS.is_builtin(name)
    return values | {"compressor": ""} if is_affected and not resolve_preset(_COMPRESSION_PRESET, True) else values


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

    request = _restore_zipped_lists(request, say)
    current = request.presets
    if current is None or not request.reread:
        return request
    candidates = [_read_presets(plan) for plan in plans if "presets" in plan]
    if plans and not try_continuing(request):  # which also adds the recommended values to `current`
        candidates += [presets for plan in plans if "presets" not in plan for presets in _list_earlier_presets(plan)]
        candidates += [{LIMIT_PRESET: 0.0} | presets for presets in candidates]  # until 0.4.0, there was no limit
        # Until commit 294d11f4, this default did not depend on `--augment`, so no sweep recorded it.
        candidates += [{WEIGHT_PRESET: Settings.distillation_weight} | presets for presets in candidates]
    for presets in {json.dumps(presets): presets for presets in candidates}.values():
        if changed := [name for name in current if presets.get(name, current[name]) != current[name]]:
            with contextlib.suppress(InputError):
                if continues(restored := request.reread(presets)):
                    say(f"note: the stored sweep keeps its earlier values of {' and '.join(changed)}")
                    return restored
    return request


def _restore_zipped_lists(request: GivenSettings, say: Callable[[str], None]) -> GivenSettings:
    """Keep the meaning of a command that replaces lists which a packaged flag file paired by `--zip` until ff833ea3."""
    earlier = _read_changes()["ff833ea3"]
    presets = {name: earlier[name] for name in request.presets or () if name in earlier}
    if not (presets and request.reread):
        return request
    try:
        then = request.reread(presets)
    except InputError:
        return request
    groups = [[*map(stored_name, text.split(","))] for text in then.values["zip"]]
    lists = {name: split_list(then.values[name]) for group in groups for name in group if name in then.present}
    if then.grids or any(len({len(lists.get(name, ())) for name in group}) > 1 for group in groups):
        return request
    # Today's files have no such lists, so one that both readings share is the user's.
    replaced = [name for name in lists if len(lists[name]) > 1 and then.values[name] == request.values[name]]
    if not {*replaced} - {"algorithm", "devices"}:
        return request
    paired = "; ".join(", ".join(group) for group in groups if {*group} & {*replaced})
    say(f"note: as in earlier versions of this flag file, these lists are paired by position: {paired}")
    return then


def _read_presets(plan: Mapping[str, Any]) -> dict[str, Any]:
    conventions = read_conventions(plan)
    unrecorded = {} if conventions.limits_optax_sgd else {OPTAX_PRESET: 0.0}
    unrecorded |= {} if conventions.compresses_baselines else {_COMPRESSION_PRESET: False}
    return unrecorded | plan["presets"]


def _read_changes() -> dict[str, dict[str, Any]]:
    return json.loads(Path(__file__).with_name("earlier_presets.json").read_text("utf-8"))


def _list_earlier_presets(plan: Mapping[str, Any]) -> list[dict[str, Any]]:
    """List the presets of the releases that may have written a `sweep.json`, the newest first."""
    releases = [*itertools.accumulate(_read_changes().values(), operator.or_)]
    releases = [presets | {_COMPRESSION_PRESET: False} for presets in releases]
    return releases[:1] if "gradient_noise" in str(plan.get("cells")) else releases  # a setting that ff833ea3 added
