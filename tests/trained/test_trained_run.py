"""Trained models: a run keeps them, and they predict for new examples what they predicted in the run."""

import json
import shutil

import numpy as np
import pandas as pd
import pytest
from testlib.commands import FAST, call, summary

import ddjax
from ddjax.cli import predict
from ddjax.data.preprocessing.scaling import Scaling
from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.extensions.pytorch import conversion
from ddjax.storage.model_files import select_models

pytestmark = pytest.mark.usefixtures("reused_programs")

RNG = np.random.default_rng(0)
ROWS, TESTS = 120, 40
HOSPITALS = [f"hospital_{number}" for number in (1, 2, 3, 10)]


def patients(rows):
    """Patients of four hospitals, with dates, categories and missing cells."""
    age, stay = RNG.integers(20, 90, rows), RNG.gamma(2, 3, rows).round(1)
    table = pd.DataFrame(
        {
            "hospital": RNG.choice(HOSPITALS, rows),
            "age": age,
            "admitted": pd.Series(pd.Timestamp("2024-01-01") + pd.to_timedelta(RNG.integers(0, 99, rows), "D")),
            "ward": RNG.choice(["surgery", "heart", "lung"], rows),
            "stay": stay,
            "returned": np.where(age + 5 * stay + RNG.normal(0, 9, rows) > 85, "yes", "no"),
        }
    )
    table["admitted"] = table["admitted"].dt.strftime("%d.%m.%Y")
    table.loc[RNG.random(rows) < 0.1, ["stay", "ward"]] = np.nan
    return table


def last(folder, table="metrics"):
    """The rows of the last evaluation."""
    rows = pd.read_csv(folder / f"{table}.csv")
    return rows[rows["round"] == rows["round"].max()]


@pytest.mark.second_tier("integration")
def test_patients_of_several_hospitals(tmp_path, capsys):
    (data := tmp_path / "data").mkdir()
    new = patients(TESTS)
    patients(ROWS).to_csv(data / "train.csv", index=False, sep=";", decimal=",")
    new.to_csv(data / "test.csv", index=False, sep=";", decimal=",")
    out, flags = tmp_path / "run", ["--algorithm=dsgd", "--partition=natural:hospital", "--target_column=returned"]
    assert call(*FAST, *flags, f"--dataset={data}", f"--output_dir={out}") == 0
    assert summary(out)["models"]["kept"] == 4
    run = ddjax.load_run(out)
    assert [*run.models] == HOSPITALS
    assert run.metrics["round"].tolist() == [0, 3, 6]

    def accuracy(device):
        return (run.predict(new, device)["class"] == new["returned"]).mean()

    scores = last(out, "devices").set_index("owner")["accuracy"]
    assert {name: accuracy(name) for name in HOSPITALS} == pytest.approx(scores.to_dict())
    (row,) = last(out).to_dict("records")
    assert accuracy("mean") == pytest.approx(row["ensemble_accuracy"])
    assert accuracy("average") == pytest.approx(row["accuracy_average_model"])
    each = run.predict(new, "each").set_index("device")
    decisions = run.models["hospital_3"](new)
    np.testing.assert_array_equal(each.loc["hospital_3", ["probability_no", "probability_yes"]], decisions)
    np.testing.assert_array_equal(run.models[2](new), decisions)
    pytest.importorskip("torch")
    weights = run.state_dict("hospital_3")
    logits = run.tensor(new) @ weights["dense.kernel"].T + weights["dense.bias"]
    np.testing.assert_allclose(logits.softmax(1), decisions, atol=1e-6)

    capsys.readouterr()
    new.drop(columns=["returned", "hospital"]).to_csv(tmp_path / "new.csv", index=False)
    assert predict.main(["predict.py", str(out), str(tmp_path / "new.csv"), "--device=hospital_3"]) == 0
    written, said = capsys.readouterr()
    assert said == ""
    (tmp_path / "predictions.csv").write_text(written, "utf-8")
    np.testing.assert_allclose(pd.read_csv(tmp_path / "predictions.csv")["probability_yes"], decisions[:, 1], rtol=1e-6)
    for arguments, message in (
        ([out, data, "--device=hospital_4"], "unknown device 'hospital_4'; did you mean"),
        ([tmp_path, data], "holds no run"),
        ([out], "usage: "),
    ):
        assert predict.main(["predict.py", *map(str, arguments)]) == 2
        assert message in capsys.readouterr().err


NETWORK = """
from flax import nnx
from ddjax.models import MODELS, ModelEntry
from kept_parts import Head

class Net(nnx.Module):
    def __init__(self, input_shape, outputs, activation, rngs):
        self.head = Head(input_shape, outputs, rngs)

    def __call__(self, x):
        return self.head(x)

MODELS.add(ModelEntry("kept_net", Net))
"""
PARTS = """
import math
from flax import nnx

class Head(nnx.Module):
    def __init__(self, shape, outputs, rngs):
        self.out = nnx.Linear(math.prod(shape), outputs, rngs=rngs)

    def __call__(self, x):
        return self.out(x.reshape(len(x), -1))
"""
WORDS = np.array(["good", "bad", "film", "plot", "end", "a", "the", "was"])
KINDS = {
    "images": RNG.integers(0, 256, (ROWS, 5, 4, 3), dtype=np.uint8),
    "sounds": (RNG.uniform(-1, 1, (ROWS, 400)) * 2**15).astype(np.int16),
    "texts": np.array([" ".join(RNG.choice(WORDS, 6)) for _ in range(ROWS)]),
    "numbers to predict": RNG.normal(5, 3, (ROWS, 4)),
}


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("kind", KINDS)
def test_models_predict_as_in_the_run(tmp_path, monkeypatch, kind):
    """Without a round of training, which would only take time."""
    monkeypatch.chdir(tmp_path)
    x, extra = KINDS[kind], {"sample_rate": 4000} if kind == "sounds" else {}
    y = 1000 * x[:, 0] if kind == "numbers to predict" else RNG.integers(0, 3, ROWS)
    np.savez("data.npz", x_train=x[TESTS:], y_train=y[TESTS:], x_test=x[:TESTS], y_test=y[:TESTS], **extra)
    flags, include = ["--devices=4", "--rounds=0", "--models=linear", "--dataset=data.npz", "--output_dir=run"], []
    if kind == "images":
        (tmp_path / "net.py").write_text(NETWORK, "utf-8")
        (tmp_path / "kept_parts.py").write_text(PARTS, "utf-8")
        flags[2:3] = ["--include=net.py", "--models=kept_net", "--algorithm=fedavg"]
    if kind == "texts":
        flags[:1] = ["--devices=24", "--partition=iid", "--model_megabytes=1"]
    assert call(*flags) == 0
    folder = (tmp_path / "run").rename(tmp_path / "moved")
    if kind == "images":
        (tmp_path / "net.py").write_text(NETWORK.replace("head(x)", "head(-x)"), "utf-8")
        with pytest.raises(InputError, match=r"only if you name it: --include=.*moved/models/net\.py"):
            ddjax.load_run(folder).predict("data.npz")
        with pytest.raises(InputError, match=r"net\.py has changed since the run"):
            ddjax.load_run(folder, ["net.py"])
        include = [folder / "models/net.py"]
    run = ddjax.load_run(folder, include)
    counts = summary(folder)["models"]
    devices = {"texts": range(1, 24, 2), "images": range(4)}.get(kind, range(4))
    assert counts["kept"] == (1 if kind == "images" else len(devices)) <= counts["trained"]
    scores = last(folder, "devices").set_index("device")
    for device in devices:
        predictions = run.predict("data.npz", device)
        if kind == "numbers to predict":
            scale = Scaling.restored(
                json.loads((folder / "config.json").read_text("utf-8"))["data"]["standardized"]["targets"]
            )
            error = (((predictions["prediction"] - y[:TESTS]) / scale.scale) ** 2).mean()
            assert error == pytest.approx(scores["mse"][device], rel=1e-4)
        else:
            assert (predictions["class"] == y[:TESTS]).mean() == pytest.approx(scores["accuracy"][device])
    each = run.predict("data.npz", "each")
    assert each["device"].drop_duplicates().tolist() == [*map(str, devices)]
    pd.testing.assert_frame_equal(each[-TESTS:].reset_index(drop=True), run.predict("data.npz", str(devices[-1])))
    if kind == "texts":
        with pytest.raises(InputError, match="unknown device '0'"):
            run.models[0]
    shutil.rmtree(folder / "models")
    with pytest.raises(InputError, match="holds no trained models"):
        ddjax.load_run(folder).models  # noqa: B018


@pytest.mark.second_tier("integration")
def test_a_network_of_pytorch_gets_its_weights_back(tmp_path, monkeypatch):
    """It predicts as in ddjax, also with the running statistics of BatchNorm."""
    pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    code = """
from torch import nn

class Small(nn.Sequential):
    def __init__(self, in_channels, num_classes):
        super().__init__(nn.Conv2d(in_channels, 4, 3, padding=1), nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(80, 2))
"""
    (tmp_path / "small.py").write_text(code, "utf-8")
    np.savez(
        "data.npz", x_train=KINDS["images"], y_train=np.arange(ROWS) % 2, x_test=KINDS["images"][:9], y_test=[0] * 9
    )
    flags = ["--devices=2", "--rounds=1", "--dataset=data.npz", "--algorithm=local", "--output_dir=run"]
    assert call("--include=small.py", "--models=Small", *flags) == 0
    exec(code, names := {})
    network = names["Small"](3, 2).eval()
    run = ddjax.load_run("run", ["small.py"])
    network.load_state_dict(run.state_dict(1))
    expected = network(run.tensor("data.npz")).softmax(1).detach()
    np.testing.assert_allclose(run.models[1]("data.npz"), expected, atol=1e-5)


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_network_for_signals_gets_signals(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    code = "from torch import nn\ndef signals(): return nn.Sequential(nn.Conv1d(3, 2, 8), nn.Flatten())\n"
    (tmp_path / "signals.py").write_text(code, "utf-8")
    x = np.random.default_rng(0).normal(size=(40, 3, 8)).astype(np.float32)
    np.savez("data.npz", x_train=x, y_train=np.arange(40) % 2, x_test=x[:4], y_test=[0, 1] * 2)
    flags = ["--devices=2", "--rounds=1", "--dataset=data.npz", "--algorithm=local", "--output_dir=run"]
    assert call("--include=signals.py", "--models=signals", *flags) == 0
    exec(code, names := {})
    network, run = names["signals"](), ddjax.load_run("run", ["signals.py"])
    network.load_state_dict(run.state_dict(1))
    np.testing.assert_allclose(run.models[1](x), network(run.tensor(x)).softmax(1).detach(), atol=1e-5)


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_merged_adapters_and_only_the_named_network(tmp_path, monkeypatch):
    """Each device sees half of the columns; the file's other definitions must not be called."""
    pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    code = """
import torch
from torch import nn

def main():
    raise SystemExit("main was called")

class Block(nn.Module):
    def __init__(self, width): ...

def adapted():
    body = nn.Linear(2, 4)
    body.load_state_dict({"weight": torch.linspace(-1, 1, 8).reshape(4, 2), "bias": torch.ones(4)})
    return nn.Sequential(body, nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 2))
"""
    (tmp_path / "adapted.py").write_text(code, "utf-8")
    x = np.random.default_rng(0).normal(size=(80, 4)).astype(np.float32)
    np.savez("data.npz", x_train=x, y_train=x.sum(1) > 0, x_test=x[:9], y_test=x[:9].sum(1) > 0)
    flags = ["--devices=2", "--rounds=3", "--dataset=data.npz", "--algorithm=local", "--feature_views=2"]
    assert call("--include=adapted.py", "--models=adapted", "--adapters=lora:2", *flags, "--output_dir=run") == 0
    with pytest.raises(InputError, match="runs only if you name it"):
        ddjax.load_run("run").state_dict(1)
    exec(code, names := {})
    network, run = names["adapted"]().eval(), ddjax.load_run("run", ["adapted.py"])
    network.load_state_dict(run.state_dict(1))
    np.testing.assert_allclose(run.models[1](x), network(run.tensor(x, 1)).softmax(1).detach(), atol=1e-5)


@pytest.mark.second_tier("integration")
def test_models_need_the_frozen_parameters_of_their_run(tmp_path, monkeypatch, capsys):
    """The folder of a run does not have them, so others would give wrong predictions."""
    torch = pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    code = """
import torch

class Half(torch.nn.Sequential):
    def __init__(self, num_classes):
        super().__init__(torch.nn.Linear(4, 4), torch.nn.Linear(4, num_classes))
        self[0].load_state_dict(torch.load("first.pt"))
        self[0].requires_grad_(False)
"""
    (tmp_path / "half.py").write_text(code, "utf-8")
    x = RNG.normal(size=(40, 4)).astype(np.float32)
    np.savez("data.npz", x_train=x, y_train=np.arange(40) % 2, x_test=x[:9], y_test=[0, 1, 0] * 3)
    first = torch.nn.Linear(4, 4).state_dict()
    torch.save(first, "first.pt")
    flags = ["--devices=2", "--rounds=1", "--dataset=data.npz", "--algorithm=local", "--output_dir=run"]
    flags += ["--eval_every=1", "--checkpoint_every=1"]
    assert call("--include=half.py", "--models=Half", *flags) == 0
    exec(code, names := {})
    network = names["Half"](2)
    run = ddjax.load_run("run", ["half.py"])
    network.load_state_dict(run.state_dict(1))
    expected = network(run.tensor("data.npz")).softmax(1).detach()
    np.testing.assert_allclose(run.models[1]("data.npz"), expected, atol=1e-5)
    torch.save({name: 2 * tensor for name, tensor in first.items()}, "first.pt")
    conversion.convert_torch_module.cache_clear()  # as in a new process
    with pytest.raises(InputError, match="frozen parameters that model 'Half' loads have changed"):
        ddjax.load_run("run", ["half.py"]).predict("data.npz")
    capsys.readouterr()
    assert call("--resume", "--include=half.py", "--output_dir=run", "--rounds=2") == 2
    assert "cannot resume: the frozen parameters" in capsys.readouterr().err


def test_a_run_keeps_all_models_or_is_refused_before_it_trains(tmp_path, monkeypatch):
    settings = {"algorithm": "local", "models": "mlp_1024_1024", "devices": 24, "rounds": 0, "verbose": False}
    selection = select_models(build(**{name: settings[name] for name in ("algorithm", "models", "devices")}))
    assert selection.megabytes > 100
    assert len(selection.devices) == 24
    usage = shutil.disk_usage(tmp_path)._replace(free=10**8)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    with pytest.raises(InputError, match=r"the trained models need 1\d\d MB, but the disk .* has 100 MB free"):
        ddjax.train(output_dir=tmp_path / "run", **settings)
    assert not (tmp_path / "run" / "metrics.csv").exists()
