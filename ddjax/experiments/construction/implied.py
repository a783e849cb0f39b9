"""Rules for the values that follow from the registry entries of the algorithm, its mixers and its optimizers."""

import textwrap
from typing import Any

from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.registry import default_server_learning_rate
from ddjax.errors import InputError
from ddjax.learning.optimizers import default_weight_decay
from ddjax.mixing import MIXERS
from ddjax.settings.parameters import select_parameters, setting_fields
from ddjax.settings.record import Decision, Decisions, Origin, Record
from ddjax.settings.usage import describe_setting_users, is_timed, select_entry


def derive(value: Any, reason: str) -> Decision:
    """Make the decision for a value that follows from other settings, the data, the graph or the models."""
    return Decision(value, Origin.DERIVED, reason)


def fix_values(settings: Record, sources: Any) -> Decisions:
    """Yield the values that define the algorithm; raise `InputError` if the user has asked for another one."""
    for key, value in select_entry(settings.algorithm, ALGORITHMS).fixed.items():
        field = setting_fields(settings).get(key)
        if field and getattr(settings, key) not in (field.default, value) and field.name not in sources.optional:
            users = describe_setting_users(field.name) if ALGORITHMS.is_builtin(settings.algorithm) else ""
            remedy = f"leave out --{field.flag}" + (
                f", or use {textwrap.shorten(users, 80, placeholder=' …')}" if users else ""
            )
            raise InputError(f"{settings.algorithm} fixes --{field.flag}={value}; {remedy}")
        yield key, Decision(value, Origin.FIXED, f"{settings.algorithm} is defined with it")


def fill_algorithm_defaults(settings: Record, sources: Any) -> Decisions:
    """Yield the algorithm's values for the settings that are 0 or empty."""
    for key, default in select_entry(settings.algorithm, ALGORITHMS).defaults.items():
        if not getattr(settings, key):
            value = default(settings) if callable(default) else default
            yield key, derive(value, f"this is the default of {settings.algorithm}")


def follow_algorithm(settings: Record, sources: Any) -> Decisions:
    """Yield the values that the traits and the features of the algorithm need."""
    entry = select_entry(settings.algorithm, ALGORITHMS)
    if "exact_mean" in entry.traits and settings.mixing == "average":
        has_absences = settings.participation < 1 or settings.churn or settings.message_loss
        reason = "all devices need the same mean" + (", even if some miss a round" if has_absences else "")
        yield "mixing", Decision("server" if has_absences else "tree", Origin.PREFERRED, reason)
    if "server_optimizer" in entry.supplied and not settings.server_learning_rate:
        yield "server_learning_rate", derive(default_server_learning_rate(settings), "it suits the server's optimizer")
    if "client_epsilon" in entry.names and settings.client_epsilon and not settings.update_clipping_norm:
        yield "update_clipping_norm", derive(1.0, "--client_epsilon needs clipped updates")
    if is_timed(entry, settings) and not settings.clock:
        yield "clock", derive("phones:1", "the speeds of the devices decide what this run learns")


def fill_component_defaults(settings: Record, sources: Any) -> Decisions:
    """Yield the defaults of the optimizer and of the mixers, for the settings that are 0 or empty."""
    entry = select_entry(settings.algorithm, ALGORITHMS)
    if "optimizer" in entry.names and not settings.weight_decay and (decay := default_weight_decay(settings.optimizer)):
        yield "weight_decay", derive(decay, f"this is the default of {settings.optimizer}")
    defaults = _list_mixer_defaults(settings, settings.mixing, entry.mixes) if entry.mixes else {}
    yield from defaults.items()
    if not (entry.parameter_mixer and settings.parameters_every):
        return
    second = settings.parameter_mixing or settings.mixing
    values = _list_mixer_defaults(settings, second, "parameters")
    if "compressor" in defaults:
        values.setdefault("compressor", derive("identity", f"the mixer {second} does not compress by default"))
    for name in ("mixing", "compressor", "choco_step_size"):
        decision = values.pop(name, None)
        if value := getattr(settings, name):
            decision = derive(value, f"it follows --{name}")
        if decision and not getattr(settings, f"parameter_{name}"):
            yield f"parameter_{name}", decision
    yield from ((name, decision) for name, decision in values.items() if name not in defaults)


def pin_parameters(settings: Record, sources: Any) -> Decisions:
    """Yield the defaults of the parameters that the run uses, because the user's code may later declare others."""
    for key, field in select_parameters(settings).items():
        if key in settings.used and settings.is_open(key) and field.default is not None:
            yield key, Decision(field.default, Origin.DEFAULT)


def _list_mixer_defaults(settings: Record, spec: str, quantity: str) -> dict[str, Decision]:
    mixer = MIXERS.parse(spec).entry
    values = dict(mixer.usual.get(quantity, {}))
    if mixer is MIXERS.own["choco"]:  # whose step size is estimated when the run is built
        values.pop("choco_step_size", None)
    reason = f"this is the default of the mixer {spec}"
    return {name: derive(value, reason) for name, value in values.items() if not getattr(settings, name)}
