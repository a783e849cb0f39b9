"""Sentences that keep readers from ascribing a difference between runs to the wrong cause."""

from collections.abc import Collection, Sequence
from typing import Any

import numpy as np
import pandas as pd

from ddjax.algorithms import ALGORITHMS
from ddjax.reports.curves import SKEW, Curves, is_determined_by, list_differing, list_formula_flags
from ddjax.reports.datasets import has_several_datasets, list_dataset_settings
from ddjax.reports.decided import AS_DECIDED, AUTO, show_decided
from ddjax.reports.labels import name_setting, privacy_in_force, setting_title, short_title, values_as_run
from ddjax.reports.measures import report_measures
from ddjax.reports.read import NUMBERS, ResultTable, find_title, read_example_counts
from ddjax.reports.variables import WHOLE_RUN
from ddjax.settings.conditions import ABSENT, BINDING, PRIVACY, TRAINING, escapes_condition, find_withheld
from ddjax.settings.distillation_weight import describe_weight_rule
from ddjax.settings.record import DEFAULTS
from ddjax.settings.titles import legend_title
from ddjax.simulation.summaries import AXES, find_direction
from ddjax.text import format_count, join_with_and

_NOTABLE_SKEW = 0.05  # difference in the share of a device's largest class
_MOST_DETAILED = 3  # of more differing settings, a caption has only the names
_LONGEST_LISTING = 200  # characters; a setting whose values need more also has only its name


def describe_hidden_causes(results: ResultTable, runs: pd.DataFrame, stated: Sequence[str]) -> list[str]:
    """Return sentences on how the `runs` differ, apart from the settings that headings or labels have `stated`."""
    runs = results.cells.loc[runs.index]
    return [
        *_describe_conditions(results, runs, stated),
        *_describe_withheld_training(results, runs),
        *_describe_datasets(results, runs, stated),
        *_describe_differences(results, runs, stated),
        *_describe_automatic_values(runs, stated),
        *_describe_label_skew(results, runs, stated),
        *_describe_mixed_seeds(results, runs),
        *_describe_formulas(results, runs, stated),
        *_describe_weight_rules(runs),
        *_describe_seen_labels(results, runs),
        *_describe_scored_servers(results, runs),
        *_describe_outdated_runs(results, runs),
    ]


def describe_end(results: ResultTable, runs: pd.DataFrame) -> str:
    """Name the round of the runs' final values, which is `the last round` unless they stopped early or lack rows."""
    last = results.evaluations.groupby("cell")["round"].max().reindex(runs.index).dropna()
    planned = runs.reindex(columns=["rounds", NUMBERS.format("rounds")]).apply(pd.to_numeric, errors="coerce")
    is_early = last.lt(planned.max(axis=1)).any() and not results.titles  # a study stops at its target
    if last.empty or not (is_early or results.has_selected_rounds):
        return "the last round"
    if last.nunique() == 1:
        return f"round {last.max():,.0f}"
    return f"each run's last given round ({last.min():,.0f} to {last.max():,.0f})"


def _describe_conditions(results: ResultTable, runs: pd.DataFrame, stated: Sequence[str]) -> list[str]:
    """Return sentences on the meaning of ε, and on algorithms that lack a condition which is not stated."""
    kinds = privacy_in_force(runs)
    sentences = [f"ε is the {PRIVACY[kinds[0]]} privacy guarantee."] if len(kinds) == 1 and kinds[0] in stated else []
    for name in ABSENT:
        if name in (*stated, *results.picked, *BINDING, "delta", "clipping_norm") or name not in results.names:
            continue
        values = {*runs[name].where(runs.get(AS_DECIDED.format(name), "") != runs[name], "")}
        if not any(values):
            continue
        ran = values_as_run(runs, name)
        without = runs[(runs[name] == "") & (ran == str(DEFAULTS[name]))]
        algorithms = [
            algorithm
            for algorithm in without["algorithm"].unique()
            if algorithm not in {*runs.drop(without.index)["algorithm"]}
            and any(escapes_condition(algorithm, name, value) for value in values)
        ]
        titles = join_with_and([find_title(runs, algorithm) for algorithm in algorithms])
        if name == "compressor" and any(map(_may_compress_itself, algorithms)):
            sentences.append(f"The compressor did not apply to {titles}.")
        elif algorithms:
            sentences.append(f"{titles} ran with {ABSENT[name]}.")
    return sentences


def _may_compress_itself(algorithm: str) -> bool:
    entry = ALGORITHMS.own.get(algorithm.partition(":")[0])
    return not entry or "method" in entry.traits


def _describe_withheld_training(results: ResultTable, runs: pd.DataFrame) -> list[str]:
    names = [name for name in results.names if name in TRAINING and name not in results.picked]
    trained = runs[runs["device_steps"] != 0] if "device_steps" in runs else runs
    rows: Any = trained[["algorithm", *names]].drop_duplicates().to_dict("records")
    sentences = []
    for name, algorithms in find_withheld(rows, names).items():
        value, *further = {*runs[name]} - {""}
        setting = name_setting(name) if further else setting_title(runs, name, value)
        titles = [find_title(runs, algorithm) for algorithm in algorithms]
        sentences.append(f"The setting {setting} did not apply to {join_with_and(titles)}.")
    return sentences


def _list_unstated(results: ResultTable, runs: pd.DataFrame, stated: Sequence[str]) -> tuple[pd.DataFrame, list[str]]:
    """Return the runs with the decided values of the settings that are not `stated`, and those of these that differ."""
    runs = show_decided(runs, [name for name in results.names if name not in stated])
    # Unlike another setting that only some algorithms have, a condition such as compression sets them apart.
    imposed = [name for name in ABSENT if any(runs.get(AS_DECIDED.format(name), ())) and runs[name].nunique() > 1]
    return runs, [name for name in dict.fromkeys([*list_differing(results, runs), *imposed]) if name not in stated]


def _describe_datasets(results: ResultTable, runs: pd.DataFrame, stated: Sequence[str]) -> list[str]:
    """Give the settings that only follow the dataset, once for each dataset."""
    if not (implied := list_dataset_settings(results, runs)):
        return []
    runs, names = _list_unstated(results, runs, stated)
    names.sort(key=lambda name: name != "models")
    sentences = []
    for dataset, members in runs.groupby("dataset", sort=False):
        values = {name: members[name].max() for name in names if name in implied}  # any other value is blank
        texts = [f"{name_setting(name)} = {_format_briefly(runs, name, x)}" for name, x in values.items() if x]
        if texts:
            sentences.append(f"The runs on {setting_title(runs, 'dataset', str(dataset))} have {join_with_and(texts)}.")
    return sentences


def _describe_differences(results: ResultTable, runs: pd.DataFrame, stated: Sequence[str]) -> list[str]:
    implied = list_dataset_settings(results, runs)
    runs, names = _list_unstated(results, runs, stated)
    return _list_differences(runs, [name for name in names if name not in implied], stated)


def describe_changes_along(results: ResultTable, curves: Curves) -> list[str]:
    """Return a sentence on the settings that change along a curve, besides the one on the x axis."""
    runs, names = _list_unstated(results, results.cells.loc[curves.cells.index], curves.stated)
    changing = runs[names].groupby([curves.cells["curve"], runs["seed"]]).nunique().max() > 1
    return _list_differences(runs, [name for name in names if changing[name]], curves.stated)


def _list_differences(runs: pd.DataFrame, names: Sequence[str], stated: Sequence[str]) -> list[str]:
    texts = [name_setting(name) for name in names]
    if len(names) <= _MOST_DETAILED:
        pairs = zip(texts, (_list_values(runs, name, stated) for name in names), strict=True)
        texts = [text if len(listing) > _LONGEST_LISTING else f"{text} ({listing})" for text, listing in pairs]
    return [f"The runs also differ in {join_with_and(texts)}."] if names else []


def _describe_automatic_values(runs: pd.DataFrame, stated: Sequence[str]) -> list[str]:
    """Give the values for which `auto` stands in the labels."""
    sentences = []
    for name in dict.fromkeys(name for name in stated if AS_DECIDED.format(name) in runs):
        automatic = show_decided(runs[runs[name] == AUTO], [name])
        automatic = automatic[automatic[name] != AUTO]
        if len(automatic):
            listing = _list_values(automatic, name, [cause for cause in stated if cause != name])
            sentences.append(f"The automatic {name_setting(name)} was {listing}.")
    return sentences


def _describe_label_skew(results: ResultTable, runs: pd.DataFrame, stated: Sequence[str]) -> list[str]:
    """Give the label skew at both ends of the setting along which it varies most on a dataset, if it varies much."""
    if SKEW not in runs or runs[SKEW].isna().all():
        return []
    runs = runs[runs[SKEW].notna()]
    parts = {"On average": runs}
    if has_several_datasets(results, runs):
        datasets = runs.groupby("dataset", sort=False)
        parts = {f"On {setting_title(runs, 'dataset', str(name))}": members for name, members in datasets}
    sentences = []
    for opening, part in parts.items():
        means = {name: part.groupby(name)[SKEW].mean() for name in stated if name in {*part} - {SKEW, "seed"}}
        name = max(means, key=lambda name: np.ptp(means[name]), default="")
        if name and np.ptp(means[name]) >= _NOTABLE_SKEW:
            ends = means[name].idxmin(), means[name].idxmax()
            least, most = (f"{100 * means[name][end]:.0f} % with {setting_title(runs, name, str(end))}" for end in ends)
            sentences.append(f"{opening}, the largest class of a device has {least}, and {most}.")
    return sentences


def _describe_mixed_seeds(results: ResultTable, runs: pd.DataFrame) -> list[str]:
    """Name the user's columns of numbers that divide the seeds of a configuration into groups, as a setting would."""
    if not results.has_tables:
        return []
    builtin = "cell", "round", *results.names, *report_measures(results.metric)
    names = [name for name in results.evaluations if name not in builtin and find_direction(name) is None]
    is_constant = results.evaluations.groupby("cell")[names].nunique().max() == 1
    seeds = runs.groupby([name for name in results.names if name != "seed"])
    names = [name for name in names if is_constant[name] and seeds[name].nunique().between(2, seeds.size() - 1).any()]
    return [f"The means include seeds with different values of {', '.join(names)}."] if names else []


def _describe_formulas(results: ResultTable, runs: pd.DataFrame, stated: Sequence[str]) -> list[str]:
    """Name each setting that has one formula in `N` for all runs, and so changes with the number of devices."""
    names = [name for name in list_formula_flags(results, runs) if name not in stated]
    texts = [f"{name}={values[0]}" for name in names if len(values := [*{*runs[name]} - {""}]) == 1]
    return [f"The runs have {legend_title(', '.join(texts))}."] if texts else []


def _list_values(runs: pd.DataFrame, name: str, stated: Sequence[str]) -> str:
    """List the values of a setting, each with those of the `stated` settings that determine it."""
    if runs.loc[runs[name] != "", name].nunique() > 1:
        runs = runs[runs[name] != ""]
    named = [cause for cause in stated if cause == "algorithm" or len({*runs.get(cause, ())}) > 1]
    options = [[cause] for cause in named if runs[cause].all()]
    causes = next((causes for causes in (*options, named) if is_determined_by(runs, name, causes)), [])
    numbers = pd.to_numeric(runs[name], errors="coerce")
    if not causes and numbers.notna().all() and numbers.nunique() > _MOST_DETAILED:
        return f"between {_round_number(numbers.min())} and {_round_number(numbers.max())}"
    texts = []
    for value, members in runs.groupby(name, sort=False):
        text = _format_briefly(runs, name, str(value))
        titles = [
            ", ".join(setting_title(runs, cause, row[cause]) for cause in causes if row[cause])
            for row in members[causes].drop_duplicates().to_dict("records")
        ]
        texts.append(f"{text} for {join_with_and(titles)}" if any(titles) else text)
    return ("; " if causes else ", ").join(texts)


def _format_briefly(runs: pd.DataFrame, name: str, value: str) -> str:
    is_fraction = pd.to_numeric(value, errors="coerce") % 1 > 0
    return short_title(runs, name, _round_number(float(value)) if is_fraction else value)


def _round_number(number: float) -> str:
    """Format a whole number in full, and any other number with four significant digits."""
    return f"{number:.4g}" if number % 1 else f"{number:.0f}"


def _describe_weight_rules(runs: pd.DataFrame) -> list[str]:
    """Say whether the distillation weight was constant or had the Polyak limit, which can change results much."""
    if "polyak_limit" not in runs or "distillation_weight" not in runs:
        return []
    runs = runs[(runs["polyak_limit"] != "") & (runs["distillation_weight"] != "")]
    is_limited = pd.to_numeric(runs["polyak_limit"], errors="coerce") != 0
    sentences = []
    for limited, members in runs.groupby(is_limited, sort=False):
        weights = [text.removesuffix(".0") for text in members["distillation_weight"].unique()]
        names = [find_title(runs, algorithm) for algorithm in members["algorithm"].unique()]
        has_both_rules = is_limited[runs["algorithm"].isin(members["algorithm"])].nunique() > 1
        subject = "Some runs of " if has_both_rules else ""
        sentences.append(f"{subject}{join_with_and(names)} used {describe_weight_rule(weights, bool(limited))}.")
    return sentences


def _describe_seen_labels(results: ResultTable, runs: pd.DataFrame) -> list[str]:
    labelled = [name for name in runs.index if name in results.records and results.records[name].saw_labels]
    titles = [find_title(runs, algorithm) for algorithm in runs.loc[labelled, "algorithm"].unique()]
    return [f"{join_with_and(titles)} saw the labels of the reference set."] if titles else []


def _describe_scored_servers(results: ResultTable, runs: pd.DataFrame) -> list[str]:
    scored = [run for run in runs.index if run in results.records and results.records[run].scored_server_model]
    titles = [find_title(runs, algorithm) for algorithm in runs.loc[scored, "algorithm"].unique()]
    return [f"The scores of {join_with_and(titles)} are those of the server's model."] if titles else []


def _describe_outdated_runs(results: ResultTable, runs: pd.DataFrame) -> list[str]:
    outdated = [run for run in runs.index if run in results.records and results.records[run].outdated]
    titles = [find_title(runs, algorithm) for algorithm in runs.loc[outdated, "algorithm"].unique()]
    return [f"Results of {join_with_and(titles)} have an error that ddjax has since corrected."] if titles else []


def describe_redrawn_data(results: ResultTable) -> list[str]:
    """Return a sentence if the size of a held-out reference set varies, since the devices then get other examples."""
    runs = results.cells.reindex(columns=["reference_size", "reference_dataset"], fill_value="")
    held_out = runs[runs["reference_dataset"] == ""]
    if len({*held_out["reference_size"]} - {""}) < 2:
        return []
    return [
        "The reference set is held out before the data are divided, so a change of its size also redraws the "
        "private data of the devices."
    ]


def describe_shrinking_data(results: ResultTable, curves: Curves) -> list[str]:
    """Return a sentence if the x axis has the devices, and runs with more of them have fewer examples per device."""
    runs = curves.cells[(curves.cells["status"] == "done") & curves.cells.index.isin(results.folders)]
    sizes = set(runs.get("examples_per_device", ()))
    is_chosen = sizes and not sizes & {"", "0"} and (len(sizes) == 1 or "examples_per_device" in curves.naming)
    if curves.x != "devices" or runs.empty or is_chosen:
        return []
    ends = runs["x"].idxmin(), runs["x"].idxmax()
    (few, most), (many, least) = (
        (runs.at[end, "x"], read_example_counts(results.folders[end])["private_most"]) for end in ends
    )
    if least >= most:
        return []
    return [
        f"With more devices, each has fewer examples: {most:,} with {few:,g} devices, {least:,} with {many:,g}. The "
        "curves show both effects."
    ]


def describe_samples(results: ResultTable, runs: pd.DataFrame, is_final: bool = False) -> list[str]:
    """Say that some `runs` have scored a sample of their devices, in their last evaluation if `is_final`."""
    shown = results.sampled[results.sampled["cell"].isin(runs.index)]
    ends_with_sample = shown["is_last"].any()
    if is_final:
        shown = shown[shown["is_last"]]
    if shown.empty:
        return []
    when = "" if ends_with_sample else " before the last round"
    sizes = " or ".join(f"{size:,.0f}" for size in sorted(shown["evaluated_devices"].unique()))
    error = shown[f"{results.metric}_sampling_error"].max()
    amount = f"{100 * error:.2g} points" if results.metric == "accuracy" else f"{error:.2g}"
    return [
        f"Runs with more than {sizes} devices are scored on a random sample of {sizes}{when}; the standard error of a "
        f"run's mean {AXES[results.metric][0]} is at most {amount}."
    ]


def describe_run_warnings(results: ResultTable, curves: Curves, for_caption: bool = False) -> list[str]:
    """Repeat the runs' warnings, each with the curves that it concerns; a caption omits the advice after `;`."""
    concerned: dict[str, list[str]] = {}
    for run in curves.cells.index:
        for warning in results.records[run].warnings if run in results.records else ():
            fact = warning.removeprefix("weak setting: ").partition("; ")[0].replace("--", "")
            concerned.setdefault(fact if for_caption else warning, []).append(run)
    return [f"{name_runs(curves, runs, curves.cells)}: {warning}." for warning, runs in concerned.items()]


def name_runs(curves: Curves, runs: Collection[str], among: pd.DataFrame) -> str:
    """Name some `runs` by their curves and, if other runs `among` the drawn ones share these, by their x."""
    names = []
    for curve, members in among.groupby("curve"):
        affected = members[members.index.isin(runs)].sort_values("x", kind="stable")
        if affected.empty:
            continue
        name = legend_title(curves.labels[int(str(curve))])
        if curves.along and affected["x"].nunique() < members["x"].nunique():
            x = curves.along[0]
            first, *further = affected[x].unique()
            titles = [setting_title(members, x, first), *(short_title(members, x, value) for value in further)]
            name += f" at {', '.join(titles)}"
        names.append(name.removeprefix(" at "))
    return f"{'; '.join(names)} ({format_count(len(list_whole_runs(among.loc[[*runs]])), 'run')})"


def list_whole_runs(runs: pd.DataFrame) -> frozenset[str]:
    """Return the names of the runs; the rows of one run's architectures count once."""
    return frozenset(runs.get(WHOLE_RUN, runs.index))


def describe_axis_causes(curves: Curves) -> list[str]:
    """Name the settings that move a curve along a measured x axis, such as the spectral gap."""
    texts = []
    for name in curves.along if curves.x not in curves.along else ():
        values = ", ".join(short_title(curves.cells, name, value) for value in curves.cells[name].unique() if value)
        words = "the number of devices" if name == "devices" else name_setting(name)
        texts.append(words if len(values) > _LONGEST_LISTING else f"{words} ({values})")
    return [f"Along a curve, the runs differ in {join_with_and(texts)}."] if texts else []
