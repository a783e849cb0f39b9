"""Runs and sweeps with Python objects continue after an upgrade of Python or of a library."""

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
from ddjax.backend.hashing import libraries
from ddjax.backend.hashing.identity import identify

X = np.random.default_rng(0).normal(size=(90, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(int)
SMALL = {"dataset": (X, Y), "algorithm": "dsgd", "models": "linear", "devices": 3, "eval_every": 2, "verbose": False}
train = partial(ddjax.train, **SMALL, checkpoint_every=2)
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("reused_programs", "sketched")]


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


@pytest.mark.second_tier("released")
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


@pytest.mark.second_tier("released")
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


@pytest.mark.second_tier("released")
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
