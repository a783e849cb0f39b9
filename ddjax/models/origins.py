"""The names of pretrained models, and the records of where they come from."""

import contextlib
import contextvars
import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple


def is_pretrained(name: str) -> bool:
    """Return whether `name` denotes a pretrained model, which is the case if it contains a slash.

    Such a name is either a Hugging Face Hub name, like `facebook/dinov2-small`, or the path of a model's folder.
    """
    return "/" in name or os.sep in name


class TextOptions(NamedTuple):
    """How a pretrained model treats texts.

    Attributes:
      lowercases: whether texts are converted to lower case before the tokenizer's own steps.
      pools_prefix: whether the pooling includes the tokens of the prefix.
      max_length: number of tokens that replaces the tokenizer's limit; 0 keeps that limit.
    """

    lowercases: bool = False
    pools_prefix: bool = True
    max_length: int = 0


class Origin(NamedTuple):
    """Location and version of a pretrained model, which a run records so that it can load the same model again.

    Attributes:
      place: absolute path of the model's folder, or its name on the hub.
      revision: commit on the hub; empty for a folder, or for the newest commit.
      digests: `(file name, hash)` pairs for the files of the model's configuration, tokenizer and preprocessing; empty
        if the hashes are not known.
      prefix: text that precedes each input text; `None` to take it and `text_options` from the model's files.
      stated_colors: whether fine-tuning normalizes colors only by the mean and the standard deviation that the image
        processor states, instead of measuring what the processor does.
      text_options: how the model treats texts.
    """

    place: str
    revision: str = ""
    digests: tuple[tuple[str, str], ...] = ()
    prefix: str | None = None
    stated_colors: bool = False
    text_options: TextOptions = TextOptions()


_pinned: contextvars.ContextVar[Mapping[str, Origin]] = contextvars.ContextVar("pinned")


def pin_origins(origins: Mapping[str, Origin]) -> contextlib.AbstractContextManager[object]:
    """Inside this `with` block, load each model named in `origins` from the location and version recorded there."""
    return _pinned.set(origins)


def find_origin(name: str) -> Origin:
    """Return the location and version from which to load the pretrained model `name`.

    An enclosing `pin_origins` block takes precedence. Otherwise `name` is a folder or a name on the Hugging Face Hub.
    """
    return _pinned.get({}).get(name) or Origin(resolve_place(name))


def resolve_place(name: str) -> str:
    """Return the absolute path of `name` if it denotes a folder; otherwise return `name` unchanged."""
    path = Path(name).expanduser()
    is_folder = path.is_dir() or name.startswith((".", "/", "~")) or name.count("/") > 1
    return str(path.resolve()) if is_folder else name
