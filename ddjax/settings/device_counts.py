"""Settings that follow the number of devices: formulas in `N`, and the number itself, which a graph may give."""

import contextlib
import math
import re
from collections.abc import Iterable, Mapping
from typing import Any

from ddjax.errors import InputError
from ddjax.networks import TOPOLOGIES
from ddjax.networks.node_counts import count_nodes
from ddjax.networks.topology import alternating
from ddjax.registry import Argument
from ddjax.settings.fields import Field
from ddjax.settings.formulas import DEVICES, evaluate_formula, mentions_devices
from ddjax.settings.parameters import setting_fields
from ddjax.settings.record import Decision, Decisions, Origin, Record
from ddjax.settings.settings import Settings


def find_common_size(topologies: Iterable[str]) -> int | None:
    """Return the number of nodes that all files and objects among these topologies have; otherwise `None`."""
    sizes = set()
    for spec in topologies:
        with contextlib.suppress(InputError):  # reported if a run uses the graph
            sizes.add(count_nodes(spec))
    sizes.discard(None)
    return sizes.pop() if len(sizes) == 1 else None


def list_formulas(settings: Record) -> dict[str, str]:
    """Return name → text, for the settings that are formulas in `N`, or topologies with such arguments."""
    values = {
        field.name: getattr(settings, key) for key, field in setting_fields(settings).items() if field.takes_formula
    }
    formulas = {name: value for name, value in values.items() if mentions_devices(value)}
    if _has_formula(settings.topology):
        formulas["topology"] = settings.topology
    return formulas


def is_formula(name: str, value: Any) -> bool:
    """Return whether the value of a setting is a formula in `N`, or a topology with one."""
    if not mentions_devices(value):
        return False
    field = setting_fields(Settings).get(name)
    return _has_formula(value) if name == "topology" else field is not None and field.takes_formula


def compute_formulas(settings: Record, checks: bool = True) -> Decisions:
    """Yield the value of each formula in `N`; with `checks`, refuse a value that the setting cannot have.

    Raises:
      InputError: a formula is malformed, or gives no finite number. The message has the formula and `N`.
    """
    fields = {field.name: field for field in setting_fields(settings).values()}
    for name, text in list_formulas(settings).items():
        field = fields[name]
        fields["devices"].check(settings.devices)
        value: Any
        try:
            if name == "topology":
                value = _apply_to_topology(text, settings.devices)
                if checks:
                    TOPOLOGIES.parse(value)
            else:
                value = _apply_to_number(text, settings.devices, field)
                if checks:
                    field.check(value)
        except InputError as error:
            raise InputError(f"--{field.flag}={text} with N = {settings.devices}: {error}") from None
        yield name, Decision(value, Origin.FORMULA, f"{text} gives this with N = {settings.devices}")


def describe_formula(name: str, text: str, values: Mapping[int, Any]) -> str:
    """Say which value a formula has for each number of devices."""
    numbers = {
        count: re.sub(r"\d*\.\d{5,}(e-\d+)?", lambda x: f"{float(x[0]):.4g}", str(value))
        for count, value in values.items()
    }
    listed = ", ".join(f"{number} with N = {count}" for count, number in sorted(numbers.items()))
    field = setting_fields(Settings).get(name)
    return f"--{field.flag if field else name}={text} gives {listed}"


def _compute(text: str, devices: int) -> float:
    try:
        value = float(evaluate_formula(text, {DEVICES: float(devices)}))
    except SyntaxError:
        raise InputError(
            "a formula has only N, numbers, + - * / // **, sqrt, log, min and max, as in 0.01*sqrt(N)"
        ) from None
    except ArithmeticError, ValueError, TypeError:
        value = math.nan
    if not math.isfinite(value):
        raise InputError("the formula gives no finite number")
    return value


def _apply_to_number(text: str, devices: int, field: Field) -> float:
    exact = _compute(text, devices)
    value = round(exact) if field.kind is int else exact
    if value == 0 and field.zero_means:
        raise InputError(f"the formula gives {exact:g}, but 0 stands for {field.zero_means}")
    return value


def _split_topology(spec: str) -> list[tuple[str, Argument | None]]:
    """Split a specification into its parts and separators, each with the numeric argument for which it stands."""
    name, *texts = spec.split(":")
    if name not in TOPOLOGIES:
        return [(spec, None)]
    entry = TOPOLOGIES[name]
    if entry.build is alternating and texts:
        members = re.split(rf"(\+)(?=(?:{'|'.join(map(re.escape, TOPOLOGIES))})\b)", spec.partition(":")[2])
        return [(f"{name}:", None), *(part for member in members for part in _split_topology(member))]
    parts: list[tuple[str, Argument | None]] = [(name, None)]
    for place, text in enumerate(texts):
        argument = entry.arguments[place] if place < len(entry.arguments) else None
        parts += [(":", None), (text, argument if argument and argument.parse is not str else None)]
    return parts


def _has_formula(spec: str) -> bool:
    return mentions_devices(spec) and any(
        argument and mentions_devices(text) for text, argument in _split_topology(spec)
    )


def _apply_to_topology(spec: str, devices: int) -> str:
    texts = []
    for text, argument in _split_topology(spec):
        if argument and mentions_devices(text):
            value = _compute(text, devices)
            texts.append(str(round(value)) if _is_integer(argument) else repr(value))
        else:
            texts.append(text)
    return "".join(texts)


def _is_integer(argument: Argument) -> bool:
    """Return whether an argument is parsed as an integer; its bounds may exclude some of the tried values."""
    for text in ("1", "2", "4", "16"):
        with contextlib.suppress(ValueError):
            return isinstance(argument.parse(text), int)
    return False
