"""Fingerprints of traced functions and of arrays, which are equal across processes and processors.

A hash cannot tolerate rounding, and arrays such as orthogonal weights differ in their last bits between processors.
Floating-point arrays therefore enter a fingerprint through a few random projections, and all else through a hash.

A fingerprint hashes the jaxpr, not the lowered text. The text depends on the platform and on the names of functions,
and has every bit of each constant.
"""

import hashlib
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend.unstable import (
    Jaxpr,
    JaxprEqn,
    is_literal,
    is_program,
    list_inner_programs,
    open_program,
)

_PROJECTIONS = 4
_ROW = 4093  # values that are projected at a time
_SINGLE_TOLERANCE = 2e-5  # relative to the typical value of an array
_DOUBLE_TOLERANCE = 1e-11


class Fingerprint(NamedTuple):
    """Summary of what a function computes, or of what arrays contain.

    Attributes:
      digest: hash of the operations, shapes, dtypes, scalars and integer arrays.
      projections: random projections of the floating-point arrays, in units of the tolerated rounding error.
      is_complete: whether the trace shows the whole computation, which a call of Python on the host prevents.
    """

    digest: str
    projections: Sequence[float] = ()
    is_complete: bool = True

    def matches(self, stored: Sequence[Any]) -> bool:
        """Return whether a fingerprint, which may come from JSON, equals this one apart from rounding."""
        digest, projections, _ = stored
        return digest == self.digest and np.allclose(projections, self.projections, rtol=0, atol=1)


def fingerprint_function(function: Callable, *arguments: Any, note: Any = None) -> Fingerprint:
    """Trace a function for the shapes of its `arguments`; the text of the `note` is hashed too."""
    # The new function has no earlier trace, which could stem from other values of global variables.
    program, results = jax.make_jaxpr(lambda *arguments: function(*arguments), return_shape=True)(*arguments)
    hasher = _Hasher()
    hasher.add_text(note, [jax.tree_util.keystr(path) for path, _ in jax.tree.leaves_with_path(results)])
    hasher.add_program(program)
    return hasher.finish()


def fingerprint_arrays(arrays: Mapping[str, Any]) -> Fingerprint:
    """Return the fingerprint of named arrays."""
    hasher = _Hasher()
    for name in sorted(arrays):
        hasher.add_text(name)
        hasher.add_array(arrays[name])
    return hasher.finish()


def join_fingerprints(fingerprints: Iterable[Fingerprint]) -> Fingerprint:
    """Combine fingerprints into one that changes with each of them; repetitions do not count."""
    distinct = {str(fingerprint): fingerprint for fingerprint in fingerprints}
    digests, projections, completeness = zip(*distinct.values(), strict=True)
    return Fingerprint(hash_text(digests), [value for part in projections for value in part], all(completeness))


def hash_text(value: Any) -> str:
    """Return twelve hexadecimal digits that stand for the text of a value."""
    return hashlib.sha256(str(value).encode()).hexdigest()[:12]


class _Hasher:
    """Accumulator of one fingerprint."""

    def __init__(self) -> None:
        self._hash = hashlib.sha256()
        self._random = np.random.RandomState(0)  # whose numbers NumPy never changes
        self._projections: list[np.ndarray] = []
        self._is_complete = True

    def finish(self) -> Fingerprint:
        projections = []
        if self._projections:
            total = np.sum(self._projections, 0) / math.sqrt(len(self._projections))
            projections = total.round(2).tolist()
        return Fingerprint(self._hash.hexdigest()[:12], projections, self._is_complete)

    def add_text(self, *values: Any) -> None:
        self._hash.update(re.sub(r" at 0x\w+", "", repr(values)).encode())

    def add_array(self, value: Any) -> None:
        if isinstance(value, jax.Array) and jnp.issubdtype(value.dtype, jax.dtypes.prng_key):
            value = jax.random.key_data(value)
        array = np.asarray(value)
        self.add_text(array.dtype.name, array.shape)
        if not jnp.issubdtype(array.dtype, jnp.floating) or not array.size:
            self._hash.update(array.tobytes())
        elif array.size == 1:
            self.add_text(f"{array.item():.12g}")
        else:
            self._project(array.ravel())

    def _project(self, values: np.ndarray) -> None:
        rows = np.split(values, range(_ROW, len(values), _ROW))
        directions = self._random.normal(size=(len(rows[0]), _PROJECTIONS))
        total = np.zeros(_PROJECTIONS)
        for row in rows:
            row = row.astype(float)
            is_finite = np.isfinite(row)
            self.add_text(np.flatnonzero(~is_finite).tolist(), row[~is_finite].tolist())
            row[~is_finite] = 0
            # On a logarithmic scale, huge values, as in an attention mask, cannot hide a change of the others.
            scale = np.quantile(abs(row[row != 0]), 0.25) if row.any() else 1.0
            factors, offsets = self._random.normal(size=(2, _PROJECTIONS))
            total += factors * (np.arcsinh(row / scale) @ directions[: len(row)]) / math.sqrt(len(row))
            total += offsets * math.log(scale)
        tolerance = _DOUBLE_TOLERANCE if values.dtype == np.float64 else _SINGLE_TOLERANCE
        self._projections.append(total / math.sqrt(len(rows)) / tolerance)

    def add_program(self, traced: Any) -> None:
        program = open_program(traced)
        constants = dict(zip(program.constvars, getattr(traced, "consts", ()), strict=False))
        inputs = [variable for variable in (*program.constvars, *program.invars) if variable not in constants]
        numbers = {variable: number for number, variable in enumerate(inputs)}

        def add_variables(variables: Sequence[Any]) -> None:
            for variable in variables:
                self.add_text(getattr(variable.aval, "shape", ()), str(getattr(variable.aval, "dtype", "")))
                if is_literal(variable):
                    self.add_array(variable.val)
                    continue
                if variable in constants:
                    self.add_array(constants.pop(variable))
                self.add_text(numbers.setdefault(variable, len(numbers)))

        for equation in _list_needed_equations(program):
            self.add_text(equation.primitive.name)
            add_variables([*equation.invars, *equation.outvars])
            self._add_parameters(equation)
        add_variables(program.outvars)

    def _add_parameters(self, equation: JaxprEqn) -> None:
        # Beside a body, a function is a rule for derivatives, which a traced gradient covers. The `impl` of a random
        # generator shows in the dtype of its keys.
        may_call_python = not list_inner_programs(equation.params) and "impl" not in equation.params
        for name, parameter in sorted(equation.params.items()):
            if name == "name" or re.search("sharding|mesh|device", name):
                continue
            self.add_text(name)
            for value in parameter if isinstance(parameter, tuple | list) else [parameter]:
                if is_program(value):
                    self.add_program(value)
                elif isinstance(value, np.ndarray | jax.Array):
                    self.add_array(value)
                elif not _is_function(value):
                    self.add_text(value)
                elif may_call_python:
                    self._is_complete = False


def _is_function(value: Any) -> bool:
    return (callable(value) and not isinstance(value, type)) or hasattr(value, "call_wrapped")


def _list_needed_equations(program: Jaxpr) -> list[JaxprEqn]:
    """Leave out the equations on which no result depends, such as those of `jax.debug.print`."""
    needed = {variable for variable in program.outvars if not is_literal(variable)}
    equations = []
    for equation in reversed(program.eqns):
        has_effect = equation.effects and not equation.primitive.name.startswith("debug_")
        if has_effect or not needed.isdisjoint(equation.outvars):
            needed.update(variable for variable in equation.invars if not is_literal(variable))
            equations.append(equation)
    return equations[::-1]
