"""Owners become devices in the order of the numbers in their names."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from ddjax import load_dataset
from ddjax.text import sort_names

NAMES = [f"client_{n}" for n in range(12)]
TABLE = pd.DataFrame({"x": np.arange(240.0) // 20, "label": ["a", "b"] * 120, "site": np.repeat(NAMES, 20)})
CLIENTS = {name: (rows[["x"]].to_numpy(), rows["label"].to_numpy(str)) for name, rows in TABLE.groupby("site")}


def save_tables():
    for name, rows in TABLE.groupby("site"):
        rows[["x", "label"]].to_csv(f"{name}.csv", index=False)
    return load_dataset(".", target_column="label")


def save_arrays():
    for name, (x, y) in CLIENTS.items():
        np.savez(name, x=x, y=y)
    return load_dataset(".")


def save_leaf():
    users = {name: {"x": x.tolist(), "y": y.tolist()} for name, (x, y) in CLIENTS.items()}
    Path("train.json").write_text(json.dumps({"users": [*users], "user_data": users}), "utf-8")
    return load_dataset("train.json")


SOURCES = {
    "column": lambda: load_dataset(TABLE, target_column="label", owner_key="site"),
    "tables": save_tables,
    "arrays": save_arrays,
    "LEAF": save_leaf,
    "dictionary": lambda: load_dataset(CLIENTS),
}


@pytest.mark.parametrize("source", SOURCES)
def test_each_example_stays_with_its_owner(source, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    data = SOURCES[source]()
    assert [*data.owners] == NAMES
    np.testing.assert_array_equal(data.owner, data.x_train[:, 0])


def test_local_test_sets_follow_their_owners():
    data = load_dataset({"train": CLIENTS, "test": CLIENTS})
    np.testing.assert_array_equal(data.test_owner, data.x_test[:, 0])


def test_a_dictionary_of_other_names_keeps_the_order_of_the_user():
    assert load_dataset({"west": CLIENTS["client_0"], "east": CLIENTS["client_1"]}).owners == ("west", "east")


@pytest.mark.parametrize(
    "names",
    [
        ["-10", "-2", "0.25", "0.5", "3"],
        ["1.1", "1.2", "1.10"],
        ["1_2", "1_10", "2_1"],
        ["a01", "a1", "a2", "a" + "9" * 5000, "a_", "b"],
        [("row", "2"), ("row", "10")],
        [-10, -2, 3],
    ],
    ids=range(6),
)
def test_names_are_sorted_by_their_numbers(names):
    assert sort_names(names[::-1]) == names
