"""Metadata about the data of a run, which the run prints and records in `config.json`."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, NotRequired, TypedDict, cast

import numpy as np
from scipy import sparse

from ddjax.backend.offsets import list_rows
from ddjax.data.copies import hash_rows
from ddjax.data.dataset import TARGET_FIELDS, Dataset
from ddjax.data.labels import join_names
from ddjax.data.partitioning.options import SplitOptions
from ddjax.data.preprocessing.padding import Padding, infer_padding
from ddjax.data.preprocessing.scaling import Scaling, reference_notes, scale_notes
from ddjax.data.reference_set import ReferenceRecord, ReferenceSet
from ddjax.text import format_count
from ddjax.types import Problem

_PADDED_SAMPLE = 10_000  # texts from which the padding is inferred


class Inputs(TypedDict):
    """Shape, dtype and encoding of the inputs; the encoding of a table's columns is in `Metadata.columns`.

    Attributes:
      shape: shape of one input, as the models take it.
      dtype: dtype of the inputs before scaling.
      tokens: whether the inputs are token ids.
      tokenizer: names of the pretrained models whose tokenizers made the token ids. Several names are joined by `+`. An
        empty name means that the ids are hashes of words.
      next_token: present if the target of an example is the token that follows it.
      outputs_by_id: present if output `k` of a JAX model with an output for each token id stands for the id `k`.
        Without it, output `k` of every model stands for the id `k + 1`.
      marks_words: present if linear models and MLPs get the features `mark_words` of token ids. Without it, they get
        `hashed_ngrams`.
      vocabulary_size: number of possible token ids, if the data came as token ids.
      infers_vocabulary: present if that number follows from the ids or from the models, because the data state none.
      padding: id with which these token ids are padded, and whether it precedes the text; absent for 0 after the text.
      documents: present if each text was a file.
      signals: present if each example was a file of numbers, `[time, channels]`.
      channels: names of the channels of signals; empty if the files have no header.
      resized: present if `image_size` was given, so that new images of any size and dtype are resized too.
      keeps_jpeg_padding: present if JPEG files were resized together with the padding that their fast decoding adds.
      sample_rate: sample rate of audio, in Hz.
      samples: number of samples to which an audio clip is cut or padded.
      full_scale: largest possible amplitude of an audio sample.
      first_column: index (0 or 1) at which the column numbers of a LIBSVM file start.
      names: names of the columns of a DataFrame that was given as the array `x`.
      feature_extractor: fields of the `FeatureExtractor` with which `ddjax features` computed the inputs.
      as_given: present if the data were read for a user's loss, so that nothing is scaled or renumbered by default.
      mean_square: present if the inputs stay sparse; their variance plus three times their squared mean.
      fields: present if the inputs are packed; the path, the shape and the dtype of each of their arrays.
      target_fields: the same for packed targets.
    """

    shape: list[int]
    dtype: str
    tokens: bool
    tokenizer: NotRequired[str]
    next_token: NotRequired[bool]
    outputs_by_id: NotRequired[bool]
    marks_words: NotRequired[bool]
    vocabulary_size: NotRequired[int]
    infers_vocabulary: NotRequired[bool]
    padding: NotRequired[list[Any]]
    documents: NotRequired[bool]
    signals: NotRequired[bool]
    mean_square: NotRequired[float]
    channels: NotRequired[list[str]]
    keeps_jpeg_padding: NotRequired[bool]
    resized: NotRequired[bool]
    sample_rate: NotRequired[int]
    samples: NotRequired[int]
    full_scale: NotRequired[int]
    first_column: NotRequired[int]
    names: NotRequired[list[str]]
    feature_extractor: NotRequired[dict[str, Any]]
    as_given: NotRequired[bool]
    fields: NotRequired[list[dict[str, Any]]]
    target_fields: NotRequired[list[dict[str, Any]]]


class ExampleCounts(TypedDict):
    """Numbers of private, reference, validation and test examples, and the name of the partition among devices.

    `evaluated_on` says on which set the run is evaluated: `test`, `validation` or `training`. If devices share
    examples, they make `private_draws` draws in all, which hit `private_distinct` different examples.
    """

    partition: str
    private_least: int
    private_most: int
    reference: int
    validation: int
    test: int
    private_draws: NotRequired[int]
    private_distinct: NotRequired[int]
    private_test: NotRequired[int]
    extra_test: NotRequired[int]
    evaluated_on: str


class Owners(TypedDict):
    """Owners of examples, such as writers or speakers, and their assignment to devices.

    Attributes:
      count: number of owners with examples on the devices that train.
      devices: owners of each device, as a text.
      new_devices: owners of each new device (a device that joins after training, to be tested), as a text.
      shared: number of owners with examples both on a device that trains and on a new device.
    """

    count: int
    devices: list[str]
    new_devices: list[str]
    shared: int


class Metadata(TypedDict):
    """How ddjax read, preprocessed and divided the data of a run; this is the entry `data` of `config.json`.

    `preprocessing.transform.Preprocessing` restores the fitted preprocessing from this metadata.

    Attributes:
      task: `classification`, `regression`, or `own` if a user's loss is for anything but logits `[B, K]` of class
        labels.
      classes: names of the classes; `None` if the targets are no class labels.
      outputs: number of classes, or of numbers to predict; 0 if the targets of a user's loss are no rows.
      inputs: shape, dtype and encoding of the inputs.
      columns: one dictionary with the fields of `Column` for each column of a table, except the target column.
      standardized: the `Scaling` of the inputs and of the targets, as dictionaries under the keys `inputs` and
        `targets`.
      typical: the usual values of the inputs, as `describe_typical` records them; absent for token ids.
      examples: numbers of examples.
      reference: the reference set.
      duplicates: number of test examples with the same input and target as a private or reference example.
      notes: messages to the user about anything that may be unexpected.
      label_skew: the share of a device's most frequent class among its examples, as a mean over devices; `None` without
        class labels, and with differential privacy.
      owners: owners of each device's examples, if the partition is by owner and the owners have names.
      holdings: digest of the rows that each device, local test set and the reference set has.
      digest: digest of the data and the graph. This entry and the entries below it are added when an experiment is
        built.
      files: digest of each file that the run reads, by path.
      pretrained: origin of each pretrained model, by model name.
      frozen: digest of each model's frozen parameters, by model name. Models without frozen parameters have no entry.
      frozen_values: such a digest → a `Fingerprint` of the values, for the parameters that `--frozen` selects.
      weights: mismatches between each model and the `--weights` file, by model name: the parameters that the file
        lacks, and the weights in the file that the model does not use.
      own_loss: present with a user's loss. `outputs` says what the models return: `logits`, `values`, or `several`
        arrays. `shape` is that of one example's output, or `None`. `has_other_outputs` is present if that output is
        the entry `logits` of a dictionary.
    """

    task: str
    classes: list[str] | None
    outputs: int
    inputs: Inputs
    columns: list[dict[str, Any]]
    standardized: dict[str, dict[str, Any]]
    examples: ExampleCounts
    reference: ReferenceRecord
    duplicates: int
    notes: list[str]
    label_skew: float | None
    typical: NotRequired[dict[str, Any]]
    owners: NotRequired[Owners]
    holdings: NotRequired[str]
    digest: NotRequired[str]
    files: NotRequired[dict[str, str]]
    pretrained: NotRequired[dict[str, dict[str, Any]]]
    frozen: NotRequired[dict[str, str]]
    frozen_values: NotRequired[dict[str, Any]]
    weights: NotRequired[dict[str, dict[str, Any]]]
    own_loss: NotRequired[dict[str, Any]]


class Rows(NamedTuple):
    """Row numbers of a dataset's examples, grouped by what the examples are used for.

    Attributes:
      training: training examples, excluding the validation examples, in random order.
      private: examples from which devices learn, in the order of the devices.
      reference: reference set; empty if it is not drawn from this dataset.
      test: test examples.
    """

    training: np.ndarray
    private: np.ndarray
    reference: np.ndarray
    test: np.ndarray


def describe_problem(
    dataset: Dataset,
    problem: Problem,
    rows: Rows,
    scalings: tuple[Scaling | None, Scaling | None],
    options: SplitOptions,
) -> Metadata:
    """Describe how a dataset was preprocessed and divided; the caller adds the entries `notes` and `owners` later.

    Args:
      dataset: dataset from which the devices' examples come.
      problem: learning problem that was made from `dataset`.
      rows: row numbers of the examples that the problem uses.
      scalings: scaling of the inputs (`None` for token ids), and scaling of the targets (`None` for classes).
      options: choices with which the dataset was divided.
    """
    inputs, targets = ({"how": "none"} if scaling is None else scaling.record() for scaling in scalings)
    classes = list(dataset.classes or map(str, range(dataset.outputs))) if dataset.has_labels else None
    task = "classification" if dataset.has_labels else "regression"
    counts = np.asarray(problem.private_counts)
    examples = ExampleCounts(
        partition=options.partition,
        private_least=int(counts.min()),
        private_most=int(counts.max()),
        reference=len(problem.reference),
        validation=options.validation_examples,
        test=len(rows.test),
        evaluated_on=options.evaluate_on,
    )
    distinct = np.count_nonzero(np.bincount(rows.private))
    if distinct < counts.sum() and not options.privacy:
        examples["private_draws"] = int(counts.sum())
        examples["private_distinct"] = int(distinct)
    if problem.private_test:
        examples["private_test"] = len(problem.private_test[0])
    return Metadata(
        task="own" if TARGET_FIELDS in dataset.source else task,
        classes=classes,
        outputs=dataset.outputs,
        inputs=describe_inputs(dataset),
        columns=[column._asdict() for column in dataset.columns],
        standardized={"inputs": inputs, "targets": targets},
        examples=examples,
        reference=ReferenceSet(dataset, problem, options.reference_source).describe(),
        duplicates=0
        if options.evaluate_on == "training"
        else _count_duplicates(dataset, np.concatenate([rows.private, rows.reference]), rows.test),
        notes=[],
        label_skew=_measure_label_skew(problem) if dataset.has_labels and not options.privacy else None,
    )


def _measure_label_skew(problem: Problem) -> float | None:
    labels = np.asarray(problem.y)
    if labels.ndim != 1:
        return None
    counts = np.asarray(problem.private_counts)
    held = labels[list_rows(problem.private_indices, counts)]
    devices = np.repeat(np.arange(len(counts)), counts)
    histograms = sparse.coo_array((np.ones(len(held)), (devices, held))).tocsr()
    return float(np.mean(histograms.max(axis=1).toarray().ravel() / counts))


def describe_inputs(dataset: Dataset) -> Inputs:
    """Describe the inputs of a dataset."""
    x = dataset.x_train
    inputs = {"shape": list(x.shape[1:]), "dtype": str(x.dtype), "tokens": dataset.tokens, **dataset.source}
    if "vocabulary_size" in inputs and (padding := infer_padding([x[:_PADDED_SAMPLE]]) or Padding()) != Padding():
        inputs["padding"] = [*padding]
    return cast(Inputs, inputs)


def describe_owners(dataset: Dataset, parts: Sequence[np.ndarray], new: tuple[np.ndarray, np.ndarray]) -> Owners:
    """List the owners of the examples on each device; the dataset must have names for its owners.

    Args:
      dataset: the dataset.
      parts: for each device, the rows of its examples.
      new: two arrays `[P]` that describe the examples on the new devices (devices that join after training). The first
        holds the row number of each example, and the second holds the device of each example. Both are sorted by
        device.
    """
    owner = np.asarray(dataset.owner)
    rows, holders = new
    of_devices = [np.unique(owner[part]) for part in parts]
    new_parts = np.split(rows, np.flatnonzero(np.diff(holders)) + 1) if len(rows) else []
    of_new = [np.unique(owner[part]) for part in new_parts]
    owners = np.unique(np.concatenate(of_devices))
    return {
        "count": len(owners),
        "devices": [_join_owner_names([dataset.owners[n] for n in group]) for group in of_devices],
        "new_devices": [_join_owner_names([dataset.owners[n] for n in group]) for group in of_new],
        "shared": len(np.intersect1d(owners, owner[rows])),
    }


def _join_owner_names(names: Sequence[str]) -> str:
    """Join into one line the names of the owners (such as writers) whose examples one device holds."""
    names = [" ".join(name.split()) for name in names]
    if len(names) > 1:
        return f"{len(names):,} owners: " + (" + ".join(names) if len(names) < 4 else f"{names[0]} … {names[-1]}")
    return names[0]


def collect_notes(
    dataset: Dataset,
    problem: Problem,
    rows: Rows,
    scaling: Scaling | None,
    sampled: np.ndarray | None,
    unlabeled: np.ndarray | None,
) -> Iterator[str]:
    """Yield messages that tell the user about properties of the data that may be unexpected.

    Args:
      dataset: dataset from which the devices' examples come.
      problem: learning problem that was made from `dataset`.
      rows: row numbers of the examples that the problem uses.
      scaling: scaling of the inputs; `None` for token ids.
      sampled: some training inputs before preprocessing; `None` unless they are an array of measurements.
      unlabeled: inputs of the reference set `[R, …]` before preprocessing, if they come from another dataset; otherwise
        `None`.
    """
    yield from dataset.notes
    if scaling and sampled is not None:
        yield from reference_notes(scaling, len(rows.reference))
        yield from scale_notes(sampled, dataset.x_test[rows.test[:999]])
    if unlabeled is not None and (
        common := np.isin(hash_rows(dataset.x_train)[rows.private], hash_rows(unlabeled)).sum()
    ):
        yield f"the reference set contains the inputs of {common} of the {len(rows.private)} private examples"
    if problem.known is not None and (unknown := int((~np.asarray(problem.known).any(0)).sum())):
        yield f"{unknown} of the {len(problem.reference)} reference examples are unknown to all devices"
    labels = dataset.y_train[rows.private]
    if dataset.has_labels and not dataset.next_token and (missing := dataset.outputs - len(np.unique(labels))):
        yield f"no device has an example of {missing} of the classes"
    if problem.new_devices:
        inputs, _, holders = problem.new_devices
        yield (
            f"{format_count(int(holders.max()) + 1, 'new device')} with {format_count(len(inputs), 'example')} will "
            "join after the last round, to be tested"
        )
    if problem.private_test:
        untested = np.setdiff1d(np.arange(problem.network.devices), problem.private_test[2])
        if untested.size:
            yield f"devices with too few examples for a local test set: {join_names([*map(str, untested)])}"


def _count_duplicates(dataset: Dataset, training: np.ndarray, tests: np.ndarray) -> int:
    """Count the test examples (rows `tests`) whose input and target equal those of an example in rows `training`."""
    tested = hash_rows(dataset.x_test, dataset.y_test)[tests]
    return int(np.isin(tested, hash_rows(dataset.x_train, dataset.y_train)[training]).sum())
