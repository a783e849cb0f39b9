"""Translation of the results that earlier releases stored: their rows of evaluations, and their owners' names."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from ddjax.simulation.divergence import FACTOR
from ddjax.storage.files import unescape_formula

if TYPE_CHECKING:
    import pandas as pd


def find_unmarked_divergence(evaluations: pd.DataFrame, revisions: pd.Series) -> pd.Index:
    """Return the regressions that count as done although their error grew; commit 442a648 had no divergence monitor.

    Args:
      evaluations: the rows of finished runs in the order of their rounds, with the run's name in `cell`.
      revisions: run name → its revision, which is 0 for that commit and for a run without a record.
    """
    errors = evaluations.groupby("cell")["mse"]
    has_grown = errors.last() > FACTOR * errors.first()
    grown = has_grown.index[has_grown]
    return grown[revisions[grown].to_numpy() == 0]


def fill_reference_bytes(columns: Mapping[str, np.ndarray]) -> np.ndarray:
    """Return the column `bytes_reference` of a run; rows that lack it had the same bytes as all other rows."""
    reference = columns.get("bytes_reference", np.zeros(1))
    largest = np.nan_to_num(reference).max()
    return np.nan_to_num(reference, nan=largest)


def restore_owners(config: Mapping[str, Any], owners: Sequence[str]) -> list[str]:
    """Return the names of a run's data owners; until commit 1987c40, a name like a formula was stored in quotes."""
    if config["revision"]:
        return [*owners]
    return [*map(unescape_formula, owners)]
