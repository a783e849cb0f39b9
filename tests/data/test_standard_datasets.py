"""Standard datasets by name, on small files with the layouts of torchvision and of the Hugging Face Hub."""

import csv
import hashlib
import http.server
import io
import json
import logging
import os
import pickle
import threading
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from huggingface_hub import constants
from PIL import Image
from pyarrow import parquet
from testlib.commands import FAST, call, one_line, summary

import ddjax
from ddjax.data import digest_dataset, find_dataset
from ddjax.errors import InputError

COMMIT = "1" * 40
CIFAR10_STARTS = ([6, 9, 9, 4], [1, 6, 6, 8], [8, 5, 0, 6], [0, 6, 0, 2], [1, 8, 5, 1])


@pytest.fixture(autouse=True)
def _offline(tmp_path, monkeypatch):
    """No test sees the network, or the files of this machine."""
    monkeypatch.chdir(tmp_path)
    for name in "HOME", "USERPROFILE":
        monkeypatch.setenv(name, str(tmp_path / "home"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)


def cached(repository, file):
    """The path at which the Hub's library keeps a file that it has downloaded."""
    root = Path("cache", "datasets--" + repository.replace("/", "--"))
    path = root / "snapshots" / COMMIT / file
    for folder in (path.parent, root / "refs"):
        folder.mkdir(parents=True, exist_ok=True)
    (root / "refs/main").write_text(COMMIT, "utf-8")
    return path


def write_parquet(path, column, x, names=(), **columns):
    def encode(pixels):
        Image.fromarray(pixels).save(content := io.BytesIO(), "PNG")
        return {"bytes": content.getvalue(), "path": None}

    features = {name: {"names": list(names), "_type": "ClassLabel"} for name in columns}
    metadata = {"huggingface": json.dumps({"info": {"features": features}})}
    path.parent.mkdir(parents=True, exist_ok=True)
    parquet.write_table(pa.table({column: [*map(encode, x)], **columns}, metadata=metadata), path, row_group_size=7)


def make_arrays(name):
    rng, shape = np.random.default_rng(0), (32, 32, 3) if "cifar" in name else (28, 28)
    y = np.concatenate([[*start, *rng.permutation(10)] for start in CIFAR10_STARTS])
    return (
        rng.integers(256, size=(70, *shape), dtype="u1"),
        y,
        rng.integers(256, size=(10, *shape), dtype="u1"),
        y[4:14],
    )


def write_torchvision(name, root):
    x, y, x_test, y_test = make_arrays(name)
    folders = {"mnist": "MNIST/raw", "fashion_mnist": "FashionMNIST/raw", "cifar10": "cifar-10-batches-py"}
    folder = Path(root, folders.get(name, "cifar-100-python"))
    folder.mkdir(parents=True)
    if "mnist" in name:
        files = [f"{split}-{part}-ubyte" for split in ("train", "t10k") for part in ("images-idx3", "labels-idx1")]
        for file, array in zip(files, (x, y, x_test, y_test), strict=True):
            header = bytes([0, 0, 8, array.ndim]) + np.array(array.shape, ">u4").tobytes()
            (folder / file).write_bytes(header + array.astype("u1").tobytes())
        return folder

    def batch(images, labels, key):
        planes = [np.concatenate([image[..., channel].ravel() for channel in range(3)]) for image in images]
        return {"data": np.stack(planes), key: labels.tolist(), "coarse_labels": [0] * len(labels)}

    if name == "cifar10":
        files = {f"data_batch_{n + 1}": batch(x[14 * n :][:14], y[14 * n :][:14], "labels") for n in range(5)}
        files |= {"test_batch": batch(x_test, y_test, "labels"), "batches.meta": {"label_names": [*"abcdefghij"]}}
    else:
        files = {"train": batch(x, y, "fine_labels"), "test": batch(x_test, y_test, "fine_labels")}
        files["meta"] = {"fine_label_names": [*"abcdefghij"], "coarse_label_names": ["z"]}
    for file, content in files.items():
        (folder / file).write_bytes(pickle.dumps(content, 2))
    return folder


MNIST_COMMIT = "77f3279092a1c1579b2250db8eafed0ad422088c"
HUB = {
    "mnist": ("ylecun/mnist", "mnist", "image", "label"),
    "fashion_mnist": ("zalando-datasets/fashion_mnist", "fashion_mnist", "image", "label"),
    "cifar10": ("uoft-cs/cifar10", "plain_text", "img", "label"),
    "cifar100": ("uoft-cs/cifar100", "cifar100", "img", "fine_label"),
}


def write_hub(name, place=cached):
    (repository, folder, images, labels), (x, y, x_test, y_test) = HUB[name], make_arrays(name)
    order = np.arange(70).reshape(5, 14)[[3, 2, 1, 4, 0] if name == "cifar10" else slice(None)].ravel()
    for split, inputs, targets in (("train", x[order], y[order]), ("test", x_test, y_test)):
        path = place(repository, f"{folder}/{split}-00000-of-00001.parquet")
        write_parquet(path, images, inputs, "abcdefghij", **{labels: targets})


def assert_arrays(dataset, name):
    for loaded, expected in zip(dataset[:4], make_arrays(name), strict=True):
        np.testing.assert_array_equal(loaded, expected)


@pytest.mark.parametrize("name", HUB)
def test_all_sources_give_the_same_dataset(name):
    """A run may therefore begin with one source, and be resumed with another."""
    write_hub(name)
    datasets = [ddjax.load_dataset(name), ddjax.load_dataset(name)]  # decoded, and then from the stored pixels
    write_torchvision(name, "data")
    datasets.append(ddjax.load_dataset(name))
    np.savez(name, **dict(zip(("x_train", "y_train", "x_test", "y_test"), make_arrays(name), strict=True)))
    datasets += [ddjax.load_dataset(name), ddjax.load_dataset(f"{name}.npz")]
    for dataset in datasets:
        assert_arrays(dataset, name)
    assert len({digest_dataset(dataset) for dataset in datasets}) == 1
    assert datasets[0].classes == datasets[2].classes
    assert datasets[0].classes[1] == {"mnist": "1", "fashion_mnist": "Trouser"}.get(name, "b")
    assert f"{name} is read from data{os.sep}" in datasets[2].notes[0]
    assert f"{name} is read from {name}.npz" in datasets[3].notes


@pytest.mark.parametrize(
    ("root", "data_dir"),
    [(".", ""), ("home/data", ""), ("datasets/mnist", ""), ("a", "a"), ("a", "a/MNIST"), ("a", "a/MNIST/raw")],
)
def test_the_folder_of_torchvision_is_found(root, data_dir):
    write_torchvision("mnist", root)
    assert_arrays(ddjax.load_dataset("mnist", data_dir=data_dir), "mnist")


def test_a_pickle_of_python_2_is_read():
    """CIFAR's files have byte strings for texts and pixels, and the module names of NumPy 1."""
    folder = write_torchvision("cifar100", ".")
    (folder / "test").write_bytes(
        b"\x80\x02}(U\x04datacnumpy.core.multiarray\n_reconstruct\ncnumpy\nndarray\nK\x00\x85U\x01b\x87R"
        b"(K\x01K\x01M\x00\x0c\x86cnumpy\ndtype\nU\x02u1K\x00K\x01\x87R"
        b"(K\x03U\x01|NNNJ\xff\xff\xff\xffJ\xff\xff\xff\xffK\x00tb\x89T\x00\x0c\x00\x00"
        + bytes([255] * 1024 + [128] * 1024 + [0] * 1024)
        + b"tbU\x0bfine_labels]K\x07au."
    )
    dataset = ddjax.load_dataset("cifar100")
    assert (dataset.x_test == [255, 128, 0]).all()
    assert dataset.y_test.tolist() == [7]


@pytest.mark.parametrize(
    ("content", "message"),
    [(pickle.dumps(Path("a")), "only NumPy arrays"), (b"\x80\x02}", "not a readable"), (b"}.", "cannot be read")],
)
def test_other_pickles_are_refused(content, message):
    (write_torchvision("cifar10", ".") / "data_batch_3").write_bytes(content)
    with pytest.raises(InputError, match=message):
        ddjax.load_dataset("cifar10")


def test_a_path_with_a_standard_name_keeps_its_meaning():
    Path("cifar10").write_text("+1 1:1\n-1 2:1\n" * 10, "utf-8")
    assert find_dataset("cifar10").name == "libsvm"
    assert ddjax.load_dataset("cifar10").x_train.shape == (16, 2)
    write_torchvision("cifar100", "cifar100")  # no reader takes this folder
    assert_arrays(ddjax.load_dataset("cifar100"), "cifar100")


@pytest.mark.parametrize("name", [*HUB, "femnist", "shakespeare"])
def test_without_a_network_one_line_says_what_to_do(name, capsys):
    assert call(f"--dataset={name}", *FAST) == 2
    assert f"{name} is not on this machine, and the Hugging Face Hub cannot be reached" in one_line(capsys)


@pytest.mark.slow
def test_files_are_downloaded_once(tmp_path, monkeypatch, caplog):
    requests = []

    class Hub(http.server.SimpleHTTPRequestHandler):
        def do_HEAD(self):
            return super().do_HEAD() if len(requests) > 1 else self.send_error([503, 429][len(requests)])

        def end_headers(self):
            self.send_header("X-Repo-Commit", MNIST_COMMIT)
            self.send_header("ETag", hashlib.sha1(self.path.encode()).hexdigest())
            if "mnist" not in self.path:
                self.send_header("X-Error-Code", "EntryNotFound")
            super().end_headers()

        def log_message(self, *arguments):
            requests.append(self.command)

    write_hub("mnist", lambda repository, file: Path("hub/datasets", repository, "resolve", MNIST_COMMIT, file))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), partial(Hub, directory=tmp_path / "hub")) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setattr(constants, "ENDPOINT", address)
        monkeypatch.setattr(
            constants, "HUGGINGFACE_CO_URL_TEMPLATE", address + "/{repo_id}/resolve/{revision}/{filename}"
        )
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", constants.DEFAULT_ETAG_TIMEOUT)  # not the machine's limit
        try:
            assert_arrays(ddjax.load_dataset("mnist", data_dir="mine"), "mnist")
            assert requests.count("GET") == 2
            requests.clear()
            assert_arrays(ddjax.load_dataset("mnist", data_dir="mine"), "mnist")
            assert not requests
            requests += ["no longer busy"] * 2
            with pytest.raises(InputError, match=r"the download of uoft-cs/cifar10 .* failed \(404"):
                ddjax.load_dataset("cifar10")
        finally:
            server.shutdown()
    caplog.clear()
    monkeypatch.setattr(logging.getLogger("huggingface_hub"), "propagate", True)
    with pytest.raises(InputError, match="cannot be reached"):  # the server has closed its port
        ddjax.load_dataset("cifar10")
    assert not caplog.records


@pytest.mark.parametrize("data_dir", ["", "dataset", "dataset/Cifar10", "dataset/Cifar10/rawdata/cifar-10-batches-py"])
def test_the_raw_data_of_pfllib_are_found(data_dir):
    write_torchvision("cifar10", Path("dataset/Cifar10/rawdata"))
    assert_arrays(ddjax.load_dataset("cifar10", data_dir=data_dir), "cifar10")


def test_fmnist_is_not_femnist():
    with pytest.raises(InputError, match="did you mean 'fashion_mnist'"):
        ddjax.load_dataset("fmnist")


def test_a_damaged_download_is_named():
    write_hub("mnist")
    cached("ylecun/mnist", "mnist/test-00000-of-00001.parquet").write_text("cut", "utf-8")
    with pytest.raises(InputError, match=r"test-00000-of-00001.parquet cannot be read .* delete it"):
        ddjax.load_dataset("mnist")


def write_femnist():
    """Each image has its row number in all pixels."""
    writers = np.random.default_rng(0).permutation(np.repeat(["f3", "f1", "f0", "f2", "f4"], [20, 10, 5, 30, 35]))
    x = np.broadcast_to(np.arange(100, dtype="u1")[:, None, None], (100, 28, 28))
    path = cached("flwrlabs/femnist", "data/train-00000-of-00001.parquet")
    write_parquet(path, "image", x, writer_id=writers, hsf_id=[0] * 100, character=np.arange(100) % 7 * 10)
    return writers


def test_femnist_has_images_and_writers():
    writers = write_femnist()
    dataset = ddjax.load_dataset("femnist")
    train, test = dataset.x_train[:, 0, 0], dataset.x_test[:, 0, 0]
    assert (dataset.x_train.shape[1:], dataset.outputs, dataset.classes[9:11]) == ((28, 28), 62, ("9", "A"))
    assert sorted([*train, *test]) == list(range(100))
    assert (dataset.y_train == train % 7 * 10).all()
    assert (dataset.y_test == test % 7 * 10).all()
    assert [dataset.owners[n] for n in dataset.owner] == writers[train].tolist()
    assert np.unique(writers[test], return_counts=True)[1].tolist() == [1, 2, 6, 4, 7]
    few = ddjax.load_dataset("femnist:2")
    assert len(few.owners) == 2
    assert set(writers[few.x_train[:, 0, 0]]) == set(writers[few.x_test[:, 0, 0]]) == set(few.owners)
    with pytest.raises(InputError, match="asks for 6 writers, but there are only 5"):
        ddjax.load_dataset("femnist:6")
    with pytest.raises(InputError, match="not 'hsf_id'"):
        ddjax.load_dataset("femnist", owner_key="hsf_id")


def write_shakespeare():
    rng = np.random.default_rng(0)
    lengths = {"LEAR": 580, "FOOL": 680, "PAGE": 300}
    texts = {role: "".join(rng.choice([*'ab ,"Z1'], length)) for role, length in lengths.items()}
    with cached("flwrlabs/shakespeare", "shakespeare.csv").open("w", newline="", encoding="utf-8") as file:
        table = csv.writer(file)
        table.writerow(["character_id", "x", "y"])
        table.writerows([role, text[n - 80 : n], text[n]] for role, text in texts.items() for n in range(80, len(text)))
    return texts


def test_shakespeare_is_tested_on_text_that_no_training_example_predicts():
    texts, dataset = write_shakespeare(), ddjax.load_dataset("shakespeare")

    def decode(labels):
        return "".join(dataset.classes[label].replace("space", " ") for label in labels)

    assert (dataset.tokens, dataset.outputs, dataset.owners) == (True, 80, ("FOOL", "LEAR"))
    assert np.bincount(dataset.owner).tolist() == [480, 400]
    assert decode(dataset.y_train) == texts["FOOL"][80:560] + texts["LEAR"][80:480]
    assert decode(dataset.y_test) == texts["FOOL"][639:] + texts["LEAR"][559:]
    assert decode(dataset.x_train[3] - 1) == texts["FOOL"][3:83]
    assert decode(dataset.x_test[0] - 1) == texts["FOOL"][559:639]


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(("name", "write"), [("femnist:4", write_femnist), ("shakespeare", write_shakespeare)])
def test_devices_train_on_the_examples_of_their_owners(name, write):
    write()
    assert call(f"--dataset={name}", "--partition=natural", "--output_dir=run", *FAST) == 0
    assert 0 <= summary(Path("run"))["accuracy_mean"] <= 1
