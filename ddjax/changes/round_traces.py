"""Fingerprint of what a whole round computes, for a user's code that cannot be traced alone, such as an algorithm.

The trace includes ddjax's own code, so it says something only about work that the same version has stored.
"""

import dataclasses
from functools import partial
from typing import Any, NamedTuple

import jax

from ddjax.backend.eager import abstract_key
from ddjax.backend.memo import ObjectKey, compute_once
from ddjax.experiments.construction import factory
from ddjax.experiments.construction.blueprint import Blueprint
from ddjax.experiments.construction.inputs import DeviceGroup
from ddjax.hashing.fingerprints import Fingerprint, fingerprint_function, hash_text
from ddjax.networks import Faulty
from ddjax.settings.record import Record
from ddjax.simulation.faults import with_faults
from ddjax.types import Problem
from ddjax.version import __version__

# A run may continue with more rounds and with other execution strategies.
_STAND_INS: dict[str, Any] = {"rounds": 1000, "device_chunk": 1, "convolution": "native", "micro_batch": 0}


class RoundTracer(NamedTuple):
    """Tracer of a run's algorithm.

    Attributes:
      settings: settings of the run.
      shapes: shapes of its problem, before that is placed on a mesh.
      outputs: number of outputs of each model.
      groups: its groups of devices.
      values: its hyperparameters.
      blueprint: source of its program, which other runs of a sweep may share.
    """

    settings: Record
    shapes: Problem
    outputs: int
    groups: list[DeviceGroup]
    values: factory.Hyperparameters
    blueprint: Blueprint

    def record(self) -> dict[str, Any]:
        """Return the `fingerprint`, and a hash of the `context` in which the same code gives the same one."""
        shapes = [(jax.tree_util.keystr(path), leaf.shape) for path, leaf in jax.tree.leaves_with_path(self.shapes)]
        context: list[Any] = [__version__, jax.default_backend(), self.settings.precision]
        context += [shapes, sorted(self.values)]
        try:
            fingerprint = compute_once((RoundTracer, ObjectKey(self.blueprint), str(shapes)), self._trace_any_values)
        except TypeError:  # as for `if` on a traced number
            fingerprint = fingerprint_function(partial(self._run, values=self.values), abstract_key(), self.shapes)
            context.append(self.values)
        return {"context": hash_text(context), "fingerprint": fingerprint}

    def _trace_any_values(self) -> Fingerprint:
        return fingerprint_function(self._run, abstract_key(), self.shapes, self.values)

    def _run(self, key: jax.Array, problem: Problem, values: factory.Hyperparameters) -> Any:
        """Initialize the algorithm, run a round, and predict."""
        settings = dataclasses.replace(self.settings, **_STAND_INS)
        algorithm = factory.build_algorithm(settings, self.shapes, self.outputs, self.groups, values)
        if isinstance(problem.network, Faulty):
            algorithm = with_faults(algorithm)
        state, info = algorithm.round(key, algorithm.init(key, problem), problem)
        return state, info, algorithm.predict(state, problem.x_test[:1])
