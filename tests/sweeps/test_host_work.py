"""What a sweep leaves to the host: the programs that it compiles, and its calls of them."""

import collections
from unittest import mock

import jax
import numpy as np
import pandas as pd
import pytest
from jax._src import compiler
from testlib.tiny_runs import base_settings

import ddjax
from ddjax.simulation.batch import Batch
from ddjax.simulation.programs import Program

pytestmark = pytest.mark.slow
TINY = base_settings("dsgd", verbose=False, examples_per_device=None)


@pytest.fixture
def compiled(monkeypatch):
    """Name → number of the programs that ddjax has compiled."""
    names = collections.Counter()
    compile_program = compiler.compile_or_get_cached

    def record(backend, module, *arguments, **options):
        names[module.operation.attributes["sym_name"].value.removeprefix("jit_")] += 1
        return compile_program(backend, module, *arguments, **options)

    monkeypatch.setattr(compiler, "compile_or_get_cached", record)
    yield names
    del names["_threefry_seed"]  # which an earlier test may have compiled
    assert names.keys() <= {"advance", "init", "measure", "take"}


@pytest.mark.second_tier("integration")
def test_algorithms_with_equal_models_share_their_evaluation_and_their_start(compiled):
    algorithms = ["local", "distillation", "dsgd", "fedavg"]
    results = ddjax.sweep(**TINY | {"algorithm": algorithms, "devices": [2, 4]})
    # D-SGD and FedAvg begin with one model, and FedAvg also evaluates only one.
    assert (compiled["advance"], compiled["measure"], compiled["init"]) == (8, 2 + 1, 2 + 2 + 1)
    has_average = results.groupby("algorithm")["accuracy_average_model"].count() > 0
    assert has_average.to_dict() == {name: name == "dsgd" for name in algorithms}


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("algorithm", ["distillation", "dsgd", "fedavg", "fml"])
def test_shared_programs_give_the_results_of_a_single_run(algorithm):
    settings = TINY | {"algorithm": algorithm, "private_test": 0.2 if algorithm == "dsgd" else None}
    alone = pd.DataFrame(ddjax.train(**settings).metrics).drop(columns=["seconds_train", "rounds_per_second"])
    np.testing.assert_allclose(ddjax.sweep(**settings)[alone.columns].astype(float), alone.astype(float), rtol=1e-12)


@pytest.mark.second_tier("integration")
def test_a_batch_calls_no_program_per_run_and_evaluation(compiled, monkeypatch):
    monkeypatch.setattr("ddjax.simulation.runner.adapt_pace", lambda rounds, seconds, block: 100)
    settings = TINY | {"seeds": 3, "learning_rate": [0.1, 0.2], "rounds": 20, "eval_every": 1, "runs_at_once": 6}
    with mock.patch.object(Program, "__call__", autospec=True, side_effect=Program.__call__) as call:
        assert len(ddjax.sweep(**settings)) == 6 * 21
    assert call.call_count == 1 + 2 * 21 + 6  # the start; rounds and evaluations; the last state of each run
    assert max(compiled.values()) == 1


@pytest.mark.second_tier("integration")
def test_a_callback_gets_the_state_of_its_own_run_in_a_batch():
    class Norm(ddjax.Callback):
        def on_evaluation(self, run):
            run.rows[-1]["norm"] = sum(np.square(x).sum() for x in jax.tree.leaves(run.snapshot.state.devices))

    settings = TINY | {"learning_rate": [0.1, 0.2], "eval_every": 2, "callbacks": [Norm()]}
    together, alone = (ddjax.sweep(**settings, runs_at_once=count)["norm"] for count in (2, 1))
    np.testing.assert_allclose(together, alone, rtol=1e-5)
    assert together.nunique() == 5


def test_runs_begin_again_alone_if_their_batch_fails_after_some_rounds():
    advance = Batch.advance

    def fail_later(self, states, totals, start, until):
        results = advance(self, states, totals, start, until)
        if until > 2:
            raise RuntimeError("the accelerator has failed")
        return results

    settings = TINY | {"learning_rate": [0.1, 0.2], "eval_every": 2}
    with mock.patch.object(Batch, "advance", fail_later), pytest.warns(UserWarning, match="one at a time"):
        results = ddjax.sweep(**settings, runs_at_once=2)
    assert results.equals(ddjax.sweep(**settings, runs_at_once=1))
