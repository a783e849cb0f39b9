"""Frozen parameters: constants of a model, which all devices share and no algorithm sees."""

import fnmatch
import functools
import hashlib
from collections.abc import Callable, Collection, Mapping
from typing import Any

import jax
import numpy as np
from flax import nnx

from ddjax.backend.hashing.fingerprints import Fingerprint, fingerprint_arrays
from ddjax.backend.memo import count_constants
from ddjax.calls import read_signature
from ddjax.errors import InputError
from ddjax.types import PyTree

Path = tuple[Any, ...]
Predicate = Callable[[Path, nnx.Variable], bool]


class FrozenParameters:
    """Values of the frozen parameters of one model; two instances are equal if their values are.

    Attributes:
      arrays: name → array, with the names of `by_name`.
      digest: hash of the names and the values.
    """

    def __init__(self, arrays: Mapping[str, Any]):
        self.arrays = {name: np.asarray(arrays[name]) for name in sorted(arrays)}
        checksum = hashlib.blake2b(digest_size=8)
        for name, array in self.arrays.items():
            checksum.update(f"{name} {array.shape} {array.dtype}".encode())
            checksum.update(array.tobytes())
        self.digest = checksum.hexdigest()
        # All programs share this copy. An array that is made under a mesh could not be used under another one.
        with jax.sharding.use_abstract_mesh(jax.sharding.AbstractMesh((), ())), jax.ensure_compile_time_eval():
            self._constants = jax.device_put(self.arrays)
        count_constants(self.digest, sum(array.nbytes for array in self.arrays.values()))

    @functools.cached_property
    def fingerprint(self) -> Fingerprint:
        """Summary of the names and the values that, unlike the digest, tolerates rounding."""
        return fingerprint_arrays(self.arrays)

    def __hash__(self) -> int:
        return hash(self.digest)

    def __eq__(self, frozen: object) -> bool:
        return isinstance(frozen, FrozenParameters) and frozen.digest == self.digest

    def remove_from(self, params: dict, path: Path = ()) -> dict:
        """Return the nested dictionary `params` without the frozen parameters, and without layers that become empty."""
        remaining = {}
        for key, value in params.items():
            if isinstance(value, dict):
                if layer := self.remove_from(value, (*path, key)):
                    remaining[key] = layer
            elif join_path((*path, key)) not in self.arrays:
                remaining[key] = value
        return remaining

    def insert_into(self, params: PyTree, paths: Collection[Path]) -> dict:
        """Return a copy of `params` with the frozen parameters; `paths` are those of all parameters of the model."""
        complete = jax.tree.map(lambda leaf: leaf, params)
        for path in paths:
            if join_path(path) in self._constants:
                layer = complete
                for key in path[:-1]:
                    layer = layer.setdefault(key, {})
                layer[path[-1]] = self._constants[join_path(path)]
        return complete


def join_path(path: Path) -> str:
    """Return the name that `by_name` gives the parameter at `path`."""
    return ".".join(map(str, path))


def list_parameters(module: nnx.Module) -> dict[Path, nnx.Variable]:
    """Return path → variable for the parameters of a module."""
    return dict(nnx.to_flat_state(nnx.state(module, nnx.Param)))


def match_pattern(pattern: str) -> Predicate:
    """Select the parameters in whose path consecutive names match a shell pattern, such as `block_*.attention`."""
    dotted = pattern.replace("/", ".")
    return lambda path, variable: fnmatch.fnmatchcase(f".{join_path(path)}.", f"*.{dotted}.*")


def as_predicate(selection: Any) -> Predicate:
    """Convert a function of a parameter's path, or an NNX filter, into a function of the path and the variable.

    Raises:
      InputError: `selection` is neither.
    """
    if callable(selection) and not isinstance(selection, type) and not _takes_two_arguments(selection):
        return lambda path, variable: selection(path)
    if isinstance(selection, str):  # NNX would take it for the tag of a random stream
        return match_pattern(selection)
    if isinstance(selection, list | tuple):
        return nnx.Any(*map(as_predicate, selection))
    try:
        return nnx.filterlib.to_predicate(selection)
    except TypeError:
        raise InputError(
            f"frozen takes a function of a parameter's path, an NNX filter or a pattern; got {selection!r}"
        ) from None


def _takes_two_arguments(function: Callable) -> bool:
    """Return whether a function needs two arguments, as an NNX filter does."""
    parameters = read_signature(function).parameters.values()
    return sum(parameter.default is parameter.empty for parameter in parameters) == 2
