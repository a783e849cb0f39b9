"""Targets for any score, the user's labels, and what captions and legends say of them."""

import pickle

import numpy as np
import pandas as pd
import pytest
from testlib.commands import one_line
from testlib.made_up_sweep import call, make_sweep

import ddjax
from ddjax.data.partitioning.index_files import read_index_file
from ddjax.errors import InputError, unknown_name_error
from ddjax.reports.figures.looks import assign_looks

# Algorithm, label, local steps, steps that a device takes in a round, and its gain of accuracy per round.
ROWS = [("mine", "", 1, 0, 0.08), ("dsgd", "lr=short", 2, 2, 0.04), ("dsgd", "Long", 6, 6, 0.06)]
ROWS += [("distillation", "", 2, 2, 0.02)]


def tabulate(rows=ROWS, **columns):
    table = []
    for number, (algorithm, label, steps, taken, gain) in enumerate(rows):
        for seed, round in np.ndindex(2, 11):
            run = {"cell": f"run-{number}-{seed}", "status": "done", "algorithm": algorithm, "grid_label": label}
            run |= {"local_steps": steps, "batch_size": 16, "devices": 4, "seed": seed, "target_accuracy": ""}
            scores = {"accuracy_mean": gain * round, "accuracy_min": gain * round / 2, "loss": 1 - gain * round}
            scores["accuracy_average_model"] = np.nan if algorithm == "distillation" else gain * round + 0.105
            costs = {"bytes_sent_total": 4e6 * round, "device_steps": 4 * taken * round}
            table.append(run | {"round": round} | scores | costs)
    return pd.DataFrame(table).assign(**columns)


RESULTS = tabulate()


@pytest.mark.parametrize(
    ("target", "cells", "words"),
    [
        ("accuracy_average_model:0.5", ["5.00", "10.00", "7.00", "–"], "average model first reaches 50 %"),
        ("accuracy_min:0.25", ["7.00", "–", "9.00", "–"], "worst device's accuracy first reaches 25 %"),
        ("loss:0.65", ["5.00", "9.00", "6.00", "–"], "loss first falls to 0.65"),
        ("my_error:0.65", ["5.00", "9.00", "6.00", "–"], "my error first reaches 0.65"),
        (0.35, ["5.00", "9.00", "6.00", "–"], "test accuracy first reaches 35 %"),
    ],
)
def test_a_table_gives_the_cost_until_any_score_reaches_its_target(target, cells, words):
    results = RESULTS.assign(my_error=RESULTS["loss"])
    rounds = ddjax.report(results).table(metric="rounds", target=target, spread="none", decimals=2)
    traffic = ddjax.report(results, target=target).table(metric="bytes", spread="none", decimals=2)
    assert rounds.iloc[:, 0].tolist() == traffic.iloc[:, 0].tolist() == cells
    assert words in rounds.attrs["caption"]
    assert ("lack this score" in rounds.attrs["caption"]) == ("average" in words)


def test_a_score_with_a_target_stands_for_the_rounds_until_it_is_reached():
    report = ddjax.report(RESULTS)
    expected = report.markdown(metric="rounds", target="accuracy_min:0.25")
    assert report.markdown(metric="accuracy_min", target=0.25) == expected
    assert report.markdown(target="accuracy_min:0.25") == expected


def test_the_figure_of_the_traffic_follows_the_target():
    figure = ddjax.report(RESULTS, target="accuracy_average_model:0.5").figure("bytes_to_target_vs_curves")
    assert {x for line in figure.axes[0].lines for x in line.get_xdata()} == {5, 7, 10}
    assert "they have no such score: Distillation" in figure.caption


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"metric": "loss", "target": "accuracy_min:0.6"}, "must be rounds, bytes or time"),
        ({"metric": "rounds", "target": "bytes_sent_total:1000"}, "is a cost"),
        ({"metric": "rounds", "target": "accuracy_mni:0.6"}, "did you mean 'accuracy_min'"),
        ({"metric": "rounds", "target": "accuracy_min:60"}, r"fraction in \(0, 1\]"),
        ({"metric": "rounds", "target": "accuracy_min"}, "a score and a number"),
    ],
)
def test_a_wrong_target_is_refused(options, message):
    with pytest.raises(InputError, match=message):
        ddjax.report(RESULTS).table(**options)


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("sketched")
def test_the_command_takes_a_target(tmp_path, capsys):
    sweep = make_sweep(tmp_path / "sweep", dict.fromkeys(("local", "dsgd", "distillation"), (8,)))
    assert call(sweep, "--target=accuracy_min:0.25", "--target_accuracy=0.5") == 2
    assert "either" in one_line(capsys)
    assert call(sweep, "--target=accuracy_min:0.25", "--metric=rounds") == 0
    assert "| D-SGD, ring | 20.0 ± 0.0 |" in (sweep / "report/table.md").read_text("utf-8")


def list_legend(figure):
    return [" ".join(text.get_text().split()) for text in figure.legends[0].texts]


def test_unique_labels_stay_as_given_and_an_algorithm_without_steps_has_none():
    table = ddjax.report(RESULTS).table()
    figure = ddjax.plot(RESULTS)
    names = ["mine", "lr=short", "Long", "Distillation, local steps = 2"]
    assert table.index.tolist() == list_legend(figure) == names
    for caption in table.attrs["caption"], figure.caption:
        assert "lr=short ran with local steps = 2; Long ran with local steps = 6." in caption
        assert "mine" not in caption
    assert len({line.get_color() for line in figure.axes[0].lines}) == 4


def test_a_label_of_several_rows_gets_their_settings():
    results = tabulate([("dsgd", "A", 2, 2, 0.04), ("dsgd", "A", 6, 6, 0.06), ("dsgd", "B", 3, 3, 0.05)])
    names = ["A, local steps = 2", "A, local steps = 6", "B"]
    assert ddjax.report(results).table(columns=[]).index.tolist() == list_legend(ddjax.plot(results)) == names


@pytest.mark.parametrize("sizes", [(1, 2, 1), (3, 4, 1), (2, 3, 3), (9, 2, 1), (2, 5, 6)])
def test_no_two_curves_share_colour_and_marker(sizes):
    curves = [dict(zip("abc", map(str, place), strict=True)) for place in np.ndindex(sizes)]
    looks = assign_looks(curves, "a", ["b", "c"], {})
    assert len({(look.color, look.marker) for look in looks}) == len(curves)


@pytest.mark.parametrize(("last", "width", "scale"), [(10, 2.25, "linear"), (2, 6, "linear"), (3, 3, "log")])
def test_the_ticks_of_rounds_are_whole(last, width, scale):
    ticks = ddjax.plot(RESULTS[RESULTS["round"] <= last], width=width, xscale=scale).axes[0].get_xticks()
    assert len(ticks) > 1
    assert not (ticks % 1).any()


def test_a_caption_counts_the_omitted_runs_of_all_panels():
    results = pd.concat([tabulate(site=site) for site in "abc"])
    caption = ddjax.plot(results, y="accuracy_average_model", col="site").caption
    assert caption.count("Left out") == 1
    assert "(6 runs)" in caption


def test_a_caption_says_that_the_number_of_devices_moves_a_curve_along_the_spectral_gap():
    parts = [tabulate(ROWS[1:2], devices=devices, spectral_gap=1 / devices) for devices in (4, 8)]
    caption = ddjax.plot(pd.concat(parts), x="spectral_gap").caption
    assert "Along a curve, the runs differ in the number of devices (4, 8)." in caption


def test_a_refusal_names_each_choice_once():
    assert str(unknown_name_error("x", "?", ["b", "a", "b"])).endswith("accepted: a, b")


@pytest.mark.parametrize("protocol", [0, 2, pickle.HIGHEST_PROTOCOL])
def test_a_pickle_with_another_suffix_is_told_its_suffix(tmp_path, protocol):
    (tmp_path / "split.dat").write_bytes(pickle.dumps([[0, 1], [2, 3]], protocol))
    with pytest.raises(InputError, match=r"suffix.*\.pkl") as refusal:
        read_index_file(str(tmp_path / "split.dat"), 4, 2)
    assert "UTF-8" not in str(refusal.value)
