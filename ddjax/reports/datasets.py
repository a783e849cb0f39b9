"""What belongs to each dataset in results on several: its model, its device count, its defaults and its target."""

import pandas as pd

from ddjax.reports.decided import show_decided
from ddjax.reports.read import VERSION, ResultTable
from ddjax.settings.conditions import BINDING
from ddjax.settings.grids import LABEL


def has_several_datasets(results: ResultTable, runs: pd.DataFrame) -> bool:
    """Return whether these runs trained on more than one dataset."""
    return "dataset" in results.names and runs["dataset"].nunique() > 1


def list_dataset_settings(results: ResultTable, runs: pd.DataFrame) -> list[str]:
    """List the settings that have one value on each dataset, in the runs that use them; empty with one dataset."""
    if not has_several_datasets(results, runs):
        return []
    # Labels always state privacy, attacks and versions of code.
    names = [name for name in results.names if name not in ("dataset", "algorithm", LABEL, VERSION, *BINDING)]
    values = show_decided(results.cells.loc[runs.index], names)
    is_constant = values.groupby(["dataset", "algorithm"])[names].nunique().max() == 1
    is_shared = values[names].where(values[names] != "").groupby(values["dataset"]).nunique().max() <= 1
    return [name for name in names if is_constant[name] and is_shared[name]]


def list_dataset_targets(results: ResultTable) -> dict[str, list[float]]:
    """Return dataset → the target accuracies of its runs, unless the user has given the report other targets."""
    has_accuracies = "target_accuracy" in results.names and not results.target_score
    if not (has_accuracies and has_several_datasets(results, results.cells)):
        return {}
    texts = results.cells.set_index("dataset")["target_accuracy"].str.split(",").explode()
    targets = pd.to_numeric(texts).dropna()
    if {*targets} != {*results.targets}:
        return {}
    return {str(dataset): sorted({*values}) for dataset, values in targets.groupby(level=0, sort=False)}
