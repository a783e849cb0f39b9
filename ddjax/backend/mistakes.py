"""Error messages that explain the typical mistakes of PyTorch users in JAX-traced code."""

import contextlib
import functools
import importlib.util
import itertools
import linecache
import os
import re
import sysconfig
import traceback
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from pathlib import Path
from types import FrameType
from typing import Any

import jax
import numpy as np

from ddjax.backend.eager import is_eager
from ddjax.backend.unstable import is_literal, list_constants, list_inner_programs, open_program
from ddjax.errors import InputError

_LIBRARIES = (str(Path(__file__).parents[1]), *{sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")})
_UNKNOWN = "JAX compiles this code before the values of arrays are known"
_PYTORCH = "PyTorch cannot compute with JAX's arrays; use jax.numpy, jax.nn and optax.losses, such as "
# Patterns in the type and the text of an error, and what to tell the user. The first match counts.
_ADVICE = {
    r"TracerBool": f"Python cannot branch on an array, because {_UNKNOWN}; write jnp.where(condition, a, b), and "
    "jnp.minimum or jnp.maximum in place of min and max",
    r"(?i)torch|must be (a )?Tensor|'int' object is not callable": _PYTORCH + "optax.losses.kl_divergence",
    r"TracerArrayConversion": f"NumPy cannot compute with this array, because {_UNKNOWN}; use jax.numpy",
    r"TracerInteger|Concretization|format string passed to \w*Tracer": "this array cannot become a Python number, "
    f"because {_UNKNOWN}; keep it as an array, or run with --debug to look at it",
    r"NonConcreteBoolean": "a Boolean index would give an array of unknown length; use jnp.where(mask, x, 0), or "
    "x.mean(where=mask)",
    r"unsupported operand.*'dict'|multiply sequence|bad operand type.*'dict'|requires ndarray.*dict|dict' object has": (
        "parameters are nested dictionaries of arrays; use add, subtract, scale, weighted_sum, norms or "
        "flatten_stacked from ddjax.stacked"
    ),
    r"KeyError: \d+$|'str' object has no attribute": "parameters are nested dictionaries of arrays, and the clients "
    "are the first axis of each array; flatten_stacked from ddjax.stacked gives a matrix with a row per client",
    r"unsupported operand.*'(function|functools.partial)'": "this value is a function; the setting learning_rate is a "
    "schedule, so give the hook the parameter `round`, and call learning_rate(round)",
    r"ZeroDivisionError": "this divides by zero, as it does if an algorithm reads the reference set under "
    "--reference_dataset=none",
    r"immutable|item assignment": "JAX's arrays cannot be changed in place; write x = x.at[index].set(value)",
    r"has no attribute '?(detach|clone|numpy|cpu|to|float|unsqueeze|backward|norm|abs|pow|exp|log|softmax|clamp)\b"
    r"|keyword argument '(dim|keepdim)'": "this is a JAX array, which has the interface of NumPy; use the functions of "
    "jax.numpy, axis in place of dim, and jax.lax.stop_gradient in place of detach",
    r"UnexpectedTracer|unhashable type: '\w*Tracer": "an array cannot be kept in a Python variable or dictionary; keep "
    "it in the state that the hook init creates",
}
_USERS_RANK_PROMOTION: ContextVar[str] = ContextVar("rank_promotion", default="")


@contextlib.contextmanager
def allow_rank_promotion() -> Iterator[None]:
    """Let ddjax's code in the `with` block broadcast between ranks, whatever `jax_numpy_rank_promotion` is."""
    mode = jax.numpy_rank_promotion.value
    users_mode = _USERS_RANK_PROMOTION.get() if mode == "allow" else mode  # blocks may be nested
    with _USERS_RANK_PROMOTION.set(users_mode), jax.numpy_rank_promotion("allow"):
        yield


@contextlib.contextmanager
def restore_rank_promotion(function: Callable | None = None) -> Iterator[None]:
    """Let the user's option hold again in the `with` block, unless that calls a `function` of ddjax itself."""
    is_builtin = str(getattr(function, "__module__", "")).startswith("ddjax.")
    mode = _USERS_RANK_PROMOTION.get()
    with jax.numpy_rank_promotion(mode) if mode and not is_builtin else contextlib.nullcontext():
        yield


def is_users_file(path: str) -> bool:
    """Return whether `path` is a user's file, rather than part of ddjax, Python or an installed package."""
    return not (path.startswith((*_LIBRARIES, "<frozen")) or is_installed_file(path))


@functools.lru_cache(maxsize=4096)
def is_installed_file(path: str) -> bool:
    """Return whether a file belongs to an installed package, which on a cluster may lie in any folder."""
    file = Path(path)
    if not {"site-packages", "dist-packages"}.isdisjoint(file.parts) or path.startswith(_find_dependencies()):
        return True
    return file.is_absolute() and any(part.name in _list_installed(part.parent) for part in (file, *file.parents))


@functools.cache
def _find_dependencies() -> tuple[str, ...]:
    specs = map(importlib.util.find_spec, ("jax", "jaxlib", "flax", "optax", "numpy"))
    return tuple(os.path.join(Path(spec.origin).parent, "") for spec in specs if spec and spec.origin)


@functools.cache
def _list_installed(folder: Path) -> set[str]:
    """Return the packages and modules that an installer has recorded in a folder."""
    with contextlib.suppress(OSError):
        records = [path.read_text("utf-8", "replace") for path in folder.glob("*.dist-info/RECORD")]
        return {*re.findall(r"^[^/,\n]+", "\n".join(records), re.MULTILINE)}
    return set()


def locate_function(function: Callable) -> str:
    """Return the file and the line at which a function is defined, for an error message."""
    code = getattr(getattr(function, "func", function), "__code__", None)
    return f"{Path(code.co_filename).name}, line {code.co_firstlineno}" if code else repr(function)


def find_users_frames(error: BaseException) -> list[tuple[FrameType, int]]:
    """List `(frame, line number)` for each frame of user code in an error's traceback, outermost first."""
    frames = traceback.walk_tb(error.__traceback__)
    return [(frame, line) for frame, line in frames if is_users_file(frame.f_code.co_filename)]


def locate_caller() -> str:
    """Return the innermost line of a user's code on the call stack; empty if there is none."""
    places = ((frame.f_code.co_filename, line) for frame, line in traceback.walk_stack(None))
    return next((quote_line(path, line) for path, line in places if is_users_file(path)), "")


def quote_line(path: str, line: int) -> str:
    """Format a source line for an error message, with its file name, line number and code."""
    code = linecache.getline(path, line).strip()
    return f"{Path(path).name}, line {line}" + (f", `{code}`" if code else "")


@contextlib.contextmanager
def explain_mistakes(*special: tuple[str, str]) -> Iterator[None]:
    """Turn an error in a user's code into an `InputError` that names the line, the cause and what to write instead.

    If compilation is switched off, the original error is raised instead, with the explanation added as a note.
    `special` has pairs of a pattern and an advice that precede the general ones.
    """
    try:
        yield
    except InputError as error:
        vars(error).pop("__notes__", None)  # JAX's note on its hidden frames
        raise
    except Exception as error:
        if not (frames := find_users_frames(error)):
            raise
        frame, line = frames[-1]
        place = quote_line(frame.f_code.co_filename, line)
        text = str(error).strip().partition("\n")[0]
        in_torch = any("/torch/" in entry.filename for entry in traceback.extract_tb(error.__traceback__))
        library = "torch" if in_torch else ""
        symptoms = f"{library} {type(error).__name__}: {text}"
        advice = _explain_loop(frames) or next(
            (a for pattern, a in (*special, *_ADVICE.items()) if re.search(pattern, symptoms)), ""
        )
        if is_eager():
            error.add_note(f"{place}: {advice}" if advice else place)
            raise
        advice = advice or f"{type(error).__name__}: {text[:300]}; --debug shows the traceback"
        raise InputError(f"{place}: {advice}") from error


def _explain_loop(frames: list[tuple[FrameType, int]]) -> str:
    """Explain a loop over a named tuple that holds all clients, if the failing function has one before the error."""
    for frame, last in frames:
        code = frame.f_code
        source = "".join(linecache.getline(code.co_filename, line) for line in range(code.co_firstlineno, last + 1))
        for name in re.findall(r"\bfor .+? in (?:\w+\()?(\w+)\b(?![.\[(])", source):
            if type(frame.f_locals.get(name)).__name__ in ("Clients", "Uploads"):
                return (
                    f"`{name}` is not a list; each of its fields has a row per client, so compute with whole arrays, "
                    f"such as {name}.examples, or map a function over their rows with jax.vmap"
                )
    return ""


def check_repeatable(first: Any, second: Any) -> None:
    """Raise `InputError` if a function is impure, that is, if two of its traces differ."""
    constants = zip(open_program(first).constvars, list_constants(first), list_constants(second), strict=False)
    changed = {variable for variable, a, b in constants if not _is_equal(a, b)}
    if (place := _locate_difference(open_program(first), open_program(second), changed)) is not None:
        raise InputError(
            f"{place or 'your code'}: this computes something else on a second call, as np.random or a Python counter "
            "does, but JAX compiles it once, so all rounds would get the same value; give the hook the parameter `key` "
            "for jax.random, or `round`, or keep the value in the state that the hook init creates; a protocol, a rule "
            "or a method has net.key() and s.round"
        )


def _locate_difference(first: Any, second: Any, changed: set) -> str | None:
    """Return the user's line at which two jaxprs first differ; empty if the line is unknown, `None` if they agree."""
    for a, b in itertools.zip_longest(first.eqns, second.eqns):
        if a is None or b is None or a.primitive is not b.primitive:
            return locate_equation(a or b)
        differs = [
            not _is_equal(x.val, getattr(y, "val", None)) if is_literal(x) else x in changed
            for x, y in zip(a.invars, b.invars, strict=False)
        ]
        for inner, twin in zip(list_inner_programs(a.params), list_inner_programs(b.params), strict=False):
            passed = {variable for variable, flag in zip(inner.invars, differs, strict=False) if flag}
            if (inner is not twin or passed) and (place := _locate_difference(inner, twin, passed)) is not None:
                return (locate_equation(a) or place) if inner is twin else (place or locate_equation(a))
        if any(differs) or _select_numbers(a.params) != _select_numbers(b.params):
            return locate_equation(a)
    return None


def _select_numbers(params: dict[str, Any]) -> str:
    """Format the parameters of an equation that are numbers or tuples of numbers, such as an exponent or a slice."""
    parts = [value if isinstance(value, tuple) else (value,) for value in params.values()]
    return repr([item for part in parts for item in part if isinstance(item, int | float)])


def locate_equation(equation: Any) -> str:
    """Return the line of a user's code that made an equation of a jaxpr; empty if there is none."""
    frames = equation.source_info.traceback.frames if equation.source_info.traceback else []
    inside = itertools.takewhile(lambda frame: not frame.function_name.endswith("._trace"), frames)
    return next((quote_line(frame.file_name, frame.line_num) for frame in inside if is_users_file(frame.file_name)), "")


def _is_equal(a: Any, b: Any) -> bool:
    if a is b or b is None:
        return a is b
    arrays = [
        jax.random.key_data(x) if jax.dtypes.issubdtype(jax.typeof(x).dtype, jax.dtypes.prng_key) else x for x in (a, b)
    ]
    return np.asarray(arrays[0]).tobytes() == np.asarray(arrays[1]).tobytes()
