"""A run owns its components, and their identity follows their content."""

import argparse
import importlib
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd
import pytest
from flax import nnx

import ddjax
from ddjax import registry
from ddjax.backend.hashing.identity import identify
from ddjax.experiments import build
from ddjax.mixing.compression import uint8
from ddjax.mixing.median import median
from ddjax.settings.settings import Settings

X = np.random.default_rng(0).normal(size=(120, 4)).astype("f")
Y = (X[:, 0] > 0) + 2 * (X[:, 1] > 0)
SMALL = {"algorithm": "fedavg", "models": "linear", "dataset": (X, Y), "devices": 2, "rounds": 4, "eval_every": 2}
NET = """
from flax import nnx
{}
def net(rngs): return nnx.Sequential(nnx.Linear(4, {}, rngs=rngs), nnx.Linear({}, 4, rngs=rngs))
"""
ALGORITHM = """
import ddjax
from ddjax.algorithms import ALGORITHMS
ALGORITHMS.add(ALGORITHMS[{!r}].named("mine"))
"""
ARGS = argparse.Namespace(width=3, rounds=1)


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(**settings):
    return ddjax.train(**SMALL | {"verbose": False} | settings)


def weights(run):
    return run.models.weights(0)


def from_args(rngs):
    return nnx.Sequential(nnx.Linear(4, ARGS.width, rngs=rngs), nnx.Linear(ARGS.width, 4, rngs=rngs))


@pytest.mark.second_tier("integration")
def test_concurrent_calls_give_their_sequential_results():
    calls = [{"dataset": (X, Y % classes), "optimizer": optax.sgd(classes / 10)} for classes in (2, 3, 4, 3)]
    before = [dict(kind._added) for kind in registry._registries]
    with ThreadPoolExecutor(4) as pool:
        together = [*pool.map(lambda call: weights(train(**call)), calls)]
    assert [dict(kind._added) for kind in registry._registries] == before
    assert [min(map(np.size, each.values())) for each in together] == [2, 3, 4, 3]
    np.testing.assert_equal(together, [weights(train(**call)) for call in calls])


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("place", ["file", "helper", "folder"])
def test_each_run_has_the_model_that_its_file_defined(place):
    runs = []
    for width in (3, 5):
        folder = Path(str(width) if place == "folder" else ".")
        folder.mkdir(exist_ok=True)
        (folder / "widths_of_nets.py").write_text(f"W = {width}\n", "utf-8")
        parts = ("from widths_of_nets import W", "W", "W") if place == "helper" else ("", width, width)
        (folder / "net.py").write_text(NET.format(*parts), "utf-8")
        runs.append(train(include=folder / "net.py", models="net"))
    assert [len(weights(run)["layers.0.bias"]) for run in runs] == [3, 5]
    assert [len(run.predict(X)) for run in runs] == [120, 120]


@pytest.mark.second_tier("integration")
def test_a_module_that_registers_an_algorithm_can_be_reloaded(monkeypatch):
    monkeypatch.syspath_prepend(Path.cwd())
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    Path("my_algorithm.py").write_text(ALGORITHM.format("dsgd"), "utf-8")
    module = importlib.import_module("my_algorithm")
    first = build(**SMALL | {"algorithm": "mine"})
    Path("my_algorithm.py").write_text(ALGORITHM.format("local"), "utf-8")
    importlib.reload(module)
    del sys.modules["my_algorithm"]
    assert build(**SMALL | {"algorithm": "mine"}).record.entry.build is ddjax.local
    assert build(first.settings).record.entry.build is ddjax.dsgd


def test_an_identity_covers_the_attributes_that_the_code_reads(monkeypatch):
    before = identify(from_args)
    monkeypatch.setattr(ARGS, "rounds", 2)
    assert identify(from_args) == before
    monkeypatch.setattr(ARGS, "width", 4)
    assert identify(from_args) != before


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("function", [ddjax.train, ddjax.sweep])
@pytest.mark.parametrize("change", ["code", "data"])
def test_stored_results_are_not_returned_after_a_change(function, change, monkeypatch):
    table = pd.DataFrame(X).assign(y=Y)
    table.to_csv("table.csv", index=False)
    settings = SMALL | {"dataset": "table.csv", "target_column": "y", "models": from_args, "output_dir": "out"}
    settings |= {"verbose": False} | ({"resume": True} if function is ddjax.train else {})
    function(**settings)
    function(**settings)
    if change == "code":
        monkeypatch.setattr(ARGS, "width", 6)
    else:
        table.assign(y=Y[::-1]).to_csv("table.csv", index=False)
    with pytest.raises(ddjax.InputError, match=f"{'from_args' if change == 'code' else 'table.csv'}.* changed"):
        function(**settings)


@pytest.mark.second_tier("integration")
def test_an_early_stop_is_not_called_complete():
    run = train(output_dir="run", callbacks=[lambda metrics: jnp.asarray(metrics["round"] >= 2)])
    assert run.summary["rounds"] == 2
    with pytest.warns(UserWarning, match="stopped the run in 'run' early, after round 2"):
        train(output_dir="run", resume=True)


def test_settings_take_the_keywords_of_train():
    Path("mine.flags").write_text("--algorithm=fedprox  # a comment\n--proximal_weight=0.5\n--rounds=7\n", "utf-8")
    clients = [(X[n::3], Y[n::3]) for n in range(3)]
    request = Settings(
        flagfile="mine.flags", algorithm="fedavg", dataset=clients, models=from_args, logit_adjustment=np.float32(1),
        learning_rate=None, metrics=["f1_macro", "confusion"], output_dir=Path("a"), optimizer=optax.adam(0.1),
    )  # fmt: skip
    experiment = build(request)
    settings = experiment.record
    assert (settings.devices, settings.partition, settings.rounds, settings.logit_adjustment) == (3, "natural", 7, 1)
    assert (settings.learning_rate, settings.metrics, settings.output_dir) == (0, "f1_macro+confusion", "a")
    assert experiment.population.parameter_counts() == [5 * 3 + 4 * 4]
    assert Settings(dataset=(X, Y)) == Settings(dataset=(X.copy(), Y)) != Settings(dataset=(X, Y % 2))


SCHEDULE = optax.piecewise_constant_schedule(0.1, {5: 0.0})


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    ("objects", "plain"),
    [
        ({"learning_rate": SCHEDULE}, {"optimizer": optax.sgd(SCHEDULE)}),
        ({"optimizer": optax.inject_hyperparams(optax.sgd)(SCHEDULE)}, {"optimizer": optax.sgd(SCHEDULE)}),
        ({"mixing": median(), "compressor": uint8()}, {"mixing": "median", "compressor": "uint8"}),
        ({"dataset": ddjax.load_dataset((X, Y))}, {}),
        (
            {"algorithm": "dsgd", "mixing": ddjax.weighted_average(), "topology": ddjax.build_topology("star", 3)},
            {"algorithm": "dsgd", "topology": "star"},
        ),
    ],
)
def test_an_object_trains_like_its_plain_form(objects, plain):
    got, wanted = (weights(train(**settings, local_steps=2, devices=3)) for settings in (objects, plain))
    np.testing.assert_allclose(*(np.concatenate([*each.values()], None) for each in (got, wanted)), atol=1e-6)


@pytest.mark.second_tier("integration")
def test_a_zero_that_stands_for_another_number_is_named():
    with pytest.warns(UserWarning, match="not for zero") as warned:
        train(algorithm="fedsam", learning_rate=0, sam_radius=0, weight_decay=0, rounds=0)
    assert sorted(str(warning.message) for warning in warned) == [
        "learning_rate=0 stands for 0.05 in fedsam, not for zero",
        "sam_radius=0 stands for 0.1 in fedsam, not for zero",
    ]


@pytest.mark.parametrize("algorithm", ["dsgd", "fedavg"])
@pytest.mark.parametrize("rule", ["krum", "trimmed_mean:2"])
def test_a_robust_rule_refuses_too_few_messages(algorithm, rule):
    with pytest.raises(ddjax.InputError, match="at least 5"):
        build(**SMALL | {"algorithm": algorithm, "mixing": rule, "devices": 4})
