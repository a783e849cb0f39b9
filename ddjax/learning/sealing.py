"""The problem that an algorithm gets: it has no test set, and under differential privacy, it is sealed.

A sealed problem keeps the shapes of its private arrays, but only the DP-SGD step can read their values. It also holds
the key of the noise, which does not follow from any key that the algorithm gets. This prevents mistakes; Python cannot
stop code that looks for these values on purpose.
"""

import itertools
from typing import Any, NoReturn

import jax

from ddjax.backend.keys import convert_to_threefry
from ddjax.backend.mistakes import locate_caller
from ddjax.errors import InputError
from ddjax.learning.private_steps import mark_private_steps
from ddjax.types import Algorithm, Problem

_EXAMPLES = "only the steps of DP-SGD may read private examples; use public data, such as the reference set"
_REASONS = dict.fromkeys(("x", "y", "private_indices", "private_test"), _EXAMPLES)
_REASONS["protection"] = "the steps of DP-SGD own their noise, their sampling and their clipping"
LOSSES = "the training losses have no noise, so an algorithm must not use them"
HELD_OUT = "x_test", "y_test", "extra_test", "triggered_test", "new_devices"  # the fields that only evaluations read
_DIRECT_STREAM = 2**32 - 1  # the number of no device


def is_private(algorithm: Algorithm, problem: Problem) -> bool:
    """Return whether a run has a guarantee of differential privacy, so that only values with noise may end it."""
    return problem.protection is not None or algorithm.extras.get("has_client_privacy", False)


def refuse(reason: str) -> NoReturn:
    """Raise the `InputError` for code that would weaken the guarantee, and name the user's line."""
    raise InputError(": ".join(filter(None, [locate_caller(), f"with the privacy guarantee epsilon, {reason}"])))


class Sealed:
    """Stand-in for the array `like`, with its shape and dtype; any other use is refused for this `reason`."""

    def __init__(self, like: Any, reason: str, seal: _Seal | None = None):
        self._like = like
        self._reason = reason
        self._seal = seal

    def __getattr__(self, name: str) -> Any:
        """Return what describes the format of the array."""
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._like, name) if name in ("shape", "dtype", "ndim") else self._refuse()

    def __len__(self) -> int:
        return len(self._like)

    def _refuse(self, *arguments: Any, **options: Any) -> NoReturn:
        refuse(self._reason)


class Withheld:
    """What an algorithm finds in place of a test set; it holds no data, and refuses every use."""

    def __getattr__(self, name: str) -> Any:
        """Refuse, unless Python or JAX looks for a special attribute."""
        if name.startswith("_") or name in ("aval", "dimension_as_value"):
            raise AttributeError(name)
        self._refuse()

    def _refuse(self, *arguments: Any, **options: Any) -> NoReturn:
        text = (
            "an algorithm cannot read the test set or the examples of new devices; use the reference set, or the "
            "devices' local test sets in problem.private_test, which --private_test holds out"
        )
        raise InputError(": ".join(filter(None, [locate_caller(), text])))

    __len__ = _refuse


_BINARY = ["add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "matmul", "and", "or", "xor"]
_FURTHER = ["lt", "le", "gt", "ge", "eq", "ne", "neg", "abs", "getitem", "iter", "array", "jax_array"]
for _name in [*_BINARY, *(f"r{name}" for name in _BINARY), *_FURTHER]:
    setattr(Sealed, f"__{_name}__", Sealed._refuse)
    setattr(Withheld, f"__{_name}__", Withheld._refuse)
jax.tree_util.register_pytree_node(Withheld, lambda _: ((), None), lambda *_: Withheld())
Sealed._replace = Sealed._refuse  # type: ignore[attr-defined]
jax.tree_util.register_pytree_node(Sealed, Sealed._refuse, Sealed._refuse)  # so that JAX's functions refuse, too


class _Seal:
    """The arguments of `seal_problem`, the `stand_ins` for the private fields, and the numbers of `calls`."""

    def __init__(self, problem: Problem, key: Any, probe: Any):
        self.problem = problem
        self.key = key
        self.probe = probe
        self.calls = itertools.count()
        present = {name: value for name in _REASONS if (value := getattr(problem, name)) is not None}
        self.stand_ins: dict[str, Any] = {name: Sealed(value, _REASONS[name], self) for name, value in present.items()}


class _SealedProblem(Problem):
    """A problem whose private fields pass through JAX's transformations without being leaves."""

    def _replace(self, **changes: Any) -> Any:
        for name in sorted(changes.keys() & {*_REASONS, "private_counts"}):
            refuse(f"problem.{name} cannot be replaced, because the noise is calibrated for the run's own problem")
        return super()._replace(**changes)


def _flatten(problem: Any) -> tuple[list[Problem], _Seal]:
    seal = problem.x._seal
    removed: dict[str, Any] = dict.fromkeys(seal.stand_ins)
    return [Problem(*problem)._replace(**removed)], seal


def _unflatten(seal: _Seal, children: Any) -> _SealedProblem:
    return _SealedProblem(*children[0]._replace(**seal.stand_ins))


jax.tree_util.register_pytree_node(_SealedProblem, _flatten, _unflatten)


def hide_examples(problem: Problem, key: Any = None, probe: Any = None) -> Problem:
    """Return a problem whose private fields are `Sealed`; `seal_problem` describes the other arguments."""
    if isinstance(problem, _SealedProblem):
        return problem
    return _unflatten(_Seal(problem, key, probe), [problem])


def withhold_test_sets(problem: Problem) -> Problem:
    """Return the problem without the examples on which its devices are evaluated, apart from their local test sets."""
    withheld: dict[str, Any] = {name: Withheld() for name in HELD_OUT if getattr(problem, name) is not None}
    return problem._replace(**withheld)


def seal_problem(problem: Problem, key: jax.Array | None, probe: jax.Array | None = None) -> Problem:
    """Return the problem that an algorithm may see: without test sets and, with DP-SGD, without private examples.

    Args:
      problem: the whole problem.
      key: key of the noise and of the Poisson samples in this call of the algorithm; with `None`, it must not train.
      probe: number that is added to the training losses, so that a trace shows what depends on them. Only such a
        trace has the marks of `private_steps`.
    """
    problem = withhold_test_sets(problem)
    return problem if problem.protection is None else hide_examples(problem, key, probe)


def unseal_problem(problem: Problem) -> Problem:
    """Undo `hide_examples`; only the DP-SGD step may compute with the private arrays of the result."""
    if not (seal := _find_seal(problem)):
        return problem
    private = {name: getattr(seal.problem, name) for name in (*_REASONS, "private_counts")}
    return Problem(*problem)._replace(**private)


class PrivateCall:
    """One call of the local training with DP-SGD.

    Args:
      problem: the problem that the algorithm has passed.
      key: the algorithm's key. It has no say in the noise unless the problem is not sealed, as in a script that calls
        an algorithm itself, and so holds all data and keys anyway.

    Attributes:
      noise_key: key of the noise and of the Poisson samples, which no other call in the same trace gets.
    """

    def __init__(self, problem: Problem, key: jax.Array):
        seal = _find_seal(problem)
        if seal and seal.key is None:
            refuse("an algorithm may train only in `init` and in `round`, where its steps are counted")
        self._key = key
        self._probe = seal.probe if seal else None
        self._number = next(seal.calls) if seal else _DIRECT_STREAM
        self.noise_key = jax.random.fold_in(convert_to_threefry(seal.key if seal else key), self._number)

    def finish(self, trained: Any, phase: Any, steps: int, devices: range) -> tuple[Any, Any]:
        """Return the results of the call, in which each of the `devices` may have taken this many `steps`."""
        if self._probe is None:
            return trained, phase
        losses = phase.loss + 0 * jax.random.uniform(self._key)  # so that a `vmap` over keys alone shows, too
        (trained, phase), losses = mark_private_steps((trained, phase), losses, self._number, steps, devices)
        return trained, phase._replace(loss=losses + self._probe)


def _find_seal(problem: Problem) -> _Seal | None:
    protection: Any = problem.protection
    return protection._seal if isinstance(protection, Sealed) else None
