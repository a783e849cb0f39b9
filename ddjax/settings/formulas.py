"""The parser of formulas such as `0.01*sqrt(N)`, which may stand for a number in the settings."""

import ast
import math
import re
from collections.abc import Collection, Mapping
from typing import Any

DEVICES = "N"
_FUNCTIONS = {"sqrt": math.sqrt, "log": math.log, "min": min, "max": max}
_OPERATORS = ast.Add, ast.Sub, ast.Mult, ast.Div, ast.FloorDiv, ast.Pow, ast.USub
_ARITHMETIC = ast.Expression, ast.BinOp, ast.UnaryOp, ast.Call, ast.Load, *_OPERATORS
_LONGEST = 500  # characters; Python's parser fails on deeper nesting


def parse_formula(text: str, symbols: Collection[str]) -> ast.Expression:
    """Parse arithmetic on floats, `symbols` and `_FUNCTIONS`; raise `SyntaxError` for anything else."""
    if len(text) > _LONGEST:
        raise SyntaxError(text)
    tree = ast.parse(text.strip(), mode="eval")
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, int | float):
            node.value = float(node.value)  # a power of integers could take for ever
        elif not (isinstance(node, _ARITHMETIC) or getattr(node, "id", "") in (*symbols, *_FUNCTIONS)):
            raise SyntaxError(text)
    return tree


def evaluate_formula(text: str, values: Mapping[str, float]) -> Any:
    """Compute a formula of these symbols; the errors are those of `parse_formula` and of Python's arithmetic."""
    code = compile(parse_formula(text, values), "<formula>", "eval")
    return eval(code, {"__builtins__": _FUNCTIONS}, dict(values))


def mentions_devices(value: Any) -> bool:
    """Return whether a value is a plain text with the symbol `N`, and so is meant as a formula."""
    return type(value) is str and bool(re.search(rf"(?<![A-Za-z_]){DEVICES}\b", value))
