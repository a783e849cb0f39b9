"""Check 1: a run in a sweep is the same run alone, although it may reuse the data and programs of the run before it."""

import pandas as pd
import pytest
from testlib.samples import sample
from testlib.tiny_runs import base_settings
from testlib.variations import CHECKED, find_difference, is_used, try_build, vary

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.backend.memo import Memo, share_results
from ddjax.experiments import build
from ddjax.experiments.construction.blueprint import Blueprint

_FIRST = ("fedavg", "distillation")
_ALWAYS = ("devices", "seed", "learning_rate", "compressor", "consensus", "client_epsilon", "delta")


def find_faults(name, count=1):
    """Build the second of two runs with and without the first, for `count` algorithms that use the setting."""
    differences = {}
    for algorithm in (*_FIRST, *(name for name in reversed(ALGORITHMS.own) if name not in _FIRST)):
        first, second = vary(algorithm, name)
        with share_results(Memo(1e9)):
            before = is_used(second, name) and try_build(first)
            reusing = before and try_build(second, like=before)
        if reusing:
            differences[algorithm] = find_difference(reusing, try_build(second))
        if len(differences) == count:
            break
    assert differences, f"no algorithm accepts the values of {name} in VARIATIONS"
    return {algorithm: part for algorithm, part in differences.items() if part}


@pytest.mark.parametrize("count", [1, pytest.param(2, marks=pytest.mark.second_tier("exhaustive"))])
@pytest.mark.parametrize("name", sample(CHECKED, 4, slow=36, always=_ALWAYS))
def test_the_second_run_equals_that_run_alone(name, count):
    assert not find_faults(name, count)


def test_the_check_finds_noise_that_is_shared_across_values_of_delta(monkeypatch):
    monkeypatch.setattr(Blueprint, "serves", lambda self, other: True)
    assert find_faults("delta")["fedavg"] == "round"


@pytest.mark.parametrize("name", ["seed", "learning_rate", "dirichlet_alpha", "partition"])
def test_runs_share_their_programs_where_they_can(name):
    first, second = vary("fedavg", name, weight_decay=0.1)
    before = build(**first)
    assert build(like=before.simulation, **second | {"weight_decay": 0.2}).simulation.traced is before.simulation.traced


@pytest.mark.second_tier("training")
def test_a_sweep_over_delta_gives_each_run_its_own_noise(tmp_path):
    pytest.importorskip("dp_accounting")
    keywords = base_settings("fedavg", client_epsilon=8.0, verbose=False)
    results = ddjax.sweep(**keywords, delta=[1e-2, 1e-9], output_dir=tmp_path / "sweep")
    alone = ddjax.train(**keywords, delta=1e-9, seed=0).metrics
    second = results[results["delta"] == 1e-9].reset_index()
    pd.testing.assert_series_equal(second["loss"], alone["loss"], rtol=1e-6)
