"""Comparisons have equal work, and no default depends on the length of a run."""

import dataclasses
import json

import jax
import numpy as np
import pytest
from testlib.records import decide_record
from testlib.samples import sample
from testlib.tiny_runs import base_settings

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.consensus.round import _draw_rows
from ddjax.algorithms.consensus.rule import find_rule
from ddjax.api.translation import read_keywords
from ddjax.data.partitioning.partitions import dirichlet
from ddjax.experiments import build
from ddjax.extensions.algorithms.async_distillation import _choose_rows
from ddjax.storage.migration.runs import upgrade_config
from ddjax.storage.migration.sweeps import upgrade_plan
from ddjax.studies.running import plan_study
from ddjax.studies.settings import study_fields

SMALL = {"models": "linear", "devices": 4, "rounds": 2, "host_devices": 1, "verbose": False}
RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(600, 60)).astype(np.float32), np.arange(600) % 12
CLIENTS = {"train": [(X[n:500:4], Y[n:500:4]) for n in range(4)], "test": (X[500:], Y[500:])}
TEXTS = np.arange(1, 601).reshape(200, 3) % 50, np.arange(200) % 2


@pytest.mark.second_tier("exhaustive")
@pytest.mark.parametrize(
    ("keywords", "remedy", "equal"),
    [
        ({"algorithm": ["fedavg", "fedprox"]}, "local_steps=5", {"local_steps": 5}),
        ({"algorithm": ["local", "fedmd"]}, "local_epochs=1", {"local_epochs": 1}),
        ({"algorithm": ["local", "distillation"], "dataset": CLIENTS}, "reference_size", {"reference_size": 50}),
        (
            {"algorithm": ["dsgd", "gradient_tracking"], "dataset": TEXTS, "models": "embedding_bag"},
            "optimizer='sgd'",
            {"optimizer": "sgd"},
        ),
    ],
)
def test_a_sweep_with_unequal_defaults_is_refused_and_the_remedy_makes_them_equal(keywords, remedy, equal, tmp_path):
    with pytest.raises(ddjax.InputError, match=f"the defaults give the algorithms different .* give {remedy} for all"):
        ddjax.sweep(**SMALL | keywords, output_dir=tmp_path / "sweep")
    assert not (tmp_path / "sweep").exists()
    last = ddjax.sweep(**SMALL | keywords | equal).query("round == 2")
    assert last["device_steps"].nunique() == last["optimizer"].nunique() == last["reference_size"].nunique() == 1


@pytest.mark.second_tier("exhaustive")
@pytest.mark.slow
def test_differences_that_the_user_asks_for_are_in_the_labels():
    grids = [{"algorithm": "fedavg", "local_steps": 2}, {"algorithm": "fedprox"}, {"algorithm": "fednova"}]
    with pytest.raises(ddjax.InputError, match="fednova has local_epochs=1, unlike fedprox"):
        ddjax.sweep(**SMALL, grid=grids)
    grids[2]["local_epochs"] = 1
    results = ddjax.sweep(**SMALL, grid=grids)
    labels = ["FedAvg, local steps = 2", "FedProx, local steps = 5", "FedNova, local epochs = 1"]
    assert [*ddjax.report(results).table().index] == labels
    assert [text.get_text() for text in ddjax.plot(results).legends[0].get_texts()] == labels
    assert len(ddjax.sweep(**SMALL, algorithm=["local", "fedavg"], recommended=True))


@pytest.mark.second_tier("exhaustive")
@pytest.mark.slow
def test_a_report_on_several_runs_needs_equal_work():
    fedavg, fedprox = (ddjax.train(**SMALL, algorithm=name) for name in ("fedavg", "fedprox"))
    with pytest.raises(ddjax.InputError, match="repeat these runs with local_steps=5"):
        ddjax.report([fedavg, fedprox])
    assert len(ddjax.report([ddjax.train(**SMALL, algorithm="fedavg", local_steps=5), fedprox]).table()) == 2


def test_a_study_gets_the_defaults_of_a_run_but_the_draws_of_the_paper():
    small = {"devices": 4, "rounds": 4, "learning_rate": 0.01, "points": 2, "host_devices": 1, "verbose": False}
    with pytest.raises(ddjax.InputError, match="scaffold has local_steps=5"):
        ddjax.convergence(**small, algorithm=["fedavg", "scaffold"])
    request = read_keywords({"algorithm": ["dsgd", "distillation"], "compressor": "sign"}, True, study_fields)
    dsgd, distillation = (run.settings for run in plan_study(request, print))
    assert (dsgd.mixing, distillation.draws_per_example, distillation.polyak_limit) == ("choco", 0, 0)


@pytest.mark.second_tier("exhaustive")
@pytest.mark.parametrize("algorithm", sample([*ALGORITHMS.own], quick=1, slow=4))
def test_a_longer_run_begins_with_the_shorter_one_and_an_extended_run_equals_it(algorithm, tmp_path):
    keywords = base_settings(algorithm, reference_size=80, learning_rate=None, eval_every=100, verbose=False)
    keywords |= {"reference_batch_size": None, "host_devices": 1}
    folder = {"output_dir": tmp_path, "checkpoint_every": 100}
    short = ddjax.train(**keywords | {"rounds": 100}, **folder)
    extended = ddjax.train(**keywords | {"rounds": 400}, **folder, resume=True)
    fresh = ddjax.train(**keywords | {"rounds": 400})
    tables = [run.metrics.drop(columns=["seconds_train", "rounds_per_second"]) for run in (short, extended, fresh)]
    np.testing.assert_array_equal(tables[0], tables[2][:2])
    np.testing.assert_array_equal(tables[1], tables[2])


@pytest.mark.parametrize(
    "keywords", [{"dataset": (X, Y), "models": "mlp_4"}, {"algorithm": "choco", "compressor": "low_rank:1"}]
)
def test_no_decided_value_depends_on_the_rounds(keywords):
    records = [dict(build(**{"models": "linear"} | keywords, rounds=n).settings, rounds=0) for n in (9, 100, 9000)]
    assert records[0] == records[1] == records[2]


def test_the_time_constant_of_a_schedule_is_in_the_record_and_lets_a_run_grow(tmp_path):
    keywords = SMALL | {"algorithm": "local", "learning_rate_schedule": "inverse_time"}
    stored = {"output_dir": tmp_path, "checkpoint_every": 100}
    run = ddjax.train(**keywords | stored | {"rounds": 200})
    assert run.settings.learning_rate_schedule == "inverse_time:300"
    longer = ddjax.train(**keywords | stored | {"rounds": 400, "resume": True})
    assert longer.summary["loss"] == ddjax.train(**keywords | {"rounds": 400}).summary["loss"]


def test_stored_work_keeps_its_time_constant_of_a_tenth_of_the_rounds(tmp_path):
    ddjax.sweep(**SMALL | {"rounds": 40}, algorithm="local", learning_rate_schedule="inverse_time", output_dir=tmp_path)
    plan, config = (
        json.loads(path.read_text("utf-8").replace("inverse_time:300", "inverse_time"))  # as 0.13 stored it
        for path in (tmp_path / "sweep.json", *tmp_path.glob("cells/*/config.json"))
    )
    (values,) = upgrade_plan(plan, tmp_path)["cells"].values()
    for flags in values, upgrade_config(config)["flags"]:
        assert flags["learning_rate_schedule"] == "inverse_time:4"


def test_equal_records_are_equal_however_their_values_were_made():
    default = decide_record()
    copy = dataclasses.replace(default, distillation_weight=float("10"), topology="".join("ring"))
    assert copy.decisions == default.decisions
    assert dataclasses.replace(default, distillation_weight=3.0).get_origin("distillation_weight") == "given"


def test_the_compressor_identity_leaves_the_recommended_rule():
    rules = [decide_record(recommended=True, compressor=spec).consensus for spec in ("", "identity", "uint8")]
    assert rules == ["fresh_tracking", "fresh_tracking", "gradient"]


@pytest.mark.parametrize(
    "options", [{}, {"reference_alpha": 10.0}, {"validation_examples": 20, "evaluate_on": "validation"}]
)
def test_the_reference_set_has_no_input_of_a_given_test_set(options):
    x = np.random.default_rng(0).normal(size=(400, 5)).astype(np.float32)
    y = np.arange(400) % 2
    experiment = build(dataset=(x, y, x[:100], y[:100]), models="linear", devices=2, standardize="none", **options)
    reference = np.asarray(experiment.problem.reference)
    assert np.isin(reference[:, 0], x[100:, 0]).all()
    assert len(reference) > 90


def test_the_window_grows_until_the_draws_are_those_of_the_paper():
    def draw(round, draws):
        return np.asarray(_draw_rows(find_rule("gradient"), {}, 100, 8, jax.random.key(round), round, draws))

    for round in (0, 16, 17, 50, 199):
        assert len({*draw(round, 16)}) == 8
        assert draw(round, 16).max() < max(8, 8 * round // 16)
    assert max(draw(round, 16).max() for round in range(100, 110)) >= 45
    np.testing.assert_array_equal(draw(200, 16), draw(200, 0))
    defaults = [decide_record(consensus=rule).draws_per_example for rule in ("gradient", "tracking", "fresh_tracking")]
    assert defaults == [16, 16, 0]
    assert decide_record(dataset="synthetic_regression").draws_per_example == 48


@pytest.mark.parametrize("draws", [0, 1, 4])
def test_an_asynchronous_job_knows_which_of_its_examples_are_new(draws):
    rows, seen = map(np.asarray, _choose_rows(jax.numpy.arange(22), np.arange(60)[:, None], 4, draws))
    visited = set()
    for examples, marks in zip(rows, seen, strict=True):
        assert [example in visited for example in examples] == marks.tolist()
        visited.update(examples)
    assert len(visited) == 22
    assert len({*rows[:4].ravel()}) == (4 if draws == 4 else 16)


@pytest.mark.parametrize("algorithm", ["fedproto", "fedtgp", "fedgh", "lg_fedavg", "fml", "fed_distill"])
def test_devices_of_one_architecture_start_equal(algorithm):
    experiment = build(**base_settings(algorithm))
    for leaf in jax.tree.leaves(experiment.simulation.init(jax.random.key(0)).devices[0].params):
        np.testing.assert_array_equal(leaf, np.broadcast_to(leaf[0], leaf.shape))


def test_the_default_rate_rises_for_rows_of_unit_length():
    unit = X / np.linalg.norm(X, axis=1, keepdims=True)
    rates = [build(dataset=(x, Y), algorithm="fedavg", models="linear").learning_rate for x in (X, unit, unit / 2)]
    assert rates == [0.05, 1, 1]


@pytest.mark.second_tier("exhaustive")
@pytest.mark.slow
def test_private_ds_fl_does_not_end_with_one_class():
    keywords = SMALL | {"algorithm": "ds_fl", "epsilon": 8, "seed": 0, "partition": "iid", "rounds": 100}
    assert ddjax.train(**keywords).summary["accuracy_mean"] > 0.6


@pytest.mark.second_tier("exhaustive")
@pytest.mark.slow
def test_the_drawn_label_skew_is_a_column_an_axis_and_in_the_caption():
    results = ddjax.sweep(**SMALL | {"devices": [4, 64]}, algorithm=["local", "dsgd"], dirichlet_alpha=0.1, seeds=2)
    problem = build(algorithm="local", models="linear", devices=64, dirichlet_alpha=0.1).problem
    held = zip(
        np.asarray(problem.y)[np.asarray(problem.private_indices)], np.asarray(problem.private_counts), strict=True
    )
    expected = np.mean([np.bincount(labels[:count]).max() / count for labels, count in held])
    np.testing.assert_allclose(results.query("devices == 64 and seed == 0")["label_skew"], expected)
    means = results.groupby("devices")["label_skew"].mean()
    assert f"{100 * means[4]:.0f} % with N = 4, and {100 * means[64]:.0f} %" in ddjax.plot(results, x="devices").caption
    axes = ddjax.plot(results, x="label_skew").axes[0]
    curves = [line for line in axes.lines if line.get_linestyle() != "None"]
    assert len(curves) == 2
    for line in curves:
        np.testing.assert_allclose(line.get_xdata(), means)
        assert line.get_transform() is axes.transData
    assert ddjax.train(**SMALL, epsilon=1).summary["label_skew"] is None


def test_a_tiny_alpha_gives_each_device_its_examples():
    labels = np.arange(6000) % 10
    for seed in range(8):
        parts = dirichlet(labels, 6000, 1024, np.random.default_rng(seed), 0.001)
        assert sorted(np.concatenate(parts)) == [*range(6000)]


@pytest.mark.second_tier("exhaustive")
@pytest.mark.slow
def test_a_study_of_distillation_measures_the_disagreement_and_has_a_table_for_print():
    problem = {"dataset": "digits", "models": "linear", "devices": 4, "examples_per_device": 20, "reference_size": 30}
    steps = {"learning_rate": 0.05, "distillation_weight": 0.001, "rounds": 300, "points": 8}
    study = ddjax.convergence(**problem, **steps, topology="complete", consensus="tracking", verbose=False)
    last = study.curves.iloc[-1]
    assert last["consensus_error"] < 1e-4 < 0.01 < last["disagreement"]
    assert "consensus error" in study.latex()
    assert "e-0" not in study.latex()
    assert r"\times 10^{-" in study.latex()
