"""JSON files of LEAF (Caldas et al., 2018), which group the examples by user."""

import json
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from ddjax.data.assembly import assemble_dataset
from ddjax.data.dataset import Dataset
from ddjax.data.examples import Examples, Splits, concatenate_examples
from ddjax.data.labels import NEXT_TOKEN, join_names
from ddjax.data.preprocessing.arrays import compact_inputs
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.errors import InputError
from ddjax.extensions.readers import characters
from ddjax.extensions.readers.files import DataFile, open_files
from ddjax.extensions.readers.formats import detect_format, format_by_name
from ddjax.extensions.readers.json_files import read_json_content
from ddjax.text import format_count


def read_leaf(request: ReadOptions, path: str) -> Dataset:
    """Read a file or a folder in LEAF's JSON format (`users`, `user_data`); each user owns their examples.

    The words `train` and `test` in the names of folders or files indicate the splits. If there are no test files, a
    fifth of the examples is drawn for testing. Rows of 784 numbers from 0 to 1, as in FEMNIST, become images of 28×28
    pixels. Texts of 80 characters, as in Shakespeare, become the token ids of their characters.

    Raises:
      InputError: a file cannot be read, or examples differ in shape.
    """
    return assemble_dataset(_open_leaf(request, path), request)


def _open_leaf(options: ReadOptions, path: str) -> Splits:
    return open_files(path, "leaf", partial(_read_split, options))


def _read_split(options: ReadOptions, path: str, files: Sequence[DataFile]) -> Examples:
    if len(folders := [*dict.fromkeys(str(file.path.parent) for file in files)]) > 1:  # stages of LEAF's script
        raise InputError(f"{path} has examples in several folders: {join_names(folders)}; name one of them")
    users = [user for file in files for user in _read_users(file.path, options)]
    if not users:
        raise InputError(f"{files[0].path} has no user with examples")
    examples = concatenate_examples(path, users)
    x, y = examples.x, examples.y
    if options.has_plain_rows or options.sample_rate or options.task == NEXT_TOKEN:
        return examples
    if x.shape[1:] == (784,) and x.dtype.kind == "f" and 0 <= x.min() <= x.max() <= 1 and not options.as_given:
        return examples._replace(x=x.reshape(-1, 28, 28), notes=("rows of 784 numbers are read as 28×28 pixels",))
    are_windows = x.dtype.kind == "U" and (np.char.str_len(x) == characters.WINDOW).all()
    if not are_windows or (y is not None and y.dtype != "U1"):
        return examples
    return examples._replace(
        x=characters.encode_characters(x.tolist(), characters.WINDOW),
        y=None if y is None else np.array(characters.CLASSES)[characters.encode_characters(y.tolist(), 1)[:, 0] - 1],
        source={"vocabulary_size": characters.VOCABULARY_SIZE},
        notes=("the texts are read as characters, from which the next character is predicted",),
    )


def _read_users(file: Path, options: ReadOptions) -> Iterator[Examples]:
    """Yield the examples of each user; users without examples are skipped."""

    def to_arrays(content: dict[str, Any]) -> Any:
        """Convert one user's examples to arrays as soon as they are parsed, because lists take far more memory."""
        if not isinstance(content.get("x"), list):
            return content
        x = np.array(content["x"])
        y = np.array(content["y"]) if "y" in content else None
        if y is not None and len(x) != len(y):
            raise ValueError(f"a user has {format_count(len(x), 'input')}, but {format_count(len(y), 'target')}")
        return compact_inputs(x) if x.dtype.kind in "iuf" and not options.new else x, y

    text = read_json_content(file)
    try:
        content = json.loads(text, object_hook=to_arrays)
        users = {str(name): content["user_data"][name] for name in content.get("users", content["user_data"])}
    except KeyError as error:
        raise InputError(f"{file} lists {error} in users, but user_data lacks this user") from None
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise InputError(f"{file} is not a readable file of LEAF: {error}") from None
    for name, user in users.items():
        if not isinstance(user, tuple) or (user[1] is None and not options.unlabeled):
            raise InputError(f"{file}: user {name!r} needs the lists x and y, with the inputs and the targets")
        x, y = user
        if not len(x):
            continue
        if x.dtype.kind == "U" and x.ndim == 2:
            if not options.input_key.isdecimal() or int(options.input_key) >= x.shape[1]:
                raise InputError(
                    f"{file} has {x.shape[1]} texts in each example, such as {x[0].tolist()}; say with "
                    "--input_key which one is the input, counted from 0"
                )
            x = x[:, int(options.input_key)]
        if x.dtype.kind == "U" and x.ndim == 1 and format_by_name((str(x[0]),)) == "images":
            raise InputError(
                f"{file} names images, such as {str(x[0])!r}, but does not hold them; put the images of each "
                "class in a folder"
            )
        yield Examples(f"user {name!r}", x, y, np.full(len(x), name))


DATASETS.add(
    DatasetEntry(
        "leaf",
        read_leaf,
        uses=("task", "input_key", "sample_rate"),
        form="FOLDER of LEAF's JSON",
        suffixes=(".json",),
        recognize=lambda path: detect_format(path) == "leaf",
        read=_open_leaf,
    )
)
