"""Registries of datasets and partitions."""

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from ddjax.data.examples import Splits
from ddjax.errors import InputError
from ddjax.registry import Choice, Entry, Registry


class ReadOptions(NamedTuple):
    """Settings with which a dataset is read or generated.

    Attributes:
      seed: seed of a random split, or of synthetic data.
      devices: number of devices `N`, for synthetic data.
      train: number of training examples to generate, for synthetic data.
      target_column: name of the column of a table that contains the targets.
      task: `classification` or `regression`; empty to decide from the targets.
      ignore_columns: names of columns of a table that are not inputs, joined by `+`.
      input_key: feature of a TensorFlow dataset that is the input (or several features, joined by `+`), or column of
        texts that is the only input of a table.
      target_key: feature of a TensorFlow dataset that is the target.
      owner_key: column of a table, feature of a TensorFlow dataset, or array in a NumPy archive that contains the
        owner of each example.
      encoding: encoding of the file of a table.
      comment: prefix of the lines that are skipped in a table.
      data_dir: folder in which TensorFlow Datasets keeps prepared datasets.
      sample_rate: sample rate of audio, in Hz.
      unlabeled: whether only the training inputs are needed, for a reference set.
      streamed: whether large training inputs may be streamed from disk (see `rows.Streamed`) instead of loaded.
      paths: whether to return the paths of images instead of their pixels, so that the images may differ in size.
      new: whether the examples are new ones for a trained model, so that no accompanying test file is read.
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


def _recognize_nothing(path: Path) -> bool:
    return False


def _no_second_file(path: Path) -> None:
    return None


@dataclasses.dataclass(frozen=True)
class DatasetEntry(Entry):
    """Entry for a dataset with a name, or for a kind of path.

    `build` is `(options, *arguments) → Dataset` for a name, and `(options, path) → Dataset` for a kind of path.

    Attributes:
      form: form of the path, such as `FILE.csv`; empty for a name.
      suffixes: extensions of files of this kind, in lower case and without the suffix of an archive, such as `.gz`.
      recognize: function that returns whether an existing path is of this kind, for paths without such an extension.
      beside: function that returns the second file that is read along with a path of this kind; `None` if there is no
        second file.
      generated: whether the dataset is generated, with as many training examples as `ReadOptions.train` says.
      yields_to_path: whether a readable file or folder with this name is read instead of the dataset with this name.
      read: function with the parameters of `build` that returns the splits before any preprocessing, from which new
        examples are taken; `None` to take them from the test set of `build`.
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
        """Form of the path, or the name with its arguments, as the help text and messages show it."""
        return self.form or super().usage


@dataclasses.dataclass(frozen=True)
class PartitionEntry(Entry):
    """Entry for a partition.

    `build` is `(labels [M], total, devices, rng, alpha) → [N] arrays of row numbers` (`partitioning.partitions`).

    Attributes:
      by_label: whether the partition uses labels; if so, it does not accept numbers to predict.
      by_owner: whether each device holds the examples of an owner. `build` then has the signature of
        `partitions.natural`.
    """

    by_label: bool = False
    by_owner: bool = False


class _Partitions(Registry[PartitionEntry]):
    def parse(self, spec: str) -> Choice[PartitionEntry]:
        """Parse a specification; for one such as `dirichlet:0.1`, the error names the setting for the number."""
        name, _, text = spec.partition(":")
        if text and not self[name].arguments and "dirichlet_alpha" in self[name].uses:
            raise InputError(
                f"partition {spec!r}: {name} takes no argument; use --partition={name} --dirichlet_alpha={text}"
            )
        return super().parse(spec)


DATASETS: Registry[DatasetEntry] = Registry("dataset")
PARTITIONS: Registry[PartitionEntry] = _Partitions("partition")
