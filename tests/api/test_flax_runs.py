"""Models of Flax and of other JAX libraries in whole runs: their variables, stored runs, sweeps and privacy."""

import functools
import runpy
import tarfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx

import ddjax
from ddjax.errors import InputError
from ddjax.settings.objects import ObjectNames

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
X = np.random.default_rng(0).normal(2, 3, (120, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(int) + (X[:, 0] > 4)
RUN = {"dataset": (X, Y), "algorithm": "fedavg", "devices": 2, "partition": "iid", "rounds": 4, "eval_every": 4}
RUN |= {"verbose": False}
SOURCE = """
import functools

from flax import linen


class Net(linen.Module):
    num_classes: int
    width: int = 5

    @linen.compact
    def __call__(self, x, train):
        x = linen.BatchNorm(use_running_average=not train)(linen.Dense(self.width)(x))
        return linen.Dense(self.num_classes)(linen.Dropout(0.1, deterministic=not train)(x))


wide, narrow = functools.partial(Net, width=7), Net(3, 2)
"""


class Net(linen.Module):
    width: int = 5

    @linen.compact
    def __call__(self, x, train=False):
        return linen.Dense(3)(linen.BatchNorm(use_running_average=not train)(linen.Dense(self.width)(x)))


class Shifted(nnx.Module):
    def __init__(self, rngs):
        self.shift, self.order, self.out = (
            nnx.Variable(jnp.ones(4)),
            jnp.array([3, 1, 0, 2]),
            nnx.Linear(4, 3, rngs=rngs),
        )

    def __call__(self, x):
        return nnx.softmax(self.out(x[:, self.order] + self.shift[...]))


def init(key, x):
    return [jax.random.normal(key, (x.shape[1], 3)), jnp.zeros(3)]


def apply(params, x):
    return x @ params[0] + params[1]


def predicted(run, device):
    return run.predict(X, device).filter(like="probability").to_numpy()


@pytest.mark.second_tier("integration")
def test_variables_predict_in_the_users_own_code_and_start_another_run():
    settings = RUN | {"models": [Net, Shifted, (init, apply)], "algorithm": "distillation", "devices": 3}
    run = ddjax.train(**settings, reference_batch_size=8, compressor="top_classes:2")
    x, module = jnp.asarray(run.examples(X)), Shifted(nnx.Rngs(0))
    nnx.update(module, run.variables(1))
    own = nnx.softmax(Net().apply(run.variables(0), x)), module(x), nnx.softmax(apply(run.variables(2), x))
    for device, probabilities in enumerate(own):
        np.testing.assert_allclose(probabilities, predicted(run, device), atol=1e-5)

    weights = {Net: run.variables(0), Shifted: module, settings["models"][2]: run.variables(2)}
    second = ddjax.train(**settings | {"algorithm": "local", "weights": weights})
    assert second.metrics["accuracy_mean"][0] == run.summary["accuracy_mean"]
    assert second.metrics["disagreement"][0] == pytest.approx(run.summary["disagreement"])


@pytest.mark.second_tier("integration")
def test_an_included_linen_model_resumes_with_compression_and_loads(tmp_path):
    (file := tmp_path / "nets.py").write_text(SOURCE, "utf-8")
    settings = RUN | {"include": file, "models": "wide", "algorithm": "choco", "compressor": "top_k:0.5"}
    settings["eval_every"] = 2
    whole = ddjax.train(**settings, output_dir=tmp_path / "whole")
    ddjax.train(**settings | {"rounds": 2}, output_dir=tmp_path / "parts", checkpoint_every=2)
    ddjax.train(**settings, output_dir=tmp_path / "parts", resume=True)
    variables = ddjax.load_run(tmp_path / "parts", include=[file]).variables(1)
    jax.tree.map(np.testing.assert_array_equal, variables, whole.variables(1))
    assert variables["params"]["Dense_0"]["kernel"].shape == (4, 7)
    assert "wide gets train=True in training" in (tmp_path / "whole/config.json").read_text("utf-8")
    assert {"Net", "narrow"} <= {*ddjax.models.MODELS}


def test_a_run_whose_constant_an_earlier_version_trained_predicts_as_it_did(tmp_path, monkeypatch):
    with tarfile.open(ROOT / "tests/released/trained_constant.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    stored = ddjax.load_run("run", include=["net.py"])
    before = stored.variables(0)
    assert abs(before["shift"] - 1).max() > 1e-3
    np.testing.assert_allclose(predicted(stored, 0), np.load("predictions.npy"), atol=1e-5)
    settings = {"dataset": "data.npz", "include": "net.py", "models": "Net", "algorithm": "local", "optimizer": "adam"}
    with pytest.raises(ddjax.InputError, match=r"corrected .*written in Flax"):
        ddjax.train(**RUN | settings | {"rounds": 8}, output_dir="run", resume=True)
    with pytest.warns(UserWarning, match="if its models are written in Flax"):
        ddjax.report("run")


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("privacy", [{"epsilon": 8.0}, {"client_epsilon": 8.0}])
def test_private_training_leaves_constants_alone(privacy):
    pytest.importorskip("dp_accounting")
    variables = ddjax.train(**RUN, models=Shifted, **privacy).variables()
    np.testing.assert_allclose(variables["shift"], 1, atol=1e-6)
    np.testing.assert_array_equal(variables["order"], [3, 1, 0, 2])
    with pytest.raises(InputError, match="use GroupNorm in place of BatchNorm"):
        ddjax.train(**RUN, models=Net, **privacy)


@pytest.mark.second_tier("integration")
def test_a_sweep_takes_pairs_jax_arrays_and_any_mapping():
    class Grid:  # like a ConfigDict, which is no `Mapping`
        def items(self):
            return {"learning_rate": jnp.array([0.1, 0.3])}.items()

    results = ddjax.sweep(**RUN, models=(init, apply), grid=[Grid()], seeds=1).query("round == 4")
    assert results["learning_rate"].tolist() == [0.1, 0.3]
    settings = {name: value for name, value in RUN.items() if name != "verbose"}
    simulate = ddjax.make_run_function(**settings, models=(init, apply))
    losses = jax.vmap(lambda rate: simulate(jax.random.key(0), learning_rate=rate)["loss"][-1])(jnp.array([0.1, 0.3]))
    np.testing.assert_allclose(losses, results["loss"], rtol=1e-4)


def test_modules_that_differ_have_different_digests():
    def digest(model, setting="models"):
        return ObjectNames().name(setting, model).objects.popitem()[1].digest

    def list_models():
        activations = (linen.Sequential([Net(), function]) for function in (linen.tanh, linen.silu))
        modules = (Shifted(nnx.Rngs(seed)) for seed in (0, 1))
        return [Net, Net(5), Net(6), functools.partial(Net, width=7), (init, apply), *activations, *modules]

    digests = [*map(digest, list_models())]
    assert len({*digests}) == len(digests)
    Net().init(jax.random.key(0), X)
    assert digests == [*map(digest, list_models())]
    assert len({digest(optax.MultiSteps(optax.sgd(rate), k), "optimizer") for rate in (1, 2) for k in (2, 3)}) == 4


@pytest.mark.second_tier("integration")
def test_a_linen_embedding_gets_integers_as_token_ids():
    class Bag(linen.Module):
        @linen.compact
        def __call__(self, x):
            return linen.Embed(9, 3)(x).mean(1)

    ids = np.stack([Y, Y + 3, Y + 6], 1)
    run = ddjax.train(**RUN | {"dataset": (ids, Y)}, models=Bag, learning_rate=5.0)
    np.testing.assert_array_equal(run.examples(ids), ids)
    assert run.summary["accuracy_mean"] == 1


@pytest.mark.second_tier("docs")
@pytest.mark.parametrize("library", ["equinox", "haiku", "keras"])
def test_a_recipe_learns_digits(library, tmp_path, monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    monkeypatch.setenv("KERAS_HOME", str(tmp_path))
    pytest.importorskip(library)
    settings = {"include": ROOT / f"docs/recipes/{library}_model.py", "models": f"{library}_mlp", "dataset": "digits"}
    run = ddjax.train(**RUN | settings | {"local_steps": 25, "learning_rate": 0.2})
    assert run.summary["accuracy_mean"] > 0.85
    apply = runpy.run_path(settings["include"])[settings["models"]](10)[1]
    digits = ddjax.load_dataset("digits").x_test
    arguments = run.examples(digits), jax.random.key(0)
    logits = (
        apply(run.variables(), *arguments, True)
        if library == "equinox"
        else apply(*run.variables(), *arguments, False)[0]
    )
    np.testing.assert_allclose(nnx.softmax(logits), run.models["average"](digits), atol=1e-4)


@pytest.mark.second_tier("integration")
def test_examples_have_the_channel_axis_that_the_model_needs(tmp_path):
    class Gray(linen.Module):
        @linen.compact
        def __call__(self, x):
            return linen.Dense(3)(linen.Conv(2, (2, 2))(x).mean((1, 2)))

    images = X.reshape(-1, 2, 2)
    run = ddjax.train(**RUN | {"dataset": (images, Y)}, models=Gray, output_dir=tmp_path)
    for opened in (run, ddjax.load_run(tmp_path, models=Gray)):
        logits = Gray().apply(opened.variables(), opened.examples(images))
        np.testing.assert_allclose(jax.nn.softmax(logits), run.models["average"](images), atol=1e-5)
    assert ddjax.load_run(tmp_path).examples(images).shape == images.shape
