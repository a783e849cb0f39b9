"""Folders of photos, recordings and texts, and tables that name their files."""

import json

import jax
import numpy as np
import pandas as pd
import pytest
import soundfile
from PIL import Image

from ddjax import InputError, load_dataset
from ddjax.backend import host
from ddjax.data import ReadOptions
from ddjax.data.new_examples import read_extra_test, read_new_examples, read_reference
from ddjax.data.preprocessing.transform import describe_unscaled

BRIGHTNESS = {"cat": 40, "dog": 120, "train": 200}


def write_photos(root, *patterns, size=(6, 6), mode="L"):
    """Write two photos per class and pattern, whose brightness tells the class; return their names and classes."""
    rows = []
    for pattern in patterns:
        for number, name in enumerate([*BRIGHTNESS] * 2):
            path = root / pattern.format(name, number) / f"{number}.png"
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.new("L", size, BRIGHTNESS[name]).convert(mode).save(path)
            rows.append((path.relative_to(root).as_posix(), name))
    return pd.DataFrame(rows, columns=["file_name", "label"])


def assert_labels_match(data):
    for x, y in ((data.x_train, data.y_train), (data.x_test, data.y_test)):
        assert [image.mean() for image in x] == [BRIGHTNESS[data.classes[label]] for label in y]


def describe(data):
    return describe_unscaled(data) | {"classes": data.classes}


@pytest.mark.parametrize(
    ("patterns", "owners", "tests"),
    [
        ("client_1/{} client_2/{}", ("client_1", "client_2"), 2),
        ("client_{1}/{0} client_1{1}/{0} test/{}", 12, 6),
        ("domain_a/images/{} domain_b/images/{}", ("domain_a", "domain_b"), 2),
        ("site_1/train/{} site_1/test/{} site_2/train/{} site_2/test/{}", ("site_1", "site_2"), 12),
        ("seg_train/seg_train/{} seg_test/seg_test/{} seg_pred/seg_pred", (), 6),
        ("train/{}/images val/{} test/images", (), 6),
        ("train/{} train/unsup test/{}", (), 6),
        ("train/{}/batch_1 train/{}/batch_2", (), 2),
        ("{}/training {}/testing", (), 6),
    ],
)
def test_the_classes_are_found_on_any_level(tmp_path, patterns, owners, tests):
    write_photos(tmp_path, *patterns.split())
    (tmp_path / "README.txt").write_text("Photos.", "utf-8")
    data = load_dataset(tmp_path)
    assert_labels_match(data)
    assert owners in (data.owners, len(data.owners))
    assert len(data.y_test) == tests


def test_target_column_selects_another_level(tmp_path):
    write_photos(tmp_path, "art/{}", "photo/{}")
    assert load_dataset(tmp_path, target_column=1).classes == ("art", "photo")
    assert load_dataset(tmp_path, target_column=-1).classes == (*BRIGHTNESS,)
    with pytest.raises(InputError, match=r"use 1 \(art, photo\) or 2"):
        load_dataset(tmp_path, target_column="label")


@pytest.mark.parametrize("pattern", ["^$", "^images/", r"^images/|\.png$"])
def test_a_table_names_files(tmp_path, pattern):
    table = write_photos(tmp_path, "images")
    table = table.assign(file_name=table.file_name.str.replace(pattern, "", regex=True))
    pd.concat([table, table[:3]]).to_csv(tmp_path / "labels.csv", index=False)
    assert_labels_match(load_dataset(tmp_path / "labels.csv"))
    assert_labels_match(load_dataset(tmp_path))
    (tmp_path / "images/4.png").unlink()
    with pytest.raises(InputError, match=r"4\.png' on line 6 does not exist"):
        load_dataset(tmp_path)


def test_further_images_follow_the_training_images(tmp_path):
    write_photos(tmp_path / "own", "site_a/{}", size=(9, 7), mode="RGB")
    write_photos(tmp_path / "own", "site_b/{}")
    assert load_dataset(tmp_path / "own").x_train.shape[1:] == (32, 32, 3)
    data = load_dataset(tmp_path / "own", image_size=8)
    assert_labels_match(data)
    write_photos(tmp_path / "other", "{}", size=(20, 11))
    np.savez(tmp_path / "other.npz", x=np.full((6, 5, 5), 40, np.uint8), y=["cat"] * 6)
    for path in (tmp_path / "other/cat", tmp_path / "other.npz"):
        np.testing.assert_array_equal(read_reference(str(path), data).x_train[0], np.full((8, 8, 3), 40))
        np.testing.assert_array_equal(
            read_new_examples(path, describe(data), ReadOptions()).x[0], np.full((8, 8, 3), 40)
        )
    x, y, _ = read_extra_test(tmp_path / "other", describe(data), ReadOptions())
    assert_labels_match(data._replace(x_test=x, y_test=y))


def test_arrays_are_resized_as_jax_resizes_them():
    x = np.random.default_rng(0).random((6, 10, 12, 2), np.float32)
    data = load_dataset((x, [0, 1] * 3) * 2, image_size=5)
    np.testing.assert_allclose(data.x_train, jax.image.resize(x, (6, 5, 5, 2), "linear"), atol=1e-5)


def test_images_that_cannot_fit_are_refused_before_they_are_decoded(tmp_path, monkeypatch):
    write_photos(tmp_path, "site_a/{}", "site_b/{}", size=(100, 100))
    monkeypatch.setattr(host, "available_host_memory", lambda: 50_000)
    with pytest.raises(InputError, match="smaller --image_size"):
        load_dataset(tmp_path)
    assert_labels_match(load_dataset(tmp_path, image_size=8))


def test_recordings_keep_their_pitch_in_any_format(tmp_path):
    formats = [("wav", 8000, 1), ("flac", 16000, 2), ("ogg", 22050, 1), ("mp3", 44100, 2), ("WAV", 8000, 2)]
    for hertz in (400, 1200):
        (tmp_path / str(hertz)).mkdir()
        for number, (suffix, rate, channels) in enumerate(formats):
            tone = np.sin(2 * np.pi * hertz * np.arange(rate // (2 + number)) / rate) / 2
            soundfile.write(tmp_path / f"{hertz}/{number}.{suffix}", np.tile(tone[:, None], channels), rate)
    data = load_dataset(tmp_path)
    peaks = np.abs(np.fft.rfft(data.raw.train, 8000)).argmax(1)
    np.testing.assert_allclose(peaks, np.array([400, 1200])[data.y_train], atol=2)
    (new,) = read_new_examples(tmp_path / "400/1.flac", describe(data), ReadOptions()).x
    assert any(np.allclose(new, x, atol=1e-3) for x in (*data.x_train, *data.x_test))
    (damaged := tmp_path / "400/0.wav").write_bytes(damaged.read_bytes()[:999])
    with pytest.raises(InputError, match=r"0\.wav is truncated"):
        load_dataset(tmp_path)


def test_a_folder_of_texts_equals_its_table(tmp_path):
    rows = [(label, f"café no. {n},\nwhich is {label}") for label in ("bad", "good") for n in range(5)]
    for number, (label, text) in enumerate(rows):
        (tmp_path / "texts" / label).mkdir(parents=True, exist_ok=True)
        (tmp_path / "texts" / label / f"{number}.txt").write_text(text, "cp1252")
    data = load_dataset(tmp_path / "texts", encoding="cp1252")
    for header in (["label", "review"], False):
        pd.DataFrame(rows).to_csv(tmp_path / "texts.csv", index=False, header=header)
        np.testing.assert_equal(load_dataset(tmp_path / "texts.csv")[:4], data[:4])
    new = read_new_examples(tmp_path / "texts/bad", describe(data), ReadOptions(encoding="cp1252"))
    assert new.names == [f"{number}.txt" for number in range(5)]
    assert load_dataset(tmp_path / "texts", encoding="cp1252", task="next_token").next_token
    with pytest.raises(InputError, match=r"0\.txt .* set --encoding"):
        load_dataset(tmp_path / "texts")


@pytest.mark.parametrize("row", ["{y},{n},.5", "{y} {n}  .5 ", "class {y},{n},.5", "{y},{n},name{n}x"])
def test_a_table_without_a_header_loses_no_row(tmp_path, row):
    (tmp_path / "uci.data").write_text("\n".join(row.format(y=n % 2, n=n + 5) for n in range(20)), "utf-8")
    options = {"target_column": "1", "ignore_columns": "3"}
    data = load_dataset(tmp_path / "uci.data", **options)
    assert sorted([*data.x_train[:, 0], *data.x_test[:, 0]]) == [*range(5, 25)]
    (tmp_path / "new.data").write_text("7,.5\n", "utf-8")
    assert read_new_examples(tmp_path / "new.data", describe(data), ReadOptions(**options)).x.tolist() == [[7]]
    with pytest.raises(InputError, match="has no header"):
        load_dataset(tmp_path / "uci.data")


def test_the_archives_of_medmnist_and_leaf(tmp_path):
    x = np.random.default_rng(0).integers(256, size=(10, 28, 28), dtype=np.uint8)
    y = np.arange(10) % 2
    np.savez(tmp_path / "med.npz", train_images=x, train_labels=y[:, None], test_images=x[:2], test_labels=y[:2, None])
    np.testing.assert_equal(load_dataset(tmp_path / "med.npz")[:4], (x, y, x[:2], y[:2]))

    def load_leaf(x, y):
        (tmp_path / "leaf.json").write_text(json.dumps({"users": ["a"], "user_data": {"a": {"x": x, "y": y}}}), "utf-8")
        return load_dataset(tmp_path / "leaf.json", needs_test_set=False)

    np.testing.assert_array_equal(load_leaf((x.reshape(10, -1) / 256).tolist(), y.tolist()).x_train, x / 256)
    text = load_leaf(["a " * 40, " a" * 40] * 5, ["a", " "] * 5)
    assert text.classes == ("a", "space")
    np.testing.assert_array_equal(text.x_train[0, 1:], text.x_train[1, :-1])
    assert text.x_train.shape == (10, 80)


def test_one_refusal_names_all_unusable_columns():
    n = np.arange(20)
    columns = {"id": n, "empty": None, "full name": [f"a{k}b" for k in n], "mixed": [*n[1:], "many"], "x": n / 3}
    table = pd.DataFrame(columns | {"y": n % 2})
    with pytest.raises(InputError, match=r"--ignore_columns='id\+full name\+mixed'"):
        load_dataset(table, target_column="y", ignore_columns="id")
