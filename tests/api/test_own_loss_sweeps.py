"""A sweep whose data, model, loss, metrics and frozen layers all come from an included file."""

import pandas as pd
import pytest

import ddjax

pytestmark = pytest.mark.usefixtures("sketched")

TASK = """
import numpy as np
import optax
from flax import linen

import ddjax
from ddjax.data import DATASETS, DatasetEntry

x = np.random.default_rng(0).normal(size=(60, 4))
DATASETS.add(DatasetEntry("tags", lambda options: ({"values": x}, x[:, :2] > 0)))
loss = optax.sigmoid_binary_cross_entropy
hamming = ddjax.Metric(lambda logits, tags: (logits > 0) != tags, higher_is_better=False)


def is_body(path):
    return "body" in path


class Tagger(linen.Module):
    @linen.compact
    def __call__(self, batch):
        return linen.Dense(2)(linen.Dense(4, name="body")(batch["values"]))
"""


@pytest.mark.second_tier("integration")
def test_a_sweep_selects_and_reports_by_a_metric_for_which_lower_is_better(tmp_path):
    (tmp_path / "task.py").write_text(TASK, "utf-8")
    results = ddjax.sweep(
        include=tmp_path / "task.py",
        dataset="tags",
        models="Tagger",
        loss="loss",
        metrics="hamming",
        frozen="filter:is_body",
        algorithm="dsgd",
        devices=2,
        rounds=30,
        learning_rate=[1e-6, 1.0],
        validation_examples=12,
        select="hamming_mean@validation",
        output_dir=tmp_path / "sweep",
        verbose=False,
    )
    last = results[results["round"] == 30]
    assert {*last["learning_rate"]} == {1.0}
    assert pd.read_csv(tmp_path / "sweep" / "tested.csv")["hamming_mean"][0] == pytest.approx(
        last["hamming_mean"].mean()
    )
    report = ddjax.report(results)
    assert len(report.table(metric="hamming")) == 1
    assert report.figure("hamming_mean_vs_rounds")
