"""Costs that are found without training, for runs that were stored without a clock."""

import numpy as np
import pytest
from testlib.released_files import copied

import ddjax
from ddjax.cli import plots
from ddjax.errors import InputError
from ddjax.reports.figures import run_figures
from ddjax.storage.costs import recompute_simulated_costs


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_run_of_the_first_version_is_timed_by_hand(tmp_path, monkeypatch, capsys):
    """D-SGD on a ring of 4 linear models with 4 inputs and 3 classes: 60 bytes to each of two neighbours."""
    run = copied("442a648", "train/dsgd", tmp_path)
    monkeypatch.chdir(tmp_path)
    assert plots.main(["plots.py", "--clock=phones", "figure.svg", str(run)]) == 0
    assert "0.8 s and 0.00453 J per device on phones" in capsys.readouterr().out
    assert "time on phones" in (tmp_path / "figure.svg").read_text("utf-8")
    _, columns = run_figures._read_curve(run, "")
    computing, sending, receiving = 16 * 2 * 2 * 12 / 1.7e9, 120 * 8 / 11.2e6, 120 * 8 / 36e6
    times = recompute_simulated_costs(run, columns, "phones")
    np.testing.assert_allclose(times["seconds_phones"], columns["round"] * (computing + sending + 0.04), rtol=1e-6)
    joules = computing * 3.7 + (sending + receiving) * 2
    np.testing.assert_allclose(times["joules_phones"], columns["round"] * joules, rtol=1e-6)
    columns["bytes_sent_total"] += 1
    with pytest.raises(InputError, match="dsgd' cannot be timed afterwards: this version of ddjax counts other"):
        recompute_simulated_costs(run, columns, "phones")


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_run_is_timed_on_a_processor_that_rounds_its_quadratics_otherwise(tmp_path, monkeypatch):
    settings = {"algorithm": "dsgd", "dataset": "quadratic", "devices": 4, "rounds": 4, "verbose": False}
    ddjax.train(**settings, output_dir=tmp_path / "run")
    timed = ddjax.train(**settings, clock="phones").summary["seconds_phones"]
    solve = np.linalg.solve
    monkeypatch.setattr(np.linalg, "solve", lambda a, b: solve(a, b) * (1 + 1e-6))
    _, columns = run_figures._read_curve(tmp_path / "run", "")
    times = recompute_simulated_costs(tmp_path / "run", columns, "phones")
    assert times["seconds_phones"][-1] == pytest.approx(timed)


@pytest.mark.parametrize(
    ("name", "reason"),
    [("dynamic_averaging", "only training shows the costs of"), ("gossip", "--clock does not work with gossip")],
)
def test_a_run_that_must_run_again_is_refused_with_a_reason(tmp_path, monkeypatch, capsys, name, reason):
    run = copied("442a648", f"train/{name}", tmp_path)
    monkeypatch.chdir(tmp_path)
    assert plots.main(["plots.py", "--clock=phones", "figure.png", str(run)]) == 2
    assert f"{name}' cannot be timed afterwards: {reason}" in capsys.readouterr().err
