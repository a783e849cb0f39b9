"""Construction of a `Problem`: a dataset that is divided among the devices of a communication graph."""

from collections.abc import Callable, Sequence
from copy import deepcopy
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend.offsets import list_rows
from ddjax.backend.placement import as_flat_examples
from ddjax.data import references
from ddjax.data.copies import PRIVACY, find_copies, gather_copies, have_copy_among, put_copies_together
from ddjax.data.dataset import INPUT_FIELDS, TARGET_FIELDS, Dataset, list_input_names
from ddjax.data.digests import digest_arrays
from ddjax.data.load import load_dataset
from ddjax.data.metadata import Metadata, Rows, collect_notes, describe_owners, describe_problem
from ddjax.data.new_examples import read_extra_test
from ddjax.data.partitioning.clients import (
    apply_index_file,
    check_owners_remain,
    find_local_tests,
    keeps_owners_apart,
    spare_last_examples,
)
from ddjax.data.partitioning.holdings import (
    count_new_devices,
    index_partition,
    partition_examples,
    remove_seen_examples,
)
from ddjax.data.partitioning.index_files import put_unlisted_first, select_listed
from ddjax.data.partitioning.local_tests import hold_out_local_tests
from ddjax.data.partitioning.options import SplitOptions
from ddjax.data.partitioning.overlap import has_overlap, index_shared_examples
from ddjax.data.partitioning.partitions import index_file
from ddjax.data.partitioning.sharing import Holdings
from ddjax.data.partitioning.shifts import apply_shift
from ddjax.data.partitioning.validation import remove_examples, split_validation
from ddjax.data.preprocessing.missing import impute_median
from ddjax.data.preprocessing.next_tokens import truncate_evaluation_texts
from ddjax.data.preprocessing.pixels import is_worth_keeping_bytes, keep_bytes
from ddjax.data.preprocessing.scaling import Scaling, check_inherited_scaling, input_scaling, scaled_targets
from ddjax.data.preprocessing.tokens import ids_reader
from ddjax.data.preprocessing.transform import Preprocessing
from ddjax.data.preprocessing.typical import describe_typical, refuse_other_scale
from ddjax.data.public import PublicRows, check_shapes, fit_table, select_basis, select_public
from ddjax.data.registry import PARTITIONS, ReadOptions
from ddjax.data.rows import LazyRows
from ddjax.data.sparse import MATRIX
from ddjax.errors import InputError, warn_user
from ddjax.learning.tasks import infer_task
from ddjax.networks import as_network
from ddjax.types import Problem


class Prepared(NamedTuple):
    """A `Problem` together with metadata that describe how its dataset was read and divided.

    Attributes:
      problem: the problem (see `types.Problem`).
      facts: metadata for `config.json`, in types that JSON accepts (see `Metadata`).
    """

    problem: Problem
    facts: Metadata


class NoReferenceError(InputError):
    """All training examples belong to devices, so that none is left for the reference set."""


_DEFAULT_READING = ReadOptions()


def make_problem(
    dataset: Any,
    network: Any,
    *,
    partition: str = "",
    dirichlet_alpha: float = 0.5,
    examples_per_device: int = 0,
    reference_size: int = 0,
    eval_examples: int = 0,
    standardize: str = "",
    seed: int = 0,
    feature_shift: str = "",
    reference_source: str = "",
    reference_dataset: Dataset | None = None,
    reference_classes: Sequence[str] = (),
    reference_alpha: float = 0.0,
    reference_known: float = 1.0,
    reference_labels: bool = False,
    validation_examples: int = 0,
    evaluate_on: str = "test",
    shards: int = 1,
    private_test: float = 0.0,
    new_devices: float = 0.0,
    audit: bool = False,
    extra_test: Any = None,
    reading: ReadOptions = _DEFAULT_READING,
    privacy: str = "",
    inherited_scaling: Scaling | None = None,
) -> Problem:
    """Divide a dataset among the devices of a communication graph.

    Args:
      dataset: dataset to divide, or any input of `load_dataset`, such as arrays `(x, y)`.
      network: communication graph, as in `prepare_problem`.
      partition: how the examples are divided among the devices, as a name from `PARTITIONS` with its arguments. If
        empty, it is `dirichlet` for classification, and `iid` for regression and next-token prediction. The "Dirichlet"
        partition of PFLlib, NIID-Bench and Flower is called `class_shares` here. With `indices:FILE`, the validation
        examples and the reference set are taken, as far as possible, from examples that the file does not list.
      dirichlet_alpha: concentration of the partitions `dirichlet`, `class_shares` and `quantity`.
      examples_per_device: mean number of private examples per device. With the partitions `natural` and `indices`, it
        is the maximum number per device instead. Use 0 to divide all training examples that are not used for the
        reference set or for validation.
      reference_size: number `R` of examples in the reference set (the public dataset). With 0, it is a quarter of the
        training data, but at most 2,000. This default is further limited to the number of available examples. If
        `reference_dataset` is given, its training examples are available; otherwise, with `indices:FILE`, only the
        examples that the file does not list are available.
      eval_examples: number of test examples, drawn at random; 0 for all.
      standardize: way to scale inputs: `columns`, `whole`, `pixels` or `none` (see `scaling.Scaling`); empty to decide
        from the data.
      seed: seed of all random draws.
      feature_shift: name of a feature shift in `shifts.SHIFTS` with its arguments, such as `rotation:30`; empty for no
        shift. A feature shift changes the inputs of each device in a different way. Each reference and test example
        gets the shift of a randomly drawn device.
      reference_source: where the reference set comes from. Leave it empty for the training data, or use `noise` for
        random inputs or `none` for no reference set. If `reference_dataset` is given, this string serves as the name of
        that dataset in error messages.
      reference_dataset: dataset whose training inputs supply the reference set; if it is `None`, `reference_source`
        determines the source.
      reference_classes: names of the classes from which the reference set is drawn; empty for all classes.
      reference_alpha: concentration of the Dirichlet distribution from which the class shares of the reference set are
        drawn; 0 to use the class shares of the training data.
      reference_known: share of the reference set that each device knows; these examples are drawn at random per device.
      reference_labels: whether the problem keeps the labels of the reference set. Labels can be kept only if the
        reference set is drawn from the training data, because the classes of another dataset would not match.
      validation_examples: number of validation examples. They are drawn uniformly from the training data before all
        other examples, and no device holds them.
      evaluate_on: `test`, or `validation` to use the validation examples as the test examples of the problem. With
        `training`, the training examples serve as test examples, and the reference set takes none from the devices.
      shards: number of JAX devices (accelerators or virtual CPU devices) over which the simulated devices will be
        spread. If it is above 1 and there is no `feature_shift`, private inputs are preprocessed only when they are
        needed (see `rows.LazyRows`).
      private_test: share of each device's examples that is held out as its local test set.
      new_devices: number of additional devices that do not train, as a fraction of the training devices. They get their
        examples from the same partition as the training devices. The examples of these additional devices are not used
        to fit anything, not even the scaling or the imputation of missing values.
      audit: whether each example is assigned to the local test set by an independent random draw, as a
        membership-inference attack requires.
      extra_test: a second test set, which is read, scaled and labelled like the first: arrays `(x, y)`, a pandas
        `DataFrame` or a path (see `new_examples.read_extra_test`); `None` for none. This set is not used with
        `evaluate_on="validation"`.
      reading: settings with which the dataset was read; a path in `extra_test` is read with the same settings.
      privacy: what differential privacy will protect: `example`, `client`, or nothing if empty. If it is set, scales,
        categories and medians come from the reference data, or else from a test set that has no owners.
      inherited_scaling: scaling of the inputs with which loaded weights were trained; it replaces the fitted one.

    Raises:
      InputError: an argument is invalid or does not suit the dataset (see `prepare_problem`).

    Examples:
      >>> problem = ddjax.make_problem(dataset, network, examples_per_device=100, reference_size=500)
      >>> problem.private_counts
      Array([100, 100, 100, 100], dtype=int32)
      >>> problem.reference.shape, problem.x_test.shape
      ((500, 8, 8), (360, 8, 8))
      >>> inverted = 16 - dataset.x_test, dataset.y_test
      >>> x, y = ddjax.make_problem(dataset, network, extra_test=inverted).extra_test  # every device is tested on them
      >>> x.shape, y.shape
      ((360, 8, 8), (360,))
    """
    problem, metadata = prepare_problem(
        dataset,
        network,
        partition=partition,
        dirichlet_alpha=dirichlet_alpha,
        examples_per_device=examples_per_device,
        reference_size=reference_size,
        eval_examples=eval_examples,
        standardize=standardize,
        seed=seed,
        feature_shift=feature_shift,
        reference_source=reference_source,
        reference_dataset=reference_dataset,
        reference_classes=reference_classes,
        reference_alpha=reference_alpha,
        reference_known=reference_known,
        reference_labels=reference_labels,
        validation_examples=validation_examples,
        evaluate_on=evaluate_on,
        shards=shards,
        private_test=private_test,
        new_devices=new_devices,
        audit=audit,
        extra_test=extra_test,
        reading=reading,
        privacy=privacy,
        inherited_scaling=inherited_scaling,
    )
    for mismatch in metadata["reference"].get("mismatches", ()):
        warn_user(mismatch)
    return problem


def prepare_problem(dataset: Any, network: Any, **choices: Any) -> Prepared:
    """Divide a dataset among the devices of a communication graph; return the `Problem` and metadata about it.

    By default, the reference set is drawn uniformly from the training data, and its labels are discarded. Private,
    reference, validation and test examples are disjoint. Inputs and regression targets are scaled if necessary (see
    `scaling.input_scaling` and `scaling.target_scaling`); token ids remain integers (int32).

    Args:
      dataset: dataset to divide, or any input of `load_dataset`, such as arrays `(x, y)`.
      network: a `networks.Network`, a mixing matrix `[N, N]`, or mixing matrices `[T, N, N]` that the rounds cycle
        through.
      **choices: attributes of `SplitOptions`, such as `partition` and `reference_size`.

    Raises:
      InputError: there are too few examples, a name is unknown, an argument does not suit the dataset, or token ids
        have the wrong dtype, shape or range.

    Examples:
      >>> prepared = ddjax.data.prepare_problem(dataset, network, partition="iid", reference_size=400)
      >>> prepared.facts["task"], prepared.facts["examples"]["private_most"]
      ('classification', 260)
      >>> prepared.problem.x.shape, str(prepared.problem.x.dtype)  # private inputs of all devices
      ((1037, 8, 8), 'float32')
    """
    options = SplitOptions(**choices)
    network = as_network(network)
    keeps_all = options.evaluate_on == "training"
    dataset = load_dataset(dataset, seed=options.seed, partition=options.partition, needs_test_set=not keeps_all)
    path = index_file(options.partition)
    holders = network.devices + count_new_devices(options.new_devices, network.devices)
    indices_in_file: list[np.ndarray] = []
    file_notes: tuple[str, ...] = ()
    if path:
        dataset, indices_in_file, file_notes = apply_index_file(path, dataset, holders)

    # The steps below draw from one generator, so their order determines the data that a seed gives.
    rng = np.random.default_rng(options.seed)

    # 1. Shuffle the training examples, and set the validation examples aside.
    tests = len(dataset.x_train if keeps_all else dataset.x_test)
    order, unlisted, clients = _shuffle_examples(dataset, options, holders, indices_in_file, rng)
    if path:  # the file counts the rows that the data have before the validation examples are removed
        original_rows = np.sort(order[options.validation_examples :])
    if options.privacy and options.reference_dataset is not None:
        dataset, source = fit_table(dataset, options.reference_dataset)
        options = options._replace(reference_dataset=source)
    if options.reference_dataset is not None and not keeps_all:
        held_out = dataset.x_test, dataset.x_train[order[: max(0, options.validation_examples)]]
        cleaned, source_notes = references.remove_test_inputs(options.reference_dataset, dataset, held_out)
        options = options._replace(reference_dataset=cleaned)
        file_notes += source_notes
    test_inputs = dataset.x_test
    dataset, order = split_validation(dataset, order, options.validation_examples, options.evaluate_on)
    spare = len(order) if keeps_all else unlisted - options.validation_examples
    _check_privacy(options, dataset, spare)
    copies = find_copies([dataset.x_train], dataset.y_train)
    is_blind = options.privacy or options.audit  # their draws must not depend on the examples
    options = _with_reference_size(options, dataset, len(order), spare)
    _check_split_options(options, dataset, len(order), min(tests, len(dataset.x_test)))
    _check_given_data(options, dataset)
    y_scaling, y_train, y_test = scaled_targets(dataset, dataset, options.standardize)
    default_partition = "iid" if dataset.next_token else infer_task(y_train).partition
    options = options._replace(partition=options.partition or default_partition)

    # 2. Draw the reference set and the test examples.
    reference_rng = deepcopy(rng)  # step 4 may have to repeat the draw
    unlabeled = None
    if options.external:
        reference_rows = np.zeros(0, int)
        private = order
        unlabeled = references.draw_external_reference(dataset, options.reference_dataset, options.reference_size, rng)
    else:
        apart = None
        if not (path or keeps_all or is_blind):  # a file, or a study, fixes the examples of the devices
            apart = copies
            order = _defer_test_inputs(dataset, test_inputs, order, options.reference_size)
        order, reference_rows, private = _draw_reference_rows(dataset, options, order, clients, apart, rng)
    if len(clients):
        check_owners_remain(dataset, clients, private)
    # Draw `sample` in either case, so that the devices hold the same examples whether or not the test set is used.
    evaluated = slice(options.eval_examples or None)
    sample = rng.permutation(tests)[evaluated]
    test = sample if options.evaluate_on != "validation" else np.arange(len(dataset.x_test))[evaluated]

    # 3. Divide the private examples among the devices.
    listed: list[np.ndarray] = []
    lost_notes: tuple[str, ...] = ()
    if path:
        listed, lost_notes = select_listed(path, indices_in_file, original_rows[private])
    parts, new_rows, new_holders = partition_examples(dataset, y_train, private, network.devices, options, rng, listed)
    if dataset.keeps_order:
        parts = [np.sort(part) for part in parts]
    new_parts = np.split(new_rows, np.flatnonzero(np.diff(new_holders)) + 1)
    holdings = Holdings(dataset, [*parts, *new_parts], copies)
    if options.privacy == "client":
        holdings.check_devices_apart("--client_epsilon")
    if options.privacy == "example" or options.audit:
        holdings.check_examples_apart("--audit" if options.audit else PRIVACY)
    originals = None if is_blind else holdings.originals
    by_owner = PARTITIONS.parse(options.partition).entry.by_owner
    owners = None
    if dataset.owners and by_owner:
        owners = describe_owners(dataset, parts, (new_rows, new_holders))

    # 4. Fit the preprocessing. No median, scale or noise may follow from the examples of new devices.
    basis = dataset
    public = None
    standardize = options.standardize
    if options.privacy:
        public_rows = PublicRows(reference_rows, has_test=not (dataset.owners or keeps_all))
        units = _number_protected_units(len(dataset.x_train), parts, options.privacy)
        check_shapes(dataset, public_rows, units, options.reading.max_length)
        dataset, public = fit_table(dataset, select_public(dataset, public_rows, options))
        basis, standardize = select_basis(dataset, public, options)
        y_scaling, y_train, y_test = scaled_targets(dataset, basis, standardize)
    elif options.new_devices:
        dataset = impute_median(dataset, np.setdiff1d(order, new_rows))
        basis, _ = remove_examples(dataset, new_rows)
        y_scaling, y_train, y_test = scaled_targets(dataset, basis, options.standardize)
        if options.external:
            unlabeled = references.draw_external_reference(
                basis, options.reference_dataset, options.reference_size, reference_rng
            )
    reference_inputs = dataset.x_train[reference_rows] if unlabeled is None else unlabeled
    parts, *local_tests = hold_out_local_tests(parts, options.private_test, rng, options.audit, originals)
    available = len(private)
    private, indices, sizes = index_partition(parts)
    division = private, sizes, reference_rows, *local_tests, new_rows, new_holders
    if has_overlap(options.partition) and not options.feature_shift:  # a shift changes each device's own copy
        private, indices = index_shared_examples(private, indices, available)
    if originals is not None:
        new_rows, new_holders = remove_seen_examples(new_rows, new_holders, private, originals)
    typical = _select_typical_inputs(dataset, reference_inputs[:0] if options.external else reference_inputs, private)
    if public is not None:
        typical = _select_typical_inputs(public, reference_inputs, np.arange(len(public.x_train)))
    x_scaling, as_inputs = _fit_inputs(basis, typical, standardize, options.inherited_scaling)

    # 5. Preprocess the examples, and assemble the problem.
    def prepare_rows(x: Any, rows: np.ndarray) -> Any:
        return LazyRows(x, rows, as_inputs)[:]

    def held_out_examples(rows: np.ndarray, holders: np.ndarray) -> Any:
        return prepare_rows(dataset.x_train, rows), y_train[rows], holders

    x: Any = LazyRows(dataset.x_train, private, as_inputs)
    y: Any = y_train[private]
    if options.shards == 1 or options.feature_shift:  # otherwise, each shard later preprocesses only its own rows
        x = x[:]
    is_lazy = isinstance(x, LazyRows)
    if is_lazy and x_scaling and is_worth_keeping_bytes(dataset.x_train, len(private), x_scaling, trains=True):
        x = keep_bytes(dataset.x_train, private, x_scaling)
    if is_lazy and x_scaling and is_worth_keeping_bytes(dataset.x_test, len(private), x_scaling, trains=False):
        x_test: Any = as_flat_examples(keep_bytes(dataset.x_test, test, x_scaling))
    else:
        x_test = prepare_rows(dataset.x_test, test)
    labeled = options.reference_labels and not options.external
    problem = Problem(
        x=x,
        y=y,
        private_indices=jax.device_put(indices),
        private_counts=jax.device_put(sizes),
        reference=as_inputs(reference_inputs, np.arange(options.reference_size)),
        network=network,
        x_test=x_test,
        y_test=jax.device_put(y_test[test]),
        known=references.known_by_device(network.devices, options.reference_size, options.reference_known, rng),
        reference_labels=jax.device_put(y_train[reference_rows]) if labeled else None,
        private_test=held_out_examples(*local_tests) if options.private_test else None,
        new_devices=held_out_examples(new_rows, new_holders) if options.new_devices else None,
    )
    has_local_tests = (path or by_owner) and options.evaluate_on == "test" and not options.private_test
    if has_local_tests and (local := find_local_tests(dataset, [*parts], by_owner)):
        local_rows, local_holders = local
        local_test: Any = prepare_rows(dataset.x_test, local_rows), y_test[local_rows], local_holders
        problem = problem._replace(private_test=local_test)
    if options.feature_shift:
        apply_shift(options.feature_shift, dataset, problem, len(sample), rng)
    if dataset.next_token:
        problem = truncate_evaluation_texts(problem, options.seed)
    problem = _place_examples(problem, options.shards)

    # 6. Describe the problem. The extra test set comes last, because the metadata say how to preprocess it.
    rows = Rows(order, private, reference_rows, test)
    metadata = describe_problem(dataset, problem, rows, (x_scaling, y_scaling), options)
    sampled = None
    if not (dataset.tokens or dataset.source.keys() & {INPUT_FIELDS, MATRIX}):
        sampled = dataset.x_train[order[:999]]
        has_names = bool(dataset.columns) or "names" in dataset.source
        if not options.privacy:
            metadata["typical"] = describe_typical(sampled, x_scaling, has_names)
        elif public is not None:
            metadata["typical"] = describe_typical(public.x_train[:999], x_scaling, has_names)
    copied = None if options.reference_dataset is None else unlabeled
    if x_scaling and sampled is not None:
        names = list_input_names(dataset.columns)
        refuse_other_scale(sampled, dataset.x_test[test[:999]], "the test set", names)
        if copied is not None:
            refuse_other_scale(sampled, copied[:999], "the --reference_dataset", names)
    notes = [*collect_notes(dataset, problem, rows, x_scaling, sampled, copied)]
    notes += (*file_notes, *lost_notes)
    if copied is not None:
        notes += _compare_reference(copied, options.reference_source or "the reference set", metadata)
    if path and dataset.rows is None and any("drawn for testing" in note for note in dataset.notes):
        notes.append(f"the indices in {path} count the training examples that this draw leaves, not rows of the data")
    if options.extra_test is not None and options.evaluate_on != "validation":
        x_extra, y_extra, extra_notes = _draw_extra_test(options, metadata)
        problem = problem._replace(extra_test=jax.device_put((x_extra, y_extra)))
        metadata["examples"]["extra_test"] = len(x_extra)
        notes += extra_notes
    metadata["notes"] = notes
    metadata["holdings"] = digest_arrays(np.asarray(array, np.int64) for array in division)
    # The name of a device's only owner is public, but a list of its owners would tell who has examples there.
    if owners and not (options.privacy and owners["count"] > network.devices):
        metadata["owners"] = owners
    return Prepared(problem, metadata)


def _check_privacy(options: SplitOptions, dataset: Dataset, unlisted: int) -> None:
    """Refuse a reference set that would publish what differential privacy protects; no device needs `unlisted` rows."""
    if options.privacy not in ("", "example", "client"):
        raise InputError(f"privacy must be example, client or empty, got {options.privacy!r}")
    if not options.privacy:
        return
    remedy = "give public examples as --reference_dataset"
    if options.reference_source == "noise":
        raise InputError(f"a reference set of noise copies statistics that differential privacy protects; {remedy}")
    if options.reference_dataset is not None:
        references.refuse_private_inputs(options.reference_dataset, dataset)
    are_owned = dataset.owners or options.evaluate_on == "training"
    takes_listed = index_file(options.partition) and options.reference_size > unlisted
    if not options.external and (are_owned or takes_listed):
        raise NoReferenceError(
            f"the reference set is public, so with differential privacy it cannot take the devices' examples; {remedy}"
        )


def _number_protected_units(examples: int, parts: Sequence[np.ndarray], privacy: str) -> np.ndarray:
    """Return `[M]` numbers that are equal for the training examples that differential privacy protects together."""
    units = np.arange(examples)
    for part in parts if privacy == "client" else ():
        units[part] = part[:1]
    return units


def _shuffle_examples(
    dataset: Dataset, options: SplitOptions, holders: int, indices_in_file: list[np.ndarray], rng: np.random.Generator
) -> tuple[np.ndarray, int, np.ndarray]:
    """Shuffle the training examples, and move those that a device needs to the end.

    The validation examples and the reference set are taken from the start of the order.

    Returns:
      The order `[M]`, the number of examples that no device needs, and the owners that must keep an example because
      each of them gets one of the `holders` devices.
    """
    order = rng.permutation(len(dataset.x_train))
    if 0 < options.validation_examples < len(order):
        copies = None if options.privacy or options.audit else find_copies([dataset.x_train], dataset.y_train)
        order, _ = gather_copies(order, copies, options.validation_examples)
    no_clients = np.zeros(0, int)
    if index_file(options.partition):
        order, unlisted = put_unlisted_first(order, indices_in_file)
        return order, unlisted, no_clients
    owner = np.asarray(dataset.owner)
    if dataset.owners and keeps_owners_apart(options.partition, owner, holders):
        clients = np.unique(owner)
        unlisted = max(len(order) - len(clients), options.validation_examples + 1)
        return spare_last_examples(order, options.validation_examples, owner), unlisted, clients
    return order, len(order), no_clients


def _defer_test_inputs(dataset: Dataset, x_test: np.ndarray, order: np.ndarray, size: int) -> np.ndarray:
    """Move the rows with the inputs of test examples to the end of `order`, if a reference set has a `size`."""
    if not (size and len(x_test)):
        return order
    return order[np.argsort(references.find_test_inputs(dataset, x_test)[order], kind="stable")]


def _draw_reference_rows(
    dataset: Dataset,
    options: SplitOptions,
    order: np.ndarray,
    clients: np.ndarray,
    originals: np.ndarray | None,
    rng: np.random.Generator,
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Draw the reference set from the training data, and spare one example of each of the `clients`.

    With `originals`, a result of `find_copies`, no device gets a copy of a reference example.

    Returns:
      The new order of the training examples, the rows of the reference set, and the rows that are left for the devices.
    """
    shuffled = order
    if originals is not None:
        order = put_copies_together(order, originals)
    if len(clients):
        draws_by_class = options.reference_classes or options.reference_alpha
        reach = len(order) if draws_by_class else options.reference_size  # a draw by class can reach any place
        order = spare_last_examples(order, reach, np.asarray(dataset.owner))
    reference_rows, private = references.hold_out_reference(
        dataset, order, options.reference_size, rng, options.reference_classes, options.reference_alpha
    )
    if options.evaluate_on == "training":  # the devices keep the reference examples, too
        private = order
    if originals is not None:
        is_private = ~have_copy_among(private, reference_rows, originals)
        if len(clients):  # an owner who has only such copies keeps them
            owner = np.asarray(dataset.owner)[private]
            is_private |= ~np.isin(owner, owner[is_private])
        private = shuffled[np.isin(shuffled, private[is_private])]
    return order, reference_rows, private


def _select_typical_inputs(dataset: Dataset, reference_inputs: np.ndarray, private: np.ndarray) -> np.ndarray:
    """Return the inputs from which the scale of pixels is estimated.

    These are the reference inputs, because they are public. Without a reference set from the same dataset, about 2,000
    private examples take their place.
    """
    if len(reference_inputs):
        return reference_inputs
    stride = max(1, len(private) // 2000)
    return dataset.x_train[np.sort(private)[::stride]]


def _compare_reference(inputs: np.ndarray, name: str, metadata: Metadata) -> list[str]:
    """Record in the metadata whether the `inputs` from another dataset have another scale; return further notes."""
    fitted = Preprocessing.from_metadata(metadata)
    if mismatches := fitted.compare_scales(inputs):
        metadata["reference"]["mismatches"] = [f"the reference set from {name}: {text}" for text in mismatches]
    return [f"{name}: {note}" for note in fitted.find_sentinels(inputs)]


def _place_examples(problem: Problem, shards: int) -> Problem:
    """Convert the examples to JAX arrays, except for private examples that a `Simulation` will spread over shards."""
    names = ["reference", "x_test", "private_test", "new_devices"]
    if shards == 1:
        names += ["x", "y"]
    return problem._replace(**{name: jax.device_put(getattr(problem, name)) for name in names})


def _draw_extra_test(options: SplitOptions, metadata: Metadata) -> tuple[np.ndarray, np.ndarray, Sequence[str]]:
    """Read the extra test set, and draw `eval_examples` of its examples; return inputs, targets and notes."""
    if options.feature_shift:
        raise InputError("an extra test set is taken as it is; leave out --feature_shift")
    x, y, notes = read_extra_test(options.extra_test, metadata, options.reading)
    rng = np.random.default_rng([options.seed, 4])
    rows = rng.permutation(len(x))[: options.eval_examples or None]
    return x[rows], y[rows], notes


def _fit_inputs(
    dataset: Dataset, typical: np.ndarray, standardize: str, inherited: Scaling | None
) -> tuple[Scaling | None, Callable[[Any, np.ndarray], Any]]:
    """Return the scaling of the inputs, if they get one, and the function that prepares rows of them for models."""
    if dataset.tokens:
        return None, ids_reader(dataset, standardize)
    is_unscaled = inherited is None or inherited.how == "none"
    if dataset.keeps_inputs and standardize in ("", "none") and is_unscaled:
        return None, lambda x, rows: x[rows]
    scaling = input_scaling(dataset, typical, standardize)
    if inherited is not None:
        check_inherited_scaling(inherited, scaling)
        scaling = inherited
    return scaling, scaling.apply


def _check_given_data(options: SplitOptions, dataset: Dataset) -> None:
    """Raise `InputError` if a setting would compute with inputs that are packed, or that keep their integers."""
    if INPUT_FIELDS in dataset.source:
        settings = {"standardize": options.standardize.removeprefix("none"), "feature_shift": options.feature_shift}
        settings["reference_dataset"] = "noise" if options.reference_source == "noise" else ""
        for name, value in settings.items():
            if value:
                raise InputError(f"--{name}={value} needs inputs that are one array of numbers [examples, …]")
    are_integers = dataset.x_train.dtype.kind != "f" and options.standardize in ("", "none")
    if options.feature_shift and dataset.keeps_inputs and are_integers:
        raise InputError("--feature_shift needs floating-point inputs; convert them, or set --standardize")
    if options.feature_shift and TARGET_FIELDS in dataset.source:
        raise InputError("--feature_shift would change the inputs but not their targets, which are no class labels")


def _with_reference_size(options: SplitOptions, dataset: Dataset, total: int, unlisted: int) -> SplitOptions:
    """Return `options` with the default size of the reference set filled in, if no size was set.

    If the reference set is drawn from another dataset, check that this dataset is large enough and has matching inputs.

    `total` is the number of training examples. `unlisted` counts those that no device needs: with the partition
    `indices:FILE`, the examples that the file does not list.
    """
    source = options.reference_dataset
    if options.reference_source == "none":
        if options.reference_size:
            raise InputError("with the reference source none, there is no reference set; leave out reference_size")
        return options
    available = total if source is None else len(source.x_train)
    size = options.reference_size or min(references.choose_reference_size(total), available)
    if not options.reference_size and not options.external:
        if unlisted < 1:
            raise NoReferenceError(
                f"{index_file(options.partition)} leaves no training example for the reference set; to keep this "
                "partition, set --reference_dataset to another dataset, or to none if the algorithm needs no reference "
                "set; otherwise, --reference_size takes examples from the devices"
            )
        size = min(size, unlisted)
    if source is not None:
        references.check_reference_source(dataset, source, size, options.reference_source)
    return options._replace(reference_size=size)


def _check_split_options(options: SplitOptions, dataset: Dataset, total: int, tests: int) -> None:
    size, eval_examples = options.reference_size, options.eval_examples
    # An external reference set takes no training examples, so it may be larger than the training data.
    counted_size = min(1, size) if options.external else size
    if options.reference_source != "none" and not 0 < counted_size < total:
        raise InputError(
            f"reference_size must be between 1 and {total - 1}, because there are {total} training examples; got {size}"
        )
    if not 0 <= eval_examples <= tests:
        raise InputError(
            f"eval_examples must be between 0 and {tests} (the number of examples for evaluation), got {eval_examples}"
        )
    if options.examples_per_device < 0:
        raise InputError(f"examples_per_device must be 0 (all) or positive, got {options.examples_per_device}")
    by_label = options.partition and PARTITIONS.parse(options.partition).entry.by_label
    draws_by_class = options.reference_classes or options.reference_alpha
    if dataset.next_token and (by_label or draws_by_class):
        name = f"partition={options.partition}" if by_label else "reference_classes and --reference_alpha"
        raise InputError(f"--{name} need classes of texts, but here next tokens are predicted; leave them out")
    if options.external and draws_by_class:
        raise InputError(
            "--reference_classes and --reference_alpha choose from the training data; leave them out with "
            f"--reference_dataset={options.reference_source}"
        )


def pool(problem: Problem) -> Problem:
    """Give all private examples to a single device, so that training this device alone is centralized training.

    Train this device with `N` times the original batch size, where `N` is the original number of devices. A round then
    processes as many examples as before.

    Examples:
      >>> problem = ddjax.make_problem(dataset, network, reference_size=437)
      >>> problem.private_counts
      Array([250, 250, 250, 250], dtype=int32)
      >>> ddjax.data.pool(problem).private_counts
      Array([1000], dtype=int32)
    """
    rows = jnp.asarray(list_rows(problem.private_indices, problem.private_counts))
    private_test = problem.private_test
    if private_test:
        x, y, holders = private_test
        private_test = x, y, jnp.zeros_like(holders)
    return problem._replace(
        private_indices=rows[None],
        private_counts=jnp.array([rows.size], jnp.int32),
        network=as_network(jnp.ones((1, 1))),
        known=None,
        private_test=private_test,
    )
