"""Faults of earlier releases that make stored results wrong, with the warnings for resumed runs and reports."""

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.registry import CONSENSUS
from ddjax.data import DATASETS, PARTITIONS
from ddjax.data.labels import join_names
from ddjax.data.readers.folder_levels import are_owner_names
from ddjax.data.readers.folders import find_misread_classes
from ddjax.data.readers.tfds.earlier import list_earlier_faults
from ddjax.data.reading_rules import OLDEST_RULES
from ddjax.errors import InputError
from ddjax.experiments.migration.defaults import read_conventions
from ddjax.experiments.migration.layouts import are_signals_misread, is_layout_misread
from ddjax.experiments.migration.placement import describe_misplacements
from ddjax.experiments.migration.runs import may_lack_messages, upgrade_flags
from ddjax.experiments.options.fields import Role, builtin_fields
from ddjax.experiments.options.settings import Settings
from ddjax.learning import OPTIMIZERS
from ddjax.mixing import COMPRESSORS, MIXERS
from ddjax.models import MODELS
from ddjax.models.linear import LINEAR_MODELS
from ddjax.networks import TOPOLOGIES
from ddjax.registry import Registry

Runs = Sequence[Mapping[str, Any]]  # for each run, setting → value, with every built-in setting
_WRONG_NOISE = (
    "centralized",
    "dual_distillation",
    "augmented_distillation",
    "cmfd",
    "ds_fl",
    "feddf",
    "fedmd",
    "kt_pfl",
)


_READ_RATE = ("qffl", "apfl", "augmented_distillation", "dual_distillation")


def _shared_noise(runs: Runs) -> bool:
    """Return whether runs with `client_epsilon` and different `delta` shared a compiled program, and thus its noise."""
    fields = builtin_fields(Settings)
    names = [name for name in fields if fields[name].role in (Role.PROGRAM, Role.EXECUTION) and name != "delta"]
    deltas: dict[str, set[float]] = {}
    for run in runs:
        if run["client_epsilon"] and not run["augment"]:  # runs that augment images share no program
            deltas.setdefault(repr([run[name] for name in names]), set()).add(run["delta"])
    return any(len(values) > 1 for values in deltas.values())


def _uses_own_code(runs: Runs, setting: str, registry: Registry) -> bool:
    """Return whether a run's `setting` names a component from the user's code."""
    names = (name for run in runs if run["has_code"] for name in re.findall(r"(?:^|[+,])(\w+)", run[setting] or ""))
    return any(re.sub(r"(_\d+)+$", "", name) not in registry.own for name in names)  # mlp_64_32 is built in


def _takes_one_pass(run: Mapping[str, Any]) -> bool:
    return run["algorithm"] in ("distillation", "async_distillation") and run["consensus"] != "neighbors"


def _may_have_batch_norm(run: Mapping[str, Any]) -> bool:
    return "batch_norm" in run["models"] or _uses_own_code([run], "models", MODELS)


def _may_collapse(run: Mapping[str, Any]) -> bool:
    distills = run["algorithm"] in _DISTILLS_IN_STEPS and run["distillation_weight"]
    return bool(distills and run["prior_adjustment"] and run["divergence"] not in ("kl", "cross_entropy"))


def _has_unscaled_builtin_models(run: Mapping[str, Any]) -> bool:
    return bool(run["loss_function"] and not run["standardize"] and not _uses_own_code([run], "models", MODELS))


def _casts_messages_on_gpu(run: Mapping[str, Any]) -> bool:
    return run["backend"] == "gpu" and "float16" in (run["compressor"], run["parameter_compressor"])


def _has_sharded_server_model(run: Mapping[str, Any]) -> bool:
    """Return whether several accelerators may have evaluated a server's model; a user's algorithm may have one."""
    entry = ALGORITHMS.own.get(run["algorithm"].partition(":")[0])
    if entry and (entry.offers != "parameters" or entry.mixes or "topology" in entry.names or "pooled" in entry.traits):
        return False
    return run["accelerators"] > 1


def _steps_after_robust_mixing(run: Mapping[str, Any]) -> bool:
    entry = MIXERS.own.get(run["mixing"].partition(":")[0])
    is_affected = entry is None or entry.rule or entry.name in ("adaptive", "clipped_gossip")
    return bool(run["algorithm"] == "distillation" and run["consensus"] == "gradient" and is_affected)


def _rounds_predictions_coarsely(run: Mapping[str, Any]) -> bool:
    names = "distillation", "server_distillation", "augmented_distillation", "dual_distillation"
    is_coarse = re.fullmatch(r"bits:[1-4]|unbiased_\w+:.*", run["compressor"] or "")
    return bool(run["algorithm"] in names and is_coarse and run["mixing"] != "choco")


def _corrects_answers_twice(run: Mapping[str, Any]) -> bool:
    """Return whether the mixer `server` compressed parameters for devices that had received different means."""
    entry = ALGORITHMS.own.get(run["algorithm"].partition(":")[0])
    if run["mixing"] != "server" or not run["compressor"] or (entry and entry.mixes != "parameters"):
        return False
    is_random = re.match("random_k|qsgd", run["compressor"])
    return bool(is_random or run["message_loss"] or run["churn"] or run["participation"] < 1)


def _attacks_own_rule(run: Mapping[str, Any]) -> bool:
    return bool(run["liars"] and run["consensus"] and run["consensus"] not in CONSENSUS.own)


def _has_registered_inputs(run: Mapping[str, Any]) -> bool:
    """Return whether a user's function made the data, the partition or the graph, and not a file or an object."""
    registries: dict[str, Registry] = {"dataset": DATASETS, "partition": PARTITIONS, "topology": TOPOLOGIES}
    for setting, registry in registries.items():
        name = run[setting].partition(":")[0]
        if name.isidentifier() and name not in registry.own and name not in run["sources"]:
            return True
    return False


def _with_revisions(runs: Runs, *revisions: int) -> Runs:
    return [run for run in runs if run["revision"] in revisions]


# For each revision, the faults that it corrected: whether one affects the earlier runs of a sweep, and the warning.
_CORRECTIONS: dict[int, list[tuple[Callable[[Runs], bool], str]]] = {}
_CORRECTIONS[1] = [
    (
        _shared_noise,
        "runs with --client_epsilon shared their noise across values of --delta, so some do not have the guarantee "
        "that they state",
    ),
    (
        lambda runs: any(run["server_optimizer"] in ("adagrad", "rmsprop") for run in runs),
        "--server_optimizer=adagrad and rmsprop added --server_epsilon under the square root",
    ),
    (
        lambda runs: any(run["update_clipping_norm"] and run["mixing"] != "average" for run in runs),
        "updates were clipped after the robust aggregation rule instead of before it",
    ),
    (
        lambda runs: any(run["algorithm"] == "ffa_lora" and (run["epsilon"] or run["sam_radius"]) for run in runs),
        "ffa_lora counted the frozen matrices in the norm of its gradients",
    ),
    (
        lambda runs: any(
            run["algorithm"] in ("ditto", "fedrep") and (run["deadline"] or run["over_selection"]) for run in runs
        ),
        "a deadline or over-selection counted only part of the local steps of ditto and fedrep",
    ),
    (
        lambda runs: any(
            run["algorithm"].startswith("apfl") and run["learning_rate_schedule"] != "constant" for run in runs
        ),
        "the local models of apfl began the learning rate schedule anew in each round",
    ),
    (
        lambda runs: any(run["algorithm"].startswith("qffl") and run["mixing"] != "average" for run in runs),
        "qffl applied the robust aggregation rule before its weights",
    ),
    (
        lambda runs: _uses_own_code(
            [run for run in runs if run["algorithm"].startswith(_READ_RATE)], "optimizer", OPTIMIZERS
        ),
        "if its optimizer has its own learning rate, the formulas of the algorithm used the default instead",
    ),
    (
        lambda runs: any(
            run["algorithm"] == "ad_psgd" and (run["has_code"] or "resnet" in run["models"]) for run in runs
        ),
        "if its models have running statistics, ad_psgd added stale changes to them",
    ),
    (
        lambda runs: _uses_own_code(
            [run for run in runs if run["algorithm"] == "augmented_distillation"], "models", MODELS
        ),
        "if its models convolve signals, augmented_distillation flipped and shifted them as if they were images",
    ),
    (
        lambda runs: _uses_own_code([run for run in runs if run["participation"] < 1], "algorithm", ALGORITHMS),
        "if its algorithm is a variant of FedAvg, the server did not draw the clients, nor time them correctly",
    ),
]
_CORRECTIONS[2] = [
    (
        lambda runs: any(
            run["algorithm"] in ("augmented_distillation", "dual_distillation") and run["mixing"] == "adaptive"
            for run in runs
        ),
        "--mixing=adaptive did not adapt its weights in augmented and dual distillation",
    ),
    (
        lambda runs: any(run["weight_decay"] and run["algorithm"] in ("gradient_tracking", "dfedavgm") for run in runs),
        "the tracker of gradient_tracking and the momentum of dfedavgm left out --weight_decay",
    ),
    (
        lambda runs: any(run["gradient_noise"] and run["algorithm"] in _WRONG_NOISE for run in runs),
        "--gradient_noise also disturbed distillation steps, and was not averaged over the devices in centralized",
    ),
    (
        lambda runs: _uses_own_code(runs, "algorithm", ALGORITHMS),
        "if its algorithm has presets such as a learning rate, they did not apply",
    ),
]
_CORRECTIONS[3] = [
    (
        lambda runs: any(run["algorithm"] == "student_distillation" for run in runs),
        "if its models have running statistics, student_distillation took them from single minibatches, and with any "
        "model, its fit amplified rounding errors",
    ),
    # These faults depend on the user's code, which `config.json` does not describe.
    (
        lambda runs: _uses_own_code(runs, "models", MODELS),
        "if its models are written in Flax, their train flag was ignored, and all their variables were trained",
    ),
    (
        lambda runs: _uses_own_code(runs, "optimizer", OPTIMIZERS),
        "if its optimizer has a schedule inside a wrapper such as MultiSteps, or for the weight decay, that schedule "
        "counted the wrong steps",
    ),
    (
        lambda runs: _uses_own_code([run for run in runs if run["revision"] == 2], "algorithm", ALGORITHMS),
        "if its algorithm is a ddjax.method, its bytes ignored dtypes, and what the server sent without net.broadcast",
    ),
]
_CORRECTIONS[3] += [
    (
        lambda runs: any(run["algorithm"] == "l_svrg" and not run["coin_probability"] for run in runs),
        "the default --coin_probability of l_svrg was 0.1, and is now b/m for minibatches of b out of m examples",
    ),
    (
        lambda runs: any(
            run["algorithm"] == "marina" and run["batch_size"] and not run["coin_probability"] for run in runs
        ),
        "the default --coin_probability of marina was 1/(1 + ω), and is now at most b/(m + b) for minibatches of b out "
        "of m examples",
    ),
    (
        lambda runs: any(
            run["algorithm"] == "marina" and not (run["batch_size"] or run["gradient_noise"]) for run in runs
        ),
        "marina counted two full gradients for a difference instead of one",
    ),
]
_DISTILLS_IN_STEPS = ("distillation", "server_distillation", "async_distillation")
_AUGMENTS_REFERENCE = (*_DISTILLS_IN_STEPS, "dual_distillation", "feddf", "compressed_feddf")
_CORRECTIONS[4] = [
    (
        lambda runs: any(run["augment"] and run["algorithm"] in _AUGMENTS_REFERENCE for run in runs),
        "--augment left the reference images as they were, which harms convolutional models",
    ),
    (
        lambda runs: any(_takes_one_pass(run) and _may_have_batch_norm(run) for run in runs),
        "if its models have BatchNorm, private and reference examples were normalized by different statistics",
    ),
    (
        lambda runs: _uses_own_code(_with_revisions(runs, 3), "models", MODELS),
        "if its models are NNX modules with their own train() or eval(), these methods were overridden",
    ),
    (
        lambda runs: _uses_own_code(_with_revisions(runs, 3), "optimizer", OPTIMIZERS),
        "if its model is a pair (init, apply) with a state, a label function of Optax could select the wrong layers",
    ),
    (
        lambda runs: _uses_own_code(_with_revisions(runs, 3), "algorithm", ALGORITHMS),
        "if its algorithm is a ddjax.method, its bytes from the server were too few with a masked or rare "
        "net.broadcast, and too many if it returned a model that it had broadcast as [N, P]",
    ),
    (
        lambda runs: _uses_own_code(_with_revisions(runs, 2, 3), "algorithm", ALGORITHMS),
        "if its algorithm is a ddjax.method, omega was 0 for a compressor that the method names, and net.repeat took "
        "a step too many if a formula exceeded an integer by a rounding error",
    ),
]
_CORRECTIONS[5] = [
    (
        lambda runs: any(map(_may_collapse, runs)),
        "--logit_adjustment hardly penalized missing classes, so distillation could collapse to one class",
    ),
    (
        lambda runs: any(map(_has_unscaled_builtin_models, runs)),
        "if its inputs are pixels or a table, --loss kept them from being scaled for the built-in models",
    ),
    (
        lambda runs: any(run["loss_function"] or (run["metrics"] and run["has_code"]) for run in runs),
        "if its loss or a metric depends on the other examples of a batch, it also got padding from another device, or "
        "test batches that shrank with the number of devices",
    ),
    (
        lambda runs: any(map(_casts_messages_on_gpu, runs)),
        "on a GPU, the compressor float16 did not round its messages",
    ),
    (
        lambda runs: any(run["precision"] in ("tf32", "bfloat16") and run["has_code"] for run in runs),
        "if it has your own mixer, compressor or aggregation rule, that code multiplied matrices in the precision of "
        "training, not in float32",
    ),
]
_CORRECTIONS[6] = [
    (
        lambda runs: any(
            min(run["eval_every"], run["rounds"]) > 10**5 for run in runs if run["precision"] != "float64"
        ),
        "with so many rounds between evaluations, rounding distorted the training loss and the simulated time",
    ),
]
_CORRECTIONS[8] = [
    (
        lambda runs: _uses_own_code([*filter(_has_sharded_server_model, _with_revisions(runs, 7))], "models", MODELS),
        "if its model's predictions depend on their batch, the server's model got too low a score, because each core "
        "or accelerator evaluated only a few examples",
    ),
]
_CORRECTIONS[9] = [
    (
        lambda runs: any(map(_steps_after_robust_mixing, runs)),
        "if its devices have more than two neighbours, the estimates of distillation could explode under a robust "
        "aggregation rule or your own mixer",
    ),
    (
        lambda runs: len(runs) > 1 and any(map(_has_registered_inputs, runs)),
        "if its dataset, partition, topology or model uses a global random generator, as after np.random.seed, runs "
        "that were built at the same time disturbed each other's random numbers",
    ),
]
_CORRECTIONS[10] = [
    (
        lambda runs: any(map(_rounds_predictions_coarsely, runs)),
        "if its consensus rule is built in or has no tables, a device added the error of an unbiased compressor to "
        "its own predictions, which cost much accuracy with few bits",
    ),
    (
        lambda runs: any(map(_attacks_own_rule, runs)),
        "if its consensus rule sends other arrays than soft decisions, attackers forged them as if they were "
        "probabilities, which can make the rule look robust",
    ),
]
_CORRECTIONS[11] = [
    (
        lambda runs: any(map(_corrects_answers_twice, runs)),
        "if its compressor is coarse, the mixer server corrected the errors of its answers twice, which could make "
        "the models diverge",
    ),
    (
        lambda runs: any(run["temperature"] != 1 for run in runs),
        "if you use its perplexity, ensemble accuracy or disagreement, they were measured at the temperature of "
        "distillation",
    ),
    (
        lambda runs: any(run["loss_function"] and "top_classes" in (run["compressor"] or "") for run in runs),
        "if its models have several positions per example, top_classes kept classes of all positions together",
    ),
    (
        lambda runs: any(run["consensus"] and run["consensus"] not in CONSENSUS.own for run in runs),
        "if its consensus rule sends integers or Booleans, they were counted and compressed as floats",
    ),
]
_CORRECTIONS[12] = [
    (
        lambda runs: any(run["algorithm"] == "powersgd" for run in runs),
        "if a matrix starts without a gradient, as in LoRA, or has a lower rank than --rank, powersgd lost accuracy",
    ),
    (
        lambda runs: _uses_own_code(runs, "compressor", COMPRESSORS),
        "if its compressor is a copy of another one, it lost its declarations, such as that it is unbiased",
    ),
]


def describe_corrections(folder: str, configs: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return a warning for each corrected fault that affects stored runs.

    Args:
      folder: name of the sweep or of the single run, for the warnings.
      configs: content of each run's `config.json`.
    """
    configs = [*configs]
    faults = [
        f"{folder!r} {'may have' if text.startswith('if ') else 'has'} wrong results from an earlier version of ddjax: "
        f"{text}; repeat these runs in a new folder"
        for text in _list_faults(configs)
    ]
    of_data = (
        describe_misread_data(configs) + describe_misplacements(configs) + _describe_rates_by_devices(folder, configs)
    )
    return of_data + faults


def _describe_rates_by_devices(folder: str, configs: Runs) -> list[str]:
    """Return a warning if the default learning rates of stored runs differ because of how their data are divided."""
    rates: dict[tuple, list[float]] = {}
    for config in configs:
        rate = config.get("picked", {}).get("learning_rate")
        if rate and read_conventions(config).rate_basis == "devices":
            names = "dataset", "target_column", "models", "optimizer", "batch_size", "distillation_weight", "seed"
            rates.setdefault(tuple(map(config["flags"].get, names)), []).append(rate)
    if all(max(group) <= 1.5 * min(group) for group in rates.values()):
        return []
    return [
        f"{folder!r} has default learning rates from an earlier version of ddjax, which depend on the number of "
        "devices and on the algorithm; repeat these runs in a new folder"
    ]


def describe_resumed_run(config: Mapping[str, Any]) -> list[str]:
    """Return a warning for each corrected fault that affects a run with the result `config` of `upgrade_config`."""
    start = "this run began with an earlier version of ddjax"
    texts = [f"{start}: {text}; the remaining rounds are corrected" for text in _list_faults([config])]
    if may_lack_messages(config):
        mixing = config["flags"]["mixing"]
        texts.append(f"{start}, which did not check that {mixing} gets enough messages to be robust")
    return texts + describe_misread_data([config]) + describe_misplacements([config])


def describe_misread_data(configs: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return a warning for each dataset that stored runs have misread, and that their models need in that form."""
    datasets = {config["flags"]["dataset"]: config for config in configs if config.get("data", {}).get("inputs")}
    faults = []
    for dataset, config in datasets.items():
        is_oldest = read_conventions(config).reading == OLDEST_RULES
        if is_oldest and (misreadings := [*_list_misreadings(dataset, config["flags"], config["data"])]):
            faults += misreadings
        elif is_layout_misread(config):
            faults.append(f"misread the test set, the classes or the inputs of {dataset!r} (see CHANGELOG.md)")
        elif are_signals_misread(config):
            faults.append(f"did not read the files of {dataset!r} as signals (see CHANGELOG.md)")
    return [f"an earlier version of ddjax {fault}; repeat this work in a new folder" for fault in faults]


def _list_misreadings(dataset: str, flags: Mapping[str, Any], data: Mapping[str, Any]) -> Iterator[str]:
    classes = data.get("classes")
    has_pixels = data["inputs"].get("dtype") == "uint8"
    if classes and has_pixels and dataset in data.get("files", ()) and _is_misread(dataset, classes):
        yield (
            f"took the folders {join_names(classes, 3)} of {dataset!r} for the classes, so the models predict clients, "
            "domains or splits"
        )
    if dataset.startswith("tfds:"):
        yield from list_earlier_faults(dataset.removeprefix("tfds:"), flags["data_dir"], data["inputs"]["shape"])


def _is_misread(dataset: str, classes: Sequence[str]) -> bool:
    with contextlib.suppress(InputError, OSError):
        if Path(dataset).expanduser().is_dir():
            return find_misread_classes(dataset) == {*classes}
    return are_owner_names(classes) and not Path(dataset).suffix


def _list_faults(configs: Iterable[Mapping[str, Any]]) -> list[str]:
    defaults = Settings().values()
    runs = [
        (
            config.get("revision", 0),
            defaults
            | upgrade_flags(config.get("flags", {}))
            | {"has_code": bool(config.get("include") or config.get("objects")), "revision": config.get("revision")}
            | {"backend": config.get("backend"), "accelerators": len(config.get("accelerators", ()))}
            | {"sources": [*config.get("data", {}).get("files", ()), *re.findall(r"\w+", config.get("objects", ""))]},
        )
        for config in configs
    ]
    return [
        text
        for corrected, faults in _CORRECTIONS.items()
        for affects, text in faults
        if affects([run for revision, run in runs if revision < corrected])
    ]


def has_wrong_objective(config: dict[str, Any]) -> bool:
    """Return whether one of the corrections to studies in revision 2 may concern a stored run."""
    flags = config.get("flags", {})
    task = config.get("data", {}).get("task")
    is_misread = LINEAR_MODELS.get(flags.get("models"), "") not in ("", task)
    return config.get("revision", 0) < 2 and bool(
        is_misread or flags.get("weight_decay") or flags.get("algorithm") == "centralized"
    )
