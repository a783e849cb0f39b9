"""Autotuning, with made-up times: tests never measure."""

import dataclasses
import json
import math
import types

import jax
import numpy as np
import pytest
from testlib.commands import call, rows, sweep
from testlib.records import plain_record

from ddjax.backend import host
from ddjax.errors import InputError
from ddjax.experiments import Settings, build
from ddjax.experiments.construction import autotuning
from ddjax.experiments.construction.autotuning import TuningOptions
from ddjax.runs import single_run as training
from ddjax.settings.record import Record
from ddjax.simulation import Progress

SMALL = Settings(
    algorithm="dsgd", models="linear", devices=4, dataset="synthetic_classification", examples_per_device=20, rounds=4
)
FLAGS = [f"--{name}={getattr(SMALL, name)}" for name in ("algorithm", "models", "devices", "dataset", "rounds")]
FLAGS += ["--examples_per_device=20", "--eval_every=2", "--host_devices=1"]


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    folder = tmp_path / "cache"
    folder.mkdir()
    monkeypatch.setattr(host, "cache_folder", lambda: folder)
    return folder


@pytest.fixture
def timed(monkeypatch):
    """Let `gather` halve the time of a round, without running one; returns the settings of each timing."""
    timings = []

    def time(search, experiment, rounds):
        timings.append(settings := experiment.record)
        return 0.5 if settings.mixing_product == "gather" else 1.0

    monkeypatch.setattr(autotuning._Search, "_time", time)
    return timings


@pytest.fixture
def search(monkeypatch):
    """Make a search over stand-ins for experiments, whose times are a function of their strategies."""

    def make(seconds, names=autotuning.STRATEGIES, **options):
        def rebuild(strategies):
            simulation = types.SimpleNamespace(
                init=lambda key: (), mesh=None, layout=(), shapes=types.SimpleNamespace(state=()), strategies=strategies
            )
            return types.SimpleNamespace(simulation=simulation, record=Record())

        monkeypatch.setattr(autotuning, "check_and_describe_memory", lambda simulation: "")
        monkeypatch.setattr(autotuning, "_identify_program", lambda built: repr(built.simulation.strategies))
        monkeypatch.setattr(
            autotuning._Search, "_time", lambda _, built, rounds: seconds(**built.simulation.strategies)
        )
        return autotuning._Search(rebuild({}), rebuild, names, TuningOptions(**options))

    return make


@pytest.mark.parametrize("start", [1, 8, 256])
@pytest.mark.parametrize("fastest", [1, 2, 8, 32, 64, 256])
def test_the_search_finds_the_fastest_chunk(search, start, fastest):
    climber = search(lambda device_chunk=start: 1 + math.log2(device_chunk / fastest) ** 2)
    climber.climb("device_chunk", start, 1, 256)
    assert climber.strategies == ({} if start == fastest else {"device_chunk": fastest})


def test_neither_a_tiny_gain_nor_an_outlier_replaces_the_defaults(search):
    assert not search(lambda micro_batch=0: 0.99 if micro_batch else 1.0).challenge(micro_batch=4)
    times = iter([1.0, 1.0, 1.0, 9.0, *[1.0] * 20])  # two calls prepare the defaults, and one the candidate
    assert not search(lambda micro_batch=0: next(times)).challenge(micro_batch=4)


@pytest.mark.parametrize("error", [InputError("too large; advice"), jax.errors.JaxRuntimeError("too large\ndetails")])
def test_a_candidate_that_fails_is_skipped_aloud(search, error):
    def seconds(device_chunk=1, micro_batch=0):
        if device_chunk > 1:
            raise error
        return 0.5 if micro_batch else 1.0

    lines = []
    climber = search(seconds, say=lines.append)
    assert not climber.challenge(device_chunk=4)
    assert lines[-1] == "autotune: skipped --device_chunk=4: too large"
    assert climber.challenge(micro_batch=4)
    assert climber.describe().startswith("--micro_batch=4, 2.00 times as fast as the defaults; 1 alternative timed")


def test_the_search_ends_at_its_time_limit_or_an_interrupt(search, monkeypatch, tmp_path):
    def seconds(device_chunk=1):
        return 1 / device_chunk

    interrupted = search(seconds, interrupted=lambda: True)
    assert not interrupted.challenge(device_chunk=4)
    interrupted.store(tmp_path / "unfinished.json")
    assert not (tmp_path / "unfinished.json").exists()
    monkeypatch.setattr(autotuning, "_TIME_LIMIT", -1)
    late = search(seconds)
    assert not late.challenge(device_chunk=4)
    assert late.describe().endswith("with no time for more")


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_given_settings_stay_and_the_cache_follows_the_program(timed, cache):
    settings = dataclasses.replace(SMALL, autotune=True, device_chunk=2)
    assert build(settings).tuning.strategies == {"mixing_product": "gather"}
    assert {timing.device_chunk for timing in timed} == {2}
    timed.clear()
    again = build(dataclasses.replace(settings, seed=1, learning_rate=0.01, rounds=9))
    assert (again.settings.mixing_product, timed) == ("gather", [])
    (path,) = cache.iterdir()
    path.write_text(path.read_text("utf-8")[:9], "utf-8")
    assert build(settings).tuning.strategies == {"mixing_product": "gather"}
    assert timed
    build(dataclasses.replace(settings, batch_size=8))
    assert len([*cache.iterdir()]) == 2


@pytest.mark.second_tier("integration")
def test_timing_leaves_no_trace_in_the_results(monkeypatch):
    """Every candidate really runs, and wins."""
    compare = autotuning._Search._compare
    monkeypatch.setattr(autotuning, "_SAMPLE", 0)
    monkeypatch.setattr(autotuning._Search, "_compare", lambda search, candidate: compare(search, candidate) and 2.0)
    settings = dataclasses.replace(SMALL, devices=3, message_loss=0.3, link_rates="1:1", clock="lan", device_chunk=1)
    tuned = build(dataclasses.replace(settings, autotune=True))
    assert tuned.tuning.strategies == {"mixing_product": "gather"}
    last, expected = tuned.run()[-1], build(settings).run()[-1]
    assert (last.bytes, last.steps) == (expected.bytes, expected.steps)
    np.testing.assert_allclose([last.loss, last.seconds["lan"]], [expected.loss, expected.seconds["lan"]], rtol=1e-5)


@pytest.mark.second_tier("integration")
def test_a_resumed_run_keeps_its_strategies(timed, cache, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(autotuning, "_try_strategies", lambda s: s.challenge(device_chunk=1, mixing_product="gather"))
    folder, by_hand = tmp_path / "tuned", tmp_path / "by_hand"
    assert call(*FLAGS, "--autotune", "--checkpoint_every=2", f"--output_dir={folder}") == 0
    assert "autotune   picked --device_chunk=1 --mixing_product=gather, 2.00 times" in capsys.readouterr().out
    timed.clear()
    next(cache.iterdir()).unlink()
    assert call("--resume", "--rounds=6", f"--output_dir={folder}") == 0
    assert not timed
    assert call(*FLAGS, "--rounds=6", "--device_chunk=1", "--mixing_product=gather", f"--output_dir={by_hand}") == 0
    assert rows(folder) == rows(by_hand)
    # Other hardware is timed again, except for the mixing, on which the checkpoint depends.
    config = json.loads((folder / "config.json").read_text("utf-8"))
    (folder / "config.json").write_text(json.dumps(config | {"accelerators": ["another chip"]}), "utf-8")
    assert call("--resume", "--rounds=8", f"--output_dir={folder}") == 0
    assert {timing.mixing_product for timing in timed} == {"gather"}


@pytest.mark.second_tier("integration")
def test_a_sweep_times_each_program_once(timed, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(host, "cache_folder", lambda: None)
    flags = [*FLAGS, "--device_chunk=2", "--seeds=2", f"--output_dir={tmp_path / 'sweep'}"]
    assert sweep(*flags, "--autotune") == 0
    assert capsys.readouterr().out.count("trying --mixing_product=gather") == 1
    configs = [json.loads(path.read_text("utf-8")) for path in tmp_path.glob("sweep/cells/*/config.json")]
    assert [config["flags"]["mixing_product"] for config in configs] == ["gather"] * 2
    assert sweep(*flags) == 0
    assert "2 done already" in capsys.readouterr().out


@pytest.mark.parametrize(("rounds", "autotune", "count"), [(7300, False, 1), (7300, True, 0), (1000, False, 0)])
def test_a_long_run_suggests_the_flag_once(rounds, autotune, count):
    lines = []
    advice = training._AutotuneAdvice(lines.append)
    experiment = types.SimpleNamespace(record=plain_record(rounds=rounds, autotune=autotune))
    for done in (0, 1, 100, 200):  # at one round per second
        advice.on_progress(types.SimpleNamespace(experiment=experiment, progress=Progress(done, done, 0), folder=None))
    assert len(lines) == count
    assert all("about 2.0 h of training remain; --autotune" in line for line in lines)
