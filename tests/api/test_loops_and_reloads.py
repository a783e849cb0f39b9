"""Results belong to the code and the options that made them, although a notebook or a loop changes both."""

import importlib
import json
import pickle
import signal
import sys
import warnings

import jax
import numpy as np
import pytest
from flax import linen, nnx
from testlib.records import plain_record

import ddjax
from ddjax.algorithms import ALGORITHMS, CONSENSUS

SMALL = {"algorithm": "dsgd", "models": "linear", "devices": 4, "rounds": 4, "eval_every": 2, "verbose": False}
X = np.random.default_rng(0).normal(size=(80, 4)).astype(np.float32)
SMALL["dataset"] = X, (X[:, 0] > 0).astype(int)
INTEGRATION = pytest.mark.second_tier("integration")
slope = 1.0

pytestmark = pytest.mark.usefixtures("reused_programs")


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Net(nnx.Module):
    def __init__(self, rngs):
        self.layer = nnx.Linear(4, 2, rngs=rngs)

    def __call__(self, x):
        return slope * self.layer(x)


class LinenNet(linen.Module):
    @linen.compact
    def __call__(self, x):
        return slope * linen.Dense(2)(x)


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("fresh_programs")
@pytest.mark.parametrize("kind", ["nnx", pytest.param("linen", marks=INTEGRATION)])
def test_predictions_are_refused_while_a_global_variable_differs(kind, monkeypatch):
    module = Net(nnx.Rngs(0)) if kind == "nnx" else LinenNet()
    run = ddjax.train(**SMALL | {"models": module if kind == "nnx" else (module.init, module.apply)})
    bias, kernel = jax.tree.leaves(run.variables(1))
    if kind == "nnx":
        nnx.update(module, run.variables(1))  # which is no change of the code
    with monkeypatch.context() as patch:
        patch.setitem(globals(), "slope", -1.0)
        with pytest.raises(ddjax.InputError, match=r"code of .*Net, or a value that it reads, has changed"):
            run.predict(X, device=1)
    with warnings.catch_warnings(action="error", category=UserWarning):
        np.testing.assert_allclose(run.models[1](X), nnx.softmax(X @ kernel + bias), atol=1e-6)


MODULE = """
import ddjax

@ddjax.method(title="{title}")
def mine(s, net, step_size):
    return dict(x=net.mix(s.x) - {factor} * step_size * net.grad(s.x))

@ddjax.consensus_rule
def rule(s, net, trust={factor}):
    net.train(trust * net.mix(net.predict()))

variants = []
for title in "first", "second":
    @ddjax.method(title=title)
    def variant(s, net, step_size):
        return dict(x=s.x - step_size * net.grad(s.x))
    variants.append(variant)
"""


def test_an_imported_method_or_rule_follows_a_reload(tmp_path, monkeypatch):
    def find_title(method):
        return ALGORITHMS[plain_record(algorithm=method).algorithm].title

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    (tmp_path / "edited.py").write_text(MODULE.format(title="old", factor=0.5), "utf-8")
    module = importlib.import_module("edited")
    try:
        method, rule, variants = module.mine, module.rule, module.variants
        assert [*map(find_title, [method, *variants])] == ["old", "first", "second"]
        for title, factor in ("new", 0.25), ("newer", 0.75):
            (tmp_path / "edited.py").write_text(MODULE.format(title=title, factor=factor), "utf-8")
            importlib.reload(module)
            assert [*map(find_title, [method, *variants])] == [title, "first", "second"]
            assert CONSENSUS[plain_record(consensus=rule).consensus].declared["trust"].default == factor
    finally:
        del sys.modules["edited"]


@pytest.mark.second_tier("docs")
def test_a_method_follows_autoreload_in_a_kernel(tmp_path):
    nbclient = pytest.importorskip("nbclient")
    nbformat = pytest.importorskip("nbformat")
    (tmp_path / "edited.py").write_text(MODULE.format(title="mine", factor=1.0), "utf-8")
    cells = [
        "%load_ext autoreload\n%autoreload 2",
        "import os, pathlib, time, ddjax\nfrom edited import mine\npath = pathlib.Path('edited.py')",
        "def train(rate): return ddjax.train(algorithm=mine, models='linear', devices=4, rounds=4, learning_rate=rate)",
        "expected = train(0.25).summary['loss']",
        "path.write_text(path.read_text().replace('1.0 *', '4.0 *')); os.utime(path, (time.time() + 9,) * 2)",
        "assert abs(train(0.0625).summary['loss'] - expected) < 1e-5",
    ]
    notebook = nbformat.v4.new_notebook(cells=[*map(nbformat.v4.new_code_cell, cells)])
    nbclient.NotebookClient(notebook, timeout=300, kernel_name="python3").execute(cwd=tmp_path)


@pytest.mark.second_tier("integration")
def test_reports_and_figures_leave_out_interrupted_runs():
    def interrupt(metrics):
        if metrics["round"] == 2:
            signal.raise_signal(signal.SIGINT)

    finished = [ddjax.train(**SMALL, seed=seed) for seed in (0, 1)]
    with pytest.raises(KeyboardInterrupt, match="interrupted") as raised:
        ddjax.train(**SMALL, seed=2, callbacks=[interrupt])
    cut = pickle.loads(pickle.dumps(raised.value)).result
    assert cut.summary["interrupted"]
    mean = np.mean([run.summary["accuracy_mean"] for run in finished])
    with pytest.warns(UserWarning, match="leave out 1 interrupted run"):
        report = ddjax.report([*finished, cut])
    assert report.table(numbers=True)["mean"].item() == pytest.approx(100 * mean)
    assert "leave out 1 interrupted run" in report.note
    with pytest.warns(UserWarning, match="leave out 1 interrupted run"):
        figure = ddjax.plot([*finished, cut], x="round")
    assert figure.axes[0].lines[0].get_xydata()[-1] == pytest.approx([4, mean])
    with pytest.warns(UserWarning, match="every run was interrupted"):
        ddjax.report(cut)


def test_a_loaded_run_keeps_its_round_when_its_folder_is_resumed():
    first = ddjax.train(**SMALL, output_dir="run", checkpoint_every=4)
    loaded = ddjax.load_run("run")
    resumed = ddjax.train(**SMALL | {"rounds": 8}, output_dir="run", resume=True)
    assert (loaded.summary["rounds"], loaded.metrics["round"].max(), resumed.summary["rounds"]) == (4, 4, 8)
    np.testing.assert_equal(loaded.models.weights(1), first.models.weights(1))


OPTIONS = {"jax_threefry_partitionable": False, "jax_default_prng_impl": "rbg", "jax_random_seed_offset": 1}
OPTIONS |= {"jax_random_normal_mode": "high", "jax_high_dynamic_range_gumbel": True}
OPTIONS |= {"jax_legacy_random_uniform": False}
OPTIONS = {name: value for name, value in OPTIONS.items() if name in jax.config.values}


@pytest.mark.parametrize("function", [ddjax.train, pytest.param(ddjax.sweep, marks=INTEGRATION)])
def test_stored_work_refuses_other_random_numbers(function, tmp_path):
    settings = SMALL | {"output_dir": "stored"}
    more = {"resume": True, "rounds": 8} if function is ddjax.train else {"seeds": 2}
    function(**settings, **{"checkpoint_every": 4} if function is ddjax.train else {})
    for name, value in OPTIONS.items():
        former = jax.config.values[name]
        jax.config.update(name, value)
        try:
            with pytest.raises(ddjax.InputError, match=f"with {name}={value}, .* {name.upper()}={former}"):
                function(**settings | more)
        finally:
            jax.config.update(name, former)
    (path,) = (tmp_path / "stored").glob("config.json" if function is ddjax.train else "sweep.json")
    assert json.loads(path.read_text("utf-8"))["prng"].keys() >= OPTIONS.keys()
    function(**settings | more)
