"""Corrections that have changed results, and the stored runs that each of them concerns.

Such a run stays readable, and reports mark it. It does not continue, and its sweep does not grow, because wrong and
right results would be mixed. A text that begins with "if" depends on the user's code, which no record describes.
"""

import dataclasses
import os
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np

from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.consensus.dry_runs import list_sent_arrays
from ddjax.algorithms.consensus.rule import find_rule
from ddjax.algorithms.registry import CONSENSUS
from ddjax.data import DATASETS, PARTITIONS
from ddjax.data.copies import find_copies
from ddjax.data.dataset import INPUT_FIELDS
from ddjax.data.preprocessing.scaling import by_column
from ddjax.data.references import find_test_inputs
from ddjax.experiments.construction.inputs import weight_files
from ddjax.experiments.construction.weights import read_schema
from ddjax.learning import OPTIMIZERS
from ddjax.mixing import COMPRESSORS, MIXERS
from ddjax.mixing.predictions import choose_answer_compressor
from ddjax.models import MODELS
from ddjax.models.linear import LINEAR_MODELS
from ddjax.models.origins import is_pretrained
from ddjax.networks import TOPOLOGIES
from ddjax.registry import Registry
from ddjax.schedules import SCHEDULES
from ddjax.settings.usage import learns_from_reference
from ddjax.storage.migration.defaults import list_choco_steps
from ddjax.storage.migration.inputs import examine_dataset, identify_sources, is_misread
from ddjax.storage.migration.origins import Release, read_origin
from ddjax.storage.migration.runs import OLD_INPUTS, OLD_MODELS
from ddjax.storage.stored_settings import list_derived, list_requested_flags
from ddjax.version import REVISION

Job = Literal["run", "sweep", "study"]
_LAST_WITH_EARLIER_FORMATS = "0.12.0"  # which continues all work of the first two formats
_DISTILLS_IN_STEPS = "distillation", "server_distillation", "async_distillation"
_AUGMENTS_REFERENCE = *_DISTILLS_IN_STEPS, "dual_distillation", "feddf", "compressed_feddf"
_SENDS_CLASS_MEANS = "fed_distill", "fedproto", "fedtgp", "fedgh"
_SPARED_LOST_MESSAGES = "lg_fedavg", "fml", "feddf", "compressed_feddf", "fedavg_per_architecture"
_READS_RATE = "qffl", "apfl", "augmented_distillation", "dual_distillation"
_HAS_WRONG_NOISE = (
    "centralized",
    "dual_distillation",
    "augmented_distillation",
    "cmfd",
    "ds_fl",
    "feddf",
    "fedmd",
    "kt_pfl",
)


@dataclasses.dataclass(frozen=True)
class _Run:
    """A stored run; `run[name]` is the value of a setting, or its default if the run has derived it."""

    config: Mapping[str, Any]
    origin: Release
    job: Job

    def __getitem__(self, name: str) -> Any:
        return self.config["flags"][name]

    @property
    def algorithm(self) -> str:
        return self["algorithm"].partition(":")[0]

    @property
    def revision(self) -> int:
        return self.config["revision"]

    @property
    def data(self) -> Mapping[str, Any]:
        return self.config["data"]

    @property
    def inputs(self) -> Mapping[str, Any]:
        return self.data.get("inputs", {})

    @property
    def has_code(self) -> bool:
        return bool(self.config["include"] or self.config.get("objects"))

    def has_own(self, setting: str, registry: Registry) -> bool:
        """Return whether a setting names a component from the user's code."""
        names = re.findall(r"(?:^|[+,])(\w+)", self[setting]) if self.has_code else []
        stems = (re.sub(r"(_\d+)+$", "", name) for name in names)  # mlp_64_32 is built in
        return any(stem not in registry.own for stem in stems)


class Correction(NamedTuple):
    """A correction of results.

    Attributes:
      revision: the first `REVISION` that has the correction.
      text: what was wrong.
      concerns: function that says whether an earlier run used what was corrected.
      was_kept: whether work that had begun kept the error until 0.12, even in runs that were added to its sweep.
      changes_bytes: whether the error always changed the traffic. A resumed run then shows whether it has the error.
      is_after_training: whether it concerns only a measurement after the last round, which a resumed run takes anew.
    """

    revision: int
    text: str
    concerns: Callable[[_Run], Any] = bool
    was_kept: bool = False
    changes_bytes: bool = False
    is_after_training: bool = False

    def describe(self) -> str:
        """Name the release with the correction, and what was wrong."""
        release = "ddjax has since" if self.revision == REVISION else f"ddjax 0.{max(self.revision, 4)} has"
        return f"an error that {release} corrected ({self.text})"


def describe_misreading(config: Mapping[str, Any], change: str = "") -> Correction:
    """Return the correction for a run whose data or graph this version reads differently; `change` may say how."""
    flags = config["flags"]
    sources = f"--dataset={flags['dataset']} or --topology={flags['topology']}"
    return Correction(REVISION, change or f"{sources} gave other examples, classes, owners or links; see CHANGELOG.md")


def find_corrections(config: Mapping[str, Any], job: Job = "run") -> list[Correction]:
    """Return the corrections that concern a run, by the result of `upgrade_config` alone."""
    origin = read_origin(config, config["flags"])
    run = _Run({**config, "flags": list_requested_flags(config)}, origin, job)
    later = (item for item in _CORRECTIONS if item.revision > (run.origin.defaults if item.was_kept else run.revision))
    return [correction for correction in later if correction.concerns(run)]


def examine_runs(configs: Mapping[str, Mapping[str, Any]], job: Job) -> dict[str, list[str]]:
    """Return run name → the errors in its results, for the runs that have some; doubtful sources are read again."""
    misread: dict[tuple, bool] = {}
    errors = {}
    for name, config in configs.items():
        corrections = find_corrections(config, job)
        sources = identify_sources(config)
        if not corrections and sources not in misread:
            misread[sources] = is_misread(config)
        if not corrections and misread[sources]:
            corrections = [describe_misreading(config)]
        if corrections:
            errors[name] = [correction.describe() for correction in corrections]
    return errors


def describe_errors(folder: str, errors: Iterable[Iterable[str]]) -> list[str]:
    """Return a warning for each of the errors that the runs in a folder have."""
    texts = dict.fromkeys(text for of_run in errors for text in of_run)
    return [f"{folder!r} has results with {text}; repeat these runs in a new folder" for text in texts]


def explain_refusal(config: Mapping[str, Any], correction: Correction) -> str:
    """Say why the work with this record cannot continue, and which version can finish it."""
    version = config["versions"]["ddjax"]
    origin = read_origin(config, config["flags"])
    if origin.format == 1 or (origin.format == 2 and ".dev" in version):  # several commits share such a version
        version = _LAST_WITH_EARLIER_FORMATS
    return f"it has results with {correction.describe()}; finish it with ddjax {version}, or repeat it in a new folder"


def explain_other_division(config: Mapping[str, Any]) -> str:
    """Say that the devices of the work with this record would get other examples, and how to go on."""
    version = config["versions"]["ddjax"]
    return (
        "its devices would get other examples than they had, because ddjax, NumPy or your partition divides the data "
        f"differently now; finish it as it began, with ddjax {version}, or repeat it in a new folder"
    )


def _may_have_batch_norm(run: _Run) -> bool:
    return "batch_norm" in run["models"] or run.has_own("models", MODELS)


def _may_have_flax_models(run: _Run) -> bool:
    return run.has_own("models", MODELS) and not run["adapters"]  # only PyTorch models have adapters


def _normalizes_in_one_pass(run: _Run) -> bool:
    takes_one_pass = run.algorithm in ("distillation", "async_distillation") and run["consensus"] != "neighbors"
    return takes_one_pass and _may_have_batch_norm(run)


def _may_collapse(run: _Run) -> bool:
    distills = run.algorithm in _DISTILLS_IN_STEPS and run["distillation_weight"]
    return bool(distills and run["logit_adjustment"] and run["divergence"] not in ("kl", "cross_entropy"))


def _lacks_messages(run: _Run) -> bool:
    if not (run.data.get(OLD_INPUTS) and run["mixing"].partition(":")[0] in MIXERS.own):
        return False
    choice = MIXERS.parse(run["mixing"])
    return choice.entry.fewest(*choice.arguments) > 1


def _has_wrong_objective(run: _Run) -> bool:
    has_other_task = LINEAR_MODELS.get(run["models"], "") not in ("", run.data.get("task"))
    return run.job == "study" and bool(has_other_task or run["weight_decay"] or run.algorithm == "centralized")


def _counts_ngrams(run: _Run) -> bool:
    is_hashed_text = run.inputs.get("tokens") and not run.inputs.keys() & {"next_token", "marks_words"}
    names = re.findall(r"(?:^|\+)([a-z_]+?)(?:_\d+)*(?=[:+]|$)", run["models"])
    return bool(is_hashed_text) and any(name in MODELS.own and MODELS.own[name].bag_of_words for name in names)


def _has_owners_as_classes(run: _Run) -> bool:
    is_folder = run["dataset"] in run.data.get("files", ()) and not Path(run["dataset"]).suffix
    if not (is_folder and run.data.get("classes")):
        return False
    from ddjax.extensions.readers.folder_levels import are_owner_names

    return are_owner_names(run.data["classes"])


def _has_rate_of_devices(run: _Run) -> bool:
    """Return whether a regression needs a default rate that this version can neither look up nor compute."""
    if run.data.get("task") != "regression" or run.job == "study":
        return False
    if "learning_rate" in list_derived(run.config):
        return run.job == "sweep"  # whose further seeds would get other rates
    return not run["learning_rate"] and run["optimizer"] in OPTIMIZERS.own


def _has_sharded_server_model(run: _Run) -> bool:
    """Return whether several accelerators may have evaluated a server's model; a user's algorithm may have one."""
    entry = ALGORITHMS.own.get(run.algorithm)
    if entry and (entry.offers != "parameters" or entry.mixes or "topology" in entry.names or "pooled" in entry.traits):
        return False
    return len(run.config.get("accelerators", ())) > 1


def _steps_after_robust_mixing(run: _Run) -> bool:
    entry = MIXERS.own.get(run["mixing"].partition(":")[0])
    is_affected = entry is None or entry.rule or entry.name in ("adaptive", "clipped_gossip")
    return bool(run.algorithm == "distillation" and run["consensus"] == "gradient" and is_affected)


def _has_registered_inputs(run: _Run) -> bool:
    """Return whether a user's function made the data, the partition or the graph, and not a file or an object."""
    sources = [*run.data.get("files", ()), *re.findall(r"\w+", run.config.get("objects", ""))]
    registries: dict[str, Registry] = {"dataset": DATASETS, "partition": PARTITIONS, "topology": TOPOLOGIES}
    for setting, registry in registries.items():
        name = run[setting].partition(":")[0]
        if name.isidentifier() and name not in registry.own and name not in sources:
            return True
    return False


def _rounds_predictions_coarsely(run: _Run) -> bool:
    names = "distillation", "server_distillation", "augmented_distillation", "dual_distillation"
    is_coarse = re.fullmatch(r"bits:[1-4]|unbiased_\w+:.*", run["compressor"])
    rule = run["consensus"]
    has_own_tables = rule not in CONSENSUS.own and rule in CONSENSUS and getattr(CONSENSUS[rule], "state", None)
    return bool(run.algorithm in names and is_coarse and run["mixing"] != "choco" and not has_own_tables)


def _corrects_answers_twice(run: _Run) -> bool:
    """Return whether the mixer `server` compressed parameters for devices that had received different means."""
    entry = ALGORITHMS.own.get(run.algorithm)
    if run["mixing"] != "server" or not run["compressor"] or (entry and entry.mixes != "parameters"):
        return False
    is_random = re.match("random_k|qsgd", run["compressor"])
    return bool(is_random or run["message_loss"] or run["churn"] or run["participation"] < 1)


def _is_scaled_by_other_source(run: _Run) -> bool:
    scaling = _get_scaling(run, "inputs")
    return run["reference_dataset"] not in ("", "none", "noise") and scaling not in ("none", "columns")


def _may_have_copied_compressor(run: _Run) -> bool:
    """Return whether a user's compressor is unknown, or has a function of ddjax's without its declarations."""
    record = run.config.get("identities", {}).get(f"compressor {run['compressor']}", {})
    if "definitions" not in record:
        return run.has_own("compressor", COMPRESSORS)
    names = {name.partition(":")[2] for name in record["definitions"] if name.startswith("ddjax.")}
    return names > {"Compressor"} and names.isdisjoint({"_Unbiased", "_Contractive"})


def _rounds_columns(run: _Run) -> bool:
    has_columns = len(run.inputs.get("shape", [0])) == 1 or "signals" in run.inputs
    # Before 0.11, only a parameter of the user's could have this name.
    return bool(run["reference_bits"]) and run.revision >= 11 and has_columns


def _may_factor_attention(run: _Run) -> bool:
    is_factored = "low_rank" in run["compressor"] + run["parameter_compressor"] or run.has_own("algorithm", ALGORITHMS)
    sees_layers = is_factored and (run["compressor"] or run["parameter_compressor"])
    return bool(sees_layers) and _may_have_flax_models(run) and not is_pretrained(run["models"])


def _get_scaling(run: _Run, part: Literal["inputs", "targets"]) -> str:
    return run.data.get("standardized", {}).get(part, {}).get("how", "none")


def _has_note(run: _Run, pattern: str) -> bool:
    return bool(re.search(pattern, "\n".join(run.data.get("notes", ())), re.MULTILINE))


def _hides_typical_values(run: _Run) -> bool:
    """Return whether a run has scaled a column by its range that now gets a logarithm."""
    scaling = run.data.get("standardized", {}).get("inputs", {})
    pairs = zip(scaling["kinds"], scaling["scale"], strict=True) if "kinds" in scaling else ()
    if not any(kind == "range" and scale != 1 for kind, scale in pairs):
        return False
    return examine_dataset(run.config, lambda dataset: "logarithm" in by_column(np.asarray(dataset.x_train)).kinds)


def _holds_out_copies(run: _Run) -> bool:
    has_copies = (run.data.get("duplicates") or 0) > 1  # one test example with a copy is a coincidence
    if not (has_copies and (run["validation_examples"] or run["private_test"])):
        return False
    return examine_dataset(run.config, lambda dataset: find_copies([dataset.x_train], dataset.y_train) is not None)


def _may_distill_test_inputs(run: _Run) -> bool:
    is_drawn = run.data.get("reference", {}).get("source") == "the training data" and not run["epsilon"]
    if not (is_drawn and (run.data.get("duplicates") or 0) > 1):
        return False
    entry = ALGORITHMS.own.get(run.algorithm)
    if entry and not learns_from_reference(entry):
        return False
    return examine_dataset(run.config, lambda dataset: bool(find_test_inputs(dataset, dataset.x_test).any()))


def _may_share_examples(run: _Run) -> bool:
    """Return whether devices may have held the same rows, although the partition did not declare that."""
    return _has_note(run, "lists .* more than once") or run.has_own("partition", PARTITIONS)


def _may_protect_repeated_examples(run: _Run) -> bool:
    """Return whether a private run may have shared rows, or skipped the search for copies on data that have some."""
    if not (run["epsilon"] or run["client_epsilon"]):
        return False
    if run["partition"].startswith("indices:") or _may_share_examples(run):  # a private record has no notes
        return True
    has_searched = run.data.get("reference", {}).get("source") == "the training data" or run["private_test"]
    if has_searched or run["dataset"].startswith("synthetic"):
        return False
    return examine_dataset(run.config, lambda dataset: find_copies([dataset.x_train], dataset.y_train) is not None)


def _may_split_owners(run: _Run) -> bool:
    if run["partition"].startswith("natural"):
        return run.data.get("owners", {}).get("count", run["devices"]) < run["devices"]
    return not run["dataset"].startswith("synthetic") and examine_dataset(run.config, lambda data: bool(data.owners))


def _sends_parameters(run: _Run) -> bool:
    entry = ALGORITHMS.own.get(run.algorithm)
    return not entry or entry.offers == "parameters" or bool(run["parameters_every"])


def _describe_optimizers(run: _Run) -> str:
    """Return a text, in lower case, with the names of all functions of which a user's optimizers consist."""
    optimizers = [record for label, record in run.config.get("identities", {}).items() if "optimizer" in label]
    return repr([run["optimizer"], optimizers]).lower()


def _applies_muon_to_dense_layers(run: _Run) -> bool:
    return "muon" in _describe_optimizers(run) and not run.has_own("models", MODELS)


def _hides_transposed_matrices_from_muon(run: _Run) -> bool:
    """Return whether Muon had a PyTorch model, or a wrapper that hid from 0.15 that it needs the layout of Flax."""
    optimizers = _describe_optimizers(run)
    models = [record for label, record in run.config.get("identities", {}).items() if label.startswith("model")]
    is_torch = is_pretrained(run["models"]) or any("torch" in record.get("versions", ()) for record in models)
    may_be_torch = is_torch or bool(run.config["include"] and run.has_own("models", MODELS))
    is_wrapped = re.search("multisteps|apply_every|noise", optimizers) and not run.has_own("models", MODELS)
    return "muon" in optimizers and bool(may_be_torch or is_wrapped)


def _tests_on_copies(run: _Run) -> bool:
    has_copies = (run.data.get("duplicates") or 0) > 1 or _has_note(run, "copies of an example")
    if not (has_copies and (run["new_devices"] or run["audit"])):
        return False
    return examine_dataset(run.config, lambda dataset: find_copies([dataset.x_train], dataset.y_train) is not None)


def _augments_channels_first(run: _Run) -> bool:
    shape = run.inputs.get("shape", ())
    return bool(run["augment"]) and len(shape) == 3 and shape[0] <= 4 < shape[2]


def _reveals_private_examples(run: _Run) -> bool:
    """Return whether a run with differential privacy took its preprocessing or its reference set from devices."""
    if not (run["epsilon"] or run["client_epsilon"]):
        return False
    source = run["reference_dataset"]
    if source == "noise" or ("owners" in run.data and not source):
        return True
    has_lengths = run.inputs.get("tokens") or run.inputs.keys() & {"sample_rate", "signals"}
    public_scalings = ("none", "pixels") if source else ("none", "pixels", "whole")
    is_scaled = _get_scaling(run, "inputs") not in public_scalings or _get_scaling(run, "targets") != "none"
    return bool(run.data.get("columns") or has_lengths or is_scaled)


def _has_positions(run: _Run) -> bool:
    return len(run.data.get("own_loss", {}).get("shape") or ()) > 1


def _distills_padding(run: _Run) -> bool:
    has_mask = any(field["path"] == ["attention_mask"] for field in run.inputs.get(INPUT_FIELDS, ()))
    entry = ALGORITHMS.own.get(run.algorithm)
    distills = entry is None or learns_from_reference(entry)
    return _has_positions(run) and has_mask and distills and not run["position_mask"]


def _rescales_for_weights(run: _Run) -> bool:
    if not run["weights"] or run["standardize"] or run.inputs.get("tokens"):
        return False
    paths = filter(os.path.isfile, weight_files(run.config["flags"]).values())
    scalings = (schema["scaling"] for schema in map(read_schema, paths) if schema)
    return any(scaling != run.data.get("standardized", {}).get("inputs", scaling) for scaling in scalings)


def _is_protocol(run: _Run) -> bool:
    return run.algorithm in ALGORITHMS and "protocol" in ALGORITHMS[run.algorithm].traits


def _is_changed_protocol(run: _Run) -> bool:
    """Return whether a user's protocol would get other starts in its sweep, or other messages in its run."""
    return _is_protocol(run) and bool(
        run.job == "sweep" or run["compressor"] or run["byzantine"] or run["message_loss"]
    )


def _may_personalize_after_warmup(run: _Run) -> bool:
    has_own_rate = run.has_own("optimizer", OPTIMIZERS) or run.has_own("learning_rate_schedule", SCHEDULES)
    has_warmup = run["learning_rate_warmup"] or re.match("cosine:[1-9]", run["learning_rate_schedule"])
    return bool(run["personal_steps"] and (has_warmup or has_own_rate))


def _answers_coarsely(run: _Run) -> bool:
    """Return whether the server of a protocol may have sent arrays with an unbiased compressor below eight bits."""
    sends_arrays = _is_protocol(run) or run.algorithm in (*_SENDS_CLASS_MEANS, "fedmd", "ds_fl", "kt_pfl")
    if not (sends_arrays and run["compressor"]) or run.has_own("compressor", COMPRESSORS):
        return False
    compressor = COMPRESSORS.parse(run["compressor"]).build()
    return bool(compressor.variance) and choose_answer_compressor(compressor, 1000) is not compressor


def _may_send_short_numbers(run: _Run) -> bool:
    """Return whether a user's rule sends Booleans or short floats; without its code, it may."""
    if run["consensus"] in CONSENSUS.own or run.revision < 11:
        return False
    if run["consensus"] not in CONSENSUS:
        return True
    rule = find_rule(run["consensus"])
    parameters = {argument: run.config["flags"].get(name) or 1 for argument, name in rule.settings.items()}
    arrays = list_sent_arrays(rule, parameters, run["mixing"] == "server")
    return arrays is None or any(array.dtype in ("bool", "float16", "bfloat16") for array in arrays)


def _may_factor_convolutions(run: _Run) -> bool:
    return run.revision == 12 and (_may_factor_attention(run) or (run.algorithm == "powersgd" and run.has_code))


def _times_reference_set(run: _Run) -> bool:
    entry = ALGORITHMS.own.get(run.algorithm)
    is_timed = run["clock"] or "clock" in list_derived(run.config)
    return bool(is_timed and entry and learns_from_reference(entry) and "reference_at_server" not in entry.traits)


_CORRECTIONS = (
    Correction(
        1,
        "runs with --client_epsilon shared their noise across values of --delta, so some lack the guarantee that they "
        "state",
        lambda run: run["client_epsilon"] and run.job == "sweep",
    ),
    Correction(
        1,
        "--server_optimizer=adagrad and rmsprop added --server_epsilon under the square root",
        lambda run: run["server_optimizer"] in ("adagrad", "rmsprop"),
    ),
    Correction(
        1,
        "updates were clipped after the robust aggregation rule instead of before it",
        lambda run: run["update_clipping_norm"] and run["mixing"] != "average",
    ),
    Correction(
        1,
        "ffa_lora counted the frozen matrices in the norm of its gradients",
        lambda run: run.algorithm == "ffa_lora" and (run["epsilon"] or run["sam_radius"]),
    ),
    Correction(
        1,
        "a deadline or over-selection counted only part of the local steps of ditto and fedrep",
        lambda run: run.algorithm in ("ditto", "fedrep") and (run["deadline"] or run["over_selection"]),
    ),
    Correction(
        1,
        "the local models of apfl began the learning rate schedule anew in each round",
        lambda run: run.algorithm == "apfl" and run["learning_rate_schedule"] != "constant",
    ),
    Correction(
        1,
        "qffl applied the robust aggregation rule before its weights",
        lambda run: run.algorithm == "qffl" and run["mixing"] != "average",
    ),
    Correction(
        1,
        "if its optimizer has its own learning rate, the formulas of the algorithm used the default instead",
        lambda run: run.algorithm in _READS_RATE and run.has_own("optimizer", OPTIMIZERS),
    ),
    Correction(
        1,
        "if its models have running statistics, ad_psgd added stale changes to them",
        lambda run: run.algorithm == "ad_psgd" and (run.has_code or "resnet" in run["models"]),
    ),
    Correction(
        1,
        "if its models convolve signals, augmented_distillation flipped and shifted them as if they were images",
        lambda run: run.algorithm == "augmented_distillation" and run.has_own("models", MODELS),
    ),
    Correction(
        1,
        "if its algorithm is a variant of FedAvg, the server did not draw the clients, nor time them correctly",
        lambda run: run["participation"] < 1 and run.has_own("algorithm", ALGORITHMS),
    ),
    Correction(
        1,
        "the ages of the models in gossip learning counted steps instead of examples",
        lambda run: (
            run.origin.format == 1 and run.algorithm == "gossip" and (run["local_epochs"] or not run["batch_size"])
        ),
    ),
    Correction(
        1,
        "fedbn kept every layer of vectors on the devices, not only the normalization layers",
        lambda run: run.algorithm == "fedbn" and run.data.get(OLD_MODELS),
    ),
    Correction(1, "the robust aggregation rule may have got too few messages to be robust", _lacks_messages),
    Correction(
        1,
        "an owner could lose all examples to the test, validation or reference set",
        lambda run: run.data.get(OLD_INPUTS) and "owners" in run.data,
    ),
    Correction(
        2,
        "--mixing=adaptive did not adapt its weights in augmented and dual distillation",
        lambda run: run.algorithm in ("augmented_distillation", "dual_distillation") and run["mixing"] == "adaptive",
    ),
    Correction(
        2,
        "the tracker of gradient_tracking and the momentum of dfedavgm left out --weight_decay",
        lambda run: run["weight_decay"] and run.algorithm in ("gradient_tracking", "dfedavgm"),
    ),
    Correction(
        2,
        "--gradient_noise also disturbed distillation steps, and was not averaged over the devices in centralized",
        lambda run: run["gradient_noise"] and run.algorithm in _HAS_WRONG_NOISE,
    ),
    Correction(
        2,
        "if its algorithm has presets such as a learning rate, they did not apply",
        lambda run: run.has_own("algorithm", ALGORITHMS),
    ),
    Correction(2, "the objective of the study may have differed from the printed one", _has_wrong_objective),
    Correction(
        3,
        "student_distillation took running statistics from single minibatches, and its fit amplified rounding errors",
        lambda run: run.algorithm == "student_distillation",
    ),
    Correction(
        3,
        "if its models are written in Flax, their train flag was ignored, and all their variables were trained",
        _may_have_flax_models,
    ),
    Correction(
        3,
        "if its optimizer has a schedule inside a wrapper such as MultiSteps, or for the weight decay, that schedule "
        "counted the wrong steps",
        lambda run: run.has_own("optimizer", OPTIMIZERS),
    ),
    Correction(
        3,
        "if its algorithm is a ddjax.method, its bytes ignored dtypes, and what the server sent without net.broadcast",
        lambda run: run.revision == 2 and run.has_own("algorithm", ALGORITHMS),
    ),
    Correction(
        3,
        "the default --coin_probability of l_svrg was 0.1 instead of b/m, for minibatches of b out of m examples",
        lambda run: run.algorithm == "l_svrg" and not run["coin_probability"],
    ),
    Correction(
        3,
        "the default --coin_probability of marina could exceed b/(m + b), for minibatches of b out of m examples",
        lambda run: run.algorithm == "marina" and run["batch_size"] and not run["coin_probability"],
    ),
    Correction(
        3,
        "marina counted two full gradients for a difference instead of one",
        lambda run: run.algorithm == "marina" and not (run["batch_size"] or run["gradient_noise"]),
    ),
    Correction(
        4,
        "--augment left the reference images as they were, which harms convolutional models",
        lambda run: run["augment"] and run.algorithm in _AUGMENTS_REFERENCE,
    ),
    Correction(
        4,
        "if its models have BatchNorm, private and reference examples were normalized by different statistics",
        _normalizes_in_one_pass,
    ),
    Correction(
        4,
        "if its models are NNX modules with their own train() or eval(), these methods were overridden",
        lambda run: run.revision == 3 and _may_have_flax_models(run),
    ),
    Correction(
        4,
        "if its model is a pair (init, apply) with a state, a label function of Optax could select the wrong layers",
        lambda run: run.revision == 3 and run.has_own("optimizer", OPTIMIZERS) and run.has_own("models", MODELS),
    ),
    Correction(
        4,
        "if its algorithm is a ddjax.method, its bytes from the server, its omega and the steps of net.repeat could "
        "be wrong",
        lambda run: run.revision == 3 and run.has_own("algorithm", ALGORITHMS),
    ),
    Correction(
        5,
        "--logit_adjustment hardly penalized missing classes, so distillation could collapse to one class",
        _may_collapse,
    ),
    Correction(
        5,
        "--loss kept pixels and tables from being scaled for the built-in models",
        lambda run: run["loss_function"] and not (run["standardize"] or run.has_own("models", MODELS)),
    ),
    Correction(
        5,
        "if its loss or a metric depends on the other examples of a batch, it also got padding from another device, "
        "or test batches that shrank with the number of devices",
        lambda run: run["loss_function"] or (run["metrics"] and run.has_code),
    ),
    Correction(
        5,
        "on a GPU, the compressor float16 did not round its messages",
        lambda run: (
            run.config.get("backend") == "gpu" and "float16" in (run["compressor"], run["parameter_compressor"])
        ),
    ),
    Correction(
        5,
        "if it has your own mixer, compressor or aggregation rule, that code multiplied matrices in the precision of "
        "training, not in float32",
        lambda run: run["precision"] in ("tf32", "bfloat16") and run.has_code,
    ),
    Correction(
        6,
        "with so many rounds between evaluations, rounding distorted the training loss and the simulated time",
        lambda run: min(run["eval_every"], run["rounds"]) > 10**5 and run["precision"] != "float64",
    ),
    Correction(
        6,
        "texts were cut after 64 tokens, and linear models and MLPs got weaker features of them",
        _counts_ngrams,
        was_kept=True,
    ),
    Correction(
        6,
        "output k of a language model stood for the token k + 1",
        lambda run: "next_token" in run.inputs and "outputs_by_id" not in run.inputs,
        was_kept=True,
    ),
    Correction(6, "the folders of clients were taken for the classes", _has_owners_as_classes, was_kept=True),
    Correction(
        7,
        "the default learning rate of regression depended on the number of devices and on the algorithm",
        _has_rate_of_devices,
        was_kept=True,
    ),
    Correction(
        8,
        "if its model's predictions depend on their batch, the server's model got too low a score, because each core "
        "or accelerator evaluated only a few examples",
        lambda run: run.revision == 7 and run.has_own("models", MODELS) and _has_sharded_server_model(run),
    ),
    Correction(
        9,
        "if its devices have more than two neighbours, the estimates of distillation could explode under a robust "
        "aggregation rule or your own mixer",
        _steps_after_robust_mixing,
    ),
    Correction(
        9,
        "if its dataset, partition or topology uses a global random generator, as after np.random.seed, runs that "
        "were built at the same time disturbed each other's random numbers",
        lambda run: run.job != "run" and _has_registered_inputs(run),
    ),
    Correction(
        9,
        "CHOCO's two default step sizes ignored the compressors",
        lambda run: len(list_choco_steps(run.config["flags"])) > 1,
        was_kept=True,
    ),
    Correction(
        10,
        "if its consensus rule is built in or has no tables, a device added the error of an unbiased compressor to "
        "its own predictions, which cost much accuracy with few bits",
        _rounds_predictions_coarsely,
    ),
    Correction(
        10,
        "if its consensus rule sends other arrays than soft decisions, attackers forged them as if they were "
        "probabilities, which can make the rule look robust",
        lambda run: run["byzantine"] and run["consensus"] not in CONSENSUS.own,
    ),
    Correction(
        11,
        "the mixer server corrected the errors of its answers twice, which could make the models diverge",
        _corrects_answers_twice,
    ),
    Correction(
        11,
        "the perplexity, the ensemble's accuracy and the disagreement were measured at the temperature of distillation",
        lambda run: run["temperature"] != 1,
    ),
    Correction(
        11,
        "if its models have several positions per example, top_classes kept classes of all positions together",
        lambda run: run["loss_function"] and "top_classes" in run["compressor"],
    ),
    Correction(
        11,
        "if its consensus rule sends integers or Booleans, they were counted and compressed as floats",
        lambda run: run["consensus"] not in CONSENSUS.own,
        changes_bytes=True,
    ),
    Correction(
        11, "--reference_dataset set the scale of the private pixels", _is_scaled_by_other_source, was_kept=True
    ),
    Correction(
        12,
        "powersgd sent factors that were larger than their matrix, and lost accuracy if a matrix had a low rank or "
        "began without a gradient",
        lambda run: run.algorithm == "powersgd",
        was_kept=True,
    ),
    Correction(
        12,
        "if its compressor is a copy of another one, it lost its declarations, such as that it is unbiased",
        _may_have_copied_compressor,
    ),
    Correction(
        12,
        "if its models have attention, low-rank compression factored it along the wrong axis",
        _may_factor_attention,
        was_kept=True,
        changes_bytes=True,
    ),
    Correction(
        12,
        "--reference_bits rounded the columns of a table to evenly spaced levels",
        _rounds_columns,
        was_kept=True,
    ),
    Correction(
        12,
        "each device paid for all columns of the reference set, although it saw only its own",
        lambda run: run["feature_views"] > 1 and run.data.get("reference", {}).get("bytes_to_distribute"),
        was_kept=True,
    ),
    Correction(
        13, "CHOCO's default step size changed when the run was extended", lambda run: "replaced_defaults" in run.config
    ),
    Correction(
        13,
        "despite differential privacy, private examples gave the scales, categories or lengths of the inputs, or "
        "became the reference set",
        _reveals_private_examples,
    ),
    Correction(
        13,
        "if its algorithm trains more than once in a round, the noise of differential privacy covered too few steps",
        lambda run: run["epsilon"] and run.has_own("algorithm", ALGORITHMS),
    ),
    Correction(
        13,
        "its own metrics got standardized targets",
        lambda run: run["metrics"] and run.has_code and _get_scaling(run, "targets") != "none",
    ),
    Correction(
        13,
        "if its labels are padded, or its loss shifts them, the accuracy compared the wrong positions",
        lambda run: _has_positions(run) and run.data["own_loss"]["outputs"] == "logits",
    ),
    Correction(13, "distillation also learned from the positions at which attention_mask is 0", _distills_padding),
    Correction(13, "loaded weights got inputs with another scaling than in their training", _rescales_for_weights),
    Correction(
        13,
        "the devices of a protocol started from different parameters, and its messages had other prices",
        _is_changed_protocol,
    ),
    Correction(
        13,
        "if its consensus rule sends Booleans or floats of 16 bits, they were counted with too many bytes",
        _may_send_short_numbers,
        changes_bytes=True,
    ),
    Correction(
        13,
        "each class mean was counted with an index of four bytes instead of a bit",
        lambda run: run.algorithm in _SENDS_CLASS_MEANS,
    ),
    Correction(
        13,
        "the server's lost messages were not counted",
        lambda run: run["message_loss"] and run.algorithm in _SPARED_LOST_MESSAGES,
    ),
    Correction(
        13,
        "if its Flax models have 1-D convolutions or attention, low-rank compression could confuse the two",
        _may_factor_convolutions,
        changes_bytes=True,
    ),
    Correction(13, "distributing the reference set took no simulated time and no energy", _times_reference_set),
    Correction(
        13,
        "in distillation, --logit_adjustment treated rare classes as far more frequent than they were",
        lambda run: _may_collapse(run) and len(run.data.get("classes") or ()) < 10,
    ),
    Correction(
        13,
        "if its models are very confident, the ROC AUC was too low, because probabilities were rounded to 1",
        lambda run: "roc_auc" in run["metrics"].split("+"),
        is_after_training=True,
    ),
    Correction(
        13,
        "if one class is rare, class_shares left too many devices without it",
        lambda run: run["partition"] == "class_shares" and len(run.data.get("classes") or ()) == 2,
    ),
    Correction(13, "an input column gave the target away", lambda run: _has_note(run, "^column .* determines '")),
    Correction(
        13, "the folder of the test set was trained on", lambda run: _has_note(run, "the folders .* are pooled")
    ),
    Correction(
        13,
        "the reference set contained test or validation inputs",
        lambda run: _has_note(run, "the reference set contains the inputs of .* (test|validation) examples"),
    ),
    Correction(13, "if its examples have copies, some were both held out and trained on", _holds_out_copies),
    Correction(13, "if a column is mostly constant, a few extremes hid its typical values", _hides_typical_values),
    Correction(
        14,
        "devices of one architecture started from different weights, unlike those of the authors' code",
        lambda run: run.algorithm in (*_SENDS_CLASS_MEANS, "fml", "lg_fedavg") and not run["weights"],
    ),
    Correction(14, "copies of training examples reached the new devices or the audit", _tests_on_copies),
    Correction(14, "--augment took the channels of images for their height", _augments_channels_first),
    Correction(
        14, "the server's arrays had fewer bits than in a consensus rule", _answers_coarsely, changes_bytes=True
    ),
    Correction(
        14,
        "if its learning rate has a warm-up, --personal_steps took the first rate of that warm-up",
        _may_personalize_after_warmup,
        is_after_training=True,
    ),
    Correction(
        15,
        "if its algorithm draws random numbers in `correct`, changes the noise, or reads private examples or losses, "
        "its privacy guarantee does not hold, and its models must not be published",
        lambda run: (run["epsilon"] or run["client_epsilon"]) and run.has_own("algorithm", ALGORITHMS),
    ),
    Correction(
        15,
        "if its protocol or rule has masks, operations that these left out took simulated time and energy",
        lambda run: run["clock"] and (run.has_own("algorithm", ALGORITHMS) or run.has_own("consensus", CONSENSUS)),
    ),
    Correction(
        15,
        "devices that had missed the server spent simulated time and energy on distillation",
        lambda run: run["clock"] and run["message_loss"] and run.algorithm in ("ds_fl", "fedmd", "kt_pfl"),
    ),
    Correction(
        15,
        "variables that training never changes were sent, and counted, in every message",
        lambda run: _has_note(run, "that training never changes") and _sends_parameters(run),
    ),
    Correction(15, "Muon scaled the steps of built-in dense layers wrongly", _applies_muon_to_dense_layers),
    Correction(15, "the reference set could contain inputs of the test set", _may_distill_test_inputs),
    Correction(
        16,
        "if its devices share examples or hold copies, its privacy guarantee does not hold, and its models must not "
        "be published",
        _may_protect_repeated_examples,
    ),
    Correction(
        16,
        "if an owner's examples lie on several devices, its privacy guarantee does not hold for that owner, and its "
        "models must not be published",
        lambda run: run["client_epsilon"] and _may_split_owners(run),
    ),
    Correction(
        16,
        "if its devices share examples, some were both held out and trained on",
        lambda run: (run["private_test"] or run["new_devices"]) and _may_share_examples(run),
    ),
    Correction(
        16,
        "if its algorithm trains twice with equal keys, lists a device twice or differentiates a private step, its "
        "privacy guarantee does not hold, and its models must not be published",
        lambda run: run["epsilon"] and run.has_own("algorithm", ALGORITHMS),
    ),
    Correction(
        16,
        "if its protocol calls train_group, those steps took no simulated time and energy",
        lambda run: run["clock"] and _is_protocol(run),
    ),
    Correction(
        16,
        "with the random generator unsafe_rbg, devices shared their noise, so its models must not be published",
        lambda run: run["epsilon"] and run.config.get("prng", {}).get("jax_default_prng_impl") == "unsafe_rbg",
    ),
    Correction(16, "Muon may have scaled its steps for transposed matrices", _hides_transposed_matrices_from_muon),
)
