"""`ddjax.plot` and `ddjax plots`: the drawn numbers against NumPy, and what legends and captions say."""

import html
import itertools
import pickle
import re

import numpy as np
import pandas as pd
import pytest
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from scipy import stats
from testlib.commands import one_line
from testlib.made_up_sweep import make_sweep

import ddjax
from ddjax.cli import plots
from ddjax.errors import InputError
from ddjax.reports.figures.looks import choose_looks
from ddjax.reports.measures import report_measures

ROUNDS = (0, 10, 20)
GAPS = {"ring": 0.1, "torus": 0.4, "random_regular:4": 0.3}


def tabulate(score=None, **lists):
    """A table like that of `ddjax.sweep`, with random scores; `local` has no graph."""
    lists = {"algorithm": ["dsgd"], "devices": [4], "seed": [0, 1, 2], "target_accuracy": [""]} | lists
    runs = [dict(zip(lists, values, strict=True)) for values in itertools.product(*lists.values())]
    runs = [run | ({"topology": None} if run["algorithm"] == "local" and "topology" in run else {}) for run in runs]
    rng = np.random.default_rng(0)
    rows = []
    for number, run in enumerate({str(run): run for run in runs}.values()):
        for done in ROUNDS:
            mean = score(run, done) if score else rng.uniform(0.4, 0.9)
            sent = 0 if run["algorithm"] == "local" else 1e6 * done * run["devices"]
            measured = {"accuracy_mean": mean, "accuracy_min": mean / 2, "loss": 1 - mean, "bytes_sent_total": sent}
            measured["spectral_gap"] = GAPS.get(run.get("topology"), np.nan)
            rows.append({"cell": f"run-{number}", "status": "done", **run, "round": done, **measured})
    return pd.DataFrame(rows)


GRAPHS = tabulate(algorithm=["local", "dsgd", "gossip", "fedprox"], topology=[*GAPS], devices=[4, 8])


def legend(figure):
    return [" ".join(text.get_text().split()) for text in figure.legends[0].texts]


def curves(figure, panel=0):
    """Entry of the legend → its line in a panel."""
    looks = [(line.get_color(), line.get_linestyle(), line.get_marker()) for line in figure.legends[0].legend_handles]
    lines = {(line.get_color(), line.get_linestyle(), line.get_marker()): line for line in figure.axes[panel].lines}
    return {label: lines[look] for label, look in zip(legend(figure), looks, strict=True) if look in lines}


def seeds_of(table, column, query):
    return table.query(query).pivot(index="seed", columns="round", values=column).to_numpy()


def test_only_seeds_are_averaged_and_the_legend_names_the_rest():
    drawn = curves(ddjax.plot(GRAPHS, x="round", y="loss", where={"algorithm": ["local", "dsgd"]}))
    assert len(drawn) == 2 + 3 * 2
    expected = seeds_of(GRAPHS, "loss", "algorithm == 'dsgd' and topology == 'random_regular:4' and devices == 8")
    np.testing.assert_allclose(drawn["D-SGD, random 4-regular, N = 8"].get_xydata().T, [ROUNDS, expected.mean(0)])
    assert "Local training, N = 4" in drawn


@pytest.mark.parametrize("spread", ["ci", "std", "range", "none"])
def test_bands_are_the_spread_of_the_seeds(spread):
    table = tabulate(lambda run, done: 0.5 + 0.01 * run["seed"] ** 2 + 0.001 * done)
    values = seeds_of(table, "accuracy_mean", "seed >= 0")
    mean, deviation = values.mean(0), values.std(0, ddof=1)
    expected = {
        "ci": stats.t.interval(0.95, 2, mean, stats.sem(values)),
        "std": (mean - deviation, mean + deviation),
        "range": (values.min(0), values.max(0)),
    }
    bands = ddjax.plot(table, spread=spread).axes[0].collections
    assert len(bands) == (spread != "none")
    for band in bands:
        x, y = band.get_paths()[0].vertices.T
        np.testing.assert_allclose([[end(y[x == done]) for done in ROUNDS] for end in (min, max)], expected[spread])


def test_a_setting_shows_the_last_evaluation_or_the_round_of_where():
    for where, done in (({}, 20), ({"round": 10}, 10)):
        line = curves(ddjax.plot(GRAPHS, x="devices", y="accuracy_min", where=where))["Gossip learning, torus"]
        rows = GRAPHS.query(f"algorithm == 'gossip' and topology == 'torus' and round == {done}")
        np.testing.assert_allclose(line.get_xydata().T, [[4, 8], rows.groupby("devices")["accuracy_min"].mean()])
    assert "after round 10" in ddjax.plot(GRAPHS, x="devices", where="round=10").caption


def test_a_point_without_some_of_its_seeds_is_marked_and_named():
    table = tabulate(learning_rate=[0.1, 0.2, 0.4]).query(
        "round == 0 or learning_rate < 0.2 or (learning_rate < 0.3 and seed == 0)"
    )
    table = table.assign(status=np.where(table.groupby("cell")["round"].transform("max") == 0, "diverged", "done"))
    figure = ddjax.plot(table, x="learning_rate", spread="none")
    means, hollow = figure.axes[0].lines
    assert (means.get_xdata().tolist(), hollow.get_xdata().tolist()) == ([0.1, 0.2], [0.2])
    assert figure.axes[0].get_xticks().tolist() == [0.1, 0.2, 0.4]
    assert figure.axes[0].get_xlim()[1] > 0.4
    assert "diverged or failed: D-SGD at learning rate = 0.2, 0.4 (5 runs)" in figure.caption


def test_formulas_are_named_and_their_runs_count_once():
    table = tabulate(rounds=[20], examples_per_device=[40, 20], learning_rate=["1/(4*L)", "0.1"])
    copies = table.query("examples_per_device == 40").assign(cell=lambda rows: rows["cell"] + "b")
    table = pd.concat([table, copies], ignore_index=True)
    formulas = np.where(table["cell"].str.endswith("b"), "rounds=80/N; examples_per_device=160/N", "rounds=80/N")
    table.insert(2, "setting_formulas", formulas)
    figure = ddjax.plot(table, x="examples_per_device")
    assert legend(figure)[0] == "D-SGD, learning rate = 1/(4*L), rounds = 80/N"
    assert "Mean of 3 seeds" in figure.caption
    assert "The runs have rounds = 80/N." in ddjax.report(table).table().attrs["caption"]


def test_graphs_with_equal_gaps_stay_apart():
    table = GRAPHS.query("devices == 4").replace({"spectral_gap": {0.3: 0.4}})
    drawn = curves(ddjax.plot(table, x="spectral_gap"))
    means = table.query("algorithm == 'dsgd' and round == 20").groupby("topology")["accuracy_mean"].mean()
    np.testing.assert_allclose(drawn["D-SGD"].get_xdata(), [0.1, 0.4, 0.4])
    np.testing.assert_allclose(np.sort(drawn["D-SGD"].get_ydata()), np.sort(means))
    assert np.ptp(drawn["Local training"].get_ydata()) == 0


def test_a_categorical_axis_and_panels():
    figure = ddjax.plot(GRAPHS, x="topology", col="devices")
    assert [axes.get_title() for axes in figure.axes] == ["N = 4", "N = 8"]
    assert [label.get_text() for label in figure.axes[0].get_xticklabels()] == ["ring", "torus", "random\n4-regular"]
    figure_of_sizes = ddjax.plot(GRAPHS.replace("torus", "erdos_renyi:0.5"), x="topology", width="page")
    assert figure_of_sizes.axes[0].get_xticklabels()[1].get_text() == "Erdős–Rényi (p = 0.5)"
    points = [
        line for line in figure_of_sizes.axes[0].lines if line.get_linestyle() == "None" and line.get_marker() != "_"
    ]
    assert len({(line.get_color(), line.get_marker()) for line in points}) == len(points) == 6
    assert [line.get_linestyle() for line in figure_of_sizes.axes[0].lines[:2]] == ["-", "--"]  # local training
    rows = GRAPHS.query("algorithm == 'dsgd' and devices == 8 and round == 20")
    means = rows.groupby("topology", sort=False)["accuracy_mean"].mean()
    np.testing.assert_allclose(curves(figure, 1)["D-SGD"].get_ydata(), means)
    assert figure.axes[0].get_ylim() == figure.axes[1].get_ylim()


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("sketched")
def test_captions_name_no_flags_commands_or_files(tmp_path):
    folder = make_sweep(tmp_path / "sweep")
    report = ddjax.report(folder)
    captions = [report.table().attrs["caption"], ddjax.plot(folder, x="devices").caption]
    captions += [figure.caption for figure in report.figures.values()]
    captions += [measure.caption for metric in ("accuracy", "mse") for measure in report_measures(metric).values()]
    assert not [caption for caption in captions if re.search(r"--\w|ddjax|\.csv", caption)]


@pytest.mark.second_tier("integration")
def test_consensus_rules_beside_another_algorithm_have_colours_of_their_own():
    rules = ["gradient", "tracking", "neighbors", "fresh_tracking"]
    graphs = ["ring", "torus"]
    baseline = tabulate(topology=graphs, consensus=[None])
    variants = tabulate(algorithm=["distillation"], topology=graphs, consensus=rules)
    table = pd.concat([baseline, variants.assign(cell="rule-" + variants["cell"])])
    whole = curves(ddjax.plot(table))
    assert len({line.get_color() for line in whole.values()}) == 5
    assert {line.get_linestyle() for label, line in whole.items() if label.endswith("torus")} == {"--"}
    (part,) = curves(ddjax.plot(table, where="algorithm=distillation consensus=neighbors topology=ring")).values()
    assert part.get_color() == whole["Distillation, neighbors, ring"].get_color()
    for choice in ({"hue": "algorithm"}, {"style": "consensus"}, {"col": "consensus"}):
        assert len({line.get_color() for line in curves(ddjax.plot(table, **choice)).values()}) == 2
    of_single_runs = choose_looks([("dsgd", ""), ("distillation", ""), *(("distillation", rule) for rule in rules[1:])])
    of_a_study = choose_looks([("dsgd", "ring"), *(("distillation", f"ring, consensus={rule}") for rule in rules)])
    assert len({look.color for look in of_single_runs}) == 5
    assert of_a_study == of_single_runs


def test_colours_show_the_algorithm_and_survive_where():
    whole = curves(ddjax.plot(GRAPHS, x="devices"))
    part = curves(ddjax.plot(GRAPHS, x="devices", where="algorithm=fedprox topology=torus,random_regular:4"))
    assert {label: (line.get_color(), line.get_linestyle()) for label, line in part.items()} == {
        label: (whole[label].get_color(), whole[label].get_linestyle()) for label in part
    }
    assert len({line.get_color() for line in whole.values()}) == 4
    assert whole["D-SGD, torus"].get_linestyle() == whole["FedProx, torus"].get_linestyle() == "--"


def test_no_two_curves_look_alike():
    figure = ddjax.plot(tabulate(algorithm=[f"mine{n}" for n in range(9)], topology=[*GAPS], devices=[4, 8], seed=[0]))
    assert len(curves(figure)) == len({*curves(figure).values()}) == 54


def test_points_keep_their_places_and_tick_labels_do_not_cover_each_other():
    figure = ddjax.plot(tabulate(algorithm=["dsgd", "choco"], devices=[1000, 1001, 1010, 2000, 90000]), x="devices")
    renderer = FigureCanvasAgg(figure).get_renderer()
    figure.draw(renderer)
    (axes,) = figure.axes
    first, second = (bars.get_transform().transform(bars.get_segments()[0])[0, 0] for bars in axes.collections)
    assert first == second == axes.transData.transform((1000, 0))[0]
    boxes = [label.get_window_extent(renderer) for label in axes.get_xticklabels() if label.get_text()]
    assert len(boxes) == 2
    assert not any(one.overlaps(other) for one, other in itertools.combinations(boxes, 2))


def test_an_algorithm_that_sends_nothing_is_a_level():
    figure = ddjax.plot(GRAPHS, x="traffic", where={"devices": 4, "topology": "ring"})
    final = GRAPHS.query("algorithm == 'local' and devices == 4 and round == 20")["accuracy_mean"].mean()
    np.testing.assert_allclose(figure.axes[0].lines[0].get_ydata(), final)
    np.testing.assert_allclose(curves(figure)["D-SGD"].get_xdata(), [10, 20])
    assert "no such cost: Local training" in figure.caption


def test_the_model_splits_a_score():
    table = tabulate(algorithm=["local", "distillation"], models=["linear:1+mlp:3", "cnn"])
    is_mixed = table["models"] != "cnn"
    table["accuracy_mean_linear"] = table["accuracy_min"].where(is_mixed)
    table["accuracy_mean_mlp"] = table["loss"].where(is_mixed)
    drawn = curves(ddjax.plot(table, hue="model", style="algorithm"))
    report = ddjax.report(table).table(columns="model", numbers=True).set_index(["row", "column"])["mean"]
    for model, column in (("linear", "accuracy_min"), ("mlp", "loss"), ("cnn", "accuracy_mean")):
        values = seeds_of(table, column, f"algorithm == 'local' and models {'==' if model == 'cnn' else '!='} 'cnn'")
        (line,) = (drawn[label] for label in drawn if label.startswith(f"Local training, {model}"))
        np.testing.assert_allclose(line.get_ydata(), values.mean(0))
        assert report["Local training", model] == pytest.approx(100 * values[:, -1].mean())
    with pytest.raises(InputError, match="loss is not recorded for each model"):
        ddjax.plot(table, y="loss", hue="model")


def test_only_the_users_labels_are_mathematics(tmp_path):
    table = tabulate(algorithm=["dsgd", r"a$\b$"], devices=[4, 8])
    labels = {"dsgd": r"$\alpha$-SGD", "devices": "$n$", "round": "epoch", "y": "score"}
    figure = ddjax.plot(table, labels=labels)
    assert legend(figure)[::3] == [r"$\alpha$-SGD, $n$ = 4", r"a\$\b\$, $n$ = 8"]
    assert (figure.axes[0].get_xlabel(), figure.axes[0].get_ylabel()) == ("epoch", "score (%)")
    pickle.loads(pickle.dumps(figure)).savefig(tmp_path / "figure.pdf")
    assert b"/Type3" not in (tmp_path / "figure.pdf").read_bytes()


def test_columns_that_the_user_adds_can_be_drawn():
    table = GRAPHS.assign(error=1 - GRAPHS["accuracy_mean"])
    table["family"] = np.where(table["algorithm"] == "local", "alone", "together")
    figure = ddjax.plot(table, y="error", col="family", where={"devices": 4, "topology": "ring"})
    expected = seeds_of(GRAPHS, "loss", "algorithm == 'local' and devices == 4").mean(0)
    np.testing.assert_allclose(figure.axes[0].lines[0].get_ydata(), expected)
    figure = ddjax.plot(table.assign(total=30 * table["devices"]), x="total", labels={"accuracy_mean": "score"})
    assert figure.axes[0].lines[0].get_xdata().tolist() == [120, 240]


def test_every_setting_in_which_runs_differ_is_named():
    first = tabulate(rounds=[20], examples_per_device=[10], churn=[""], devices=[4, 8])
    second = tabulate(rounds=[30], examples_per_device=[99], churn=["5:5"], devices=[4, 8])
    figure = ddjax.plot(first, second, x="devices")
    assert legend(figure)[1] == "D-SGD, churn = 5:5, rounds = 30, examples per device = 99"
    table = ddjax.report(first, second).table()
    assert all(words in table.to_string() + table.attrs["caption"] for words in ("rounds", "examples per", "churn"))
    zipped = first.assign(examples_per_device=400 // first["devices"])
    assert "examples per device (100 for N = 4; 50 for N = 8)" in ddjax.plot(zipped, x="devices").caption


def test_captions_say_which_rule_the_weight_had_and_that_data_are_redrawn():
    table = tabulate(algorithm=["distillation"], reference_size=[8, 16], distillation_weight=[10.0], polyak_limit=[0.0])
    for limit, words in (
        (0.0, "constant distillation weight 10,"),
        (1.0, "adaptive distillation weight of at most 10"),
    ):
        assert words in ddjax.plot(table.assign(polyak_limit=limit)).caption
        assert words in ddjax.report(table.assign(polyak_limit=limit)).table().attrs["caption"]
    assert "redraws the private data" in ddjax.report(table).note


def test_who_misses_or_loses_a_target_stays_in_the_figure():
    def score(run, done):
        spike = [0.1, 0.8, 0.6][done // 10]
        return {"dsgd": 0.04 * done, "gossip": 0.1, "dynamic_averaging": spike}.get(run["algorithm"], 0.4 * run["seed"])

    report = ddjax.report(
        tabulate(score, algorithm=["dsgd", "gossip", "dynamic_averaging", "choco"]), target_accuracy=0.7
    )
    (axes,) = report.figure("bytes_to_target_vs_curves").axes
    assert len(axes.get_yticklabels()) == 4
    remarks = {round(text.get_position()[1]): text.get_text() for text in axes.texts}
    assert remarks == {1: "not reached", 2: "ends below the target", 3: "reached by 1 of 3 seeds"}
    assert report.table(metric="bytes").iloc[:, 0].tolist() == ["20.0 ± 0.0", "–", "10.0 ± 0.0‡", "–"]
    assert not report.table(metric="bytes", numbers=True)["best"].any()


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("sketched")
def test_the_calls_on_a_page_draw_its_figures(tmp_path):
    report = ddjax.report(str(make_sweep(tmp_path / "sizes")), where={"algorithm": ["local", "distillation"]})
    page = report.save(tmp_path / "report").read_text("utf-8")
    calls = re.findall(r'<figure id="([^"]+)".*?<code>(.*?)</code>', page, re.DOTALL)
    leading = ["accuracy_vs_devices", "accuracy_vs_rounds-devices=16", "bytes_to_target_vs_devices-target=0.5"]
    assert [name for name, _ in calls[:3]] == leading
    assert {name for name, _ in calls} == {*report.figures}
    for name, call in calls:
        drawn, expected = eval(html.unescape(call)), report.figures[name]
        assert legend(drawn) == legend(expected), call
        for one, other in zip(drawn.axes[0].lines, expected.axes[0].lines, strict=True):
            np.testing.assert_array_equal(one.get_xydata(), other.get_xydata())
            assert one.get_color() == other.get_color()


def test_by_default_figures_show_intervals_and_tables_standard_deviations():
    report = ddjax.report(tabulate(lambda run, done: 0.5 + 0.1 * run["seed"]))
    assert report.table().iloc[0, 0] == "60.0 ± 10.0"
    figure = report.figure()
    heights = figure.axes[0].collections[0].get_paths()[0].vertices[:, 1]
    np.testing.assert_allclose([heights.min(), heights.max()], stats.t.interval(0.95, 2, 0.6, 0.1 / np.sqrt(3)))
    assert "95 % t-interval" in figure.caption


@pytest.mark.parametrize("yscale", ["linear", "log"])
def test_additions_are_visible_in_all_panels_and_join_the_legend(yscale):
    figure = ddjax.plot(tabulate(lambda run, done: 0.3 + done / 100, devices=[4, 8]), col="devices", yscale=yscale)
    left, right = figure.axes
    assert 0.28 < left.get_ylim()[0] < left.get_ylim()[1] < 0.52
    right.axhline(0.9, label="Target")
    left.plot([10], [0.1], "o")
    figure.legend()
    assert left.get_ylim() == right.get_ylim()
    assert left.get_ylim()[0] < 0.1 < 0.9 < left.get_ylim()[1]
    assert (len(figure.legends), legend(figure)) == (1, ["D-SGD", "Target"])


def test_the_users_axes_keep_their_content_and_get_the_palette():
    table = tabulate(lambda run, done: 0.3 + done / 100, algorithm=["dsgd", "choco"])
    figure = Figure()
    left, right = figure.subplots(1, 2)
    left.plot([0, 20], [0.9, 0.9], label="Published")
    assert ddjax.plot(table, ax=left, palette={"choco": "red", "elsewhere": "blue"}) is figure
    ddjax.report(table).figure("accuracy_vs_bytes", ax=right, palette=["blue", (0, 1, 0)])
    assert [line.get_color() for line in (*left.lines[1:], *right.lines)] == [
        "#D55E00",
        "#ff0000",
        "#0000ff",
        "#00ff00",
    ]
    assert [text.get_text() for text in left.get_legend().texts] == ["Published", "D-SGD", "CHOCO-SGD"]
    assert left.get_ylim()[1] > 0.9 > right.get_ylim()[1]
    assert ["traffic" in line for line in figure.caption.splitlines()] == [False, True]


def test_one_spread_and_one_unit_apply_to_a_whole_report():
    table = tabulate(lambda run, done: 0.5 + 0.1 * run["seed"])
    for spread, text in (
        ("std", "60.0 ± 10.0"),
        ("ci", "60.0 ± 24.8"),
        ("range", "60.0 (50.0 to 70.0)"),
        ("none", "60.0"),
    ):
        tables = ddjax.report(table, spread=spread).tables
        assert tables["table"].iloc[0, 0] == tables["results"]["mean accuracy"][0] == text


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"y": "acuracy_min"}, "did you mean 'accuracy_min'"),
        ({"y": "disagreement"}, "have not measured disagreement"),
        ({"x": "device"}, "did you mean 'devices'"),
        ({"x": "time"}, "needs runs with one clock"),
        ({"x": "rounds"}, "x is round"),
        ({"hue": "topolgy"}, "did you mean 'topology'"),
        ({"hue": ["algorithm"]}, "given by its name"),
        ({"x": "devices", "col": "devices"}, "both x and col"),
        ({"x": "topology", "xscale": "log"}, "not numbers"),
        ({"yscale": "logarithmic"}, "unknown yscale"),
        ({"where": {"topology": "rings"}}, "did you mean 'ring'"),
        ({"where": {"topology": []}}, "no value"),
        ({"where": "dsgd"}, "such as algorithm=dsgd"),
        ({"where": {"round": 5}}, "no run was evaluated in round 5"),
        ({"spread": "sem"}, "unknown spread"),
        ({"labels": {"dsg": "x"}}, "did you mean 'dsgd'"),
        ({"labels": {"dsgd": r"$\nonsense$"}}, "cannot draw the label"),
        ({"palette": {"dsg": "red"}}, "did you mean 'dsgd'"),
        ({"palette": {"dsgd": "rde"}}, "no colour"),
        ({"palette": ["red"]}, "with 4 colours"),
        ({"ax": "left"}, "one Matplotlib Axes for each panel"),
        ({"width": "wide"}, "width must be"),
    ],
)
def test_mistakes_are_named(arguments, message):
    with pytest.raises(InputError, match=message):
        ddjax.plot(GRAPHS, **arguments)


def test_the_command_draws_a_part_of_a_sweep(tmp_path, capsys):
    folder, figure = str(make_sweep(tmp_path / "sizes")), tmp_path / "figure.svg"
    flags = ["--where=algorithm=dsgd,local", "--where=devices=8", "--spread=std", r"--labels=dsgd='My $\beta$'"]
    assert plots.main(["plots", str(figure), folder, "--y=accuracy_min", *flags]) == 0
    assert "bands: ± standard deviation" in capsys.readouterr().out
    assert r"My $\beta$" in figure.read_text("utf-8")
    assert not re.search("Distillation|N = ", figure.read_text("utf-8"))
    for flag, words in (("--y=nothing", "unknown column"), ("--labels=a b", "--labels needs"), ("--clock=lan", "only")):
        assert plots.main(["plots", str(figure), folder, flag]) == 2
        assert words in one_line(capsys)


@pytest.mark.second_tier("integration")
def test_a_sweep_keeps_its_gaps_its_warnings_and_its_colours(tmp_path):
    small = {"models": "linear", "devices": 9, "rounds": 2, "verbose": False}
    with pytest.warns(UserWarning, match="weak setting"):
        results = ddjax.sweep(
            algorithm=["gossip", "local_dsgd", "fedprox"], local_steps=1, **small, output_dir=tmp_path
        )
    np.testing.assert_allclose(results["spectral_gap"].dropna(), 2 / 3 * (1 - np.cos(2 * np.pi / 9)), rtol=1e-6)
    assert re.match(r"FedProx \(1 run\): weak setting", ddjax.report(tmp_path).note)
    assert "raise --local_steps" in ddjax.report(tmp_path).note
    assert ddjax.plot(tmp_path).caption.endswith("(1 run): with one local step, fedprox equals fedavg.")
    whole, part = (curves(ddjax.plot(table)) for table in (results, results.query("algorithm == 'local_dsgd'")))
    assert [line.get_color() for line in part.values()] == [whole[label].get_color() for label in part]


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_study_and_its_folder_give_geometric_means_and_slopes(tmp_path):
    """On ½ ‖θ − θ*‖², a step of size 0.1 multiplies the squared gradient norm by 0.81."""
    settings = {"dataset": "quadratic:1:2:1:1", "devices": 4, "rounds": 40, "learning_rate": 0.1, "seeds": 2}
    study = ddjax.convergence(algorithm="dsgd", topology="complete", **settings, verbose=False, output_dir=tmp_path)
    expected = np.exp(np.log(seeds_of(study.curves, "gradient_norm_sq", "round > 0")).mean(0))
    for source in (study, tmp_path):
        figure = ddjax.plot(source, y="gradient_norm_sq")
        np.testing.assert_allclose(figure.axes[0].lines[0].get_ydata(), expected)
        assert legend(figure)[0].startswith(f"D-SGD: slope {np.log(0.81):.2e}".replace(" -", " −"))
    assert f"$-${-np.log(0.81):.3f}" in (tmp_path / "table.tex").read_text("utf-8")
    for path in tmp_path.glob("*.pdf"):
        assert b"/Type3" not in path.read_bytes()
        assert float(re.search(rb"/MediaBox \[ 0 0 ([\d.]+)", path.read_bytes())[1]) <= 6.75 * 72
    with pytest.raises(InputError, match="cannot share a figure"):
        ddjax.plot(study, GRAPHS)


def test_a_curve_that_is_horizontal_in_a_later_panel_keeps_its_marker_in_the_legend():
    table = tabulate(algorithm=["dsgd", "gossip"], devices=[4, 8])
    table.loc[table.eval("algorithm == 'gossip' and devices == 8"), "bytes_sent_total"] = 0
    figure = ddjax.plot(table, x="traffic", col="devices")
    assert all(handle.get_marker() for handle in figure.legends[0].legend_handles)


def test_a_pdf_adds_nothing_to_the_log_of_an_absl_script(caplog, tmp_path):
    caplog.set_level("INFO")
    ddjax.plot(GRAPHS, x="devices").savefig(tmp_path / "figure.pdf")
    assert not caplog.records


def test_a_caption_only_names_a_setting_whose_values_would_fill_lines():
    def caption(devices):
        table = tabulate(algorithm=["dsgd", "gossip", "fedprox"], devices=devices)
        table["learning_rate"] = table["algorithm"].map(len) / table["devices"]
        return ddjax.plot(table, x="devices", hue="algorithm").caption

    assert "also differ in learning rate (1 for D-SGD" in caption([4, 8])
    assert "also differ in learning rate." in caption([4, 8, 16, 32])


def test_a_caption_rounds_values_and_gives_the_range_of_those_that_vary_with_the_seed():
    table = tabulate(algorithm=["dsgd"], devices=[3, 7])
    table["learning_rate"] = 1 / table["devices"]
    assert "learning rate (0.3333 for N = 3; 0.1429 for N = 7)" in ddjax.plot(table, x="devices").caption
    table["learning_rate"] = (1 + table["seed"].rank(method="dense").clip(upper=2)) / table["devices"]
    table["automatic_settings"] = "learning_rate"
    assert "learning rate (between 0.2857 and 1)" in ddjax.plot(table, x="devices").caption
