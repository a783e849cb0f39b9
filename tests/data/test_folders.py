"""Every file in a folder has a split and a device, or is named as skipped."""

import json
import pickle

import numpy as np
import pandas as pd
import pytest
from testlib.commands import posix_only

from ddjax.data import load_dataset
from ddjax.errors import InputError
from ddjax.extensions.readers.files import find_files
from ddjax.extensions.readers.formats import detect_format

HASH = "7c1e09ab52d34f6e8b0a41d2c6e5f738-0"
# File → `split:device`, or `None` if it is skipped.
FOLDERS = {
    "a pair for each device": {
        "test_1.csv": "test:test_1", "test_2.csv": "test:test_2",
        "train_1.csv": "train:train_1", "train_2.csv": "train:train_2",
    },
    "a pair for each site": {
        "St. Anne test.csv": "test:St. Anne", "St. Anne train.csv": "train:St. Anne",
        "St. Luke test.csv": "test:St. Luke", "St. Luke train.csv": "train:St. Luke",
    },
    "points in names": {"St. Anne.parquet": "train:St. Anne", "St. Luke.parquet": "train:St. Luke"},
    "versions": {"README.md": None, "v1.0.csv.gz": "train:v1.0", "v1.1.csv": "train:v1.1"},
    "subjects": {"1600.parquet": "train:1600", "1601.parquet": "train:1601"},
    "shards of the Hub": {"0000.parquet": "train:", "0001.parquet": "train:"},
    "partition columns": {
        f"county=Harris/{HASH}.parquet": "train:", f"county=Val%20Verde/{HASH}.parquet": "train:",
        "county=Harris/_temporary/part-0.parquet": None,
    },
    "a partition column of splits": {"split=test/part-0.parquet": "test:", "split=train/part-0.parquet": "train:"},
    "devices called like splits": {"anna.csv": "train:anna", "dev_7.csv": "train:dev_7", "val.csv": "validation:"},
    "a device called val": {"anna.csv": "train:anna", "ben.csv": "train:ben", "val.csv": "train:val"},
    "a test file beside devices": {"a.csv": "train:a", "b.csv": "train:b", "test.csv": "test:"},
    "a competition": {"sample.csv": None, "test.csv": "test:", "train.csv": "train:", "train_labels.csv": None},
    "words that run together": {"KDDTest+.txt": "test:", "KDDTrain+.txt": "train:"},
    "words without a boundary": {"testdata.csv": "test:", "traindata.csv": "train:"},
    "numbered folders": {
        "client_1/test.csv": "test:client_1", "client_1/train.csv": "train:client_1",
        "client_2/test.csv": "test:client_2", "client_2/train.csv": "train:client_2",
    },
    "splits with longer names": {
        "train-00000-of-00001.parquet": "train:", "unsupervised-00000-of-00001.parquet": None,
        "validation_matched-00000-of-00001.parquet": "validation_matched:",
    },
    "PFLlib": {
        "config.json": None, "rawdata/a.csv": None, "test/0.npz": "test:0", "test/1.npz": "test:1",
        "train/0.npz": "train:0", "train/1.npz": "train:1",
    },
}  # fmt: skip


@pytest.mark.parametrize("name", FOLDERS)
@posix_only
def test_every_file_is_accounted_for(tmp_path, name):
    for file in FOLDERS[name]:
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).touch()
    (tmp_path / ".DS_Store").touch()
    (tmp_path / "loop").symlink_to(tmp_path)
    files, skipped = find_files(str(tmp_path), detect_format(tmp_path))
    assert {file.name: f"{file.split}:{file.device}" for file in files} | dict.fromkeys(skipped) == FOLDERS[name]


def test_partition_columns_are_those_that_pandas_reads(tmp_path):
    towns = ["New York", "São Paulo", "Val Verde"]
    frame = pd.DataFrame({"age": np.arange(60.0) ** 2, "town": towns * 20, "y": ["a", "b"] * 30})
    frame.to_parquet(tmp_path, partition_cols=["town"])
    dataset = load_dataset(tmp_path, target_column="y", owner_key="town")
    assert (dataset.owners, len(dataset.x_test)) == (tuple(towns), 12)
    np.testing.assert_array_equal(dataset.owner, np.sqrt(dataset.x_train[:, 0]) % 3)
    (tmp_path / "_delta_log").mkdir()
    with pytest.raises(InputError, match="is a Delta table"):
        load_dataset(tmp_path, target_column="y")


def test_the_stages_of_leafs_script_are_not_read_twice(tmp_path):
    content = json.dumps({"users": ["ann"], "user_data": {"ann": {"x": [[1, 2]] * 6, "y": [0, 1] * 3}}})
    for folder in ("all_data", "sampled_data", "train", "test"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "all_data_0.json").write_text(content, "utf-8")
        if folder == "sampled_data":
            with pytest.raises(InputError, match="in several folders"):
                load_dataset(tmp_path)
    dataset = load_dataset(tmp_path)
    assert (len(dataset.x_train), len(dataset.x_test)) == (6, 6)
    assert "files that are not read (2): all_data/all_data_0.json, sampled_data/all_data_0.json" in dataset.notes


class Payload:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return open, (str(self.path), "w")


def test_the_archives_of_pfllib_execute_nothing(tmp_path):
    x, y = np.random.default_rng(0).normal(size=(11, 4, 1, 5, 5)).astype(np.float32), np.arange(4) % 2
    for split in ("train", "test"):
        (tmp_path / split).mkdir()
        for device in range(11):
            np.savez_compressed(tmp_path / split / f"{device}.npz", data={"x": x[device], "y": y})
    dataset = load_dataset(tmp_path)
    np.testing.assert_array_equal(dataset.x_train, x.reshape(44, 5, 5, 1))
    np.testing.assert_array_equal(dataset.owner, np.arange(44) // 4)
    assert dataset.owners == tuple(map(str, range(11)))
    np.savez(tmp_path / "train" / "0.npz", data={"x": Payload(tmp_path / "executed"), "y": y})
    with pytest.raises(InputError, match=r"0\.npz is not a readable pickle: it needs _?io\.open"):
        load_dataset(tmp_path)
    assert not (tmp_path / "executed").exists()
    pickle.loads(pickle.dumps(Payload(tmp_path / "executed"))).close()  # the payload does work
    assert (tmp_path / "executed").exists()
