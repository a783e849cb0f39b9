"""Checks of a record: settings that conflict, and settings that have no effect on the run."""

import textwrap
from collections.abc import Collection, Iterator

from ddjax.algorithms import ALGORITHMS
from ddjax.errors import InputError, unknown_name_error
from ddjax.learning.draws import count_from_fraction
from ddjax.learning.optimizers import has_own_learning_rate
from ddjax.mixing import ATTACKS, MIXERS
from ddjax.settings.added import check_parameter_name
from ddjax.settings.conditions import BINDING, escapes_condition
from ddjax.settings.fields import FLAG_NAMES, Field, Role, builtin_fields
from ddjax.settings.measurements import measurement_conflicts
from ddjax.settings.parameters import (
    list_entry_fields,
    list_selected_entries,
    make_key,
    select_parameters,
    setting_fields,
)
from ddjax.settings.record import DEFAULTS, IMPLIED, REQUESTED, Origin, Record
from ddjax.settings.settings import Settings, select_fields
from ddjax.settings.usage import CHOOSING, NAMING, OF_METHODS, describe_setting_users, is_timed, select_entry


def check_entries() -> None:
    """Check the settings that the users' algorithms, mixers and other components refer to.

    Raises:
      InputError: a component names an unknown setting.
    """
    settings = setting_fields(Settings)
    for registry in NAMING:
        for entry in registry.additions():
            for name in (
                *entry.names,
                *(name for kind in ("refuses", "defaults", "fixed") for name in getattr(entry, kind, ())),
            ):
                if name not in settings:
                    raise unknown_name_error(f"setting of {registry.kind} {entry.name!r}:", name, settings)


def list_ignored(settings: Record, dropped: Collection[str] = ()) -> list[str]:
    """Return the given settings that make no difference to the run; it may have `dropped` some from its record."""
    names = [field.name for key, field in setting_fields(settings).items() if settings.get_origin(key) in REQUESTED]
    return unused_settings(settings, {*names, *dropped})


def describe_idle_settings(settings: Record, dropped: Collection[str]) -> Iterator[str]:
    """Yield a warning for each given setting that has no effect, although users expect one."""
    fields = builtin_fields(settings)
    for name in list_ignored(settings, dropped):
        if name in fields and fields[name].idle_warning:
            yield f"--{name} has no effect on {settings.algorithm}: {fields[name].idle_warning}"


def describe_replaced_zeros(settings: Record, present: Collection[str]) -> Iterator[str]:
    """Yield a warning for each hyperparameter that the user gave (`present`) as 0, and that has another value."""
    used = settings.list_used().decisions
    for name, field in builtin_fields(settings).items():
        if field.role is Role.HYPERPARAMETER and name in present and name in used:
            value, origin, _ = used[name]
            if value and origin in (*IMPLIED, Origin.PREFERRED):
                yield f"--{name}=0 stands for {value} in {settings.algorithm}, not for zero"


def unused_settings(settings: Record, names: Collection[str]) -> list[str]:
    """Return which of the settings `names` make no difference to a run."""
    keys = {field.name: key for key, field in setting_fields(settings).items()}
    return [name for name, key in keys.items() if name in names and key not in settings.used]


def unmet_conditions(settings: Record) -> list[str]:
    """Return the settings of privacy and attacks that are given, but that the algorithm cannot apply."""
    names = [name for name in BINDING if escapes_condition(settings.algorithm, name, getattr(settings, name))]
    return unused_settings(settings, names) if names else []


def drop_unused_settings(settings: Record, names: Collection[str]) -> Record:
    """Forget the requested value of each setting in `names` that has no effect on the run.

    Settings of privacy and attacks that the algorithm cannot apply stay, so that `check_settings` refuses them.
    """
    dropped = {*unused_settings(settings, names)} - {*unmet_conditions(settings)}
    decisions = {key: x for key, x in settings.decisions.items() if key not in dropped or x.origin in IMPLIED}
    return Record(decisions=decisions) if len(decisions) < len(settings.decisions) else settings


def destabilizing_settings(settings: Record) -> list[str]:
    """List the settings of a run that can be lowered to prevent divergence."""
    names = [name for name in select_fields(lambda field: field.destabilizes) if name in settings.used]
    if "client_epsilon" in settings.used and settings.client_epsilon:
        return ["update_clipping_norm"]  # which scales the noise
    # The learning rate is not in `used` if it is part of the user's optimizer.
    return ["learning_rate", *names] if "learning_rate" in settings.entry.names else names


def _find_conflicts(settings: Record) -> Iterator[str]:
    """Yield an error message for each setting that conflicts with another setting or with the algorithm."""
    yield from _find_ambiguous_names(settings)
    requested = settings.without_implied()
    idle = {*settings.entry.names} - settings.used - settings.entry.fixed.keys()
    if "asynchronous" in settings.entry.traits and settings.participation < 1:
        remedy = "; --concurrency limits how many train at a time" if "concurrency" in settings.used else ""
        yield f"--participation does not work with {settings.algorithm}, whose devices share no rounds{remedy}"
    if settings.message_delay and settings.parameters_every:
        yield "give --message_delay or --parameters_every, not both: parameters are stored only when sent"
    if "server_optimizer" in settings.used and has_own_learning_rate(settings.server_optimizer):
        for name in ("server_learning_rate", "server_epsilon"):
            if getattr(requested, name) != DEFAULTS[name]:
                yield f"--{name} has no effect on a complete server optimizer; pass a function such as optax.adam"
    if requested.server_learning_rate and "server_learning_rate" in idle:
        yield "--server_learning_rate needs --server_optimizer, such as sgd or adam"
    if settings.polyak_limit and "polyak_limit" in idle:
        yield "--polyak_limit must know the length of a step, so it needs SGD, with or without momentum"
    for name, reason in settings.entry.refuses.items():
        if getattr(requested, name):
            yield f"--{FLAG_NAMES.get(name, name)} does not work with {settings.algorithm}, because {reason}"
    for key, field in select_parameters(settings).items():
        if key in settings.used and getattr(settings, key) is None:
            owners = (entry.name for entry, _ in list_selected_entries(vars(settings)) if field.name in entry.declared)
            problem = f"the parameter {field.name} of {next(owners, settings.algorithm)} has no default"
            yield f"{problem} (None does not count as one); give --{field.name}"
    yield from _find_server_conflicts(settings)
    if settings.entry.sends and "mixing" in idle and requested.mixing != "average":
        rules = ", ".join(entry.usage for entry in MIXERS.entries() if entry.rule)
        yield f"--mixing={settings.mixing}: the server of {settings.algorithm} averages, or uses {rules}"
    yield from measurement_conflicts(settings)
    for name, effect in select_fields(lambda field: field.if_too_late).items():
        if name in settings.used and getattr(settings, name) > settings.rounds:
            yield (
                f"{name} {getattr(settings, name)} lies beyond the last round, {settings.rounds}, so "
                f"{effect.format(settings.algorithm)}; lower it or raise --rounds"
            )


def _find_ambiguous_names(settings: Record) -> Iterator[str]:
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
            is_needed = name in settings.used or name in BINDING
            if is_needed or rival.alters or rival.section == "Data":  # which are also read from stored runs
                yield f"{entry.name} has a parameter {name}, but this run needs ddjax's setting of that name; rename it"


def _find_server_conflicts(settings: Record) -> Iterator[str]:
    """Yield an error message for each setting that does not work with deadlines, asynchrony or client-level privacy."""
    if timed := is_timed(settings.entry, settings):
        if "+" in settings.clock:
            yield f"--clock={settings.clock}: simulated time decides what this run learns, so it takes one profile"
        if reason := settings.entry.refuses.get("clock"):
            yield f"a deadline or over-selection does not work with {settings.algorithm}, because {reason}"
        if settings.over_selection and settings.sampled_fraction == 1:
            yield "--over_selection draws additional devices, so it needs --participation below 1"
    attack = ATTACKS.parse(settings.byzantine).entry if settings.byzantine and "byzantine" in settings.used else None
    if attack and attack.fewest > (senders := count_senders(settings)):
        yield (
            f"--byzantine={settings.byzantine} imitates the honest messages of its round, so it needs {attack.fewest} "
            f"senders in a round, but {settings.algorithm} has {senders}"
        )
    if "client_epsilon" in settings.used and settings.client_epsilon:
        uncovered = {
            "a deadline or over-selection": timed,
            "--client_selection": settings.client_selection != "uniform",
            "--compressor, whose error feedback carries data from round to round": settings.compressor,
            f"--mixing={settings.mixing}": settings.mixing != "average",
            "an attack that reads the honest updates": attack and not (attack.relabel or attack.trigger),
        }
        yield from (f"the guarantee of --client_epsilon does not cover {text}" for text in uncovered if uncovered[text])


def count_senders(settings: Record) -> int:
    """Return the number of messages that a server or an attack sees at once."""
    if "asynchronous" in settings.entry.traits:
        return settings.buffer_size if "buffer_size" in settings.used else 1
    return count_from_fraction(settings.sampled_fraction, settings.devices)


def _choice_ignoring(name: str, settings: Record) -> str:
    """Return the selected mixer, other component or algorithm that ignores the setting `name`, for an error message."""
    if "consensus" in settings.used and name in select_entry(settings.algorithm, ALGORITHMS).names:
        return f"--consensus={settings.consensus}"
    for setting, registry in CHOOSING.items():
        rule_only = (
            setting == "mixing" and settings.entry.sends and not settings.entry.mixes
        )  # a server does not mix over links
        if setting in settings.used and not rule_only and any(name in choice.names for choice in registry.summarize()):
            return f"--{setting}={getattr(settings, setting)}"
    return settings.algorithm


def check_settings(settings: Record) -> Record:
    """Return the record, unless settings conflict or an unused setting differs from its default and is not `shared`.

    Raises:
      InputError: settings conflict, or a setting has no effect; the error then says what would use it.
    """
    settings.check()
    for conflict in _find_conflicts(settings):
        raise InputError(conflict)
    for key, field in setting_fields(settings).items():
        is_accepted = key in settings.used or field.shared or settings.get_origin(key) in IMPLIED
        if not is_accepted and getattr(settings, key) != field.default:
            raise InputError(_describe_unused_setting(settings, key, field))
    return settings


def _describe_unused_setting(settings: Record, key: str, field: Field) -> str:
    entry = settings.entry
    dropped = select_entry(settings.algorithm, ALGORITHMS).declared.get(field.name)
    if dropped and field.name not in entry.declared:  # by `specialize`
        return f"--{field.name} has no effect in this run of {settings.algorithm}: {dropped.help}"
    users = describe_setting_users(field.name)
    if field.needs_any and field.role is Role.EVALUATION:
        return f"--{field.flag} needs {users}"
    without = f"--dataset={settings.dataset}" if users.startswith("--dataset=") else _choice_ignoring(key, settings)
    if without == settings.algorithm and key in select_entry(settings.algorithm, ALGORITHMS).names:
        return f"--{field.flag} has no effect on {settings.algorithm} with these settings; leave it out"
    shortened = textwrap.shorten(users, 80, placeholder=" …")
    if without == settings.algorithm and "method" in entry.traits:
        users = shortened + OF_METHODS.get(key, "")
    elif without == settings.algorithm and "protocol" in entry.traits:
        users = f"{shortened}; see help(ddjax.protocol)"
    elif without == settings.algorithm and entry is not ALGORITHMS.own.get(entry.name):
        users = f"{shortened}; to use it, add it to `settings` in your entry"
    return f"--{field.flag} is not used by {without}; it belongs to {users}"
