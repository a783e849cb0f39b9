"""Table of the classes that each device holds, which a run stores as `partition.csv`."""

from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import jax
import numpy as np

from ddjax.backend.offsets import list_rows
from ddjax.backend.sharding import to_host
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.inputs import privacy_level

_TARGET_BINS = 10


def partition_rows(experiment: Experiment) -> Iterator[dict[str, Any]]:
    """Yield a row of `partition.csv` for each device and each class that it holds, with the number of examples.

    In a multi-process run, every process must call this function.

    In regression, the column `target` replaces `class`. It holds intervals of the first target variable, whose edges
    are the deciles of that variable over the training data of all devices. Other targets of a user's loss all count
    as `any`, and so do all targets under differential privacy.
    """
    problem = experiment.problem
    y, sizes = jax.tree.map(to_host, (problem.y, problem.private_counts))
    targets = np.asarray(y)[list_rows(problem.private_indices, sizes)]
    column = "class"
    names = experiment.facts["classes"]
    if privacy_level(experiment.record):
        targets = np.zeros(len(targets), int)
        names = ["any"]
    elif experiment.facts["task"] == "own":
        targets = targets[:, 0] if names else np.zeros(len(targets), int)  # a packed label is the only word of its row
        column = "class" if names else "target"
        names = names or ["any"]
    elif names is None:
        scaling = experiment.facts["standardized"]["targets"]
        scale = np.ravel(scaling.get("scale", 1))[0]
        offset = np.ravel(scaling.get("offset", 0))[0]
        targets, names = _bin_targets(targets.reshape(len(targets), -1)[:, 0].astype(float) * scale + offset)
        column = "target"
    holders = np.repeat(np.arange(len(sizes)), sizes)
    pairs, counts = np.unique(targets.astype(np.int64) * len(sizes) + holders, return_counts=True)
    return (
        {"device": pair % len(sizes), column: names[pair // len(sizes)], "examples": count}
        for pair, count in zip(pairs.tolist(), counts.tolist(), strict=True)
    )


def _bin_targets(values: np.ndarray) -> tuple[np.ndarray, list[str]]:
    """Bin `values` at their deciles; return the bin index of each value, and a label such as `[0.5, 1.2)` per bin.

    The labels have enough digits to tell all bin edges apart.
    """
    edges = np.unique(np.quantile(values, np.linspace(0, 1, _TARGET_BINS + 1), method="inverted_cdf"))
    for digits in range(3, 18):
        ends = [f"{float(f'{edge:.{digits}g}'):.{max(digits, 7)}g}" for edge in edges]
        if len(set(ends)) == len(ends):
            break
    names = [f"[{low}, {high})" for low, high in pairwise(ends)] or [f"[{ends[0]}, {ends[0]})"]
    names[-1] = f"{names[-1][:-1]}]"
    return np.searchsorted(edges[1:-1], values, side="right"), names
