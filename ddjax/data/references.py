"""Construction of the reference set (the public dataset) from the training data, another dataset or noise.

A reference set of noise matches the mean and the standard deviation of each column. With one mean for all columns, the
noise would lie far from the data of a table.
"""

from collections.abc import Iterator, Sequence

import jax
import numpy as np

from ddjax.data.copies import are_frequent, has_few_possible_inputs, hash_rows
from ddjax.data.dataset import Dataset
from ddjax.data.partitioning.validation import remove_examples
from ddjax.data.preprocessing.missing import fill_missing
from ddjax.data.rows import Streamed, iterate_blocks
from ddjax.data.sparse import MATRIX
from ddjax.errors import InputError, check_number, unknown_name_error

LARGEST_DEFAULT_SIZE = 2000  # in examples


def hold_out_reference(
    dataset: Dataset,
    order: np.ndarray,
    size: int,
    rng: np.random.Generator,
    classes: Sequence[str] = (),
    alpha: float = 0.0,
) -> tuple[np.ndarray, np.ndarray]:
    """Choose the reference set from the training examples; no device will hold the chosen examples.

    Args:
      dataset: dataset with the training examples.
      order: row numbers `[M]` of the training examples, in random order.
      size: number `R` of reference examples.
      rng: generator from which the class proportions of the reference set are drawn.
      classes: names of the classes that may be chosen; empty for all classes.
      alpha: concentration of the Dirichlet distribution from which class shares are drawn; 0 to use the class shares of
        the training data.

    Returns:
      Row numbers `[R]` of the reference examples, and row numbers `[M − R]` of the remaining examples.

    Raises:
      InputError: `classes` or `alpha` is set but the dataset has no classes, a class is unknown, or a class has too
        few examples.
    """
    if not classes and not alpha:
        return order[:size], order[size:]
    labels = dataset.y_train[order]
    if not dataset.has_labels:
        reason = "the targets are no class labels" if dataset.as_given else "the task is regression"
        raise InputError(f"reference_classes and reference_alpha need classes, but {reason}")
    names = list(dataset.classes or map(str, range(dataset.outputs)))
    for name in classes:
        if name not in names:
            raise unknown_name_error("class of the reference set", name, names)
    chosen_labels = np.array(sorted({names.index(name) for name in classes}) or range(dataset.outputs))
    shares = rng.dirichlet(np.full(len(chosen_labels), alpha)) if alpha else (labels[:, None] == chosen_labels).mean(0)
    parts: list[np.ndarray] = []
    for label, count in zip(chosen_labels, _round_shares(shares / shares.sum(), size), strict=True):
        rows = np.flatnonzero(labels == label)
        if len(rows) < count:
            raise InputError(
                f"a reference set of {size} examples needs {count} of class {names[label]!r}, but there are "
                f"{len(rows)}; use a smaller --reference_size or a larger --reference_alpha"
            )
        parts.append(rows[:count])
    positions = np.concatenate(parts)
    return order[positions], np.delete(order, positions)


def _round_shares(shares: np.ndarray, total: int) -> np.ndarray:
    """Round `shares · total` to whole numbers that sum to `total`."""
    return np.diff(np.round(np.cumsum([0, *shares]) * total).astype(int))


def draw_external_reference(
    dataset: Dataset, source: Dataset | None, size: int, rng: np.random.Generator
) -> np.ndarray:
    """Draw reference inputs `[R, …]` from the dataset `source`, or make noise if `source` is `None`.

    Noise is normally distributed and has the dtype, mean and standard deviation of the training inputs. Inputs `[M, P]`
    have one mean and one standard deviation per column; other inputs have a single mean and a single standard
    deviation. For token ids, noise consists of training tokens drawn at random. Texts from another dataset are cut, or
    padded with the id 0, to the length of the training texts.
    """
    x = dataset.x_train
    if source is not None:
        rows = rng.permutation(len(source.x_train))[:size]
        return _convert_inputs(source.x_train[rows], rows, source, dataset)
    if dataset.tokens:
        return rng.choice(x.ravel(), (size, *x.shape[1:]))
    x = np.asarray(x)
    axis = 0 if x.ndim == 2 else None
    values = rng.normal(x.mean(axis, dtype=float), x.std(axis, dtype=float), (size, *x.shape[1:]))
    if x.dtype.kind in "iu":
        values = np.clip(np.round(values), x.min(axis), x.max(axis))
    return values.astype(x.dtype)


def _convert_inputs(inputs: np.ndarray, rows: np.ndarray | slice, source: Dataset, dataset: Dataset) -> np.ndarray:
    """Give the `inputs` in these `rows` of `source` the dtype, the medians and the length of the dataset's inputs."""
    x = dataset.x_train
    inputs = inputs.astype(x.dtype, copy=False)
    if source.missing is not None and not len(source.x_test):  # see `new_examples.read_reference`
        inputs = fill_missing(inputs, source.missing[0][rows], dataset.columns)
    if dataset.tokens:
        inputs = inputs[:, : x.shape[1]]
        inputs = np.pad(inputs, ((0, 0), (0, x.shape[1] - inputs.shape[1])))
    return inputs


def _find_common_inputs(source: Dataset, dataset: Dataset, parts: Sequence[np.ndarray]) -> np.ndarray:
    """Return the rows of `source` whose inputs occur in these `parts` of a dataset, unless that is natural."""
    x = dataset.x_train
    is_alike = source.x_train.shape[1:] == x.shape[1:] or (source.tokens and dataset.tokens)
    if not is_alike or source.x_train.dtype.kind != x.dtype.kind:
        return np.zeros(0, int)

    def convert_blocks() -> Iterator[np.ndarray]:
        start = 0
        for block in iterate_blocks(source.x_train):
            yield _convert_inputs(block, slice(start, start + len(block)), source, dataset)
            start += len(block)

    inputs = Streamed((len(source.x_train), *x.shape[1:]), x.dtype, convert_blocks)
    rows = np.flatnonzero(np.isin(hash_rows(inputs), np.concatenate([*map(hash_rows, parts)])))
    return rows[:0] if len(rows) and has_few_possible_inputs([x]) else rows


def find_test_inputs(dataset: Dataset, x_test: np.ndarray) -> np.ndarray:
    """Return which training examples `[M]` have the inputs of a test example.

    None has them if equal inputs are natural, or if there is just one, which is a coincidence.
    """
    is_tested = np.isin(hash_rows(dataset.x_train), hash_rows(x_test))
    is_sparse = MATRIX in dataset.source  # the inputs are then the numbers of distinct rows
    return is_tested & bool(is_tested.sum() > 1 and (is_sparse or not has_few_possible_inputs([dataset.x_train])))


def remove_test_inputs(
    source: Dataset, dataset: Dataset, held_out: Sequence[np.ndarray]
) -> tuple[Dataset, tuple[str, ...]]:
    """Remove from the `source` of a reference set the inputs that are `held_out` of a dataset; also return a note.

    Raises:
      InputError: no input remains.
    """
    rows = _find_common_inputs(source, dataset, held_out)
    if not len(rows):
        return source, ()
    if len(rows) == len(source.x_train):
        raise InputError("the --reference_dataset consists of test or validation inputs; give other examples")
    note = f"the reference set leaves out {len(rows):,} examples of its source, which are test or validation inputs"
    return remove_examples(source, rows)[0], (note,)


def refuse_private_inputs(source: Dataset, dataset: Dataset) -> None:
    """Raise `InputError` if the `source` of a reference set has training inputs; removing them would reveal them."""
    count = len(_find_common_inputs(source, dataset, [dataset.x_train]))
    if are_frequent(count, min(len(source.x_train), len(dataset.x_train))):
        raise InputError(
            f"{count:,} examples of the --reference_dataset are private ones, which differential privacy protects; "
            "give only public examples"
        )


def known_by_device(devices: int, size: int, share: float, rng: np.random.Generator) -> jax.Array | None:
    """Draw a Boolean mask `[N, R]` of the reference examples that each device knows.

    The result is `None` if every device knows all reference examples.

    Raises:
      InputError: `share` is outside (0, 1], or `share · size` rounds to 0 examples.
    """
    check_number("reference_known", share, 0, 1, positive=True)
    count = round(share * size)
    if size and not count:
        raise InputError(
            f"--reference_known={share:g} of {size} reference examples is less than one example; use a larger share"
        )
    if count == size:
        return None
    return jax.device_put(rng.permuted(np.broadcast_to(np.arange(size) < count, (devices, size)), axis=1))


def check_reference_source(dataset: Dataset, source: Dataset, size: int, name: str) -> None:
    """Check that a reference set of `size` examples for `dataset` can be drawn from the dataset `source`.

    Raise `InputError` if `source` is too small, or if its inputs do not match those of `dataset` in columns, shape or
    dtype. `name` is the name of `source` in the error message.
    """
    inputs, candidates = dataset.x_train, source.x_train
    if not 0 < size <= len(candidates):
        raise InputError(
            f"reference_size must be between 1 and {len(candidates)} (the number of examples in {name}), got {size}"
        )
    if dataset.columns and source.columns:
        columns, source_columns = (
            {column.name: column.categories for column in data.columns if column.kind != "ignored"}
            for data in (dataset, source)
        )
        if list(columns.items()) != list(source_columns.items()):
            column = next(
                (name for name in [*columns, *source_columns] if columns.get(name) != source_columns.get(name)), ""
            )
            raise InputError(
                f"the reference data {name} and the devices' data have different inputs: "
                + (f"column {column!r} differs" if column else "the columns are in a different order")
            )
    if dataset.tokens != source.tokens or (inputs.shape[1:] != candidates.shape[1:] and not dataset.tokens):
        kinds = [
            f"{list(x.shape[1:])} {'token ids' if data.tokens else 'numbers'}"
            for data, x in ((dataset, inputs), (source, candidates))
        ]
        raise InputError(
            f"the inputs of the reference data {name} are {kinds[1]}, but the devices' inputs are {kinds[0]}"
        )
    if inputs.dtype.kind != candidates.dtype.kind:
        raise InputError(
            f"the reference data {name} have dtype {candidates.dtype}, but the devices' data have dtype {inputs.dtype}"
        )
    if inputs.dtype.kind in "iu":
        limits = np.iinfo(inputs.dtype)
        least = min(int(block.min()) for block in iterate_blocks(candidates))
        most = max(int(block.max()) for block in iterate_blocks(candidates))
        if least < limits.min or most > limits.max:
            raise InputError(
                f"the reference data {name} range from {least} to {most}, which does not fit the dtype "
                f"{inputs.dtype} of the devices' data"
            )


def choose_reference_size(examples: int) -> int:
    """Return the default size of the reference set, given the number of training examples."""
    return min(LARGEST_DEFAULT_SIZE, examples // 4)
