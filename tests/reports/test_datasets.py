"""Results on several datasets get a column and a panel for each, and what follows the dataset stays out of labels."""

import re

import numpy as np
import pandas as pd
import pytest
from flax import nnx

import ddjax

# Dataset → its model, its level of accuracy, its label skew and its target.
DATASETS = {"easy": ("linear", 0.8, 0.5, "0.7"), "hard": ("mlp", 0.3, 0.2, "0.2")}


def tabulate(counts):
    """Make results in which FedAvg clearly beats D-SGD, and every score on `easy` exceeds those on `hard`."""
    records = [
        {"algorithm": algorithm, "dataset": dataset, "models": model, "devices": devices, "seed": seed}
        | {"cell": f"{algorithm} {dataset} {devices} {seed}", "status": "done"}
        | {"target_accuracy": target, "rounds": 10, "round": round, "label_skew": skew}
        | {"accuracy_mean": (level + gain * (1 + 0.1 * seed)) * round / 10, "bytes_sent_total": size * round * devices}
        for (dataset, (model, level, skew, target)), sizes in zip(DATASETS.items(), counts, strict=True)
        for algorithm, gain, size in (("dsgd", 0, 1e6), ("fedavg", 0.1, 1440))
        for devices in sizes
        for seed in range(3)
        for round in (0, 10)
    ]
    return pd.DataFrame(records)


@pytest.mark.parametrize("counts", [([8], [8]), ([8], [16]), ([8, 16], [8, 16]), ([8, 16], [32, 64])])
def test_each_dataset_has_its_columns_its_winner_and_its_panel(counts):
    results = tabulate(counts)
    report = ddjax.report(results)
    table = report.table()
    assert [*table.index] == ["D-SGD", "FedAvg"]
    assert [*table.columns.get_level_values(0)] == [
        name for name, sizes in zip(DATASETS, counts, strict=True) for _ in sizes
    ]
    assert [*report.table(numbers=True).query("best")["row"]] == ["FedAvg"] * len(table.columns)
    caption = table.attrs["caption"]
    count = " and devices = 16" if counts == ([8], [16]) else ""
    assert f"The runs on hard have models = mlp{count}." in caption
    assert "largest class" not in caption
    figure = ddjax.plot(results, x="devices" if len(counts[0]) > 1 else "round")
    assert [ax.get_title() for ax in figure.axes] == [*DATASETS]
    assert [text.get_text() for text in figure.legends[0].get_texts()] == ["D-SGD", "FedAvg"]


def test_rows_of_different_datasets_are_not_ranked():
    assert not ddjax.report(tabulate(([8], [8]))).table(columns=[], numbers=True)["best"].any()


def test_each_dataset_has_its_own_target_and_small_costs_have_two_digits():
    table = ddjax.report(tabulate(([8], [8]))).table(metric="bytes", spread="none")
    assert table.to_numpy().tolist() == [["10.00", "10.00"], ["0.014", "0.014"]]
    assert "first reaches 70 % on easy and 20 % on hard" in table.attrs["caption"]


@pytest.mark.second_tier("integration")
def test_a_saved_report_has_the_figures_of_each_dataset(tmp_path):
    report = ddjax.report(tabulate(([8], [16])))
    report.save(tmp_path)
    names = [f"accuracy_vs_rounds-dataset={number}" for number in (1, 2)]
    assert all((tmp_path / f"{name}.pdf").exists() for name in names)
    assert [ax.get_title() for name in names for ax in report.figure(name).axes] == [*DATASETS]
    assert [ax.get_title() for ax in report.figure().axes] == [*DATASETS]
    buttons = re.findall(r'data-toggles="(\d+)".*?<span>(.*?)</span>', (tmp_path / "report.html").read_text("utf-8"))
    assert buttons == [("0", "D-SGD"), ("1", "FedAvg")]


@pytest.mark.second_tier("integration")
def test_one_class_has_one_name_with_any_width_of_its_inputs(tmp_path):
    def sweep(width):
        class Net(nnx.Module):
            def __init__(self, num_classes, rngs):
                self.out = nnx.Linear(width, num_classes, rngs=rngs)

            def __call__(self, x):
                return self.out(x)

        path = tmp_path / f"width{width}.npz"
        x = np.random.default_rng(0).normal(size=(200, width)).astype(np.float32)
        np.savez(path, x_train=x[50:], y_train=np.arange(150) % 2, x_test=x[:50], y_test=np.arange(50) % 2)
        return ddjax.sweep(dataset=path, models=Net, algorithm="local", devices=2, rounds=1, verbose=False)

    text = ddjax.report(sweep(3), sweep(5)).markdown()
    assert "version" not in text
    assert "width3" in text.splitlines()[0]
