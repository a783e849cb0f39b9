"""Reading of examples for prediction, testing or a reference set, with the preprocessing of the training data."""

import os
import re
from collections.abc import Mapping, Sequence
from functools import singledispatch
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ddjax.backend.remote import find_local_copy
from ddjax.backend.text_files import COMPRESSED_SUFFIXES, read_text
from ddjax.data.as_given import encode_given_inputs
from ddjax.data.assembly import divide_by_split
from ddjax.data.dataset import Column, Dataset, unlabeled_dataset
from ddjax.data.examples import Examples, Splits
from ddjax.data.labels import join_names
from ddjax.data.limits import report_memory_errors
from ddjax.data.load import detect_reader, find_dataset, load_dataset, open_dataset
from ddjax.data.patterns import is_pattern
from ddjax.data.preprocessing.tokens import text_attributes
from ddjax.data.preprocessing.transform import Preprocessing, check_vocabulary, describe_unscaled
from ddjax.data.readers.items import to_numpy
from ddjax.data.readers.memory import open_inputs, open_objects
from ddjax.data.registry import DatasetEntry, ReadOptions
from ddjax.data.texts import clean_text
from ddjax.errors import InputError


class NewExamples(NamedTuple):
    """Examples without targets.

    Attributes:
      x: inputs `[M, …]`, as the models of the run take them.
      names: names of the files that hold the examples; empty unless each example is a file.
      notes: messages to the user about anything that may be unexpected.
      identifiers: columns of strings `[M]` that identify the examples, by column name. They include the columns of a
        table that are neither inputs nor the target. If the examples come from several files, there is also a column
        `file`.
    """

    x: np.ndarray
    names: Sequence[str] = ()
    notes: tuple[str, ...] = ()
    identifiers: Mapping[str, Sequence[str]] = {}


class ExtraTest(NamedTuple):
    """Examples of an extra test set.

    Attributes:
      x: inputs `[S, …]`, preprocessed for the models of the run.
      y: targets `[S]` or `[S, K]`, as in `Problem.y_test`.
      notes: messages to the user about anything that may be unexpected.
    """

    x: np.ndarray
    y: np.ndarray
    notes: tuple[str, ...]


def read_new_examples(data: Any, metadata: Mapping[str, Any], options: ReadOptions) -> NewExamples:
    """Read examples for prediction, and preprocess them in the same way as the training examples.

    Args:
      data: an array `[M, …]`, a list of texts, or any dataset that `ddjax.train` accepts. Only one split of a
        dataset is read: the test split, else the validation split, else the training split.
      metadata: metadata of the training data.
      options: settings with which the training data were read.

    Raises:
      InputError: the examples cannot be read, or their type of input (such as text or images) is not that of the
        training examples.
    """
    fitted = Preprocessing.from_metadata(metadata)
    options = fitted.read_options(options)._replace(new=True, unlabeled=True)
    keys = {field["path"][0] for field in fitted.inputs.get("fields", ()) if field["path"]}
    if keys and isinstance(data, Mapping) and keys <= data.keys():
        data = to_numpy({key: data[key] for key in keys}, batched=True)
    with report_memory_errors(_name(data)):
        takes_texts = fitted.raw.inputs["tokens"] and "documents" not in fitted.raw.inputs
        if isinstance(data, str | Path) and takes_texts and "next_token" not in fitted.raw.inputs:
            data = _read_lines(str(data), fitted.raw.columns, options) or data
        splits = _open_splits(data, options) if isinstance(data, str | Path) else open_inputs(data)
        options = options._replace(**splits.options)
        examples, notes = _read_test_split(splits)
        encoded = fitted.encode(examples, options)
        x, input_notes = fitted.scale(encoded)
    names, identifiers = identify_examples(examples, encoded.used, options)
    return NewExamples(x, names, notes + input_notes, identifiers)


@singledispatch
def identify_examples(
    examples: Any, used: Sequence[str], options: ReadOptions
) -> tuple[Sequence[str], dict[str, Sequence[str]]]:
    """Return the `names` and the `identifiers` of `NewExamples`, whose inputs come from the `used` columns."""
    return (), {"file": examples.files} if len({*examples.files}) > 1 else {}


def read_extra_test(data: Any, metadata: Mapping[str, Any], options: ReadOptions) -> ExtraTest:
    """Read an extra test set, and preprocess its inputs and targets in the same way as the training examples.

    Args:
      data: any dataset that `ddjax.train` accepts. One split is read, as in `read_new_examples`. A `.npz` file must
        have the arrays `x_test` and `y_test`, or `x` and `y`.
      metadata: metadata of the training data.
      options: settings with which the training data were read.

    Raises:
      InputError: the examples cannot be read, their classes or their type of input (such as text or images) do not
        match the training examples, or the task is next-token prediction.
    """
    fitted = Preprocessing.from_metadata(metadata)
    if "next_token" in fitted.inputs:
        raise InputError("an extra test set needs targets, but here next tokens are predicted; leave it out")
    options = fitted.read_options(options)._replace(new=True, unlabeled=False)
    with report_memory_errors(_name(data)):
        splits = _open_splits(data, options) if isinstance(data, str | Path) else open_objects(data)
        splits = divide_by_split(splits, options)
        options = options._replace(**splits.options)
        examples, notes = _read_test_split(splits, needs_labels=True)
        examples, options, y, target_notes = read_new_targets(examples, fitted, options)
        notes += target_notes
        x, input_notes = fitted.scale(fitted.encode(examples, options))
    if y is None or len(x) != len(y):
        raise InputError(f"{_name(data)} has {len(x)} inputs, but {'no' if y is None else len(y)} targets")
    y = fitted.encode_targets(y, f"{_name(data)}: the target")
    return ExtraTest(x, y, tuple(f"{_name(data)}: {note}" for note in notes + input_notes))


@singledispatch
def read_new_targets(
    examples: Any, fitted: Preprocessing, options: ReadOptions
) -> tuple[Any, ReadOptions, Any, tuple[str, ...]]:
    """Return the labelled examples, the options with which to encode them, their raw targets, and notes."""
    y, class_notes = _match_classes(examples, fitted)
    return examples, options, y, (*examples.notes, *class_notes)


@singledispatch
def prepare_reference(
    examples: Any, fitted: Preprocessing, dataset: Dataset, options: ReadOptions
) -> tuple[Any, Preprocessing]:
    """Return the examples of a reference set for `dataset`, and the preprocessing that encodes them."""
    return examples._replace(x=_convert_bytes(examples.x, dataset)), fitted


def read_reference(spec: str, dataset: Dataset, **attributes: Any) -> Dataset:
    """Read the training inputs of the dataset `spec`, as the source of the reference set for `dataset`.

    The preprocessing that was fitted to `dataset` is used to encode tables, audio, and examples that need a feature
    extractor. All other inputs are read with `load_dataset`, because scaling is the only fitted step that they need.

    Args:
      spec: name or path of the other dataset.
      dataset: dataset from which the devices' examples come.
      **attributes: values for attributes of `ReadOptions`.

    Raises:
      InputError: the inputs cannot be read, or their type (such as text or images) is not that of the inputs of
        `dataset`.
    """
    fitted = Preprocessing.from_metadata(describe_unscaled(dataset))
    options = fitted.read_options(ReadOptions(**attributes))._replace(unlabeled=True)
    tabular = fitted.columns and not dataset.tokens
    encodes = (
        tabular
        or fitted.extractor
        or fitted.inputs.keys() & {"sample_rate", "names", "signals"}
        or dataset.keeps_inputs
    )
    if dataset.tokens and not dataset.next_token and (lines := _read_lines(spec, dataset.columns, options)):
        texts = unlabeled_dataset(np.array(lines, object))._replace(**text_attributes(lines, [], options))
        return _adapt_reference(spec, texts, dataset)
    reader = _find_reader_like_training(spec, options)
    if "documents" in fitted.inputs and reader:
        return reader.build(options, spec)
    with report_memory_errors(spec):
        if encodes and (splits := open_dataset(spec, options, reader)):
            splits = divide_by_split(splits, options)
            options = options._replace(**splits.options)
            examples = splits.readers[splits.training_split()]()
            has_names = not isinstance(examples, Examples) or fitted.has_other_names(examples)
            if has_names or not (tabular or "names" in fitted.inputs):
                examples, fitted = prepare_reference(examples, fitted, dataset, options)
                x, notes, _, missing = fitted.encode(examples, options)
                masks = (missing, missing[:0]) if missing is not None else None
                x = x.astype(dataset.x_train.dtype, copy=False)
                size = fitted.extraction.measure_raw(examples, options) if fitted.extractor else 0
                source = {"feature_extractor": {"raw_bytes": size}} if size else {}
                return unlabeled_dataset(x, columns=fitted.columns, notes=notes, missing=masks, source=source)
    shape = dataset.x_train.shape[1:]
    attributes["image_shape"] = shape if len(shape) > 1 else ()
    reference = load_dataset(spec, **attributes, unlabeled=True)
    reference = _adapt_reference(spec, reference, dataset)
    x, fit_notes = fitted.fit_images(reference.x_train, spec)
    has_other_depth = {x.dtype.name, dataset.x_train.dtype.name} == {"uint8", "uint16"}
    if (fit_notes or has_other_depth) and x.dtype.kind == dataset.x_train.dtype.kind:
        _check_brightness(spec, dataset.x_train, x)
    reference = reference._replace(x_train=x, notes=reference.notes if reference.columns else fit_notes)
    if dataset.keeps_inputs:
        return unlabeled_dataset(encode_given_inputs(Examples(spec, reference.x_train), fitted.inputs))
    return reference


def _read_lines(spec: str, columns: Sequence[Column], options: ReadOptions) -> list[str]:
    """Return the lines of a `.txt` file, unless it is a table with the column of texts among the training `columns`."""
    is_text_file = find_dataset(spec).form and spec.lower().endswith(
        tuple(f".txt{end}" for end in ("", *COMPRESSED_SUFFIXES))
    )
    if not is_text_file or is_pattern(spec):
        return []
    text = read_text(find_local_copy(spec), ".txt", options.encoding)
    lines = [line for line in re.split(r"\r\n?|\n", text) if line.strip()]
    header = {clean_text(name).strip('"').casefold() for name in re.split("[\t,;|]", lines[0])} if lines else set()
    names = {options.input_key, *(column.name for column in columns if column.kind == "text")} - {""}
    return [] if header & {*map(str.casefold, names)} else lines


def _adapt_reference(spec: str, reference: Dataset, dataset: Dataset) -> Dataset:
    """Give the inputs of `reference` the form of the devices' inputs, or refuse token ids of another vocabulary."""
    if dataset.tokens:
        _check_tokenizers(spec, reference, dataset)
        return reference
    x = _convert_bytes(reference.x_train, dataset)
    if "first_column" in dataset.source and "first_column" in reference.source:
        # A LIBSVM file does not say how many columns it has.
        width = dataset.x_train.shape[1]
        numbered = np.pad(x, ((0, 0), (reference.source["first_column"], width + 1)))
        x = numbered[:, dataset.source["first_column"] :][:, :width]
    return reference._replace(x_train=x)


def _check_tokenizers(spec: str, reference: Dataset, dataset: Dataset) -> None:
    check_vocabulary(spec, reference.source, dataset.source)
    has_texts = reference.tokens and "vocabulary_size" not in reference.source
    if has_texts and "vocabulary_size" in dataset.source:
        raise InputError(
            f"{spec} has texts, but the devices have token ids, whose tokenizer ddjax does not know; give the "
            "reference set as ids of the same tokenizer"
        )
    if not has_texts and reference.x_train.dtype.kind in "iu" and "vocabulary_size" not in dataset.source:
        raise InputError(f"{spec} has token ids, but the devices have texts; give the reference set as texts, too")


def _convert_bytes(x: Any, dataset: Dataset) -> Any:
    """Divide pixels of one byte by 255 if the devices' images run from 0 to 1, as after PyTorch's `ToTensor`."""
    private = dataset.x_train
    if x.dtype != np.uint8 or private.dtype.kind != "f" or private.ndim < 3:
        return x
    sample = private[:999]
    return np.divide(x, 255, dtype=private.dtype) if sample.min() >= 0 and 0.5 < sample.max() <= 1 else x


def _check_brightness(spec: str, training: Any, reference: np.ndarray) -> None:
    """Raise `InputError` if pixels have different ranges, as those of `digits` (0 to 16) and MNIST (0 to 255) do."""
    private, public = (float(np.abs(x[:999]).max()) for x in (training, reference))
    if max(private, public) > 8 * min(private, public):
        raise InputError(
            f"the pixels of the reference data {spec} reach {public:g}, but the devices' reach {private:g}"
        )


def _name(data: Any) -> str:
    return str(data) if isinstance(data, str | Path) else "the new examples"


def _find_reader_like_training(spec: str | Path, options: ReadOptions) -> DatasetEntry | None:
    """Return the reader of a path that has texts or signals like the training data; their names may suggest tables."""
    is_candidate = options.file_medium and os.path.exists(os.path.expanduser(spec))
    return detect_reader(str(spec), options) if is_candidate else None


def _open_splits(spec: str | Path, options: ReadOptions) -> Splits:
    """Return the splits of a dataset; if its registry entry has no `read` function, return only its test set."""
    if splits := open_dataset(spec, options, _find_reader_like_training(spec, options)):
        return splits
    dataset = load_dataset(spec, **_attributes_for(spec, options))
    raw = dataset.raw
    y = np.array(dataset.classes)[dataset.y_test] if dataset.classes else dataset.y_test
    source = {"sample_rate": raw.sample_rate} if raw and raw.sample_rate else {}
    examples = Examples(str(spec), np.asarray(raw.test if raw else dataset.x_test), y, kind="fixed", source=source)
    return Splits(str(spec), {"test": lambda: examples})


def _attributes_for(spec: str | Path, options: ReadOptions) -> dict[str, Any]:
    names = ("seed", "devices", *find_dataset(spec).names)
    return {name: value for name, value in options._asdict().items() if name in names}


def _read_test_split(splits: Splits, needs_labels: bool = False) -> tuple[Any, tuple[str, ...]]:
    """Read the test split, else the validation split, else the training split; also return notes on unread data."""
    for name in splits.test_splits() or [splits.training_split()]:
        examples = splits.readers[name]()
        if not needs_labels or not isinstance(examples, Examples) or examples.y is not None:
            break
    return examples, splits.notes + splits.unused_notes(name)


def _match_classes(examples: Examples, fitted: Preprocessing) -> tuple[Any, tuple[str, ...]]:
    """Return the targets with the names of the training classes; a note says if labels are matched by their numbers."""
    y = examples.y
    if y is None or y.dtype.kind not in "iu" or not fitted.classes or "as_given" in fitted.inputs:
        return y, ()
    if {*examples.classes} & {*fitted.classes}:
        return np.array(examples.classes)[y], ()
    are_numbered = examples.kind != "arrays" and all(map(str.isdecimal, examples.classes))
    are_named = not any(name.lstrip("-").isdecimal() for name in fitted.classes)
    if are_numbered and are_named and 0 <= y.min() <= y.max() < len(fitted.classes):
        return np.array(fitted.classes)[y], (f"the labels 0, 1, … stand for {join_names(fitted.classes, 2)}",)
    return y, ()
