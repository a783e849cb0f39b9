"""Runs and sweeps of other versions continue with today's code; only what would be misread is translated."""

import dataclasses
import importlib.util
import json
import re
import sys
from functools import partial

import numpy as np
import optax
import pytest
from flax import nnx
from testlib.released_files import remove_checksums

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.fedavg import FEDERATED
from ddjax.experiments.options import libraries
from ddjax.experiments.options.identity import identify

X = np.random.default_rng(0).normal(size=(90, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(int)
SMALL = {"dataset": (X, Y), "algorithm": "dsgd", "models": "linear", "devices": 3, "eval_every": 2, "verbose": False}
train = partial(ddjax.train, **SMALL, checkpoint_every=2)
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("reused_programs", "sketched")]


def rewrite(path, **changes):
    config = json.loads(path.read_text("utf-8")) | changes
    path.write_text(json.dumps({name: value for name, value in config.items() if value is not None}), "utf-8")


def pretend_another_python(folder):
    """Give the stored files another version of Python, and other digests of everything but the data."""
    remove_checksums(folder)
    for path in (*folder.rglob("config.json"), *folder.glob("sweep.json")):
        text = re.sub(r'"python": "[\d.]+"', '"python": "3.10.0"', path.read_text("utf-8"))
        digests = re.findall(r'(?:lambda:|learning_rate=|bytecode": ")([0-9a-f]{12})', text)
        for digest in digests:
            text = text.replace(digest, digest[::-1])
        path.write_text(text, "utf-8")


def linear(bias):
    return lambda rngs: nnx.Linear(4, 2, use_bias=bias, rngs=rngs)


def test_after_an_upgrade_of_python_a_run_warns_and_continues_but_checks_its_data(tmp_path):
    train(models=linear(True), rounds=2, output_dir=tmp_path)
    pretend_another_python(tmp_path)
    with pytest.raises(ddjax.InputError, match="missing or have changed"):
        train(models=linear(True), dataset=(X + 1, Y), rounds=4, output_dir=tmp_path, resume=True)
    with pytest.warns(UserWarning, match=r"lambda was stored with python 3.10.0 \(now .* cannot check"):
        resumed = train(models=linear(True), rounds=4, output_dir=tmp_path, resume=True)
    assert resumed.summary["loss"] == train(models=linear(True), rounds=4, checkpoint_every=0).summary["loss"]
    with pytest.raises(ddjax.InputError, match="has changed"):
        train(models=linear(False), rounds=6, output_dir=tmp_path, resume=True)


def test_after_an_upgrade_of_python_a_sweep_keeps_its_runs_and_grows(tmp_path):
    sweep = partial(ddjax.sweep, **SMALL | {"models": linear(True)}, rounds=2, output_dir=tmp_path)
    (name,) = sweep()["cell"].unique()
    pretend_another_python(tmp_path)
    (tmp_path / "cells" / name).rename(tmp_path / "cells/dsgd-0000000000")
    (tmp_path / "sweep.json").write_text(
        (tmp_path / "sweep.json").read_text("utf-8").replace(name, "dsgd-0000000000"), "utf-8"
    )
    with pytest.raises(ddjax.InputError, match=r"differs in <lambda>.bias"):
        sweep(models=linear(False))
    with pytest.warns(UserWarning, match="stored with python 3.10.0"):
        sweep(seeds=2)
    names = sweep(seeds=2)["cell"].unique()
    assert (names[0], len(names), len([*tmp_path.glob("cells/*")])) == ("dsgd-0000000000", 2, 2)


def test_after_an_upgrade_of_python_a_study_keeps_its_formulas(tmp_path):
    settings = {"algorithm": "fedavg", "dataset": "quadratic", "rounds": 3, "output_dir": tmp_path, "verbose": False}
    study = partial(ddjax.convergence, learning_rate=lambda L: 1 / L, **settings)
    before = study().runs
    plan = tmp_path / "sweep.json"
    pretend_another_python(tmp_path)
    text = plan.read_text("utf-8")
    (name,) = json.loads(text)["cells"]
    (tmp_path / "cells" / name).rename(tmp_path / "cells/fedavg-0000000000")
    plan.write_text(text.replace(name, "fedavg-0000000000"), "utf-8")
    assert study().runs.equals(before)
    assert [path.name for path in tmp_path.glob("cells/*")] == ["fedavg-0000000000"]


LIBRARY = """
from typing import NamedTuple
import optax

class Options(NamedTuple):
    sign: int

def descent(rate, halves=False):
    options = Options(-1)
    scale = (lambda x: x / 2) if halves else (lambda x: x)
    def update(gradients, state, params=None):
        return optax.scale(options.sign * scale(rate)).update(gradients, state)
    return optax.GradientTransformation(optax.identity().init, update)
"""


def test_after_an_upgrade_of_a_library_a_sweep_continues_with_the_same_arguments_only(tmp_path, monkeypatch):
    def install(version, source):
        folder = tmp_path / version / "site-packages"
        folder.mkdir(parents=True)
        (folder / "steps.py").write_text(f"{source}\n__version__ = '{version}'", "utf-8")
        spec = importlib.util.spec_from_file_location("steps", folder / "steps.py")
        monkeypatch.setitem(sys.modules, "steps", importlib.util.module_from_spec(spec))
        spec.loader.exec_module(sys.modules["steps"])
        libraries.find_version.cache_clear()
        libraries._list_module_code.cache_clear()
        return sys.modules["steps"].descent

    def sweep(optimizer):
        return ddjax.sweep(**SMALL, optimizer=optimizer, rounds=2, output_dir=tmp_path / "sweep")["cell"].tolist()

    first = install("1", LIBRARY)(0.1)
    identity = identify(first)
    names = sweep(first)
    refactored = LIBRARY.replace("sign: int", "sign: int; new: int = 0").replace("scale(rate)", "scale(rate + 0)")
    assert identify(install("2", refactored)(0.1)) == identity
    renamed = refactored.replace("rate", "step").replace("params=None", "params=None, extra=1")
    descent = install("3", renamed)
    for changed in (descent(0.2), descent(0.1, halves=True), optax.sgd(0.1)):
        with pytest.raises(ddjax.InputError, match="changed"):
            sweep(changed)
    with pytest.warns(UserWarning, match=r"stored with steps 1 \(now 3\)"):
        assert sweep(descent(0.1)) == names
    descent = install("4", renamed.replace("Options", "Choices"))
    with pytest.raises(ddjax.InputError, match="DDJAX_UNCHANGED=") as refusal:
        sweep(descent(0.1))
    monkeypatch.setenv("DDJAX_UNCHANGED", str(refusal.value).rpartition("=")[2])
    with pytest.raises(ddjax.InputError, match="may have changed"):
        sweep(descent(0.2))
    with pytest.warns(UserWarning, match="counts as unchanged"):
        sweep(descent(0.1))
    monkeypatch.delenv("DDJAX_UNCHANGED")
    assert sweep(descent(0.1)) == names


def test_an_optimizer_keeps_its_momentum_when_the_weight_decay_moves_into_the_loss(tmp_path):
    """With equal devices on a complete graph, the decay has the same effect in the optimizer and in the tracker."""
    settings = {"algorithm": "gradient_tracking", "optimizer": "momentum", "weight_decay": 0.1, "devices": 1}
    entry = ALGORITHMS["gradient_tracking"]
    with ALGORITHMS.lend(dataclasses.replace(entry, traits=entry.traits - {"penalizes"})):
        train(**settings, rounds=2, output_dir=tmp_path)
    rewrite(tmp_path / "config.json", revision=1, identities=None)
    with pytest.warns(UserWarning, match="left out --?weight_decay.*corrected|left out weight_decay") as warned:
        resumed = train(**settings, rounds=6, output_dir=tmp_path, resume=True)
    assert sum("earlier version" in str(warning.message) for warning in warned) == 1
    assert resumed.summary["loss"] == pytest.approx(
        train(**settings, rounds=6, checkpoint_every=0).summary["loss"], rel=1e-5
    )
    assert json.loads((tmp_path / "config.json").read_text("utf-8"))["revision"] == 1


def test_the_presets_of_an_algorithm_now_apply_unless_they_would_change_the_data(tmp_path):
    ALGORITHMS.add(FEDERATED("mine", ddjax.fedavg))
    train(algorithm="mine", rounds=2, output_dir=tmp_path)
    rewrite(tmp_path / "config.json", revision=1, identities=None)
    entry = FEDERATED("mine", ddjax.fedavg, fixed={"learning_rate": 0.5, "partition": "iid"})
    with ALGORITHMS.lend(entry), pytest.warns(UserWarning, match="presets"):
        resumed = train(algorithm="mine", rounds=4, output_dir=tmp_path, resume=True)
    flags = json.loads((tmp_path / "config.json").read_text("utf-8"))["flags"]
    assert (resumed.summary["learning_rate"], flags["partition"]) == (0.5, "")


def test_a_run_keeps_the_examples_that_it_read_from_its_loaders(tmp_path):
    torch = pytest.importorskip("torch")
    dataset = torch.utils.data.TensorDataset(torch.tensor(X), torch.tensor(Y))
    train(dataset=torch.utils.data.DataLoader(dataset, 8), rounds=2, output_dir=tmp_path)  # as 9ea86058 read `loader`
    rewrite(tmp_path / "config.json", revision=None)
    config = json.loads((tmp_path / "config.json").read_text("utf-8"))
    rewrite(tmp_path / "config.json", data=config["data"] | {"legacy_models": False, "legacy_inputs": False})
    loader = torch.utils.data.DataLoader(dataset, 8, sampler=range(89, -1, -1), drop_last=True)
    resumed = train(dataset=loader, rounds=4, output_dir=tmp_path, resume=True)
    assert resumed.summary["loss"] == train(batch_size=8, rounds=4, checkpoint_every=0).summary["loss"]
