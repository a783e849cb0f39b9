"""Studies and reports of methods: tuning for a cost, formulas, figures, and what commit ca758137 stored."""

import tarfile
from functools import partial
from pathlib import Path

import pandas as pd
import pytest

import ddjax
from ddjax.reports.figures.figure_style import Figure, set_log_ticks
from ddjax.settings.titles import legend_title

pytestmark = pytest.mark.usefixtures("sketched")

study = partial(ddjax.convergence, devices=4, verbose=False)


@pytest.fixture
def stored(tmp_path, monkeypatch):
    with tarfile.open(Path(__file__).parents[1] / "released/methods.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)


@pytest.mark.second_tier("integration")
def test_tuning_minimizes_the_cost_that_the_table_shows():
    """On ½ ‖θ − θ*‖², `k` local steps of size ½ divide the suboptimality ½ by `4ᵏ`, so the target needs 11 steps."""

    @ddjax.method
    def local_descent(s, net, step_size, inner=1.0):
        return {"x": net.average(net.repeat(inner, lambda x: x - step_size * net.grad(x), s.x))}

    settings = {"algorithm": local_descent, "dataset": "quadratic:1:2:1:1", "learning_rate": 0.5, "rounds": 100}
    settings |= {"target_error": 2e-7, "inner": "0.5:7"}
    cheapest, fastest = (study(**settings, cost=cost) for cost in ("gradient_evaluations", "rounds"))
    assert [*cheapest.runs.loc[0, ["gradient_evaluations_to_target", "rounds_to_target"]]] == [4 * 11, 11]
    assert [*fastest.runs.loc[0, ["gradient_evaluations_to_target", "rounds_to_target"]]] == [4 * 12, 2]
    assert "tuned for" not in repr(cheapest)
    assert "tuned for rounds" in fastest.latex("gradient_evaluations")


@pytest.mark.second_tier("integration")
def test_a_formula_knows_the_dimension_and_the_variance_of_the_compressor():
    rates = ["1/(P + omega)", lambda P, omega: 1 / (P * omega)]
    settings = {"algorithm": "diana", "dataset": "quadratic:1:12", "rounds": 20}
    result = study(**settings, compressor="unbiased_random_k:3", learning_rate=rates)
    assert [*result.runs.step_size] == pytest.approx([1 / (12 + 12 / 3 - 1), 1 / (12 * 3)])
    with pytest.raises(ddjax.InputError, match=r"omega, which is known only for .* unbiased"):
        study(**settings | {"algorithm": "ef21"}, learning_rate="1/(1 + omega)")


@pytest.mark.second_tier("integration")
def test_formulas_know_a_named_compressor_and_give_whole_steps_and_zero():
    """L = 1 and μ = 1/4, and keeping 2 of 10 numbers has ω = 4."""

    @ddjax.method
    def compressed(s, net, step_size, period=1.0, shift=1.0, uplink="unbiased_random_k:2"):
        x = net.repeat(period, lambda x: x - step_size * net.grad(x), s.x)
        return {"x": s.x + net.average(net.compress(x - s.x, uplink)) + shift}

    settings = {"algorithm": compressed, "dataset": "quadratic:1:10:1:0.25", "devices": 8, "rounds": 2}
    settings |= {"learning_rate": "1/(L*(1+omega))", "shift": "omega-4"}
    result = study(**settings, period=["L/mu", "4+1e-12", "4.001"])
    assert [*result.runs.step_size] == pytest.approx([1 / 5] * 3)
    assert [*result.runs.shift_value] == [0] * 3
    assert [*result.curves.query("round == 1").gradient_evaluations] == [8 * 4, 8 * 4, 8 * 5]


@pytest.mark.second_tier("integration")
def test_equal_devices_stay_out_of_the_power_law_in_float32():
    datasets = [f"quadratic:{heterogeneity}" for heterogeneity in (0, 1, 10)]
    result = study(algorithm="dsgd", dataset=datasets, learning_rate=0.5, rounds=20, precision="float32")
    assert [*result.runs.heterogeneity] == [0, pytest.approx(1), pytest.approx(10)]
    assert result.exponents()["first"].tolist() == pytest.approx([1])


def test_a_legend_reads_as_in_a_paper():
    assert legend_title("diana, compressor=unbiased_random_k:5, batch_size=8") == "DIANA, Rand-5, batch size = 8"
    assert legend_title("ef21, compressor=top_k:0.1, downlink=top_k:2") == "EF21, Top-10%, downlink = Top-2"
    assert legend_title("mine, compressor=own:3") == "mine, compressor = own:3"


@pytest.mark.second_tier("integration")
def test_a_table_for_latex_names_compressors_as_papers_do():
    result = study(
        algorithm="ef21", dataset="quadratic", compressor=["top_k:1", "top_k:2"], learning_rate=0.1, rounds=2
    )
    assert "EF21, Top-2 &" in result.latex()


def test_a_logarithmic_axis_has_one_notation():
    axis = Figure().subplots()
    axis.set(xscale="log", xlim=(5e3, 2e6))
    set_log_ticks(axis.xaxis)
    assert axis.xaxis.get_major_formatter().format_ticks([1e5, 1e6, 2e6]) == [
        "$10^{5}$",
        "$10^{6}$",
        r"$2\times10^{6}$",
    ]


@pytest.mark.second_tier("integration")
def test_a_report_keeps_the_title_of_a_method_that_it_does_not_import(tmp_path):
    file = tmp_path / "titled.py"
    file.write_text(
        "import ddjax\n\n@ddjax.method(title='Plain GD')\ndef titled(s, net, step_size):\n"
        "    return {'x': s.x - step_size * net.average(net.grad(s.x))}\n",
        "utf-8",
    )
    ddjax.train(algorithm="titled", include=file, models="linear", rounds=2, output_dir=tmp_path / "run")
    config = tmp_path / "run/config.json"
    config.write_text(
        config.read_text("utf-8").replace('"titled"', '"unknown"'), "utf-8"
    )  # a name that this process does not know
    assert [*ddjax.report(tmp_path / "run").table().index] == ["Plain GD"]


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    ("name", "settings", "error"),
    [("marina", {}, "two full gradients"), ("votes", {"include": "votes.py"}, "ignored dtypes")],
)
def test_a_stored_method_with_wrong_counts_does_not_continue(stored, name, settings, error):
    settings = settings | {"dataset": "iris.csv", "target_column": "species", "models": "linear", "devices": 4}
    settings |= {"eval_every": 10, "batch_size": 0, "learning_rate": 0.05, "rounds": 40, "verbose": False}
    with pytest.raises(ddjax.InputError, match=error):
        ddjax.train(algorithm=name, **settings, output_dir=name, resume=True)


@pytest.mark.second_tier("extensions")
def test_a_stored_study_says_what_has_changed(stored):
    before = pd.read_csv("study/runs.csv")
    settings = {"dataset": "quadratic:1:2", "target_error": 1e-4, "rounds": 100, "points": 5, "cost": "examples"}
    with pytest.warns(UserWarning, match="coin_probability of l_svrg was 0.1"):
        result = study(algorithm="l_svrg", **settings, output_dir="study")
    assert result.runs.examples_to_target[0] == before.examples_to_target[0]
    assert "tuned for rounds" in repr(result)


@pytest.mark.second_tier("integration")
def test_a_stored_sweep_keeps_ef21_with_all_devices_and_gains_partial_participation(stored):
    settings = {"dataset": "iris.csv", "target_column": "species", "models": "linear", "devices": 4, "rounds": 4}
    results = ddjax.sweep(
        algorithm=["ef21", "fedavg"], participation=0.5, **settings, output_dir="sweep", verbose=False
    )
    # The model has 15 parameters, of which Top-k sends two with their indices.
    expected = [4 * 60 + 4 * devices * (60 + 10) for devices in (2, 4)]
    assert sorted(results.query("algorithm == 'ef21' and round == 4").bytes_sent_total) == expected


@pytest.mark.second_tier("integration")
def test_a_table_says_which_algorithm_ran_with_all_devices():
    settings = {"dataset": "quadratic", "devices": 4, "learning_rate": 0.1, "rounds": 4, "verbose": False}
    with pytest.warns(UserWarning, match="diana cannot apply"):
        study = ddjax.convergence(algorithm=["ef21", "diana"], participation=0.5, **settings)
    for text in (repr(study), study.latex()):
        assert "DIANA ran with no partial participation" in text
        assert "EF21 ran" not in text
