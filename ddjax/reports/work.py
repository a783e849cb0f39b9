"""The local work that runs did, and the sentence that states it if the compared runs did not all do the same."""

from collections.abc import Iterable, Mapping

import numpy as np
import pandas as pd

from ddjax.algorithms import ALGORITHMS
from ddjax.reports.curves import Curves
from ddjax.reports.read import ResultTable
from ddjax.settings.titles import legend_title
from ddjax.text import join_with_and

_EQUAL = 1.1  # ratio up to which two amounts count as equal, since participation and coins are random
_AMOUNTS = ["steps", "examples"]


def measure_work(results: ResultTable) -> pd.DataFrame:
    """Return the `rounds` of each finished run, and its gradient `steps` and their `examples` per device and round.

    An amount that the results lack is NaN.
    """
    last = results.evaluations.drop_duplicates("cell", keep="last").set_index("cell")
    runs = results.cells.reindex(last.index)
    devices = pd.to_numeric(runs["devices"], errors="coerce")
    if results.titles:  # a study, which counts the steps of pooled training once for each device
        totals = last.reindex(columns=["gradient_evaluations", "examples"]).set_axis(_AMOUNTS, axis=1)
        return _share_totals(totals, devices, last["round"])
    counts = last.reindex(columns=["device_steps", "examples_per_step"])
    pooled = [entry.name for entry in ALGORITHMS.summarize(builtin=True) if "pooled" in entry.traits]
    steps = counts["device_steps"] * devices.where(runs["algorithm"].isin(pooled), 1)
    examples = counts["device_steps"] * counts["examples_per_step"]
    return _share_totals(pd.DataFrame({"steps": steps, "examples": examples}), devices, last["round"])


def _share_totals(totals: pd.DataFrame, devices: pd.Series, rounds: pd.Series) -> pd.DataFrame:
    return totals.where(totals > 0).div(devices * rounds, axis=0).assign(rounds=rounds)


def average_work(work: pd.DataFrame, groups: Mapping[str, pd.Index]) -> pd.DataFrame:
    """Return the mean of `measure_work` for each group of runs that takes steps; `groups` maps a title to its runs."""
    means = pd.DataFrame([work.reindex(runs).mean() for runs in groups.values()], [*groups], work.columns)
    return means[means["steps"].notna()]


def is_unequal(work: pd.DataFrame, in_total: bool = False) -> bool:
    """Return whether the rows of `average_work` differ in their work per round, and with `in_total` also in all."""
    per_round = work[_AMOUNTS]
    amounts = [per_round, per_round.mul(work["rounds"], axis=0)] if in_total else [per_round]
    return all((table.max() > _EQUAL * table.min()).any() for table in amounts)


def describe_work(comparisons: Iterable[pd.DataFrame]) -> list[str]:
    """State the work of each row relative to one row; each of the `comparisons` is a result of `average_work`."""
    ratios: dict[str, list[pd.DataFrame]] = {}
    unequal = [work for work in comparisons if is_unequal(work)]
    if not unequal:
        return []
    # The row that is nearest to one step per round is the easiest to imagine.
    distances = pd.concat([np.log(work["steps"]).abs() for work in unequal]).groupby(level=0, sort=False).mean()
    for work in unequal:
        baseline = str(distances[distances.index.isin(work.index)].round(1).idxmin())
        ratios.setdefault(baseline, []).append(work[_AMOUNTS] / work.loc[baseline, _AMOUNTS])
    return [_state_ratios(baseline, pd.concat(tables)) for baseline, tables in ratios.items()]


def _state_ratios(baseline: str, ratios: pd.DataFrame) -> str:
    rows: dict[str, list[str]] = {}
    for title, values in ratios.groupby(level=0, sort=False):
        parts = [f"{_format_range(values['steps'])} the steps"] if _differs(values["steps"]) else []
        if _differs(values["examples"] / values["steps"]):
            parts.append(f"{_format_range(values['examples'])} the examples")
        if parts:
            rows.setdefault(" and ".join(parts), []).append(str(title))
    clauses = [f"{join_with_and(titles)} took {amount}" for amount, titles in rows.items()]
    return f"Compared with {baseline}, per device and round, {'; '.join(clauses)}."


def _differs(ratios: pd.Series) -> bool:
    # Of two rows that differ from each other, one differs from the baseline by more than the root.
    return bool(np.log(ratios).abs().max() > np.log(_EQUAL) / 2)


def _format_range(ratios: pd.Series) -> str:
    ends = dict.fromkeys(_format_ratio(ratio) for ratio in (ratios.min(), ratios.max()))
    return f"{' to '.join(ends)} times"


def _format_ratio(ratio: float) -> str:
    if ratio < 0.4:
        return f"1/{_format_ratio(1 / ratio)}"
    return f"{ratio:,.0f}" if ratio >= 10 else f"{ratio:.2g}"


def describe_work_of_curves(results: ResultTable, curves: Curves, runs: pd.DataFrame) -> list[str]:
    """State the work of the curves with these `runs`, as compared within each panel and at each place on the x axis."""
    if runs["curve"].nunique() < 2:
        return []
    work = measure_work(results)
    parts = [runs]
    for axis in "panel", "x":  # a run without a value stands beside all values
        parts = [
            part[part[axis].isna() | (part[axis] == value)]
            for part in parts
            for value in [*part[axis].dropna().unique()] or [None]
        ]
    titles = [*map(legend_title, curves.labels)]
    groups = ({titles[int(str(curve))]: members.index for curve, members in part.groupby("curve")} for part in parts)
    return describe_work(average_work(work, group) for group in groups)
