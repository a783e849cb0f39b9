"""Token ids and signals in a `.npz`, from training to the predictions of PyTorch itself."""

import numpy as np
import pytest
from testlib.commands import call

import ddjax
from ddjax.errors import InputError

NETWORKS = """
from torch import nn

class Block(nn.Sequential):
    def __init__(self, inputs, outputs):
        super().__init__(nn.Conv1d(inputs, outputs, 3), nn.BatchNorm1d(outputs), nn.ReLU())

def main():
    raise SystemExit("only a named model may be called")

def activities(in_channels, num_classes):
    return nn.Sequential(Block(in_channels, 4), nn.AdaptiveAvgPool1d(1), nn.Flatten(), nn.Linear(4, num_classes))

class Characters(nn.Module):
    def __init__(self, num_classes):
        super().__init__()
        self.table, self.out = nn.Embedding(80, 4), nn.Linear(4, num_classes)
        self.cells = nn.LSTM(4, 4, batch_first=True)

    def forward(self, ids):
        return self.out(self.cells(self.table(ids))[0][:, -1])
"""
IDS = np.random.default_rng(0).integers(0, 80, (40, 5), np.uint8)
FLAGS = "--include=net.py", "--dataset=data.npz", "--algorithm=local", "--devices=2", "--rounds=1", "--output_dir=run"


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "net.py").write_text(NETWORKS, "utf-8")


def save(x, **others):
    np.savez("data.npz", x_train=x, y_train=np.arange(40) % 2, x_test=x[:9], y_test=[0, 1, 0] * 3, **others)


def test_integers_are_token_ids_only_with_a_vocabulary_size():
    save(IDS)
    assert not ddjax.load_dataset("data.npz").tokens
    save(IDS, vocabulary_size=80)
    dataset = ddjax.load_dataset("data.npz")
    assert dataset.tokens
    np.testing.assert_array_equal(dataset.x_train, IDS)


@pytest.mark.parametrize(
    ("x", "size", "message"),
    [(IDS, 50, "allows 0 to 49"), (IDS / 2, 80, "must hold token ids"), (IDS, [80, 80], "one positive integer")],
)
def test_wrong_token_ids_are_refused(x, size, message):
    save(x, vocabulary_size=size)
    with pytest.raises(InputError, match=message):
        ddjax.load_dataset("data.npz")


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("model", ["Characters", "activities"])
def test_trained_models_predict_as_in_pytorch(model, capsys):
    torch = pytest.importorskip("torch")
    exec(NETWORKS, names := {})
    if model == "Characters":
        save(IDS, vocabulary_size=81)
        assert call(*FLAGS, "--models=Characters") == 2
        assert "an embedding has 80 rows, but gets the id 80" in capsys.readouterr().err
        save(IDS, vocabulary_size=80)
        x, network = IDS.astype(np.int64), names[model](2)
    else:
        save(x := np.random.default_rng(0).normal(size=(40, 3, 8)).astype(np.float32))
        network = names[model](3, 2)
    assert call(*FLAGS, f"--models={model}") == 0
    run = ddjax.load_run("run", ["net.py"])
    assert network.load_state_dict(run.state_dict(1), strict=False).unexpected_keys == []
    expected = network.eval()(torch.from_numpy(x[:9])).softmax(1).detach()
    np.testing.assert_allclose(run.models[1]("data.npz"), expected, atol=1e-5)
    if model == "Characters":
        with pytest.raises(InputError, match="allows 0 to 79"):
            run.predict(x + 1)
