"""Scores of devices that a run keeps, and what is drawn of them."""

import json
import math
import shutil

import numpy as np
import pandas as pd
import pytest
from matplotlib.markers import MarkerStyle
from testlib.commands import FAST, call, settings
from testlib.made_up_sweep import list_panels, make_sweep, summed_up

from ddjax.algorithms import ALGORITHMS
from ddjax.cli import plots
from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.experiments.construction.rules import Sources
from ddjax.networks.graphs import ring, torus
from ddjax.reports import networks
from ddjax.reports.figures import line_figure, run_figures
from ddjax.reports.figures.figure_style import COLORS
from ddjax.reports.figures.layouts import graph_layout
from ddjax.reports.figures.looks import choose_looks
from ddjax.reports.figures.network_figure import (
    Links,
    NetworkRecord,
    graph_figure,
    merge_directions,
    pick_rounds_to_draw,
    read_run,
)
from ddjax.settings.record import mark_given
from ddjax.storage import files, run_folder
from ddjax.storage.resuming import decide_or_resume
from ddjax.storage.run_folder import RunFolder

pytestmark = pytest.mark.usefixtures("reused_programs")

MIXED = [*FAST, "--models=linear:1+mlp:1+linear:2"]


@pytest.fixture(scope="module")
def finished(tmp_path_factory, drawing):
    """A run of 6 rounds with checkpoints at 3 and 6, and its events for TensorBoard."""
    out = tmp_path_factory.mktemp("pictures") / "run"
    with drawing():
        assert call(*MIXED, "--checkpoint_every=3", "--tensorboard", f"--output_dir={out}") == 0
    return out


@pytest.fixture(scope="module")
def experiment():
    return build(settings(*MIXED), polyak_limit=1.0)  # as the command does


def test_layouts():
    links = np.array(list(ring(8, 0).edges))
    at = graph_layout(8, links)
    np.testing.assert_allclose(np.hypot(*at.T), 1)
    sides = np.linalg.norm(at[links[:, 0]] - at[links[:, 1]], axis=1)
    np.testing.assert_allclose(sides, 2 * math.sin(math.pi / 8))  # neighbours are next to each other
    graph = sorted(torus(12, 0).nodes)
    at = graph_layout(12, np.array([[0, 1]]), "torus")
    np.testing.assert_allclose((at - at[0]) / (at[1, 0] - at[0, 0]), [(column, -row) for row, column in graph])
    at = graph_layout(6, np.array([[6, n] for n in range(6)]), server=True)
    assert at.shape == (7, 2)
    np.testing.assert_array_equal(at[6], 0)
    assert len(np.unique(graph_layout(7, np.empty((0, 2), int)), axis=0)) == 7  # nobody is linked
    hub = graph_layout(6, np.array([[2, n] for n in (0, 1, 3, 4, 5)]))
    np.testing.assert_array_equal(hub[2], 0)


@pytest.mark.second_tier("integration")
def test_scores_of_devices_are_those_of_the_evaluations(finished, experiment):
    table, metrics = pd.read_csv(finished / "devices.csv"), pd.read_csv(finished / "metrics.csv")
    assert list(table) == ["round", "device", "model", "accuracy", "balanced_accuracy"]
    assert table["round"].tolist() == 4 * [0] + 4 * [3] + 4 * [6]
    assert table["device"].tolist() == 3 * [0, 1, 2, 3]
    assert table["model"].tolist() == 3 * ["linear", "mlp", "linear", "linear"]
    np.testing.assert_allclose(table["accuracy"], np.concatenate([one.score for one in experiment.run()]), atol=1e-6)
    found = table.groupby("round")["accuracy"].agg(["mean", "min", "max"])
    np.testing.assert_allclose(found, metrics[[f"accuracy_{kind}" for kind in found]], rtol=1e-6)


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_resumed_run_has_the_scores_of_an_undisturbed_one(tmp_path, finished, capsys):
    """Killed after the evaluation of round 6, before its checkpoint, with a line that is cut short."""
    cut = shutil.copytree(finished, tmp_path / "cut")
    shutil.rmtree(cut / "checkpoints" / "6")
    with (cut / "devices.csv").open("a", encoding="utf-8") as file:
        file.write("9,0,linear,0.12\r\n9,1,ml")
    resume = [*MIXED, "--checkpoint_every=3", f"--output_dir={cut}", "--resume"]
    assert call(*resume) == 0
    assert (cut / "devices.csv").read_bytes() == (finished / "devices.csv").read_bytes()
    header = b"round,device,model,accuracy\n"
    for damaged in (b"nothing\n", header + b"x,0,linear,0.1\n", header + b"3,0,linear,0.1\n0,0,linear,0.1\n"):
        (cut / "devices.csv").write_bytes(damaged)
        assert call(*resume) == 2
        assert "devices.csv' is damaged" in capsys.readouterr().err
        assert (cut / "devices.csv").read_bytes() == damaged
    (cut / "devices.csv").unlink()  # as in a run of an earlier version
    assert call(*resume) == 0
    assert set(pd.read_csv(cut / "devices.csv")["round"]) == {6}


def test_a_run_that_is_killed_while_its_tables_are_cut_can_be_resumed(tmp_path, finished, experiment, monkeypatch):
    """Killed between the two tables; a table is either whole or cut, and earlier rows stay as they were."""
    out = tmp_path / "cut"
    out.mkdir()
    shutil.copy(finished / "config.json", out)
    metrics, devices = out / "metrics.csv", out / "devices.csv"
    whole = {path: (finished / path.name).read_bytes() for path in (metrics, devices)}
    again = decide_or_resume(Sources(mark_given({"resume": True, "output_dir": str(out)})))

    def create(round):
        folder = RunFolder(again)
        try:
            folder.create(experiment, round)
        finally:
            folder.close()

    def killed(path, length):
        if path == devices:
            raise KeyboardInterrupt
        files.truncate_file(path, length)

    for round in (9, 6, 4, 3, 0):
        for path, text in whole.items():
            path.write_bytes(text + b"9,0,0.12")
        with monkeypatch.context() as patch:
            patch.setattr(run_folder, "truncate_file", killed)
            with pytest.raises(KeyboardInterrupt):
                create(round)
        kept = {path: rows_before(round, text) for path, text in whole.items()}
        assert metrics.read_bytes() == kept[metrics]
        assert devices.read_bytes() == whole[devices] + b"9,0,0.12"
        create(round)
        assert {path: path.read_bytes() for path in whole} == kept
    devices.write_bytes(b"round,dev")
    create(3)
    assert devices.read_bytes() == b""


def rows_before(round, text):
    header, *lines = text.splitlines(keepends=True)
    return header + b"".join(line for line in lines if int(line.split(b",")[0]) < round)


@pytest.mark.second_tier("integration")
def test_the_graph_of_a_run_is_drawn_from_its_tables(tmp_path, finished, capsys):
    assert (finished / "network.png").read_bytes().startswith(b"\x89PNG")
    figure = tmp_path / "network.pdf"
    assert plots.main(["plots.py", "--network", str(figure), str(finished)]) == 0
    assert figure.read_bytes().startswith(b"%PDF")
    run = read_run(finished, {"topology": "ring"})
    pairs, sent, both = merge_directions(run.links)
    assert {tuple(sorted(pair)) for pair in pairs.tolist()} == set(map(tuple, map(sorted, ring(4, 0).edges)))
    assert both.all()
    np.testing.assert_array_equal(sent, 2 * 6 * 64 * 10 * 4)  # ways × rounds × payload
    axes = graph_figure(run, "distillation").axes[:3]
    table = pd.read_csv(finished / "devices.csv")
    for axis, (round, scores) in zip(axes, table.groupby("round"), strict=True):
        assert axis.get_title().startswith(f"round {round}\nmean {scores['accuracy'].mean():.3f}, worst")
        linear, mlp = (marks.get_array() for marks in axis.collections[1:3])
        np.testing.assert_allclose(linear, scores["accuracy"].to_numpy()[[0, 2, 3]])
        np.testing.assert_allclose(mlp, scores["accuracy"].to_numpy()[[1]])
    (tmp_path / "run").mkdir()
    shutil.copy(finished / "config.json", tmp_path / "run")
    capsys.readouterr()
    assert plots.main(["plots.py", "--network", str(figure), str(tmp_path / "run")]) == 2
    assert "devices.csv' is missing" in capsys.readouterr().err


@pytest.mark.second_tier("integration")
def test_learning_curves_need_no_folder(tmp_path, finished):
    """The contents of metrics.csv and config.json give the same image as the folder."""
    metrics = pd.read_csv(finished / "metrics.csv", float_precision="round_trip")
    config = json.loads((finished / "config.json").read_text("utf-8"))
    figure = run_figures.learning_curves(metrics, config)
    np.testing.assert_array_equal(figure.axes[0].lines[0].get_xydata(), metrics[["round", "accuracy_mean"]])
    run_figures.plot(tmp_path / "curves.png", [finished])
    assert line_figure.figure_bytes(figure, format="png", dpi=180) == (tmp_path / "curves.png").read_bytes()
    assert run_figures.learning_curves(metrics[:1], config).axes  # interrupted before the second evaluation
    with pytest.raises(InputError, match="no evaluation yet"):
        run_figures.learning_curves(metrics[:0], config)
    with pytest.raises(InputError, match="neither accuracy nor mse"):
        run_figures.learning_curves(metrics.drop(columns="accuracy_mean"), config)


def test_the_legend_names_what_is_drawn():
    models, links = np.array(["linear", "mlp"]), Links(np.array([[0, 1], [1, 0]]), np.array([5e11, 1e12]))
    for scores, circle in (([[0.5, 0.5], [0.4, 0.6]], ["worst device"]), ([[0.5, 0.5]], [])):
        rounds = list(range(len(scores)))
        figure = graph_figure(
            NetworkRecord({}, "accuracy", rounds, np.array(scores), models, links, True), "distillation"
        )
        assert legend_of(figure) == [("linear", "o"), ("mlp", "s"), *((name, "o") for name in circle)]
        assert figure.get_suptitle().endswith("1 link, 1.5 TB over each")


def legend_of(figure):
    return [(line.get_label(), line.get_marker()) for line in figure.legends[0].legend_handles]


def test_many_devices_are_squares_without_links():
    scores = np.random.default_rng(0).uniform(size=(2, 5000))
    run = NetworkRecord(
        {}, "accuracy", [0, 10], scores, np.array(["linear"] * 5000), Links(np.empty((0, 2), int), []), True
    )
    figure = graph_figure(run, "distillation")
    shown = figure.axes[1].images[0].get_array().ravel()
    np.testing.assert_allclose(shown[:5000].filled(np.nan), scores[1])
    assert "links are drawn for up to 400 devices" in figure.get_suptitle()


def test_rounds_that_are_shown():
    assert pick_rounds_to_draw(range(0, 1001, 100)) == [0, 200, 500, 1000]
    assert pick_rounds_to_draw([0, 5]) == [0, 5]
    assert pick_rounds_to_draw([0, 3, 6, 9]) == [0, 3, 6, 9]


def test_curves_differ_in_colour_and_also_without_it(tmp_path):
    names = [*dict.fromkeys(["fedavg", "fedprox", "scaffold", "fednova", "fedavgm", "local", "mine", *ALGORITHMS])]
    for chosen in names[:56], names[-56:]:
        looks = choose_looks([(name, "") for name in chosen])
        assert len({(look.marker, look.dashes) for look in looks}) == 56
    for count in range(1, len(COLORS) + 1):
        assert len({look.color for look in choose_looks([(name, "") for name in names[:count]])}) == count
    _, whole, _ = summed_up(make_sweep(tmp_path / "whole"))
    assert whole.looks[:3] == choose_looks([(name, "") for name in ("local", "dsgd", "distillation")])


@pytest.mark.parametrize("logarithmic", ["", "y"])
def test_wide_intervals_do_not_stretch_an_axis(logarithmic):
    """Two seeds at 0.5 ± 0.02 have an interval of ± 0.25."""
    x, mean, half = np.arange(1.0, 3.0), np.array([0.5, 0.7]), np.array([0.254, 0.001])
    line = line_figure.Line(0, x, mean, half, np.array([0.48, 0.7]), np.array([0.52, 0.7]))
    panel = line_figure.Panel("name", ("x", "y"), [line], "", logarithmic)
    figure = line_figure.draw_figure([panel])
    low, high = figure.axes[0].get_ylim()
    assert 0.3 < low < 0.4  # half the range of the seeds below them, and a margin
    assert 0.754 < high < 0.83
    assert "are cut" in figure.caption
    assert not line_figure.draw_figure([panel._replace(lines=[line._replace(half=half * 0)])]).caption


@pytest.mark.second_tier("integration")
def test_a_figure_has_the_same_files_each_time():
    line = line_figure.Line(0, np.arange(2.0), np.array([0.1, 0.9]), np.array([0.3, 0.3]))
    first, second = (line_figure.draw_panel(line_figure.Panel("name", ("x", "y"), [line], "")) for _ in range(2))
    assert first.files.keys() == {"pdf", "png"}
    assert first == second


def test_no_axis_leaves_what_is_possible():
    """Accuracies of 0.9 ± 0.3 end at 1, and 0.1 ± 0.3 at 0, but for the margin."""
    line = line_figure.Line(0, np.arange(2.0), np.array([0.1, 0.9]), np.array([0.3, 0.3]))
    (axis,) = line_figure.draw_figure([line_figure.Panel("name", ("x", "accuracy"), [line], "", ceiling=1)]).axes
    assert axis.get_ylim() == pytest.approx((-0.05, 1.05))


@pytest.mark.slow
def test_a_report_draws_the_devices_that_a_sweep_has_kept(tmp_path, monkeypatch):
    folder = make_sweep(tmp_path / "sizes")
    cells = pd.read_csv(folder / "results.csv").query("status == 'done'").drop_duplicates("cell")
    rng, scores = np.random.default_rng(0), {}
    for cell in cells.itertuples():
        kept = folder / "cells" / cell.cell
        kept.mkdir(parents=True)
        scores[cell.algorithm, cell.topology, cell.devices, cell.seed] = own = rng.uniform(0.2, 0.9, cell.devices)
        model = "linear" if cell.algorithm == "local" else "mlp"
        table = pd.DataFrame({"round": 30, "device": range(cell.devices), "model": model, "accuracy": own})
        table.to_csv(kept / "devices.csv", index=False)
        ways = {} if cell.algorithm == "local" else {"peer": {"model": 4}}
        (kept / "summary.json").write_text(json.dumps({"message_bytes": ways}), "utf-8")
    sweep, found, _ = summed_up(folder)
    made = {one.name: one for one in list_panels(sweep, found)}
    line = made["accuracy_of_devices-devices=8"].lines[2]
    own = np.array([np.sort(scores["distillation", "ring", 8, seed]) for seed in range(3)])
    np.testing.assert_allclose(line.mean[[0, -1]], own.mean(0)[[0, -1]])
    np.testing.assert_allclose(np.interp(np.arange(8) / 7, line.x, line.mean), own.mean(0), atol=0.03)
    drawn = []
    monkeypatch.setattr(
        networks,
        "figure_bytes",
        lambda figure, **kinds: drawn.append(figure) or line_figure.figure_bytes(figure, **kinds),
    )
    panel, drawing = networks.draw_graphs(sweep, found)
    names = legend_of(drawn[0])
    assert names == [("linear", "o"), ("mlp", "s"), ("worst device", "o")]
    for axis, model in zip(drawn[0].axes, ["linear", "mlp", "mlp", "mlp"], strict=False):
        (marks,) = (marks for marks in axis.collections if marks.get_array() is not None)
        style = MarkerStyle(dict(names)[model])
        shape = style.get_path().transformed(style.get_transform())
        np.testing.assert_array_equal(marks.get_paths()[0].vertices, shape.vertices)
    assert "at devices = 16" in panel.caption
    assert all(f'data-curve="{curve}"' in drawing.svg for curve in range(4))
    links = networks._find_links(folder / "cells" / cells.cell.iloc[-1], {"topology": "ring", "seed": "0"}, 16)
    assert {tuple(sorted(pair)) for pair in links.ends.tolist()} == set(map(tuple, map(sorted, ring(16, 0).edges)))
    assert networks.draw_graphs(sweep._replace(folders={}), found) is None


def test_what_tensorboard_reads(finished):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
    from tensorboard.plugins.hparams.metadata import parse_session_start_info_plugin_data
    from tensorboard.util.tensor_util import make_ndarray

    events = EventAccumulator(str(finished / "tensorboard"))
    events.Reload()
    kinds = {tag: events.SummaryMetadata(tag).plugin_data.plugin_name for tag in events.Tags()["tensors"]}
    assert kinds["accuracy_of_devices"] == "histograms"
    table = pd.read_csv(finished / "devices.csv")
    for event, (round, scores) in zip(events.Tensors("accuracy_of_devices"), table.groupby("round"), strict=True):
        bins = make_ndarray(event.tensor_proto)
        assert event.step == round
        assert bins[:, 2].sum() == 4
        np.testing.assert_allclose([bins[0, 0], bins[-1, 1]], [scores["accuracy"].min(), scores["accuracy"].max()])
    text = make_ndarray(events.Tensors("settings")[0].tensor_proto).item().decode()
    assert "| models | linear:1+mlp:1+linear:2 |" in text
    content = events.SummaryMetadata("_hparams_/session_start_info").plugin_data.content
    assert parse_session_start_info_plugin_data(content).hparams["rounds"].number_value == 6
    for name in ("learning_curves", "network"):
        assert kinds[name] == "images"
        (event,) = events.Tensors(name)
        assert make_ndarray(event.tensor_proto)[2] == (finished / f"{name}.png").read_bytes()
