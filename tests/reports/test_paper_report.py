"""`ddjax.report`: the main table against numbers computed by hand, its figures, and the sources that it reads."""

import re
import shutil
import subprocess

import numpy as np
import pandas as pd
import pytest
from scipy import stats
from testlib.commands import one_line
from testlib.made_up_sweep import CURVES, accuracy, call, make_sweep

import ddjax
from ddjax.errors import InputError

pytestmark = pytest.mark.usefixtures("reused_programs")

SMALL = {"dataset": "digits", "models": "linear", "devices": 4, "rounds": 6, "eval_every": 2, "verbose": False}


def results_of(scores, **settings):
    """A table like that of `ddjax.sweep`, from (algorithm, α) → the final accuracy of each seed; NaN means diverged."""
    rows = [
        {"cell": f"{algorithm}-{alpha}-{seed}", "status": "done" if score == score else "diverged"}
        | {"algorithm": algorithm, "seed": seed, "dirichlet_alpha": alpha, "devices": 4, "target_accuracy": ""}
        | settings
        | {"round": done, "accuracy_mean": score * done / 2, "accuracy_min": score * done / 2}
        | {"bytes_sent_total": 4e6 * done}
        for (algorithm, alpha), seeds in scores.items()
        for seed, score in enumerate(seeds)
        for done in (0, 1, 2)
    ]
    return pd.DataFrame(rows)


SCORES = {
    ("fedavg", 0.1): [0.50, 0.70, 0.90],
    ("scaffold", 0.1): [0.52, 0.72, 0.93],  # ahead with every seed, although the spreads overlap
    ("fedavg", 1.0): [0.80, 0.99, 0.90],
    ("scaffold", 1.0): [0.98, 0.85, 0.92],
    ("a_b%c&d", 0.1): [np.nan] * 3,
    ("a_b%c&d", 1.0): [0.4, np.nan, 0.6],
}


def test_cells_are_the_mean_and_the_spread_of_the_seeds():
    report = ddjax.report(results_of(SCORES))
    assert report.table().to_dict("index") == {
        "FedAvg": {"α = 0.1": "70.0 ± 20.0", "α = 1": "89.7 ± 9.5"},
        "SCAFFOLD": {"α = 0.1": "72.3 ± 20.5", "α = 1": "91.7 ± 6.5"},
        "a_b%c&d": {"α = 0.1": "diverged", "α = 1": "50.0 ± 14.1†"},
    }
    interval = stats.t.interval(0.95, 2, 70, stats.sem([50, 70, 90]))
    assert report.table(spread="ci", decimals=2).iloc[0, 0] == f"70.00 ± {interval[1] - 70:.2f}"
    assert report.table(rows="dirichlet_alpha").loc["α = 1", "SCAFFOLD"] == "91.7 ± 6.5"
    assert "mean ± standard deviation over 3 seeds" in report.table().attrs["caption"]


def test_the_best_is_bold_only_if_a_paired_test_supports_it():
    supported = [stats.ttest_rel(SCORES["scaffold", a], SCORES["fedavg", a]).pvalue < 0.05 for a in (0.1, 1.0)]
    assert supported == [True, False]
    report = ddjax.report(results_of(SCORES))
    assert re.findall(r"\*\*(.*?)\*\*", report.markdown()) == ["72.3 ± 20.5"]
    assert report.latex().count("bfseries") == 1
    assert "**" not in ddjax.report(results_of({key: seeds[:1] for key, seeds in SCORES.items()})).markdown()


def test_the_cost_of_a_target_is_that_of_the_first_evaluation_that_meets_it():
    report = ddjax.report(results_of(SCORES))
    assert report.table(metric="rounds", target=0.44).loc["FedAvg"].tolist() == ["1.67 ± 0.58", "1.33 ± 0.58"]
    assert report.table(metric="bytes", target=0.6).loc["FedAvg"].tolist() == ["–", "2.00 ± 0.00"]


def test_a_folder_gives_rows_for_every_setting_that_varies(tmp_path):
    table = ddjax.report(make_sweep(tmp_path / "sizes")).table(numbers=True).set_index(["row", "column"])
    assert len(table) == len(CURVES) * 3
    expected = [100 * accuracy(("dsgd", "ring"), 16, seed, 30) for seed in (0, 1)]
    cell = table.loc["D-SGD, ring", "N = 16"]
    assert (cell["mean"], cell["seeds"], cell["diverged"]) == (pytest.approx(np.mean(expected)), 2, 1)


def test_bands_stay_between_zero_and_one_and_fonts_are_embedded(tmp_path):
    report = ddjax.report(results_of(SCORES), spread="ci")
    for width, inches in (("column", 3.25), ("page", 6.75)):
        figure = report.figure(width=width)
        assert figure.get_figwidth() == inches
    assert [axis.get_title() for axis in figure.axes] == ["α = 0.1", "α = 1"]
    assert figure.caption.count("against the round") == 1
    heights = np.concatenate([band.get_paths()[0].vertices[:, 1] for axis in figure.axes for band in axis.collections])
    assert (heights.min(), heights.max()) == (0, 1)
    figure.savefig(tmp_path / "figure.pdf")
    content = (tmp_path / "figure.pdf").read_bytes()
    assert b"/FontFile2" in content
    assert b"/Type3" not in content
    assert not [name for name in report.figures if name.startswith(("worst_device", "disagreement"))]  # one model


def test_settings_list_what_had_an_effect():
    settings = {"activation": "gelu", "participation": 0.25, "weight_decay": 0.0}
    for models, activation in (("Net", {}), ("mlp", {"activation": "gelu"})):
        table = ddjax.report(results_of(SCORES, models=models, **settings)).tables["settings"]
        assert dict(table.to_numpy()) == {"devices": "4", "models": models, "participation": "0.25"} | activation


@pytest.mark.second_tier("integration")
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs LaTeX")
@pytest.mark.parametrize("columns", ["onecolumn", "twocolumn"])
def test_table_and_figure_fit_into_an_article(tmp_path, columns):
    report = ddjax.report(results_of(SCORES))
    report.figure().savefig(tmp_path / "figure.pdf")
    head = (
        rf"\documentclass[{columns}]{{article}}\usepackage[margin=0.75in]{{geometry}}\usepackage{{booktabs,graphicx}}"
    )
    body = report.latex() + r"\noindent\includegraphics{figure}"
    (tmp_path / "paper.tex").write_text(rf"{head}\begin{{document}}{body}\end{{document}}", "utf-8")
    done = subprocess.run(["pdflatex", "-halt-on-error", "paper"], cwd=tmp_path, capture_output=True, timeout=120)
    assert done.returncode == 0
    assert b"Overfull" not in done.stdout


@pytest.mark.second_tier("integration")
def test_single_runs_are_compared_from_memory_and_from_folders(tmp_path):
    runs = [
        ddjax.train(**SMALL, algorithm=name, seed=seed, **({"output_dir": tmp_path / name} if seed else {}))
        for name in ("local", "fedavg")
        for seed in (0, 1)
    ]
    report = ddjax.report(runs[0], runs[2], tmp_path / "local", str(tmp_path / "fedavg"), runs[3])
    means = [100 * np.mean([run.summary["accuracy_mean"] for run in pair]) for pair in (runs[:2], runs[2:])]
    table = report.table(numbers=True)
    assert (table["row"].tolist(), table["seeds"].tolist()) == (["Local training", "FedAvg"], [2, 2])
    np.testing.assert_allclose(table["mean"], means)
    assert "<img" in report._repr_html_()


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("sketched")
def test_a_tuned_sweep_gives_one_report_from_its_table_and_from_its_folder(tmp_path):
    tuning = {"learning_rate": [0.01, 3.0], "validation_examples": 100, "select": "accuracy_mean@validation"}
    results = ddjax.sweep(**SMALL, **tuning, algorithm=["fedavg", "dsgd"], seeds=2, output_dir=tmp_path / "sweep")
    report = ddjax.report(results)
    pd.testing.assert_frame_equal(report.table(), ddjax.report(tmp_path / "sweep").table())
    assert ddjax.report(results[results["algorithm"] == "dsgd"]).table().index.tolist() == ["D-SGD"]
    assert repr(report).startswith("4 runs")
    assert "4 runs: 4 done" in report.save(tmp_path / "report").read_text("utf-8")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rows": "algoritm"}, "did you mean 'algorithm'"),
        ({"metric": "acuracy"}, "did you mean 'accuracy"),
        ({"metric": "time"}, "needs runs with one --clock"),
        ({"metric": "rounds", "target": 80}, r"fraction in \(0, 1\]"),
        ({"metric": ["loss", "bytes"]}, "shows one metric"),
        ({"spread": "sem"}, "unknown spread"),
    ],
)
def test_mistakes_are_named(options, message):
    with pytest.raises(InputError, match=message):
        ddjax.report(results_of(SCORES)).table(**options)


def test_a_wrong_option_writes_nothing(tmp_path, capsys):
    folder = make_sweep(tmp_path / "sizes")
    assert call(folder, "--width=wide") == 2
    assert "width must be column, page" in one_line(capsys)
    assert not (folder / "report").exists()
    with pytest.raises(InputError, match="got a dict"):
        ddjax.report({})
    with pytest.raises(InputError, match="no run has finished"):
        ddjax.report(pd.DataFrame())
