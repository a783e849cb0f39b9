"""Time the way from a large CSV file to standardized arrays, beside pandas with scikit-learn.

python benchmarks/tables.py [VARIANT ...]
"""

import sys
import tempfile
import time
from collections.abc import Callable
from statistics import median
from typing import Any

import numpy as np
import pandas as pd
from sklearn import compose, impute, pipeline, preprocessing

import ddjax
from ddjax.data.new_examples import read_new_examples
from ddjax.data.preprocessing.scaling import by_column
from ddjax.data.preprocessing.transform import describe_unscaled

REPEATS = 3
# Name → rows, columns of measurements, and the options with which pandas writes the table and reads it.
VARIANTS: dict[str, tuple[int, int, dict[str, Any], dict[str, Any]]] = {
    "long": (600_000, 30, {}, {}),
    "wide": (10_000, 784, {}, {}),
    "small": (1000, 30, {}, {}),
    "commas": (600_000, 30, {"sep": ";", "decimal": ","}, {"sep": ";", "decimal": ","}),
    "quotes": (600_000, 30, {"quoting": 1, "na_rep": "NA"}, {"skiprows": 1}),
    "dates": (600_000, 30, {}, {"parse_dates": ["time"]}),
}


def write_table(path: str, variant: str) -> None:
    """Write a table with measurements, gaps, counts and categories; `quotes` also gets a title."""
    rows, columns, writing, _ = VARIANTS[variant]
    rng = np.random.default_rng(1)
    table = pd.DataFrame(rng.gamma(2, 9, (rows, columns)).round(3)).add_prefix("reading_")
    table.iloc[::70, :3] = np.nan
    table["count"] = rng.poisson(5, rows)
    table["service"] = rng.choice([f"service {number}" for number in range(12)], rows)
    table["label"] = rng.choice(["normal", "attack"], rows)
    if variant == "dates":
        table["time"] = pd.date_range("2020-01-01", periods=rows, freq="37s")
    with open(path, "w", encoding="utf-8", newline="") as file:
        if variant == "quotes":
            file.write("Flows of January\n")
        table.to_csv(file, index=False, **writing)


def compare(name: str, peer: Callable[[], object], ours: Callable[[], object]) -> None:
    """Call both functions alternately, and print their median times."""
    times: list[list[float]] = [[], []]
    for _ in range(REPEATS):
        for function, seconds in zip((peer, ours), times, strict=True):
            start = time.perf_counter()
            function()
            seconds.append(time.perf_counter() - start)
    theirs, ddjax_time = map(median, times)
    print(f"{name:16} pandas {theirs:5.2f} s, ddjax {ddjax_time:5.2f} s, speedup {theirs / ddjax_time:.1f}", flush=True)


def time_variant(path: str, variant: str) -> None:
    """Time the reading of training rows, and of new rows."""

    def read_frame() -> pd.DataFrame:
        table = pd.read_csv(path, **VARIANTS[variant][3]).drop(columns="label")
        return table.astype({"time": "int64"}) if "time" in table else table

    numbers = pipeline.make_pipeline(impute.SimpleImputer(strategy="median"), preprocessing.StandardScaler())
    encoder = compose.make_column_transformer(
        (preprocessing.OneHotEncoder(sparse_output=False), ["service"]), remainder=numbers
    )
    metadata: dict[str, Any] = {}

    def read_dataset() -> None:
        dataset = ddjax.load_dataset(path, target_column="label")
        scaling = by_column(dataset.x_train)
        scaling.apply(dataset.x_train)
        scaling.apply(dataset.x_test)
        metadata.update(describe_unscaled(dataset), standardized={"inputs": scaling.record()})

    options = ddjax.data.ReadOptions(target_column="label")
    compare(variant, lambda: encoder.fit_transform(read_frame()).astype("float32"), read_dataset)
    compare(
        f"{variant}, predict",
        lambda: encoder.transform(read_frame()).astype("float32"),
        lambda: read_new_examples(path, metadata, options),
    )


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        for variant in sys.argv[1:] or VARIANTS:
            write_table(f"{folder}/table.csv", variant)
            time_variant(f"{folder}/table.csv", variant)
