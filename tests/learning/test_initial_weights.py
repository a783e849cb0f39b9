"""Devices that start from the weights in a file."""

import shutil

import jax
import numpy as np
import optax
import pandas as pd
import pytest
from safetensors.numpy import save_file
from testlib.commands import FAST, call, one_line
from testlib.small import CLASSES, DIMENSIONS, make_learners, small_problem

import ddjax
from ddjax import InputError
from ddjax.experiments import Settings
from ddjax.experiments.construction.experiment import build
from ddjax.learning.weights import find_unmatched_weights, with_weights
from ddjax.models import build_model
from ddjax.models.parameters import by_name, from_names, load_weights

(GROUP,) = make_learners(["mlp"]).groups
PROBLEM = small_problem()
START = GROUP.learner.init(jax.random.key(1)).params


def saved(path, **changes):
    """A file with the weights `START`, apart from changes; `None` removes one."""
    weights = {name: np.asarray(leaf) for name, leaf in by_name(START).items()} | changes
    save_file({name: array for name, array in weights.items() if array is not None}, path)
    return load_weights(str(path))


@pytest.mark.second_tier("training")
def test_names_lead_back_to_the_parameters_of_stacked_devices():
    stacked = jax.vmap(GROUP.learner.init)(jax.random.split(jax.random.key(0), 3)).params
    named = by_name(stacked)
    assert named["hidden.bias"].shape == (3, 128)
    jax.tree.map(np.testing.assert_array_equal, from_names(named, START), stacked)


def test_files_as_pytorch_saves_them(tmp_path):
    """With a prefix for several GPUs, half precision, and a last layer for ten classes."""
    names = by_name(START)
    wrapped = {f"module.{name}": np.asarray(leaf, np.float16) for name, leaf in names.items()}
    wrapped["module.out.kernel"], wrapped["module.out.bias"] = np.ones((10, 128)), np.ones(10)
    wrapped["module.positions"] = np.arange(9)  # a buffer
    wrapped["module.norm.num_batches_tracked"] = np.array(3)
    save_file(wrapped, tmp_path / "a.safetensors")
    weights = load_weights(str(tmp_path / "a.safetensors"))
    learner = with_weights(GROUP.learner, weights, PROBLEM)
    devices = [by_name(learner.init(jax.random.key(seed)).params) for seed in (0, 1)]
    for name, start in names.items():
        assert devices[0][name].dtype == start.dtype
        assert (devices[0][name] == devices[1][name]).all() == (name != "out.kernel")
        if not name.startswith("out"):
            np.testing.assert_allclose(devices[0][name], start, rtol=1e-3, atol=1e-6)
    assert find_unmatched_weights(learner, weights, PROBLEM) == (["out.bias", "out.kernel"], ["positions"])


def test_models_that_a_run_has_kept(tmp_path):
    stacked = {name: np.stack([leaf, leaf]) for name, leaf in by_name(START).items()}
    save_file({name: leaf[:1] for name, leaf in stacked.items()}, tmp_path / "server.safetensors", {"devices": "[]"})
    jax.tree.map(np.testing.assert_array_equal, load_weights(str(tmp_path / "server.safetensors")), by_name(START))
    save_file(stacked, tmp_path / "two.safetensors", {"devices": "[0, 1]"})
    with pytest.raises(InputError, match="holds the models of 2 devices; save one of them"):
        load_weights(str(tmp_path / "two.safetensors"))


@pytest.mark.second_tier("training")
def test_a_network_trained_in_pytorch_predicts_the_same(tmp_path):
    """With its running statistics."""
    torch = pytest.importorskip("torch")
    nn = torch.nn

    def network():
        return nn.Sequential(nn.Linear(DIMENSIONS, 4), nn.BatchNorm1d(4), nn.ReLU(), nn.Linear(4, CLASSES))

    trained, x = network(), torch.randn(9, DIMENSIONS)
    trained(x)
    save_file({name: tensor.numpy() for name, tensor in trained.state_dict().items()}, tmp_path / "a.safetensors")
    learner = ddjax.supervised_learner(build_model(network, (DIMENSIONS,), CLASSES), optax.sgd(0.1))
    learner = with_weights(learner, load_weights(str(tmp_path / "a.safetensors")), PROBLEM)
    outputs = learner.outputs(learner.init(jax.random.key(0)).params, x.numpy())
    np.testing.assert_allclose(outputs, trained.eval()(x).detach(), rtol=1e-4, atol=1e-5)


@pytest.mark.second_tier("training")
def test_tied_weights_in_bfloat16(tmp_path):
    """`save_model` keeps the first name in the alphabet, and PyTorch the first that the constructor defines."""
    torch = pytest.importorskip("torch")
    from safetensors.torch import save_model

    class Tied(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.second, self.first = (torch.nn.Linear(DIMENSIONS, DIMENSIONS) for _ in range(2))
            self.first.weight, self.out = self.second.weight, torch.nn.Linear(DIMENSIONS, CLASSES)

        def forward(self, x):
            return self.out(self.second(self.first(x).tanh()))

    torch.manual_seed(0)
    trained, x = Tied().bfloat16(), torch.randn(9, DIMENSIONS)
    save_model(trained, tmp_path / "a.safetensors")
    weights = load_weights(str(tmp_path / "a.safetensors"))
    learner = ddjax.supervised_learner(build_model(Tied, (DIMENSIONS,), CLASSES), optax.sgd(0.1))
    assert find_unmatched_weights(learner, weights, PROBLEM) == ([], [])
    params = with_weights(learner, weights, PROBLEM).init(jax.random.key(0)).params
    np.testing.assert_allclose(learner.outputs(params, x.numpy()), trained.float()(x).detach(), rtol=1e-4, atol=1e-5)


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_weights_of_a_run_on_other_classes_or_columns(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    table = pd.DataFrame(np.random.default_rng(0).normal(size=(200, 2)), columns=["age", "dose"])
    table["label"] = np.where(table["age"] > 0, "cat", "dog")
    table.to_csv("first.csv", index=False)
    flags = ["--algorithm=fedavg", "--devices=2", "--rounds=1", "--target_column=label"]
    assert call(*flags, "--dataset=first.csv", "--output_dir=run") == 0
    shutil.copy("run/models/mlp.safetensors", "copy.safetensors")
    trained = load_weights("copy.safetensors")
    # Earlier versions describe their data only in config.json.
    save_file({name: array[None] for name, array in trained.items()}, "run/models/mlp.safetensors", {"devices": "[]"})

    def start(table, file):
        table.to_csv("next.csv", index=False)
        built = build(Settings(algorithm="fedavg", devices=2, dataset="next.csv", target_column="label", weights=file))
        params = by_name(built.population.groups[0].learner.init(jax.random.key(0)).params)
        return {name for name in params if (params[name] != trained[name]).any()}, " ".join(built.facts["notes"])

    for file in ("copy.safetensors", "run/models/mlp.safetensors"):
        with pytest.raises(InputError, match="learned from 'dose' as input 2, but it is input 1 in these data"):
            start(table[["dose", "age", "label"]], file)
    random, notes = start(table, file)
    assert not random
    assert "learned from" not in notes
    other = table.replace({"cat": "eel"}).assign(age=12 * table["age"]).rename(columns={"dose": "weight"})
    random, notes = start(other, "copy.safetensors")
    assert random == {"out.bias", "out.kernel"}
    assert "learned from 'dose' where these data have 'weight'" in notes


@pytest.mark.second_tier("training")
def test_loaded_weights_get_inputs_that_are_scaled_as_in_their_training(tmp_path):
    table = pd.DataFrame(np.random.default_rng(0).normal(50, 10, size=(600, 2)), columns=["age", "dose"])
    table["label"] = np.where(table["age"] > 50, "old", "young")
    common = {"algorithm": "fedavg", "devices": 2, "models": "linear", "target_column": "label", "verbose": False}
    first = ddjax.train(dataset=table, partition="iid", rounds=200, output_dir=tmp_path, **common)
    common |= {"weights": tmp_path / "models/linear.safetensors", "partition": "iid", "rounds": 0}
    older = table[table["age"] > 47]  # whose own mean would move the boundary to an age of 56
    assert ddjax.train(dataset=older, **common).predict(older).equals(first.predict(older))
    assert ddjax.train(dataset=older, standardize="columns", **common).summary["accuracy_mean"] < 0.8
    with pytest.raises(InputError, match=r"about 12 times as large .* standardize='columns'"):
        ddjax.train(dataset=table.assign(age=12 * table["age"], dose=12 * table["dose"]), **common)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"hidden.bias": None}, "the weights lack hidden.bias$"),
        ({"hidden.bias": None, "fc.bias": np.ones(2)}, "the weights lack hidden.bias; they have fc.bias"),
        ({"hidden.bias": np.ones(3)}, r"hidden.bias has the shape \[3\], but \[128\] in the model"),
        ({"out.kernel": np.ones((CLASSES, 5))}, r"out.kernel has the shape \[3, 5\], but \[3, 128\] in the model"),
    ],
)
def test_weights_that_do_not_fit_are_named(tmp_path, changes, message):
    with pytest.raises(InputError, match=message):
        with_weights(GROUP.learner, saved(tmp_path / "a.safetensors", **changes), PROBLEM)


def test_a_single_layer_for_other_outputs_has_no_weights_to_give():
    (linear,) = make_learners(["linear"]).groups
    with pytest.raises(InputError, match="a single layer, for which there are no weights with 3 outputs"):
        with_weights(linear.learner, {"dense.kernel": np.ones((9, DIMENSIONS)), "dense.bias": np.ones(9)}, PROBLEM)


def test_the_command_says_which_file_is_wrong(tmp_path, capsys):
    file = tmp_path / "a.pt"
    file.write_bytes(b"PK\3\4" + bytes(99))
    runs = {
        f"--weights={file}": "is not a .safetensors file",
        "--weights=nowhere.safetensors": "there is no file",
        "--models=linear:2+mlp:2": "say which model each file is for, as in --weights=linear:FILE+mlp:FILE",
    }
    for flag, message in runs.items():
        assert call(*FAST, "--algorithm=dsgd", f"--weights={file}", flag, f"--output_dir={tmp_path / 'run'}") == 2
        assert message in one_line(capsys)
