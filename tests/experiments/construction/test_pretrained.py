"""Pretrained models: their preprocessing, and the files with which a run predicts and resumes."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from testlib.commands import call, one_line
from testlib.records import plain_record

import ddjax
from ddjax.cli import features, predict
from ddjax.errors import InputError
from ddjax.experiments.construction.inputs import load_device_dataset
from ddjax.experiments.construction.pretrained import record_models, use_recorded
from ddjax.extensions.pretrained import hub
from ddjax.storage.migration.runs import upgrade_config

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
SMALL = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
TEXTS = ["very good", "very bad"]


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    x, y = TEXTS * 20, ["yes", "no"] * 20
    np.savez("texts.npz", x_train=x, y_train=y, x_test=x[:2], y_test=y[:2])


def save_bert(folder, words=("good", "bad")):
    """Save a tiny text model, and forget the loaded models as a new process does."""
    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "very", "query", ":", *words]
    torch.manual_seed(0)
    config = transformers.BertConfig(vocab_size=len(tokens), max_position_embeddings=8, **SMALL)
    transformers.BertModel(config).save_pretrained(folder)
    transformers.BertTokenizer(vocab={token: n for n, token in enumerate(tokens)}).save_pretrained(folder)
    hub._load_once.cache_clear()


@pytest.mark.second_tier("integration")
def test_a_run_finds_its_model_and_refuses_another_tokenizer(tmp_path, monkeypatch, capsys):
    from ddjax.extensions.pytorch.fine_tuned import FineTuned

    save_bert("tiny")
    flags = ["--dataset=texts.npz", "--algorithm=fedavg", "--devices=2", "--eval_every=1", "--checkpoint_every=1"]
    assert call(*flags, "--models=./tiny", "--adapters=lora:2", "--rounds=1", "--output_dir=run") == 0
    with monkeypatch.context() as elsewhere:
        elsewhere.chdir("run")
        run = ddjax.load_run(".")
        before, network = run.models[0](TEXTS), FineTuned(hub.Pretrained("../tiny"), 2)
        network.load_state_dict(run.state_dict())
        np.testing.assert_allclose(network(run.tensor(TEXTS)).softmax(1).detach(), before, atol=1e-6)
    shutil.move("tiny", "moved")
    hub._load_once.cache_clear()
    with pytest.raises(InputError, match="name its new place with --models=FOLDER"):
        ddjax.load_run("run").predict(TEXTS)
    save_bert("tiny", ("bad", "good"))
    capsys.readouterr()
    assert predict.main(["predict", "run", "texts.npz"]) == 2
    assert "has another tokenizer.json" in one_line(capsys)
    assert call("--resume", "--output_dir=run", "--rounds=2") == 2
    assert "has another tokenizer.json" in one_line(capsys)
    assert predict.main(["predict", "run", "texts.npz", "--models=mlp"]) == 2
    assert "must repeat --models=./tiny" in one_line(capsys)
    np.testing.assert_array_equal(ddjax.load_run("run", models="./moved").models[0](TEXTS), before)
    assert call("--resume", "--output_dir=run", "--rounds=2", "--models=./moved") == 0
    config = json.loads(Path("run/config.json").read_text("utf-8"))
    assert config["data"]["pretrained"]["./tiny"]["place"] == str(tmp_path / "moved")


@pytest.fixture
def cache(tmp_path, monkeypatch):
    """The folder of the model `some/model` in the cache of a machine that is offline."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    (tmp_path / "models--some--model/refs").mkdir(parents=True)
    return tmp_path / "models--some--model"


def publish(cache, commit, words, absent=("modules.json", "sentence_bert_config.json")):
    save_bert(cache / "snapshots" / commit, words)
    (cache / "refs/main").write_text(commit, "utf-8")
    (cache / ".no_exist" / commit).mkdir(parents=True)
    for file in absent:
        (cache / ".no_exist" / commit / file).touch()


def test_a_run_keeps_its_revision(cache):
    settings = plain_record(dataset="texts.npz", models="some/model")
    publish(cache, "a" * 40, ("good", "bad"))
    config = json.loads(json.dumps({"flags": settings.values(), "data": record_models(settings)}))
    publish(cache, "b" * 40, ("bad", "good"))
    assert load_device_dataset(settings).x_test[:, 2].tolist() == [10, 9]
    with use_recorded(config, {}):
        assert load_device_dataset(settings).x_test[:, 2].tolist() == [9, 10]


def test_offline_the_pooling_is_not_guessed(cache):
    publish(cache, "a" * 40, ("good", "bad"), absent=())
    with pytest.raises(InputError, match=r"modules\.json is not in the cache"):
        hub.Pretrained("some/model")


def test_code_in_the_folder_of_a_model_is_not_executed(capsys):
    Path("coded").mkdir()
    Path("coded/own.py").write_text("print('executed')\n", "utf-8")
    Path("coded/config.json").write_text(
        json.dumps({"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}), "utf-8"
    )
    for function in (hub.Pretrained, hub.load_language_model):
        with pytest.raises(InputError, match="needs Python code of its own"):
            function("./coded")
    assert not capsys.readouterr().out
    save_bert("kernel")
    config = json.loads(Path("kernel/config.json").read_text("utf-8"))
    Path("kernel/config.json").write_text(json.dumps(config | {"attn_implementation": "some/kernel"}), "utf-8")
    assert hub.Pretrained("./kernel").network.config._attn_implementation == "sdpa"


@pytest.mark.parametrize("name", ["./e5-small-v2", "./prompted"])
def test_texts_get_the_prefix_of_their_model(name, capsys):
    save_bert(name)
    if name == "./prompted":
        modules = [{"type": "sentence_transformers.models.Transformer", "path": ""}]
        Path(name, "modules.json").write_text(json.dumps(modules), "utf-8")
        prompts = {"prompts": {"query": "query: "}, "default_prompt_name": "query"}
        Path(name, "config_sentence_transformers.json").write_text(json.dumps(prompts), "utf-8")
    np.savez("long.npz", x_train=[*TEXTS, "very " * 5, "bad"], y_train=[0, 1, 0, 1], x_test=TEXTS, y_test=[0, 1])
    assert features.main(["features", name, "long.npz"]) == 0
    output = capsys.readouterr().out
    assert "prefix 'query: '" in output
    assert "reads 8 tokens, which cuts 1 text\n" in output
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    tokens = tokenizer([f"query: {text}" for text in TEXTS], return_tensors="pt")
    expected = transformers.AutoModel.from_pretrained(name)(**tokens).last_hidden_state.mean(1).detach()
    np.testing.assert_allclose(np.load("features.npz")["x_test"], expected, atol=1e-6)
    settings = plain_record(dataset="texts.npz", models=name)
    np.testing.assert_array_equal(load_device_dataset(settings).x_test - 1, tokens["input_ids"])
    with use_recorded(upgrade_config({"flags": settings.values(), "data": {}}), {}):  # a run of an earlier version
        np.testing.assert_array_equal(load_device_dataset(settings).x_test - 1, tokenizer(TEXTS)["input_ids"])


@pytest.mark.parametrize("kind", ["ViT", "ConvNext", "EfficientNet", "MobileViT"])
def test_fine_tuning_gets_the_pixels_of_the_processor(kind):
    from ddjax.extensions.pytorch.fine_tuned import FineTuned

    torch.manual_seed(0)
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1])
    transformers.ResNetModel(config).save_pretrained("model")
    square = {"height": 32, "width": 32}
    size = square if kind in ("ViT", "EfficientNet") else {"shortest_edge": 32}
    options = {"size": size, "crop_size": square, "crop_pct": 1.0}
    processor = getattr(transformers, f"{kind}ImageProcessorPil")(**options)
    processor.save_pretrained("model")
    pretrained, image = hub.Pretrained("./model"), np.random.default_rng(0).integers(0, 256, (32, 32, 3), np.uint8)
    x = torch.from_numpy(image).permute(2, 0, 1)[None] / 255
    expected = processor([Image.fromarray(image)], return_tensors="pt")["pixel_values"]
    np.testing.assert_allclose(FineTuned(pretrained, 2)._normalized(x), expected, atol=1e-5)
    np.testing.assert_allclose(FineTuned(pretrained, 2, stated_colors=True)._normalized(x), 2 * x - 1, atol=1e-5)


def test_whisper_hears_a_sound_beyond_its_window():
    small = {"d_model": 8, "encoder_layers": 1, "decoder_layers": 1, "encoder_ffn_dim": 8, "decoder_ffn_dim": 8}
    small |= {"vocab_size": 9, "pad_token_id": 0, "encoder_attention_heads": 2, "decoder_attention_heads": 2}
    torch.manual_seed(0)
    network = transformers.WhisperModel(transformers.WhisperConfig(**small, max_source_positions=50)).eval()
    processor = transformers.WhisperFeatureExtractor(chunk_length=1)
    network.save_pretrained("model"), processor.save_pretrained("model")
    halves = np.random.default_rng(0).normal(0, [[0.001], [0.3]], (2, 16000)).astype(np.float32)
    inputs = processor([*halves], sampling_rate=16000, return_tensors="pt")["input_features"]
    expected = network.encoder(inputs).last_hidden_state.mean((0, 1)).detach()
    np.testing.assert_allclose(hub.Pretrained("./model").features([halves.ravel()], 16000)[0], expected, atol=1e-6)
