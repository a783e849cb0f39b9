"""A dataset in host memory."""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from ddjax.errors import InputError

# Keys of `Dataset.source`; `metadata.Inputs` describes them.
AS_GIVEN: Final = "as_given"
INPUT_FIELDS: Final = "fields"
TARGET_FIELDS: Final = "target_fields"


class Column(NamedTuple):
    """Interpretation of one column of a table.

    Attributes:
      name: name in the header.
      kind: `number`, `category` (one-hot encoded), `text` or `ignored`.
      missing: number of rows without a value.
      filled: median over the training rows, which replaces missing numbers; `None` if the column holds no numbers.
      categories: distinct values of a `category` column, in sorted order.
      why: reason why the column is ignored (`asked` if the user requested it); empty if the column is used.
      decimal: decimal separator of the numbers; empty if it cannot be inferred from the values.
      form: format of the values if they are dates or numbers with units (see `columns.ParsedColumn`).
      sentinels: numbers, such as −999, that stand for a missing value in this column.
    """

    name: str
    kind: str
    missing: int = 0
    filled: float | None = None
    categories: tuple[str, ...] = ()
    why: str = ""
    decimal: str = ""
    form: str = ""
    sentinels: tuple[float, ...] = ()


class Raw(NamedTuple):
    """Original texts or audio (not yet token ids or spectrograms), which are kept as inputs for pretrained models.

    Attributes:
      train: `M` training texts, or audio clips `[M, S]`.
      test: test texts or audio.
      sample_rate: sample rate of audio, in Hz; 0 for texts.
      notes: those messages in `Dataset.notes` that concern the conversion to token ids.
    """

    train: Sequence[str] | np.ndarray
    test: Sequence[str] | np.ndarray
    sample_rate: int = 0
    notes: tuple[str, ...] = ()


class Dataset(NamedTuple):
    """Inputs and targets, not yet standardized.

    Attributes:
      x_train: training inputs `[M, …]`: floating-point numbers, integers or token ids.
      y_train: training targets: int32 labels `[M]` in `[0, K)`, or floating-point numbers `[M, K]` or `[M]`.
      x_test: test inputs `[T, …]`.
      y_test: test targets, in the same form as `y_train`.
      outputs: number `K` of classes, or of numbers to predict.
      owner: owner of each training example `[M]`, such as its writer or speaker, for the partition `natural`. Each
        value is an index into `owners`. If `owners` is empty, each value is instead the index of the device for which
        the example was generated. `None` if the owners are unknown.
      tokens: whether integer inputs are token ids, which stay integers.
      scaled: whether floating-point numbers already have their intended scale, so that ddjax leaves them unchanged.
      classes: names of the labels 0 to K − 1; empty if the labels have no names.
      columns: interpretation of each column of a table, except the target column.
      notes: messages to the user about anything that may be unexpected.
      owners: names of the owners, such as speakers, sorted by the numbers in them.
      missing: Boolean masks for `x_train` and `x_test` that mark where a table had missing values. These values are
        replaced by column medians. `None` if no value is missing.
      source: JSON-serializable details of how texts, audio or LIBSVM columns were converted to inputs.
      raw: texts or audio from which the inputs were made; `None` for other kinds of input.
      rows: original row numbers `[M + T]` of the examples in the user's data, with the training examples first and the
        test examples last. The file of the partition `indices:FILE` refers to these row numbers, so they are set only
        if that partition is used and ddjax has drawn the test set.
      test_owner: owner of each test example `[T]`, as in `owner`, or −1 for no owner; `None` unless the owners have
        their own test sets.
    """

    x_train: np.ndarray
    y_train: np.ndarray
    x_test: np.ndarray
    y_test: np.ndarray
    outputs: int
    owner: np.ndarray | None = None
    tokens: bool = False
    scaled: bool = False
    classes: tuple[str, ...] = ()
    columns: tuple[Column, ...] = ()
    notes: tuple[str, ...] = ()
    owners: tuple[str, ...] = ()
    missing: tuple[np.ndarray, np.ndarray] | None = None
    source: Mapping[str, Any] = {}
    raw: Raw | None = None
    rows: np.ndarray | None = None
    test_owner: np.ndarray | None = None

    @property
    def next_token(self) -> bool:
        """Whether the target of an example is the token that follows it (see `tokens.with_next_tokens`)."""
        return "next_token" in self.source

    @property
    def as_given(self) -> bool:
        """Whether the data were read for a user's loss, so that nothing is scaled or renumbered by default."""
        return AS_GIVEN in self.source

    @property
    def keeps_inputs(self) -> bool:
        """Whether the models get the inputs with their own shapes and dtypes, unless a setting changes them."""
        return INPUT_FIELDS in self.source or (self.as_given and not self.tokens)

    @property
    def has_labels(self) -> bool:
        """Whether the targets are class labels."""
        return self.y_train.dtype.kind != "f" and TARGET_FIELDS not in self.source

    @property
    def keeps_order(self) -> bool:
        """Whether each device lists its examples in the order of the dataset, instead of a random order."""
        return "keeps_order" in self.source


def unlabeled_dataset(x: np.ndarray, **attributes: Any) -> Dataset:
    """Make a dataset from unlabeled inputs `[M, …]`, for use as a reference set.

    All targets are 0, and the test set is empty.
    """
    y = np.zeros(len(x), np.int32)
    return Dataset(x, y, x[:0], y[:0], outputs=1, **attributes)


def draw_test_split(rows: int, seed: int, source: str) -> tuple[np.ndarray, np.ndarray, tuple[str]]:
    """Draw a random fifth of a dataset's examples as its test set.

    `rows` is the number of examples, and `source` is the name of the dataset in error messages.

    Returns:
      The training row numbers, the test row numbers, and a message that tells the user about this split.

    Raises:
      InputError: there are fewer than five rows.
    """
    if rows < 5:
        raise InputError(f"{source}: at least 5 examples are needed to hold out a fifth for testing, got {rows}")
    test, train = np.split(np.random.default_rng(seed).permutation(rows), [rows // 5])
    return train, test, (f"there is no test set, so {rows // 5} of {rows} examples are drawn for testing",)


def list_input_names(columns: Sequence[Column]) -> list[str]:
    """Return, for each of the `P` input features, the name of the table column from which it is derived."""
    names = []
    for column in columns:
        if column.categories:
            names += [column.name] * len(column.categories)
        elif column.kind == "number":
            names.append(column.name)
    return names


def find_medium(dataset: Dataset) -> str:
    """Return what the raw examples were: `texts`, `images`, `sounds`, `token ids` or `rows of numbers`."""
    if dataset.raw:
        return "sounds" if dataset.raw.sample_rate else "texts"
    x = dataset.x_train
    has_image_shape = x.dtype == object or x.ndim == 3 or (x.ndim == 4 and x.shape[3] in (1, 3))
    if has_image_shape and "signals" not in dataset.source:
        return "images"
    return "token ids" if dataset.tokens else "rows of numbers"
