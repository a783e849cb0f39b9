"""What the scripts behind docs/results.md share: runs that are stored once, and the tables of that page."""

import hashlib
import re
import sys
import warnings
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import pandas as pd

import ddjax
from ddjax.experiments.sweeps.statistics import confidence_interval, total_traffic_bytes

DOCS, RUNS = Path(__file__).resolve().parents[1] / "docs", Path("runs")


def run_once(**settings: Any) -> pd.DataFrame:
    """Return the results of `ddjax.sweep`, with their traffic in `MB`; a sweep that has run before is only read."""
    text = repr(sorted((name, getattr(value, "__name__", value)) for name, value in settings.items()))
    path = RUNS / "stored" / f"{hashlib.sha256(text.encode()).hexdigest()[:16]}.parquet"
    if not path.exists():
        with warnings.catch_warnings(action="ignore"):  # trials may diverge, and may have weak settings
            results = ddjax.sweep(**settings, verbose=False)
        path.parent.mkdir(parents=True, exist_ok=True)
        results.to_parquet(path)
        print(settings, f"{results.accuracy_mean.iloc[-1]:.3f}", flush=True)
    results = pd.read_parquet(path)
    return pd.concat([results, total_traffic_bytes(results).rename("MB") / 1e6], axis=1)


def final_by_seed(results: pd.DataFrame, column: str = "accuracy_mean", by: str = "algorithm") -> pd.DataFrame:
    """Return a column after the last round, with a row for each seed and a column for each value of `by`."""
    return results[results["round"] == results.rounds].pivot(index="seed", columns=by, values=column)


def format_against(accuracy: pd.DataFrame, name: object, baseline: object) -> str:
    """Format the mean accuracy of the column `name`, and in brackets its difference from the column `baseline`."""
    if name not in accuracy:
        return "not run"
    mean = f"{accuracy[name].mean():.3f}"
    return mean if name == baseline else f"{mean} ({format_difference(accuracy[name] - accuracy[baseline])})"


def format_difference(differences: pd.Series) -> str:
    """Format paired differences of accuracy in points, with half of their 95 % interval."""
    mean, half = confidence_interval(100 * differences.to_numpy())
    return f"{mean:+z.1f} ± {half:.1f}".replace("-", "−")


def format_megabytes(megabytes: float) -> str:
    """Format a number to two significant digits."""
    return f"{float(f'{megabytes:.2g}'):,g}"


def write_table(name: str, head: Sequence[str], rows: Iterable[Sequence[str]], file: str = "results.md") -> None:
    """Replace the table that follows the comment `<!-- name -->` in the page."""
    table = "".join(f"| {' | '.join(row)} |\n" for row in (head, ["---"] * len(head), *rows))
    page = DOCS / file
    text, count = re.subn(rf"(?<=<!-- {name} -->\n\n)(\|.*\n)+", lambda _: table, page.read_text("utf-8"))
    if count != 1:
        sys.exit(f"{page} has no table after <!-- {name} --> for these results:\n\n{table}")
    page.write_text(text, "utf-8")
