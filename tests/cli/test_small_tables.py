"""Runs on small tables as people have them, and runs whose figures cannot be drawn."""

import os
import subprocess
import sys

import numpy as np
import pytest
from testlib.commands import call, rows, summary

from ddjax.reports.figures import run_figures

pytestmark = [pytest.mark.usefixtures("reused_programs"), pytest.mark.second_tier("integration")]

SMALL = ["--devices=4", "--models=linear", "--rounds=60", "--eval_every=30"]
RNG = np.random.default_rng(0)


def trained(tmp_path, name, *flags):
    """The rows that a run on a file writes."""
    out = tmp_path / f"run-{name}"
    assert call(*SMALL, *flags, f"--output_dir={out}") == 0
    return rows(out)


def test_a_missing_value_costs_one_row(tmp_path):
    """One missing value among 400 numbers: the target is still learned, up to the noise of that row."""
    a, b = RNG.normal(size=(2, 400))
    found = {}
    for name, sign in (("clean", f"{a[7]}"), ("question", "?")):
        lines = [f"{sign if n == 7 else a[n]},{b[n]},{2 * a[n] - b[n]}" for n in range(400)]
        path = tmp_path / f"{name}.csv"
        path.write_text("\n".join(["a,b,y", *lines]), "utf-8")
        flags = [f"--dataset={path}", "--target_column=y", "--rounds=600", "--eval_every=600"]
        found[name] = float(trained(tmp_path, name, *flags)[-1]["mse_mean"])
    assert found["clean"] < 1e-3
    assert found["question"] < 0.02


def test_rare_columns_do_not_blow_up(tmp_path):
    """Twelve columns that are 1 in one row of 500, beside one informative column."""
    a = RNG.normal(size=500)
    dummies = np.zeros((500, 12), int)
    dummies[np.arange(12) * 40, np.arange(12)] = 1
    lines = [f"{a[n]},{','.join(map(str, dummies[n]))},{a[n] + 0.01 * n / 500}" for n in range(500)]
    path = tmp_path / "rare.csv"
    path.write_text("\n".join([f"a,{','.join(f'd{n}' for n in range(12))},y", *lines]), "utf-8")
    found = trained(tmp_path, "rare", f"--dataset={path}", "--target_column=y", "--rounds=400", "--eval_every=400")
    assert float(found[-1]["mse_max"]) < 0.02


def test_a_small_table_trains_with_the_default_flags(tmp_path):
    """The reference minibatch is at most the reference set, and the step size fits the data."""
    a = 1000 * RNG.normal(size=40)
    path = tmp_path / "small.csv"
    path.write_text("\n".join(["a,y", *(f"{value},{3 * value + 7}" for value in a)]), "utf-8")
    out = tmp_path / "run"
    assert call("--devices=4", f"--dataset={path}", "--target_column=y", "--rounds=300", f"--output_dir={out}") == 0
    assert summary(out)["mse_mean"] < 0.1


@pytest.mark.usefixtures("pictures")
def test_results_do_not_depend_on_what_draws(tmp_path, monkeypatch, capsys):
    """Results exist even if drawing fails; figures need neither a display nor a user's style that needs TeX."""
    monkeypatch.setattr(run_figures, "_draw_learning_curves", lambda *arguments: 1 / 0)
    trained(tmp_path, "drawn", "--reference_batch_size=0")
    out, error = tmp_path / "run-drawn", capsys.readouterr().err
    assert error.count("\n") == 1
    assert "learning_curves.png could not be drawn (ZeroDivisionError" in error
    assert not (out / "learning_curves.png").exists()
    assert (out / "network.png").exists()
    assert summary(out)["rounds"] == 60
    style = tmp_path / "matplotlibrc"
    style.write_text("text.usetex: True\n", "utf-8")
    environment = os.environ | {"MATPLOTLIBRC": str(style), "MPLBACKEND": "nowhere"}
    command = [sys.executable, "-m", "ddjax", "plots", out / "learning_curves.png", out]
    subprocess.run(command, env=environment, check=True)
    assert (out / "learning_curves.png").stat().st_size
