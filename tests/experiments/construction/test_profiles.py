"""`--clock`: profiles, the operations of a round, and what a run says of time and energy."""

import csv

import numpy as np
import pytest
from testlib.commands import FAST, call, settings, summary

from ddjax.cli import plots
from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.experiments.construction.profiles import PROFILES, Profile, load_profiles
from ddjax.experiments.construction.timing import stage_order as timing_order
from ddjax.simulation.checkpoint import Checkpoints
from ddjax.simulation.timing import COMMUNICATION_FIRST, LOCAL_STEPS_FIRST, SERVER_FIRST
from ddjax.storage.costs import dry_run_costs

HEAD = "gflops,upload_mbps,download_mbps,latency_ms,compute_watts,radio_watts"


def step_of(*flags):
    """The seconds of a step and of the rest of a round on a device with one operation per nanosecond."""
    timing = build(settings(*FAST, "--clock=one.csv", *flags)).simulation.timing
    return round(1e9 * float(timing.step[0, 0])), round(1e9 * float((timing.phase + timing.digest)[0, 0]))


@pytest.mark.second_tier("integration")
def test_operations_are_those_of_the_matrix_products(tmp_path, monkeypatch):
    """On 8 × 8 images of 10 classes, with minibatches of 16 private and 20 reference examples."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "one.csv").write_text(f"{HEAD}\n1,8,8,0,1,1\n", "utf-8")
    linear, reference = 2 * 640, "--reference_batch_size=20"
    assert step_of("--algorithm=dsgd") == (16 * 2 * linear, 0)  # no gradient of the inputs
    assert step_of(reference) == (36 * 2 * linear, 0)
    assert step_of(reference, "--consensus=neighbors") == (36 * 2 * linear, 20 * linear)
    assert step_of(reference, "--algorithm=augmented_distillation") == (36 * 2 * linear, 20 * linear)
    for name in ("cmfd", "dual_distillation"):
        assert step_of(reference, f"--algorithm={name}") == (16 * 2 * linear, 20 * linear + 20 * 2 * linear)
    # Outputs and message, the probe, two products in each of 20 iterations, and four step lengths.
    assert step_of(reference, "--algorithm=student_distillation") == (16 * 2 * linear, (2 + 1 + 40 + 4) * 20 * linear)
    assert step_of(reference, "--algorithm=feddf") == (16 * 2 * linear, 0)  # the server distills
    assert step_of(reference, "--proxy=linear") == (2 * 36 * 2 * linear, 0)
    fedmd = step_of(reference, "--algorithm=fedmd", "--local_steps=1", "--distillation_epochs=3")
    assert fedmd == (16 * 2 * linear, 20 * linear + 3 * 20 * 2 * linear)
    assert step_of("--algorithm=fedct", "--local_steps=1", "--reference_size=50") == (32 * 2 * linear, 50 * linear)
    first, second = 2 * 64 * 128, 2 * 128 * 10
    assert step_of("--algorithm=local", "--models=mlp")[0] == pytest.approx(16 * (2 * first + 3 * second), rel=1e-6)
    steps = 2 * first + 3 * second, 3 * (first + 2 * second)  # of the first layer, and of the last one
    fedrep = step_of("--algorithm=fedrep", "--models=mlp", "--head_steps=3")[0]
    assert fedrep == pytest.approx(16 * sum(steps) / 4, rel=1e-6)
    first, *others = 2 * 64 * 16 * 25, 2 * 16 * 32 * 25 * 16, 2 * 128 * 64, 2 * 640
    for form in ("native", "products"):
        step, _ = step_of("--algorithm=local", "--models=cnn", f"--convolution={form}")
        assert step == pytest.approx(16 * (2 * first + 3 * sum(others)), rel=1e-6)


@pytest.mark.second_tier("integration")
def test_a_run_has_the_same_times_when_it_was_stopped_or_does_not_train(tmp_path):
    """Stopped between two evaluations, with its checkpoint restored; in each round, other devices are neighbours."""
    flags = [
        "--topology=fresh_erdos_renyi:0.5",
        "--parameters_every=3",
        "--clock=phones+lan",
        "--rounds=8",
        "--eval_every=4",
    ]
    built = build(settings(*FAST, *flags))
    whole = built.run()
    for row, evaluation in zip(dry_run_costs(built), whole, strict=True):
        assert row["bytes_received_max"] == max(evaluation.bytes.received)
        assert (row["device_steps"], row["seconds_phones"]) == (evaluation.steps, evaluation.seconds["phones"])
        assert row["joules_lan"] == evaluation.joules["lan"]
    asked = iter([False, True])
    *_, stopped = built.iterate(interrupted=lambda: next(asked))
    assert int(stopped[0].state.round) % 4
    former = stopped[0]._replace(totals=stopped[0].totals._replace(trained=None))  # as commit de43cb1 saved it
    for name, snapshot in (("checkpoints", stopped[0]), ("former", former)):
        checkpoints = Checkpoints(tmp_path / name)
        checkpoints.save(snapshot, stopped[1])
        resumed = [evaluation for _, evaluation in built.iterate(checkpoints.restore(built.simulation))]
        for measure in ("seconds", "joules"):
            assert [getattr(one, measure) for one in resumed[1:]] == [getattr(one, measure) for one in whole[1:]]
    assert whole[0].seconds["phones"] > whole[0].seconds["lan"] > 0  # the devices have received the reference set


@pytest.mark.second_tier("integration")
def test_absent_devices_take_time_but_no_energy():
    """In `ds_fl`, a device computes before and after the answer, with one step in each round in which it is present."""
    batch = ["--reference_batch_size=20", "--local_steps=1"]
    built = build(settings(*FAST, "--algorithm=ds_fl", "--clock=phones", "--participation=0.5", *batch))
    first, *_, last = dry_run_costs(built)
    timing, phones = built.simulation.timing, PROFILES["phones"].build()
    computing = float((timing.step + timing.phase + timing.digest)[0, 0])
    assert last["device_steps"] == 6 * len(timing.step) // 2
    kilobytes = 20 * 10 * 4 / 1000  # of an answer and of a message
    sending, receiving = 8 * kilobytes / 1000 / phones.upload_mbps, 8 * kilobytes / 1000 / phones.download_mbps
    seconds = 6 * (computing + sending + receiving + phones.latency_ms / 1000)
    download = 8 * built.problem.reference.size / 1e6 / phones.download_mbps  # the digits have one byte per pixel
    assert first["seconds_phones"] == pytest.approx(download + phones.latency_ms / 2000, rel=1e-5)
    assert last["seconds_phones"] - first["seconds_phones"] == pytest.approx(seconds, rel=1e-5)
    joules = 3 * (computing * phones.compute_watts + (sending + receiving) * phones.radio_watts)
    assert last["joules_phones"] - first["joules_phones"] == pytest.approx(joules, rel=1e-5)


def test_a_clock_knows_when_a_server_answers():
    def order(*flags):
        return timing_order(settings(*FAST, *flags))

    for name in ("fedavg", "fedprox", "scaffold", "ditto", "fedrep"):
        assert order(f"--algorithm={name}") == SERVER_FIRST
    assert order("--algorithm=fedmd") == COMMUNICATION_FIRST
    for flag, expected in {
        "--algorithm=server_distillation": COMMUNICATION_FIRST,
        "--consensus=neighbors": COMMUNICATION_FIRST,
        "--consensus=gradient": LOCAL_STEPS_FIRST,
    }.items():  # only a trace shows the order within a consensus rule
        assert build(settings(*FAST, flag, "--clock=phones")).simulation.timing.order == expected
    for name in ("dsgd", "ditto_neighbors", "deprl", "ds_fl", "kt_pfl", "fedct", "dynamic_averaging"):
        assert order(f"--algorithm={name}") == LOCAL_STEPS_FIRST


@pytest.mark.second_tier("integration")
def test_what_a_run_says_of_time_and_energy(tmp_path, capsys):
    """Local steps take no message, so time and energy follow from the operations alone."""
    out = tmp_path / "run"
    run = [*FAST, "--algorithm=local", "--clock=phones", f"--output_dir={out}", "--checkpoint_every=3"]
    assert call(*run, "--target_accuracy=0.01") == 0
    seconds = 6 * 16 * 4 * 640 / (1e9 * PROFILES["phones"].build().gflops)
    with (out / "metrics.csv").open(encoding="utf-8") as file:
        rows = list(csv.DictReader(file))
    assert [float(row["seconds_phones"]) for row in rows] == pytest.approx([0, seconds / 2, seconds])
    assert float(rows[-1]["joules_phones"]) == pytest.approx(seconds * PROFILES["phones"].build().compute_watts)
    assert summary(out)["target_accuracy"]["0.01"]["seconds_phones"] == 0
    assert ", 0 s on phones" in capsys.readouterr().out
    assert plots.main(["plots.py", str(out / "curves.svg"), str(out)]) == 0
    assert "time on phones" in (out / "curves.svg").read_text("utf-8")
    assert call("--resume", "--clock=lan", f"--output_dir={out}") == 2
    assert "cannot resume with --clock=lan: the run had phones" in capsys.readouterr().err


def test_tables_are_read_as_people_save_them(tmp_path):
    file = tmp_path / "mine.csv"
    file.write_text("sep=;\nname;GFLOPS;upload_mbps;download_mbps;latency_ms;compute_watts;radio_watts\n"
                    "a;1,5;10;50;30;3;2\nb;0,5;5;20;60;3;2\n", encoding="utf-16")  # fmt: skip
    profiles = load_profiles(f"lan+{file}", 2)
    assert list(profiles) == ["lan", "mine"]
    np.testing.assert_array_equal(profiles["mine"].gflops, [1.5, 0.5])
    np.testing.assert_array_equal(profiles["mine"].latency_ms, [30, 60])


ROW = "1,8,8,10,3,2"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (f"{HEAD.replace('latency_ms', 'ping')}\n{ROW}", "lacks the column 'latency_ms'; a profile has: gflops, "),
        (f"{HEAD}\n{ROW}\n{ROW}", "has 2 rows, but there are 4 devices; write one row for each device, or one for all"),
        (f"{HEAD},GFLOPS\n{ROW},2", "has several columns 'gflops'; a profile has: gflops, "),
        (f"{HEAD}\n0{ROW[1:]}", "line 2 has '0' in 'gflops', but a plain number above 0 and up to 10,000,000"),
        (f"{HEAD}\n1,8e6{ROW[3:]}", "'8e6' in 'upload_mbps', but a plain number above 0 and up to 1,000,000 is needed"),
        (f"{HEAD}\n{ROW[:-1]}2 W", "line 2 has '2 W' in 'radio_watts', but a plain number of at least 0 is needed"),
        (f"{HEAD}\n{ROW[:-1]}-2", "line 2 has '-2' in 'radio_watts'"),
        (f"{HEAD}\n{ROW[:-1]}", "line 2 has '' in 'radio_watts'"),
    ],
)
def test_a_wrong_table_is_refused_with_a_reason(tmp_path, text, message):
    (tmp_path / "mine.csv").write_text(text, "utf-8")
    with pytest.raises(InputError, match="mine") as error:
        load_profiles(f"{tmp_path}/mine.csv", 4)
    assert message in str(error.value)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--clock=phonse"], "unknown profile 'phonse'; did you mean 'phones'?"),
        (["--clock=phones,lan"], "profiles are joined by +"),
        (["--clock=none.csv"], "there is no file 'none.csv'"),
        (["--clock=lan+lan"], "the name 'lan' is taken"),
        (["--clock=train.csv"], "the name 'train' is taken"),  # `seconds_train` is the time that the run itself takes
        (
            ["--clock=lan", "--algorithm=gossip"],
            "--clock does not work with gossip, because devices train when a message",
        ),
        (
            ["--clock=lan", "--algorithm=centralized"],
            "--clock does not work with centralized, because one model learns",
        ),
    ],
)
def test_a_clock_that_cannot_run_is_refused_with_a_reason(flags, message):
    with pytest.raises(InputError) as error:
        build(settings(*FAST, *flags))
    assert message in str(error.value)


def test_profiles_say_all_of_a_device():
    for entry in PROFILES.entries():
        assert all(value > 0 for name, value in entry.build()._asdict().items() if name != "jitter")
        assert len(entry.build()) == len(Profile._fields)
