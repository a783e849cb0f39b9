"""Recognition of a sweep's runs on another node, whose processor may round the values of a grid differently.

The name of a run keeps the digest of its objects' source, except in a job array. A fingerprint needs the data, which
are read after planning. Tasks that start together cannot agree on a digest that covers their job's id.
"""

import collections
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ddjax.experiments.sweep_runs import SweepRun, hashed_run_name, split_copy
from ddjax.storage.changes.traces import list_traced_uses

_LONG_NUMBER = re.compile(r"\d+\.\d{12,}(?:e[+-]\d+)?")


def name_for_job_array(runs: Sequence[SweepRun]) -> list[SweepRun]:
    """Give runs the names on which tasks agree that start together, before any of them has written the plan.

    These names leave out the last digits of numbers, and the digests of objects that are compared by their traces. Such
    a digest may cover a value that differs between tasks, such as a job's id.
    """
    renamed = []
    for run in runs:
        values = {name: _round_numbers(value) for name, value in run.values.items()}
        if "include" in values:
            traced = {use.name for use in list_traced_uses(run.settings)}
            parts = [part for part in values["include"].split(",") if part.partition(":")[0] not in traced]
            values["include"] = ",".join(parts)
        name = run.name if values == run.values else hashed_run_name(values) + split_copy(run.name)[1]
        renamed.append(run._replace(name=name))
    are_distinct = len({run.name for run in renamed}) == len(runs)
    return renamed if are_distinct else [*runs]


def adopt_planned_values(saved: Mapping[str, dict[str, Any]], runs: Sequence[SweepRun]) -> dict[str, dict[str, Any]]:
    """In name → values of stored runs, replace each value that differs from a planned one only by rounding."""
    planned = {item for run in runs for item in run.values.items() if isinstance(item[1], float | str)}
    stored = {item for values in saved.values() for item in values.items() if isinstance(item[1], float | str)}
    candidates = collections.defaultdict(list)
    for setting, value in planned - stored:
        candidates[setting].append(value)
    adopted = {name: dict(values) for name, values in saved.items()}
    for setting, old in stored - planned:
        matches = [new for new in candidates[setting] if _differs_by_rounding(old, new)]
        for values in adopted.values() if len(matches) == 1 else ():
            if values.get(setting) == old:
                values[setting] = matches[0]
    return adopted


def _differs_by_rounding(first: float | str, second: float | str) -> bool:
    if isinstance(first, str) or isinstance(second, str):
        return _round_numbers(first) == _round_numbers(second)
    with np.errstate(over="ignore"):
        are_single = all(float(np.float32(value)) == value for value in (first, second))  # as from `jnp.logspace`
    return math.isclose(first, second, rel_tol=1e-6 if are_single else 1e-13)


def _round_numbers(value: Any) -> Any:
    """Round a number, or those in a specification such as `top_k:0.09999999999999999`, to twelve digits."""
    if isinstance(value, str):
        return _LONG_NUMBER.sub(lambda match: str(_round_numbers(float(match[0]))), value)
    return float(f"{value:.12g}") if isinstance(value, float) else value
