"""Lines on the console: units, the time of a run, messages, and the time left."""

import contextlib
import dataclasses
import functools
import io
import re
import sys
import threading
import time
from types import SimpleNamespace

import jax
import numpy as np
import pytest
from testlib.commands import FAST, call, settings, summary

from ddjax.algorithms import ALGORITHMS
from ddjax.api.terminal import sweep_progress
from ddjax.api.terminal.progress import Display as Bar
from ddjax.api.terminal.progress import Pace, WaitDisplay
from ddjax.api.terminal.sweep_progress import _SAY_EVERY, Display
from ddjax.api.terminal.sweep_progress import Pace as Left
from ddjax.backend.plan import current_plan
from ddjax.backend.waits import observe_waits, waiting_for
from ddjax.cli import train
from ddjax.cli.console import print_wall_time
from ddjax.experiments import Settings, build, result_rows
from ddjax.runs.descriptions.messages import compare_with_model_size, message_lines
from ddjax.runs.descriptions.overview import data_lines
from ddjax.runs.stopwatch import Clock
from ddjax.settings.checks import unused_settings
from ddjax.simulation import Evaluation, Progress
from ddjax.storage import records
from ddjax.sweeps import plan
from ddjax.text import common_unit, format_bytes, format_duration

pytestmark = pytest.mark.usefixtures("reused_programs")


class Time:
    """A clock that is set by hand."""

    def __init__(self):
        self.seconds = 100.0

    def __call__(self):
        return self.seconds

    def pass_by(self, seconds):
        self.seconds += seconds


@pytest.mark.parametrize(
    ("count", "text"),
    [
        (0, "0 bytes"),
        (1, "1 byte"),
        (999, "999 bytes"),
        (1000, "1 kB"),
        (2560, "2.56 kB"),
        (999_499, "999 kB"),
        (999_600, "1 MB"),
        (15_360_000, "15.4 MB"),
        (24_431_000_000, "24.4 GB"),
        (3e12, "3 TB"),
    ],
)
def test_sizes_have_three_figures(count, text):
    assert format_bytes(count) == text


@pytest.mark.parametrize(
    ("counts", "texts"),
    [
        ((153_600, 4_915_200), ["0.154 MB", "4.92 MB"]),
        ((15_360_000, 491_520_000), ["15.4 MB", "492 MB"]),
        ((153_600, 1_536_000_000), ["0.154 MB", "1,540 MB"]),  # not 0.000154 GB
        ((0, 2560), ["0 kB", "2.56 kB"]),
        ((1, 20), ["1 byte", "20 bytes"]),
        ((0, 0), ["0 bytes", "0 bytes"]),
    ],
)
def test_sizes_that_are_compared_have_one_unit(counts, texts):
    assert [format_bytes(count, common_unit(counts)) for count in counts] == texts


def test_durations_are_in_the_unit_that_suits_them():
    assert [format_duration(seconds) for seconds in (3.4, 89, 120, 7200)] == ["3 s", "89 s", "2 min", "2.0 h"]


def test_the_phases_of_a_clock_add_up():
    time = Time()
    clock = Clock(["starting", "working", "drawing"], 2.0, time)
    for phase, seconds in (("working", 1.0), ("drawing", 5.0), ("working", 4.0)):
        time.pass_by(seconds)
        clock.enter(phase)
    time.pass_by(0.5)
    clock.move(3.0, "working", "starting")
    assert clock.seconds() == {"starting": 6.0, "working": 2.5, "drawing": 4.0, "total": 12.5}
    clock.move(100.0, "working", "drawing")  # no phase becomes negative
    assert clock.seconds() == {"starting": 6.0, "working": 0.0, "drawing": 6.5, "total": 12.5}


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("fresh_programs")
def test_the_time_of_a_run_is_accounted_for(tmp_path, capsys, monkeypatch):
    """Training is a part of its own, also in a resumed run, which accounts only for itself.

    All clocks show the processor time of this process, which does not pass while other processes use the cores.
    """
    monkeypatch.setattr(time, "perf_counter", time.process_time)
    monkeypatch.setattr(train, "Clock", functools.partial(Clock, timer=time.process_time))
    flags = [*FAST, "--checkpoint_every=6", f"--output_dir={tmp_path / 'run'}", "--partition=iid"]
    flags.append("--dirichlet_alpha=0.1")
    trained = 0.0
    for more in ((), ("--resume", "--rounds=12")):
        begun = time.process_time()
        assert call(*flags, *more) == 0
        passed = time.process_time() - begun
        found = summary(tmp_path / "run")
        parts = {name: seconds for name, seconds in found["seconds"].items() if name != "total"}
        assert list(parts) == ["starting", "data", "compiling", "training", "evaluating", "drawing"]
        assert min(parts.values()) >= 0
        assert found["seconds"]["total"] == pytest.approx(passed, abs=0.5)
        assert parts["training"] == pytest.approx(found["seconds_train"] - trained, abs=0.002)
        assert parts["compiling"] >= found["seconds_compile"]
        printed = capsys.readouterr().out
        assert "  not used:  --dirichlet_alpha\n" in printed
        line = next(line for line in printed.splitlines() if line.startswith("time"))
        printed = [round(10 * float(text)) for text in re.findall(r"\d+\.\d", line)]
        assert printed == [sum(printed[1:]), *(round(10 * seconds) for seconds in parts.values())]
        trained = found["seconds_train"]


def test_the_printed_times_add_up(capsys):
    """Each is rounded down, and their sum would be rounded up."""
    print_wall_time({"data": 0.13, "training": 0.13, "total": 0.26})
    assert capsys.readouterr().out.split() == ["time", "0.2", "s", "0.1", "data,", "0.1", "training"]


P, R, B, K = 650, 359, 64, 10  # parameters, reference examples, of them in a round, classes
NUMBERS = 4 * B * K
SHARED = {"to the server: parameters;": 4 * P, "from the server: parameters;": 4 * P}
AVERAGED = {"to a neighbour: parameters;": 4 * P}
MESSAGES = {
    "co_regularization": {},
    "corlsr": {
        "to the server: predictions for 359 reference examples;": 4 * R * K,
        "from the server: the mean predictions for 359 reference examples;": 4 * R * K,
    },
    "def_kt": AVERAGED,
    "distillation": {"to a neighbour: 64 soft decisions of 10 classes;": NUMBERS},
    "server_distillation": {
        "to the server: 64 soft decisions of 10 classes;": NUMBERS,
        "from the server: the mean of 64 soft decisions of 10 classes;": NUMBERS,
    },
    "ds_fl": {
        "to the server: 64 soft decisions of 10 classes;": NUMBERS,
        "from the server: the sharpened mean of 64 soft decisions of 10 classes;": NUMBERS,
    },
    "dsgd": AVERAGED,
    "local_dsgd": AVERAGED,
    "choco": {"to a neighbour: difference of parameters, compressed by top_k:0.01;": (4 + 2) * 6},  # with indices
    "push_sum": {"to a neighbour: numerators of parameters, with weights;": 4 * (P + 1)},
    "dynamic_averaging": {
        "to the server: parameters of a device that violates the condition;": 4 * P,
        "to the server: parameters of a polled device;": 4 * P,
        "from the server: request for parameters;": 1,
        "from the server: average parameters, and whether they are the new reference;": 4 * P + 1,
    },
    "exact_diffusion": {"to a neighbour: corrected parameters;": 4 * P},
    "fedavg": SHARED,
    "fedprox": SHARED,
    "fedct": {
        "to the server: labels of 359 reference examples;": R,
        "from the server: 359 labels by majority vote;": R,
    },
    "fedct_neighbors": {"to a neighbour: labels of 359 reference examples;": R},
    "fedmd": {
        "to the server: logits of 10 classes for 64 reference examples;": NUMBERS,
        "from the server: the mean logits of 10 classes for 64 reference examples;": NUMBERS,
    },
    "gossip": {"to a neighbour: parameters and age;": 4 * P + 4},
    "gradient_tracking": {"to a neighbour: parameters and gradient estimate;": 4 * 2 * P},
    "idkd": AVERAGED | {"to a neighbour: soft label of one reference example, 10 classes;": 4 * K + 4},
    "kt_pfl": {
        "to the server: 64 soft decisions of 10 classes;": NUMBERS,
        "from the server: 64 soft decisions of 10 classes, mixed with weights for this device;": NUMBERS,
    },
    "local": {},
    "centralized": {},
    "quasi_global_momentum": AVERAGED,
    "relaysgd": {"to a neighbour: sum of the parameters of several devices, and their count;": 4 * P + 4},
    "scaffold": {
        "to the server: parameters and control variate;": 4 * 2 * P,
        "from the server: parameters and control variate;": 4 * 2 * P,
    },
}


@pytest.fixture
def untraced(monkeypatch):
    """Experiments are built without tracing their programs."""

    def simulation(make, problem, mesh, hyperparameters, timing, **_):
        sizes = make(hyperparameters).message_bytes(problem)
        parts = {"problem": problem, "mesh": mesh, "plan": current_plan(), "message_bytes": sizes}
        return SimpleNamespace(**parts, reads_reference=lambda: True)

    monkeypatch.setattr("ddjax.experiments.construction.experiment.Simulation", simulation)


def lines_of(*flags):
    built = build(settings("--devices=4", "--models=linear", *flags))
    return list(message_lines(built, min(B, len(built.problem.reference))))


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("untraced")
@pytest.mark.parametrize("name", MESSAGES)
def test_the_messages_of_an_algorithm_say_what_they_hold(name):
    lines = lines_of(f"--algorithm={name}", *(["--topology=path"] if name == "relaysgd" else []))
    assert len(lines) == len(MESSAGES[name])
    for line, (text, count) in zip(lines, MESSAGES[name].items(), strict=True):
        assert text in line
        assert line.split()[1:3] == [f"{count:,}", "bytes" if count > 1 else "byte"]


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("untraced")
@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (["--models=mlp"], ["2,560 bytes (2.56 kB) to a neighbour: 64 soft decisions of 10 classes; 1/15 of"]),
        (
            ["--mixing=choco", "--compressor=uint8"],
            ["to a neighbour: difference of 64 soft decisions of 10 classes, compressed by uint8; 0.25 of"],
        ),
        (
            ["--algorithm=server_distillation", "--compressor=uint8"],
            [
                "10 classes, compressed by uint8; 0.25 of",
                "the mean of 64 soft decisions of 10 classes, compressed by uint8;",
            ],
        ),
        (
            ["--algorithm=idkd", "--compressor=float16"],
            ["parameters, compressed by float16; 0.5 of", "reference example, 10 classes; 1/59 of"],
        ),
        (["--compressor=identity"], ["to a neighbour: 64 soft decisions of 10 classes; 0.98 of"]),
        (["--dataset=synthetic_regression"], ["256 bytes to a neighbour: 64 predictions; 5.8 times the largest"]),
    ],
)
def test_messages_depend_on_mixing_compressor_and_task(flags, words):
    lines = lines_of(*flags)
    assert len(lines) == len(words)
    for line, text in zip(lines, words, strict=True):
        assert text in line


@pytest.mark.usefixtures("untraced")
def test_a_run_names_the_owners_of_its_devices(tmp_path):
    """`config.json` stays short; `devices.csv` names all."""
    names = [f"clinic {n:03}" for n in range(150)]
    x, owner = np.random.default_rng(0).normal(size=(900, 2)), np.repeat(names, 6)
    y = np.arange(900) % 2
    np.savez(tmp_path / "clinics.npz", x_train=x, y_train=y, x_test=x[:9], y_test=y[:9], owner=owner)
    flags = [f"--dataset={tmp_path / 'clinics.npz'}", "--partition=natural", "--models=linear", "--reference_size=9"]
    for devices, first in ((150, names[0]), (50, f"3 owners: {' + '.join(names[:3])}"), (200, names[0])):
        built = build(settings(*flags, f"--devices={devices}"))
        hint = "; with --devices=150, each device would have one" * (devices == 200)
        assert f"owners     150 owners on {devices} devices{hint}" in data_lines(built)
        listed = records.build_config(built)["data"]["owners"]["devices"]
        assert (listed[0], len(listed), listed[-1] == "…") == (first, min(devices, 101), devices > 100)
        evaluation = Evaluation(0, "accuracy", np.ones(devices), *[0] * 5, None, 0.0)
        rows = result_rows.device_rows(built, evaluation)
        assert {name for row in rows for name in names if name in row["owner"]} == set(names)


@pytest.mark.parametrize(
    ("flags", "idle"),
    [
        ("--algorithm=dsgd --distillation_weight=3 --topology=torus", ["distillation_weight"]),
        ("--algorithm=fedavg --topology=torus --participation=0.5", ["topology"]),
        ("--partition=iid --dirichlet_alpha=0.1", ["dirichlet_alpha"]),
        ("--partition=quantity --dirichlet_alpha=0.1 --distillation_weight=3", []),
        ("--algorithm=choco --mixing=average", ["mixing"]),
        ("--local_steps=1 --local_epochs=2", ["local_steps"]),
        ("--algorithm=co_regularization --batch_size=3 --ridge=1 --optimizer=adam", ["optimizer", "batch_size"]),
    ],
)
def test_settings_without_effect_are_named(flags, idle):
    assert unused_settings(settings(*flags.split()), re.findall(r"--(\w+)", flags)) == idle


@pytest.mark.usefixtures("untraced")
def test_a_message_that_nobody_describes_is_called_by_its_kind():
    ALGORITHMS.add(dataclasses.replace(ALGORITHMS["relaysgd"], name="silent", contents={}))
    assert "to a neighbour: sum and count;" in lines_of("--algorithm=silent", "--topology=path")[0]


@pytest.mark.parametrize(
    ("count", "text"),
    [
        (0, "0 of the"),
        (1, "1/38,440 of the"),
        (2560, "1/15 of the"),
        (15376, "0.4 of the"),
        (25627, "0.67 of the"),
        (38000, "0.99 of the"),
        (38439, "as large as the"),
        (38441, "as large as the"),
        (76880, "2 times the"),
        (38_440_000, "1,000 times the"),
    ],
)
def test_a_size_is_compared_with_the_largest_model(count, text):
    assert compare_with_model_size(count, 38_440) == f"{text} largest model, 38.4 kB"


@pytest.mark.parametrize("start", [0, 17])
def test_the_time_left_of_a_run_is_not_inflated_by_what_happens_once(start):
    """100 rounds of 0.5 s, and evaluations of 3 s after every 20; the first round and the first save take 10 s more."""
    time, seconds = Time(), 1000.0 * bool(start)
    pace = Pace(100, time, eval_every=20)
    assert pace.seconds_left() is None
    pace.follow(Progress(start, seconds, 9.0, 0.0 if start else 3.0))
    for number in range(start + 1, 101):
        elapsed = 0.5 + 10 * (number == start + 1)
        time.pass_by(elapsed)
        seconds += elapsed
        pace.follow(Progress(number, seconds, 9.0))
        truth = 0.5 * (100 - number) + 3 * sum(number <= round for round in range(20, 101, 20))
        if number == start + 1:
            assert pace.seconds_left() is None
        elif start:  # a resumed run has not evaluated round 0
            assert 0.5 * (100 - number) <= pace.seconds_left() <= truth
        else:
            assert (pace.rate(), pace.seconds_left()) == pytest.approx((2, truth))
        if number % 20 == 0:
            time.pass_by(3.0 + 10 * (number == 20))


def terminal(monkeypatch):
    """A terminal in the place of stderr."""
    screen = io.StringIO()
    screen.isatty = lambda: True
    monkeypatch.setattr(sys, "stderr", screen)
    return screen


@pytest.mark.parametrize("process", [0, 1])
def test_an_evaluation_leaves_the_time_left_on_the_line(process, monkeypatch):
    """If several processes share a terminal, only the first process draws a bar."""
    screen = terminal(monkeypatch)
    monkeypatch.setattr(jax, "process_index", lambda: process)
    monkeypatch.setattr("ddjax.api.terminal.progress.summarize_evaluation", lambda evaluation: "accuracy 0.9")
    bar = Bar(100, 0)
    bar.progress(Progress(0, 0.0, 9.0))
    bar.progress(Progress(1, 0.5, 9.0))
    bar.progress(Progress(50, 0.99, 9.0))
    bar.evaluation(SimpleNamespace(round=50))
    bar.close()
    drawn = screen.getvalue().split("\r")[-1].strip()
    if process == 0:
        assert drawn.startswith("round 50/100")
        assert drawn.endswith(", accuracy 0.9, 100 rounds/s, about 0 s left")
    else:
        assert drawn == ""


def test_a_line_between_evaluations_names_the_round_of_its_score(monkeypatch, capsys):
    monkeypatch.setattr("ddjax.api.terminal.progress._SAY_EVERY", -1)
    monkeypatch.setattr("ddjax.api.terminal.progress.summarize_evaluation", lambda evaluation: "accuracy 0.1")
    bar = Bar(100, 0)
    bar.evaluation(SimpleNamespace(round=0))
    for number in range(3):
        bar.progress(Progress(number, 0.5 * number, 9.0))
    assert capsys.readouterr().err.splitlines() == [
        "round 1/100: accuracy 0.1 (last evaluated in round 0)",
        "round 2/100: accuracy 0.1 (last evaluated in round 0), 2 rounds/s, about 49 s left",
    ]


def test_a_log_with_progress_lines_ends_with_the_final_score(monkeypatch, capsys):
    monkeypatch.setattr("ddjax.api.terminal.progress._SAY_EVERY", -1)
    monkeypatch.setattr("ddjax.api.terminal.progress.summarize_evaluation", lambda latest: f"accuracy {latest.score}")
    bar = Bar(2, 0)
    bar.evaluation(SimpleNamespace(round=0, score=0.1))
    for number in range(3):
        bar.progress(Progress(number, 0.0, 9.0))
    bar.evaluation(SimpleNamespace(round=2, score=0.9))
    assert capsys.readouterr().err.splitlines()[-1] == "round 2/2: accuracy 0.9"


@pytest.mark.parametrize("in_terminal", [False, True])
def test_a_long_wait_is_shown_until_it_ends(in_terminal, monkeypatch):
    screen, before = terminal(monkeypatch), set(threading.enumerate())
    screen.isatty = lambda: in_terminal
    monkeypatch.setattr("tqdm.tqdm.monitor_interval", 0)
    monkeypatch.setattr("ddjax.api.terminal.progress._SAY_EVERY", 0.001)
    monkeypatch.setattr("ddjax.api.terminal.progress._SHORT_WAIT", 0.001)

    def shows(text):
        return any(text in screen.getvalue() or time.sleep(0.01) for _ in range(3000))

    with observe_waits(WaitDisplay()), waiting_for("converting"):
        assert shows("converting: ")
        with waiting_for("comparing"), contextlib.redirect_stderr(io.StringIO()):
            assert shows("comparing: ")
    assert set(threading.enumerate()) <= before
    assert ("\n" in screen.getvalue()) != in_terminal


@pytest.mark.second_tier("integration")
def test_a_run_names_each_of_its_waits():
    activities = []
    with observe_waits(lambda activity: contextlib.nullcontext(activities.append(activity))):
        build(Settings(algorithm="local", models="linear", devices=2, rounds=1)).run()
    assert activities == [
        "tracing a round",
        "starting the compilations",
        "initializing the devices",
        "compiling the evaluation",
        "evaluating round 0",
        "compiling the rounds",
        "training round 1",
        "evaluating round 1",
    ]


def test_a_sweep_has_no_time_left_before_there_is_a_rate():
    pace = Left({"first": 1.0, "second": 2.0})
    assert pace.seconds_left(0.0) is None
    pace.begin("first", 0.0)
    pace.follow("first", 0.0, 10.0)  # it has compiled its program
    assert pace.seconds_left(10.0) is None
    pace.follow("first", 0.25, 15.0)
    assert pace.seconds_left(15.0) == pytest.approx(15 + 2 * 30)  # the first takes 30 s, and the second twice that


def test_cells_side_by_side_share_the_work_that_is_left():
    pace = Left(dict.fromkeys("abcdef", 1.0))
    for name in "ab":
        pace.begin(name, 0.0)
    pace.end("a", 10.0, ran=True)
    assert pace.seconds_left(10.0) == pytest.approx(4 * 10 / 2)  # the other is about to end
    pace.begin("c", 10.0)
    pace.end("b", 10.0, ran=True)
    assert pace.seconds_left(10.0) == pytest.approx(4 * 10 / 2)


def test_the_longest_cell_bounds_the_time_left():
    pace = Left({"short": 1.0, "long": 9.0})
    pace.begin("short", 0.0)
    pace.begin("long", 0.0)
    pace.end("short", 2.0, ran=True)
    assert pace.seconds_left(2.0) == pytest.approx(16.0)


def test_cells_that_did_not_run_to_their_end_measure_nothing():
    pace = Left({"first": 1.0, "second": 1.0})
    pace.begin("first", 0.0)
    pace.end("first", 0.01, ran=False)
    assert pace.seconds_left(0.01) is None


def test_a_sweep_says_how_long_it_takes_before_a_cell_has_ended(capsys, monkeypatch):
    monkeypatch.setattr(sweep_progress, "_SAY_EVERY", _SAY_EVERY)
    time = Time()
    first, second = plan.plan_runs({"rounds": "10,20"}, {}, plan.SweepSettings())
    display = Display(3, 1, {first.name: 1.0, second.name: 1.0}, " for the trials", time)
    display.begin(first)
    display.round(first, 0)
    time.pass_by(5.0)
    display.tick()
    display.round(first, 5)
    assert capsys.readouterr().err == ""
    time.pass_by(35.0)
    display.round(first, 10)
    display.tick()
    display.tick()
    assert capsys.readouterr().err == "1/3 runs, about 40 s left for the trials; rounds=10: round 10/10\n"
    display.end(first, "accuracy 0.9", True)
    assert capsys.readouterr().err == "2/3 runs, about 40 s left for the trials; rounds=10: accuracy 0.9\n"
    time.pass_by(9.0)
    display.tick()
    assert capsys.readouterr().err == "2/3 runs, about 40 s left for the trials; no run is active\n"
    display.begin(second)
    display.train(second)
    display.end(second, "failed", False)
    assert capsys.readouterr().err == "3/3 runs; rounds=20: failed\n"


def test_a_line_names_only_the_first_of_many_active_runs(capsys, monkeypatch):
    monkeypatch.setattr(sweep_progress, "_SAY_EVERY", -1)
    runs = plan.plan_runs({"rounds": "1,2,3,4,5,6"}, {}, plan.SweepSettings())
    display = Display(6, 0, {run.name: 1.0 for run in runs})
    for run in runs:
        display.begin(run)
    display.tick()
    assert capsys.readouterr().err.endswith("; rounds=4: starting; and 2 more\n")


def test_a_display_ticks_by_itself_until_it_is_closed(monkeypatch):
    monkeypatch.setattr(sweep_progress, "_DRAW_EVERY", 0.001)
    ticked = threading.Semaphore(0)
    monkeypatch.setattr(Display, "tick", lambda self: ticked.release())
    before = set(threading.enumerate())
    with Display(1, 0, {}):
        assert ticked.acquire(timeout=60)
    assert set(threading.enumerate()) <= before


def test_a_terminal_has_one_line_that_is_redrawn(monkeypatch):
    screen = terminal(monkeypatch)
    cell, _ = plan.plan_runs({"rounds": "10,20"}, {}, plan.SweepSettings())
    time = Time()
    with Display(1, 0, {cell.name: 1.0}, timer=time) as display:
        display.begin(cell)
        display.round(cell, 0)
        time.pass_by(40.0)
        display.round(cell, 4)
        display.tick()
    display.end(cell, "accuracy 0.9", True)  # by a lane that ends late
    drawn = screen.getvalue().split("\r")
    assert any("about 60 s left; rounds=10: round 4/10" in line for line in drawn)
    assert not any("accuracy" in line for line in drawn)
