"""Settings that have had other names, in records, in presets and in the columns of tables."""

import json
import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import pandas as pd

_RENAMED = {"liars": "byzantine", "prior_adjustment": "logit_adjustment"}
_SAMPLED = "client_fraction"  # stood beside `participation`; at most one of the two was below 1


def rename_settings(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return setting → value with today's names; `None` stands for a setting that a run does not use."""
    renamed = {_RENAMED.get(name, name): value for name, value in values.items()}
    fraction = renamed.pop(_SAMPLED, None)
    if fraction is not None and renamed.get("participation") in (None, 1):
        renamed["participation"] = fraction
    return renamed


def rename_presets(presets: Mapping[str, Any]) -> dict[str, Any]:
    """Rename the settings in the flags and the recommended values that a sweep has recorded."""
    names = _RENAMED | {_SAMPLED: "participation"}
    pattern = rf"(?<!flagfile=)\b({'|'.join(names)})\b"
    return json.loads(re.sub(pattern, lambda name: names[name[0]], json.dumps(presets)))


def drop_class_thresholds(presets: Mapping[str, Any]) -> dict[str, Any]:
    """Remove the recommended values that applied from some number of classes on; the stored runs keep these values."""
    return {
        name: {key: x for key, x in preset.items() if not (isinstance(x, dict) and "min_classes" in x)}
        if isinstance(preset, dict)
        else preset
        for name, preset in presets.items()
    }


def rename_columns(table: pd.DataFrame) -> pd.DataFrame:
    """Return a table of a sweep with today's names, in which earlier and new rows may have been concatenated."""
    import pandas as pd  # slow to import

    for old, new in (_RENAMED | {_SAMPLED: "participation"}).items():
        if old not in table:
            continue
        if new in table:
            is_neutral = pd.to_numeric(table[new], errors="coerce").eq(1) & (old == _SAMPLED)
            is_replaced = (table[new].isna() | table[new].isin([""]) | is_neutral) & table[old].notna()
            is_replaced &= ~table[old].isin([""])
            table = table.assign(**{old: table[old].where(is_replaced, table[new])}).drop(columns=new)
        table = table.rename(columns={old: new})
    return table
