"""The examples of extending.md and components.md compute what they say. test_manual.py runs all of them."""

import re
import shlex
from collections import namedtuple
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from testlib.commands import sweep

import ddjax
from ddjax.algorithms import ALGORITHMS, AlgorithmEntry
from ddjax.algorithms.registry import TRAINING
from ddjax.experiments import Settings, build

ROOT = Path(__file__).parents[2]
SKELETONS = {
    name: (code, command)
    for page in ("docs/extending.md", "docs/components.md")
    for name, code, command in re.findall(
        r"```python\n# (\w+)\.py\n(.*?)```\n```bash\n(.*?)```", (ROOT / page).read_text("utf-8"), re.S
    )
}


def test_there_is_one_for_each_kind_of_part():
    assert len(SKELETONS) == 20


@pytest.mark.second_tier("docs")
def test_the_new_weighting_beats_averaging_under_attack():
    code = SKELETONS["trust"][0]
    assert len(code.splitlines()) <= 15
    exec(code, {"__name__": "example"})
    common = {"byzantine": "flip:0.3", "local_steps": 5, "rounds": 30, "models": "linear", "verbose": False}
    trust, average = (ddjax.train(algorithm=name, **common).summary["accuracy_mean"] for name in ("trust", "fedavg"))
    assert trust > average + 0.02


def test_the_aggregation_rule_ignores_outliers_and_missing_messages():
    exec(SKELETONS["nearest_half"][0], names := {"__name__": "example"})
    values = np.array([[0.0, 0], [1, 0], [2, 0], [100, 0], [-50, 0], [1.5, 0]])
    np.testing.assert_allclose(names["nearest_half"](values, np.array([1, 1, 1, 1, 1, 0])), [1, 0])


@pytest.mark.second_tier("docs")
def test_the_server_algorithm_follows_its_equations(tmp_path):
    """One step on all examples of a device makes the mean update a step of gradient descent on the pooled data."""
    (tmp_path / "lookahead.py").write_text(SKELETONS["lookahead"][0], "utf-8")
    experiment = build(
        Settings(
            include=(str(tmp_path / "lookahead.py"),),
            algorithm="lookahead",
            momentum=0.5,
            dataset="synthetic_regression:3",
            models="linear",
            devices=4,
            batch_size=0,
            learning_rate=0.01,
            rounds=3,
            eval_every=1,
        )
    )
    problem = experiment.problem
    counts = zip(np.asarray(problem.private_indices), np.asarray(problem.private_counts), strict=True)
    rows = np.concatenate([indices[:count] for indices, count in counts])
    x, y = np.c_[np.asarray(problem.x)[rows], np.ones(len(rows))], np.asarray(problem.y)[rows].ravel()
    theta, *later = [
        np.append(*(np.array(snapshot.state.params["dense"][name]) for name in ("kernel", "bias")))
        for snapshot, _ in experiment.iterate()
    ]
    momentum = 0
    for actual in later:
        sent = theta + 0.5 * momentum
        momentum = 0.5 * momentum - 0.01 * 2 * x.T @ (x @ sent - y) / len(y)
        theta = theta + momentum
        np.testing.assert_allclose(actual, theta, atol=1e-5)


@pytest.mark.second_tier("docs")
def test_moon_of_the_manual_has_the_numbers_of_moon(tmp_path, monkeypatch):
    code, command = SKELETONS["my_moon"]
    assert len(code.splitlines()) <= 40
    (tmp_path / "my_moon.py").write_text(code, "utf-8")
    monkeypatch.chdir(tmp_path)
    small = ["--rounds=2", "--devices=4", "--models=mlp", "--host_devices=1", "--output_dir=sweep"]
    builtin = ["--algorithm=moon,my_moon", "--contrastive_temperature=0.1,0.5"]
    assert sweep(*shlex.split(command)[2:], *small, *builtin) == 0
    table = pd.read_csv("sweep/results.csv").query("round == 2")
    ours, theirs = (
        table[table["algorithm"] == algorithm].set_index(name).loc[[0.1, 0.5], "round":].to_numpy(float)
        for algorithm, name in (("moon", "contrastive_temperature"), ("my_moon", "tau"))
    )
    np.testing.assert_array_equal(theirs, ours)
    assert not np.array_equal(*ours, equal_nan=True)


@pytest.mark.second_tier("docs")
def test_the_protocol_is_short_and_its_server_beats_local_training(recwarn):
    code = SKELETONS["server_teacher"][0]
    assert len(code.splitlines()) <= 15
    exec(code, {"__name__": "example"})
    common = {"models": "linear", "rounds": 100, "local_steps": 3, "learning_rate_schedule": "cosine", "verbose": False}
    server, local = (ddjax.train(algorithm=name, **common).summary for name in ("server_teacher", "local"))
    assert server["accuracy_mean"] > local["accuracy_mean"] + 0.02
    assert not [warning for warning in recwarn if "schedule" in str(warning.message)]


@pytest.mark.second_tier("docs")
def test_a_hand_built_server_follows_the_schedule_and_reports_name_its_labels(recwarn):
    exec((ROOT / "tests/extensions/server_teacher.py").read_text("utf-8"), {"__name__": "example"})
    common = {"models": "linear", "rounds": 20, "local_steps": 3, "learning_rate_schedule": "cosine", "verbose": False}
    results = ddjax.sweep(**common, algorithm=["local", "server_teacher"], seeds=1)
    scores = results.query("round == 20").set_index("algorithm")["accuracy_mean"]
    assert scores["server_teacher"] > scores["local"] + 0.1
    assert "server_teacher saw the labels" in ddjax.report(results).table().attrs["caption"]
    assert not [warning for warning in recwarn if "schedule" in str(warning.message)]
    with pytest.raises(ddjax.InputError, match="needs the labels"):
        build(algorithm="server_teacher", reference_dataset="noise")


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_model_that_outruns_its_schedule_gets_a_warning():
    State = namedtuple("State", "round devices server")

    def with_server(population):
        learner = population.groups[0].learner
        local = ddjax.local(population)

        def init(key, problem):
            return State(*local.init(key, problem), learner.init(key))

        def round(key, state, problem):
            trained, info = local.round(key, state, problem)
            server = state.server
            for _ in range(3):
                server = learner.update(server, server.params)
            return State(*trained, server), info

        return local._replace(init=init, round=round)

    entry = AlgorithmEntry("with_server", with_server, uses=TRAINING)
    with ALGORITHMS.lend(entry), pytest.raises(ddjax.InputError, match="runs ahead of its learning rate schedule"):
        ddjax.train(algorithm="with_server", models="linear", rounds=4, learning_rate_schedule="cosine")
