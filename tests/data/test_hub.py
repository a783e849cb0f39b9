"""Datasets that the package `datasets` downloads; here, it reads local files."""

import sys
import types

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from ddjax.data import load_dataset
from ddjax.data.digests import digest_dataset
from ddjax.errors import InputError

TABLES = {
    "train": pa.table({"image": [[n, 9, n % 3] for n in range(30)], "writer": ["b", "a"] * 15, "y": [0, 1, 2] * 10}),
    "test": pa.table({"image": [[n, 9, n % 3] for n in range(9)], "writer": ["b"] * 9, "y": [0, 1, 2] * 3}),
}


def downloaded(name, configuration=None):
    if name != "team/letters":
        raise ConnectionError(f"Couldn't reach '{name}' on the Hub\n(ConnectTimeout)")
    if configuration != "small":
        raise ValueError("Config name is missing.\nPlease pick one among: ['small', 'large']\nExample of usage:\n\t`…`")
    return {split: types.SimpleNamespace(data=types.SimpleNamespace(table=table)) for split, table in TABLES.items()}


def test_a_dataset_of_the_hub(monkeypatch):
    monkeypatch.setitem(sys.modules, "datasets", types.SimpleNamespace(load_dataset=downloaded))
    dataset = load_dataset("hf:team/letters:small", target_column="y", owner_key="writer")
    arrays = [np.array(table[name].to_pylist(), np.uint8) for table in TABLES.values() for name in ("image", "y")]
    assert digest_dataset(dataset._replace(owner=None)) == digest_dataset(load_dataset(arrays))
    assert dataset.owners == ("a", "b")
    for name, message in (
        ("team/letters", r"\['small', 'large'\]; name a configuration after a colon, as in hf:team/letters:NAME"),
        ("team/words", r"Hub \(ConnectTimeout\); the first download needs an internet connection"),
    ):
        with pytest.raises(InputError, match=message):
            load_dataset(f"hf:{name}")
    monkeypatch.setitem(sys.modules, "datasets", None)
    with pytest.raises(InputError, match=r'pip install "\.\[hub\]"'):
        load_dataset("hf:team/letters")


def test_the_package_itself_reads_a_folder(tmp_path, monkeypatch):
    datasets = pytest.importorskip("datasets")
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    (tmp_path / "letters").mkdir()
    for split, table in TABLES.items():
        pq.write_table(table, tmp_path / "letters" / f"{split}.parquet")
    options = {"target_column": "y", "owner_key": "writer"}
    dataset = load_dataset(f"hf:{tmp_path}/letters", **options)
    assert digest_dataset(dataset) == digest_dataset(load_dataset(tmp_path / "letters", **options))
    with pytest.raises(InputError, match="find any data file"):
        load_dataset(f"hf:{tmp_path}/none")
