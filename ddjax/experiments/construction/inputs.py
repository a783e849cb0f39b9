"""Inputs of an experiment: its dataset, its reference data, and its groups of devices."""

import dataclasses
import itertools
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ddjax import data
from ddjax.backend.commands import command_invocation
from ddjax.backend.memo import ObjectKey, compute_once
from ddjax.data.dataset import INPUT_FIELDS, find_medium
from ddjax.data.digests import digest_matrices
from ddjax.data.encoder_records import list_encoders
from ddjax.data.labels import NEXT_TOKEN
from ddjax.data.labels import check_task as check_task_name
from ddjax.data.metadata import describe_inputs
from ddjax.data.new_examples import read_reference
from ddjax.data.owners import place_owners
from ddjax.data.partitioning.holdings import count_new_devices
from ddjax.data.partitioning.overlap import check_draws, has_overlap, suggest_overlap
from ddjax.data.partitioning.partitions import index_file
from ddjax.data.preprocessing.arrays import as_token_ids
from ddjax.data.preprocessing.padding import Padding, fit_length
from ddjax.data.preprocessing.scaling import Scaling, choose_input_scaling
from ddjax.data.preprocessing.tokens import DEFAULT_LENGTH, apply_tokenizers, build_vocabulary
from ddjax.data.problem import NoReferenceError
from ddjax.data.readers.memory import PADDED_NOTE
from ddjax.data.reference_set import ReferenceSet
from ddjax.data.references import LARGEST_DEFAULT_SIZE, choose_reference_size
from ddjax.data.sharing import digest_shared_path
from ddjax.data.sparse import MATRIX
from ddjax.errors import InputError
from ddjax.experiments.construction.customization import Customization
from ddjax.experiments.construction.profiles import profile_files
from ddjax.experiments.construction.sparse import load_sparse_or_dense
from ddjax.experiments.construction.weights import read_scaling
from ddjax.learning import CLASSIFICATION, DIVERGENCES, infer_task
from ddjax.models import MODELS, parse_models
from ddjax.models.inspection import check_embeddings, inspect_model
from ddjax.models.linear import LINEAR_MODELS
from ddjax.models.modules import is_users_jax_model, rename_weights
from ddjax.models.origins import is_pretrained
from ddjax.models.parameters import load_weights, split_complex
from ddjax.models.views import WHOLE_INPUT, FeatureView
from ddjax.networks import TOPOLOGIES, Topology, as_network
from ddjax.registry import BoundSpec, bound_objects, partition_spec
from ddjax.settings.fields import builtin_fields
from ddjax.settings.record import DEFAULTS, ObjectiveSettings, Record
from ddjax.settings.settings import Settings, select_fields
from ddjax.settings.usage import list_further_data_settings, needs_reference, required_datasets
from ddjax.types import Problem

FOR_CLASSES = select_fields(lambda field: field.needs_classes).keys()
_GENERATED_PER_DEVICE = 100  # examples that a synthetic dataset has for each device, if the devices take all
_FEW_DEVICES = 1000  # whose graph is built within seconds, even if it is dense


class DeviceGroup(NamedTuple):
    """Devices that have the same model and see the same features.

    Attributes:
      model: name in `MODELS`.
      size: number of devices.
      view: the input columns that the devices see. Models with different tokenizers also see different columns.
      customization: the user's own loss, metrics and frozen parameters, which all groups of a run share.
    """

    model: str
    size: int
    view: FeatureView = WHOLE_INPUT
    customization: Customization = Customization()


def device_groups(settings: Record, facts: Mapping[str, Any] | None = None) -> list[DeviceGroup]:
    """Group the devices by their model and by their feature view, the subset of input columns that they see.

    If the metadata `facts` say that the inputs stem from several encoders, the features of each are a view.

    Raises:
      InputError: a model is unknown, the counts are wrong, or a model has fewer devices than there are views.
    """
    if len(readers := tokenizer_names(settings)) > 1:
        return [
            DeviceGroup(model, size, FeatureView(readers.index(_tokenizer_name(model)), len(readers)))
            for model, size in parse_models(settings.models, settings.devices)
        ]
    views = [FeatureView(number, settings.feature_views) for number in range(settings.feature_views)]
    cause = f"--feature_views={len(views)}"
    if widths := [*list_encoders(facts["inputs"] if facts else {}).values()]:
        cause = f"a dataset with {len(widths)} encoders"
        if len(views) not in (1, len(widths)):
            raise InputError(f"{cause} has a view for each of them; leave out --feature_views")
        bounds = itertools.pairwise(itertools.accumulate(widths, initial=0))
        views = [FeatureView(number, len(widths), pair) for number, pair in enumerate(bounds)]
    groups = []
    for model, size in parse_models(settings.models, settings.devices):
        if size < len(views):
            raise InputError(f"{cause} needs at least {len(views)} devices per model, but {model} has {size}")
        share, remainder = divmod(size, len(views))
        groups += [DeviceGroup(model, share + 1 if view.number < remainder else share, view) for view in views]
    return groups


def group_labels(settings: Record, facts: Mapping[str, Any] | None = None) -> list[str]:
    """Return the names of the groups of devices for tables and console output."""
    groups = device_groups(settings, facts)
    if encoders := [*list_encoders(facts["inputs"] if facts else {})]:
        return [f"{group.model} ({encoders[group.view.number]})" for group in groups]
    if settings.feature_views > 1:
        return [group.view.label(group.model) for group in groups]
    return [group.model for group in groups]


def count_all_devices(settings: Record) -> int:
    """Count all devices that hold examples, including the new devices that join after training."""
    return settings.devices + count_new_devices(settings.new_devices, settings.devices)


def training_examples(settings: Record) -> int:
    """Return the number of training examples to generate for a synthetic dataset."""
    private = count_all_devices(settings) * (settings.examples_per_device or _GENERATED_PER_DEVICE)
    examples = private * 4 // 3 + 1  # of which a quarter is the default reference set
    if settings.reference_size not in (0, choose_reference_size(examples)):
        examples = private + settings.reference_size
    return examples + settings.validation_examples


def _model_names(settings: Record) -> list[str]:
    """Return the names of the models that devices have."""
    names = [partition_spec(group)[0] for group in settings.models.split("+")]
    further = settings.proxy, settings.server_model, settings.second_model
    return [*dict.fromkeys([*names, *filter(None, further)])]


def _tokenizer_name(model: str) -> str:
    """Return `model` if it is a pretrained text model, which has its own tokenizer; otherwise an empty string.

    The empty string stands for the built-in tokenizer, which hashes words.
    """
    return model if is_pretrained(model) and MODELS[model].pretrained.kind == "texts" else ""


def tokenizer_names(settings: Record) -> list[str]:
    """Return the distinct tokenizers of the devices' models, in the order of their token columns in the inputs.

    A tokenizer is named after its pretrained model. An empty string stands for the built-in tokenizer.
    """
    return [*dict.fromkeys(map(_tokenizer_name, _model_names(settings)))]


def _adapt_to_pretrained(settings: Record, dataset: data.Dataset, source: str) -> data.Dataset:
    """Tokenize texts with the pretrained models' tokenizers; reject data that a pretrained model cannot read."""
    names = [name for name in _model_names(settings) if is_pretrained(name)]
    for name in names:
        kind = find_medium(dataset)
        takes = MODELS[name].pretrained.kind
        if takes not in ("texts", "images"):
            raise InputError(f"model {name!r} takes {takes}, which only {command_invocation('features')} reads")
        if takes != kind:
            raise InputError(f"model {name!r} takes {takes}, but {source} has {kind}")
    if not (names and dataset.tokens):
        return dataset
    readers = tokenizer_names(settings)
    if len(readers) > 1:
        flags = ["reference_dataset", "proxy", "server_model", "second_model", "weights"]
        if dataset.next_token:
            flags.insert(0, "task")
        for flag in flags:
            if value := getattr(settings, flag):
                models = " and ".join(name or "other models" for name in readers)
                raise InputError(f"--{flag}={value} needs models that read the same tokens, but {models} do not")
    return apply_tokenizers(dataset, readers, settings.max_length)


def _adapt_to_embeddings(settings: Record, dataset: data.Dataset) -> data.Dataset:
    """Treat integers `[M, L]` as token ids if every model has an embedding."""
    x = dataset.x_train
    if dataset.tokens or x.ndim != 2 or x.dtype.kind not in "iu" or settings.standardize:
        return dataset
    if dataset.keeps_inputs and (INPUT_FIELDS in dataset.source or _are_users_jax_models(settings)):
        return dataset
    if not (rows := min(_count_token_ids(name, dataset) for name in _model_names(settings))):
        return dataset
    place = f"for an embedding of {rows} rows, {settings.dataset}"
    x, x_test = (as_token_ids(np.asarray(x), rows, place) for x in (x, dataset.x_test))
    source = dict(dataset.source) if dataset.as_given else {}
    return dataset._replace(
        x_train=x, x_test=x_test, tokens=True, source=source | {"vocabulary_size": rows, "infers_vocabulary": True}
    )


def _are_users_jax_models(settings: Record) -> bool:
    return all(is_users_jax_model(MODELS[name]) for name in _model_names(settings))


def _count_token_ids(model: str, dataset: data.Dataset) -> int:
    """Return how many token ids a model can embed; the built-in models of texts hash any id."""
    hashes = not is_pretrained(model) and MODELS[model].tokens and MODELS.is_builtin(model)
    return (
        2**31 - 1 if hashes else inspect_model(model, dataset.x_train.shape[1:], dataset.outputs, True).embedding_rows
    )


def _inherit_scaling(settings: Record, dataset: data.Dataset) -> Scaling | None:
    """Return the scaling of the inputs that the files of `weights` record, unless the user has chosen another one."""
    if settings.standardize or dataset.tokens or dataset.source.keys() & {INPUT_FIELDS, MATRIX}:
        return None
    return read_scaling(list_weight_paths(settings), dataset.x_train.shape[1:])


def list_weight_paths(settings: Record) -> list[str]:
    """Return the files of the setting `weights`, without the weights that were passed as arrays."""
    arrays = {named.entry.name for named in bound_objects(settings.weights)}
    return [path for path in weight_files(settings.values()).values() if path not in arrays] if settings.weights else []


def _choose_scaling(settings: Record, dataset: data.Dataset) -> tuple[str, list[str]]:
    """Return the value of `standardize` for a run, and a note if a user's model has determined it."""
    if settings.standardize or dataset.tokens or INPUT_FIELDS in dataset.source:
        return settings.standardize, []
    if dataset.keeps_inputs:
        are_builtin = [MODELS.is_builtin(name) and not is_pretrained(name) for name in _model_names(settings)]
        if not all(are_builtin):
            note = "with --loss, your model gets unscaled inputs, and so do the built-in models; see --standardize"
            return "", [note] if any(are_builtin) else []
    pixels = dataset.x_train.dtype.kind in "iu" and dataset.x_train.ndim > 2
    if not any(MODELS[name].scales for name in _model_names(settings)):
        return "pixels" if pixels else "none", []
    if not (trained := [name for name in _model_names(settings) if inspect_model(name).has_trained_weights]):
        return choose_input_scaling(dataset) if dataset.keeps_inputs else "", []
    scale = "pixels run from 0 to 1, as after ToTensor" if pixels else "the data are taken as they are"
    note = f"{trained[0]} brings its own weights, so nothing is standardized, and {scale}; --standardize changes this"
    return "pixels" if pixels else "none", [note]


def find_signal_model(settings: Record) -> str:
    """Return the name of a model that takes its inputs for signals `[channels, length]`; empty if there is none."""
    return next((name for name in _model_names(settings) if inspect_model(name).reads_signals), "")


def _check_image_settings(settings: Record, dataset: data.Dataset) -> None:
    """Raise `InputError` if a setting would shift, flip or rotate signals; square inputs may be images."""
    shape = dataset.x_train.shape[1:]
    are_signals = "signals" in dataset.source
    if not are_signals and (len(shape) != 2 or shape[0] == shape[1]):
        return
    for name, kinds in {"augment": {"crop", "flip"}, "views": {"images"}, "feature_shift": {"rotation"}}.items():
        value = getattr(settings, name)
        if kinds.isdisjoint(re.split("[:+]", value)):
            continue
        if are_signals:
            raise InputError(f"--{name}={value} is for images, but the inputs are signals; leave this flag out")
        if model := find_signal_model(settings):
            raise InputError(
                f"--{name}={value} is for images, but {model} convolves along one axis, so the inputs {[*shape]} are "
                "signals; leave this flag out"
            )


def read_options(flags: Mapping[str, Any]) -> data.ReadOptions:
    """Return the options with which a run reads its data; `flags` maps the names of settings to values."""
    attributes = {name: flags[name] for name in data.ReadOptions._fields if name in flags}
    owner = data.owner_key(flags["partition"]) if flags["partition"].startswith("natural") else ""  # needs no include
    return data.ReadOptions(**attributes, owner_key=owner)


def load_device_dataset(settings: Record) -> data.Dataset:
    """Load the dataset of the devices; raise `InputError` if it cannot be read."""
    attributes = {
        name: getattr(settings, name) for name in data.ReadOptions._fields if name in builtin_fields(Settings)
    }
    attributes |= {"devices": count_all_devices(settings), "train": training_examples(settings)}
    attributes |= {"owner_key": data.owner_key(settings.partition), "streamed": True}
    for name in list_further_data_settings(settings).difference(data.find_dataset(settings.dataset).names, ["task"]):
        attributes.pop(name, None)
    attributes["is_private"] = bool(privacy_level(settings))
    attributes["needs_test_set"] = settings.evaluate_on != "training"
    attributes |= {"whole_texts": _reads_whole_texts(settings)}
    if sizes := _list_trained_image_sizes(settings):
        attributes["default_image_size"] = max(sizes)
    if not settings.partition:
        attributes["partition"] = "iid"  # which asks nothing of a drawn test set
    if isinstance(settings, ObjectiveSettings) and "task" in data.find_dataset(settings.dataset).names:
        attributes["task"] = settings.task or _find_named_task(settings)
    if settings.loss_function:
        attributes |= _read_for_own_loss(settings)
    options = data.ReadOptions(**attributes)
    dataset = load_sparse_or_dense(settings, options)
    key = _adapt_dataset, ObjectKey(dataset), _identify_models(settings), options.is_private
    return compute_once(key, lambda: _adapt_dataset(settings, dataset))


def _list_trained_image_sizes(settings: Record) -> list[int]:
    """List the sizes of the images on which the models were pretrained; ImageNet's is assumed for a user's CNN."""
    sizes = []
    for name in _model_names(settings):
        if not is_pretrained(name):
            traits = inspect_model(name)
            sizes += [224] if traits.has_trained_weights and traits.convolutional else []
        elif MODELS[name].pretrained.kind == "images":
            sizes.append(MODELS[name].pretrained.image_size)
    return sizes


def _reads_whole_texts(settings: Record) -> bool:
    names = _model_names(settings)
    if any(map(is_pretrained, names)) or privacy_level(settings):
        return False
    return all(MODELS[name].bag_of_words for name in names)


def _read_for_own_loss(settings: Record) -> dict[str, Any]:
    """Return the options with which the data of a user's loss are read."""
    if settings.task == NEXT_TOKEN:
        raise InputError(
            "--task=next_token has its own loss; with --loss, give the token ids as x and the ids to predict as y"
        )
    check_task_name(settings.task)
    takes_task = "task" in data.find_dataset(settings.dataset).names
    return {"as_given": True, "task": settings.task if takes_task else ""}


def _find_named_task(settings: Record) -> str:
    """Return the task that the name of a model stands for, such as regression for `least_squares`; else empty."""
    return max(
        LINEAR_MODELS[name] if name in LINEAR_MODELS and MODELS.is_builtin(name) else ""
        for name in _model_names(settings)
    )


def _compare_with_named_task(settings: Record, task: str) -> list[str]:
    """Return a note if the data give a model another loss than its name says; in a study, raise `InputError`."""
    if (named := _find_named_task(settings)) in ("", task) or settings.loss_function:
        return []
    text = f"--models={settings.models} stands for {named}, but the task of {settings.dataset} is {task}"
    if isinstance(settings, ObjectiveSettings):
        raise InputError(f"{text}; use --models={'least_squares' if task == 'regression' else 'logistic'}")
    return [f"{text}, so the model is trained with the loss of {task}"]


def _identify_models(settings: Record) -> tuple:
    """Return the settings by which a dataset is adapted to the models, or is refused for them."""
    return *_model_names(settings), settings.standardize, settings.reference_dataset, settings.proxy, settings.weights


def _adapt_dataset(settings: Record, dataset: data.Dataset) -> data.Dataset:
    dataset = _adapt_to_embeddings(settings, dataset)
    if PADDED_NOTE in dataset.notes and not dataset.tokens:
        raise InputError(
            "the examples of the clients or splits differ in length, but all examples must have the same shape; only "
            "token ids are padded, for models with an embedding"
        )
    if settings.max_length:
        dataset = _cut_token_ids(settings, dataset)
    dataset = _adapt_to_pretrained(settings, dataset, settings.dataset)
    if dataset.tokens and privacy_level(settings):
        dataset = _hide_texts(settings, dataset)
    return dataset._replace(raw=None)  # large, and of no further use


def privacy_level(settings: Record) -> str:
    """Return what the differential privacy of a run protects: a `client`, an `example`, or nothing if empty."""
    if settings.client_epsilon:
        return "client"
    return "example" if settings.epsilon else ""


def _hide_texts(settings: Record, dataset: data.Dataset) -> data.Dataset:
    """Keep the training texts from determining the length of the inputs, and the words that name hashed tokens."""
    if dataset.next_token and dataset.raw and "tokenizer" not in dataset.source:
        is_test_public = not dataset.owners and settings.evaluate_on != "training"
        public: Any = dataset.raw.test if is_test_public else ()
        dataset = dataset._replace(classes=build_vocabulary(public))
    if dataset.as_given or ("vocabulary_size" in dataset.source and not settings.max_length):
        return dataset  # `public.check_shapes` checks the width of the user's arrays
    length = settings.max_length or DEFAULT_LENGTH
    padding = Padding(*describe_inputs(dataset).get("padding", ()))

    def pad(x: np.ndarray) -> np.ndarray:
        blocks = np.split(x, len(tokenizer_names(settings)), 1)
        return np.concatenate([fit_length(block, length, padding) for block in blocks], 1)

    return dataset._replace(x_train=pad(dataset.x_train), x_test=pad(dataset.x_test))


def _cut_token_ids(settings: Record, dataset: data.Dataset) -> data.Dataset:
    """Apply `max_length` to data that came as token ids; the readers have cut texts already."""
    if not dataset.tokens:
        raise InputError(f"--max_length is for texts and token ids, but {settings.dataset} has other inputs")
    if dataset.x_train.shape[1] <= settings.max_length:
        return dataset
    if dataset.next_token or dataset.as_given:
        raise InputError(
            "--max_length cannot cut token ids whose targets may depend on the position; cut them yourself"
        )
    padding = Padding(*describe_inputs(dataset).get("padding", ()))
    x_train, x_test = (fit_length(x, settings.max_length, padding) for x in (dataset.x_train, dataset.x_test))
    return dataset._replace(x_train=x_train, x_test=x_test)


def load_reference(settings: Record, dataset: data.Dataset | None = None) -> data.Dataset | None:
    """Load the separate dataset from which the reference set is drawn.

    The result is `None` if the reference set is noise or comes from the devices' own dataset. The loaded inputs get the
    same preprocessing as the devices' `dataset`, which is loaded here if it is not given.
    """
    if settings.reference_dataset not in required_datasets(settings)[1:]:
        return None
    names = data.find_dataset(settings.reference_dataset).names
    attributes = {name: getattr(settings, name) for name in names if name in builtin_fields(Settings)}
    attributes |= {"devices": settings.devices, "seed": settings.seed}
    attributes["train"] = settings.reference_size or LARGEST_DEFAULT_SIZE
    attributes |= {"owner_key": data.owner_key(settings.partition)}
    attributes["is_private"] = bool(privacy_level(settings))
    dataset = dataset or load_device_dataset(settings)
    if dataset.tokens:
        width = dataset.x_train.shape[1] if _reads_whole_texts(settings) else 0
        attributes["max_length"] = settings.max_length or max(width, DEFAULT_LENGTH)
    key = _read_reference, ObjectKey(dataset), _identify_models(settings), *attributes.items()
    return compute_once(key, lambda: _read_reference(settings, dataset, attributes))


def _read_reference(settings: Record, dataset: data.Dataset, attributes: dict[str, Any]) -> data.Dataset:
    reference = read_reference(settings.reference_dataset, dataset, **attributes)
    reference = reference if dataset.keeps_inputs else _adapt_to_embeddings(settings, reference)
    # Otherwise, `draw_external_reference` appends the id 0.
    if reference.tokens and (padding := describe_inputs(dataset).get("padding")):
        x = fit_length(np.asarray(reference.x_train), dataset.x_train.shape[1], Padding(*padding))
        reference = reference._replace(x_train=x)
    return _adapt_to_pretrained(settings, reference, settings.reference_dataset)._replace(raw=None)


def check_enough_examples(settings: Record) -> None:
    """Refuse more devices than examples before a graph is built, if that can take longer than reading the data."""
    if has_overlap(settings.partition):
        check_draws(settings.devices, settings.examples_per_device)
    if (
        settings.devices <= _FEW_DEVICES
        or "topology" not in settings.used
        or data.find_dataset(settings.dataset).generated
        or has_overlap(settings.partition)
    ):
        return
    dataset = load_device_dataset(settings)
    if (count := len(dataset.y_train)) < settings.devices:
        remedy = suggest_overlap(dataset.has_labels and not dataset.next_token)
        raise InputError(
            f"{count} training examples are too few for {settings.devices} devices; use fewer devices, or {remedy}"
        )


def prepare_inputs(
    settings: Record,
    topology: Topology,
    shards: int,
    keeps_labels: bool = False,
) -> data.Prepared:
    """Load the data of an experiment, and divide them among its devices; add the digests of the data to the metadata.

    With `keeps_labels`, the problem has the labels of the reference set even if the algorithm does not read them.

    Raises:
      InputError: the data cannot be read or divided, or a setting does not suit the task.
    """
    dataset = load_device_dataset(settings)
    reference = load_reference(settings, dataset)
    dataset = place_owners(dataset, topology.nodes)
    if not (dataset.as_given or dataset.keeps_inputs):
        for name in _model_names(settings):  # Linen has layers only for given inputs
            inspect_model(name, dataset.x_train.shape[1:], dataset.outputs, dataset.tokens, dataset.next_token)
    _check_image_settings(settings, dataset)
    names = builtin_fields(Settings)
    choices = {name: getattr(settings, name) for name in data.SplitOptions._fields if name in names}
    if dataset.tokens and settings.feature_views > 1:
        raise InputError("token ids have no columns for feature views to select; leave out --feature_views")
    if settings.weights and list_encoders(describe_inputs(dataset)):
        raise InputError("--weights are for models that see all features, but the devices have different encoders")
    if any(map(is_pretrained, _model_names(settings))) and not dataset.tokens:
        if settings.standardize not in ("", "pixels"):
            raise InputError(f"--standardize={settings.standardize} does not suit a pretrained model; leave it out")
        choices["standardize"] = "pixels"
        notes = list[str]()
    else:
        choices["standardize"], notes = _choose_scaling(settings, dataset)
        if inherited := _inherit_scaling(settings, dataset):
            choices["inherited_scaling"] = inherited
            notes = ["the inputs are scaled as in the training of the loaded weights; --standardize changes this"]
    if MATRIX in dataset.source:  # the inputs are row numbers
        choices["standardize"] = "none"
    needs_labels = "reference_labels" in settings.entry.traits
    if needs_labels and settings.reference_dataset not in ("", "none"):
        raise InputError(
            f"{settings.algorithm} needs the labels of the reference set, which ddjax keeps only if it takes that set "
            "from the training data; leave out --reference_dataset"
        )
    choices |= {
        "reference_source": settings.reference_dataset if "reference_dataset" in settings.used else "",
        "reference_dataset": reference,
        "reference_classes": tuple(filter(None, settings.reference_classes.split("+"))),
        "reference_labels": settings.pretraining_steps > 0 or needs_labels or keeps_labels,
        "shards": max(2, shards),  # private inputs are prepared only when they are placed, so memory holds them once
        "extra_test": settings.extra_test or None,
        "privacy": privacy_level(settings),
        "reading": read_options(settings.values()),
    }
    try:
        problem, metadata = _divide_dataset(dataset, topology, choices)
    except NoReferenceError:
        if needs_reference(settings.entry, settings):
            raise
        problem, metadata = _divide_dataset(dataset, topology, choices | {"reference_source": "none"})
    if dataset.next_token:
        metadata["inputs"] = metadata["inputs"].copy()
        metadata["inputs"]["outputs_by_id"] = True
    if dataset.tokens and not dataset.next_token:
        metadata["inputs"] = metadata["inputs"].copy()
        metadata["inputs"]["marks_words"] = True
    notes += _compare_with_named_task(settings, metadata["task"])
    metadata["notes"] = metadata["notes"] + notes
    reference_set = ReferenceSet(dataset, problem, metadata["reference"]["source"])
    if len(problem.reference) and not dataset.tokens:
        groups = device_groups(settings, metadata)
        shares = [group.view.measure_share(problem.x.shape[1:]) for group in groups for _ in range(group.size)]
        raw_bytes = (reference or dataset).source.get("feature_extractor", {}).get("raw_bytes", 0)
        reference_set = dataclasses.replace(reference_set, shares=np.array(shares), raw_bytes=raw_bytes)
    if settings.reference_bits and "reference_bits" in settings.used:
        reference_set = reference_set.round(settings.reference_bits)
    problem = reference_set.problem
    metadata["reference"] |= reference_set.describe()
    metadata["digest"] = digest_inputs(dataset, reference, topology)
    metadata["files"] = file_digests(settings)
    if reference is not None and not reference.tokens:
        metadata["notes"] += [f"{settings.reference_dataset}: {note}" for note in reference.notes]
    if not dataset.as_given:  # with a user's loss, the outputs of the models determine the task
        check_task(settings, problem)
    if dataset.tokens:
        _check_largest_id(settings, dataset, reference)
    return data.Prepared(problem, metadata)


def _divide_dataset(dataset: data.Dataset, topology: Topology, choices: dict[str, Any]) -> data.Prepared:
    """Call `prepare_problem` once for all graphs with the same number of devices."""
    options = choices | {"reference_dataset": ObjectKey(choices["reference_dataset"])}
    if "inherited_scaling" in choices:
        options["inherited_scaling"] = str(choices["inherited_scaling"].record())
    key = data.prepare_problem, ObjectKey(dataset), topology.network.devices, *options.items()
    problem, metadata = compute_once(key, lambda: data.prepare_problem(dataset, topology.network, **choices))
    return data.Prepared(problem._replace(network=as_network(topology.network)), metadata.copy())


def _check_largest_id(settings: Record, dataset: data.Dataset, reference: data.Dataset | None) -> None:
    """Raise `InputError` if the embedding of a PyTorch model has no row for some token id."""
    readers = tokenizer_names(settings)
    if "" not in readers:
        return
    arrays = [dataset.x_train, dataset.x_test, *([reference.x_train] if reference else [])]
    parts = [np.split(x, len(readers), 1)[readers.index("")] for x in arrays]
    largest = max(dataset.source.get("vocabulary_size", 0) - 1, *(part.max(initial=0) for part in parts))
    for model in _model_names(settings):
        check_embeddings(model, largest, parts[0].shape[1], dataset.outputs, settings.adapters, dataset.next_token)


def digest_inputs(dataset: data.Dataset, reference: data.Dataset | None, topology: Topology) -> str:
    """Return a digest of the data and of the graph."""
    key = data.digest_dataset, ObjectKey(dataset), ObjectKey(reference)
    digest = compute_once(key, lambda: data.digest_dataset(dataset, reference))
    return f"data {digest}, graph {digest_matrices(topology.matrices)}"


def file_digests(settings: Record) -> dict[str, str]:
    """Return path → digest, for each file that holds data, a graph, a hardware profile or model weights."""
    paths: list[str | Path] = [*graph_files(settings.topology), *auxiliary_files(settings.values())]
    for spec in required_datasets(settings):
        if (entry := data.find_dataset(spec)).form:
            paths += [spec, *filter(None, [entry.beside(Path(spec).expanduser())])]
    arrays = {named.entry.name for named in bound_objects(settings.weights)}  # which are compared as objects
    return {str(path): digest_shared_path(path) for path in paths if str(path) not in arrays}


def auxiliary_files(flags: Mapping[str, Any]) -> list[str]:
    """List the files given in `flags` for `--clock`, `--weights`, `--extra_test` and `--partition`."""
    single_files = filter(None, [*filter(_is_path, [flags["extra_test"]]), index_file(flags["partition"])])
    return [*profile_files(flags["clock"]), *weight_files(flags).values(), *single_files]


def _is_path(spec: str) -> bool:
    """Return whether a dataset is given by a path rather than by a name; the path need not exist."""
    names = [entry.name for entry in data.DATASETS.summarize() if not entry.form]
    return not bound_objects(spec) and (spec.partition(":")[0] not in names or bool(data.find_dataset(spec).form))


def graph_files(topology: str) -> list[str]:
    """Return the paths of the files that a topology reads.

    Examples:
      >>> from ddjax.experiments.construction.inputs import graph_files
      >>> graph_files("alternating:ring+edges:a.txt")
      ['a.txt']
    """
    choice = TOPOLOGIES.parse(topology)
    if choice.entry.name == "alternating":
        return [path for member in choice.arguments[0].split("+") for path in graph_files(member)]
    pairs = zip(choice.entry.arguments, choice.arguments, strict=False)
    return [value for argument, value in pairs if argument.name == "FILE"]


def weight_files(flags: Mapping[str, Any]) -> dict[str, str]:
    """Return model name → path of its weights, as given by `--weights` in `flags`.

    Raises:
      InputError: there are several models, and `--weights` does not say to which of them a file belongs.

    Examples:
      >>> from ddjax.experiments.construction.inputs import weight_files
      >>> weight_files({"weights": "mlp:a.safetensors", "models": "mlp:2+cnn:2", "proxy": ""})
      {'mlp': 'a.safetensors'}
    """
    text = flags["weights"]
    names = [partition_spec(part)[0] for part in flags["models"].split("+")]
    names = list(dict.fromkeys([*names, *filter(None, [flags["proxy"]])]))
    start, *parts = re.split(rf"(?:^|\+)({'|'.join(map(re.escape, names))}):", text)
    if start and (parts or len(names) > 1):
        example = "+".join(f"{name}:FILE" for name in names)
        raise InputError(f"--weights={text}: say which model each file is for, as in --weights={example}")
    return {names[0]: start} if start else dict(zip(parts[::2], parts[1::2], strict=True))


def read_weights(settings: Record) -> dict[str, dict[str, Any]]:
    """Read the weights of each model for which `--weights` names a file (see `load_weights`) or arrays."""
    if settings.feature_views > 1:
        raise InputError("--weights are for models that see all features, but --feature_views gives each a part")
    arrays = {named.entry.name: named.entry.build for named in bound_objects(settings.weights)}
    models = bound_objects(settings.models, settings.proxy)
    weights = {}
    for model, path in weight_files(settings.values()).items():
        loaded = arrays[path]() if path in arrays else load_weights(path)
        weights[model] = rename_weights(
            BoundSpec(model, models), {name: split_complex(x) for name, x in loaded.items()}
        )
    return weights


def check_task(settings: Record, problem: Problem, has_logits: bool = False) -> None:
    """Raise `InputError` if a classification-only setting differs from its default although the task is another one.

    `has_logits` says that the models of a user's own task return logits.
    """
    task = infer_task(problem.y)
    if task is CLASSIFICATION or has_logits:
        DIVERGENCES.parse(settings.divergence)
    if task is CLASSIFICATION:
        return
    reason = f"{settings.dataset} is a regression task"
    if settings.loss_function:
        reason = (
            "the outputs are no logits [B, K] of class labels" if has_logits else "the outputs are no logits (--task)"
        )
    for name in ("target_accuracy",) if has_logits else FOR_CLASSES:
        value = getattr(settings, name)
        if value != DEFAULTS[name]:
            raise InputError(f"--{name}={value} is only for classification, but {reason}; leave this flag out")
