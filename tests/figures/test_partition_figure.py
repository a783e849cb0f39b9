"""The table and the figure of a run's partition, and its line among the opening lines."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from testlib.commands import FAST, call, one_line

from ddjax.cli import plots
from ddjax.data.partitioning.partitions import describe_partition
from ddjax.reports.figures.partition_figure import draw_partition, render_partition

SIZES = [10, 25, 5, 40]


def train_on(y, *flags):
    """Train devices that hold consecutive examples, and return the table of their partition."""
    x = np.random.default_rng(0).normal(size=(100, 3))
    np.savez("a.npz", x_train=x, y_train=y, x_test=x + 1, y_test=y)
    Path("a.json").write_text(
        json.dumps([part.tolist() for part in np.split(np.arange(80), np.cumsum(SIZES)[:-1])]), "utf-8"
    )
    assert call(*FAST, "--dataset=a.npz", "--partition=indices:a.json", "--output_dir=run", *flags) == 0
    return pd.read_csv("run/partition.csv", keep_default_na=False)


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.second_tier("integration")
def test_a_run_counts_the_classes_of_each_device(capsys):
    y = np.random.default_rng(0).choice(["cat", "NA", "$a^$"], 100)
    table = train_on(y, "--models=linear:1+mlp:3")
    expected = pd.DataFrame({"device": np.repeat(range(4), SIZES), "class": y[:80]}).value_counts()
    assert table.set_index(["device", "class"]).examples.to_dict() == expected.to_dict()
    assert plots.main(["plots", "--partition", "a.pdf", "run"]) == 0
    assert Path("a.pdf").read_bytes().startswith(b"%PDF")
    capsys.readouterr()
    Path("run/partition.csv").write_text("device\n", "utf-8")
    assert plots.main(["plots", "--partition", "a.pdf", "run"]) == 2
    assert "is damaged" in one_line(capsys)


@pytest.mark.second_tier("integration")
def test_regression_has_deciles_in_the_units_of_the_target():
    table = train_on(np.arange(100) * 1000.0 + 500, "--task=regression")
    assert table.groupby("target").examples.sum().between(7, 9).all()
    for device, interval, count in table.itertuples(index=False):
        low, high = map(float, interval[1:-1].split(", "))
        values = (np.arange(80) * 1000 + 500)[np.repeat(range(4), SIZES) == device]
        assert count == ((low <= values) & (values < high + interval.endswith("]"))).sum()


@pytest.mark.slow
def test_the_figure_shows_shares_and_sorts_many_devices():
    counts = np.array([[3, 0, 2], [1, 5, 2]])
    image = draw_partition(counts, counts.sum(0), ["a", "b"], "class", "").axes[1].images[0]
    assert image.get_array().tolist() == [[0.75, 0, 0.5], [0.25, 1, 0.5]]
    counts = np.eye(2, dtype=int)[:, np.arange(3000) % 2]
    image = draw_partition(counts, counts.sum(0), ["a", "b"], "class", "").axes[1].images[0]
    assert image.get_array()[0].tolist() == [1] * 375 + [0] * 375
    pd.DataFrame({"device": 0, "class": range(5000), "examples": 1}).to_csv("words.csv", index=False)
    assert b"the 200 most frequent of 5,000 classes" in render_partition(Path("words.csv"), "", "svg")


def test_the_description_has_the_parameters_and_the_name_in_other_libraries():
    assert describe_partition("dirichlet", 0.1).startswith("dirichlet, alpha 0.1: ")
    assert describe_partition("pathological", 0.1).endswith("classes per device: 2")
    assert describe_partition("pathological:3", 0.1).endswith("classes per device: 3")
    assert "alpha" not in describe_partition("natural:{a}", 0.1)
