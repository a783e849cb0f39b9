"""Evaluations of a random sample of the devices, against the same runs with all devices evaluated."""

import itertools

import numpy as np
import pandas as pd
import pytest

import ddjax
from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.simulation.device_sample import check_sample_size, estimate_sampling_error

RUN = {"dataset": "digits", "models": "linear", "devices": 12, "rounds": 6, "eval_every": 3, "seed": 1}
SECOND_TIER = pytest.mark.second_tier("training")


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    ("settings", "size"),
    [
        ({"algorithm": "distillation", "models": "linear:4+mlp_8:8", "private_test": 0.2}, 6),
        pytest.param({"algorithm": "dsgd", "byzantine": "flip:0.25"}, 5, marks=SECOND_TIER),
        pytest.param({"algorithm": "fedavg"}, 4, marks=SECOND_TIER),
        pytest.param(
            {"algorithm": "dsgd", "devices": 200, "partition": "overlapping_iid", "examples_per_device": 30},
            70,
            marks=SECOND_TIER,
        ),
    ],
)
def test_a_sample_has_the_scores_that_its_devices_have_in_a_full_evaluation(settings, size):
    full = build(**RUN | settings).run()
    *sampled, last = build(**RUN | settings, eval_devices=size, eval_all_at_end=True).run()
    chosen = ~np.isnan(sampled[0].score)
    assert chosen.sum() == size
    for part, whole in zip(sampled, full, strict=False):
        np.testing.assert_allclose(part.score, np.where(chosen, whole.score, np.nan), atol=1e-6)
        if whole.private_score is not None:
            np.testing.assert_allclose(part.private_score, np.where(chosen, whole.private_score, np.nan), atol=1e-6)
        assert part.sampling_error >= 0
    np.testing.assert_allclose(last.score, full[-1].score, atol=1e-6)
    assert last.disagreement == pytest.approx(full[-1].disagreement, rel=1e-4, abs=1e-9)
    assert (last.sampling_error, last.bytes, last.steps) == (None, full[-1].bytes, full[-1].steps)
    if "+" in settings.get("models", ""):
        assert chosen[:4].sum() == 2


def test_the_squared_sampling_error_is_unbiased_over_all_samples():
    scores = np.random.default_rng(0).random(7)
    samples = [np.array(sample) for sample in itertools.combinations(scores, 3)]
    squares = [estimate_sampling_error(sample, 7) ** 2 for sample in samples]
    assert np.mean(squares) == pytest.approx(np.var([sample.mean() for sample in samples]))


def test_the_models_of_all_devices_are_kept():
    run = ddjax.train(**RUN, algorithm="local", eval_devices=3, metrics="f1_macro", verbose=False)
    assert run.summary["evaluated_devices"] == 3
    assert run.summary["models"]["kept"] == 12


@pytest.mark.second_tier("training")
def test_a_sweep_draws_a_sample_for_each_seed_and_its_report_says_so(tmp_path):
    settings = RUN | {"algorithm": "dsgd", "devices": [3, 12], "eval_devices": 4}
    results = ddjax.sweep(**settings, seeds=2, output_dir=tmp_path, verbose=False)
    assert results.groupby("devices")["evaluated_devices"].unique().map(list).to_dict() == {3: [3], 12: [4]}
    assert results["accuracy_sampling_error"].notna().tolist() == (results["devices"] == 12).tolist()
    tables = [np.genfromtxt(path, delimiter=",", names=True) for path in tmp_path.glob("cells/*/devices.csv")]
    assert len({tuple(np.isnan(table["accuracy"])) for table in tables if len(table) == 12}) == 2
    report = ddjax.report(results)
    assert "random sample of 4; the standard error" in report.markdown()
    assert "sample's worst device" in report.markdown(metric="worst_device").lower()


@pytest.mark.second_tier("training")
def test_the_files_of_a_run_end_with_the_scores_of_all_devices(tmp_path):
    ddjax.train(**RUN, algorithm="local", eval_devices=3, eval_all_at_end=True, output_dir=tmp_path, verbose=False)
    assert pd.read_csv(tmp_path / "metrics.csv")["evaluated_devices"].tolist() == [3, 3, 12]
    assert pd.read_csv(tmp_path / "devices.csv").groupby("round")["accuracy"].count().tolist() == [3, 3, 12]
    assert "sample" not in ddjax.report(tmp_path).markdown(metric="worst_device")


@SECOND_TIER
def test_the_runs_of_a_batch_end_with_the_scores_of_all_devices():
    settings = RUN | {"algorithm": "dsgd", "learning_rate": [0.1, 0.3], "runs_at_once": 2, "verbose": False}
    full, sampled = (ddjax.sweep(**settings, **extra) for extra in ({}, {"eval_devices": 3, "eval_all_at_end": True}))
    columns = ["accuracy_mean", "accuracy_min"]
    np.testing.assert_allclose(sampled.query("round == 6")[columns], full.query("round == 6")[columns], atol=1e-6)


def test_a_sample_of_one_device_is_refused():
    with pytest.raises(InputError, match="at least 2"):
        build(**RUN, eval_devices=1)


def test_a_sample_that_would_leave_out_a_model_is_refused_with_a_sufficient_size():
    with pytest.raises(InputError, match="only 4 of the 100 devices have; use --eval_devices=26 or more"):
        build(**RUN | {"devices": 100, "models": "linear:96+mlp_1:4"}, eval_devices=10)
    for first in range(4, 93):
        check_sample_size(26, [first, 4, 96 - first])


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_a_sample_without_local_test_sets_leaves_their_columns_empty():
    x = np.random.default_rng(0).normal(size=(110, 2)).astype(np.float32)
    clients = [(rows, np.arange(len(rows)) % 2) for rows in (x[:10], *np.split(x[10:90], 40))]
    dataset = {"train": clients, "test": (x[90:], np.arange(20) % 2)}
    settings = {"algorithm": "fedavg", "models": "linear", "rounds": 1, "reference_dataset": "none"}
    run = ddjax.train(dataset=dataset, **settings, private_test=0.2, eval_devices=2)
    assert run.metrics["accuracy_private_min"].isna().all()
    assert run.metrics["accuracy_mean"].notna().all()
