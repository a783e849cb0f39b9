"""Registries of datasets, of the forms in which their examples come, and of partitions."""

import dataclasses
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ddjax.data.copies import PRIVACY
from ddjax.data.examples import Examples, Splits
from ddjax.errors import InputError
from ddjax.registry import Choice, Entry, Registry


class ReadOptions(NamedTuple):
    """Settings with which a dataset is read or generated.

    Attributes:
      seed: seed of a random split, or of synthetic data.
      devices: number of devices `N`, for synthetic data.
      train: number of training examples to generate, for synthetic data.
      target_column: name of the column of a table that contains the targets.
      task: `classification`, `regression` or `next_token`; empty to decide from the targets.
      ignore_columns: names of columns of a table that are not inputs, joined by `+`.
      input_key: for a TensorFlow dataset, the input feature, or several features joined by `+`. For a table, the column
        that is the only input.
      target_key: feature of a TensorFlow dataset that is the target.
      owner_key: column of a table, feature of a TensorFlow dataset, or array in a NumPy archive that contains the
        owner of each example.
      encoding: character encoding of a text file that holds a table.
      comment: prefix of the lines that are skipped in a table.
      data_dir: folder with local copies of standard datasets, or with the prepared datasets of TensorFlow Datasets.
      sample_rate: sample rate of audio, in Hz.
      unlabeled: whether only the training inputs are needed, and no targets. This is the case when the dataset supplies
        a reference set.
      streamed: whether large training inputs may be streamed from disk (see `rows.Streamed`) instead of being loaded
        into memory.
      paths: whether to return the paths of images instead of their pixels, so that the images may differ in size.
      new: whether the examples are read for an already trained model; if so, no accompanying test file is read.
      partition: partition that will divide the examples. It affects how ddjax draws a test set: with `natural`, each
        owner keeps at least one training example, and with `indices:FILE`, the draw avoids the examples that the file
        lists.
      needs_test_set: whether a test set is read or drawn; if not, the training examples take its place.
      sparse_above: size of the dense inputs, in bytes, from which sparse inputs become row numbers (see `sparse.py`); 0
        makes them dense at any size.
      as_given: whether the data are for a user's loss, so that arrays keep their shapes, their dtypes and their values.
      max_length: number of tokens after which texts are cut; 0 for the default.
      whole_texts: whether that default keeps at least 99 % of the training texts whole; if not, it is 64.
      image_size: height and width to which images are resized; 0 keeps the size that all images share.
      default_image_size: height and width of images that differ in size, if `image_size` is 0.
      image_shape: shape of the training images, which the image files of a reference set get; otherwise empty.
      classes: names of the training classes, by which the level of the classes is found in a further folder.
      opens_files: whether a column with the names of local files stands for these files.
      has_plain_rows: whether rows of LEAF stay numbers or texts, even if they look like images or characters.
      file_medium: `texts` or `signals`, if each training example was such a text file; otherwise empty.
      is_private: whether the run has differential privacy, so that no training example may determine a length.
      ignore_channels: names of columns in files of signals that are not inputs; it follows from `ignore_columns`.
      keep_columns: names of columns that are taken as they are written, joined by `+`.
      example_unit: `row` or `file`, which says what an example is in files of numbers; empty to decide from the files.
    """

    seed: int = 0
    devices: int = 1
    train: int = 1000
    target_column: str = ""
    task: str = ""
    ignore_columns: str = ""
    input_key: str = ""
    target_key: str = ""
    owner_key: str = ""
    encoding: str = ""
    comment: str = ""
    data_dir: str = ""
    sample_rate: int = 0
    unlabeled: bool = False
    streamed: bool = False
    paths: bool = False
    new: bool = False
    partition: str = ""
    needs_test_set: bool = True
    sparse_above: int = 0
    as_given: bool = False
    max_length: int = 0
    whole_texts: bool = False
    image_size: int = 0
    default_image_size: int = 32
    image_shape: tuple[int, ...] = ()
    classes: tuple[str, ...] = ()
    opens_files: bool = True
    has_plain_rows: bool = False
    file_medium: str = ""
    ignore_channels: str = ""
    is_private: bool = False
    keep_columns: str = ""
    example_unit: str = ""

    @property
    def ignores_copies(self) -> str:
        """The argument `ignored_by` of `find_copies`."""
        return PRIVACY if self.is_private else ""

    @property
    def image_sides(self) -> tuple[int, ...]:
        """Height and width at which image files are decoded; empty if the files decide."""
        return (self.image_size, self.image_size) if self.image_size else self.image_shape[:2]


def _recognize_nothing(path: Path) -> bool:
    return False


def _no_second_file(path: Path) -> None:
    return None


@dataclasses.dataclass(frozen=True)
class DatasetEntry(Entry):
    """Registry entry for a named dataset, such as `digits`, or for a file format, such as CSV.

    The function `build`, which loads the data, has the signature `(options, *arguments) → Dataset` for a named dataset,
    and `(options, path) → Dataset` for a file format. In place of a `Dataset`, it may return any data that
    `ddjax.train` takes, such as arrays `(x, y)`.

    Attributes:
      form: placeholder for the path in help texts, such as `FILE.csv`; empty for a named dataset.
      suffixes: extensions of files in this format, in lower case and without a compression suffix such as `.gz`.
      recognize: function that returns whether an existing path has this format; it is used for paths without one of the
        `suffixes`, and for suffixes that several formats have.
      beside: function that takes the path of a file and returns the path of an accompanying file that is also read,
        such as a test file. The function returns `None` if there is no such file.
      generated: whether the dataset is generated, with as many training examples as `ReadOptions.train` says.
      yields_to_path: whether a readable file or folder with the same name takes precedence over the named dataset.
      read: function that takes the same parameters as `build` and returns the splits before any preprocessing. It is
        used to read examples for prediction. If `read` is `None`, the examples for prediction are taken from the test
        set that `build` returns.
    """

    form: str = ""
    suffixes: tuple[str, ...] = ()
    recognize: Callable[[Path], bool] = _recognize_nothing
    beside: Callable[[Path], Path | None] = _no_second_file
    generated: bool = False
    yields_to_path: bool = False
    read: Callable[..., Splits] | None = None

    @property
    def usage(self) -> str:
        """How help texts and errors show this entry: as a path such as `FILE.csv`, or as a name with arguments."""
        return self.form or super().usage


@dataclasses.dataclass(frozen=True)
class PartitionEntry(Entry):
    """Registry entry for a partition: a way to divide the training examples among the devices.

    The function `build(labels, total, devices, rng, alpha)` takes the labels `[M]` and returns one array of row numbers
    for each of the `N` devices (see `partitioning.partitions`).

    Attributes:
      by_label: whether the partition uses labels; if so, it cannot be used for regression.
      by_owner: whether each device holds the examples of an owner, such as a writer or a user. `build` then has the
        signature of `partitions.natural`.
      overlaps: whether `total` may exceed `M`. Which examples the devices share follows from the returned arrays.
    """

    by_label: bool = False
    by_owner: bool = False
    overlaps: bool = False


@dataclasses.dataclass(frozen=True, kw_only=True)
class MediumEntry(Entry):
    """Registry entry for inputs that are not yet arrays of one shape, under the name of their `Examples.kind`.

    `build(path, train, test, options)` returns both splits with such arrays, and notes for the user.

    Attributes:
      encode: `(Examples, Inputs) → (x, notes)`, which gives new examples the form of the training inputs.
      convert: `(Dataset, source) → Dataset`, which turns the arrays of the final splits into the inputs of models.
    """

    encode: Callable[[Examples, Any], tuple[Any, Sequence[str]]]
    convert: Callable[[Any, Any], Any] = lambda dataset, source: dataset


@dataclasses.dataclass(frozen=True, kw_only=True)
class ObjectEntry(Entry):
    """Registry entry for in-memory data whose fields have names, under the name that `kind_of` gives them.

    `build(data)` converts one dataset, and `collection`, a subclass of `memory.Objects`, holds the results.

    Attributes:
      format: name of the entry in `DATASETS` that takes such data.
    """

    collection: Any
    format: str


class _Partitions(Registry[PartitionEntry]):
    def parse(self, spec: str) -> Choice[PartitionEntry]:
        """Parse a partition's name with its arguments, such as `indices:FILE`.

        For the common mistake `dirichlet:0.1`, the error message tells the user to set `--dirichlet_alpha` instead.
        """
        name, _, text = spec.partition(":")
        if text and not self[name].arguments and "dirichlet_alpha" in self[name].uses:
            raise InputError(
                f"partition {spec!r}: {name} takes no argument; use --partition={name} --dirichlet_alpha={text}"
            )
        return super().parse(spec)


DATASETS: Registry[DatasetEntry] = Registry("dataset")
MEDIA: Registry[MediumEntry] = Registry("medium")
OBJECTS: Registry[ObjectEntry] = Registry("object")
# `build(spec, options)` returns the `DatasetEntry` for a path whose suffix does not tell its format, or `None`.
FINDERS: Registry[Entry] = Registry("finder")
# `build(Preprocessing)` returns what computes the features of raw examples; see `Preprocessing.extraction`.
EXTRACTORS: Registry[Entry] = Registry("extractor")
PARTITIONS: Registry[PartitionEntry] = _Partitions("partition")
