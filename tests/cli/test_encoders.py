"""Devices with different encoders: tiny networks of different widths, with random weights."""

import json

import numpy as np
import pandas as pd
import pytest
from testlib.commands import one_line

import ddjax
from ddjax.cli import features
from ddjax.experiments import build

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("sketched")]
RNG = np.random.default_rng(0)
WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "the", "and", "cat", "dog"]
TEXTS = np.array([" ".join(RNG.choice(WORDS[5:], 6)) for _ in range(120)])
LABELS = np.array(["cat" in text for text in TEXTS], int)
WIDTHS = {"narrow": 4, "wide": 12, "twin": 12}
RUN = {"models": "linear", "devices": 4, "reference_size": 20, "reference_batch_size": 8, "host_devices": 1}


def compute(*arguments):
    return features.main(["features.py", *map(str, arguments)])


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("encoders")
    torch.manual_seed(0)
    (folder / "vocab.txt").write_text("\n".join(WORDS), "utf-8")
    for name, width in WIDTHS.items():
        sizes = {"hidden_size": width, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
        transformers.BertModel(transformers.BertConfig(vocab_size=len(WORDS), **sizes)).save_pretrained(folder / name)
        transformers.BertTokenizer(str(folder / "vocab.txt")).save_pretrained(folder / name)
    np.savez(folder / "texts", x_train=TEXTS[:100], y_train=LABELS[:100], x_test=TEXTS[100:], y_test=LABELS[100:])
    for output, names in {"both": ["narrow", "wide"], "one": ["wide"], "equal": ["wide", "twin"]}.items():
        assert compute(*(folder / name for name in names), folder / "texts.npz", f"--output={folder}/{output}.npz") == 0
    return folder


@pytest.mark.second_tier("extensions")
def test_each_device_learns_from_the_features_of_its_encoder_and_predicts_raw_texts(folder):
    both, one = (np.load(folder / f"{name}.npz") for name in ("both", "one"))
    np.testing.assert_array_equal(both["x_train"][:, 4:], one["x_train"])
    run = ddjax.train(**RUN, dataset=folder / "both.npz", rounds=20, new_devices=0.5, verbose=False)
    assert [run.variables(device)["dense"]["kernel"].size for device in range(4)] == [8, 8, 24, 24]
    predicted = run.predict(TEXTS[100:], device="each")["class"].to_numpy().reshape(4, -1)
    for name, rows in {"narrow": predicted[:2], "wide": predicted[2:]}.items():
        assert run.metrics[f"accuracy_mean_linear ({name})"].iloc[-1] == pytest.approx(np.mean(rows == LABELS[100:]))


@pytest.mark.second_tier("integration")
def test_frozen_layers_of_different_widths_predict(folder):
    run = ddjax.train(**RUN | {"models": "mlp_4"}, dataset=folder / "both.npz", rounds=1, frozen="first", verbose=False)
    hits = run.predict(TEXTS[100:], device="each")["class"] == np.tile(LABELS[100:], 4)
    assert hits.mean() == pytest.approx(run.summary["accuracy_mean"])


def test_every_encoder_has_unit_scale(folder):
    problem = build(**RUN, dataset=str(folder / "both.npz")).problem
    np.testing.assert_allclose(np.vstack([problem.x, problem.reference]).std(0), 1, atol=0.05)


@pytest.mark.second_tier("extensions")
def test_a_reference_example_costs_its_text_or_its_own_features(folder, tmp_path):
    def count(name, **settings):
        return build(**RUN, dataset=str(name), **settings).facts["reference"]["bytes_to_distribute"]

    text = np.char.str_len(TEXTS[:100]).mean()
    assert 4 * 4 < text < 4 * 12
    assert count(folder / "both.npz") == round(20 * (2 * 4 * 4 + 2 * text))
    pd.DataFrame({"text": ["cat", "dog"] * 10}).to_csv(tmp_path / "short.csv", index=False)
    assert count(folder / "both.npz", reference_dataset=str(tmp_path / "short.csv")) == 4 * 20 * 3

    earlier = dict(np.load(folder / "one.npz"))
    record = json.loads(earlier["feature_extractor"].item())
    earlier["feature_extractor"] = json.dumps({name: record[name] for name in [*record][:-3]})
    np.savez(tmp_path / "earlier", **earlier)
    assert count(tmp_path / "earlier.npz") == 4 * 20 * 12 * 4


@pytest.mark.parametrize("algorithm", ["fedavg", "dsgd", "fml", "centralized", "lg_fedavg", "fedgh"])
def test_parameters_of_different_encoders_are_not_averaged(folder, algorithm):
    with pytest.raises(ddjax.InputError, match="encoder"):
        build(models="linear", devices=4, dataset=str(folder / "equal.npz"), algorithm=algorithm)


def test_a_wrong_last_name_is_found_before_any_work(folder, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(features, "compute_features", lambda *arguments: pytest.fail("features were computed"))
    assert compute(folder / "wide", folder / "absent", folder / "texts.npz", f"--output={tmp_path}/new.npz") == 2
    assert "absent" in one_line(capsys)
    assert not [*tmp_path.iterdir()]
