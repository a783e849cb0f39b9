"""Resolution of settings: which values the chosen algorithm fixes, and which settings affect a run."""

import dataclasses
import functools
import math
import textwrap
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from ddjax.algorithms import ALGORITHMS, CONSENSUS, DETECTORS
from ddjax.algorithms.registry import TRAINING, AlgorithmEntry, default_server_learning_rate
from ddjax.data import DATASETS, PARTITIONS, find_dataset
from ddjax.data.labels import NEXT_TOKEN
from ddjax.errors import InputError, unknown_name_error
from ddjax.learning.draws import count_from_fraction
from ddjax.learning.optimizer_kinds import is_sgd
from ddjax.learning.optimizers import default_weight_decay, has_own_learning_rate, takes_epsilon
from ddjax.mixing import ATTACKS, MIXERS
from ddjax.models import MODELS
from ddjax.models.hub import is_pretrained
from ddjax.registry import ConfiguredEntry, Registry, partition_spec
from ddjax.schedules import is_complete_schedule
from ddjax.settings.added import check_parameter_name
from ddjax.settings.conditions import BINDING, escapes_condition
from ddjax.settings.fields import ADDED_SECTION, FLAG_NAMES, Field, Role, builtin_fields
from ddjax.settings.measurements import measurement_conflicts
from ddjax.settings.parameters import (
    ADDED_SETTINGS,
    bind_keys,
    list_arguments,
    list_entry_fields,
    list_selected_entries,
    make_key,
    select_parameters,
    setting_fields,
)
from ddjax.settings.settings import Settings, select_fields

# Settings that choose an entry of a registry, which may use settings of its own, in the order of the checks.
_OF_ALGORITHMS: dict[str, Registry] = {"consensus": CONSENSUS, "detector": DETECTORS}
_CHOOSING: dict[str, Registry] = {"mixing": MIXERS, **_OF_ALGORITHMS, "partition": PARTITIONS}

_DEPENDENT = select_fields(lambda field: field.needs_any)
_OF_METHODS = {"compressor": ", methods that call net.compress", "l1_penalty": ", methods that call net.prox"}
_OF_METHODS["participation"] = ", methods that use net.participants"
_OF_METHODS["server_model"] = "protocols whose decorator names a server_model"
_DEFAULT_CLOCK = "phones:1"
IGNORED_NO_REFERENCE = "--reference_dataset=none is ignored, because the algorithm or a setting needs a reference set"
_NAMING: tuple[Registry, ...] = (ALGORITHMS, DATASETS, *_CHOOSING.values())


class ResolvedSettings(NamedTuple):
    """Settings of a run after the algorithm's fixed values are applied.

    All code that builds or describes the run reads its settings from here.

    Attributes:
      entry: registry entry of the algorithm.
      settings: the settings, including the values that the algorithm fixes, such as `mixing` for `choco`.
      used: names of the settings that the run uses, except those that the algorithm fixes. As in `entry`, a parameter
        has the name of its attribute in `settings`.
    """

    entry: AlgorithmEntry
    settings: Settings
    used: frozenset[str]


@functools.cache
def _builtin_entry_settings() -> frozenset[str]:
    """Return the settings that built-in registry entries refer to, ignoring entries that users register."""
    names = (name for registry in _NAMING for entry in registry.own.values() for name in entry.names)
    return frozenset({*names, "server_model"})  # which only users' protocols take


def check_entries() -> None:
    """Check the settings that the registered algorithms, mixers and other components refer to.

    Raises:
      InputError: a component names an unknown setting.
    """
    settings = setting_fields(Settings)
    for registry in _NAMING:
        for entry in registry.entries():
            for name in (
                *entry.names,
                *(name for kind in ("refuses", "defaults", "fixed") for name in getattr(entry, kind, ())),
            ):
                if name not in settings:
                    raise unknown_name_error(f"setting of {registry.kind} {entry.name!r}:", name, settings)


def select_entry(spec: str, registry: Registry) -> Any:
    """Return the entry that a specification names, with the attributes of `Settings` as the names of its settings."""
    entry = registry.parse(spec).entry
    return bind_keys(entry, registry, Settings) if isinstance(entry, ConfiguredEntry) else entry


def entry_parameters(entry: AlgorithmEntry, settings: Settings) -> dict[str, str]:
    """Return argument name → setting name, for the arguments of an algorithm's factory that come from settings.

    This includes the arguments of the selected consensus rule and detector.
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


def resolve_settings(settings: Settings) -> ResolvedSettings:
    """Apply the values that the chosen algorithm fixes, and determine which settings affect the run.

    Raises:
      InputError: a setting that the run uses names an unknown algorithm, mixer or other component.
    """
    entry = select_entry(settings.algorithm, ALGORITHMS)
    effective = dataclasses.replace(settings, **entry.fixed) if entry.fixed else settings
    for name, default in entry.defaults.items():
        if not getattr(effective, name):
            effective = dataclasses.replace(effective, **{name: default(effective) if callable(default) else default})
    if entry.specialize:
        entry = entry.specialize(entry, effective)
    effective = _derive_implied_values(entry, settings, effective)
    names = _list_component_settings(entry, settings, effective)
    idle = _find_idle_settings(entry, settings, effective, names)
    universal = frozenset(builtin_fields(Settings)) - _builtin_entry_settings()
    return ResolvedSettings(entry, effective, (universal | names) - {*entry.fixed, *idle})


def _derive_implied_values(entry: AlgorithmEntry, settings: Settings, effective: Settings) -> Settings:
    """Return `effective` with the values that follow from the algorithm and from the user's `settings`."""
    if "exact_mean" in entry.traits and effective.mixing == "average":
        has_absences = effective.participation < 1 or effective.churn or effective.message_loss
        effective = dataclasses.replace(effective, mixing="server" if has_absences else "tree")
    if "server_optimizer" in entry.supplied and not effective.server_learning_rate:
        effective = dataclasses.replace(effective, server_learning_rate=default_server_learning_rate(effective))
    if entry.samples_clients and settings.participation < 1:
        effective = dataclasses.replace(effective, sampled_fraction=settings.participation, participation=1.0)
    if "client_epsilon" in entry.names and settings.client_epsilon and not settings.update_clipping_norm:
        effective = dataclasses.replace(effective, update_clipping_norm=1.0)
    if is_timed(entry, settings) and not settings.clock:
        effective = dataclasses.replace(effective, clock=_DEFAULT_CLOCK)
    return effective


def _list_component_settings(entry: AlgorithmEntry, settings: Settings, effective: Settings) -> set[str]:
    """Return the settings that the algorithm, the datasets and the other selected components refer to."""
    names = {*entry.names, *entry.refuses, *find_dataset(settings.dataset).names, *list_further_data_settings(settings)}
    if settings.loss_function:
        names.add("task")  # which then describes the outputs
    for setting, registry in _CHOOSING.items():
        if setting in names or setting not in _builtin_entry_settings():
            spec = getattr(effective, setting)
            if setting == "partition" and not spec:
                spec = "iid" if settings.task == NEXT_TOKEN else "dirichlet"  # the default for classes
            choice = select_entry(spec, registry)
            if setting != "mixing" or entry.mixes or not entry.sends:
                names |= set(choice.names)
            elif not choice.rule:  # a server needs no graph, and averages without a rule
                names.remove("mixing")
    if "parameter_mixing" in names and effective.parameters_every and effective.parameter_mixing:
        names |= set(select_entry(effective.parameter_mixing, MIXERS).names)
    if effective.local_epochs:
        names.discard("local_steps")
    return names


def _find_idle_settings(entry: AlgorithmEntry, settings: Settings, effective: Settings, names: set[str]) -> list[str]:
    """Return the settings that other settings leave without effect; the run's components refer to `names`."""
    idle = [name for name, users in _DEPENDENT.items() if not any(getattr(effective, user) for user in users)]
    if "server_optimizer" in names and not effective.server_optimizer:
        idle.append("server_learning_rate")
    if "server_optimizer" in names and has_own_learning_rate(effective.server_optimizer):
        idle += ["server_learning_rate", "server_epsilon"]
    if effective.server_optimizer and not takes_epsilon(effective.server_optimizer):
        idle.append("server_epsilon")
    models = [*settings.models.split("+"), effective.proxy, effective.server_model]
    if not any(_applies_activation(model) for model in models if model):
        idle.append("activation")
    if "polyak_limit" in names and not is_sgd(effective.optimizer):
        idle.append("polyak_limit")
    if has_own_learning_rate(settings.optimizer):
        idle += ["learning_rate", "learning_rate_schedule", "learning_rate_warmup"]
    for name in ("learning_rate", "consensus_step_size"):
        if is_complete_schedule(getattr(settings, f"{name}_schedule")):
            idle.append(name)
    if settings.reference_dataset == "none" and needs_reference(entry, settings):
        idle.append("reference_dataset")
    if not _may_send_reference(entry):
        idle.append("reference_bits")
    if not _may_soften_decisions(entry):
        idle.append("temperature")
    return idle


def apply_entry_presets(settings: Settings) -> Settings:
    """Give the values that a user's algorithm fixes to the whole run, such as its rounds or its dataset.

    A conflicting value stays, so that `check_settings` refuses it.
    """
    entry = select_entry(settings.algorithm, ALGORITHMS)
    if entry is ALGORITHMS.own.get(entry.name) or not entry.fixed:
        return settings
    fields = setting_fields(settings)
    unset = [name for name in entry.fixed if name in fields and getattr(settings, name) == fields[name].default]
    return dataclasses.replace(settings, **{name: entry.fixed[name] for name in unset})


def _applies_activation(model: str) -> bool:
    """Return whether a model, named as in `mlp:4`, applies `--activation`; no pretrained model is loaded for this."""
    name = partition_spec(model)[0]
    return MODELS[name].activates if name in MODELS else not is_pretrained(name)


def pin_parameters(settings: Settings) -> Settings:
    """Return the settings with the value of each used or non-default parameter stored explicitly.

    All other parameters are dropped. A stored run thus keeps its values even if a default changes later, and does not
    depend on unused settings.
    """
    if not (fields := {key: field for key, field in setting_fields(settings).items() if key not in vars(settings)}):
        return settings
    used = resolve_settings(settings).used
    keys = [key for key, field in fields.items() if key in used or getattr(settings, key) != field.default]
    return dataclasses.replace(settings, added=tuple((key, getattr(settings, key)) for key in sorted(keys)))


def learns_from_reference(entry: AlgorithmEntry) -> bool:
    """Return whether an algorithm uses the reference set for more than measuring disagreement."""
    names = {"reference_batch_size", "distillation_weight", "detector"}
    return bool(entry.traits & {"labels", "reference_labels"} or names & {*entry.names})


def _may_send_reference(entry: AlgorithmEntry) -> bool:
    """Return whether the devices may need the reference set; a user's algorithm can read it without saying so."""
    return "reference_at_server" not in entry.traits and (learns_from_reference(entry) or not _is_transparent(entry))


def _may_soften_decisions(entry: AlgorithmEntry) -> bool:
    """Return whether the temperature can change training; every learner has one, so a user's algorithm may use it."""
    predicts = not {"distillation_weight", "consensus", "detector"}.isdisjoint(entry.names)
    return predicts or "temperature" in entry.settings.values() or not _is_transparent(entry)


def _is_transparent(entry: AlgorithmEntry) -> bool:
    """Return whether ddjax knows everything that an algorithm reads, as of its own, a method and a protocol."""
    return ALGORITHMS.is_builtin(entry.name) or bool(entry.traits & {"method", "protocol"})


def needs_reference(entry: AlgorithmEntry, settings: Settings) -> bool:
    """Return whether the algorithm, `--audit` or a setting such as `reference_size` needs a reference set."""
    described = settings.reference_size or settings.reference_classes or settings.reference_alpha
    return bool(learns_from_reference(entry) or described or settings.audit)


def may_read_reference(entry: AlgorithmEntry, settings: Settings) -> bool:
    """Return whether a run needs a reference set, or has a user's algorithm that may read it without saying so."""
    is_known = _is_transparent(entry) or "variant" in entry.traits
    return needs_reference(entry, settings) or not is_known


def describe_replaced_zeros(settings: Settings, present: Collection[str]) -> Iterator[str]:
    """Yield a warning for each setting that the user gave (`present`) as 0 but for which the run uses another value."""
    entry, effective, used = resolve_settings(settings)
    automatic = {**MIXERS.parse(effective.mixing).entry.usual.get(entry.mixes, {})}
    automatic |= dict.fromkeys(("learning_rate", "consensus_step_size", "choco_step_size"), "an automatic value")
    effective = dataclasses.replace(effective, choco_step_size=0.0)  # the constants of entries are for stored work
    automatic["weight_decay"] = default_weight_decay(settings.optimizer)
    for name, field in builtin_fields(settings).items():
        if make_key(name, settings) in used:  # the user's value belongs to a parameter
            continue
        given_zero = field.role is Role.HYPERPARAMETER and name in present and not getattr(settings, name)
        if given_zero and name in used and (value := getattr(effective, name) or automatic.get(name)):
            yield f"--{name}=0 stands for {value} in {settings.algorithm}, not for zero"


def describe_idle_settings(settings: Settings, names: Collection[str]) -> Iterator[str]:
    """Yield a warning for each of the settings `names` that has no effect, although users expect one."""
    fields = builtin_fields(settings)
    for name in unused_settings(settings, [name for name in names if name in fields and fields[name].idle_warning]):
        yield f"--{name} has no effect on {settings.algorithm}: {fields[name].idle_warning}"


def unused_settings(settings: Settings, names: Collection[str]) -> list[str]:
    """Return which of the settings `names` make no difference to a run."""
    used = resolve_settings(settings).used if names else ()
    keys = {field.name: key for key, field in setting_fields(settings).items()}
    return [name for name, key in keys.items() if name in names and key not in used]


def unmet_conditions(settings: Settings) -> list[str]:
    """Return the settings of privacy and attacks that are given, but that the algorithm cannot apply."""
    names = [name for name in BINDING if escapes_condition(settings.algorithm, name, getattr(settings, name))]
    return unused_settings(settings, names) if names else []


def drop_unused_settings(settings: Settings, names: Collection[str]) -> Settings:
    """Reset each setting in `names` to its default if it has no effect on the run.

    Settings of privacy and attacks that the algorithm cannot apply stay, so that `check_settings` refuses them.
    """
    if not (dropped := {*unused_settings(settings, names)}):
        return settings
    dropped -= {*unmet_conditions(settings)}
    fields = builtin_fields(settings)
    added = tuple((key, value) for key, value in settings.added if key not in dropped)
    return dataclasses.replace(settings, **{name: fields[name].default for name in dropped & {*fields}}, added=added)


def destabilizing_settings(settings: Settings) -> list[str]:
    """List the settings of a run that can be lowered to prevent divergence."""
    entry, _, used = resolve_settings(settings)
    names = [name for name in select_fields(lambda field: field.destabilizes) if name in used]
    if "client_epsilon" in used and settings.client_epsilon:
        return ["update_clipping_norm"]  # which scales the noise
    # The learning rate is not in `used` if it is part of the user's optimizer.
    return ["learning_rate", *names] if "learning_rate" in entry.names else names


def describe_setting_users(name: str) -> str:
    """Return the algorithms and flag values that use the setting `name`, as text for help and error messages."""
    if name in _DEPENDENT:
        return " and ".join(f"--{user}" for user in _DEPENDENT[name])
    names = [entry.name for entry in ALGORITHMS.entries() if name in entry.names and name not in entry.fixed]
    for setting, registry in _CHOOSING.items():
        names += [f"--{setting}={entry.name}" for entry in registry.entries() if name in entry.names]
    names += [f"--dataset={entry.usage}" for entry in DATASETS.entries() if name in entry.names]
    if name in ADDED_SETTINGS.keys() - builtin_fields(Settings).keys() and not names:
        return "no algorithm or mixer, because no entry has it among its `settings`"
    return ", ".join(names) + _OF_METHODS.get(name, "")


def used_by(field: Field) -> str:
    """Return the sentence "Used by …" for `--help`, which lists the algorithms and flag values that use a setting.

    It is empty for dataset options, settings of local training, and help sections such as `Run` or `Output`.
    """
    choices = describe_setting_users(field.name)
    sections = ("Data", "Mixing and other algorithms", "Asynchrony", "Distillation", ADDED_SECTION)
    special = field.section.startswith(sections) and field.name not in TRAINING
    return f" Used by {choices}." if special and choices and not choices.startswith("--dataset=") else ""


def _find_conflicts(resolved: ResolvedSettings, settings: Settings) -> Iterator[str]:
    """Yield an error message for each setting that conflicts with another setting or with the algorithm."""
    yield from _find_ambiguous_names(resolved, settings)
    idle = {*resolved.entry.names} - resolved.used - resolved.entry.fixed.keys()
    if "asynchronous" in resolved.entry.traits and settings.participation < 1:
        remedy = "; --concurrency limits how many train at a time" if "concurrency" in resolved.used else ""
        yield f"--participation does not work with {settings.algorithm}, whose devices share no rounds{remedy}"
    if settings.message_delay and settings.parameters_every:
        yield "give --message_delay or --parameters_every, not both: parameters are stored only when sent"
    if "server_optimizer" in resolved.used and has_own_learning_rate(settings.server_optimizer):
        for name in ("server_learning_rate", "server_epsilon"):
            if getattr(settings, name) != getattr(Settings, name):
                yield f"--{name} has no effect on a complete server optimizer; pass a function such as optax.adam"
    if settings.server_learning_rate and "server_learning_rate" in idle:
        yield "--server_learning_rate needs --server_optimizer, such as sgd or adam"
    if settings.polyak_limit and "polyak_limit" in idle:
        yield "--polyak_limit must know the length of a step, so it needs SGD, with or without momentum"
    for name, reason in resolved.entry.refuses.items():
        if getattr(settings, name):
            yield f"--{FLAG_NAMES.get(name, name)} does not work with {settings.algorithm}, because {reason}"
    for key, field in select_parameters(settings).items():
        if key in resolved.used and getattr(settings, key) is None:
            owners = (entry.name for entry, _ in list_selected_entries(vars(settings)) if field.name in entry.declared)
            problem = f"the parameter {field.name} of {next(owners, settings.algorithm)} has no default"
            yield f"{problem} (None does not count as one); give --{field.name}"
    yield from _find_server_conflicts(resolved)
    if resolved.entry.sends and "mixing" in idle and settings.mixing != "average":
        rules = ", ".join(entry.usage for entry in MIXERS.entries() if entry.rule)
        yield f"--mixing={settings.mixing}: the server of {settings.algorithm} averages, or uses {rules}"
    yield from measurement_conflicts(resolved)
    effects = {
        "homogenize_after": f"{settings.algorithm} would be the same as dsgd",
        "parameters_every": "no parameters would be sent",
    }
    for name, effect in effects.items():
        if name in resolved.used and getattr(settings, name) > settings.rounds:
            yield (
                f"{name} {getattr(settings, name)} lies beyond the last round, {settings.rounds}, so {effect}; "
                "lower it or raise --rounds"
            )


def _find_ambiguous_names(resolved: ResolvedSettings, settings: Settings) -> Iterator[str]:
    """Yield an error message for each parameter whose name has a second meaning in the same run."""
    builtin = builtin_fields(settings)
    selected = select_parameters(settings)
    for entry, registry in list_selected_entries(vars(settings)):
        for name, field in list_entry_fields(entry, registry).items():
            check_parameter_name(name)
            if field != selected[make_key(name, settings)]:
                yield f"{entry.name} and another component of this run both have a parameter {name}; rename one of them"
            if not (rival := builtin.get(name)):
                continue
            is_needed = name in resolved.used or name in BINDING
            if is_needed or rival.alters or rival.section == "Data":  # which are also read from stored runs
                yield f"{entry.name} has a parameter {name}, but this run needs ddjax's setting of that name; rename it"


def _find_server_conflicts(resolved: ResolvedSettings) -> Iterator[str]:
    """Yield an error message for each setting that does not work with deadlines, asynchrony or client-level privacy."""
    entry, settings, used = resolved
    if timed := is_timed(entry, settings):
        if "+" in settings.clock:
            yield f"--clock={settings.clock}: simulated time decides what this run learns, so it takes one profile"
        if reason := entry.refuses.get("clock"):
            yield f"a deadline or over-selection does not work with {settings.algorithm}, because {reason}"
        if settings.over_selection and settings.sampled_fraction == 1:
            yield "--over_selection draws additional devices, so it needs --participation below 1"
    attack = ATTACKS.parse(settings.byzantine).entry if settings.byzantine and "byzantine" in used else None
    if attack and attack.fewest > (senders := count_senders(resolved)):
        yield (
            f"--byzantine={settings.byzantine} imitates the honest messages of its round, so it needs {attack.fewest} "
            f"senders in a round, but {settings.algorithm} has {senders}"
        )
    if "client_epsilon" in used and settings.client_epsilon:
        uncovered = {
            "a deadline or over-selection": timed,
            "--client_selection": settings.client_selection != "uniform",
            "--compressor, whose error feedback carries data from round to round": settings.compressor,
            f"--mixing={settings.mixing}": settings.mixing != "average",
            "an attack that reads the honest updates": attack and not (attack.relabel or attack.trigger),
        }
        yield from (f"the guarantee of --client_epsilon does not cover {text}" for text in uncovered if uncovered[text])


def count_senders(resolved: ResolvedSettings) -> int:
    """Return the number of messages that a server or an attack sees at once."""
    entry, settings, used = resolved
    if "asynchronous" in entry.traits:
        return settings.buffer_size if "buffer_size" in used else 1
    return count_from_fraction(settings.sampled_fraction, settings.devices)


def _choice_ignoring(name: str, resolved: ResolvedSettings) -> str:
    """Return the selected mixer, other component or algorithm that ignores the setting `name`, for an error message."""
    entry, settings, used = resolved
    if "consensus" in used and name in select_entry(settings.algorithm, ALGORITHMS).names:
        return f"--consensus={settings.consensus}"
    for setting, registry in _CHOOSING.items():
        rule_only = setting == "mixing" and entry.sends and not entry.mixes  # a server does not mix over links
        if setting in used and not rule_only and any(name in choice.names for choice in registry.entries()):
            return f"--{setting}={getattr(settings, setting)}"
    return settings.algorithm


def check_settings(settings: Settings) -> ResolvedSettings:
    """Resolve settings, and reject any unused setting that differs from its default, unless it is `Field.shared`.

    Raises:
      InputError: settings conflict, or a setting has no effect; the error then says what would use it.
    """
    resolved = resolve_settings(settings)
    fixed = resolved.entry.fixed
    for conflict in _find_conflicts(resolved, settings):
        raise InputError(conflict)
    for name, field in setting_fields(settings).items():
        value: Any = getattr(settings, name)
        shared = field.shared and name not in fixed
        if name not in resolved.used and not shared and value not in (field.default, fixed.get(name)):
            choices = describe_setting_users(field.name)
            if name == "server_optimizer" and name in fixed:
                raise InputError(f"{settings.algorithm} fixes --{name}={fixed[name]}; use {choices} for another one")
            if name in fixed and resolved.entry is not ALGORITHMS.own.get(resolved.entry.name):
                raise InputError(f"{settings.algorithm} fixes --{name}={fixed[name]}; leave out --{name}")
            dropped = select_entry(settings.algorithm, ALGORITHMS).declared.get(field.name)
            if dropped and field.name not in resolved.entry.declared:  # by `specialize`
                raise InputError(f"--{field.name} has no effect in this run of {settings.algorithm}: {dropped.help}")
            of_data = choices.startswith("--dataset=")
            without = f"--dataset={settings.dataset}" if of_data else _choice_ignoring(name, resolved)
            if without == settings.algorithm and "method" in resolved.entry.traits:
                choices = textwrap.shorten(choices, 80, placeholder=" …") + _OF_METHODS.get(name, "")
            elif without == settings.algorithm and "protocol" in resolved.entry.traits:
                choices = textwrap.shorten(choices, 80, placeholder=" …") + "; see help(ddjax.protocol)"
            elif without == settings.algorithm and resolved.entry is not ALGORITHMS.own.get(resolved.entry.name):
                choices = (
                    f"{textwrap.shorten(choices, 80, placeholder=' …')}; to use it, add it to `settings` in your entry"
                )
            raise InputError(f"--{field.flag} is not used by {without}; it belongs to {choices}")
    try:
        resolved.settings.check()  # the settings that the algorithm's name fixes must agree with the others
    except InputError as error:
        has = ", ".join(f"--{name}={value}" for name, value in fixed.items())
        raise InputError(f"{error}; {settings.algorithm} fixes {has}" if has else str(error)) from None
    return resolved
