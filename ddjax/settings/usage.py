"""Which settings affect a run, given the algorithm and the other components that its settings select."""

import functools
import math
from typing import Any

from ddjax.algorithms import ALGORITHMS, CONSENSUS
from ddjax.algorithms.registry import TRAINING, AlgorithmEntry
from ddjax.data import DATASETS, PARTITIONS, find_dataset
from ddjax.data.labels import NEXT_TOKEN
from ddjax.learning.optimizer_kinds import is_sgd
from ddjax.learning.optimizers import has_own_learning_rate, takes_epsilon
from ddjax.mixing import MIXERS
from ddjax.models import MODELS
from ddjax.models.origins import is_pretrained
from ddjax.registry import ConfiguredEntry, Registry, partition_spec
from ddjax.schedules import is_complete_schedule
from ddjax.settings.fields import ADDED_SECTION, Field, builtin_fields
from ddjax.settings.parameters import (
    ADDED_SETTINGS,
    OF_EXTENSIONS,
    bind_keys,
    list_arguments,
)
from ddjax.settings.settings import Settings, select_fields

# Settings that choose an entry of a registry, which may use settings of its own, in the order of the checks.
_OF_ALGORITHMS: dict[str, Registry] = {"consensus": CONSENSUS, **OF_EXTENSIONS}
CHOOSING: dict[str, Registry] = {"mixing": MIXERS, **_OF_ALGORITHMS, "partition": PARTITIONS}

_DEPENDENT = select_fields(lambda field: field.needs_any)
OF_METHODS = {"compressor": ", methods that call net.compress", "l1_penalty": ", methods that call net.prox"}
OF_METHODS["participation"] = ", methods that use net.participants"
_OF_PROTOCOLS = "server_model", "second_model"
OF_METHODS |= {name: f"protocols whose decorator names a {name}" for name in _OF_PROTOCOLS}
IGNORED_NO_REFERENCE = "--reference_dataset=none is ignored, because the algorithm or a setting needs a reference set"
NAMING: tuple[Registry, ...] = (ALGORITHMS, DATASETS, *CHOOSING.values())


@functools.cache
def _builtin_entry_settings() -> frozenset[str]:
    """Return the settings that built-in registry entries refer to, ignoring entries that users register."""
    names = (name for registry in NAMING for entry in registry.summarize(builtin=True) for name in entry.names)
    return frozenset({*names, *_OF_PROTOCOLS, "parameter_choco_step_size"})  # no built-in entry names these


def select_entry(spec: str, registry: Registry) -> Any:
    """Return the entry that a specification names, with the attributes of `Settings` as the names of its settings."""
    entry = registry.parse(spec).entry
    return bind_keys(entry, registry, Settings) if isinstance(entry, ConfiguredEntry) else entry


def entry_parameters(entry: AlgorithmEntry, settings: Settings) -> dict[str, str]:
    """Return argument name → setting name, for the arguments of an algorithm's factory that come from settings.

    This includes the arguments of the components that these settings select, such as the consensus rule.
    """
    names = list_arguments(entry)
    for setting, registry in _OF_ALGORITHMS.items():
        if setting in entry.settings.values():
            names |= list_arguments(select_entry(getattr(settings, setting), registry))
    return names


def required_datasets(settings: Settings) -> list[str]:
    """Return the datasets to read: the devices' dataset and, if there is another one, the reference dataset."""
    return [settings.dataset, *({settings.reference_dataset} - {"", "noise", "none"})]


def list_further_data_settings(settings: Settings) -> set[str]:
    """Return the settings with which the reference dataset is read, and `data_dir` if the extra test set needs it."""
    names = {name for spec in required_datasets(settings)[1:] for name in find_dataset(spec).names}
    extra = settings.extra_test.partition(":")[0]
    if extra in DATASETS.own and "data_dir" in DATASETS.own[extra].names:
        names.add("data_dir")
    return names


def is_timed(entry: AlgorithmEntry, settings: Settings) -> bool:
    """Return whether the devices' speeds affect the training itself, as with asynchronous algorithms or deadlines."""
    impatient = 0 < settings.deadline < math.inf or settings.over_selection > 0
    return "asynchronous" in entry.traits or ("deadline" in entry.names and impatient)


def find_usage(settings: Settings) -> tuple[AlgorithmEntry, frozenset[str]]:
    """Return the entry of a record's algorithm, and the settings that affect the run, except those that it fixes.

    Raises:
      InputError: a setting that the run uses names an unknown algorithm, mixer or other component.
    """
    entry = select_entry(settings.algorithm, ALGORITHMS)
    if entry.specialize:
        entry = entry.specialize(entry, settings)
    names = _list_component_settings(entry, settings)
    idle = _find_idle_settings(entry, settings, names)
    universal = frozenset(builtin_fields(Settings)) - _builtin_entry_settings()
    return entry, (universal | names) - {*entry.fixed, *idle}


def _list_component_settings(entry: AlgorithmEntry, settings: Settings) -> set[str]:
    """Return the settings that the algorithm, the datasets and the other selected components refer to."""
    names = {*entry.names, *entry.refuses, *find_dataset(settings.dataset).names, *list_further_data_settings(settings)}
    if settings.loss_function:
        names.add("task")  # which then describes the outputs
    for setting, registry in CHOOSING.items():
        if setting in names or setting not in _builtin_entry_settings():
            spec = getattr(settings, setting)
            if setting == "partition" and not spec:
                spec = "iid" if settings.task == NEXT_TOKEN else "dirichlet"  # the default for classes
            choice = select_entry(spec, registry)
            if setting != "mixing" or entry.mixes or not entry.sends:
                names |= set(choice.names)
            elif not choice.rule:  # a server needs no graph, and averages without a rule
                names.remove("mixing")
    if entry.parameter_mixer and settings.parameters_every:
        names |= set(second := select_entry(settings.parameter_mixing or settings.mixing, MIXERS).names)
        if "choco_step_size" in second:
            names.add("parameter_choco_step_size")
    if settings.local_epochs:
        names.discard("local_steps")
    return names


def _find_idle_settings(entry: AlgorithmEntry, settings: Settings, names: set[str]) -> list[str]:
    """Return the settings that other settings leave without effect; the run's components refer to `names`."""
    idle = [name for name, users in _DEPENDENT.items() if not any(getattr(settings, user) for user in users)]
    if "server_optimizer" in names and not settings.server_optimizer:
        idle.append("server_learning_rate")
    if "server_optimizer" in names and has_own_learning_rate(settings.server_optimizer):
        idle += ["server_learning_rate", "server_epsilon"]
    if settings.server_optimizer and not takes_epsilon(settings.server_optimizer):
        idle.append("server_epsilon")
    models = [*settings.models.split("+"), settings.proxy, settings.server_model, settings.second_model]
    if not any(_applies_activation(model) for model in models if model):
        idle.append("activation")
    if "polyak_limit" in names and not is_sgd(settings.optimizer):
        idle.append("polyak_limit")
    if has_own_learning_rate(settings.optimizer):
        idle += ["learning_rate", "learning_rate_schedule", "learning_rate_warmup"]
    for name in ("learning_rate", "consensus_step_size"):
        if is_complete_schedule(getattr(settings, f"{name}_schedule")):
            idle.append(name)
    if settings.reference_dataset == "none" and needs_reference(entry, settings):
        idle.append("reference_dataset")
    if "pooled" in entry.traits:  # one model leaves nothing to sample
        idle += ["eval_devices", "eval_all_at_end"]
    if not _may_send_reference(entry):
        idle.append("reference_bits")
    if not _may_soften_decisions(entry):
        idle.append("temperature")
    return idle


def _applies_activation(model: str) -> bool:
    """Return whether a model, named as in `mlp:4`, applies `--activation`; no pretrained model is loaded for this."""
    name = partition_spec(model)[0]
    return MODELS[name].activates if name in MODELS else not is_pretrained(name)


def learns_from_reference(entry: AlgorithmEntry) -> bool:
    """Return whether an algorithm uses the reference set for more than measuring disagreement."""
    names = {"reference_batch_size", "distillation_weight"}
    return bool(entry.traits & {"labels", "soft_labels", "reference_labels"} or names & {*entry.names})


def _may_send_reference(entry: AlgorithmEntry) -> bool:
    """Return whether the devices may need the reference set; a user's algorithm can read it without saying so."""
    return "reference_at_server" not in entry.traits and (learns_from_reference(entry) or not _is_transparent(entry))


def _may_soften_decisions(entry: AlgorithmEntry) -> bool:
    """Return whether the temperature can change training; every learner has one, so a user's algorithm may use it."""
    predicts = "soft_labels" in entry.traits or not {"distillation_weight", "consensus"}.isdisjoint(entry.names)
    return predicts or "temperature" in entry.settings.values() or not _is_transparent(entry)


def _is_transparent(entry: AlgorithmEntry) -> bool:
    """Return whether ddjax knows all inputs of an algorithm; it does for built-in ones, methods and protocols."""
    return ALGORITHMS.is_builtin(entry.name) or bool(entry.traits & {"method", "protocol"})


def needs_reference(entry: AlgorithmEntry, settings: Settings) -> bool:
    """Return whether the algorithm, `--audit` or a setting such as `reference_size` needs a reference set."""
    described = settings.reference_size or settings.reference_classes or settings.reference_alpha
    return bool(learns_from_reference(entry) or described or settings.audit)


def may_read_reference(entry: AlgorithmEntry, settings: Settings) -> bool:
    """Return whether a run needs a reference set, or has a user's algorithm that may read it without saying so."""
    is_known = _is_transparent(entry) or "variant" in entry.traits
    return needs_reference(entry, settings) or not is_known


def describe_setting_users(name: str) -> str:
    """Return the algorithms and flag values that use the setting `name`, as text for help and error messages."""
    if name in _DEPENDENT:
        return " and ".join(f"--{user}" for user in _DEPENDENT[name])
    names = [entry.name for entry in ALGORITHMS.summarize() if name in entry.names and name not in entry.fixed]
    for setting, registry in CHOOSING.items():
        names += [f"--{setting}={entry.name}" for entry in registry.summarize() if name in entry.names]
    names += [f"--dataset={entry.usage}" for entry in DATASETS.summarize() if name in entry.names]
    if name in ADDED_SETTINGS.keys() - builtin_fields(Settings).keys() and not names:
        return "no algorithm or mixer, because no entry has it among its `settings`"
    return ", ".join(names) + OF_METHODS.get(name, "")


def used_by(field: Field) -> str:
    """Return the sentence "Used by …" for `--help`, which lists the algorithms and flag values that use a setting.

    It is empty for dataset options, settings of local training, and help sections such as `Run` or `Output`.
    """
    choices = describe_setting_users(field.name)
    sections = ("Data", "Mixing and other algorithms", "Asynchrony", "Distillation", ADDED_SECTION)
    special = field.section.startswith(sections) and field.name not in TRAINING
    return f" Used by {choices}." if special and choices and not choices.startswith("--dataset=") else ""
