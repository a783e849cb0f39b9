"""Time the readers of datasets beside plain loops, and measure the memory of a run on many images.

python benchmarks/reading.py photos FOLDER          (with a subfolder of JPEG files for each class)
python benchmarks/reading.py tfds FOLDER [TARGET]   (one prepared version; a TARGET marks a table of floats)
python benchmarks/reading.py listing
python benchmarks/reading.py memory
"""

import glob
import io
import itertools
import resource
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
from PIL import Image

import ddjax
from ddjax.data.patterns import match_files

REPEATS = 5
SIZE = 64


def compare(loop: Callable[[], object], read: Callable[[], object], clock: Callable[[], float]) -> None:
    """Call both functions alternately, and print their median times."""
    times: dict[str, list[float]] = {"loop": [], "ddjax": []}
    for _ in range(REPEATS):
        for function, seconds in zip((loop, read), times.values(), strict=True):
            start = clock()
            function()
            seconds.append(clock() - start)
    plain, ours = map(median, times.values())
    print(f"loop {plain:.2f} s, ddjax {ours:.2f} s, ratio {ours / plain:.2f}")


def time_listing() -> None:
    """Compare the CPU times for finding 100,000 files in 200 folders."""
    with tempfile.TemporaryDirectory() as root:
        for split, label in itertools.product(("train", "test"), range(100)):
            folder = Path(root, split, f"class{label}")
            folder.mkdir(parents=True)
            for number in range(500):
                (folder / f"person{number % 7}_{number}.png").touch()
        pattern = root + "/{split}/{label}/{owner}_*.png"
        compare(lambda: glob.glob(f"{root}/*/*/*_*.png"), lambda: match_files(pattern), time.process_time)


def time_photos(folder: str) -> None:
    """Compare wall times."""

    def read(file: Path) -> np.ndarray:
        return np.asarray(Image.open(file).convert("RGB").resize((SIZE, SIZE), Image.Resampling.BILINEAR))

    def loop() -> np.ndarray:
        return np.stack([*map(read, sorted(Path(folder).glob("*/*.jpg")))])

    compare(loop, lambda: ddjax.load_dataset(folder, image_size=SIZE), time.perf_counter)


def parse_examples(folder: str) -> Iterator[Any]:
    """Yield the features of each record, without verifying checksums."""
    from tensorflow_datasets.proto import tf_example_pb2

    for shard in sorted(Path(folder).glob("*.tfrecord-*")):
        with shard.open("rb") as file:
            while header := file.read(12):
                yield tf_example_pb2.Example.FromString(file.read(struct.unpack("<Q", header[:8])[0])).features.feature
                file.read(4)


def time_tfds(folder: str, target: str = "") -> None:
    """Compare CPU times."""
    keys = sorted(next(parse_examples(folder)))

    def read_table() -> np.ndarray:
        return np.array([[row[key].float_list.value[0] for key in keys] for row in parse_examples(folder)])

    def read_images() -> tuple[np.ndarray, np.ndarray]:
        images, labels = [], []
        for row in parse_examples(folder):
            images.append(np.asarray(Image.open(io.BytesIO(row["image"].bytes_list.value[0]))))
            labels.append(row["label"].int64_list.value[0])
        return np.stack(images), np.array(labels)

    loop = read_table if target else read_images
    compare(loop, lambda: ddjax.load_dataset(folder, target_key=target), time.process_time)


def measure_memory() -> None:
    """Print the peak memory of a short run on 100,000 colour images, with and without a test set in their file."""
    x = np.broadcast_to(
        np.random.default_rng(0).integers(256, size=(100_000, 1, SIZE, 3), dtype=np.uint8), (100_000, SIZE, SIZE, 3)
    )
    y = np.arange(len(x)) % 10
    split = {"x_train": x[10_000:], "y_train": y[10_000:], "x_test": x[:10_000], "y_test": y[:10_000]}
    for arrays in (split, {"x": x, "y": y}):
        with tempfile.TemporaryDirectory() as folder:
            np.savez(f"{folder}/images.npz", **arrays)
            flags = [f"--dataset={folder}/images.npz", f"--output_dir={folder}/run", "--devices=8", "--rounds=10"]
            subprocess.run([sys.executable, "-m", "ddjax", "train", *flags], check=True, timeout=1800)
        peak = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1024
        print(f"{', '.join(arrays)}: peak memory so far {peak / 1e9:.2f} GB")


if __name__ == "__main__":
    benchmarks: dict[str, Callable] = {
        "photos": time_photos,
        "tfds": time_tfds,
        "listing": time_listing,
        "memory": measure_memory,
    }
    if len(sys.argv) < 2 or sys.argv[1] not in benchmarks:
        sys.exit(__doc__)
    benchmarks[sys.argv[1]](*sys.argv[2:])
