"""`scripts/report.py`: its figures for a made-up sweep, its files and refusals, and its page in a browser."""

import json
import math
import re
import shutil
from unittest import mock

import numpy as np
import pandas as pd
import pytest
from selenium import webdriver
from selenium.webdriver.common.actions.action_builder import ActionBuilder
from selenium.webdriver.common.by import By
from testlib.commands import one_line
from testlib.made_up_sweep import CURVES, DIVERGED, FAILED, SIZES, accuracy, call, list_panels, make_sweep, summed_up

from ddjax.errors import InputError
from ddjax.reports import alone, curves, notes, read, tables
from ddjax.reports.figures import line_figure
from ddjax.settings.record import Record
from ddjax.theory.rates import confidence_interval
from ddjax.version import REVISION

T_3_SEEDS, T_2_SEEDS = 4.302652730, 12.70620474  # 0.975 quantiles of Student's t, 2 and 1 degrees of freedom
LABELS = ["local", "D-SGD, ring", "Distillation, tracking, ring", "Distillation, tracking, edges:a&b<i>.txt"]


@pytest.fixture
def sweep(tmp_path):
    return make_sweep(tmp_path / "sizes")


@pytest.fixture(scope="module")
def reported(tmp_path_factory):
    folder = make_sweep(tmp_path_factory.mktemp("sweeps") / "sizes")
    assert call(folder) == 0
    return folder / "report"


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("sketched")
def test_the_command_names_its_waits(sweep, monkeypatch):
    display = mock.MagicMock()
    monkeypatch.setattr("ddjax.cli.report.WaitDisplay", lambda: display)
    assert call(sweep) == 0
    assert display.call_args_list == [mock.call("reading the runs"), mock.call("writing the figures and tables")]


def test_labels_name_what_varies(sweep):
    """Neither flags that change with the devices, nor flags of only one algorithm; a curve's flags may be blank."""
    _, found, table = summed_up(sweep)
    assert (found.x, found.naming, found.labels) == ("devices", ["algorithm", "topology"], LABELS)
    assert list(table.index) == [(curve, x) for curve in range(4) for x in (4, 8, 16)]


def test_the_time_of_a_spread_run_counts_all_its_accelerators(sweep):
    timings = pd.read_csv(sweep / "timings.csv").assign(us_per_device_step=12.0)
    timings.loc[0, ["us_per_device_step", "accelerators"]] = 3.0, 4
    timings.to_csv(sweep / "timings.csv", index=False)
    assert {*read.read_results([sweep]).cells["time"].dropna()} == {12.0}


def test_a_sweep_with_files_of_a_user_in_which_nothing_failed(sweep):
    """Then only `results.csv` has the column `include`."""
    results = pd.read_csv(sweep / "results.csv", dtype=str, keep_default_na=False).query("status == 'done'")
    results.insert(list(results).index("round"), "include", "parts.py:3f2a")
    results.to_csv(sweep / "results.csv", index=False)
    head = (sweep / "failures.csv").read_text("utf-8").partition("\n")[0]
    (sweep / "failures.csv").write_text(head, "utf-8")
    assert set(read.read_results([sweep]).cells["include"]) == {"parts.py:3f2a"}


def test_means_and_intervals_are_over_the_seeds_that_are_done(sweep):
    _, _, table = summed_up(sweep)
    for curve, key in enumerate(CURVES):
        for devices in (4, 8, 16):
            lost = {seed for *cell, seed in (DIVERGED, FAILED) if tuple(cell) == (*key, devices)}
            seeds = [seed for seed in range(3) if seed not in lost]
            values = np.array([accuracy(key, devices, seed, 30) for seed in seeds])
            quantile = T_2_SEEDS if lost else T_3_SEEDS
            half = quantile * np.sqrt(np.sum((values - values.mean()) ** 2) / (len(seeds) - 1) / len(seeds))
            row = table.loc[(curve, devices)]
            assert row["done"] == len(seeds)
            np.testing.assert_allclose([row["accuracy"], row["± accuracy"]], [values.mean(), half], rtol=1e-8)
            np.testing.assert_allclose(row["worst_device"], values.mean() / 2)
            np.testing.assert_allclose(row["disagreement"], 0.1 / devices)
            np.testing.assert_allclose(row["time"], devices + np.mean(seeds))
            np.testing.assert_allclose(row["megabytes"], CURVES[key][1] * 30 / 1e6)
    assert table.loc[(1, 16), ["diverged", "failed"]].tolist() == [1, 0]
    assert table.loc[(2, 4), ["diverged", "failed"]].tolist() == [0, 1]


def test_a_sweep_of_regression_tasks_is_read_whole(sweep):
    as_regression(sweep)
    stored = read.read_results([sweep])
    assert stored.metric == "mse"
    assert stored.cells["status"].value_counts().to_dict() == {"done": 34, "diverged": 1, "failed": 1}


def as_regression(folder):
    """Turn the accuracies of a made-up sweep into errors."""
    table = pd.read_csv(folder / "results.csv", dtype=str)
    table = table.rename(columns={"accuracy_mean": "mse_mean", "accuracy_min": "mse_max"})
    table.assign(mse_mean=1 - table["mse_mean"].astype(float)).to_csv(folder / "results.csv", index=False)


@pytest.mark.slow
@pytest.mark.parametrize("metric", ["accuracy", "mse"])
def test_devices_that_do_better_alone_are_counted_by_hand(sweep, metric):
    """Alone, device 0 is better on 6 of 10 examples (6 > 2 √6), 1 on 4 (4 = 2 √4), 2 on 7 and worse on 1 (6 > 2 √8).

    Device 3 does not count, because it has 4 examples, and device 4 lies.
    """
    if metric == "mse":
        as_regression(sweep)
    better, worse = (1, 0) if metric == "accuracy" else (0, 1)
    gains = {0: (6, 0, 10), 1: (4, 0, 10), 2: (7, 1, 10), 3: (4, 0, 4), 4: (9, 0, 9)}
    for cell in json.loads((sweep / "sweep.json").read_text("utf-8"))["cells"]:
        good, bad = (better, worse) if cell.startswith("local") else (worse, better)
        scores = {n: [good] * up + [bad] * down + [0] * (size - up - down) for n, (up, down, size) in gains.items()}
        write_private(sweep / "cells" / cell, metric, scores | {4: ["nan"] * 9})
    stored = read.read_results([sweep])
    cells = stored.cells.assign(private_test="0.2", **{f"{metric}_private_mean": 0.5})
    stored = stored._replace(cells=cells, names=[*stored.names, "private_test"])
    found, (panel,) = alone.compare_with_local(stored, curves.find_curves(stored))
    shares = found.cells[found.cells["status"] == "done"].groupby("algorithm")["devices_harmed"].agg(["min", "max"])
    np.testing.assert_allclose(shares.loc[["dsgd", "distillation"]], 2 / 3)
    assert shares.loc["local"].isna().all()
    np.testing.assert_allclose(panel.lines[0].x - panel.lines[0].mean, (better - worse) * np.array([0.6, 0.4, 0.6, 1]))
    assert "not stored" not in panel.caption
    assert len(line_figure.draw_panel(panel).points) == 12


def describe_examples(**counts):
    return json.dumps({"flags": Record().values(), "revision": REVISION, "data": {"examples": counts}})


def write_private(folder, metric, scores):
    """Write what a run keeps of its local test sets: the scores of the examples of each device."""
    folder.mkdir(parents=True)
    means = {n: np.mean(np.array(values, float)) for n, values in scores.items()}
    lines = [f"30,{n},mlp,0.5,{'' if math.isnan(mean) else mean}" for n, mean in means.items()]
    (folder / "devices.csv").write_text(
        "\n".join([f"round,device,model,{metric},{metric}_private", *lines, ""]), "utf-8"
    )
    rows = [f"{n},{value}" for n, values in scores.items() for value in values]
    (folder / "private_test.csv").write_text("\n".join([f"device,{metric}", *rows, ""]), "utf-8")


@pytest.mark.parametrize("metric", ["accuracy", "mse"])
def test_chance_harms_few_devices_and_harm_is_seen(tmp_path, metric):
    """There are 2,000 devices with 30 examples each. A tenth does better alone, and the others do equally well."""
    rng, devices, size = np.random.default_rng(0), 2000, 30
    harmed = np.arange(devices) < devices // 10
    if metric == "accuracy":
        scores = rng.uniform(size=(2, devices, size)) < np.where([0 * harmed, harmed], 0.3, 0.8)[..., None]
    else:
        scores = rng.normal(size=(2, devices, size)) ** 2 * np.where([0 * harmed, harmed], 9, 1)[..., None]
    folders = tmp_path / "alone", tmp_path / "together"
    for folder, values in zip(folders, scores.astype(float), strict=True):
        write_private(folder, metric, dict(enumerate(values.tolist())))
        (folder / "config.json").write_text(describe_examples(private_least=4 * size), "utf-8")
    means = scores.mean(-1)
    pair = alone.Pair(folders, means, 0.2)
    assert 0.09 < alone.fraction_harmed(pair, metric) < 0.125
    assert alone.fraction_harmed(pair._replace(scores=np.where(harmed, np.nan, means)), metric) < 0.025
    assert alone.fraction_harmed(pair._replace(scores=np.where(harmed, means, np.nan)), metric) > 0.9
    (folders[0] / "private_test.csv").unlink()  # as in a cell of an earlier version
    older = alone.fraction_harmed(pair, metric)
    assert 0.09 < older < 0.125 if metric == "accuracy" else math.isnan(older)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    ("column", "name", "heading"),
    [
        ("accuracy_new_mean", "newcomers", "new devices"),
        ("balanced_accuracy_mean", "balanced_accuracy", "balanced accuracy"),
        ("accuracy_private_mean", "own", "local test"),
        ("accuracy_personal_mean", "personal", "after fine-tuning"),
        ("accuracy_average_model", "average_model", "average model"),
    ],
)
def test_some_scores_are_in_the_table_only_if_a_sweep_has_them(reported, sweep, column, name, heading):
    assert heading not in (reported / "report.html").read_text("utf-8")
    table = pd.read_csv(sweep / "results.csv", dtype=str)
    score = np.where(table["round"] == "30", table["accuracy_min"], "")
    table.assign(**{column: score}).to_csv(sweep / "results.csv", index=False)
    _, _, summary = summed_up(sweep)
    np.testing.assert_allclose(summary[name], summary["worst_device"])


def test_one_seed_has_no_interval():
    mean, half = confidence_interval(np.array([0.5]))
    assert mean == 0.5
    assert math.isnan(half)


def test_bytes_to_a_target_are_counted_by_hand(sweep):
    """At the first evaluation that reaches it, if every finished seed did."""
    _, _, table = summed_up(sweep, [0.5, 0.7])
    # A third of the way all are at most 0.3. Two thirds of 0.9 ± 0.02 and of 0.8 exceed 0.5; two thirds of 0.7 do not.
    for curve, done in ((1, 20), (2, 20), (3, 30)):
        sent = list(CURVES.values())[curve][1] * done / 1e6
        expected = [sent, sent, math.nan if curve == 1 else sent]  # a seed of D-SGD diverged on 16 devices
        np.testing.assert_allclose(table.loc[curve, "to 0.5"], expected)
    assert table.loc[0, "to 0.5"].isna().all()
    assert math.isnan(table.loc[(3, 4), "to 0.7"])  # the mean is 0.7, a seed 0.68
    np.testing.assert_allclose(table.loc[(3, 16), "to 0.7"], 6)


def test_a_target_is_picked_that_all_seeds_of_two_curves_reach(sweep):
    """The worst seed of D-SGD reaches 0.88 + 0.01 on 8 devices, and that of the next curve 0.78 + 0.02 on 16."""
    _, found, _ = summed_up(sweep)
    assert curves.silent_curves(found.cells) == {0}
    assert curves.pick_target(found.cells) == [0.8]


def test_a_sweep_in_which_more_devices_have_fewer_examples_says_so(tmp_path):
    """400 examples are divided among the devices, or each device has 20."""
    for fixed, note in ((0, "100 with 4 devices, 25 with 16."), (20, "")):
        folder = make_sweep(tmp_path / str(fixed), examples_per_device=lambda size, fixed=fixed: fixed)
        stored = read.read_results([folder])
        folders = {cell: folder / "cells" / cell for cell in stored.cells.index}
        for cell, devices in stored.cells["devices"].items():
            folders[cell].mkdir(parents=True)
            (folders[cell] / "config.json").write_text(
                describe_examples(private_most=fixed or 400 // int(devices)), "utf-8"
            )
        said = "".join(notes.describe_shrinking_data(stored._replace(folders=folders), curves.find_curves(stored)))
        assert note in said
        assert bool(note) == bool(said)


@pytest.mark.second_tier("integration")
def test_x_is_given_or_found(tmp_path):
    _, found, table = summed_up(make_sweep(tmp_path / "none", dict.fromkeys(SIZES, (8,))))
    assert (found.x, found.labels) == ("", LABELS)
    assert table.index.get_level_values("curve").tolist() == [0, 1, 2, 3]
    folder = make_sweep(tmp_path / "other", devices=lambda size: 8)
    sweep, found, _ = summed_up(folder)
    assert (found.x, found.labels) == ("examples_per_device", LABELS)
    with pytest.raises(InputError, match="got 'devices'; accepted: examples_per_device"):
        curves.find_curves(sweep, "devices")
    sweep, found, _ = summed_up(make_sweep(tmp_path / "both", examples_per_device=lambda size: 50 + size))
    assert found.x == "devices"
    assert curves.find_curves(sweep, "examples_per_device").labels == LABELS
    byzantine = sweep._replace(
        cells=sweep.cells.assign(byzantine="flip:0." + sweep.cells["seed"]), names=[*sweep.names, "byzantine"]
    )
    assert set(curves.find_curves(byzantine, "byzantine").cells["x"]) == {0, 0.1, 0.2}
    for texts in ("", "2:0." + byzantine.cells["seed"]):  # none, and parameters of a distribution
        with pytest.raises(InputError, match="got 'byzantine'"):
            curves.find_curves(byzantine._replace(cells=byzantine.cells.assign(byzantine=texts)), "byzantine")


@pytest.mark.parametrize("value", ["8", "flip:8"])
def test_a_flag_that_is_off_in_some_runs_can_be_x(tmp_path, value):
    """With `--epsilon=0,8`, runs without DP-SGD leave `epsilon` and `delta` blank; `local` never uses it."""
    sweep = read.read_results([make_sweep(tmp_path / "sizes", dict.fromkeys(SIZES, (8,)))])
    private = sweep.cells[sweep.cells["algorithm"] != "local"]
    private = private.assign(epsilon=value, delta="1e-5").set_index(private.index + "-private")
    cells = pd.concat([sweep.cells.assign(epsilon="", delta=""), private])
    sweep = sweep._replace(cells=cells, names=[*sweep.names, "epsilon", "delta"])
    found = curves.find_curves(sweep, "epsilon")
    assert (found.x, found.labels) == ("epsilon", ["local, no privacy", *LABELS[1:]])
    assert found.cells.groupby("algorithm")["x"].agg(set).drop("local").tolist() == [{0, 8}, {0, 8}]
    assert found.cells.loc[found.cells["algorithm"] == "local", "x"].isna().all()
    with pytest.raises(InputError, match="accepted: epsilon, delta" if value == "8" else "accepted: delta"):
        curves.find_curves(sweep, "distillation_weight")  # only distillation has it


def test_settings_that_were_picked_do_not_split_curves(tmp_path):
    """50 examples were picked without a limit, and 25 and 100 examples for fewer bytes."""
    folder = make_sweep(tmp_path / "picked", devices=lambda size: 8)
    assert summed_up(folder)[1].x == "examples_per_device"
    rows = ["algorithm,topology,bytes_budget,trials,lost,validation,examples_per_device"]
    for algorithm, topology in CURVES:
        budgets = {25: 1e6, 100: 2e6, 50: "inf"}.items()
        rows += [f"{algorithm},{topology},{budget},3,0,0.5,{picked}.0" for picked, budget in budgets]
    (folder / "selection.csv").write_text("\n".join(rows), "utf-8")
    sweep, found, _ = summed_up(folder)
    assert (found.x, found.labels, len(sweep.cells)) == ("", LABELS, 4 * 3)


@pytest.mark.second_tier("integration")
def test_a_curve_that_does_not_use_x_is_drawn_at_each_of_its_values(tmp_path):
    sizes = {"local": (8,), "dsgd": (8,), "distillation": (4, 8, 16)}
    fixed = {"devices": lambda size: 8, "examples_per_device": lambda size: 50}
    folder = make_sweep(tmp_path / "weights", sizes, **fixed, distillation_weight=float)
    sweep, found, _ = summed_up(folder)
    assert (found.x, found.labels) == ("distillation_weight", LABELS)
    lines = {panel.name: panel.lines for panel in list_panels(sweep, found)}
    assert len(lines["accuracy_vs_rounds-distillation_weight=4"]) == 4
    assert [line.x.tolist() for line in lines["accuracy_vs_distillation_weight"]] == 4 * [[4, 8, 16]]
    assert np.ptp(lines["accuracy_vs_distillation_weight"][0].mean) == 0


@pytest.mark.second_tier("integration")
def test_what_was_measured_on_validation_examples_is_named_so(tmp_path):
    sweep, found, _ = summed_up(make_sweep(tmp_path / "sizes"))
    trials = sweep._replace(cells=sweep.cells.assign(evaluate_on="validation"))
    for one, kind in ((sweep, "test"), (trials, "validation")):
        drawn = {panel.name: panel for panel in list_panels(one, found)}
        assert drawn["accuracy_vs_rounds-devices=8"].labels == ("round", f"mean {kind} accuracy")
        assert drawn["accuracy_vs_devices"].caption.startswith(f"Mean {kind} accuracy over devices")
        assert drawn["worst_device_vs_devices"].caption.startswith(f"{kind.capitalize()} accuracy of the worst device")


def test_labels_tell_apart_what_is_left_at_its_default(tmp_path):
    sweep = read.read_results([make_sweep(tmp_path / "sizes")])
    cells = sweep.cells[sweep.cells["topology"] == "ring"]
    kinds = cells.assign(algorithm="dsgd", topology="ring", consensus="", compressor="", distillation_weight="")
    kinds.loc[cells["algorithm"] == "distillation", "compressor"] = "uint8"
    found = curves.find_curves(sweep._replace(cells=kinds, names=[*sweep.names, "compressor"]))
    assert found.labels == ["D-SGD", "D-SGD, compressor=uint8"]


@pytest.mark.second_tier("integration")
def test_what_a_report_leaves(reported):
    there = {path.name for path in reported.iterdir()}
    figures = [f"{name}_vs_devices" for name in ("accuracy", "worst_device", "disagreement", "time")]
    figures += ["bytes_to_target_vs_devices-target=0.5"]
    figures += [f"accuracy_vs_{name}-devices={x}" for name in ("rounds", "bytes") for x in (4, 8, 16)]
    texts = [f"{name}.tex" for name in ("table", "results", "failures", "settings", "origins")] + [
        "table.md",
        "table.csv",
    ]
    assert there == {"report.html", *texts, *(f"{name}.{kind}" for name in figures for kind in ("pdf", "png"))}
    assert (reported / "accuracy_vs_devices.pdf").read_bytes().startswith(b"%PDF")
    text = (reported / "report.html").read_text("utf-8")
    assert "36 runs: 34 done, 1 diverged, 1 failed. 4 curves over 3 values of devices, 2 to 3 seeds each." in text
    assert "edges:a&amp;b&lt;i&gt;.txt" in text
    assert "<i>" not in text
    assert "out of &lt;memory&gt;" in text
    assert "sweep.py --devices=4,8 &lt;&amp;&gt;" in text
    assert "Left out, because nothing is sent: Local training." in text


def test_a_table_in_latex(reported):
    lines = (reported / "results.tex").read_text("utf-8").splitlines()
    rules = [lines.index(rf"\{name}rule") for name in ("top", "mid", "bottom")]
    assert rules == [2, 4, 17]
    cells = [re.split(r" & | \\\\$", line) for line in (lines[3], *lines[5:17])]
    assert len(set(map(len, cells))) == 1
    assert lines[1] == rf"\begin{{tabular}}{{l{'r' * (len(cells[0]) - 2)}}}"
    assert cells[0][:5] == ["curve", "devices", "seeds", r"mean accuracy (\%)", r"worst device (\%)"]
    assert cells[5][:4] == ["D-SGD, ring", "8", "3", r"91.0 $\pm$ 2.0"]
    assert cells[12][0] == r"Distillation, tracking, edges:a\&b\textless{}i\textgreater{}.txt"


def test_a_text_in_latex_stays_text():
    assert tables.escape_latex("_%&#${}") == r"\_\%\&\#\$\{\}"
    assert tables.escape_latex("^~\\ [a]\n*--x---") == (
        r"\textasciicircum{}\textasciitilde{}\textbackslash{} {[}a] {*}-{}-x-{}-{}-"
    )


@pytest.mark.second_tier("integration")
def test_a_measure_that_some_runs_lack_is_drawn_for_the_others(sweep):
    """Runs of an earlier version lack a column that was added later."""
    (head, *rows), path = (sweep / "results.csv").read_text("utf-8").splitlines(), sweep / "results.csv"
    place = head.split(",").index("accuracy_min")
    older = [",".join("" if n == place else text for n, text in enumerate(row.split(","))) for row in rows]
    for table, names in (
        ([head, *(old if row.startswith("local") else row for row, old in zip(rows, older, strict=True))], {1, 2, 3}),
        ([head.replace("accuracy_min", "other"), *rows], set()),
    ):
        path.write_text("\n".join([*table, ""]), "utf-8")
        drawn, found, _ = summed_up(sweep)
        lines = {panel.name: panel.lines for panel in list_panels(drawn, found)}
        assert len(lines["accuracy_vs_devices"]) == 4
        assert {line.curve for line in lines.get("worst_device_vs_devices", [])} == names


@pytest.mark.second_tier("integration")
def test_a_sweep_with_a_clock_is_drawn_against_time_and_energy(sweep):
    """Also algorithms that send nothing; a run takes 2 s and 7 J for each round."""
    (head, *rows), path = (sweep / "results.csv").read_text("utf-8").splitlines(), sweep / "results.csv"
    place = head.split(",").index("round")
    rounds = [int(row.split(",")[place]) for row in rows]
    timed = [f"{row},{2 * round},{7 * round}" for row, round in zip(rows, rounds, strict=True)]
    path.write_text("\n".join([f"{head},seconds_lan,joules_lan", *timed, ""]), "utf-8")
    drawn, found, _ = summed_up(sweep)
    lines = {panel.name: panel.lines for panel in list_panels(drawn, found)}
    assert [line.x.tolist() for line in lines["accuracy_vs_seconds_lan-devices=8"]] == 4 * [[20, 40, 60]]
    assert [line.x.tolist() for line in lines["accuracy_vs_joules_lan-devices=8"]] == 4 * [[70, 140, 210]]


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@pytest.mark.usefixtures("sketched")
def test_a_report_is_made_anew_in_its_place(tmp_path):
    """First with a target that is picked, then with another; what does not depend on it is the same to the bit."""
    sweep = make_sweep(tmp_path / "small", dict.fromkeys(SIZES, (8,)), target_accuracy=lambda size: "")
    made, out = [], tmp_path / "out"
    for goals in ([], ["--target_accuracy=0.7"]):
        assert call(sweep, f"--output_dir={out}", *goals) == 0
        made.append({path.name: path.read_bytes() for path in out.iterdir()})
    first, second = made
    of_targets = {f"bytes_to_target_vs_curves-target={goal}.{kind}" for goal in (0.75, 0.7) for kind in ("pdf", "png")}
    assert first.keys() ^ second.keys() == of_targets
    pages = [files.pop("report.html").decode() for files in made]
    assert [name for name in first.keys() & second.keys() if second[name] != first[name]] == ["results.tex"]
    assert "The target is the largest multiple" in pages[0]
    drawn = re.findall("<figure.*?</figure>", pages[0], re.DOTALL)
    assert [figure in pages[1] for figure in drawn].count(False) == 1


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("foreign", [["notes.txt"], ["report.html"], ["accuracy_vs_devices.pdf"]])
def test_a_folder_that_holds_other_things_is_left_alone(sweep, tmp_path, capsys, foreign):
    out = tmp_path / "out"
    out.mkdir()
    for name in foreign:
        (out / name).write_text("mine", "utf-8")
    assert call(sweep, f"--output_dir={out}") == 2
    assert f"holds {foreign[0]!r}, which no report wrote" in one_line(capsys)
    assert {path.name: path.read_text("utf-8") for path in out.iterdir()} == dict.fromkeys(foreign, "mine")


def test_a_file_added_to_a_report_is_seen(reported, capsys):
    (reported / "notes.txt").write_text("mine", "utf-8")
    try:
        assert call(reported.parent) == 2
    finally:
        (reported / "notes.txt").unlink()
    assert "holds 'notes.txt'" in one_line(capsys)


@pytest.mark.parametrize("name", ["sweep.json", "results.csv", "timings.csv", "failures.csv"])
def test_what_is_missing_or_damaged_is_told_in_one_line(sweep, capsys, name):
    whole = (sweep / name).read_bytes()
    for damaged in (b"", b"\xff\x00", b"[1]", whole[: len(whole) // 2], whole.replace(b"cell", b"sell")):
        (sweep / name).write_bytes(damaged)
        assert call(sweep) == 2, damaged
        message = one_line(capsys)
        assert f"{str(sweep / name)!r} cannot be read: " in message
        assert "repeat the command of the sweep" in message
    (sweep / name).unlink()
    assert call(sweep) == 2
    assert f"{str(sweep / name)!r} is missing" in one_line(capsys)
    assert not (sweep / "report").exists()


def test_what_is_wrong_is_told_in_one_line(sweep, tmp_path, capsys):
    for arguments, words in (
        ([], "name the folder of a sweep"),
        ([sweep, sweep], "--output_dir"),
        ([sweep, "--target_accuracy=2"], "numbers in (0, 1]"),
        ([sweep, "--x=topology"], "x must be a numeric flag"),
        ([sweep, f"--output_dir={sweep / 'sweep.json'}"], "is a file"),
        ([tmp_path], "sweep.json' is missing"),
    ):
        assert call(*arguments) == 2
        assert words in one_line(capsys)


def test_a_sweep_with_nothing_done_is_told_in_one_line(sweep, capsys):
    results = (sweep / "results.csv").read_text("utf-8")
    (sweep / "results.csv").write_text(results.replace(",done,", ",diverged,"), "utf-8")
    assert call(sweep) == 2
    assert "no run has finished successfully" in one_line(capsys)
    (sweep / "results.csv").write_text(results.splitlines()[0] + "\n", "utf-8")
    assert call(sweep) == 2
    assert "no run has finished yet" in one_line(capsys)


def test_two_sweeps_are_one_and_a_run_of_both_counts_once(sweep, tmp_path):
    other = shutil.copytree(sweep, tmp_path / "more")
    for name in ("results", "timings"):
        whole = (other / f"{name}.csv").read_text("utf-8")
        (other / f"{name}.csv").write_text(re.sub(r"(?m)^local-.*\n", "", whole), "utf-8")
    _, found, table = summed_up(sweep)
    both = read.read_results([other, sweep])
    assert curves.find_curves(both).labels == found.labels
    cells = curves.find_curves(both).cells
    again = curves.summarize_seeds(cells, ["accuracy", "time"]).set_index(["curve", "x"])
    np.testing.assert_allclose(again["± accuracy"], table["± accuracy"])
    np.testing.assert_allclose(again["time"], table["time"])


@pytest.fixture
def browser(tmp_path):
    chromium, driver = shutil.which("chromium"), shutil.which("chromedriver")
    if not (chromium and driver):
        pytest.skip("needs chromium and chromedriver")
    wanted = webdriver.ChromeOptions()
    wanted.binary_location = chromium
    for option in (
        "--headless=new --no-sandbox --disable-gpu --no-first-run --disable-background-networking "
        f"--disable-component-update --disable-sync --user-data-dir={tmp_path / 'profile'}"
    ).split():
        wanted.add_argument(option)
    wanted.set_capability("goog:loggingPrefs", {"browser": "ALL", "performance": "ALL"})
    started = webdriver.Chrome(wanted, webdriver.ChromeService(driver))
    started.set_window_size(1200, 900)
    yield started
    started.quit()


@pytest.mark.second_tier("integration")
def test_the_page_in_a_browser(reported, browser):
    browser.get((reported / "report.html").as_uri())

    def visible(curve):
        """For each figure with the curve, whether its parts are visible."""
        parts = browser.find_elements(By.CSS_SELECTOR, f"figure [data-curve='{curve}']")
        script = "return arguments[0].map(part => [part.closest('figure').id, part.getClientRects().length > 0])"
        found = {}
        for figure, seen in browser.execute_script(script, parts):
            found.setdefault(figure, set()).add(seen)
        return found

    titles = [
        "Local training",
        "D-SGD, ring",
        "Distillation, tracking, ring",
        "Distillation, tracking, edges:a&b<i>.txt",
    ]
    buttons = browser.find_elements(By.CSS_SELECTOR, "[data-toggles]")
    assert [button.text for button in buttons] == titles
    figures = len(browser.find_elements(By.TAG_NAME, "figure"))
    assert figures == 11
    assert len(visible(0)) == figures - 1  # it sends nothing, so it has no traffic to a target
    assert len(visible(1)) == figures
    everywhere = {figure: {True} for figure in visible(1)}
    assert visible(1) == everywhere
    place = marker(browser, "accuracy_vs_devices", 1, 1)
    buttons[1].click()
    assert buttons[1].get_attribute("aria-pressed") == "false"
    assert visible(1) == {figure: {False} for figure in everywhere}
    assert visible(2) == everywhere
    assert hover(browser, place).startswith(titles[2])  # the nearest that is shown
    buttons[1].click()
    assert buttons[1].get_attribute("aria-pressed") == "true"
    assert visible(1) == everywhere
    for curve, mean in ((1, 0.91), (3, 0.71)):
        text = hover(browser, marker(browser, "accuracy_vs_devices", curve, 1))

        assert text == f"{titles[curve]}\ndevices: 8\nmean test accuracy: {100 * mean:.1f} ± 5 %"  # 4.30 × 2 / √3
    place = marker(browser, "accuracy_vs_rounds-devices=16", 0, 2)
    assert hover(browser, place).startswith("Local training\nround: 20\n")

    heading = browser.find_element(By.XPATH, "//*[@id='results']//th[button[text()='mean accuracy (%)']]")
    for direction in ("ascending", "descending"):
        heading.find_element(By.TAG_NAME, "button").click()
        assert heading.get_attribute("aria-sort") == direction
        shown = [float(text.split()[0]) for text in column(browser, 3)]
        assert shown == sorted(shown, reverse=direction == "descending")
        assert len(shown) == 12
    browser.find_element(By.XPATH, "//*[@id='results']//th/button[text()='devices']").click()
    assert [int(text) for text in column(browser, 1)] == 4 * [4] + 4 * [8] + 4 * [16]
    browser.find_element(By.XPATH, "//*[@id='results']//th/button[text()='MB to 0.5']").click()
    assert column(browser, 7)[-4:] == 4 * ["–"]  # missing values come last

    browser.execute_cdp_cmd(
        "Emulation.setDeviceMetricsOverride", {"width": 390, "height": 844, "deviceScaleFactor": 2, "mobile": True}
    )
    assert browser.execute_script("return [document.documentElement.scrollWidth, innerWidth]") == [390, 390]
    assert browser.execute_script("return performance.getEntriesByType('resource').length") == 0
    events = [json.loads(entry["message"])["message"] for entry in browser.get_log("performance")]
    asked = {event["params"]["request"]["url"] for event in events if event["method"] == "Network.requestWillBeSent"}
    assert all(url.startswith(("file:", "data:", "chrome:", "chrome-untrusted:")) for url in asked), asked
    assert browser.get_log("browser") == []


def marker(browser, figure, curve, point):
    """Position of a marker of a curve in the window, after scrolling there."""
    markers = browser.find_elements(By.CSS_SELECTOR, f"[id='{figure}'] [data-curve='{curve}']:has(> path) use")
    script = """
        arguments[0].scrollIntoView({block: "center"});
        const box = arguments[0].getBoundingClientRect();
        return [box.x + box.width / 2, box.y + box.height / 2].map(Math.round);
    """
    return browser.execute_script(script, markers[point])


def hover(browser, place):
    """Text at that place."""
    actions = ActionBuilder(browser)
    actions.pointer_action.move_to_location(*place)
    actions.perform()
    return browser.find_element(By.ID, "tip").text


def column(browser, number):
    rows = browser.find_elements(By.CSS_SELECTOR, "#results tbody tr")
    return [row.find_elements(By.CSS_SELECTOR, "th, td")[number].text for row in rows]
