"""The server's arrays that reach the devices of a method without `net.broadcast`.

Every path from the result of an upload to an array that the devices need must pass a broadcast. The arrays of a minimum
cut through the other paths are the cheapest further broadcasts with which the method could run.

A method's missing broadcasts are a minimum cut in its traced program (`methods/implicit.py`). JAX arrays cannot record
who holds them, and a server's array that the devices use twice must count once.
"""

import math
from collections import defaultdict, deque
from typing import Any, NamedTuple

from ddjax.backend.unstable import Var
from ddjax.extensions.message_check.dataflow import Audience, Graph, Mark, Scope
from ddjax.extensions.methods.operations import describe_array
from ddjax.mixing.messages import Message

# How often a scope is assumed to be entered. This only decides between cuts; the counts follow the real rounds.
_FREQUENCIES = {"start": 0.01, "round": 1.0, "branch": 0.5, "loop": 4.0}
_PLACES = {
    "start": "in the first round",
    "round": "in every round",
    "branch": "in a branch of net.cond",
    "loop": "in every step of a loop",
}
Capacities = dict[Any, dict[Any, float]]  # start of an edge → its end → its capacity


class InferredBroadcast(NamedTuple):
    """A `message` to all devices that a method needs, but does not send; it counts whenever the `scope` is entered."""

    scope: Scope
    message: Message

    def describe(self) -> str:
        """Say what is sent, and when."""
        return f"{self.message.content} {_PLACES[self.scope[-1][0]]}"


def find_broadcasts(graph: Graph, shape: tuple[int, int]) -> list[InferredBroadcast] | None:
    """Return the broadcasts that a method with the models `[N, P]` lacks; `None` if masks or branches decide that."""
    public = graph.find_public()
    partly_sent = {mark.array for mark in graph.list_with_originals("sent")} - public
    unmet = [(need.array, is_definite) for need, is_definite in _list_needs(graph) if graph.lacks_broadcast(need)]
    if unmet and partly_sent:
        return None
    cut = _find_cheapest_cut(graph, shape, public, {x for x, is_definite in unmet if is_definite})
    unknown = graph.find_dependents(graph.find_arrays("uploaded"), {*public, *cut})
    if any(x in unknown for x, _ in unmet):
        return None
    return [InferredBroadcast(graph.scopes[x] or (("round",),), _describe(x, shape)) for x in cut]


def _describe(x: Any, shape: tuple[int, int]) -> Message:
    return describe_array(x.aval.size, x.aval.dtype, shape[1])


def _list_needs(graph: Graph) -> list[tuple[Mark, bool]]:
    """List the arrays that devices need, each with whether all of them definitely need it in every round."""
    needs = [(mark, mark.audience == Audience()) for mark in graph.roles["needed"]]
    # Models that depend on the devices only through uploads are the server's model in equal rows. Other models belong
    # to the devices, unless a broadcast hints that the server computes them.
    local = graph.find_dependents(graph.find_arrays("local"), graph.find_arrays("uploaded"))
    return needs + [(mark, not graph.roles["sent"]) for mark in graph.roles["kept"] if mark.array in local]


def _find_cheapest_cut(graph: Graph, shape: tuple[int, int], public: set[Var], missing: set[Var]) -> list[Var]:
    """Return the arrays whose broadcast lets the devices compute the `missing` ones; they know the `public`."""
    devices, parameters = shape
    uploaded = graph.find_arrays("uploaded")

    def estimate_cost(x: Any) -> float:
        may_have_device_rows = devices > 1 and devices in x.aval.shape and x.aval.shape != (parameters,)
        if may_have_device_rows and x not in uploaded:
            return math.inf  # the server lacks such an array
        return _describe(x, shape).size * math.prod(_FREQUENCIES[label[0]] for label in graph.scopes[x])

    # An array `x` is the edge from `(x, "in")` to `(x, "out")`, whose capacity is the cost of its broadcast.
    capacities: Capacities = defaultdict(dict)
    arrays = [x for x in graph.scopes if x not in public]
    for x in arrays:
        capacities[x, "in"][x, "out"] = estimate_cost(x)
        for y in (*graph.successors[x], *graph.feedback[x]):
            capacities[x, "out"][y, "in"] = math.inf
        if x in uploaded:
            capacities["server"][x, "in"] = math.inf
        if x in missing:
            capacities[x, "out"]["devices"] = math.inf
    at_server = _find_source_side(capacities, "server", "devices")
    return [x for x in arrays if (x, "in") in at_server and (x, "out") not in at_server]


def _find_source_side(capacities: Capacities, source: Any, sink: Any) -> set:
    """Return the nodes on the side of the source in a minimum cut (Edmonds and Karp); `capacities` are used up."""
    while True:
        parents = _search_breadth_first(capacities, source)
        if sink not in parents:
            return set(parents)
        path = []
        node = sink
        while node != source:
            path.append((parents[node], node))
            node = parents[node]
        flow = min(capacities[start][end] for start, end in path)
        for start, end in path:
            capacities[start][end] -= flow
            capacities[end][start] = capacities[end].get(start, 0) + flow


def _search_breadth_first(capacities: Capacities, source: Any) -> dict[Any, Any]:
    """Return node → its predecessor, for the nodes to which more can flow from the source."""
    parents = {source: source}
    queue = deque([source])
    while queue:
        node = queue.popleft()
        for end, capacity in capacities[node].items():
            if capacity > 0 and end not in parents:
                parents[end] = node
                queue.append(end)
    return parents
