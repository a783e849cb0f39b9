"""Fingerprint of what a whole round computes, for a user's code that cannot be traced alone, such as an algorithm.

The trace includes ddjax's own code, so it says something only about work that the same version and revision
have stored.
"""

import dataclasses
import re
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax

from ddjax.algorithms import ALGORITHMS, CONSENSUS
from ddjax.backend.accelerators import describe_backend
from ddjax.backend.eager import abstract_key
from ddjax.backend.hashing.fingerprints import Fingerprint, fingerprint_function, hash_text
from ddjax.backend.memo import ObjectKey, compute_once
from ddjax.experiments.construction import factory
from ddjax.experiments.construction.blueprint import Blueprint
from ddjax.experiments.construction.inputs import DeviceGroup
from ddjax.experiments.construction.timing import describe_work
from ddjax.learning.sealing import seal_problem
from ddjax.mixing import COMPRESSORS, MIXERS
from ddjax.networks import Faulty
from ddjax.registry import Registry, bound_objects
from ddjax.settings.fields import builtin_fields
from ddjax.settings.record import Record
from ddjax.settings.settings import Settings
from ddjax.simulation.faults import with_faults
from ddjax.simulation.selection import SELECTIONS
from ddjax.types import Algorithm, Problem
from ddjax.version import REVISION, __version__

# A run may continue with more rounds and with other execution strategies.
_STAND_INS: dict[str, Any] = {"rounds": 1000, "device_chunk": 1, "convolution": "native", "micro_batch": 0}
IN_ROUND: tuple[Registry, ...] = ALGORITHMS, CONSENSUS, MIXERS, COMPRESSORS, SELECTIONS


def list_labels_in_round(settings: Record) -> list[str]:
    """List the labels of the user's objects that a run calls only within its rounds."""
    labels = set()
    for value in vars(settings).values():
        for registry, entry, *_ in bound_objects(value):
            if registry in IN_ROUND and entry.name in re.split("[:+]", value):
                labels.add(f"{registry.kind} {entry.name}")
    return sorted(labels)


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
        """Return the `fingerprint`, and a hash of the `context` in which the same code gives the same one.

        `contains` has the labels of the user's objects whose code the fingerprint covers, and `variant` a hash of their
        parameters, on which that code may branch.
        """
        shapes = [(jax.tree_util.keystr(path), leaf.shape) for path, leaf in jax.tree.leaves_with_path(self.shapes)]
        context: list[Any] = [__version__, REVISION, describe_backend()["backend"], self.settings.precision]
        context += [shapes, sorted(self.values)]
        try:
            fingerprint = compute_once((RoundTracer, ObjectKey(self.blueprint), str(shapes)), self._trace_any_values)
        except TypeError:  # as for `if` on a traced number
            fingerprint = self._trace(partial(self._run, values=self.values))
            context.append(self.values)
        names = self.settings.values().keys() - builtin_fields(Settings).keys() - self.values.keys()
        variant = hash_text([(name, getattr(self.settings, name)) for name in sorted(names)])
        labels = list_labels_in_round(self.settings)
        return {"context": hash_text(context), "fingerprint": fingerprint, "contains": labels, "variant": variant}

    def _trace_any_values(self) -> Fingerprint:
        return self._trace(self._run, self.values)

    def _trace(self, run: Callable, *arguments: Any) -> Fingerprint:
        """Trace a round, and add what else decides its costs; a hook that runs on the host is in no trace."""
        algorithm = self._build(self.values)
        costs: list[Any] = [(algorithm.list_messages or algorithm.message_bytes)(self.shapes)]
        costs.append("reference_at_server" in self.settings.entry.traits)
        if self.settings.clock:
            costs.append(describe_work(self.settings, algorithm, self.shapes))
        fingerprint = fingerprint_function(run, abstract_key(), self.shapes, *arguments, note=costs)
        return fingerprint._replace(is_complete=fingerprint.is_complete and "start" not in algorithm.extras)

    def _build(self, values: factory.Hyperparameters) -> Algorithm:
        settings = dataclasses.replace(self.settings, **_STAND_INS)
        return factory.build_algorithm(settings, self.shapes, self.outputs, self.groups, values)

    def _run(self, key: jax.Array, problem: Problem, values: factory.Hyperparameters) -> Any:
        """Initialize the algorithm, run a round, and predict."""
        algorithm = self._build(values)
        if isinstance(problem.network, Faulty):
            algorithm = with_faults(algorithm)
        sealed = seal_problem(problem, key)
        state, info = algorithm.round(key, algorithm.init(key, sealed), sealed)
        return state, info, algorithm.predict(state, problem.x_test[:1])
