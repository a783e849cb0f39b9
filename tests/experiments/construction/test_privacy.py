"""The budget of a run: what a user sees of it, and the settings that it refuses."""

import sys

import pandas
import pytest
from testlib.commands import FAST, call, cells, summary

from ddjax.errors import InputError
from ddjax.experiments import Settings, build
from ddjax.learning import accountant
from ddjax.reports.curves import find_curves
from ddjax.reports.read import ResultTable


@pytest.mark.second_tier("integration")
def test_a_run_says_what_its_budget_covers(tmp_path, capsys):
    run = f"--output_dir={tmp_path / 'run'}"
    flags = ["--algorithm=fedavg", "--participation=0.5", "--local_steps=2", "--epsilon=5", "--clipping_norm=0.5"]
    assert call(*FAST, *flags, run, "--checkpoint_every=6") == 0
    said = capsys.readouterr().out
    assert "ε ≤ 5 at δ = 1e-05 for each example of each device, over 12 steps of DP-SGD; noise" in said
    assert "a person with 2, 5, 10 examples on a device: ε ≤ " in said
    assert "not covered: the size of each local dataset; the format of the data; the reference set and" in said
    devices = pandas.read_csv(tmp_path / "run" / "devices.csv")
    assert devices.epsilon.between(4.9, 5).all()
    privacy = summary(tmp_path / "run")["privacy"]
    assert (privacy["steps"], privacy["delta"], privacy["clipping_norm"]) == (12, 1e-5, 0.5)
    assert privacy["neighbours"].startswith("datasets of a device that have the same size")
    assert 5 < privacy["epsilon_replaced"] <= privacy["epsilon_person"]["2"] < privacy["epsilon_person"]["10"]
    assert call("--resume", "--rounds=9", run) == 2
    assert "the run had 6, on which the noise of --epsilon depends" in capsys.readouterr().err


def test_settings_that_do_not_go_with_a_budget(monkeypatch):
    small = {"devices": 4, "models": "linear", "rounds": 2}
    with pytest.raises(InputError, match="--delta is not used by distillation; it belongs to --epsilon"):
        build(Settings(**small, delta=1e-6))
    with pytest.raises(InputError, match="the default learning rate of regression"):
        build(Settings(**small, epsilon=1.0, dataset="synthetic_regression"))
    accountant._find_noise_multipliers.cache_clear()
    monkeypatch.setitem(sys.modules, "dp_accounting", None)
    with pytest.raises(InputError, match=r'pip install "\.\[privacy\]"` in your clone'):
        build(Settings(**small, epsilon=1.0))


def test_budgets_of_a_sweep_share_a_program():
    budgets = cells("--algorithm=dsgd", "--epsilon=0,8,1", "--clipping_norm=0.5,2")
    assert len(budgets) == 1 + 2 * 2  # without a budget, there is no clipping norm
    assert len({cell.program for cell in budgets}) == 2


def test_a_report_tells_runs_without_a_budget_apart():
    table = pandas.DataFrame({"algorithm": "dsgd", "epsilon": ["", "8.0", "1.0"], "megabytes": 1.0})
    curves = find_curves(ResultTable("accuracy", [], list(table)[:2], table, table, [], {}), "epsilon")
    assert curves.labels == ["D-SGD, no privacy", "D-SGD"]
    assert curves.cells.curve.tolist() == [0, 1, 1]
