"""Detection of the format of a data file or folder from the names and the first bytes of the files."""

import collections
import mimetypes
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from pathlib import Path

from ddjax.backend.text_files import COMPRESSED_SUFFIXES, first_characters, first_lines
from ddjax.data.patterns import list_names
from ddjax.extensions.readers.csv_layouts import has_columns

# Suffix → format. The reader of CSV says what is wrong with archives and workbooks.
SUFFIXES = {
    **dict.fromkeys((".csv", ".tsv", ".txt", ".tab", ".data", ".dat", ".zip", ".xlsx", ".ods"), "csv"),
    **dict.fromkeys((".arrow", ".feather"), "arrow"),
    **dict.fromkeys((".jsonl", ".ndjson"), "jsonl"),
    ".parquet": "parquet",
    ".json": "json",
    ".npz": "npz",
}
TYPED_TABLES = ("parquet", "arrow", "jsonl", "json")
# Formats with a file per example → name of the column.
MEDIA = {"images": "image", "audio": "audio", "texts": "text", "signals": "signal"}
TABLE_SUFFIXES = (".csv", ".tsv", ".parquet", ".arrow", ".feather", ".jsonl", ".ndjson")
_AUDIO_SUFFIXES = (".wav", ".flac", ".ogg", ".oga", ".opus", ".mp3", ".aif", ".aiff", ".au")
_DOCUMENTATION = re.compile(r"readme|licen[cs]e|citation|changelog", re.IGNORECASE)
_BARE_NAME = re.compile(r"[^./]+(\.\d*|\.[0-9a-f]{16,}|\.eml)?")  # an archive of mails may append a number or a hash
_NAME_WITH_CHECKSUM = re.compile(r"[^/]+\.[0-9a-f]{6,}", re.IGNORECASE)
_TFDS_SHARD = re.compile(r"\.(tfrecord|array_record|parquet)-\d+-of-\d+$")
_LEAF_STARTS = ('{"users":', '{"num_samples":', '{"user_data":', '{"hierarchies":')
_LIBSVM_LINE = re.compile(r"[-+]?[\d.]+(e[-+]?\d+)?(\s+(qid:\d+\s+)?\d+:\S+)+\s*(#.*)?", re.IGNORECASE)


def split_suffix(name: str) -> tuple[str, str]:
    """Split a file name into its stem and its lower-case suffix, after dropping a compression suffix such as `.gz`.

    Examples:
      >>> from ddjax.extensions.readers.formats import split_suffix
      >>> split_suffix("St. Anne.CSV.gz")
      ('St. Anne', '.csv')
    """
    stem, suffix = os.path.splitext(name)
    if suffix.lower() in COMPRESSED_SUFFIXES and os.path.splitext(stem)[1].lower() in SUFFIXES:
        stem, suffix = os.path.splitext(stem)
    return stem.removesuffix(".snappy"), suffix.lower()


def walk(root: Path, depth: int | None = None) -> Iterator[tuple[str, ...]]:
    """Yield the results of `list_names` as the names of their folders and their file."""
    return (tuple(name.split("/", name.count("/", 0, -1))) for name in list_names(root, depth))


def format_by_name(parts: tuple[str, ...]) -> str:
    """Return the format that a file's name indicates; empty if the name suggests that the file holds no examples."""
    name = parts[-1].lower()
    stem, suffix = split_suffix(name)
    if suffix in _image_suffixes():
        return "images"
    if "idx" in name and ("image" in name or "label" in name) and suffix not in SUFFIXES.keys() - {".zip"}:
        return "idx" if len(parts) <= 3 else ""
    auxiliary = any(folder.startswith("_") and "=" not in folder for folder in parts[:-1])  # such as _temporary
    return "" if auxiliary or _DOCUMENTATION.fullmatch(stem) else SUFFIXES.get(suffix, "")


def find_medium(parts: tuple[str, ...]) -> str:
    """Return the key of `MEDIA` for a file that may be one example; otherwise an empty text."""
    suffix = os.path.splitext(parts[-1])[1].lower()
    if suffix in _image_suffixes():
        return "images"
    if suffix in _AUDIO_SUFFIXES:
        return "" if any(folder.startswith("_") for folder in parts[:-1]) else "audio"  # such as _background_noise_
    return "texts" if suffix == ".txt" and format_by_name(parts) else ""


def choose_medium(media: Iterable[str]) -> str:
    """Return the medium of a folder, given that of each file; each image or recording may have a few text files."""
    counts = collections.Counter(filter(None, media))
    return next((medium for medium in MEDIA if 5 * counts[medium] > counts.total()), "")


def find_bare_texts(root: Path, files: Sequence[tuple[str, ...]]) -> list[tuple[str, ...]]:
    """Return the text files without a suffix, as in 20 Newsgroups, if they are most of these files."""
    forms = (_BARE_NAME, _NAME_WITH_CHECKSUM)
    examples = [parts for parts in files if not _DOCUMENTATION.fullmatch(parts[-1])]
    bare = [parts for parts in examples if any(form.fullmatch(parts[-1]) for form in forms)]
    if 2 * len(bare) <= len(files):
        return []
    probed = [root.joinpath(*parts) for parts in bare[:: len(bare) // 5 + 1]]
    starts = [first_characters(file) for file in probed if file.is_file()]
    return bare if any(starts) and not any("\0" in start for start in starts) else []


def is_table_name(parts: tuple[str, ...]) -> bool:
    """Return whether a file is a table by its suffix, other than the form in which Kaggle asks for predictions."""
    stem, suffix = split_suffix(parts[-1])
    return suffix in TABLE_SUFFIXES and "submission" not in stem.lower()


def detect_format(path: Path) -> str:
    """Return the format of a file or a folder: a value of `SUFFIXES`, a key of `MEDIA`, `leaf`, `libsvm` or `idx`.

    The result is `tfds_folder` for a folder of TensorFlow Datasets, and empty if the format is unknown.
    """
    if path.is_dir():
        return _detect_folder_format(path)
    suffix = split_suffix(path.name)[1]
    if suffix == ".json" and is_leaf(path):
        return "leaf"
    if suffix in _AUDIO_SUFFIXES:
        return "audio"
    announced = format_by_name((path.name,)) or SUFFIXES.get(suffix, "")
    if announced not in ("csv", "") or suffix in (".csv", ".tsv"):
        return announced
    if is_libsvm(path):
        return "libsvm"
    if not announced and "idx" in path.name.lower() and not first_lines(path)[:1].isprintable():
        return "idx"
    if announced:
        return announced
    if is_leaf(path):
        return "leaf"
    return "csv" if has_columns(first_lines(path)) else ""


def _detect_folder_format(root: Path) -> str:
    """Detect the dataset's format in a folder that may hold other files too, such as label tables beside images."""
    files: dict[str, list[tuple[str, ...]]] = {}
    for parts in walk(root):
        files.setdefault(format_by_name(parts), []).append(parts)
    descriptions = {parts[:-1] for parts in files.get("json", []) if parts[-1] == "dataset_info.json"}
    if any(parts[:-1] in descriptions and _TFDS_SHARD.search(parts[-1]) for parts in files.get("", [])):
        return "tfds_folder"
    flat = all(len(parts) == 1 for members in files.values() for parts in members)
    jsons = [root.joinpath(*parts) for parts in files.get("json", [])]
    pictures = files.get("images") or [parts for parts in files.get("", []) if _announces_image(parts[-1])]
    evidence = {
        "npz": any(parts[0] == "train" for parts in files.get("npz", [])),
        "csv": flat and sum(map(_is_csv, files.get("csv", []))) > 1,
        "idx": "idx" in files,
        "images": any(len(parts) > 1 for parts in pictures) and not _has_tables_and_figures(files),
        "leaf": any(map(is_leaf, jsons[:9])),
        "arrow": any(map(is_saved_dataset, (file.parent for file in jsons if file.name == "state.json"))),
    }
    medium = choose_medium(find_medium(parts) for members in files.values() for parts in members)
    if medium in ("audio", "texts"):
        examples = [parts for members in files.values() for parts in members if find_medium(parts) == medium]
        tables = sum(is_table_name(parts) for members in files.values() for parts in members)
        is_dataset = len(examples) > 4 * tables and files.keys().isdisjoint({"npz", *TYPED_TABLES} - {"jsonl"})
        evidence[medium] = is_dataset and (medium == "audio" or bool(tables) or _are_sorted_texts(root, examples))
        evidence["images"] &= not evidence[medium]
    if not any(len(parts) == 1 or _is_csv(parts) for parts in files.get("csv", [])):  # text files are everywhere
        files.pop("csv", None)
    present: list[str] = [name for name in ("parquet", "arrow", "jsonl") if name in files]
    present += ["json"] if any(map(is_json_table, jsons)) else []
    present += sorted(files.keys() & {"csv", "npz", "images"}, key=lambda name: (-len(files[name]), name))
    if find_bare_texts(root, [parts for members in files.values() for parts in members if len(parts) > 1]):
        present.append("texts")
    if medium == "texts" and len(examples) > 1:  # tables in subfolders, with a shared header
        present.append("csv")
    return next(iter([name for name, shown in evidence.items() if shown] + present), "")


def _are_sorted_texts(root: Path, files: Sequence[tuple[str, ...]]) -> bool:
    """Return whether `.txt` files are documents in subfolders, and not tables that share a header."""
    nested = [parts for parts in files if len(parts) > 1]
    if len(nested) < max(2, len(files) / 2):
        return False
    first, last = (first_lines(root.joinpath(*parts)) for parts in (nested[0], nested[-1]))
    return not (first.count("\n") > 2 and first.partition("\n")[0] == last.partition("\n")[0] and has_columns(first))


def _is_csv(parts: tuple[str, ...]) -> bool:
    return split_suffix(parts[-1])[1] in (".csv", ".tsv")


def _has_tables_and_figures(files: dict[str, list[tuple[str, ...]]]) -> bool:
    """Return whether a folder's images seem to be illustrations rather than the dataset itself.

    This is assumed if all images are in one folder and other data files outnumber them.
    """
    images = files.get("images", [])
    tables = sum(len(files.get(name, [])) for name in ("csv", "npz", "parquet", "arrow", "jsonl"))
    return len({parts[:-1] for parts in images}) == 1 and len(images) < tables


def is_saved_dataset(folder: Path) -> bool:
    """Return whether `folder` was written by `save_to_disk` of the package `datasets`."""
    return all((folder / name).exists() for name in ("state.json", "dataset_info.json"))


def is_leaf(file: Path) -> bool:
    """Return whether the beginning of a file matches LEAF's JSON format."""
    return first_characters(file).startswith(_LEAF_STARTS)


def is_json_table(file: Path) -> bool:
    """Return whether a file begins like JSON Lines or a JSON list of objects; most configuration files do not."""
    line = first_lines(file).lstrip().partition("\n")[0].strip()  # empty if the line is long
    starts = '[{"' if line[-1:] not in ("}", "") else ('{"', '[{"')
    return file.name != "config.json" and first_characters(file).startswith(starts)


def is_libsvm(file: Path) -> bool:
    """Return whether the first line that is neither empty nor a comment has the format of LIBSVM."""
    lines = first_lines(file, 1_000_000).splitlines() if file.is_file() else []
    return bool(_LIBSVM_LINE.fullmatch(next((line.strip() for line in lines if line.split("#")[0].strip()), "")))


def _announces_image(name: str) -> bool:
    """Return whether a file name indicates an image, even in a format that Pillow cannot read, such as `.heic`."""
    return (mimetypes.guess_type(name, strict=False)[0] or "").startswith("image/")


@cache
def _image_suffixes() -> frozenset[str]:
    """Return the suffixes of the images that Pillow reads."""
    from PIL import Image

    Image.init()
    formats = {name for name in Image.OPEN if Image.MIME.get(name, "").startswith("image/")}
    return frozenset(suffix for suffix, name in Image.registered_extensions().items() if name in formats)
