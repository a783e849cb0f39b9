"""Hyperparameters of a study that are given as a formula of the problem's constants, or as a range to tune."""

import ast
import contextlib
import inspect
import linecache
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ddjax.backend.mistakes import explain_mistakes
from ddjax.errors import InputError
from ddjax.experiments.construction.factory import OPTIONAL
from ddjax.experiments.options.code_digests import fingerprint_contents
from ddjax.experiments.options.fields import Role
from ddjax.experiments.options.grids import split_list
from ddjax.experiments.sweeps.plan import LISTED, SweepRun

# Name in a formula → the column of `Study.runs`.
SYMBOLS = {
    "L": "smoothness",
    "mu": "strong_convexity",
    "L_global": "global_smoothness",
    "mu_global": "global_strong_convexity",
    "gap": "spectral_gap",
    "N": "devices",
}
_FUNCTIONS = {"sqrt": math.sqrt, "log": math.log, "min": min, "max": max}
_ARITHMETIC = ast.Expression, ast.BinOp, ast.UnaryOp, ast.Call, ast.Load, ast.Add, ast.Sub, ast.Mult, ast.Div, ast.Pow


class Rule(str):
    """Text that stands for a number in `SweepRun.values`.

    Attributes:
      bounds: the range to tune; `None` for a formula.
      symbols: the `SYMBOLS` that a formula needs.
      function: the formula, if it was given as a function.
      digest: hash of that function.
    """

    bounds: tuple[float, float] | None = None
    symbols: Sequence[str] = ()
    function: Callable[..., Any] | None = None
    digest = ""

    def evaluate(self, constants: Mapping[str, Any]) -> float:
        """Compute a formula; raise `InputError` if a constant is unknown, or the result is not a positive number."""
        if unknown := [name for name in self.symbols if constants.get(SYMBOLS[name]) is None]:
            need = "an algorithm with a graph" if unknown[0] == "gap" else "a linear model or a convex DeviceLoss"
            raise InputError(f"the formula {self} has {unknown[0]}, which is known only for {need}")
        values, result = {name: float(constants[SYMBOLS[name]]) for name in self.symbols}, math.nan
        with explain_mistakes(), contextlib.suppress(ArithmeticError, ValueError, TypeError):
            code = None if self.function else compile(_parse_formula(self), "<formula>", "eval")
            result = float(eval(code, {"__builtins__": _FUNCTIONS}, values) if code else self.function(**values))  # type: ignore[misc]
        if not 0 < result < math.inf:
            listed = "".join(f", {name} = {value:.4g}" for name, value in values.items())
            raise InputError(f"the formula {self} must give a positive number, but it gives {result:g}{listed}")
        return result


def _parse_formula(text: str) -> ast.Expression:
    """Parse arithmetic on floats, `SYMBOLS` and `_FUNCTIONS`; raise `SyntaxError` for anything else."""
    for node in ast.walk(tree := ast.parse(text.strip(), mode="eval")):
        if isinstance(node, ast.Constant) and isinstance(node.value, int | float):
            node.value = float(node.value)  # a power of integers could take for ever
        elif not (isinstance(node, (*_ARITHMETIC, ast.USub)) or getattr(node, "id", "") in (*SYMBOLS, *_FUNCTIONS)):
            raise SyntaxError(text)
    return tree


def takes_rule(name: str) -> bool:
    """Return whether a setting is a number of the algorithm, which changes neither the program nor the objective."""
    return name in LISTED and LISTED[name].role is Role.HYPERPARAMETER and name not in (*OPTIONAL, "l1_penalty")


def read_rule(name: str, value: Any) -> Any:
    """Convert a formula or a range for the setting `name` into a `Rule`, and return any other value unchanged."""
    if inspect.isfunction(value):
        parameters = inspect.signature(value).parameters.values()
        symbols = [item.name for item in parameters if item.default is item.empty]
        if {*symbols} <= SYMBOLS.keys():
            rule = Rule(_describe_function(value))
            rule.symbols, rule.function, rule.digest = symbols, value, fingerprint_contents(value)
            return rule
        if len(symbols) > 1 or symbols[0].startswith(("L", "mu", "kappa")) or f"{name}_schedule" not in LISTED:
            raise InputError(f"a function for {name} takes some of {', '.join(SYMBOLS)}, but got {', '.join(symbols)}")
    if type(value) is not str:
        return value
    with contextlib.suppress(ValueError):
        float(value)
        return value
    rule = Rule(value.replace(", ", ","))
    with contextlib.suppress(ValueError, SyntaxError, OverflowError):
        if ":" not in value:
            rule.symbols = sorted({getattr(node, "id", "") for node in ast.walk(_parse_formula(value))} & {*SYMBOLS})
            return rule
        low, high = map(float, value.split(":"))
        if 0 < low < high <= (LISTED[name].maximum or 1e300):
            rule.bounds = low, high
            return rule
    raise InputError(
        f"--{name} takes a number, a range LOW:HIGH of valid positive values, or a formula of {', '.join(SYMBOLS)} "
        f"in Python's notation, such as sqrt(mu)/(2*L**2); got {value!r}"
    )


def _describe_function(function: Any) -> str:
    """Return the name of a function or the body of a lambda, with the numbers that it has captured."""
    code, text = function.__code__, function.__name__
    spans = [span for span in code.co_positions() if span[3]]
    if text == "<lambda>" and len({line for span in spans for line in span[:2]}) == 1:
        line = linecache.getline(code.co_filename, spans[0][0]).encode()
        text = line[min(span[2] for span in spans) : max(span[3] for span in spans)].decode(errors="replace")
    if text in ("", "<lambda>"):
        text = f"formula {fingerprint_contents(function)[:6]}"
    captured = {name: item.default for name, item in inspect.signature(function).parameters.items()}
    captured |= inspect.getclosurevars(function).nonlocals
    return text.replace(", ", ",") + "".join(
        f" ({name}={x})" for name, x in captured.items() if isinstance(x, int | float)
    )


def _split_formulas(values: Any) -> list[Any]:
    """Split a list as `split_list` does, but not within parentheses."""
    texts: list[Any] = []
    for text in split_list(values):
        is_open = texts and type(texts[-1]) is str and texts[-1].count("(") > texts[-1].count(")")
        texts.append(f"{texts.pop()},{text}" if is_open else text)
    return texts


class StandIns:
    """Distinct numbers that take the place of rules while a study is planned as a sweep."""

    def __init__(self) -> None:
        self._rules: dict[float, Rule] = {}

    def insert(self, lists: Mapping[str, Any]) -> dict[str, Any]:
        """Return setting → texts, with a number for each rule."""
        return {
            name: [self._choose_number(read_rule(name, text)) for text in _split_formulas(texts)]
            if takes_rule(name)
            else texts
            for name, texts in lists.items()
        }

    def _choose_number(self, text: str) -> str:
        if not isinstance(text, Rule):
            return text
        number = next(
            (number for number, rule in self._rules.items() if rule == text), 1 / (math.pi + len(self._rules))
        )
        if self._rules.setdefault(number, text).digest != text.digest:
            raise InputError(f"two different formulas are both called {text}; give the functions different names")
        return str(number)

    def remove(self, run: SweepRun) -> SweepRun:
        """Put the rules into the label and the values of a run; its settings keep the numbers until it is executed."""
        for name, number in run.values.items():
            if rule := self._rules.get(number):
                run = run._replace(label=run.label.replace(str(number), rule), values=run.values | {name: rule})
        return run


def find_rules(run: SweepRun) -> dict[str, Rule]:
    """Return setting → rule for a run."""
    return {name: value for name, value in run.values.items() if isinstance(value, Rule)}
