"""Types in which dataset readers return their splits: arrays that are not yet preprocessed."""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ddjax.data.encoder_records import check_encoders, identify_encoders
from ddjax.data.labels import join_names
from ddjax.data.preprocessing.padding import pad_to_longest
from ddjax.errors import InputError
from ddjax.models.packing import Packing

# Word in the name of a split, a file or a folder → the split that it means, as in the package `datasets`.
SPLIT_WORDS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), "test"),
    **dict.fromkeys(("validation", "valid", "val", "dev"), "validation"),
}
_PLAIN_SPLIT = re.compile(f"({'|'.join(SPLIT_WORDS)})(?:data|set|images?|imgs?|files|split)*")


class Examples(NamedTuple):
    """Examples of one split, as arrays.

    Attributes:
      path: source of the examples, for use in error messages.
      x: inputs `[M, …]`: numbers, texts, image files or audio clips (see `kind`).
      y: targets `[M, …]` as the files store them; `None` if there are none.
      owner: owner of each example `[M]`, a number or a name; `None` if the owners are unknown.
      kind: what `x` holds. The default, `arrays`, means numbers or texts. `fixed` means numbers whose dtype and axes
        are fixed by the file format, such as IDX. `image_files` means objects that Pillow can open, and `audio` and
        `signals` mean recordings that may differ in length.
      files: name of the file of each example; empty if one file holds all examples.
      classes: names of the labels 0, 1, …, if the files state them.
      source: further metadata of the inputs, such as the sample rate, with the keys of `metadata.Inputs`.
      notes: messages to the user about anything that may be unexpected.
    """

    path: str
    x: Any
    y: np.ndarray | None = None
    owner: np.ndarray | None = None
    kind: str = "arrays"
    files: Sequence[str] = ()
    classes: tuple[str, ...] = ()
    source: Mapping[str, Any] = {}
    notes: tuple[str, ...] = ()

    @property
    def is_empty(self) -> bool:
        """Whether there is no example."""
        return self.x.shape[:1] == (0,)

    def select(self, rows: Any) -> Examples:
        """Return the examples that `rows` selects; `rows` is an array of row numbers or a slice."""
        y, owner = (None if array is None else array[rows] for array in (self.y, self.owner))
        return self._replace(x=self.x[rows], y=y, owner=owner, files=())


class Splits(NamedTuple):
    """Splits of a dataset, each of which is read only if it is used.

    Attributes:
      path: source of the dataset, for use in error messages.
      readers: mapping from the name of each split to the function that reads the split. It returns `Examples`, or
        a type, such as a table, for which an extension has registered the steps of `assembly` and `new_examples`.
      notes: messages to the user, such as the names of files that belong to no split.
      clients: names of the clients, if the training split consists of one dataset per client; otherwise empty.
      test_owner: client of each test example `[T]`, as an index into `clients`, or −1 for no client; `None` unless
        clients have their own test sets.
      target: name of the target column, if the format of the data determines it; otherwise empty.
      dtypes: name → dtype of each column of numbers, if a table was made from named arrays; otherwise empty.
      options: fields of `ReadOptions` that the reader has translated for its tables, such as `input_key`.
    """

    path: str
    readers: Mapping[str, Callable[[], Any]]
    notes: tuple[str, ...] = ()
    clients: tuple[str, ...] = ()
    test_owner: np.ndarray | None = None
    target: str = ""
    dtypes: Mapping[str, str] = {}
    options: Mapping[str, Any] = {}

    def training_split(self) -> str:
        """Return the name of the training split; raise `InputError` if it is not clear which split this is."""
        names = [*self.readers]
        candidates = ["train"] if "train" in names else [name for name in names if _meaning(name) == "train"] or names
        if len(candidates) != 1:
            raise InputError(f"{self.path} has no split 'train'; it has {join_names(names)}")
        return candidates[0]

    def test_splits(self) -> list[str]:
        """List the splits that can be the test set, in order of preference."""
        names = sorted(self.readers, key=lambda name: name not in ("test", "validation"))
        candidates = [name for split in ("test", "validation") for name in names if _meaning(name) == split]
        return candidates if len(names) > 1 else []

    def unused_notes(self, *used: str) -> tuple[str, ...]:
        """Return a note for the user that names the splits not in `used`; an empty tuple if all splits are used."""
        unused = [repr(name) for name in self.readers if name not in used]
        return (f"splits that are not read: {join_names(unused)}",) if unused else ()


def find_split_word(name: str) -> str:
    """Find the word in a file or folder name that identifies a split, such as `train` in `KDDTrain+`.

    The result is empty if the name contains no word of `SPLIT_WORDS`. If it contains several, as `dev_7_train` does, a
    word that begins with `train` or `test` takes precedence.
    """
    words = re.findall("[a-z]+", re.sub("(?<=[A-Za-z])(?=[A-Z][a-z])", " ", name).lower())
    words = [word for word in words if word in SPLIT_WORDS]
    return min(words, key=lambda word: not word.startswith(("train", "test")), default="")


def find_plain_split(name: str) -> str:
    """Return the split that a name such as `trainset`, `Test Data` or `test1` means; empty for `test_tube`."""
    match = _PLAIN_SPLIT.fullmatch(re.sub(r"[\W\d_]", "", name.lower()))
    return SPLIT_WORDS[match[1]] if match else ""


def interpret_split(name: str) -> str:
    """Return `train`, `test` or `validation` for a name that means exactly one of them; otherwise an empty text."""
    meanings = {SPLIT_WORDS.get(word) for word in re.findall("[a-z]+", name.lower())} - {None}
    return "" if len(meanings) > 1 else find_plain_split(name) or _meaning(name)


def _meaning(name: str) -> str:
    return SPLIT_WORDS.get(find_split_word(name), "")


def concatenate_examples(path: str, parts: Sequence[Examples]) -> Examples:
    """Join the examples of several files or devices; raise `InputError` if their shapes or types of input differ."""
    first = parts[0]
    if len(parts) == 1:
        return first._replace(path=path)
    parts = [part for part in parts if len(part.x)] or [first]

    def join(field: str) -> Any:
        arrays = [getattr(part, field) for part in parts]
        arrays = pad_to_longest(arrays) if field == "x" and "vocabulary_size" in first.source else arrays
        forms = [None if a is None else (list(a.shape[1:]), _describe_content(a)) for a in arrays]
        for part, form in zip(parts, forms, strict=True):
            if form != forms[0]:
                shown = [f"has shape {f[0]} {f[1]}".strip() if f else "is missing" for f in (forms[0], form)]
                raise InputError(
                    f"{path}: {field} of an example {shown[0]} in {parts[0].path}, but {shown[1]} in {part.path}; all "
                    "examples must have the same shape"
                )
        return None if arrays[0] is None else np.concatenate(arrays)

    for part in parts[1:]:
        check_encoders(part.path, identify_encoders(part.source), parts[0].path, identify_encoders(parts[0].source))
        if _describe_source(part) != _describe_source(parts[0]):
            raise InputError(f"{parts[0].path} and {part.path} differ in their sample rate, vocabulary or features")
    files = [name for part in parts for name in part.files]
    return parts[0]._replace(path=path, x=join("x"), y=join("y"), owner=join("owner"), files=files)


def _describe_source(examples: Examples) -> dict[str, Any]:
    """Return the `source` without what differs between files of the same features, such as their raw size."""
    return {**examples.source, "feature_extractor": identify_encoders(examples.source)}


def _describe_content(array: Any) -> str:
    """Say what an array holds, unless these are numbers."""
    if array.dtype.names:
        return f"of {Packing.from_examples(array)}"
    return "texts" if array.dtype.kind in "UST" else ""


def object_array(items: Sequence[Any]) -> np.ndarray:
    """Make a 1-D object array of `items`; unlike `np.array`, this never stacks arrays of equal length."""
    return np.fromiter(items, object, len(items))
