"""The runs of a convergence study as a `ResultTable`, from which `ddjax.plot` draws."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from ddjax.errors import InputError
from ddjax.reports.read import ResultTable, list_levels
from ddjax.reports.record import explain_read_errors, format_as_texts, read_texts
from ddjax.storage.files import find_newest
from ddjax.studies.settings import COSTS
from ddjax.theory.wording import QUANTITIES, find_fit

_REMEDY = "; to write it, repeat the command of the study"
_GRADIENT = "gradient_norm_sq"  # the name of `gradient_norm_sq_mean` in `Study.curves`


def read_study(folder: Path) -> ResultTable:
    """Read the tables in the folder of a study; raise `InputError` if one is missing or damaged."""
    if missing := [name for name in ("runs.csv", "convergence.csv", "summary.json") if not (folder / name).exists()]:
        raise InputError(f"the study in {str(folder)!r} has no {missing[0]}{_REMEDY}")
    with explain_read_errors(find_newest(folder / "runs.csv"), _REMEDY) as path:
        runs = read_texts(path, "algorithm", "seed")
    with explain_read_errors(folder / "summary.json", _REMEDY) as path:
        summary = json.loads(path.read_text("utf-8"))
    with explain_read_errors(find_newest(folder / "convergence.csv"), _REMEDY) as path:
        rows = read_texts(path, "curve", "seed", "round").drop(columns=["curve", "seed"])
        return tabulate_study(runs, rows.replace("", "nan").astype(float), summary)


def tabulate_study(runs: pd.DataFrame, rows: pd.DataFrame, summary: Mapping[str, Any]) -> ResultTable:
    """Make the table of a study.

    Args:
      runs: `Study.runs`, whose settings end with the seed.
      rows: the `round` and the quantities of all measurements, run after run, each from round 0.
      summary: the content of `summary.json`.
    """
    results: Sequence[Mapping[str, Any]] = [curve for curve in summary["curves"] for _ in curve["seeds"]]
    owners = (rows["round"] == 0).cumsum().to_numpy() - 1
    if not len(runs) == len(results) == owners.max() + 1:
        raise ValueError("it has other runs than runs.csv and summary.json")
    names = [*runs.columns[: [*runs.columns].index("seed") + 1]]
    index = pd.Index([str(number) for number in range(len(runs))])
    errors = [name for name in QUANTITIES if name in rows]
    floors = pd.DataFrame([result.get("floors", {}) for result in results]).reindex(columns=errors).fillna(0)
    rows = rows.assign(**rows[errors].where(rows[errors] > floors.to_numpy()[owners]))  # without rounding errors
    evaluations = rows.assign(**{_GRADIENT: rows[f"{_GRADIENT}_mean"]}, cell=index[owners])
    last = evaluations.drop_duplicates("cell", keep="last").set_index("cell").drop(columns="round")
    numbers = runs.drop(columns=[*names, *last], errors="ignore").apply(pd.to_numeric, errors="coerce").astype(float)
    cells = format_as_texts(runs[names]).replace(r"^(\d+)\.0$", r"\1", regex=True).join(numbers).set_index(index)
    cells = cells.join(last).assign(status=np.where(np.isfinite(last["objective"]), "done", "diverged"))
    fits = {
        name: {run: fit for run, result in zip(index, results, strict=True) if (fit := find_fit(result, name))}
        for name in errors
    }
    titles = {name: QUANTITIES[name] for name in errors} | {_GRADIENT: "squared gradient norm", "round": "round"}
    titles |= {name: title for name, title in COSTS.items() if name in rows}
    titles |= {f"{name}_to_target": f"{title} to the target" for name, title in COSTS.items()}
    return ResultTable(
        metric="suboptimality" if evaluations["suboptimality"].notna().any() else _GRADIENT,
        about=[],
        names=names,
        cells=cells,
        evaluations=evaluations,
        targets=[],
        folders={},
        levels=list_levels(cells, names),
        geometric=frozenset([*errors, _GRADIENT]),
        fits=fits | {_GRADIENT: fits[f"{_GRADIENT}_mean"]},
        titles=titles,
    )
