"""Schedules: their values, whether they stretch with the rounds, and refusal to resume a run that they would change."""

import dataclasses

import numpy as np
import pytest
from testlib.commands import FAST, call, rows
from testlib.records import plain_record

from ddjax.errors import InputError
from ddjax.schedules import SCHEDULES, build_schedule
from ddjax.storage.resuming import check_resume


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ("constant", [2, 2, 2]),
        ("inverse_time:4", [2, 1, 2 / 3.5]),
        ("inverse_time", [2, 600 / 304, 600 / 310]),
        ("cosine", [2, 1.309017, 0]),
        ("cosine:1", [1, 1.5, 0]),
        ("cosine:4", [0.4, 2, 0]),
        ("exponential:0.5", [2, 2 / 16, 2 / 1024]),
        ("steps:0.1:4+10", [2, 0.2, 0.02]),
    ],
)
def test_schedules(spec, expected):
    built = build_schedule(spec).step_sizes(2.0, 10)
    np.testing.assert_allclose([built(t) for t in (0, 4, 10)], expected, atol=1e-6)


@pytest.mark.parametrize("spec", ["consine", "inverse_time:-1", "inverse_time:x", "cosine:-3"])
def test_bad_schedules_are_refused(spec):
    with pytest.raises(InputError, match="schedule"):
        build_schedule(spec)


SPECS = ["constant", "inverse_time", "inverse_time:4", "inverse_power:0.5", "inverse_power:0.5:3", "cosine"]
SPECS += ["exponential:0.9", "steps:0.1:9+20"]


def test_every_schedule_is_among_the_specs():
    assert {spec.split(":")[0] for spec in SPECS} == set(SCHEDULES)


@pytest.mark.parametrize("spec", SPECS)
def test_a_schedule_stretches_if_and_only_if_its_values_depend_on_the_rounds(spec):
    known = build_schedule(spec)
    short, long = known.step_sizes(1.0, 40), known.step_sizes(1.0, 80)
    same = all(float(short(t)) == float(long(t)) for t in range(40))
    assert same != known.stretches


@pytest.mark.parametrize("name", ["learning_rate_schedule", "consensus_step_size_schedule"])
@pytest.mark.parametrize("spec", SPECS)
def test_a_run_may_continue_to_other_rounds_unless_its_schedule_is_stretched(spec, name):
    settings = plain_record(**{name: spec})
    longer, config = dataclasses.replace(settings, rounds=settings.rounds + 3), {"flags": settings.values()}
    if build_schedule(spec).stretches:
        with pytest.raises(InputError, match=f"{name} .* is stretched"):
            check_resume(longer, config)
    else:
        check_resume(longer, config)


@pytest.mark.second_tier("training")
def test_a_run_that_continues_to_other_rounds_equals_an_undisturbed_run(tmp_path):
    whole, cut = tmp_path / "whole", tmp_path / "cut"
    flags = [*FAST, "--learning_rate_schedule=inverse_time:4", "--consensus_step_size_schedule=inverse_power:0.5:3"]
    flags.append("--checkpoint_every=3")
    assert call(*flags, f"--output_dir={cut}") == 0
    assert call(*flags, "--rounds=9", f"--output_dir={cut}", "--resume") == 0
    assert call(*flags, "--rounds=9", f"--output_dir={whole}") == 0
    assert rows(cut) == rows(whole)
