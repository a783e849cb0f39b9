"""Grids, which give parts of a sweep or study their own settings."""

import json
from functools import partial
from pathlib import Path

import networkx as nx
import optax
import pytest
from sklearn.model_selection import ParameterGrid
from testlib.commands import cells, one_line, sweep

import ddjax
from ddjax.api.translation import read_keywords
from ddjax.cli.flags import parse_command_line
from ddjax.models import parse_models
from ddjax.settings.request import read_with_presets
from ddjax.storage.migration import presets as stored_presets
from ddjax.sweeps import course, plan, selection

pytestmark = pytest.mark.usefixtures("sketched", "reused_programs")

TWO = "--grid=algorithm=fedavg local_steps=4 rounds=50", "--grid=algorithm=dsgd learning_rate=0.01,0.1"
TINY = {"models": "linear", "devices": 4, "rounds": 2, "verbose": False}


def listed(runs, *names):
    return list(dict.fromkeys(tuple(getattr(run.settings, name) for name in names) for run in runs))


def plan_request(request):
    return course.plan_from_command_line(request, request.take(plan.SweepSettings), print)


def plan_keywords(**keywords):
    return plan_request(read_keywords(keywords, sweeping=True))


def read_flags(*flags, presets=()):
    return read_with_presets(lambda: parse_command_line(plan.sweep_fields(), ["", *flags]), dict(presets))


def test_flags_and_keywords_give_the_points_of_scikit_learn():
    shared = {"devices": [8, 64], "rounds": [9], "local_steps": [1], "learning_rate": [0.5]}
    grids = [
        {"algorithm": ["fedavg"], "local_steps": [4], "rounds": [50]},
        {"algorithm": ["dsgd"], "learning_rate": [0.01, 0.1]},
    ]
    names = "algorithm", *shared
    expected = sorted(tuple(map(point.get, names)) for point in ParameterGrid([shared | grid for grid in grids]))
    assert sorted(listed(plan_keywords(**shared, grid=grids), *names)) == expected
    assert sorted(listed(cells("--devices=8,64", "--rounds=9", "--learning_rate=0.5", *TWO), *names)) == expected


def test_a_later_algorithm_selects_grids_and_another_flag_overrides_them():
    expected = [("dsgd", 1, 20), ("scaffold", 5, 20), ("fedavg", 4, 20)]
    flags = cells("--flagfile=scaling_quick", "--algorithm", "dsgd,scaffold,fedavg", "--rounds=20")
    keywords = plan_keywords(flagfile="scaling_quick", algorithm=["dsgd", "scaffold", "fedavg"], rounds=20)
    assert listed(flags, "algorithm", "local_steps", "rounds") == expected
    assert [run.name for run in keywords] == [run.name for run in flags]


def test_an_empty_grid_discards_those_before_it():
    assert listed(cells(*TWO, "--grid=", "--grid=algorithm=local"), "algorithm") == [("local",)]


@pytest.mark.parametrize(
    "line",
    [
        '''--grid="label='Our method, fast' algorithm=dsgd rounds=1,2"''',
        '--grid=label="Our method, fast" algorithm=dsgd rounds=1, 2  # a comment',
        "--grid=“algorithm=dsgd\trounds=1,2 \\\r\n  label=Our method, fast”",
    ],
)
def test_a_grid_as_people_write_it(line, tmp_path):
    (path := tmp_path / "mine.flags").write_text(line, encoding="utf-8-sig")
    assert [run.label for run in cells(f"--flagfile={path}")] == [f"Our method, fast, rounds={n}" for n in (1, 2)]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("learning_rte=1", "learning_rate"),
        ("rounds=many", "whole number"),
        ("rounds=-1", "rounds"),
        ("rounds 5", "NAME=VALUE"),
        ("rounds=5,local_steps=2", "with spaces between them"),
        ("rounds=5 rounds=6", "twice"),
        ("seeds=3", "whole sweep"),
        ("proximal_weight=1", "no run uses --proximal_weight"),
    ],
)
def test_a_mistake_names_its_grid(text, cause, tmp_path, capsys):
    assert sweep(*TWO, f"--grid=algorithm=local {text}", f"--output_dir={tmp_path}") == 2
    assert cause in one_line(capsys).partition("grid 3 (local): ")[2]
    assert not any(tmp_path.iterdir())


def test_each_grid_has_its_own_objects_and_what_they_imply():
    ring, adam = nx.cycle_graph(5), optax.adam(0.1)
    grid = [{"topology": ring}, {"topology": nx.path_graph(3)}, {"topology": ring, "optimizer": adam}]
    runs = plan_keywords(algorithm="dsgd", grid=grid)
    assert listed(runs, "devices", "optimizer") == [(5, "sgd"), (3, "sgd"), (5, "optax")]


def test_a_setting_that_a_user_called_grid_keeps_working():
    ddjax.experiments.add_setting("grid", 3, "Cells per side.")
    assert read_flags("--grid=4,5").values["grid"] == "4,5"
    assert read_keywords({"grid": [4, 5]}, sweeping=True).values["grid"] == ["4", "5"]


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("name", ["scaling_quick", "comparison", "frontier", "soft_decisions_sign", "architectures"])
def test_a_packaged_file_has_the_runs_that_it_had_with_zip(name):
    def names(presets):
        request = read_flags(f"--flagfile={name}", "--seeds=1", presets=presets)
        return {run.name for run in selection.plan_trials(plan_request(request), request.take(plan.SweepSettings))}

    kept = {run for run in names({}) if not run.startswith("student_distillation")}  # which is a later addition
    earlier = json.loads(Path(stored_presets.__file__).with_name("earlier_presets.json").read_text("utf-8"))
    assert kept == names(earlier["ff833ea3"])


def test_shares_of_models_follow_the_largest_remainder():
    assert parse_models("linear:75%+mlp:12.5%+cnn:0.125", 1024) == [("linear", 768), ("mlp", 128), ("cnn", 128)]
    assert [count for _, count in parse_models("linear:0.5+mlp:0.3+cnn:0.2", 9)] == [4, 3, 2]
    for spec, cause in (("linear:0.5+mlp:0.4", "90%"), ("linear:99%+mlp:1%", "none of the 8 devices for mlp")):
        with pytest.raises(ddjax.InputError, match=cause):
            parse_models(spec, 8)


@pytest.mark.second_tier("integration")
def test_labels_reach_tables_and_legends_and_may_change_in_a_stored_sweep(tmp_path):
    for label in ("first", "$a_b$ & <i>/x"):
        grid = [{"learning_rate": [0, 0.5]}, {"learning_rate": 0.25, "label": label}]
        report = ddjax.report(ddjax.sweep(**TINY, algorithm="dsgd", grid=grid, output_dir=tmp_path))
    rows = report.table().index.tolist()
    assert rows == ["D-SGD, learning rate = 0.05", "D-SGD, learning rate = 0.5", f"{label}, learning rate = 0.25"]
    assert len([*tmp_path.glob("cells/*")]) == 3


@pytest.mark.second_tier("integration")
def test_labelled_grids_are_tuned_separately_and_the_report_counts_their_trials():
    grid = [{"learning_rate": [0.01, 0.02], "label": "slow"}, {"learning_rate": 0.5, "label": "fast"}]
    tuning = {"select": "accuracy_mean@validation", "validation_examples": 50}
    report = ddjax.report(ddjax.sweep(**TINY, **tuning, algorithm="dsgd", grid=grid))
    assert report.table().index.tolist() == ["slow", "fast"]
    assert "The numbers of trials differ: 2 for slow, 1 for fast." in report.markdown()


@pytest.mark.second_tier("integration")
def test_a_study_takes_grids():
    grid = [{"algorithm": "fedavg", "local_steps": steps, "label": f"{steps} steps"} for steps in (2, 5)]
    study = ddjax.convergence(
        grid=grid, dataset="quadratic:1:2:1:1", learning_rate=0.5, target_error=1e-6, verbose=False
    )
    assert study.table()["rounds"].to_dict() == {"2 steps": "5", "5 steps": "2"}  # the error is ½ · 4⁻ᵗ after t steps


@pytest.mark.second_tier("integration")
def test_grids_with_their_own_learning_rates_get_rows_instead_of_empty_columns():
    grid = [{"learning_rate": [0.01, 0.1], "label": "slow"}, {"learning_rate": 0.5, "label": "fast"}]
    assert ddjax.report(ddjax.sweep(**TINY, algorithm="local", grid=grid)).table().shape == (3, 1)


def test_a_setting_of_a_grid_replaces_a_shared_one_that_it_excludes():
    runs = plan_keywords(algorithm="dsgd", local_epochs=2, grid=[{"local_steps": 4}, {"local_steps": 1}, {}])
    assert listed(runs, "local_steps", "local_epochs") == [(4, 0), (1, 0), (1, 2)]
    runs = plan_keywords(algorithm="dsgd", learning_rate=0.3, grid=[{"optimizer": optax.adam(0.1)}, {}])
    assert listed(runs, "learning_rate") == [(0.0,), (0.3,)]
    runs = plan_keywords(algorithm="dsgd", learning_rate=0.3, grid=[{"learning_rate": optax.constant_schedule(1)}, {}])
    assert listed(runs, "learning_rate", "learning_rate_schedule") == [(0.0, "optax_schedule"), (0.3, "constant")]
    later = plan_request(read_flags("--grid=algorithm=dsgd local_steps=4", "--local_epochs=2"))
    assert listed(later, "local_steps", "local_epochs") == [(1, 2)]


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_run_of_two_grids_has_both_labels_and_is_executed_once(tmp_path):
    grid, seen = [{"learning_rate": [0.01, 0.1], "label": 0}, {"learning_rate": [0.1, 0.2], "label": 1}], []
    settings = {"algorithm": "dsgd", "models": "linear", "devices": 4, "rounds": 2, "verbose": False}
    sweep = partial(ddjax.sweep, **settings, output_dir=tmp_path, callbacks=[seen.append])
    last = sweep(grid=grid).query("round == 2")
    assert [*zip(last["grid_label"], last["learning_rate"], strict=True)] == [
        ("0", 0.01),
        ("0", 0.1),
        ("1", 0.1),
        ("1", 0.2),
    ]
    assert last["loss"].nunique() == len({row["cell"] for row in seen}) == 3
    assert ddjax.report(tmp_path, x="learning_rate").table().map(lambda text: "." in text).sum(axis=1).tolist() == [
        2,
        2,
    ]
    seen.clear()
    assert len(sweep(grid=grid[::-1]).query("round == 2")) == 4
    assert sweep(learning_rate=[0.01, 0.1, 0.2]).query("round == 2")["learning_rate"].tolist() == [0.01, 0.1, 0.2]
    assert not seen
