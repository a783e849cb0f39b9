"""What a traced program says about the values of its arrays: which are constant, which are 0, and which are equal."""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import unstable
from ddjax.backend.unstable import Jaxpr, JaxprEqn
from ddjax.extensions.message_check import maps
from ddjax.extensions.message_check.maps import REARRANGING, Map, Shape

_LONGEST_DERIVATION = 100  # of a constant, which is computed recursively
_ANY_NUMBER = np.ones(2, bool)


@dataclasses.dataclass(eq=False)
class Term:
    """An array as an expression; integer and Boolean arrays that are computed in the same way share their term.

    Attributes:
      shape: shape of the array.
      equation: the equation that computes it; `None` for a given constant, and for an array of unknown origin.
      operands: the terms of that equation's operands.
      result: which of its results the array is.
      depth: number of steps in which the array follows from given constants; `None` if it does not.
      value: the array, once it is known.
      is_nonzero: a map with one channel of the entries that can differ from 0, if the caller has found one.
      symbol: the number of its first entry among all unknown indices; 0 until it is used as an index.
    """

    shape: Shape
    equation: Any = None
    operands: Sequence[Term] = ()
    result: int = 0
    depth: int | None = None
    value: Any = None
    is_nonzero: Map = None
    symbol: int = 0

    @property
    def name(self) -> str:
        """Name of the primitive that computes the array; empty if there is none."""
        return self.equation.primitive.name if self.equation else ""

    def assume(self, value: Any) -> Term:
        """Let the term stand for a constant, and return it."""
        self.equation = None
        self.depth = 0
        self.value = value
        return self

    def rearrange(self, x: Map) -> Map:
        """Follow a map of the operand through this term's primitive, which is one of `REARRANGING`."""
        return maps.rearrange(self.name, self.equation.params, x, self.operands[0].shape, self.shape)


class Terms:
    """The terms of a `program`."""

    def __init__(self, program: Jaxpr):
        self._program = program
        self._shared: dict[tuple, Term] = {}
        self._symbols = 1
        self.find_zeros = functools.cache(self._find_zeros)

    def make_constant(self, value: Any) -> Term:
        """Return the term of a literal, or of an array that the program closes over."""
        term = Term(np.shape(value))
        if unstable.is_tracer(value) or jnp.issubdtype(jnp.result_type(value), jax.dtypes.prng_key):
            return term
        term.assume(value)
        return term if term.shape else self._shared.setdefault((str(value), jnp.result_type(value)), term)

    def make_result(self, equation: JaxprEqn, operands: Sequence[Term], result: int) -> Term:
        """Return the term of one result of an equation."""
        aval: Any = equation.outvars[result].aval
        term = Term(getattr(aval, "shape", ()), equation, operands, result)
        name = equation.primitive.name
        # A dry run has made-up keys and stand-ins, which say nothing about the values of a real run.
        if name in ("name", "random_seed") or equation.effects or not (operands or name == "iota"):
            return Term(term.shape)
        depths = [x.depth for x in operands if x.depth is not None and x.depth < _LONGEST_DERIVATION]
        if len(depths) == len(operands) and not jnp.issubdtype(aval.dtype, jax.dtypes.prng_key):
            term.depth = 1 + max(depths, default=0)
        if jnp.issubdtype(aval.dtype, jnp.inexact):
            return term
        return self._shared.setdefault((name, str(equation.params), result, *operands), term)

    def evaluate(self, term: Term) -> np.ndarray:
        """Compute a constant, even if the caller is tracing or debugging."""
        if term.value is None:
            variables = zip(term.equation.invars, term.operands, strict=True)
            values = {x: self.evaluate(operand) for x, operand in variables if not unstable.is_literal(x)}
            with unstable.eval_context(), jax.disable_jit(False), jax.debug_nans(False):
                term.value = unstable.evaluate_equation(self._program, term.equation, values)[term.result]
        return np.asarray(term.value)

    def _find_zeros(self, term: Term) -> Map:
        """Return a map with two channels: whether an entry can be 0, and whether it can be another number."""
        if term.is_nonzero is not None:
            return np.concatenate([np.ones_like(term.is_nonzero), term.is_nonzero], -1)
        if term.name in REARRANGING:
            zeros = term.rearrange(self.find_zeros(term.operands[0]))
            return zeros | [True, False] if self._may_round(term) else zeros
        if term.depth is not None and all(term.shape):
            is_zero = maps.compact(self.evaluate(term)[..., None] == 0)
            return np.concatenate([is_zero, ~is_zero], -1)
        if term.name in ("mul", "and", "div"):
            factors = term.operands[: 1 if term.name == "div" else 2]
            zeros = functools.reduce(np.minimum, maps.align(*map(self.find_zeros, factors))) | [True, False]
        elif term.name == "select_n" and len(term.operands) == 3:
            condition, if_false, if_true = maps.align(*map(self.find_zeros, term.operands))
            zeros = (condition[..., :1] & if_false) | (condition[..., 1:] & if_true)
        else:
            zeros = _ANY_NUMBER
        return zeros.reshape((1,) * (len(term.shape) + 1 - zeros.ndim) + zeros.shape)

    @staticmethod
    def _may_round(term: Term) -> bool:
        return term.name == "convert_element_type" and term.equation.invars[0].aval.dtype != bool

    def find_positions(self, term: Term, needs_symbols: bool) -> Map:
        """Return a map with one channel that holds the values of an index.

        Unknown values are infinite or, if the caller `needs_symbols`, distinct multiples of `SYMBOL`.
        """
        operands = term.operands
        if term.name in REARRANGING and not jnp.issubdtype(term.equation.invars[0].aval.dtype, jnp.inexact):
            return term.rearrange(self.find_positions(operands[0], needs_symbols))
        if term.depth is not None:
            return maps.compact(self.evaluate(term)[..., None].astype(float))
        if term.name == "concatenate" and (axis := term.equation.params["dimension"]) == len(term.shape) - 1:
            parts = [self.find_positions(x, needs_symbols) for x in operands]
            return maps.concatenate(parts, [x.shape[axis] for x in operands], axis)
        if self._wraps_index(term):
            return self.find_positions(operands[1], needs_symbols)
        if not needs_symbols:
            return np.full((1,) * (len(term.shape) + 1), np.inf)
        size = int(np.prod(term.shape))
        if not term.symbol:
            term.symbol = self._symbols
            self._symbols += size
        return maps.SYMBOL * (term.symbol + np.arange(size, dtype=float)).reshape(*term.shape, 1)

    def _wraps_index(self, term: Term) -> bool:
        """Return whether a term is `where(i < 0, i + length, i)`, which JAX puts in front of each index."""
        if [term.name, *(x.name for x in term.operands[::2])] != ["select_n", "lt", "add"]:
            return False
        condition, index, wrapped = term.operands
        is_bound_zero = not self.find_zeros(condition.operands[1])[..., 1].any()
        return is_bound_zero and condition.operands[0] is index is wrapped.operands[0]

    def forget_shared(self) -> None:
        """Let later arrays have other values than earlier ones, as in the next round."""
        self._shared.clear()


def find_inverted(index: Term) -> Term | None:
    """Return the array whose `argsort` an index is, apart from its shape and its negative entries; or `None`."""
    while index.name in REARRANGING or (index.name == "select_n" and index.operands[0].name == "lt"):
        index = index.operands[index.name == "select_n"]
    is_argsort = index.name == "sort" and index.result == 1 and index.operands[1].name == "iota"
    return index.operands[0] if is_argsort and len(index.shape) == 1 else None
