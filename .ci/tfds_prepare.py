"""Check for a release: two tasks prepare MNIST with TFDS's own builder, and ddjax reads what `tfds.load` reads.

Run it in a fresh environment after `pip install ".[tfds-prepare]"`. A local server has generated files in the place of
the download. An argument names a folder of further prepared datasets, whose features are compared too.
"""

import functools
import gzip
import hashlib
import http.server
import multiprocessing
import sys
import tempfile
import threading
from pathlib import Path

import numpy as np
import tensorflow_datasets as tfds

import ddjax
from ddjax.extensions.media.images import decode_images
from ddjax.extensions.readers.tfds.decoding import read_features
from ddjax.extensions.readers.tfds.metadata import read_metadata


def write_download(folder: Path) -> None:
    """Write MNIST's four files, with images whose brightness tells their label."""
    for split, count in (("train", 60_000), ("t10k", 10_000)):
        labels = np.random.default_rng(0).integers(10, size=count, dtype=np.uint8)
        images = np.repeat(25 * labels, 28 * 28)
        (folder / f"{split}-images-idx3-ubyte.gz").write_bytes(gzip.compress(bytes(16) + images.tobytes()))
        (folder / f"{split}-labels-idx1-ubyte.gz").write_bytes(gzip.compress(bytes(8) + labels.tobytes()))


def load_mnist(folder: Path, url: str) -> None:
    """Point the builder at the local server, and load the dataset as a user does."""
    builder = tfds.builder_cls("mnist")
    builder.URL = url
    describe = tfds.core.download.checksums.UrlInfo
    builder.url_infos = {
        url + file.name: describe(file.stat().st_size, hashlib.sha256(file.read_bytes()).hexdigest(), file.name)
        for file in folder.glob("*.gz")
    }
    data = ddjax.load_dataset("tfds:mnist", data_dir=str(folder / "prepared"))
    np.testing.assert_array_equal(data.x_train[:, 5, 5, 0], 25 * data.y_train)


def compare_with_tensorflow(folder: Path) -> None:
    """Compare all features of all examples; only the decoders of JPEG may differ, by rounding."""
    dataset = read_metadata(folder)
    in_order = tfds.ReadConfig(interleave_cycle_length=1)
    largest = 0.0
    for name, split in dataset.splits.items():
        arrays = read_features(split, dataset.file_format, dataset.features)
        examples = tfds.builder_from_directory(folder).as_dataset(name, read_config=in_order)
        for row, example in enumerate(tfds.as_numpy(examples)):
            for key, values in arrays.items():
                expected = functools.reduce(dict.__getitem__, key.split("/"), example)
                if dataset.features[key].kind == "image":
                    pixels = decode_images([values[row]], key, "RGB" if expected.shape[2] == 3 else "L")[0]
                    largest = max(largest, np.abs(pixels.reshape(expected.shape) - expected.astype(int)).mean())
                else:
                    np.testing.assert_equal(values[row], expected.decode() if isinstance(expected, bytes) else expected)
    print(f"{folder}: all features agree; the pixels of an image differ by at most {largest:.2f} on average")
    np.testing.assert_array_less(largest, 2)


def main() -> None:
    """Run the check."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_download(folder)
        handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=name)
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with multiprocessing.get_context("spawn").Pool(2) as pool:
            pool.starmap_async(load_mnist, 2 * [(folder, f"http://127.0.0.1:{server.server_port}/")]).get(1800)
        for root in (folder, *map(Path, sys.argv[1:])):
            for info in sorted(root.rglob("dataset_info.json")):
                compare_with_tensorflow(info.parent)


if __name__ == "__main__":
    main()
