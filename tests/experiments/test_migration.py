"""Runs and sweeps of other versions continue with today's code; only what would be misread is translated."""

import dataclasses
import json
import re
from functools import partial

import numpy as np
import pytest
from flax import nnx

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.fedavg import FEDERATED

X = np.random.default_rng(0).normal(size=(90, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(int)
SMALL = {"dataset": (X, Y), "algorithm": "dsgd", "models": "linear", "devices": 3, "eval_every": 2, "verbose": False}
train = partial(ddjax.train, **SMALL, checkpoint_every=2)
pytestmark = pytest.mark.slow


def rewrite(path, **changes):
    config = json.loads(path.read_text()) | changes
    path.write_text(json.dumps({name: value for name, value in config.items() if value is not None}))


def pretend_another_python(folder):
    """Give the stored files another version of Python, and other digests of everything but the data."""
    for path in (*folder.rglob("config.json"), *folder.glob("sweep.json")):
        text = re.sub(r'"python": "[\d.]+"', '"python": "3.10.0"', path.read_text())
        pattern = r'(lambda:|learning_rate=|model lambda": ")[0-9a-f]{12}'
        assert re.search(pattern, text)
        path.write_text(re.sub(pattern, r"\g<1>0123456789ab", text))


def linear(bias):
    return lambda rngs: nnx.Linear(4, 2, use_bias=bias, rngs=rngs)


def test_after_an_upgrade_of_python_a_run_warns_and_continues_but_checks_its_data(tmp_path):
    train(models=linear(True), rounds=2, output_dir=tmp_path)
    pretend_another_python(tmp_path)
    with pytest.raises(ddjax.InputError, match="missing or have changed"):
        train(models=linear(True), dataset=(X + 1, Y), rounds=4, output_dir=tmp_path, resume=True)
    with pytest.warns(UserWarning, match="another version of Python .* digests of lambda"):
        resumed = train(models=linear(True), rounds=4, output_dir=tmp_path, resume=True)
    assert resumed.summary["loss"] == train(models=linear(True), rounds=4, checkpoint_every=0).summary["loss"]
    with pytest.raises(ddjax.InputError, match="have changed"):
        train(models=linear(False), rounds=6, output_dir=tmp_path, resume=True)


def test_after_an_upgrade_of_python_a_sweep_keeps_its_runs_and_grows(tmp_path):
    sweep = partial(ddjax.sweep, **SMALL | {"models": linear(True)}, rounds=2, output_dir=tmp_path)
    (name,) = sweep()["cell"].unique()
    pretend_another_python(tmp_path)
    (tmp_path / "cells" / name).rename(tmp_path / "cells/dsgd-0000000000")
    (tmp_path / "sweep.json").write_text((tmp_path / "sweep.json").read_text().replace(name, "dsgd-0000000000"))
    for seeds in (2, 2):
        with pytest.warns(UserWarning, match="another version of Python"):
            names = sweep(seeds=seeds)["cell"].unique()
        assert (names[0], len(names), len([*tmp_path.glob("cells/*")])) == ("dsgd-0000000000", 2, 2)


def test_after_an_upgrade_of_python_a_study_keeps_its_formulas(tmp_path):
    settings = {"algorithm": "fedavg", "dataset": "quadratic", "rounds": 3, "output_dir": tmp_path, "verbose": False}
    study = partial(ddjax.convergence, learning_rate=lambda L: 1 / L, **settings)
    before = study().runs
    plan = tmp_path / "sweep.json"
    text = re.sub(r'"python": "[\d.]+"', '"python": "3.10.0"', plan.read_text())
    (name,) = json.loads(text)["cells"]
    (tmp_path / "cells" / name).rename(tmp_path / "cells/fedavg-0000000000")
    text = re.sub(r"learning_rate=[0-9a-f]{12}", "learning_rate=0123456789ab", text.replace(name, "fedavg-0000000000"))
    plan.write_text(text)
    assert study().runs.equals(before)
    assert [path.name for path in tmp_path.glob("cells/*")] == ["fedavg-0000000000"]


def test_an_optimizer_keeps_its_momentum_when_the_weight_decay_moves_into_the_loss(tmp_path):
    """With equal devices on a complete graph, the decay has the same effect in the optimizer and in the tracker."""
    settings = {"algorithm": "gradient_tracking", "optimizer": "momentum", "weight_decay": 0.1, "devices": 1}
    entry = ALGORITHMS["gradient_tracking"]
    with ALGORITHMS.lend(dataclasses.replace(entry, traits=entry.traits - {"penalizes"})):
        train(**settings, rounds=2, output_dir=tmp_path)
    rewrite(tmp_path / "config.json", revision=1, code=None)
    with pytest.warns(UserWarning, match="left out --?weight_decay.*corrected|left out weight_decay") as warned:
        resumed = train(**settings, rounds=6, output_dir=tmp_path, resume=True)
    assert sum("earlier version" in str(warning.message) for warning in warned) == 1
    assert resumed.summary["loss"] == pytest.approx(
        train(**settings, rounds=6, checkpoint_every=0).summary["loss"], rel=1e-5
    )
    assert json.loads((tmp_path / "config.json").read_text())["revision"] == 1


def test_the_presets_of_an_algorithm_now_apply_unless_they_would_change_the_data(tmp_path):
    ALGORITHMS.add(FEDERATED("mine", ddjax.fedavg))
    train(algorithm="mine", rounds=2, output_dir=tmp_path)
    rewrite(tmp_path / "config.json", revision=1, code=None)
    entry = FEDERATED("mine", ddjax.fedavg, fixed={"learning_rate": 0.5, "partition": "iid"})
    with ALGORITHMS.lend(entry), pytest.warns(UserWarning, match="presets"):
        resumed = train(algorithm="mine", rounds=4, output_dir=tmp_path, resume=True)
    flags = json.loads((tmp_path / "config.json").read_text())["flags"]
    assert (resumed.summary["learning_rate"], flags["partition"]) == (0.5, "")


def test_a_run_keeps_the_examples_that_it_read_from_its_loaders(tmp_path):
    torch = pytest.importorskip("torch")
    dataset = torch.utils.data.TensorDataset(torch.tensor(X), torch.tensor(Y))
    train(dataset=torch.utils.data.DataLoader(dataset, 8), rounds=2, output_dir=tmp_path)  # as 9ea86058 read `loader`
    rewrite(tmp_path / "config.json", revision=None)
    config = json.loads((tmp_path / "config.json").read_text())
    rewrite(tmp_path / "config.json", data=config["data"] | {"legacy_models": False, "legacy_inputs": False})
    loader = torch.utils.data.DataLoader(dataset, 8, sampler=range(89, -1, -1), drop_last=True)
    resumed = train(dataset=loader, rounds=4, output_dir=tmp_path, resume=True)
    assert resumed.summary["loss"] == train(batch_size=8, rounds=4, checkpoint_every=0).summary["loss"]
