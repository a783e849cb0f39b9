"""The server's arrays that reach the devices of a method without `net.broadcast`.

The arrays of a traced method form a graph. Every path from the result of an upload to an array that the devices need
must pass a broadcast. The arrays of a minimum cut through the other paths are the cheapest further broadcasts with
which the method could run.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Literal

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import Jaxpr, Var

from ddjax.algorithms.methods.operations import Scope, describe_message

_TAG = "ddjax method "
# How often a scope is assumed to be entered. This only decides between cuts; the counts follow the real rounds.
_FREQUENCIES = {"start": 0.01, "round": 1.0, "branch": 0.5, "loop": 4.0}
_COPYING = {"squeeze", "reshape", "copy", "slice", "dynamic_slice"}
Graph = dict[Any, dict[Any, float]]


class Dataflow:
    """Marks in the trace of a method whose models have the `shape` `[N, P]`."""

    def __init__(self, shape: tuple[int, int]):
        self._shape = shape
        self._marks = list[tuple[str, Any]]()

    def mark(self, role: Literal["uploaded", "needed", "sent"], arrays: Any) -> None:
        """Say that the server has received these arrays, that the devices need them, or that they are broadcast."""
        for x in jax.tree.leaves(arrays):
            self._add(x, role, None)

    def mark_scope(self, scope: Scope) -> None:
        """Say in which scope the following arrays are computed."""
        self._add(0, "scope", scope)

    def feed_back(self, results: Any, inputs: Any) -> None:
        """Say that the `results` of a round or of a loop's body become its next `inputs`."""
        for result, x in zip(jax.tree.leaves(results), jax.tree.leaves(inputs), strict=False):
            self._add(result, "result", None)
            self._add(x, "input", None)

    def _add(self, x: Any, role: str, detail: Any) -> None:
        checkpoint_name(jnp.asarray(x), f"{_TAG}{len(self._marks)}")
        self._marks.append((role, detail))

    def find_broadcasts(self, program: Jaxpr) -> Iterator[tuple[Scope, str, int]]:
        """Yield the scope, the description and the bytes of each missing broadcast in the traced `program`."""
        # An array `v` is the edge from `(v, 0)` to `(v, 1)`, whose capacity is the cost of its broadcast.
        graph: Graph = defaultdict(dict)
        scopes = dict[Var, Scope]()
        origins = dict[Var, Var]()
        sent = list[Any]()
        scope: Scope = ()
        result: Any = None
        for equation in program.eqns:
            inputs = [x for x in equation.invars if isinstance(x, Var)]
            if equation.primitive.name == "name" and (tag := equation.params["name"]).startswith(_TAG):
                (role, detail), x = self._marks[int(tag.removeprefix(_TAG))], next(iter(inputs), None)
                scope = detail if role == "scope" else scope
                result = x if role == "result" else result
                sent += [x] * (role == "sent")
                edges = {"uploaded": ("server", (x, 0)), "needed": ((x, 1), "devices"), "input": ((result, 1), (x, 0))}
                if role in edges:
                    graph[edges[role][0]][edges[role][1]] = math.inf
                continue
            for y in equation.outvars:
                scopes[y] = scope
                for x in inputs:
                    graph[x, 1][y, 0] = math.inf
                if equation.primitive.name in _COPYING and inputs and self._is_copy(inputs[0].aval, y.aval):
                    origins[y] = inputs[0]
        for x in sent:  # the list grows, because the devices then also know the original of a copy
            sent += [origins[x]] if x in origins else []
        for x in scopes.keys() - {*sent}:
            graph[x, 0][x, 1] = self._estimate_cost(x.aval, scopes[x], is_mean=(x, 0) in graph["server"])
        reached = _find_source_side(graph, "server", "devices")
        for x in (x for x in scopes if (x, 0) in reached and (x, 1) not in reached and x not in sent):
            yield scopes[x], *self._describe(x.aval)

    def _is_copy(self, original: Any, part: Any) -> bool:
        """Return whether `part` has all of `original`; the server may keep a vector in equal rows."""
        return part.size == original.size or (original.shape == self._shape and part.size == self._shape[1])

    def _describe(self, array: Any) -> tuple[str, int]:
        return describe_message(array.size, array.dtype, self._shape[1])

    def _estimate_cost(self, array: Any, scope: Scope, is_mean: bool) -> float:
        devices, parameters = self._shape
        if not is_mean and devices > 1 and devices in array.shape and array.shape != (parameters,):
            return math.inf  # it may have a row for each device, which the server lacks
        return self._describe(array)[1] * math.prod(_FREQUENCIES[label[0]] for label in scope)


def _find_source_side(graph: Graph, source: Any, sink: Any) -> set:
    """Return the nodes on the side of the source in a minimum cut (Edmonds and Karp); `graph` is changed."""
    while True:
        parents = {source: source}
        queue = [source]
        for node in queue:  # the list grows
            reached = [end for end, capacity in graph[node].items() if capacity > 0 and end not in parents]
            parents |= dict.fromkeys(reached, node)
            queue += reached
        if sink not in parents:
            return {*parents}
        path, node = [], sink
        while node != source:
            path.append((parents[node], node))
            node = parents[node]
        flow = min(graph[start][end] for start, end in path)
        for start, end in path:
            graph[start][end] -= flow
            graph[end][start] = graph[end].get(start, 0) + flow
