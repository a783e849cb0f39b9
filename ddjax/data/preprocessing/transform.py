"""Preprocessing of new examples in the same way as the training examples. No example is ever dropped."""

import math
from collections.abc import Mapping, Sequence
from functools import singledispatch
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
import scipy.sparse

from ddjax.data.as_given import encode_given_inputs
from ddjax.data.dataset import AS_GIVEN, INPUT_FIELDS, TARGET_FIELDS, Column, Dataset, list_input_names
from ddjax.data.encoder_records import FeatureExtractor, check_encoders, identify_encoders
from ddjax.data.examples import Examples
from ddjax.data.labels import one_hot, read_targets, spell_like, unknown_label_error
from ddjax.data.metadata import Inputs, describe_inputs
from ddjax.data.preprocessing.arrays import as_array, as_token_ids, channels_first, check_finite
from ddjax.data.preprocessing.padding import Padding, fit_length, infer_padding
from ddjax.data.preprocessing.resizing import is_image_shape, resize_images
from ddjax.data.preprocessing.scaling import Scaling
from ddjax.data.preprocessing.sentinels import sentinel_notes
from ddjax.data.preprocessing.tokens import token_ids, truncation_notes
from ddjax.data.preprocessing.typical import compare_with_typical
from ddjax.data.registry import EXTRACTORS, MEDIA, OBJECTS, ReadOptions
from ddjax.data.texts import decode_utf8
from ddjax.errors import InputError
from ddjax.models.packing import Packing
from ddjax.text import format_count

_TEXT_FILES = {"documents": "texts", "signals": "signals"}  # key of `Inputs` → medium
_UNSCALED = {"how": "none"}


class Encoded(NamedTuple):
    """Inputs that are not yet scaled.

    Attributes:
      x: inputs `[M, …]`.
      notes: remarks for the user about anything that may be unexpected.
      used: names of the columns of a table from which the inputs come.
      missing: mask `[M, P]` of the values of a table that were replaced by medians; `None` if there are none.
    """

    x: np.ndarray
    notes: tuple[str, ...] = ()
    used: tuple[str, ...] = ()
    missing: np.ndarray | None = None


class Preprocessing(NamedTuple):
    """Preprocessing that was fitted to the training examples, and that turns examples into inputs and targets.

    Attributes:
      inputs: description of the training inputs, such as their shape, their dtype and whether they are token ids.
      columns: encoding of each column of a table; empty for arrays.
      extractor: model whose features are the inputs (see `ddjax features`); `None` if there is none.
      input_scaling: scaling of the inputs.
      target_scaling: scaling of regression targets.
      classes: names of the classes; empty for regression.
      outputs: number of classes, or of regression targets per example.
      typical: what `compare_with_typical` needs to know of the training inputs.
    """

    inputs: Inputs
    columns: tuple[Column, ...]
    extractor: FeatureExtractor | None
    input_scaling: Scaling
    target_scaling: Scaling
    classes: tuple[str, ...]
    outputs: int
    typical: Mapping[str, Any] = _UNSCALED

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, Any]) -> Preprocessing:
        """Restore the preprocessing from the `Metadata` that was saved with a run.

        If the metadata lack the key `standardized`, neither inputs nor targets are scaled.

        Raises:
          InputError: the record of the feature extractor is damaged.
        """
        inputs = metadata["inputs"]
        scalings = metadata.get("standardized", {})
        try:
            extractor = FeatureExtractor(**inputs["feature_extractor"]) if "feature_extractor" in inputs else None
        except TypeError:
            raise InputError("the array feature_extractor is damaged; compute the features again") from None
        return cls(
            inputs,
            tuple(map(_restore_column, metadata["columns"])),
            extractor,
            Scaling.restored(scalings.get("inputs", _UNSCALED)),
            Scaling.restored(scalings.get("targets", _UNSCALED)),
            tuple(metadata.get("classes") or ()),
            metadata["outputs"],
            metadata.get("typical") or scalings.get("inputs", _UNSCALED),
        )

    @property
    def raw(self) -> Preprocessing:
        """The preprocessing before the feature extractor; without an extractor, all of it."""
        return Preprocessing.from_metadata(self.extractor.raw) if self.extractor else self

    def read_options(self, options: ReadOptions) -> ReadOptions:
        """Return the options with which new examples are read like the training examples.

        Unset fields get the values with which `ddjax features` read the raw examples.
        """
        raw = self.raw
        opens_files = "documents" in raw.inputs or not (raw.columns or raw.inputs["tokens"] or "names" in raw.inputs)
        medium = next((name for key, name in _TEXT_FILES.items() if key in raw.inputs), "")
        options = options._replace(opens_files=opens_files, classes=self.classes, file_medium=medium)
        options = options._replace(has_plain_rows=len(raw.inputs["shape"]) == 1 and "vocabulary_size" not in raw.inputs)
        recorded = self.extractor.options if self.extractor else {}
        return options._replace(**{name: getattr(options, name) or value for name, value in recorded.items()})

    @property
    def extraction(self) -> Any:
        """What computes the features of raw examples, with the methods `encode` and `measure_raw`; else `None`."""
        return EXTRACTORS.entries()[0].build(self) if self.extractor else None

    def encode(self, examples: Any, options: ReadOptions) -> Encoded:
        """Encode examples with the same columns, categories, medians, tokenizer and feature extractor as in training.

        Raises:
          InputError: there are no examples, or they are another type of data than the training examples, such as arrays
            instead of a table.
        """
        if examples.is_empty:
            raise InputError(f"{examples.path}: there are no examples")
        if self.extractor and not self.are_features(examples):
            return self.extraction.encode(examples, options)
        if isinstance(examples, Examples):
            encoders = identify_encoders(examples.source)
            check_encoders(examples.path, encoders, "the training data", identify_encoders(self.inputs))
        if INPUT_FIELDS in self.inputs:
            names = tuple(".".join(field["path"]) for field in self.inputs[INPUT_FIELDS])
            return Encoded(encode_given_inputs(examples, self.inputs), used=names)
        if self.has_other_names(examples):
            examples = OBJECTS["dataframe"].collection.name_columns(examples)
        return encode_split(examples, self, options)

    def encode_selected(self, arrays: Examples, used: tuple[str, ...]) -> Encoded:
        """Encode a result of `select_arrays`."""
        images, image_notes = self.fit_images(arrays.x, arrays.path)
        arrays = arrays._replace(x=images, notes=(*arrays.notes, *image_notes))
        if self._keeps_inputs and arrays.kind not in ("image_files", "signals") and "sample_rate" not in self.inputs:
            return Encoded(encode_given_inputs(arrays, self.inputs), arrays.notes, used)
        x, notes = self._encode_arrays(arrays)
        return Encoded(x, (*arrays.notes, *notes), used)

    def are_features(self, examples: Any) -> bool:
        """Return whether the examples already are extracted features, as in a file that `ddjax features` wrote."""
        if not isinstance(examples, Examples):
            return False
        ambiguous = self.extractor and self.extractor.raw["inputs"]["shape"] == self.inputs["shape"]
        fitting = examples.x.dtype.kind == "f" and list(examples.x.shape[1:]) == self.inputs["shape"]
        return "feature_extractor" in examples.source or (fitting and not ambiguous)

    def fit_images(self, x: Any, path: str) -> tuple[Any, tuple[str, ...]]:
        """Give arrays of images the size and the channels of the training images; also return a note if they change."""
        shape = tuple(self.inputs["shape"])
        actual = x.shape[1:]
        is_resized = "resized" in self.inputs
        if is_resized and channels_first(x.shape) and actual != shape:
            return self.fit_images(np.moveaxis(x, 1, -1), path)
        if actual == shape or "sample_rate" in self.inputs or x.dtype.kind not in "iuf":
            return x, ()
        if {shape, actual} == {(28, 28), (784,)}:  # LEAF stores images as rows
            return np.reshape(x, (-1, *shape)), ()
        if actual[:2] == shape[:2] and math.prod(actual) == math.prod(shape) and not self._keeps_inputs:
            return resize_images(x, shape, path), ()
        are_images = is_image_shape(shape) and is_image_shape(actual)
        if is_resized:
            fits = are_images or (len(actual) == len(shape) and actual[2:] == shape[2:])
        else:  # other arrays may be signals, or have their axes in another order
            fits = are_images and x.dtype == self.inputs["dtype"] == "uint8" and sorted(actual) != sorted(shape)
        if not fits:
            return x, ()
        return resize_images(x, shape, path), (
            f"images {list(actual)} get the shape {list(shape)} of the training data",
        )

    @property
    def _keeps_inputs(self) -> bool:
        """Whether the inputs keep their shapes and dtypes, as in `Dataset.keeps_inputs`."""
        is_libsvm = "first_column" in self.inputs
        return INPUT_FIELDS in self.inputs or (AS_GIVEN in self.inputs and not (self.inputs["tokens"] or is_libsvm))

    def scale(self, encoded: Encoded) -> tuple[np.ndarray, tuple[str, ...]]:
        """Return the scaled inputs, and the warnings for the user that arose during encoding and scaling."""
        if self.inputs["tokens"]:
            return encoded.x.astype(np.int32), encoded.notes
        notes = *encoded.notes, *self.compare_scales(encoded.x), *self.find_sentinels(encoded.x)
        if self._keeps_inputs and self.input_scaling.how == "none":
            return encoded.x.astype(jnp.dtype(self.inputs["dtype"]), copy=False), notes
        return self.input_scaling.apply(encoded.x), notes

    def encode_targets(self, y: np.ndarray, name: str) -> np.ndarray:
        """Encode or scale targets `[M, …]` like the training targets; error messages refer to them as `name`.

        Raises:
          InputError: a class is unknown, or the targets have the wrong shape or are not finite.
        """
        names = "the training set", name
        if TARGET_FIELDS in self.inputs:
            return Packing.from_json(self.inputs[TARGET_FIELDS]).pack(y, name)
        if AS_GIVEN in self.inputs and y.dtype.kind in "iu" and y.ndim == 1:
            return y.astype(np.int32)
        if self.classes:
            y = y.argmax(1) if one_hot(y) and y.shape[1] == self.outputs else y
            if y.ndim > 1 and y.shape[1:] != (1,):
                raise InputError(f"{name} must have shape [examples], or be one-hot rows of {self.outputs} classes")
            y = spell_like(y, self.classes)
            targets = read_targets(np.repeat(self.classes, 2), y, names, "classification", verbatim=True)
            for row in np.flatnonzero(~np.isin(targets.y_test, targets.y_train)):
                raise unknown_label_error(names, targets.classes[targets.y_test[row]], int(row), self.classes)
            return np.array([self.classes.index(label) for label in targets.classes], np.int32)[targets.y_test]
        numbers = read_targets(np.eye(2, self.outputs), y, names, "regression").y_test
        if numbers.shape[1] != self.outputs:
            raise InputError(
                f"{name} has {format_count(numbers.shape[1], 'number')} for each example, but the devices predict "
                f"{self.outputs}"
            )
        check_finite(name, "y", numbers)
        return self.target_scaling.apply(numbers)

    def _encode_arrays(self, examples: Examples) -> tuple[np.ndarray, Sequence[str]]:
        inputs = self.inputs
        path = examples.path
        x = examples.x
        notes: Sequence[str] = ()
        shape = tuple(inputs["shape"])
        if scipy.sparse.issparse(x):
            if "first_column" not in inputs:
                raise InputError(f"{path} is a file of LIBSVM, but the models learned from another format")
            x = as_array(x[:, inputs["first_column"] :][:, : shape[0]])  # other columns have no weights
            x = np.pad(x, ((0, 0), (0, shape[0] - x.shape[1])))
        elif examples.kind in ("image_files", "signals"):
            x, notes = MEDIA[examples.kind].encode(examples, inputs)
        elif "signals" in inputs and x.ndim == 3:
            x, notes = MEDIA["signals"].encode(examples, inputs)
        elif "vocabulary_size" in inputs:
            check_vocabulary(path, examples.source, inputs)
            x = as_token_ids(x, inputs["vocabulary_size"], f"{path}: x")
            if "next_token" in inputs and x.shape[1] > shape[0]:  # the prediction follows the end of a text
                first = np.maximum((x > 0).sum(1, keepdims=True) - shape[0], 0)
                x = np.take_along_axis(x, first + np.arange(shape[0]), 1)
            if x.shape[1:] != shape:
                padding = Padding(*inputs["padding"]) if "padding" in inputs else infer_padding([x]) or Padding()
                tokens = (x != padding.token).sum(1)
                x = fit_length(x, shape[0], padding)
                if cut := int(((x != padding.token).sum(1) < tokens).sum()):
                    notes = (f"{cut:,} of {len(x):,} texts are cut to {shape[0]} tokens, the length in training",)
        elif inputs["tokens"] and x.dtype.kind in "UST" and x.ndim == 1:
            texts = decode_utf8(x, path).tolist()
            tokenizer = inputs.get("tokenizer", "")
            ends = "next_token" in inputs
            x = token_ids(texts, shape[0], tokenizer, ends)
            notes = () if ends else tuple(truncation_notes(texts, shape[0], tokenizer))
        elif "sample_rate" in inputs and x.shape[1:] != shape and (x.ndim > 1 or examples.kind == "audio"):
            return MEDIA["audio"].encode(examples, inputs)
        if x.shape[1:] != shape and x.ndim == 4 and np.moveaxis(x, 1, -1).shape[1:] == shape:
            x = np.moveaxis(x, 1, -1)
        if x.shape[1:] != shape or x.dtype.kind not in ("iu" if inputs["tokens"] else "biuf"):
            is_single = x.shape == shape or (not x.ndim and x.dtype.kind in "UST")
            remedy = "; pass a single example as [x]" if is_single else ""
            raise InputError(
                f"{path}: the models take inputs [{', '.join(map(str, ('examples', *shape)))}], but got "
                f"{list(x.shape)} ({x.dtype}){remedy}"
            )
        check_finite(path, "x", x)
        if not inputs["tokens"]:
            _check_range(path, x, np.dtype(inputs["dtype"]))
        return x, notes

    def compare_scales(self, x: np.ndarray) -> tuple[str, ...]:
        """Return a warning if unscaled inputs `x` `[M, …]` seem to have other units than the training inputs."""
        return (*compare_with_typical(x, self.typical, self._names),)

    def find_sentinels(self, x: np.ndarray) -> tuple[str, ...]:
        """Return a warning for each number in the unscaled array `x` that seems to mark missing values."""
        if self.columns or self.typical["how"] == "none" or (self._keeps_inputs and not self._names):
            return ()
        if not self._names:
            return (*sentinel_notes("the inputs", x, "fill it in, or remove these examples"),)
        columns = zip(self._names, x.T, strict=False)
        return (
            *(
                note
                for name, values in columns
                for note in sentinel_notes(f"column {name!r}", values, "leave it empty")
            ),
        )

    @property
    def _names(self) -> Sequence[str]:
        """The column from which each feature stems; empty if the columns have no names."""
        return list_input_names(self.columns) or self.inputs.get("names", ())

    def has_other_names(self, examples: Any) -> bool:
        """Return whether examples are a DataFrame of numbers whose columns must be matched by their names."""
        names = [*examples.source.get("names", ())] if isinstance(examples, Examples) else []
        is_numbered = names == [*map(str, range(len(names)))]  # as in a DataFrame that was made from an array
        return bool(self._names) and not is_numbered and (bool(self.columns) or names != self._names)


@singledispatch
def encode_split(examples: Any, fitted: Preprocessing, options: ReadOptions) -> Encoded:
    """Do the part of `Preprocessing.encode` that depends on the type in which a reader has returned the examples."""
    return fitted.encode_selected(*select_arrays(examples, fitted, options))


@singledispatch
def select_arrays(examples: Any, fitted: Preprocessing, options: ReadOptions) -> tuple[Examples, tuple[str, ...]]:
    """Return the inputs as one array of texts, files or numbers, and the names of the columns that they come from."""
    if fitted.columns and not fitted.inputs["tokens"] and examples.kind != "fixed":
        raise InputError("the models learned from a table, so they take a DataFrame or the path of a table")
    return examples._replace(notes=()), ()


def _restore_column(record: Mapping[str, Any]) -> Column:
    fields: Any = {name: tuple(value) if isinstance(value, list) else value for name, value in record.items()}
    return Column(**fields)


def describe_unscaled(dataset: Dataset) -> dict[str, Any]:
    """Return the fields of the dataset's `Metadata` that are known before the dataset is partitioned and scaled."""
    columns = [column._asdict() for column in dataset.columns]
    return {"inputs": describe_inputs(dataset), "columns": columns, "outputs": dataset.outputs}


def check_vocabulary(path: str, source: Mapping[str, Any], inputs: Mapping[str, Any]) -> None:
    """Raise `InputError` if token ids declare another vocabulary in `source` than the training `inputs` do."""
    size, trained = (0 if "infers_vocabulary" in side else side.get("vocabulary_size") for side in (source, inputs))
    if size and trained and size != trained:
        raise InputError(
            f"{path} has vocabulary_size {size}, but the training data have {trained}; make the token ids of both "
            "with the same tokenizer"
        )


def _check_range(path: str, x: np.ndarray, dtype: np.dtype) -> None:
    """Raise `InputError` if the pixels `x` seem to have another range than the training pixels of type `dtype`.

    The ranges seem to differ if `dtype` is an integer type but `x` has fractions, or a float type but `x` is uint8.
    """
    if dtype.kind in "iu" and x.dtype.kind == "f" and (x != np.round(x)).any():
        raise InputError(
            f"{path}: the models learned from whole numbers ({dtype}), but x holds {x[x != np.round(x)][0]:g}; undo "
            "the scaling, because ddjax scales inputs itself"
        )
    if dtype.kind == "f" and x.dtype == np.uint8:
        raise InputError(f"{path}: the models learned from {dtype}, but x is uint8; scale x as the training inputs")
