"""Reports on tables that went through pandas, against pandas' own means."""

import io
import itertools

import numpy as np
import pandas as pd
import pytest

import ddjax
from ddjax.cli import plots
from ddjax.errors import InputError
from ddjax.reports.read import read_results
from ddjax.reports.record import RunRecord, attach_record, make_record
from ddjax.simulation.summaries import find_direction
from ddjax.version import REVISION


def sweep(level, algorithm="dsgd", seeds=(0, 1, 2), **settings):
    """The table of one configuration, whose accuracy grows to about `level`. All such tables name their runs alike."""
    shared = {"status": "done", "algorithm": algorithm, "devices": 4, "rounds": 30, "eval_every": 10} | settings
    sent = {"centralized": 0, "choco": 1e5}.get(algorithm, 1e6)
    rows = [
        {"cell": f"{algorithm}-{seed}", "seed": seed, **shared, "round": done}
        | {"accuracy_mean": (level + seed**2 / 700) * done / 30, "bytes_sent_total": sent * done}
        for seed, done in itertools.product(seeds, (0, 10, 20, 30))
    ]
    return pd.DataFrame(rows)


def caption(results, where=None, **options):
    return ddjax.report(results, where=where).table(**options).attrs["caption"]


def rearrange(table, rng):
    """Shuffle a table, split it into overlapping parts, pass some through CSV, and perhaps concatenate them."""
    table = pd.concat([table, table.sample(5, random_state=rng)]).sample(frac=1, random_state=rng)
    parts = []
    for _, part in table.groupby(rng.integers(4, size=len(table)) if rng.integers(2) else "algorithm"):
        part = part.dropna(axis=1, how="all").sample(frac=1, axis=1, random_state=rng)
        text = part.to_csv(index=bool(rng.integers(2)))
        forms = part, part.convert_dtypes(), pd.read_csv(io.StringIO(text)), pd.read_csv(io.StringIO(text), dtype=str)
        parts.append(forms[rng.integers(len(forms))])
    return parts if rng.integers(2) else pd.concat(parts)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("seed", range(12))
def test_a_rearranged_table_gives_the_same_report_and_the_means_of_pandas(seed):
    rng = np.random.default_rng(seed)
    configurations = [
        {"algorithm": "local"},
        {"variant": "old", "local_steps": 2},
        {"variant": "new", "local_steps": 2},
    ]
    configurations += [{"algorithm": "mine", "gain": gain} for gain in (0, 10**-3.5, 4)]
    table = pd.concat([sweep(rng.uniform(0.2, 0.9), **values) for values in configurations], ignore_index=True)
    table["best"] = table.groupby(table.index // 4)["accuracy_mean"].transform("max")
    if seed % 3 == 0:
        table = table.query("round == 30")
    edited = rearrange(table, rng)
    report = ddjax.report(edited)
    pd.testing.assert_frame_equal(report.table(), ddjax.report(table).table(), check_like=True)
    means = table.groupby([table.index // 12, "round"])["accuracy_mean"].mean().unstack()
    numbers = report.table(columns=[], numbers=True)
    assert {*numbers["seeds"]} == {3}
    np.testing.assert_allclose(sorted(numbers["mean"]), sorted(100 * means[30]))
    drawn = [[*line.get_ydata()] for line in ddjax.plot(edited, spread="none").axes[0].lines]
    np.testing.assert_allclose(sorted(drawn), sorted(means.to_numpy().tolist()))


@pytest.mark.parametrize("join", [list, pd.concat])
@pytest.mark.parametrize("other", [sweep(0.6), sweep(0.5, status="diverged")], ids=["scores", "status"])
def test_different_rows_need_something_that_tells_them_apart(join, other):
    tables = [table.assign(pct=100 * table["accuracy_mean"]) for table in (sweep(0.5), other)]
    for query in ("round >= 0", "round == 30"):
        with pytest.raises(InputError, match="same settings but differ"):
            ddjax.report(join([table.query(query) for table in tables]))
    for name, first, second in (("source", "a", "b"), ("grid_label", "a", "b"), ("tuned", True, False)):
        tagged = [tables[0].assign(**{name: first}), tables[1].assign(**{name: second})]
        assert ddjax.report(join(tagged)).table().size == 2


def test_a_number_that_divides_the_seeds_is_named():
    table = pd.concat([sweep(0.5, noise=1), sweep(0.7, seeds=(3, 4), noise=2)])
    assert "seeds with different values of noise" in caption(table)
    assert ddjax.report(table).table(rows="noise", numbers=True)["seeds"].tolist() == [3, 2]


def test_a_csv_file_is_drawn(tmp_path, capsys):
    sweep(0.6, seeds=[0]).to_csv(path := tmp_path / "results.csv")
    np.testing.assert_allclose(ddjax.plot(path).axes[0].lines[0].get_ydata(), [0, 0.2, 0.4, 0.6])
    assert plots.main(["plots", str(tmp_path / "figure.svg"), str(path), "--palette=dsgd=#123456"]) == 0
    assert "#123456" in (tmp_path / "figure.svg").read_text("utf-8")


def test_missing_rounds_give_no_false_claims():
    table = sweep(0.9)
    for report in (ddjax.report(table.query("round == 30")), ddjax.report(table, where="round=0,20,30")):
        with pytest.raises(InputError, match="filtered out"):
            report.table(metric="rounds", target=0.2)
        assert not report.tables["results"].columns.str.startswith("MB to").any()
    assert ddjax.report(table.query("round > 0")).table(metric="rounds", target=0.2).iloc[0, 0] == "10.0 ± 0.0"
    assert "after round 10:" in caption(table, "round=10")
    assert "up to round 20:" in caption(table.query("round < 30"), metric="bytes")
    stopped = table.query("seed != 1 or round <= 10")
    assert "last given round (10 to 30)" in caption(stopped)
    assert "shortest seed: D-SGD in round 10 of 30" in ddjax.plot(stopped).caption


@pytest.mark.parametrize("name", ["best_acc", "accuracy_pct", "accuracy_mean_smooth"])
def test_a_name_gives_no_direction_and_no_unit(name):
    table = pd.concat([sweep(0.5), sweep(0.7, "choco")])
    report = ddjax.report(table.assign(**{name: table["accuracy_mean"]}))
    for higher, best in ((None, [False, False]), (True, [False, True]), (False, [True, False])):
        numbers = report.table(metric=name, numbers=True, higher_is_better=higher)
        assert numbers["best"].tolist() == best
    np.testing.assert_allclose(numbers["mean"], np.array([0.5, 0.7]) + 5 / 2100)


@pytest.mark.parametrize("metric", ["rounds", "bytes"])
def test_a_cost_is_best_only_if_it_beats_what_a_rival_needed_between_evaluations(metric):
    # D-SGD has reached 0.55 by round 20, and gossip needs at least 21 rounds, of which the last may be free.
    numbers = ddjax.report([sweep(0.9), sweep(0.6, "gossip")]).table(metric=metric, target=0.55, numbers=True)
    assert numbers["best"].tolist() == [metric == "rounds", False]
    numbers = ddjax.report([sweep(0.9), sweep(0.6, "gossip")]).table(metric=metric, target=0.45, numbers=True)
    assert not numbers["best"].iloc[1]
    # Both reach 0.2 by round 10. CHOCO sends a tenth per round, but D-SGD may have needed only one round.
    table = pd.concat([sweep(0.9), sweep(0.9, "choco")])
    assert not ddjax.report(table).table(metric=metric, target=0.2, numbers=True)["best"].any()
    assert "at their first evaluation" in ddjax.report(table).table(metric=metric, target=0.2).attrs["caption"]


def test_centralized_training_is_not_ranked_by_traffic():
    report = ddjax.report([sweep(0.8, name) for name in ("centralized", "dsgd", "choco")])
    for options in ({"metric": "bytes", "target": 0.5}, {"metric": "bytes_sent_total"}):
        assert report.table(**options, numbers=True)["best"].tolist() == [False, False, True]


def test_a_failed_run_follows_the_filter_and_the_tag_of_its_other_seeds():
    table = pd.concat([sweep(0.5, "local"), sweep(0.7, seeds=(0, 2))])
    failure = sweep(0, seeds=[1], status="failed", reason="memory").astype(str).iloc[0].to_dict()
    runs = dict.fromkeys(table["cell"], RunRecord(0, {}, {}))
    table = attach_record(table, make_record("", {}, {})._replace(failures=[failure], runs=runs))
    for query, failed in (("seed >= 0", [0, 1]), ("algorithm == 'local'", [0]), ("algorithm == 'dsgd'", [1])):
        assert ddjax.report(table.query(query).assign(tag="a")).table(numbers=True)["failed"].tolist() == failed


def test_a_figure_by_model_counts_each_diverged_run_once():
    table = pd.concat([sweep(0.5, learning_rate=0.1), sweep(0.1, learning_rate=9, status="diverged")])
    table = table.assign(models="linear:2+mlp:2", accuracy_mean_linear=0.4, accuracy_mean_mlp=0.6)
    assert "mlp at learning rate = 9 (3 runs)" in ddjax.plot(table, x="learning_rate", hue="model").caption


@pytest.mark.parametrize("name", ["grid_label", "variant"])
def test_where_leaves_out_the_runs_without_a_label(name):
    table = pd.concat([sweep(0.5, "local"), sweep(0.6), sweep(0.7, **{name: "Ours"})])
    for value, means in (("Ours", [70]), (None, [50, 60])):
        assert ddjax.report(table, where={name: value}).table(numbers=True)["mean"].round().tolist() == means


def test_rows_that_differ_in_two_settings_name_both():
    tables = [sweep(0.5, topology="ring", batch_size=8), sweep(0.6, topology="random_regular:4", batch_size=32)]
    rows = ["D-SGD, ring, batch size = 8", "D-SGD, random 4-regular, batch size = 32"]
    report = ddjax.report(tables)
    assert report.table().index.tolist() == report.tables["results"]["curve"].tolist() == rows
    tables[1]["grid_label"] = "Ours"
    assert "batch size (8 for D-SGD; 32 for D-SGD, Ours)" in caption(tables)


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_stopped_runs_are_seeds_of_one_configuration(tmp_path):
    small = {"algorithm": "dsgd", "models": "linear", "devices": 4, "rounds": 4, "eval_every": 2, "verbose": False}
    folders = [str(tmp_path / name) for name in ("whole", "stopped")]
    run = ddjax.train(**small, output_dir=folders[0])
    ddjax.train(**small, seed=1, output_dir=folders[1], callbacks=[lambda row: row["round"] == 2])
    assert ddjax.report(folders).table(numbers=True)["seeds"].tolist() == [2]
    assert plots.main(["plots", str(tmp_path / "runs.svg"), *folders]) == 0
    assert "2 seeds; the shortest ends in round 2 of 4" in (tmp_path / "runs.svg").read_text("utf-8")
    undirected = {name for name in run.metrics if not find_direction(name)}
    assert undirected == {"round", "seconds_train", "rounds_per_second"}


@pytest.mark.parametrize(("revision", "status"), [(0, "diverged"), (REVISION, "done")])
def test_a_growing_error_counts_as_divergence_only_if_the_run_had_no_monitor(revision, status):
    growing = sweep(1.0).rename(columns={"accuracy_mean": "mse_mean"})
    growing["mse_mean"] = 0.001 + growing["mse_mean"]
    steady = sweep(1.0, "local").drop(columns="accuracy_mean").assign(mse_mean=1.0)
    table = pd.concat([growing, steady], ignore_index=True)
    runs = dict.fromkeys(table["cell"], RunRecord(revision, {}))
    table = attach_record(table, make_record("", {}, {})._replace(runs=runs))
    statuses = read_results([table]).cells.groupby("algorithm")["status"].agg(set)
    assert statuses.to_dict() == {"dsgd": {status}, "local": {"done"}}
