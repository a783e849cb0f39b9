"""A GPU's execution plan on a CPU: its blocks of rounds, chunks and batches give the results of a CPU's plan."""

import json
import re

import jax
import numpy as np
import pandas as pd
import pytest
from jax._src import compiler
from testlib.hardware import use_hardware
from testlib.samples import sample
from testlib.tiny_runs import base_settings, distinct_algorithms

import ddjax
from ddjax.backend.unstable import open_program, walk_equations
from ddjax.experiments import build
from ddjax.experiments.result_rows import metrics_row

pytestmark = pytest.mark.slow
KEY = jax.random.key(0)
FEATURES = {
    "sparse ring": {"algorithm": "dsgd", "devices": 64, "examples_per_device": 2},
    "sparse random graph": {
        "algorithm": "dsgd",
        "devices": 64,
        "examples_per_device": 2,
        "topology": "random_regular:3",
    },
    "cnn": {"algorithm": "fedavg", "models": "cnn"},
    "top_k": {"algorithm": "choco", "compressor": "top_k:0.2"},
    "median": {"algorithm": "fedavg", "devices": 66, "examples_per_device": 2, "mixing": "median"},
    "tree": {"algorithm": "tree_dsgd", "compressor": "bits:4"},
    "epochs": {"algorithm": "fedavg", "local_epochs": 1, "partition": "quantity", "examples_per_device": None},
    "sampled groups": {"algorithm": "fedavg_per_architecture", "models": "linear:2+mlp_4:2", "participation": 0.5},
    "clock": {"algorithm": "dsgd", "clock": "phones:1", "message_loss": 0.2},
}
CASES = {name: {"algorithm": name} for name in distinct_algorithms()} | FEATURES


def list_rows(settings):
    experiment = build(**settings)
    rows = pd.DataFrame([metrics_row(experiment.record, evaluation) for evaluation in experiment.run()])
    return rows.drop(columns=["seconds_train", "rounds_per_second"]).replace("", np.nan).astype(float)


@pytest.mark.second_tier("exhaustive")
@pytest.mark.parametrize("case", sample([*CASES], 0, slow=2, always=("sparse ring", "top_k", "epochs", "cnn")))
def test_a_gpus_plan_gives_the_results_of_a_cpus(monkeypatch, case):
    """Five rounds are a block and a remainder. The memory suffices only for small chunks."""
    settings = base_settings(**CASES[case], rounds=7, eval_every=5)
    expected = list_rows(settings)
    use_hardware(monkeypatch, "gpu", block=3, memory=2**17)
    rows = list_rows(settings)
    pd.testing.assert_frame_equal(rows, expected, rtol=2e-3, atol=1e-5)
    assert rows.filter(like="bytes").equals(expected.filter(like="bytes"))


@pytest.mark.second_tier("training")
def test_one_program_with_a_fixed_block_runs_any_number_of_rounds(monkeypatch):
    use_hardware(monkeypatch, "gpu")
    simulation = build(**base_settings("dsgd", rounds=47, eval_every=13)).simulation
    function, arguments = simulation._describe_call("advance")
    program = open_program(function._jitted.trace(*arguments))
    assert 10 in [equation.params.get("length") for equation in walk_equations(program)]
    whole, _ = simulation.advance(KEY, simulation.init(KEY), simulation.zeros(), 47)
    monkeypatch.setattr(compiler, "compile_or_get_cached", lambda *arguments, **options: pytest.fail("it compiles"))
    state, totals = simulation.init(KEY), simulation.zeros()
    for until in (0, 1, 11, 18, 18, 47):
        state, totals = simulation.advance(KEY, state, totals, until)
        assert int(state.round) == until
        assert np.asarray(totals.info.steps).tolist() == [until] * 4
    for leaf, expected in zip(*map(jax.tree.leaves, (state, whole)), strict=True):
        np.testing.assert_allclose(leaf, expected, rtol=1e-5)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(("rounds", "eval_every", "loops"), [(60, 30, 1), (60, 13, 2)])
def test_a_run_compiles_its_rounds_once_and_can_still_pause_anywhere(monkeypatch, rounds, eval_every, loops):
    use_hardware(monkeypatch, "gpu")
    experiment = build(**base_settings("dsgd", rounds=rounds, eval_every=eval_every))
    simulation = experiment.simulation
    assert experiment.run()[-1].steps == 4 * rounds
    ((*_, lengths),) = {key[2:3] for key in simulation._advance._variants}
    assert len(lengths) == loops
    assert int(simulation.advance(KEY, simulation.init(KEY), simulation.zeros(), 17)[0].round) == 17


@pytest.mark.second_tier("training")
def test_a_run_that_diverges_inside_a_block_reports_that_round(monkeypatch):
    settings = base_settings("dsgd", dataset="synthetic_regression", learning_rate=2, rounds=200, eval_every=200)
    messages = []
    for name in ("cpu", "gpu"):
        use_hardware(monkeypatch, name)
        with pytest.raises(ddjax.DivergedError) as error:
            build(**settings).run()
        messages.append(str(error.value))
    assert messages[0] == messages[1]
    assert int(re.search(r"round (\d+)", messages[0])[1]) % 10 > 1


@pytest.mark.second_tier("training")
def test_a_sweep_with_a_gpus_plan_is_one_batch_with_the_results_of_single_runs(monkeypatch, tmp_path):
    settings = base_settings("distillation", learning_rate=[0.1, 1e9], seeds=2, rounds=25, eval_every=12, verbose=False)
    with pytest.warns(UserWarning, match="2 of"):
        expected = ddjax.sweep(**settings, runs_at_once=1)
    use_hardware(monkeypatch, "gpu")
    with pytest.warns(UserWarning, match="2 of"):
        results = ddjax.sweep(**settings, output_dir=tmp_path)
    pd.testing.assert_frame_equal(results, expected, rtol=1e-3)
    assert set(pd.read_csv(tmp_path / "timings.csv")["runs_at_once"]) == {4}


@pytest.mark.second_tier("training")
def test_a_resumed_run_follows_its_stored_plan_whatever_is_free_then(monkeypatch, tmp_path):
    settings = base_settings("dsgd", output_dir=tmp_path, verbose=False, rounds=10, eval_every=10, checkpoint_every=10)
    use_hardware(monkeypatch, "gpu", memory=2**17)
    ddjax.train(**settings)
    stored = json.loads((tmp_path / "config.json").read_text("utf-8"))["plan"]
    assert (stored["memory"], stored["block"], stored["chunks"], stored["mixing"]) == (2**17, 10, [None], "dense")
    plans = []

    class Observer(ddjax.Callback):
        def on_start(self, run):
            plans.append(run.experiment.simulation.plan)

    use_hardware(monkeypatch, "gpu", memory=2**30, block=5)
    ddjax.train(**settings | {"rounds": 20}, resume=True, callbacks=[Observer()])
    monkeypatch.setattr("ddjax.storage.resuming.describe_backend", lambda: {"accelerators": ["another"]})
    ddjax.train(**settings | {"rounds": 30}, resume=True, callbacks=[Observer()])
    assert [(plan.memory, plan.block) for plan in plans] == [(2**17, 10), (2**30, 5)]


@pytest.mark.parametrize("algorithm", ["distillation", "dsgd", "fedavg"])
def test_a_profile_names_training_mixing_and_evaluation(algorithm):
    simulation = build(**base_settings(algorithm)).simulation
    rounds, evaluation = (simulation.lower(name).as_text(debug_info=True) for name in ("advance", "measure"))
    assert re.search(r'[/"]training/', rounds)
    assert re.search(r'[/"]mixing/', rounds)
    assert re.search(r'[/"]evaluation/', evaluation)


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_an_odd_row_on_a_tiny_device_ends_no_run_in_a_block_or_a_batch(monkeypatch):
    x = np.random.default_rng(0).normal(size=(420, 4)).astype(np.float32)
    y = x[:, 0].copy()
    x[7, 0] = 20

    def train(call, devices, **settings):
        dataset = {"train": [(x[n:400:devices], y[n:400:devices]) for n in range(devices)], "test": (x[400:], y[400:])}
        settings |= {"algorithm": "fedavg", "models": "linear", "batch_size": 0, "rounds": 60, "eval_every": 60}
        return call(dataset=dataset, **settings, host_devices=1, reference_dataset="none", verbose=False)

    expected = train(ddjax.train, 2, learning_rate=0.05).summary["mse_mean"]
    use_hardware(monkeypatch, "gpu")
    alone = train(ddjax.train, 200, learning_rate=0.05).summary
    with pytest.warns(UserWarning, match="diverge"):
        batch = train(ddjax.sweep, 200, learning_rate=[0.05, 3]).query("round == 60")
    np.testing.assert_allclose([alone["mse_mean"], *batch["mse_mean"]], [expected] * 2, rtol=1e-3)
    assert [alone["device_steps"], *batch["device_steps"]] == [200 * 60] * 2
