"""TensorFlow Datasets: its own builders prepare datasets, which are read back without TensorFlow."""

import importlib.util
import io
import json
import shutil
import struct
import sys
from concurrent.futures import ThreadPoolExecutor

import google_crc32c
import numpy as np
import pytest
import requests
from PIL import Image

from ddjax.backend.memo import Memo, share_results
from ddjax.data import load_dataset
from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.extensions.media.audio import log_mel
from ddjax.extensions.readers.tfds.keys import _expand_groups
from ddjax.extensions.readers.tfds.records import read_records

tfds = pytest.importorskip("tensorflow_datasets")
FORMAT = "array_record" if importlib.util.find_spec("array_record") else "parquet"
RNG = np.random.default_rng(0)
SPEAKERS = ("ann", "bob", "eve")


def png(array):
    """A file with a palette, which holds all colours of so small an image."""
    colours, indices = np.unique(array.reshape(-1, 3), axis=0, return_inverse=True)
    image = Image.fromarray(indices.reshape(array.shape[:2]).astype(np.uint8))
    image.putpalette(colours.tobytes())
    file = io.BytesIO()
    image.save(file, "png")
    file.seek(0)
    return file


def example(number):
    return {
        "image": RNG.integers(0, 256, (6, 5, 3), np.uint8),
        "text": f"word{number % 7} is number {number}",
        "vector": RNG.normal(size=3).astype(np.float32),
        "size": number,
        "sound": RNG.integers(-9999, 9999, 600 + number % 3).astype(np.int64),
        "label": number % 4,
        "amount": np.float32(number / 3 + 0.1),
        "speaker": SPEAKERS[number % 3],
        "traits": {"tall": bool(number % 2), "mass": np.float32(number or np.nan)},
        "ragged": RNG.normal(size=(1 + number % 2,)).astype(np.float32),
    }


EXAMPLES = {"train": [example(i) for i in range(40)], "test": [example(i) for i in range(12)]}
EXAMPLES["hidden"] = [each | {"label": -1} for each in EXAMPLES["test"]]
EXAMPLES["partly"] = EXAMPLES["hidden"] + EXAMPLES["train"]
NAMES = ["zebra", "ant", "cat", "dog"]  # not in alphabetical order


def builder(name, splits, supervised):
    f = tfds.features
    features = {
        "image": f.Image(shape=(6, 5, 3)),
        "text": f.Text(),
        "vector": f.Tensor(shape=(3,), dtype=np.float32),
        "size": f.Scalar(dtype=np.int64),
        "sound": f.Tensor(shape=(None,), dtype=np.int64),
        "label": f.ClassLabel(names=NAMES),
        "amount": f.Scalar(dtype=np.float32),
        "speaker": f.Text(),
        "traits": {"tall": np.bool_, "mass": np.float32},
        "ragged": f.Tensor(shape=(None,), dtype=np.float32),
    }

    def info(self):
        return tfds.core.DatasetInfo(builder=self, features=f.FeaturesDict(features), supervised_keys=supervised)

    def generate(self, examples):
        for number, each in enumerate(examples):
            yield number, each | {"image": png(each["image"])}

    body = {
        "VERSION": tfds.core.Version("1.0.0"),
        "_info": info,
        "_split_generators": lambda self, manager: {
            name: self._generate_examples(EXAMPLES[source]) for name, source in splits.items()
        },
        "_generate_examples": generate,
        "pkg_dir_path": None,
    }
    return type(name, (tfds.core.GeneratorBasedBuilder,), body)


def write_tfrecord(path, examples):
    """TFDS needs TensorFlow to write this format."""
    with open(path, "wb") as file:
        for _, record in examples:
            for part in (struct.pack("<Q", len(record)), record):
                high, low = divmod(google_crc32c.value(part), 2**15)
                file.write(part + struct.pack("<I", (high + low * 2**17 + 0xA282EAD8) % 2**32))


@pytest.fixture(scope="module", autouse=True)
def _offline():
    def refuse(url, **options):
        raise requests.ConnectionError

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tfds.core.utils.gcs_utils, "_is_gcs_disabled", True)
        patch.setattr(tfds.core.file_adapters.TfRecordFileAdapter, "write_examples", staticmethod(write_tfrecord))
        patch.setattr(requests, "head", refuse)
        yield


@pytest.fixture(scope="session")
def builders():
    """TFDS registers a name only once, but a worker may return to this module."""
    both = {"train": "train", "test": "test"}
    keys = ("image", "label")
    return [
        builder("Pictures", both, keys),
        builder("Single", {"test": "train"}, keys),
        builder("Unsaid", both, None),
        builder("Hidden", {"train": "train", "test": "hidden", "validation_matched": "test"}, keys),
        builder("Partly", {"train": "partly", "test": "test"}, keys),
    ]


@pytest.fixture(scope="module")
def folder(builders, tmp_path_factory):
    out = tmp_path_factory.mktemp("tfds")
    for make in builders:
        make(data_dir=out, file_format="tfrecord").download_and_prepare()
    return str(out)


def load(folder, name="unsaid", **options):
    return load_dataset(f"tfds:{name}", data_dir=folder, **options)


def kept(key, split="train"):
    return [each[key] for each in EXAMPLES[split]]


def in_order(found, expected):
    """Whether the sets of rows are equal; TensorFlow Datasets shuffles rows when it prepares them."""
    found, expected = (sorted(np.asarray(row).tobytes() for row in rows) for rows in (found, expected))
    assert found == expected


@pytest.mark.second_tier("extensions")
def test_images_by_supervised_keys(folder):
    dataset = load(folder, "pictures")
    in_order(dataset.x_train, kept("image"))
    in_order(dataset.x_test, kept("image", "test"))
    assert dataset.classes == tuple(NAMES)
    labels = {each["image"].tobytes(): each["label"] for each in EXAMPLES["train"]}
    assert [labels[image.tobytes()] for image in dataset.x_train] == dataset.y_train.tolist()
    assert "tensorflow" not in sys.modules


def test_a_version_a_split_or_a_path_can_be_named(folder):
    in_order(load(folder, "hidden:test", unlabeled=True).x_train, kept("image", "test"))
    in_order(load_dataset(f"{folder}/pictures").x_train, kept("image"))
    in_order(load(folder, "pictures:1.0.0").x_train, kept("image"))


def test_a_missing_test_split_is_drawn_by_the_seed(folder):
    first, again, other = (load(folder, "single", seed=seed) for seed in (0, 0, 1))
    assert (len(first.y_train), len(first.y_test)) == (32, 8)
    in_order([*first.x_train, *first.x_test], kept("image"))
    np.testing.assert_array_equal(first.x_test, again.x_test)
    assert not np.array_equal(first.x_test, other.x_test)
    assert "there is no test set" in first.notes[1]


def test_numbers_texts_sounds_and_a_table(folder):
    numbers = load(folder, input_key="vector", target_key="amount")
    in_order(numbers.x_train, kept("vector"))
    assert numbers.y_train.shape == (40, 1)
    texts = load(folder, input_key="text", target_key="label")
    assert texts.tokens
    assert texts.x_train.shape == (40, 4)
    table = load(folder, input_key="vector+size+label", target_key="speaker", keep_columns="size")
    assert table.x_train.shape == (40, 3 + 1 + 4)
    assert table.classes == SPEAKERS
    assert [column.kind for column in table.columns] == ["number"] * 4 + ["category"]
    nested = load(folder, input_key="traits/mass+size", target_key="traits/tall", keep_columns="size")
    np.testing.assert_array_equal(nested.y_train, nested.x_train[:, 1] % 2)
    assert nested.columns[0].filled == 20
    sounds = load(folder, input_key="sound", target_key="label", sample_rate=8000)
    in_order(sounds.x_train.round(3), log_mel(np.array([sound[:600] for sound in kept("sound")]), 8000).round(3))


def test_hidden_labels_are_no_class(folder):
    dataset = load(folder, "hidden")
    in_order(dataset.x_test, kept("image", "test"))
    assert dataset.notes[1:] == ("the split 'test' has no labels", "the test set is tfds:hidden (validation_matched)")
    partly = load(folder, "partly", needs_test_set=False)
    in_order(partly.x_train, kept("image"))
    assert "12 of 52 examples of tfds:partly have no label" in partly.notes[0]
    in_order(load(folder, "partly", unlabeled=True).x_train, kept("image", "partly"))


def test_owners_are_a_feature(folder):
    dataset = load(folder, "pictures", owner_key="speaker")
    assert dataset.owners == SPEAKERS
    speakers = {each["image"].tobytes(): each["speaker"] for each in EXAMPLES["train"]}
    assert [speakers[x.tobytes()] for x in dataset.x_train] == [dataset.owners[owner] for owner in dataset.owner]


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("unsaid", {"ignore_columns": "image"}, r"set --input_key.*; it has .*vector \(tensor\)"),
        ("unsaid", {"input_key": "imag", "target_key": "label"}, "did you mean 'image'"),
        ("unsaid:tset", {}, "did you mean 'test'"),
        ("unsaid", {"input_key": "label", "target_key": "label"}, "both an input and the target"),
        ("unsaid", {"input_key": "ragged", "target_key": "label"}, "'ragged' has shape .* must have the same shape"),
        ("unsaid", {"input_key": "text+vector", "target_key": "label"}, "'text' has 40 different texts"),
        ("pictures", {"owner_key": "speakr"}, "did you mean 'speaker'"),
        ("mnist", {}, "tfds:mnist is not in .* cannot be reached"),
        ("no_such_data", {}, "TensorFlow Datasets does not know it either"),
        ("pictures:7.0.0", {}, "cannot be loaded at version 7.0.0, only: 1.0.0"),
    ],
)
def test_what_does_not_fit_is_refused_with_its_remedy(folder, name, options, message):
    with pytest.raises(InputError, match=message):
        load(folder, name, **options)


def test_a_prepared_dataset_cannot_name_code_to_import(tmp_path, monkeypatch):
    (folder := tmp_path / "foreign/1.0.0").mkdir(parents=True)
    (folder / "features.json").write_text('{"pythonClassName": "foreign_code.Feature"}', "utf-8")
    (folder / "dataset_info.json").write_text('{"name": "foreign", "version": "1.0.0"}', "utf-8")
    (tmp_path / "foreign_code.py").write_text("", "utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(InputError):
        load_dataset("tfds:foreign", data_dir=str(tmp_path))
    assert "foreign_code" not in sys.modules


@pytest.mark.parametrize("file_format", dict.fromkeys(["tfrecord", "parquet", FORMAT]))
def test_each_format_is_read_and_a_damaged_shard_is_named(tmp_path, file_format):
    small = builder(f"small_{file_format}", {"train": "train", "test": "test"}, ("vector", "label"))
    small(data_dir=tmp_path, file_format=file_format).download_and_prepare()
    in_order(load(str(tmp_path), small.name).x_train, kept("vector"))
    (shard,) = tmp_path.glob("*/*/*-train.*")
    content = bytearray(shard.read_bytes())
    content[-1 if file_format == "parquet" else 999] ^= 1  # TFDS writes Parquet without checksums
    for damaged in (content, content[:500], b""):
        shard.write_bytes(damaged)
        with pytest.raises(InputError, match=f"{shard.name} is damaged"):
            load(str(tmp_path), small.name)
    shard.unlink()
    with pytest.raises(InputError, match=f"{shard.name} is missing"):
        load(str(tmp_path), small.name)


@pytest.mark.skipif(FORMAT == "parquet", reason="preparing needs TensorFlow where ArrayRecord has no build")
def test_tasks_that_start_together_prepare_a_dataset_once(tmp_path, capsys):
    builder("Fresh", {"train": "train", "test": "test"}, ("vector", "label"))
    with ThreadPoolExecutor(2) as pool:
        for dataset in pool.map(lambda _: load(str(tmp_path), "fresh"), range(2)):
            in_order(dataset.x_train, kept("vector"))
    assert capsys.readouterr().err.count("preparing tfds:fresh") == 1


def test_the_seeds_of_a_sweep_share_one_reading(folder, monkeypatch):
    with share_results(Memo(1e9)):
        first = load(folder, "single")
        monkeypatch.setattr("ddjax.extensions.readers.tfds.decoding.read_records", None)
        second = load(folder, "single", seed=1)
    in_order([*first.x_train, *first.x_test], [*second.x_train, *second.x_test])


@pytest.mark.second_tier("extensions")
def test_other_sources_serve_as_reference_set_and_extra_test(folder, tmp_path):
    copy = shutil.copytree(f"{folder}/pictures/1.0.0", tmp_path / "numbered")
    (copy / "label.labels.txt").unlink()
    label = {"type": "tensorflow_datasets.ClassLabel", "content": {"num_classes": 4}}  # as TFDS 4.0 wrote it
    image = {"type": "tensorflow_datasets.Image", "content": {"shape": [None, None, 3], "dtype": "uint8"}}
    (copy / "features.json").write_text(
        json.dumps({"type": "FeaturesDict", "content": {"image": image, "label": label}}), "utf-8"
    )
    settings = {"dataset": f"{folder}/pictures", "devices": 2, "models": "linear", "extra_test": copy, "image_size": 8}
    with pytest.raises(InputError, match="consists of test or validation inputs"):
        build(**settings, reference_dataset="tfds:hidden:test", data_dir=folder, reference_size=12)
    problem = build(**settings).problem
    in_order(*(np.c_[np.asarray(x)[:, 0, 0], y] for x, y in (problem.extra_test, (problem.x_test, problem.y_test))))


def test_parquet_that_lacks_examples_is_refused(tmp_path):
    tfds.core.file_adapters.ParquetFileAdapter.write_examples(tmp_path / "shard", [(0, b"x")] * 140)
    with pytest.raises(InputError, match="lack examples"):
        [*read_records(tmp_path / "shard", 240, "parquet")]


def test_a_feature_is_no_group_of_the_features_that_begin_with_its_name():
    features = dict.fromkeys(["image", "image/filename", "traits/mass", "traits/tall"])
    assert _expand_groups(["image", "traits"], features) == ["image", "traits/mass", "traits/tall"]
