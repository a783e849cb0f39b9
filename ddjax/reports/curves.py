"""Groups the runs of sweeps into the curves that a report plots, labels them, and summarizes them over seeds."""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from ddjax.errors import InputError
from ddjax.reports.curve_labels import LEADING, join_parts, keep_unique_labels, label_curves, mark_missing_conditions
from ddjax.reports.datasets import list_dataset_settings
from ddjax.reports.figures.looks import Look, assign_looks, join_rule, separate_dashes
from ddjax.reports.figures.panels import measure_spread
from ddjax.reports.labels import short_title
from ddjax.reports.read import NUMBERS, VERSION, ResultTable
from ddjax.reports.variables import has_blank_value
from ddjax.settings.conditions import BINDING, escapes_condition
from ddjax.settings.device_counts import is_formula
from ddjax.settings.equal_work import WORK
from ddjax.settings.fields import builtin_fields
from ddjax.settings.grids import LABEL
from ddjax.settings.settings import Settings
from ddjax.settings.titles import format_value, label_names_algorithm

_FIELDS = builtin_fields(Settings)
_EXECUTION = {name for name, field in _FIELDS.items() if field.section == "Execution"}
# Captions state the Polyak limit in a sentence of its own, and `VERSION` shows a change of included code.
_NO_CAUSES = ("seed", "target_accuracy", "polyak_limit", "include")
GAP, SKEW = "spectral_gap", "label_skew"
# A measured property of a run that can be an x axis → the flags, besides the devices, that change it along a curve.
PROPERTIES = {GAP: ("topology", "mixing_weights"), SKEW: ("partition", "dirichlet_alpha")}


class Curves(NamedTuple):
    """Runs of a sweep, grouped into the curves that a report plots.

    Attributes:
      x: name of the flag whose values are plotted on the x axis; empty if there is no such flag.
      naming: flags whose values distinguish curves.
      labels: labels of the curves.
      cells: table of the runs, with three more columns: `curve` (the number of the curve), `x` (the run's place on the
        x axis) and `panel` (its value of the flag that divides the panels). The last two are NaN if the run does not
        use their flags.
      looks: the colour, the dashes and the marker of each curve.
      parts: for each curve, flag → its part of the label.
      stated: the flags that the labels, the x axis or the titles of the panels show.
      categories: the names of the places on the x axis, if its flag is not numeric.
      hue: the flag that the colours show.
      along: the flags that change along a curve.
      notes: a sentence with the stated flags that a user's labels stand for, if there are any.
    """

    x: str
    naming: list[str]
    labels: list[str]
    cells: pd.DataFrame
    looks: list[Look]
    parts: Sequence[Mapping[str, str]] = ()
    stated: Sequence[str] = ()
    categories: Sequence[str] = ()
    hue: str = "algorithm"
    along: Sequence[str] = ()
    notes: Sequence[str] = ()


def _to_finite_numbers(column: pd.Series) -> pd.Series:
    numbers = pd.to_numeric(column, errors="coerce")
    return numbers.where(np.isfinite(numbers))


def is_determined_by(runs: pd.DataFrame, name: str, by: list[str]) -> bool:
    """Return whether runs with the same values of the flags `by` also have the same value of the flag `name`."""
    return name in by or len(runs.drop_duplicates([*by, name])) == (len(runs.drop_duplicates(by)) if by else 1)


def _has_common_values(runs: pd.DataFrame, name: str, by: list[str]) -> bool:
    """Return whether the groups of runs with equal flags `by` that use the flag `name` all share one of its values."""
    return bool(set.intersection(*runs[runs[name] != ""].groupby(by)[name].agg(set)))


def must_be_stated(runs: pd.DataFrame, name: str) -> bool:
    """Return whether runs differ in privacy, attack or version of an input, which even the algorithm must not imply."""
    if name not in (VERSION, *BINDING):
        return False
    values = {*runs[name]} - {""}
    without = {*runs.loc[runs[name] == "", "algorithm"]}
    return len(values) > 1 or any(escapes_condition(spec, name, value) for spec in without for value in values)


def list_unequal_work(results: ResultTable, runs: pd.DataFrame) -> list[str]:
    """List the flags by which runs differ in their local work, their optimizer or their private examples."""
    work = runs.reindex(columns=[*WORK], fill_value="").replace({"local_epochs": {"0": ""}})
    lengths = ["local_steps", "local_epochs"]
    names = lengths if len({*(work[lengths[0]] + ":" + work[lengths[1]])} - {":"}) > 1 else []
    names += ["optimizer"] if len({*work["optimizer"]} - {""}) > 1 else []
    names += ["reference_dataset"] if work["reference_dataset"].eq("none").nunique() > 1 else []
    return [name for name in names if work[name].any() and name not in results.picked]


def list_differing(results: ResultTable, runs: pd.DataFrame) -> list[str]:
    """List the flags that may cause differences between these runs; a flag that only some algorithms have does not."""
    names = []
    for name in results.names:
        if name in (*_NO_CAUSES, *_EXECUTION, *results.picked):
            continue
        values = {*runs[name]} - {""}
        is_set = len(values) == 1 and name in _FIELDS and values != {str(_FIELDS[name].default)}
        if _count_related_values(results, runs[name]) > 1 or (is_set and has_blank_value(runs, name).any()):
            names.append(name)
    return names


def _count_related_values(results: ResultTable, values: pd.Series) -> int:
    """Count the values of a setting; parameters of the user's different entries share nothing but their name."""
    values = values[values != ""]
    if values.name in _FIELDS or values.empty:
        return values.nunique()
    owners = [
        results.records[run].owners.get(str(values.name), "") if run in results.records else "" for run in values.index
    ]
    return values.groupby(np.array(owners)).nunique().max()


def _list_varying(results: ResultTable, runs: pd.DataFrame) -> list[str]:
    varying = [name for name in results.names if name not in ("seed", "target_accuracy") and runs[name].nunique() > 1]
    # Other flags usually determine a flag that --select chose, and the optimizer determines the default limit.
    return sorted(varying, key=lambda name: (name in ("polyak_limit", "include"), name in results.picked))


def _is_numeric(texts: pd.Series) -> bool:
    """Return whether the values that are not blank are several numbers."""
    numbers = _to_finite_numbers(texts)
    return texts.name != LABEL and numbers.nunique() > 1 and bool((numbers.notna() == (texts != "")).all())


def _read_axis(results: ResultTable, x: str) -> pd.DataFrame:
    """Return the runs with those texts of the flag `x` that have its numbers, such as `0.1` for `flip:0.1`."""
    runs = results.cells
    if x not in results.names or (runs[x] == "").all():
        return runs
    if (numbers := NUMBERS.format(x)) in runs:
        runs = runs.assign(**{x: runs[numbers].fillna(runs[x])})
        runs = runs.drop_duplicates(results.names)  # a formula may give a number that is listed too
    parts = runs.loc[runs[x] != "", x].str.partition(":")
    has_prefix = parts[1].eq(":").all() and parts[0].nunique() == 1 and _to_finite_numbers(parts[0]).isna().all()
    if has_prefix and _to_finite_numbers(parts[2]).notna().all():
        return runs.assign(**{x: parts[2].reindex(runs.index, fill_value="")})
    return runs


def _list_numeric_axes(results: ResultTable, runs: pd.DataFrame) -> tuple[dict[str, pd.Series], list[str]]:
    """Return flag → the places of the runs, for each flag that suits a numeric axis; and the other flags that vary.

    A flag that is either off or has one value, as in `--epsilon=0,8`, has the place 0 where it is off.
    """
    varying = _list_varying(results, runs)
    axes = {name: _to_finite_numbers(runs[name]) for name in varying if _is_numeric(runs[name])}
    categorical = [name for name in varying if name not in axes]
    blank = runs[categorical] == ""
    for name in categorical:
        # Flags that are blank in the same runs belong together, like `delta` and `epsilon`.
        independent = [flag for flag in categorical if not blank[flag].equals(blank[name])]
        numbers = _to_finite_numbers(runs[name])
        if numbers[~blank[name]].notna().all() and not is_determined_by(runs, name, independent):
            groups = [runs[flag] for flag in independent] or np.zeros(len(runs))
            axes[name] = numbers.mask(blank[name] & (~blank[name]).groupby(groups).transform("any"), 0.0)
    return axes, categorical


def find_curves(results: ResultTable, x: str = "") -> Curves:
    """Group the runs into the curves of a report, with the numeric flag `x` on the x axis; by default, choose one.

    Raises:
      InputError: the flag `x` is not numeric, or has only one value.
    """
    runs = _read_axis(results, x)
    axes, categorical = _list_numeric_axes(results, runs)
    if x and x not in axes:
        raise InputError(
            f"x must be a numeric flag with several values, got {x!r}; accepted: {', '.join(axes) or 'none'}"
        )
    if not x:
        numeric = [name for name in axes if name not in categorical]
        free = [name for name in numeric if name not in _EXECUTION and not is_determined_by(runs, name, categorical)]
        free = [name for name in free if all(format_value(name, value) == value for value in runs[name].unique())]
        # If each grid has its own values of a setting, columns by that setting would be mostly empty.
        grids = [name for name in ("algorithm", LABEL) if name in results.names]
        free = [name for name in free if _has_common_values(runs, name, grids)]
        has_counts = "devices" in numeric and "devices" not in list_dataset_settings(results, runs)
        x = "devices" if has_counts else next(iter(free), "")
    runs = runs.assign(x=axes[x] if x else math.nan, panel=None)
    return _add_looks(results, _group_runs(results, runs, x, [x] if x else []))


def arrange_curves(results: ResultTable, x: str = "", hue: str = "", style: str = "", col: str = "") -> Curves:
    """Group the runs into curves as `ddjax.plot` is asked to; `x` is a flag, one of `PROPERTIES`, or empty."""
    runs = _read_axis(results, x).assign(x=math.nan, panel=_place_by_value(results.cells, col) if col else None)
    axes = [x] if x else []
    categories: list[str] = []
    if x in PROPERTIES and x not in results.names:  # a user's setting may have this name
        axes = _choose_causes(runs, x, (hue, style, col))
        configurations = runs.groupby([name for name in results.names if name != "seed"], sort=False)
        runs["x"] = configurations[x].transform("mean")  # random graphs and partitions depend on the seed
    elif x and (numbers := _list_numeric_axes(results, runs)[0].get(x)) is not None and not _has_words(runs, x):
        runs["x"] = numbers
    elif x:
        runs[x] = results.cells[x]
        places = _place_by_value(runs, x)
        values = [*places.dropna().unique()]
        if not values:
            raise InputError(f"no run uses the setting {x}")
        runs["x"] = places.map({value: number for number, value in enumerate(values)}).astype(float)
        categories = [short_title(runs, x, value) for value in values]
        categories = categories if len({*categories}) == len(values) else values
    curves = _group_runs(results, runs, x, axes, [name for name in (hue, style) if name], col)
    return _add_looks(results, curves._replace(categories=categories), hue, style, col)


def _has_words(runs: pd.DataFrame, name: str) -> bool:
    """Return whether a flag has a number that stands for a word, such as the batch size 0 for all examples."""
    return any(format_value(name, value) != value for value in runs[name].unique())


def _place_by_value(runs: pd.DataFrame, name: str) -> pd.Series:
    return runs[name].astype(object).where((runs[name] != "") | has_blank_value(runs, name), None)


def _choose_causes(runs: pd.DataFrame, x: str, reserved: Collection[str]) -> list[str]:
    """Return the flags that change along a curve against one of `PROPERTIES`: its own, or else the devices."""
    runs = runs[runs[x].notna()]
    names = [name for name in (*PROPERTIES[x], "devices") if name in runs and name not in reserved]
    names = [name for name in names if runs[name].nunique() > 1]
    return [name for name in names if name != "devices"] or names


def _group_runs(
    results: ResultTable, runs: pd.DataFrame, x: str, along: list[str], chosen: Sequence[str] = (), col: str = ""
) -> Curves:
    """Make a curve of each group of runs that differ only in their seed, their panel and the flags `along` the x axis.

    The flags that the user has `chosen` for colours and dashes tell curves apart in any case.
    """
    axes = [*along, col] if col else along
    naming = _choose_naming(
        results, runs, axes, [name for name in chosen if name != col], along if x in PROPERTIES else ["x"]
    )
    # Runs that do not use x are a curve of their own, such as those without differential privacy.
    keys = [*naming, runs["x"].isna(), runs["panel"].isna().rename("is_everywhere")]
    runs["curve"] = runs.groupby(keys, sort=False).ngroup()
    labelled = naming if "algorithm" in (*naming, *axes) else ["algorithm", *naming]
    implied = list_dataset_settings(results, runs)
    further = [*_list_confounders(results, runs, [*labelled, *axes]), *list_unequal_work(results, runs)]
    further = [name for name in dict.fromkeys(further) if name not in (*labelled, *axes, *implied)]
    labelled = [*labelled, *(name for name in further if is_determined_by(runs, name, ["curve"]))]
    labelled += [name for name in list_formula_flags(results, runs) if name not in (*labelled, *axes)]
    parts = label_curves(_pick_first_runs(runs), labelled)
    mark_missing_conditions(results, runs, parts, naming, {"x": x, "panel": col})
    parts, notes = keep_unique_labels(parts, chosen)
    return Curves(x, naming, [*map(join_parts, parts)], runs, [], parts, [*labelled, *axes], along=along, notes=notes)


def _pick_first_runs(runs: pd.DataFrame) -> pd.DataFrame:
    return runs.sort_values("curve", kind="stable").drop_duplicates("curve")


def _choose_naming(
    results: ResultTable, runs: pd.DataFrame, axes: Sequence[str], chosen: Sequence[str], places: Sequence[str]
) -> list[str]:
    """Return flags that tell apart the runs with one panel and the same columns `places`, apart from their seeds."""
    varying = _list_varying(results, runs)
    has_labels = LABEL in results.names and runs[LABEL].any()
    naming = [name for name in ("algorithm", LABEL) if (name in varying or has_labels) and name not in axes]
    naming += [name for name in dict.fromkeys(chosen) if name not in naming]
    if "dataset" in varying and "dataset" not in (*axes, *naming):  # no model or device count may stand for it
        naming.append("dataset")
    stated = [name for name in varying if must_be_stated(results.cells, name)]
    for name in _order_flags(runs, varying, stated):
        causes = ["panel", *places, *(() if name in stated else naming)]
        if name not in (*axes, *naming) and not is_determined_by(runs, name, causes):
            naming.append(name)
    return naming


def _add_looks(results: ResultTable, curves: Curves, hue: str = "", style: str = "", col: str = "") -> Curves:
    """Give the curves their colours, dashes and markers."""
    rules = [*filter(None, results.levels.get("consensus", ()))]
    is_shown_otherwise = "consensus" in (style, col, *curves.along, *results.picked)
    colors_rules = not hue and len(rules) > 1 and not is_shown_otherwise
    colors_labels = not hue and LABEL in curves.naming and style != LABEL
    hue = hue or _choose_hue(results, curves.cells, curves.naming, [*curves.along, col, style])
    styles = [name for name in dict.fromkeys([style, *curves.naming]) if name == style or name != hue]
    styles = [name for name in styles if name not in ("", col)]
    first_runs = _pick_first_runs(curves.cells)
    levels = {**results.levels}
    if colors_rules and hue == "algorithm":
        algorithms = first_runs.loc[first_runs["consensus"] != "", hue].unique()
        levels[hue] = [*levels.get(hue, ()), *(join_rule(name, rule) for name in algorithms for rule in rules)]
        first_runs = first_runs.assign(
            algorithm=[*map(join_rule, first_runs[hue], first_runs["consensus"], strict=True)]
        )
        styles = [name for name in styles if name != "consensus"]
    if colors_labels and hue == "algorithm":  # the first label of an algorithm keeps that algorithm's colour
        labels = first_runs[LABEL]
        is_further = label_names_algorithm(first_runs) & (labels != labels.groupby(first_runs[hue]).transform("first"))
        first_runs = first_runs.assign(algorithm=first_runs[hue].mask(is_further, labels))
        styles = [name for name in styles if name != LABEL or not label_names_algorithm(first_runs)[labels != ""].all()]
    variables = first_runs[[*dict.fromkeys([hue, *styles])]].to_dict("records")
    looks = assign_looks(variables, hue, styles, levels, has_lines=not curves.categories)
    if curves.x:
        looks = separate_dashes(looks, [*first_runs.loc[first_runs["x"].isna(), "curve"]])
    return curves._replace(looks=looks, hue=hue)


def list_formula_flags(results: ResultTable, runs: pd.DataFrame) -> list[str]:
    """List the flags that some of these runs have as a formula in `N`."""
    return [name for name in results.names if any(is_formula(name, value) for value in runs[name].unique())]


def _order_flags(runs: pd.DataFrame, names: Sequence[str], stated: Sequence[str] = ()) -> list[str]:
    """Sort flags by how well they name a curve."""
    first = [name for name in LEADING if name in names and name != VERSION]
    categorical = [name for name in names if not _is_numeric(runs[name])]
    return [*dict.fromkeys([*first, *stated, *categorical, *names])]


def _list_confounders(results: ResultTable, runs: pd.DataFrame, stated: Sequence[str]) -> list[str]:
    """List the further flags in which curves of one algorithm differ, so that a label names all possible causes."""
    if LABEL in stated:  # the user has named the curves
        return []
    names = [name for name in list_differing(results, runs) if name not in stated]
    names = [name for name in names if not is_determined_by(runs, name, ["algorithm", "x", "panel"])]
    return [name for name in names if is_determined_by(runs, name, ["curve"])]


def _choose_hue(results: ResultTable, runs: pd.DataFrame, naming: Sequence[str], reserved: Collection[str]) -> str:
    """Return the algorithm or, in a sweep of one algorithm, the next flag; leaving out runs does not change this."""
    filtered = [name for name in results.levels if runs[name].nunique() == 1 and name not in (*_NO_CAUSES, *_EXECUTION)]
    names = [name for name in results.names if name in (*naming, *filtered) and name not in reserved]
    if "algorithm" not in results.levels:
        names = [name for name in names if name != "algorithm"]
    levels = pd.DataFrame({name: pd.Series(results.levels.get(name, runs[name].unique())) for name in names})
    return next(iter(_order_flags(levels.fillna(""), names)), "algorithm")


def summarize_seeds(cells: pd.DataFrame, measures: Iterable[str], spread: str = "ci") -> pd.DataFrame:
    """Aggregate the table of runs `cells` over seeds, into one row per plotted curve and x value.

    A row counts the `done`, `diverged` and `failed` runs. For each column in `measures`, such as `accuracy`, it has the
    mean over the `done` runs, `± accuracy` (see `measure_spread`), `least accuracy` and `most accuracy`.

    A column such as `to 0.9` holds the traffic needed to reach 90 % accuracy. Its mean is NaN if any seed diverged or
    finished without reaching that accuracy.
    """
    rows = []
    for (curve, x), group in cells.groupby(["curve", "x"], dropna=False):
        counts = {status: int((group["status"] == status).sum()) for status in ("done", "diverged", "failed")}
        row: dict[str, Any] = {"curve": curve, "x": x, **counts}
        for measure in measures:
            chosen = group["status"] != "failed" if measure.startswith("to ") else group["status"] == "done"
            values = group.loc[chosen, measure].to_numpy(float)
            row[measure], row[f"± {measure}"] = measure_spread(values, spread)
            row[f"least {measure}"], row[f"most {measure}"] = _seed_range(values)
        rows.append(row)
    return pd.DataFrame(rows)


def _seed_range(values: np.ndarray) -> tuple[Any, Any]:
    """Return the minimum and the maximum of `values` `[seeds, …]` over seeds; NaN if there are no seeds."""
    return (values.min(0), values.max(0)) if len(values) else (math.nan, math.nan)


def pick_target(cells: pd.DataFrame) -> list[float]:
    """Pick a target accuracy for comparing the traffic of plotted curves; return it in a list, which may be empty.

    The target is the largest multiple of 0.05 that at least two curves reach. A curve reaches an accuracy if, at some x
    value, all its seeds end with at least that accuracy. Curves without traffic are ignored; if only one curve has
    traffic, that curve sets the target.
    """
    ran = cells[(cells["status"] != "failed") & ~cells["curve"].isin(silent_curves(cells))]
    least = ran.fillna({"accuracy": 0}).groupby(["curve", "x"], dropna=False)["accuracy"].min()
    best = least.groupby("curve").max().sort_values()
    target = math.floor(20 * best.iloc[-min(2, len(best))] + 1e-9) / 20 if len(best) else 0
    return [target] if target else []


def summarize_by_round(results: ResultTable, runs: pd.DataFrame, x: str, y: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the `[T]` means of the column `x` and the `[seeds, T]` values of `y`, for the finished ones of these runs.

    Both are NaN in a round in which some run was not evaluated.
    """
    rows = results.evaluations[results.evaluations["cell"].isin(runs.index[runs["status"] == "done"])]
    seeds, names = pd.factorize(rows["cell"])
    steps, rounds = pd.factorize(rows["round"], sort=True)
    table = np.full((2, max(len(names), 1), len(rounds)), math.nan)
    table[:, seeds, steps] = rows[x].to_numpy(float), rows[y].to_numpy(float)
    return table[0].mean(0), table[1]


def silent_curves(cells: pd.DataFrame) -> set[int]:
    """Return the indices of the plotted curves whose runs have no traffic."""
    sent = cells.groupby("curve")["megabytes"].max()
    return set(sent.index[sent == 0])
