"""Hyperparameters of a study that are given as a formula of the problem's constants, or as a range to tune.

In a study with a target, a run has diverged when its error exceeds 10⁶ times the largest error of the first ten checks.
A run that starts near the optimum has a tiny initial error, which a healthy run can exceed by far.
"""

import ast
import contextlib
import functools
import inspect
import linecache
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from ddjax.backend.hashing.identity import Identity, identify
from ddjax.backend.mistakes import explain_mistakes
from ddjax.calls import read_signature
from ddjax.errors import InputError
from ddjax.experiments.construction.factory import OPTIONAL
from ddjax.settings.fields import Deferred, Field, Role
from ddjax.settings.formulas import evaluate_formula, parse_formula
from ddjax.settings.grids import split_formulas
from ddjax.sweeps.plan import LISTED, SweepRun

# Name in a formula → the name of the constant.
SYMBOLS = {
    "L": "smoothness",
    "mu": "strong_convexity",
    "L_global": "global_smoothness",
    "mu_global": "global_strong_convexity",
    "gap": "spectral_gap",
    "N": "devices",
    "P": "dimension",
    "omega": "omega",
}
# What a constant needs to be known, if not a convex problem.
_NEEDS = {
    "gap": "an algorithm with a graph",
    "P": "devices with one architecture",
    "omega": "an algorithm that sends parameters or gradients uncompressed, or with a single unbiased compressor such "
    "as unbiased_random_k",
}


class Rule(Deferred):
    """Formula or range, which stands for a number in the settings of a run until `formulas.apply_rules` is called.

    Attributes:
      bounds: the range to tune; `None` for a formula.
      symbols: the `SYMBOLS` that a formula needs.
      function: the formula, if it was given as a function.
    """

    bounds: tuple[float, float] | None = None
    symbols: Sequence[str] = ()
    function: Callable[..., Any] | None = None

    def evaluate(self, constants: Mapping[str, Any], positive: bool = True) -> float:
        """Compute a formula; raise `InputError` if a constant is unknown, or the result is not finite or `positive`."""
        for name in self.symbols:
            if constants.get(SYMBOLS[name]) is None:
                need = _NEEDS.get(name, "a linear model or a convex DeviceLoss")
                raise InputError(f"the formula {self} has {name}, which is known only for {need}")
        values = {name: float(constants[SYMBOLS[name]]) for name in self.symbols}
        result = math.nan
        with explain_mistakes(), contextlib.suppress(ArithmeticError, ValueError, TypeError):
            result = float(self._compute(values))
        if not math.isfinite(result) or (positive and result <= 0):
            kind = "positive" if positive else "finite"
            listed = "".join(f", {name} = {value:.4g}" for name, value in values.items())
            raise InputError(f"the formula {self} must give a {kind} number, but it gives {result:g}{listed}")
        return result

    def _compute(self, values: dict[str, float]) -> Any:
        if self.function:
            return self.function(**values)
        return evaluate_formula(self, values)


def is_tunable(field: Field) -> bool:
    """Return whether a setting is a number of the algorithm, which changes neither the program nor the objective."""
    return field.role is Role.HYPERPARAMETER and field.name not in (*OPTIONAL, "l1_penalty")


def takes_rule(name: str) -> bool:
    """Return whether a setting takes a formula or a range in any algorithm."""
    return name in LISTED and is_tunable(LISTED[name])


def read_rule(name: str, value: Any) -> Any:
    """Convert a formula or a range for the setting `name` into a `Rule`, and return any other value unchanged."""
    if LISTED[name].kind is not object:
        return _read_rule(name, value)
    with contextlib.suppress(InputError):  # other algorithms may take a text or a function under this name
        rule = _read_rule(name, value)
        if isinstance(rule, Rule) and (rule.symbols or not rule.function):
            return rule
    return value


def _read_rule(name: str, value: Any) -> Any:
    if inspect.isfunction(value.func if isinstance(value, functools.partial) else value):
        bound = getattr(value, "keywords", {})  # by a partial function
        parameters = [item for item in read_signature(value).parameters.values() if item.name not in bound]
        required = [item.name for item in parameters if item.default is item.empty]
        if {*required} <= SYMBOLS.keys():
            symbols = [item.name for item in parameters if item.name in SYMBOLS]
            rule = Rule(_describe_function(value, symbols))
            rule.symbols = symbols
            rule.function = value
            rule.identity = identify(value)
            return rule
        if len(required) > 1 or required[0].startswith(("L", "mu", "kappa")) or f"{name}_schedule" not in LISTED:
            raise InputError(f"a function for {name} takes some of {', '.join(SYMBOLS)}, but got {', '.join(required)}")
    if type(value) is not str:
        return value
    with contextlib.suppress(ValueError):
        float(value)
        return value
    rule = Rule(value.replace(", ", ","))
    with contextlib.suppress(ValueError, SyntaxError, OverflowError):
        if ":" not in value:
            rule.symbols = sorted(
                {getattr(node, "id", "") for node in ast.walk(parse_formula(value, SYMBOLS))} & {*SYMBOLS}
            )
            return rule
        low, high = map(float, value.split(":"))
        if 0 < low < high <= (LISTED[name].maximum or 1e300):
            rule.bounds = low, high
            return rule
    raise InputError(
        f"--{name} takes a number, a range LOW:HIGH of valid positive values, or a formula of {', '.join(SYMBOLS)} "
        f"in Python's notation, such as sqrt(mu)/(2*L**2); got {value!r}"
    )


def _describe_function(formula: Any, symbols: Sequence[str]) -> str:
    """Return the name of a function or the body of a lambda, with the numbers that it has captured or bound."""
    function = getattr(formula, "func", formula)
    arguments = getattr(formula, "args", ())
    code, text = function.__code__, function.__name__
    spans = [span for span in code.co_positions() if span[3]]
    if text == "<lambda>" and len({line for span in spans for line in span[:2]}) == 1:
        line = linecache.getline(code.co_filename, spans[0][0]).encode()
        text = line[min(span[2] for span in spans) : max(span[3] for span in spans)].decode(errors="replace")
    if text in ("", "<lambda>"):
        text = f"formula {identify(function).digest[:6]}"
    parameters = read_signature(function).parameters
    captured = {name: item.default for name, item in parameters.items() if name not in symbols}
    captured |= dict(zip(parameters, arguments, strict=False)) | getattr(formula, "keywords", {})
    captured |= inspect.getclosurevars(function).nonlocals
    return text.replace(", ", ",") + "".join(f" ({name}={x})" for name, x in captured.items() if _is_number(x))


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float | np.number) or (isinstance(value, np.ndarray | jax.Array) and not value.ndim)


def read_rules(lists: Mapping[str, Any]) -> dict[str, Any]:
    """Return setting → texts, with a `Rule` for each formula and each range."""
    return {
        name: [read_rule(name, text) for text in split_formulas(texts)] if takes_rule(name) else texts
        for name, texts in lists.items()
    }


def check_distinct(lists: Iterable[Mapping[str, Any]]) -> None:
    """Raise `InputError` if two functions in the results of `read_rules` have the same text."""
    identities: dict[str, Identity | None] = {}
    for rule in (text for part in lists for texts in part.values() for text in texts if isinstance(text, Rule)):
        if identities.setdefault(rule, rule.identity) != rule.identity:
            raise InputError(f"two different formulas are both called {rule}; give the functions different names")


def find_rules(run: SweepRun) -> dict[str, Rule]:
    """Return setting → rule for a run."""
    return {name: value for name, value in run.values.items() if isinstance(value, Rule)}
