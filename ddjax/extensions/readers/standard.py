"""Standard datasets, which are selected by name and read from a local copy or from the Hugging Face Hub."""

import contextlib
import io
import json
import os
import string
import uuid
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ddjax.backend.bars import Bar
from ddjax.data.dataset import Dataset
from ddjax.data.load import load_dataset
from ddjax.data.owners import sort_owners
from ddjax.data.readers.plain_pickles import load_plain_pickle
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.errors import InputError
from ddjax.extensions.readers import characters
from ddjax.registry import Argument, integer_in_range

_USUAL_FOLDERS = (".", "data", "datasets", "~/data", "~/datasets")  # torchvision has no default for its `root`
_PFLLIB_NAMES = {"mnist": "MNIST", "fashion_mnist": "FashionMNIST", "cifar10": "Cifar10", "cifar100": "Cifar100"}
# Commits of the repositories on the Hub. Those of FEMNIST and Shakespeare are not pinned.
_REVISIONS = {
    "ylecun/mnist": "77f3279092a1c1579b2250db8eafed0ad422088c",
    "zalando-datasets/fashion_mnist": "531be5e2ccc9dba0c201ad3ae567a4f3d16ecdd2",
    "uoft-cs/cifar10": "0b2714987fa478483af9968de7c934580d0bb9a2",
    "uoft-cs/cifar100": "aadb3af77e9048adbea6b47c21a81e47dd092ae5",
}
_IDX_FILES = [f"{split}-{part}-ubyte" for split in ("train", "t10k") for part in ("images-idx3", "labels-idx1")]
_FASHION = ("T-shirt/top", "Trouser", "Pullover", "Dress", "Coat", "Sandal", "Shirt", "Sneaker", "Bag", "Ankle boot")
_CIFAR10_FIRST_LABELS = ((6, 9, 9, 4), (1, 6, 6, 8), (8, 5, 0, 6), (0, 6, 0, 2), (1, 8, 5, 1))  # of each training batch
_FEMNIST_CLASSES = string.digits + string.ascii_uppercase + string.ascii_lowercase


class _ImageSource(NamedTuple):
    """Locations and file layouts of an image dataset, in torchvision's folders and on the Hugging Face Hub.

    Attributes:
      folder: folder of the files, relative to the `root` argument of torchvision's dataset class.
      read_folder: function that reads this folder; it returns `None` if a file is missing.
      repository: name of the dataset on the Hub.
      configuration: folder of the Parquet files in the repository.
      columns: columns of the images and of the labels in these files.
      classes: names of the classes; empty if the names are read from the files.
    """

    folder: str
    read_folder: Callable[[Path], Dataset | None]
    repository: str
    configuration: str
    columns: tuple[str, str]
    classes: tuple[str, ...] = ()


def read_standard_images(name: str, request: ReadOptions) -> Dataset:
    """Read MNIST, Fashion-MNIST, CIFAR-10 or CIFAR-100 as uint8 images, in the same order as in torchvision.

    Three sources are tried in order. The first is `NAME.npz` in `data_dir` (by default the current folder). The second
    is torchvision's files in `data_dir` (by default a few common folders, such as `~/data`). The third is the Hugging
    Face Hub, whose files are downloaded once.

    Raises:
      InputError: there is no local copy and the download fails, or a file is damaged.
    """
    source = _IMAGE_SOURCES[name]
    if os.path.isfile(archive := os.path.expanduser(os.path.join(request.data_dir, f"{name}.npz"))):
        dataset = load_dataset(archive, unlabeled=request.unlabeled)
        return dataset._replace(notes=(f"{name} is read from {archive}",))
    for folder in _candidate_folders(name, source.folder, request.data_dir):
        if (local := source.read_folder(folder)) is not None:
            return local._replace(classes=source.classes or local.classes, notes=(f"{name} is read from {folder}",))
    remedy = f", or set --data_dir to the folder that holds torchvision's {source.folder}"
    files = [
        _download(name, source.repository, f"{source.configuration}/{split}-00000-of-00001.parquet", request, remedy)
        for split in ("train", "test")
    ]
    arrays: list[np.ndarray] = []
    images, labels = source.columns
    for file in files:
        with _reading(file):
            table = _read_parquet(file, [labels])
            arrays += [_decode_images(file, images), table[labels].to_numpy().astype(np.int32)]
            classes = source.classes or _read_class_names(table, labels)
    x, y, x_test, y_test = arrays
    if name == "cifar10":
        order = _order_cifar10_batches(y, files[0])
        x = x[order]
        y = y[order]
    return Dataset(x, y, x_test, y_test, len(classes), classes=classes)


def _candidate_folders(name: str, folder: str, data_dir: str) -> Iterator[Path]:
    """Yield the places in which torchvision may have left the files of a dataset, also when PFLlib called it."""
    for place in [data_dir] if data_dir else _USUAL_FOLDERS:
        root = Path(os.path.expanduser(place))
        yield from (root / folder, root / name / folder)
        yield from (root.parents[depth] / folder for depth in (0, 1) if _ends_with(root, folder, depth + 1))
        yield from (root / above / _PFLLIB_NAMES[name] / "rawdata" / folder for above in ("", "dataset"))
    if data_dir:
        yield root / "rawdata" / folder
        # The files of MNIST and Fashion-MNIST have the same names, so a path that names the other dataset is skipped.
        if {"mnist": "FashionMNIST", "fashion_mnist": "MNIST"}.get(name) not in root.resolve().parts[-2:]:
            yield root


def _ends_with(root: Path, folder: str, depth: int) -> bool:
    """Return whether `root` already ends with the first `depth` components of `folder`."""
    return len(root.parts) >= depth and root.parts[-depth:] == Path(folder).parts[:depth]


def _read_idx_folder(folder: Path) -> Dataset | None:
    complete = all(os.path.isfile(folder / name) or os.path.isfile(folder / f"{name}.gz") for name in _IDX_FILES)
    return load_dataset(folder) if complete else None


def _read_cifar_folder(train: Sequence[str], test: str, meta: str, label: str, folder: Path) -> Dataset | None:
    """Read the pickles of CIFAR, in which an image is a row of 1,024 red, 1,024 green and 1,024 blue values."""
    if not all(os.path.isfile(folder / name) for name in (*train, test, meta)):
        return None

    def load(name: str) -> Any:
        with (folder / name).open("rb") as stream:
            return load_plain_pickle(stream, str(folder / name))

    def join_batches(names: Sequence[str]) -> tuple[np.ndarray, np.ndarray]:
        batches = [load(name) for name in names]
        y = np.concatenate([batch[f"{label}s"] for batch in batches]).astype(np.int32)
        x = np.concatenate([batch["data"] for batch in batches]).reshape(len(y), 3, 32, 32)
        return np.ascontiguousarray(np.moveaxis(x, 1, -1)), y

    with _reading(folder):
        classes = tuple(load(meta)[f"{label}_names"])
        return Dataset(*join_batches(train), *join_batches([test]), len(classes), classes=classes)


def _order_cifar10_batches(labels: np.ndarray, file: Path) -> np.ndarray:
    """Return the row permutation that reorders the Hub's five training batches as in torchvision."""
    batches = np.array_split(np.arange(len(labels)), 5)
    by_start = {tuple(labels[rows[:4]].tolist()): rows for rows in batches}
    if by_start.keys() != set(_CIFAR10_FIRST_LABELS):
        raise InputError(f"{file} does not hold the five batches of CIFAR-10; set --data_dir to torchvision's folder")
    return np.concatenate([by_start[start] for start in _CIFAR10_FIRST_LABELS])


def read_femnist(request: ReadOptions, writers: int = 0) -> Dataset:
    """Read LEAF's FEMNIST (Caldas et al., 2018): uint8 images `[M, 28, 28]` of handwritten characters.

    The writer of each image is recorded as its owner.

    A fifth of each writer's images is drawn for testing.

    Args:
      request: options for reading the dataset.
      writers: number of writers to draw at random with `request.seed`; 0 for all.

    Raises:
      InputError: the download fails, the file is damaged, or the dataset has fewer writers than requested.
    """
    _check_owner_key(request, "femnist", "writer_id")
    file = _download("femnist", "flwrlabs/femnist", "data/train-00000-of-00001.parquet", request)
    with _reading(file):
        table = _read_parquet(file, ["writer_id", "character"])
        x = _decode_images(file, "image")
        y = table["character"].to_numpy().astype(np.int32)
        groups = _group_rows(table["writer_id"])
    rng = np.random.default_rng(request.seed)
    groups = {name: rng.permutation(rows) for name, rows in _draw_owners(groups, writers, "writers", rng).items()}
    train = {name: np.sort(rows[len(rows) // 5 :]) for name, rows in groups.items()}
    test = [np.sort(rows[: len(rows) // 5]) for rows in groups.values()]
    note = f"a fifth of the images of each of the {len(groups):,} writers is drawn for testing"
    return _make_owned_dataset(x, y, train, test, tuple(_FEMNIST_CLASSES), note)


def read_shakespeare(request: ReadOptions, roles: int = 0) -> Dataset:
    """Read LEAF's Shakespeare dataset (Caldas et al., 2018), whose texts are grouped by speaking role.

    The task is to predict the next character from the previous 80 characters.

    Inputs are token ids `[M, 80]`: the id of a character is its class label plus 1, because models use the id 0 for
    padding. Consecutive examples overlap in 79 characters, so a random split would leak the training text into the test
    set. As in LEAF, the test set is therefore the last fifth of each role's examples, minus the 79 examples that
    overlap the training text. A role that has no test example is left out.

    Args:
      request: options for reading the dataset.
      roles: number of speaking roles to draw at random with `request.seed`; 0 for all.

    Raises:
      InputError: the download fails, the file is damaged, or the dataset has fewer roles than requested.
    """
    import pyarrow as pa
    from pyarrow import csv

    _check_owner_key(request, "shakespeare", "character_id")
    file = _download("shakespeare", "flwrlabs/shakespeare", "shakespeare.csv", request)
    with _reading(file):
        table = csv.read_csv(
            file,
            parse_options=csv.ParseOptions(newlines_in_values=True),
            convert_options=csv.ConvertOptions(column_types=dict.fromkeys(("character_id", "x", "y"), pa.string())),
        )
        x = _encode_characters(table["x"], characters.WINDOW)
        y = _encode_characters(table["y"], 1)[:, 0].astype(np.int32) - 1
        groups = _group_rows(table["character_id"])
    groups = {name: rows for name, rows in groups.items() if len(rows) - len(rows) * 4 // 5 >= characters.WINDOW}
    groups = _draw_owners(groups, roles, "roles", np.random.default_rng(request.seed))
    train = {name: rows[: len(rows) * 4 // 5] for name, rows in groups.items()}
    test = [rows[len(rows) * 4 // 5 + characters.WINDOW - 1 :] for rows in groups.values()]
    note = f"the last fifth of the text of each of the {len(groups):,} roles is the test set"
    dataset = _make_owned_dataset(x, y, train, test, characters.CLASSES, note)
    dataset = sort_owners(dataset)  # the ids of FEMNIST need no such step, because they have a fixed width
    return dataset._replace(tokens=True, source={"vocabulary_size": characters.VOCABULARY_SIZE})


def _encode_characters(column: Any, length: int) -> np.ndarray:
    return np.concatenate([characters.encode_characters(chunk.to_pylist(), length) for chunk in column.chunks])


def _check_owner_key(request: ReadOptions, name: str, column: str) -> None:
    if request.owner_key not in ("", column) and not request.unlabeled:
        raise InputError(f"the owners of {name} are in {column!r}, not {request.owner_key!r}; use --partition=natural")


def _group_rows(column: Any) -> dict[str, np.ndarray]:
    """Map each owner in an Arrow column to its row numbers; both the owners and the row numbers are sorted."""
    encoded = column.combine_chunks().dictionary_encode()
    codes = encoded.indices.to_numpy()
    groups = np.split(np.argsort(codes, kind="stable"), np.cumsum(np.bincount(codes))[:-1])
    return dict(sorted(zip(encoded.dictionary.to_pylist(), groups, strict=True), key=lambda pair: pair[0]))


def _draw_owners(
    groups: dict[str, np.ndarray], count: int, kind: str, rng: np.random.Generator
) -> dict[str, np.ndarray]:
    """Return `count` randomly chosen items of `groups` (owner → rows) in their original order; all if `count` is 0."""
    if count > len(groups):
        raise InputError(f"--dataset asks for {count:,} {kind}, but there are only {len(groups):,}")
    names = list(groups)
    return {names[n]: groups[names[n]] for n in np.sort(rng.permutation(len(names))[: count or None])}


def _make_owned_dataset(
    x: np.ndarray,
    y: np.ndarray,
    train: dict[str, np.ndarray],
    test: Sequence[np.ndarray],
    classes: tuple[str, ...],
    note: str,
) -> Dataset:
    """Make a `Dataset` from the examples `x` and `y` that records the owner of each training example.

    `train` maps each owner to the row numbers of its training examples, and `test` lists the test rows of each owner.
    """
    rows = np.concatenate([*train.values()])
    test_rows = np.concatenate(test)
    owner = np.repeat(np.arange(len(train)), [len(part) for part in train.values()])
    notes = (f"{note}; --partition=natural gives them devices of their own",)
    arrays = x[rows], y[rows], x[test_rows], y[test_rows]
    return Dataset(*arrays, len(classes), owner=owner, owners=tuple(train), classes=classes, notes=notes)


def _download(name: str, repository: str, file: str, request: ReadOptions, remedy: str = "") -> Path:
    """Return the local path of a file from the Hub; download the file only if it is not yet cached."""
    import huggingface_hub

    cache = os.path.expanduser(request.data_dir) or None
    revision = _REVISIONS.get(repository)
    options: dict[str, Any] = {"repo_type": "dataset", "revision": revision}
    fetch = partial(huggingface_hub.hf_hub_download, repository, file, cache_dir=cache, **options)
    with contextlib.suppress(OSError):
        return Path(fetch(local_files_only=True))
    # Any revision will do, such as one that another program has downloaded without recording its branch.
    for folder in filter(None, (cache, huggingface_hub.constants.HF_HUB_CACHE)):
        snapshots = Path(folder, f"datasets--{repository.replace('/', '--')}", "snapshots")
        for path in sorted(snapshots.glob(f"*/{file}"), key=lambda path: revision not in path.parts):
            if path.is_file():
                return path
    connected = False
    try:
        # A single request fails at once without a network, whereas the download logs retries for half a minute.
        url = huggingface_hub.hf_hub_url(repository, file, **options)
        timeout = huggingface_hub.constants.HF_HUB_ETAG_TIMEOUT  # the default of the argument is fixed at import
        try:
            huggingface_hub.get_hf_file_metadata(url, timeout=timeout)
        except huggingface_hub.errors.HfHubHTTPError as error:
            if error.response.status_code != 429 and error.response.status_code < 500:  # the download retries those
                raise
        connected = True
        return Path(fetch())
    except Exception as error:  # from the network, the Hub and the disk
        cause = " ".join(str(error).split())[:200] or type(error).__name__
        if connected or isinstance(error, huggingface_hub.errors.HfHubHTTPError):
            reason = f"the download of {repository} from the Hugging Face Hub failed ({cause}); try again"
        else:
            reason = f"the Hugging Face Hub cannot be reached ({cause}); run this once with an internet connection"
    raise InputError(f"{name} is not on this machine, and {reason}{remedy}")


@contextlib.contextmanager
def _reading(path: Path) -> Iterator[None]:
    """Turn errors from reading the file `path` in a `with` block into an `InputError`."""
    try:
        yield
    except InputError:
        raise
    except (OSError, ValueError, KeyError, TypeError) as error:
        cause = f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
        target = os.path.realpath(path)  # the Hub's cache consists of links
        raise InputError(f"{target} cannot be read ({cause}); delete it, so that it is downloaded again") from None


def _read_parquet(file: Path, columns: list[str]) -> Any:
    from pyarrow import parquet

    return parquet.read_table(file, columns=columns)


def _read_class_names(table: Any, column: str) -> tuple[str, ...]:
    """Return the class names of a label column, from the metadata that Hugging Face stores in the Arrow table."""
    return tuple(json.loads(table.schema.metadata[b"huggingface"])["info"]["features"][column]["names"])


def _decode_images(file: Path, column: str) -> np.ndarray:
    """Decode the images in a Parquet file; the pixels are cached beside the file, so that other runs can reuse them."""
    from PIL import Image

    decoded = file.with_suffix(".pixels.npy")
    with contextlib.suppress(OSError, ValueError, EOFError):
        return np.load(decoded)
    images = _read_parquet(file, [column])[column]
    contents = (content for chunk in images.chunks for content in chunk.field("bytes").to_pylist())
    bar = Bar(contents, "decoding images", len(images), leave=False, disable=None, delay=1)
    pixels = np.stack([np.asarray(Image.open(io.BytesIO(content))) for content in bar])
    partial_file = decoded.with_name(f".{uuid.uuid4().hex}.npy")  # other processes may be decoding, too
    with contextlib.suppress(OSError):  # a full or read-only cache only costs time
        try:
            np.save(partial_file, pixels)
            partial_file.replace(decoded)
        finally:
            partial_file.unlink(missing_ok=True)
    return pixels


_IMAGE_SOURCES = {
    "mnist": _ImageSource(
        "MNIST/raw", _read_idx_folder, "ylecun/mnist", "mnist", ("image", "label"), (*string.digits,)
    ),
    "fashion_mnist": _ImageSource(
        "FashionMNIST/raw",
        _read_idx_folder,
        "zalando-datasets/fashion_mnist",
        "fashion_mnist",
        ("image", "label"),
        _FASHION,
    ),
    "cifar10": _ImageSource(
        "cifar-10-batches-py",
        partial(_read_cifar_folder, [f"data_batch_{n}" for n in range(1, 6)], "test_batch", "batches.meta", "label"),
        "uoft-cs/cifar10",
        "plain_text",
        ("img", "label"),
    ),
    "cifar100": _ImageSource(
        "cifar-100-python",
        partial(_read_cifar_folder, ["train"], "test", "meta", "fine_label"),
        "uoft-cs/cifar100",
        "cifar100",
        ("img", "fine_label"),
    ),
}


def _register(name: str, build: Callable[..., Dataset], *owners: str) -> None:
    arguments = tuple(Argument(kind, integer_in_range(1), optional=True) for kind in owners)
    DATASETS.add(DatasetEntry(name, build, arguments, uses=("data_dir",), yields_to_path=True))


for _name in _IMAGE_SOURCES:
    _register(_name, partial(read_standard_images, _name))
_register("femnist", read_femnist, "WRITERS")
_register("shakespeare", read_shakespeare, "ROLES")
