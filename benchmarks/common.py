"""What the scripts behind docs/results.md share: runs that are stored once, and the tables of that page."""

import hashlib
import re
import shlex
import subprocess
import sys
import warnings
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

import ddjax
from ddjax.reports.study import Study
from ddjax.settings.titles import algorithm_title
from ddjax.sweeps.tables import total_traffic_bytes
from ddjax.theory.rates import confidence_interval

DOCS, RUNS = Path(__file__).resolve().parents[1] / "docs", Path("runs")


def store_once(compute: Callable[[], pd.DataFrame], settings: dict[str, Any]) -> pd.DataFrame:
    """Return a table of results, which is only read if it has been computed for these settings before."""
    text = repr(sorted((name, getattr(value, "__name__", value)) for name, value in settings.items()))
    path = RUNS / "stored" / f"{hashlib.sha256(text.encode()).hexdigest()[:16]}.parquet"
    if not path.exists():
        with warnings.catch_warnings(action="ignore"):  # trials may diverge, and may have weak settings
            results = compute()
        path.parent.mkdir(parents=True, exist_ok=True)
        results.to_parquet(path)
        print(settings, *results.filter(["accuracy_mean", "mse_mean"]).iloc[-1].round(3), flush=True)
    return pd.read_parquet(path)


def run_once(**settings: Any) -> pd.DataFrame:
    """Return the results of `ddjax.sweep`, with their traffic in `MB`; a sweep that has run before is only read."""
    results = store_once(lambda: ddjax.sweep(**settings, verbose=False), settings)
    return pd.concat([results, total_traffic_bytes(results).rename("MB") / 1e6], axis=1)


def run_ddjax(*arguments: object) -> None:
    """Run a command of ddjax, and exit if it fails."""
    command = [sys.executable, "-m", "ddjax", *map(str, arguments)]
    if subprocess.run(command, check=False).returncode not in (0, 3):  # 3 means that some trials diverged
        sys.exit(f"{shlex.join(command[2:])} failed")


def run_sweep(flagfile: str, *flags: str, name: str = "") -> pd.DataFrame:
    """Run what is missing of a sweep; return the evaluations of its finished runs, with their traffic in `MB`."""
    folder = RUNS / (name or flagfile)
    if not (folder / "tested.csv").exists():
        run_ddjax("sweep", f"--flagfile={flagfile}", *flags, f"--output_dir={folder}")
    results = pd.read_parquet(folder / "results.parquet")
    if (results.status != "done").any():
        sys.exit(f"runs of {flagfile} with the selected settings did not finish; see {folder / 'failures.csv'}")
    return results.assign(MB=total_traffic_bytes(results) / 1e6)


def run_study(name: str) -> Study:
    """Run a published study, or read it if it has finished before."""
    return ddjax.convergence(flagfile=f"convergence_{name}", output_dir=RUNS / f"convergence_{name}")


def name_rows(results: pd.DataFrame) -> pd.DataFrame:
    """Add the column `row`, with the label of each run's grid or else the title of its algorithm."""
    titles = results.algorithm.map(algorithm_title)
    return results.assign(row=results.get("grid_label", titles).fillna(titles))


def final_by_seed(results: pd.DataFrame, column: str = "accuracy_mean", by: str = "algorithm") -> pd.DataFrame:
    """Return a column after the last round, with a row for each seed and a column for each value of `by`."""
    return results[results["round"] == results.rounds].pivot(index="seed", columns=by, values=column)


def format_against(accuracy: pd.DataFrame, name: object, baseline: object) -> str:
    """Format the mean accuracy of the column `name`, and in brackets its difference from the column `baseline`."""
    if name not in accuracy:
        return "not run"
    mean = f"{accuracy[name].mean():.3f}"
    return mean if name == baseline else f"{mean} ({format_difference(accuracy[name] - accuracy[baseline])})"


def format_cells(results: pd.DataFrame, names: Iterable[str], baseline: str, by: str = "algorithm") -> list[str]:
    """Format a cell for each of `names`: its accuracy, the difference from `baseline`, and its traffic."""
    accuracy, traffic = final_by_seed(results, by=by), final_by_seed(results, "MB", by).mean()
    return [f"{format_against(accuracy, name, baseline)}<br>{format_megabytes(traffic[name])} MB" for name in names]


def format_difference(differences: pd.Series) -> str:
    """Format paired differences of accuracy in points, with half of their 95 % interval."""
    mean, half = confidence_interval(100 * differences.to_numpy())
    return f"{mean:+z.1f} ± {half:.1f}".replace("-", "−")


def format_interval(values: Any, decimals: int) -> str:
    """Format the mean over seeds, with half of its 95 % interval."""
    mean, half = confidence_interval(np.asarray(values, float))
    return f"{mean:.{decimals}f} ± {half:.{decimals}f}"


def format_megabytes(megabytes: float) -> str:
    """Format a number to two significant digits."""
    return f"{float(f'{megabytes:.2g}'):,g}"


def read_table(name: str) -> list[list[str]]:
    """Return the rows below the head of the table that follows the comment `<!-- name -->` in results.md."""
    table = (DOCS / "results.md").read_text("utf-8").split(f"<!-- {name} -->\n\n")[1].split("\n\n")[0]
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()[2:]]


def write_table(name: str, head: Sequence[str], rows: Iterable[Sequence[str]], file: str = "results.md") -> None:
    """Replace the table that follows the comment `<!-- name -->` in the page."""
    table = "".join(f"| {' | '.join(row)} |\n" for row in (head, ["---"] * len(head), *rows))
    page = DOCS / file
    text, count = re.subn(rf"(?<=<!-- {name} -->\n\n)(\|.*\n)+", lambda _: table, page.read_text("utf-8"))
    if count != 1:
        sys.exit(f"{page} has no table after <!-- {name} --> for these results:\n\n{table}")
    page.write_text(text, "utf-8")


def make_panels(height: float) -> tuple[Figure, Sequence[Axes]]:
    """Make a figure of a page's width, with two panels that share their y axis; `height` is in inches."""
    figure = Figure(figsize=(6.75, height), layout="constrained")
    return figure, figure.subplots(1, 2, sharey=True)


def merge_legends(figure: Figure) -> None:
    """Replace the legends of the panels by one below them, and label only the left y axis."""
    entries = {}
    for axis in figure.axes:
        axis.get_legend().remove()
        axis.label_outer()
        for handle, label in zip(*axis.get_legend_handles_labels(), strict=True):
            entries.setdefault(" ".join(label.split()), handle)
    figure.legend(entries.values(), entries, loc="outside lower center", ncols=3, frameon=False, handlelength=3)
