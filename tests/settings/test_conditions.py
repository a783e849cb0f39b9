"""No run ignores privacy or an attack, and tables and figures say what ran, also for stored sweeps."""

import numpy as np
import pandas as pd
import pytest

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.sweeps import frontier, plan

pytestmark = pytest.mark.usefixtures("sketched", "reused_programs")

SMALL = {"models": "linear", "devices": 4, "rounds": 2, "eval_every": 2, "verbose": False}


def planned(exclude=(), inherited=(), **lists):
    """The algorithm and the listed values of each run of a sweep, and the warnings."""
    said = []
    settings = plan.SweepSettings(exclude=exclude)
    runs = plan.plan_runs(lists, {}, settings, inherited, warn=said.append)
    return [tuple(run.values[name] for name in lists) for run in runs], said


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    ("name", "value"),
    [("epsilon", "8"), ("client_epsilon", "8"), ("byzantine", "flip:0.2"), ("byzantine", "backdoor:0.2:10")],
)
def test_every_planned_run_has_the_privacy_or_the_attack(name, value):
    names = [entry.name for entry in ALGORITHMS.entries()]
    said = []
    runs = plan.plan_runs({"algorithm": names, name: value}, {}, plan.SweepSettings(), warn=said.append)
    without = [run for run in runs if name not in run.settings.used or not run.values[name]]
    assert [run.settings.algorithm for run in without] == ["local"] * (value == "flip:0.2")
    named = {name for text in said for name in text.partition(" cannot apply")[0].split(", ")}
    assert named == {*names} - {run.settings.algorithm for run in runs}


def test_an_algorithm_still_runs_under_the_values_that_turn_a_condition_off():
    runs, said = planned(algorithm="fedavg,scaffold", client_epsilon="0,8", delta="0.01")
    assert runs == [("fedavg", 0, None), ("fedavg", 8, 0.01), ("scaffold", None, None)]
    assert said == ["scaffold cannot apply --client_epsilon (8), so these runs are left out"]
    assert planned(algorithm="dsgd,gossip", byzantine="flip:0") == ([("dsgd", "flip:0"), ("gossip", None)], [])
    excluded = planned(["algorithm=scaffold,client_epsilon=8"], algorithm="fedavg,scaffold", client_epsilon="8")
    assert excluded == ([("fedavg", 8)], [])
    with pytest.raises(InputError, match="no runs: scaffold cannot apply --client_epsilon"):
        planned(inherited=["client_epsilon"], algorithm="scaffold", client_epsilon="8")


@pytest.mark.parametrize(
    ("algorithm", "line"),
    [("scaffold", "client_epsilon=8"), ("gossip", "byzantine=flip:0.3"), ("local", "byzantine=label_flip:0.3")],
)
def test_a_flag_file_s_privacy_or_attack_is_not_dropped(tmp_path, algorithm, line):
    (path := tmp_path / "paper.flags").write_text(f"--algorithm=fedavg\n--{line}\n", "utf-8")
    with pytest.raises(InputError, match=f"is not used by {algorithm}"):
        ddjax.train(**SMALL, flagfile=path, algorithm=algorithm)
    with pytest.raises(InputError, match=f"is not used by {algorithm}"):
        build(flagfile=path, algorithm=algorithm)


def results_of(*runs):
    """A table like that of `ddjax.sweep`; run number n ends with an accuracy of 10 (n + 1) % and has two seeds."""
    flags = pd.DataFrame([{name: run[name] for name in run if name != "seconds_phones"} for run in runs])
    rows = [
        {"cell": f"{number}-{seed}", "status": "done", "seed": seed, "devices": 4, "target_accuracy": ""}
        | flags.iloc[number].to_dict()
        | {"round": done, "accuracy_mean": (number + 1) / 10 * done, "accuracy_min": 0, "bytes_sent_total": 1e6 * done}
        | dict.fromkeys(("seconds_phones", "joules_phones"), run.get("seconds_phones", np.nan) * done)
        for number, run in enumerate(runs)
        for seed in (0, 1)
        for done in (0, 1)
    ]
    return pd.DataFrame(rows)


def grid(name, values, *others):
    """FedAvg with each value of a setting, and other algorithms that ignore the setting."""
    return results_of(*({"algorithm": "fedavg", name: value} for value in values), *({"algorithm": a} for a in others))


def cells(report, **options):
    table = report.table(numbers=True, **options)
    return {(cell.row, cell.column): round(cell.mean) for cell in table.itertuples()}


def legend(report):
    figure = report.figure(width="page")
    return [text.get_text() for box in figure.legends or [figure.axes[0].get_legend()] for text in box.get_texts()]


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("name", ["epsilon", "client_epsilon"])
def test_a_run_without_privacy_stands_under_no_privacy(name):
    report = ddjax.report(grid(name, [0, 2, 8], "scaffold"))
    expected = {("FedAvg", "no privacy"): 10, ("FedAvg", "ε = 2"): 20, ("FedAvg", "ε = 8"): 30}
    assert cells(report) == expected | {("SCAFFOLD", "no privacy"): 40}
    assert legend(report) == ["FedAvg, no privacy", "FedAvg", "SCAFFOLD, no privacy"]
    one = ddjax.report(grid(name, [8], "scaffold"))
    assert cells(one) == {("FedAvg", "ε = 8"): 10, ("SCAFFOLD", "no privacy"): 20}
    assert one.table(columns=[]).index.tolist() == ["FedAvg, ε = 8", "SCAFFOLD, no privacy"]
    switch = ddjax.report(grid(name, [0, 8]), x=name)
    assert [axis.get_title() for axis in switch.figure().axes] == ["no privacy", "ε = 8"]
    assert switch.tables["results"][name].tolist() == ["no privacy", "8"]


def test_the_two_kinds_of_privacy_have_different_headings():
    runs = [{"algorithm": "fedavg", "epsilon": a, "client_epsilon": b} for a, b in ((None, 0), (8, 0), (None, 8))]
    table = ddjax.report(results_of(*runs)).table(decimals=0)
    assert table.loc["FedAvg"].to_dict() == {
        "no privacy": "10 ± 0",
        "example-level ε = 8": "20 ± 0",
        "client-level ε = 8": "30 ± 0",
    }


def test_only_local_stands_under_an_attack_on_messages():
    report = ddjax.report(grid("byzantine", ["flip:0.2", "label_flip:0.2"], "local", "gossip"))
    assert cells(report, columns="byzantine") == {
        ("FedAvg", "byzantine = flip:0.2"): 10,
        ("FedAvg", "byzantine = label_flip:0.2"): 20,
        ("Local training", "byzantine = flip:0.2"): 30,
        ("Local training", "no attack"): 30,
        ("Gossip learning", "no attack"): 40,
    }
    by_fraction = ddjax.report(grid("byzantine", ["flip:0.1", "flip:0.2"], "local", "gossip"), x="byzantine")
    assert legend(by_fraction) == ["FedAvg", "Local training", "Gossip learning, no attack"]


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    ("name", "values", "heading", "words"),
    [
        ("participation", [0.25, 0.5], "participation = 1", "no partial participation"),
        ("message_loss", [0.1, 0.2], "message loss = 0", "no message loss"),
        ("deadline", [1.0, 2.0], "deadline = 0", "no deadline"),
        ("compressor", ["sign", "uint8"], "no compression", "no compression"),
        ("mixing", ["median", "krum"], "mixing = average", "no robust aggregation"),
    ],
)
def test_a_run_stands_under_the_value_that_it_ran_with(name, values, heading, words):
    report = ddjax.report(grid(name, values, "relaysgd"))
    assert [column for row, column in cells(report, columns=name) if row == "RelaySGD"] == [heading]
    if not isinstance(values[0], str):
        assert legend(report) == ["FedAvg", f"RelaySGD, {words}"]
    caption = ddjax.report(grid(name, values[:1], "relaysgd")).table().attrs["caption"]
    assert caption.endswith(f"RelaySGD ran with {words}.")


def test_a_compressor_that_a_mixer_chose_is_named():
    runs = [{"algorithm": "fedavg", "compressor": spec} for spec in ("sign", "uint8")]
    runs.append({"algorithm": "choco", "compressor": "top_k:0.01", "automatic_settings": "compressor"})
    report = ddjax.report(results_of(*runs))
    assert cells(report, columns="compressor")["CHOCO-SGD", "Top-1%"] == 30


def test_the_frontier_marks_an_algorithm_without_privacy(monkeypatch):
    names, draw = [], frontier.draw_panel
    monkeypatch.setattr(
        frontier, "draw_panel", lambda panel: names.append([x.label for x in panel.lines]) or draw(panel)
    )
    scores = dict.fromkeys(("accuracy_mean", "± accuracy_mean", "accuracy_min", "± accuracy_min"), 0.1)
    table = {"algorithm": ["fedavg", "scaffold"], "client_epsilon": [8, None], "bytes_budget": np.inf} | scores
    files = frontier.draw_frontier(pd.DataFrame(table | {"bytes_sent_total": 1e6, "bytes_reference": 0}), "accuracy")
    assert "frontier.png" in files
    assert names[0] == ["FedAvg", "SCAFFOLD, no privacy"]


def test_a_dash_says_whether_a_run_had_no_clock_or_missed_the_target():
    timed = [{"algorithm": name, "seconds_phones": 5.0} for name in ("fedasync", "fedbuff")]
    report = ddjax.report(results_of(*timed, {"algorithm": "fedavg"}))
    table = report.table(metric="time", target=0.05, decimals=0)
    assert table.iloc[:, 0].tolist() == ["5 ± 0", "5 ± 0", "–"]
    assert table.attrs["caption"].endswith("over 2 seeds. A dash means that the runs had no such clock.")
    table = report.table(metric="time", target=0.15, decimals=0)
    assert table.iloc[:, 0].tolist() == ["–", "5 ± 0", "n/a"]
    assert table.attrs["caption"].endswith("missed the target. n/a means that the runs had no such clock.")
    assert "**" not in ddjax.report(results_of(timed[0], {"algorithm": "fedavg"})).markdown(metric="time")


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_runs_on_two_versions_of_a_file_are_no_duplicates(tmp_path):
    x = np.random.default_rng(0).normal(size=(200, 3)).astype("float32")
    settings = SMALL | {"algorithm": "fedavg", "dataset": tmp_path / "data.npz", "learning_rate": 1.0}
    results = []
    for sign in (1, -1):  # the test labels of the second version are all wrong
        y = (x[:, 0] > 0).astype(int)
        np.savez(tmp_path / "data.npz", x_train=x[:150], y_train=y[:150], x_test=sign * x[150:], y_test=y[150:])
        results.append(ddjax.sweep(**settings))
    first, second = (round(100 * table["accuracy_mean"].iloc[-1]) for table in results)
    with pytest.warns(UserWarning, match="2 different versions of .*data.npz"):
        report = ddjax.report(*results, results[0])
    assert first > 50 > second
    assert cells(report) == {("FedAvg", "data.npz version 1"): first, ("FedAvg", "data.npz version 2"): second}
    with pytest.raises(ddjax.InputError, match="same settings but differ in accuracy"):
        ddjax.report(pd.concat(results))  # which loses the digests
