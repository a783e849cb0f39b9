"""Features of pretrained networks: tiny networks with random weights, saved as the hub stores them."""

import dataclasses
import json
import shutil

import numpy as np
import pytest
from flax import nnx
from PIL import Image
from testlib.commands import call, one_line
from testlib.records import plain_record

import ddjax
from ddjax.cli import features
from ddjax.data import load_dataset
from ddjax.errors import InputError
from ddjax.experiments.construction.inputs import device_groups, load_device_dataset
from ddjax.models import build_model

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
RNG = np.random.default_rng(0)
SMALL = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
TEXTS = ["a cat", "the cat saw a dog", "dog", "a dog and the cat and the dog", "cat cat", "the dog"]


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """A folder with networks for texts, images and sounds."""
    folder = tmp_path_factory.mktemp("models")
    torch.manual_seed(0)
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "the", "and", "cat", "dog"]
    (folder / "vocab.txt").write_text("\n".join(words), "utf-8")
    text = transformers.BertModel(transformers.BertConfig(vocab_size=len(words), **SMALL))
    text.save_pretrained(folder / "text")
    transformers.BertTokenizer(str(folder / "vocab.txt")).save_pretrained(folder / "text")
    parts = [{"type": f"sentence_transformers.models.{name}", "path": name} for name in ("Pooling", "Normalize")]
    (folder / "text/modules.json").write_text(json.dumps(parts), "utf-8")
    (folder / "text/Pooling").mkdir()
    (folder / "text/Pooling/config.json").write_text(json.dumps({"pooling_mode_mean_tokens": True}), "utf-8")
    image = transformers.Dinov2Model(transformers.Dinov2Config(image_size=28, patch_size=14, **SMALL))
    with torch.no_grad():
        for tensor in image.parameters():  # so large that the features depend on the pixels
            tensor.normal_(0, 0.5)
    image.save_pretrained(folder / "image")
    sizes = {"size": {"shortest_edge": 32}, "crop_size": {"height": 28, "width": 28}}
    transformers.BitImageProcessorPil(**sizes).save_pretrained(folder / "image")
    small = {"d_model": 8, "encoder_layers": 1, "decoder_layers": 1, "encoder_ffn_dim": 8, "decoder_ffn_dim": 8}
    small |= {"vocab_size": 9, "pad_token_id": 0, "encoder_attention_heads": 2, "decoder_attention_heads": 2}
    sound = transformers.WhisperModel(transformers.WhisperConfig(**small))
    sound.save_pretrained(folder / "sound")
    transformers.WhisperFeatureExtractor().save_pretrained(folder / "sound")
    return folder


def compute(*arguments):
    """The exit code of features.py with these arguments."""
    return features.main(["features.py", *map(str, arguments)])


def test_texts_of_several_authors(tmp_path, models, capsys):
    authors, moods = np.array(["ann", "bob", "ann", "eve", "bob", "eve"]), np.array(["sad", "glad"] * 3)
    np.savez(tmp_path / "data", x_train=TEXTS, y_train=moods, x_test=TEXTS[:2], y_test=moods[:2], owner=authors)
    assert compute(models / "text", tmp_path / "data.npz", f"--output={tmp_path}/features.npz") == 0
    said = capsys.readouterr().out
    assert "6 texts for training and 2 for testing, 2 classes, 3 owners\n" in said
    assert "hashed" not in said  # as texts are for other models
    before, after = (load_dataset(str(tmp_path / name)) for name in ("data.npz", "features.npz"))
    assert (after.classes, after.owners) == (before.classes, before.owners)
    for name in ("y_train", "y_test", "owner"):
        np.testing.assert_array_equal(getattr(after, name), getattr(before, name))
    tokenizer = transformers.AutoTokenizer.from_pretrained(models / "text")
    network = transformers.AutoModel.from_pretrained(models / "text").eval()
    for text, row in zip(TEXTS, after.x_train, strict=True):
        with torch.no_grad():  # alone, so that nothing is padded
            mean = network(**tokenizer(text, return_tensors="pt")).last_hidden_state[0].mean(0).numpy()
        np.testing.assert_allclose(row, mean / np.linalg.norm(mean), atol=1e-6)
    np.testing.assert_allclose(after.x_test, after.x_train[:2], atol=1e-6)


def test_images_in_any_form(tmp_path, models):
    pixels, y = RNG.integers(0, 256, (6, 32, 40, 3), np.uint8), np.arange(6) % 2
    for name, x in (("bytes", pixels), ("parts", pixels / 255), ("first", np.moveaxis(pixels, 3, 1))):
        np.savez(tmp_path / name, x_train=x, y_train=y, x_test=x, y_test=y)
    for split in ("train", "test"):
        for row, image in enumerate(pixels):
            (folder := tmp_path / f"files/{split}/{y[row]}").mkdir(parents=True, exist_ok=True)
            Image.fromarray(image).save(folder / f"{row}.png")
        Image.fromarray(pixels[0, :20]).save(folder / "small.png")  # another size
    processor = transformers.AutoImageProcessor.from_pretrained(models / "image")
    network = transformers.AutoModel.from_pretrained(models / "image").eval()
    with torch.no_grad():
        inputs = processor([*map(Image.fromarray, pixels)], return_tensors="pt")
        token = network(**inputs).last_hidden_state[:, 0].numpy()
    for name in ("bytes.npz", "parts.npz", "first.npz", "files"):
        output = tmp_path / f"{name}_features.npz"
        assert compute(models / "image", tmp_path / name, f"--output={output}") == 0
        x = np.load(output)["x_test"]
        expected = token[[0, 2, 4, 1, 3, 5]] if name == "files" else token
        np.testing.assert_allclose(x[:6], expected, atol=1e-5)


@pytest.mark.second_tier("integration")
def test_silence_after_a_sound_changes_nothing(tmp_path, models):
    sounds = RNG.normal(0, 0.1, (4, 8000)).astype(np.float32)
    sounds[:, 3200:] = 0
    for name, x in (("long", sounds), ("short", sounds[:, :3200])):
        np.savez(tmp_path / name, x_train=x, y_train=[0, 1, 0, 1], x_test=x, y_test=[0, 1, 0, 1], sample_rate=8000)
        assert compute(models / "sound", tmp_path / f"{name}.npz", f"--output={tmp_path}/{name}_features.npz") == 0
    long, short = (np.load(tmp_path / f"{name}_features.npz")["x_train"] for name in ("long", "short"))
    np.testing.assert_array_equal(long, short)
    assert np.ptp(long, axis=0).min() > 0


NETWORKS = """
import torch

class Stop(torch.nn.Module):
    def forward(self, x):
        raise KeyboardInterrupt

class Colours(torch.nn.Module):
    def forward(self, x):
        return x.mean((2, 3))
"""


def test_networks_of_a_file_and_mistakes(tmp_path, models, capsys):
    pixels, y = RNG.integers(0, 256, (6, 32, 32, 3), np.uint8), np.arange(6) % 2
    np.savez(tmp_path / "images", x_train=pixels, y_train=y, x_test=pixels, y_test=y)
    np.savez(tmp_path / "rows", x_train=pixels[:, 0, 0], y_train=y, x_test=pixels[:, 0, 0], y_test=y)
    (tmp_path / "net.py").write_text(NETWORKS, "utf-8")
    (tmp_path / "new").mkdir()
    images, flags = tmp_path / "images.npz", (f"--include={tmp_path}/net.py", f"--output={tmp_path}/new/features.npz")
    assert compute("Stop", images, *flags) == 130
    capsys.readouterr()
    for model, data, message in (
        ("Colour", images, "did you mean 'Colours'?"),
        ("mlp", images, "'mlp' is not pretrained"),
        (models / "text", images, "takes texts, but the data are images"),
        (models / "image", tmp_path / "rows.npz", "takes images, but the data are rows of numbers"),
        (models / "missing", images, "there is no file"),
        (tmp_path / "new", images, "cannot be loaded"),
    ):
        assert compute(model, data, *flags) == 2
        assert message in one_line(capsys)
    assert not [*(tmp_path / "new").iterdir()]
    assert compute("Colours", images, *flags) == 0
    np.testing.assert_allclose(np.load(tmp_path / "new/features.npz")["x_train"], pixels.mean((1, 2)) / 255, atol=1e-6)
    assert compute("Colours", images, *flags) == 2
    assert "exists; name a new file" in one_line(capsys)


@pytest.mark.second_tier("integration")
def test_each_model_reads_its_own_tokens(tmp_path, models):
    shutil.copytree(models / "text", models / "other")
    (tmp_path / "vocab.txt").write_text(
        "\n".join(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "dog", "cat", "a"]), "utf-8"
    )
    transformers.BertTokenizer(str(tmp_path / "vocab.txt")).save_pretrained(models / "other")
    y = np.arange(24) % 2
    np.savez(tmp_path / "texts", x_train=TEXTS * 4, y_train=y, x_test=TEXTS, y_test=y[:6])
    names = [str(models / "text"), str(models / "other")]
    settings = plain_record(dataset=f"{tmp_path}/texts.npz", models=f"{names[0]}:2+linear:1+{names[1]}:1", devices=4)
    dataset, words = load_device_dataset(settings), load_dataset(settings.dataset)
    ids = [transformers.AutoTokenizer.from_pretrained(name)(TEXTS)["input_ids"] for name in names]
    width = max(map(len, ids[0]))
    expected = [np.array([np.pad(np.add(text, 1), (0, width - len(text))) for text in part]) for part in ids]
    expected.insert(1, np.pad(words.x_test, ((0, 0), (0, width - words.x_test.shape[1]))))
    np.testing.assert_array_equal(dataset.x_test, np.concatenate(expected, 1))
    assert [group.view.to_numbers() for group in device_groups(settings)] == [(0, 3), (1, 3), (2, 3)]
    alone, among = (
        build_model(names[1], shape, 2, tokens=True, view=view, adapters="lora:2")(nnx.Rngs(0))
        for shape, view in (((width,), (0, 1)), ((3 * width,), (2, 3)))
    )
    alone.eval(), among.eval()
    np.testing.assert_allclose(among(dataset.x_test), alone(expected[2]), rtol=1e-5)
    with pytest.raises(InputError, match="read the same tokens"):
        load_device_dataset(dataclasses.replace(settings, reference_dataset="noise"))


@pytest.mark.second_tier("integration")
def test_devices_train_a_pretrained_network_further(tmp_path, models, capsys):
    y = np.arange(24) % 2
    np.savez(tmp_path / "texts", x_train=TEXTS * 4, y_train=y, x_test=TEXTS, y_test=y[:6])
    pixels = RNG.integers(0, 256, (24, 28, 28), np.uint8)
    np.savez(tmp_path / "images", x_train=pixels, y_train=y, x_test=pixels[:6], y_test=y[:6])
    flags = ["--devices=4", "--rounds=1", "--partition=iid", "--learning_rate=1e-9", "--algorithm=dsgd"]
    for kind, inputs in (("text", TEXTS), ("image", pixels[:6])):
        out, data = tmp_path / f"{kind}_run", tmp_path / f"{kind}s.npz"
        assert call(*flags, f"--models={models / kind}", f"--dataset={data}", f"--output_dir={out}") == 0
        run, network = ddjax.load_run(out), transformers.AutoModel.from_pretrained(models / kind).eval()
        weights = run.state_dict(0)
        for name, start in network.named_parameters():
            np.testing.assert_allclose(weights.pop(f"network.{name}"), start.detach(), atol=1e-4)
        with torch.no_grad():
            if kind == "text":
                tokenizer = transformers.AutoTokenizer.from_pretrained(models / kind)
                hidden = [network(**tokenizer(text, return_tensors="pt")).last_hidden_state[0] for text in TEXTS]
                vectors = torch.stack([tokens.mean(0) for tokens in hidden])
            else:
                mean, deviation = (
                    torch.tensor(v)[:, None, None] for v in ([0.481, 0.458, 0.408], [0.269, 0.261, 0.276])
                )
                x = (torch.from_numpy(inputs)[:, None] / 255 - mean) / deviation
                vectors = network(pixel_values=x).last_hidden_state[:, 0]
            expected = (vectors @ weights["out.weight"].T + weights["out.bias"]).softmax(1)
        np.testing.assert_allclose(run.models[0](inputs), expected, atol=1e-4)
    capsys.readouterr()
    assert call(*flags, f"--models={models / 'text'}", f"--dataset={tmp_path}/images.npz") == 2
    assert "takes texts, but" in one_line(capsys)


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["text", "image", "sound"])
def test_a_run_on_features_predicts_raw_examples(tmp_path, models, kind):
    x = {
        "text": np.array(TEXTS),
        "image": RNG.integers(0, 256, (6, 32, 40, 3), np.uint8),
        "sound": RNG.integers(-9999, 9999, (6, 2000), np.int16),
    }[kind]
    y, raw, output = np.arange(6) % 2, tmp_path / "raw.npz", tmp_path / "features.npz"
    np.savez(raw, x_train=x, y_train=y, x_test=x[:3], y_test=y[:3], sample_rate=8000 * (kind == "sound"))
    assert compute(models / kind, raw, f"--output={output}") == 0
    settings = {"algorithm": "local", "devices": 1, "partition": "iid", "models": "linear", "rounds": 0}
    ddjax.train(dataset=output, extra_test=raw, output_dir=tmp_path / "run", verbose=False, **settings)
    run = ddjax.load_run(tmp_path / "run")
    for data in (x[:3], raw):
        np.testing.assert_allclose(run.examples(data), run.examples(output), atol=1e-4)
    with pytest.raises(ddjax.InputError, match=r"or their features \[examples, 8\], but got \[3\]"):
        run.predict([1, 2, 3])
