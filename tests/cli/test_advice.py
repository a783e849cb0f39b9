"""`ddjax advise`: a whole search, and what it refuses."""

import dataclasses
import math
from types import SimpleNamespace

import pandas as pd
import pytest
from testlib.commands import cells, settings
from testlib.records import plain_record

from ddjax.cli import advise as advice
from ddjax.extensions import advice as recommendation
from ddjax.sweeps import frontier, plan

pytestmark = pytest.mark.usefixtures("reused_programs")

TINY = ["--devices=4", "--models=linear", "--algorithm=dsgd", "--local_steps=1", "--logit_adjustment=0", "--steps=20"]


def advise(*flags):
    return advice.main(["advise.py", *TINY, *flags])


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
@pytest.mark.filterwarnings("error::pandas.errors.PerformanceWarning")
def test_the_best_within_the_limits_is_found_and_can_be_run(tmp_path, capsys, monkeypatch):
    """A device sends 658 bytes to each of two neighbours: 650 parameters, and the extremes of the message."""
    monkeypatch.setattr(frontier, "draw_panel", lambda panel: SimpleNamespace(files={}))
    out = tmp_path / "search"
    limits = ["--megabytes_per_day=0.01", "--days=1.5"]
    assert advise(*limits, "--learning_rate=0.001,0.1", "--seeds=2", f"--output_dir={out}") == 0
    first, *_, answer, used, last = capsys.readouterr().out.splitlines()
    assert first == "assumed by default: --dataset=digits --topology=ring --clock=phones --partition=dirichlet"
    assert used == "The last algorithm used 0.0145 of the 0.015 MB allowed."
    picked, tested = pd.read_csv(out / "selection.csv").iloc[0], pd.read_csv(out / "tested.csv").iloc[0]
    assert (picked.trials, picked.learning_rate) == (2, 0.1)
    start = f"dsgd, learning rate 0.1: accuracy {tested.accuracy_mean:.3f} ± {tested['± accuracy_mean']:.3f} after "
    assert answer.startswith(f"{start}0.0145 MB per device, 0.45 s and ")  # 11 rounds of 2 × 658 bytes
    assert last.endswith(f"ddjax train --flagfile={out}/advice.flags")
    advised = dataclasses.replace(settings(f"--flagfile={out}/advice.flags"), eval_every=11)
    (cell,) = plan.runs_from_settings([advised])
    assert (out / "cells" / cell.name).is_dir()  # the same settings, with the first seed


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--megabytes_per_day=1e-4"], "the cheapest configuration, dsgd, reaches round 1 after 13.2 days"),
        (["--days=0"], "days must be positive"),
        (["--algorithm=distillation", "--parameters_every=21"], "every configuration needs more than 20 steps"),
        (["--dirichlet_alpha=0.1,1"], "--dirichlet_alpha takes one value here"),
        (["--rounds=20"], "Unknown command line flag 'rounds'"),
    ],
)
def test_a_mistake_is_one_line(tmp_path, capsys, flags, message):
    assert advise(*flags, f"--output_dir={tmp_path / 'search'}") == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not (tmp_path / "search").exists()


@pytest.mark.parametrize(
    ("scores", "order", "verdict"),
    [
        # With 3 seeds, a standard error is the half-width by 4.30.
        ([(0.926, 0.04, 2), (0.928, 0.049, 15), (0.8, 0.01, 1)], [2, 1, 0], "The last 2 algorithms are tied"),
        ([(0.957, 0.034, 5), (0.933, 0.009, 2)], [1, 0], "3 seeds do not show that it is better than all others"),
        ([(0.95, 0.01, 5), (0.9, 0.03, 2)], [1, 0], "The last algorithm is the best"),
        ([(0.95, math.nan, 5), (0.95, math.nan, 2), (0.9, math.nan, 1)], [2, 0, 1], "The last 2 algorithms are tied"),
        ([(0.95, math.nan, 5), (0.949, math.nan, 2)], [1, 0], "one seed does not show"),
        ([(0.95, 0.01, 5)], [0], "This is the only algorithm"),
    ],
)
def test_no_algorithm_is_called_best_by_chance(scores, order, verdict):
    for metric, sign in (("accuracy", 1), ("mse", -1)):
        answers = [
            recommendation.Answer(str(n), None, 1 + sign * score, half, 1 if math.isnan(half) else 3, sent)
            for n, (score, half, sent) in enumerate(scores)
        ]
        found, text = recommendation.rank_answers(answers, metric)
        assert [int(answer.text) for answer in found] == order
        assert verdict in text


def test_the_search_says_how_many_runs_it_makes(monkeypatch):
    """Two algorithms with two settings each, of which each has a program; one seed in trials, three in tests."""
    lists = ["--algorithm=dsgd,distillation", "--local_steps=1,8", "--seeds=3", "--validation_examples=50"]
    settings = plan.SweepSettings(trial_seeds=1)
    monkeypatch.setattr(recommendation.jax, "local_devices", lambda: [0, 1])
    text = recommendation.describe_search(cells(*lists), settings, (60, 30))
    runs = "4 runs on validation data, then 6 with the best settings on the test set"
    assert text == f"{runs}: about 6 min in all"  # (10 × 60 s + 6 × 30 s) / 2 = 390 s
    on_cluster = dataclasses.replace(settings, scheduler="host:8786")
    assert recommendation.describe_search(cells(*lists), on_cluster, (60, 30)) == runs


def test_the_search_suits_the_task_and_the_algorithm():
    planned = cells("--flagfile=advice", "--dataset=synthetic_regression", "--devices=4", "--seeds=1")
    adapted, metric = recommendation.adapt_to_task(planned, frozenset({"logit_adjustment"}))
    assert metric == "mse"
    assert {cell.settings.divergence for cell in adapted} == {"squared_euclidean"}
    assert {cell.settings.logit_adjustment for cell in adapted} == {0, 1}  # given by the user, so it stays
    assert {cell.settings.compressor for cell in adapted if cell.settings.algorithm == "choco"} == {"top_k:0.01"}


@pytest.mark.parametrize("text", ["my data.csv", "it's $HOME.csv", "a/b.csv"])
def test_flags_are_read_as_they_were(tmp_path, text):
    from ddjax.settings.flag_files import expand_flag_files

    (tmp_path / "x.flags").write_text("\n".join(recommendation.flag_lines(plain_record(dataset=text))), "utf-8")
    assert f"--dataset={text}" in expand_flag_files([f"--flagfile={tmp_path / 'x.flags'}"])


def test_the_days_are_those_of_bytes_or_of_the_slowest_profile():
    """With a share of the reference sets of 4 MB, a device receives 6 MB."""
    row = {"bytes_sent_max": 4e6, "bytes_received_max": 2e6, "bytes_reference": 16e6}
    limits = recommendation.Limits(megabytes_per_day=2)
    assert limits.days_needed(row, devices=4) == 3
    assert limits.days_needed(row | {"seconds_lan": 5 * 86_400, "joules_lan": 0}, devices=4) == 5
