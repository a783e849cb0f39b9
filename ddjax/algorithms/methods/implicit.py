"""The server's arrays that reach the devices of a method without `net.broadcast`.

The arrays of a traced method form a graph. Every path from the result of an upload to an array that the devices need
must pass a broadcast. The arrays of a minimum cut through the other paths are the cheapest further broadcasts with
which the method could run.

A trace has no values, so it does not tell which devices a mask selects, or in which rounds a branch is taken. If the
missing broadcasts depend on this, the result is marked as uncertain.
"""

import dataclasses
import math
from collections import defaultdict, deque
from collections.abc import Collection, Iterable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from ddjax.algorithms.methods.operations import Scope, describe_message
from ddjax.backend.unstable import Jaxpr, JaxprEqn, Var, is_literal

_TAG = "ddjax method "
# How often a scope is assumed to be entered. This only decides between cuts; the counts follow the real rounds.
_FREQUENCIES = {"start": 0.01, "round": 1.0, "branch": 0.5, "loop": 4.0}
_PLACES = {
    "start": "in the first round",
    "round": "in every round",
    "branch": "in a branch of net.cond",
    "loop": "in every step of a loop",
}
_COPYING = {"squeeze", "reshape", "copy", "slice", "dynamic_slice"}
Capacities = dict[Any, dict[Any, float]]  # start of an edge → its end → its capacity
Role = Literal["uploaded", "sent", "delivered", "local", "needed", "returned"]


class InferredBroadcast(NamedTuple):
    """Broadcast to all devices that a method needs, but does not call.

    Attributes:
      scope: the broadcast counts whenever the method enters this scope.
      content: description of the array.
      length: bytes of one message.
    """

    scope: Scope
    content: str
    length: int

    def describe(self) -> str:
        """Say what is sent, and when."""
        return f"{self.content} {_PLACES[self.scope[-1][0]]}"


class _Audience(NamedTuple):
    """The devices that take part in an operation, and the rounds in which they do.

    Attributes:
      branch: the innermost branch around the operation; empty if there is none.
      mask: identity of the operation's mask; `None` for all devices.
    """

    branch: Scope
    mask: int | None

    def includes(self, other_audience: "_Audience") -> bool:
        """Return whether these devices are certain to take part whenever those of the other audience do."""
        has_same_rounds = other_audience.branch[: len(self.branch)] == self.branch
        return has_same_rounds and self.mask in (None, other_audience.mask)


_EVERYONE = _Audience((), None)


@dataclasses.dataclass
class _Graph:
    """The arrays of a traced method.

    Attributes:
      successors: array → the arrays that are computed from it.
      scopes: array → the scope in which it is computed, in the order of the program.
      originals: array → the array of which it is a copy.
      roles: role → its arrays, each with the audience of its operation.
    """

    successors: dict[Var, list[Var]] = dataclasses.field(default_factory=lambda: defaultdict(list))
    scopes: dict[Var, Scope] = dataclasses.field(default_factory=dict)
    originals: dict[Var, Var] = dataclasses.field(default_factory=dict)
    roles: dict[str, list[tuple[Var, _Audience]]] = dataclasses.field(default_factory=lambda: defaultdict(list))

    def find_arrays(self, role: Role) -> set[Var]:
        """Return the arrays that have a role."""
        return {x for x, _ in self.roles[role]}

    def list_broadcasts(self) -> list[tuple[Var, _Audience]]:
        """List the arrays that the method broadcasts; devices that receive a copy also know its original."""
        broadcasts = []
        for x, audience in self.roles["sent"]:
            broadcasts.append((x, audience))
            while x in self.originals:
                x = self.originals[x]
                broadcasts.append((x, audience))
        return broadcasts

    def find_dependents(self, sources: Iterable[Var], barriers: Collection[Var]) -> set[Var]:
        """Return the arrays to which a path leads from the `sources` without touching the `barriers`."""
        reached = set()
        pending = list(sources)
        while pending:
            x = pending.pop()
            if x not in reached and x not in barriers:
                reached.add(x)
                pending += self.successors[x]
        return reached


class Dataflow:
    """Marks in the trace of a method whose models have the `shape` `[N, P]`."""

    def __init__(self, shape: tuple[int, int]):
        self._shape = shape
        self._marks: list[tuple[str, Any]] = []

    def mark(self, role: Role, arrays: Any, mask: jax.Array | None = None) -> None:
        """Say which role arrays have in an operation among the devices of a `mask`.

        The roles are:

        - `uploaded`: the server has received the arrays.
        - `sent`, `delivered`: they are the arguments or the results of a broadcast.
        - `local`: each device has obtained its own row, as with gradients.
        - `needed`: the devices compute on the arrays, or send them.
        - `returned`: they are the models `[N, P]` at the end of the round.
        """
        for x in jax.tree.leaves(arrays):
            self._add(x, role, mask)

    def mark_scope(self, scope: Scope) -> None:
        """Say in which scope the following arrays are computed."""
        self._add(0, "scope", scope)

    def feed_back(self, results: Any, inputs: Any) -> None:
        """Say that the `results` of a round or of a loop's body become its next `inputs`."""
        for result, x in zip(jax.tree.leaves(results), jax.tree.leaves(inputs), strict=False):
            self._add(result, "result", None)
            self._add(x, "input", None)

    def _add(self, x: Any, role: str, detail: Any) -> None:
        # A name is the only way to find an array again in the traced program.
        checkpoint_name(jnp.asarray(x), f"{_TAG}{len(self._marks)}")
        self._marks.append((role, detail))

    def find_broadcasts(self, program: Jaxpr) -> tuple[list[InferredBroadcast], bool]:
        """Return the broadcasts that the traced `program` lacks, and whether it is certain that these are right."""
        graph = self._read_graph(program)
        uploaded = graph.find_arrays("uploaded")
        broadcasts = graph.list_broadcasts()
        # The devices always know an array if all of them receive it whenever it is computed.
        public = graph.find_arrays("delivered")
        for x, audience in broadcasts:
            if audience.includes(_Audience(_find_branch(graph.scopes.get(x, ())), None)):
                public.add(x)
        partly_sent = {x for x, _ in broadcasts} - public
        never_sent = graph.find_dependents(uploaded, public | partly_sent)

        missing = set()
        is_certain = True
        for x, audience, is_definite in _list_needs(graph):
            received = {array for array, receivers in broadcasts if receivers.includes(audience)}
            if x not in graph.find_dependents(uploaded, public | received):
                continue
            # If only some devices or rounds need an array, a masked or rare broadcast may have reached all of them.
            if is_definite or x in never_sent:
                missing.add(x)
            if partly_sent or not is_definite:
                is_certain = False
        return self._choose_broadcasts(graph, public, missing), is_certain

    def _read_graph(self, program: Jaxpr) -> _Graph:
        graph = _Graph()
        scope: Scope = ()
        result = None  # of `feed_back`, whose next mark is the input that it becomes
        for equation in program.eqns:
            inputs: list[Any] = [x for x in equation.invars if not is_literal(x)]
            mark = self._read_mark(equation)
            if mark is None:
                self._add_equation(graph, equation, inputs, scope)
                continue
            role, detail = mark
            if role == "scope":
                scope = detail
            elif role == "result":
                result = inputs[0] if inputs else None
            elif role == "input":
                if result is not None:
                    graph.successors[result] += inputs
            elif inputs:
                mask = None if detail is None else id(detail)
                graph.roles[role].append((inputs[0], _Audience(_find_branch(scope), mask)))
        return graph

    def _read_mark(self, equation: JaxprEqn) -> tuple[str, Any] | None:
        if equation.primitive.name != "name" or not equation.params["name"].startswith(_TAG):
            return None
        return self._marks[int(equation.params["name"].removeprefix(_TAG))]

    def _add_equation(self, graph: _Graph, equation: JaxprEqn, inputs: list[Var], scope: Scope) -> None:
        for y in equation.outvars:
            graph.scopes[y] = scope
            for x in inputs:
                graph.successors[x].append(y)
            if equation.primitive.name in _COPYING and inputs and self._is_copy(inputs[0].aval, y.aval):
                graph.originals[y] = inputs[0]

    def _is_copy(self, original: Any, part: Any) -> bool:
        """Return whether `part` has all of `original`; the server may keep a vector in equal rows."""
        return part.size == original.size or (original.shape == self._shape and part.size == self._shape[1])

    def _choose_broadcasts(self, graph: _Graph, public: set[Var], missing: set[Var]) -> list[InferredBroadcast]:
        """Return the cheapest broadcasts that let the devices compute the `missing` arrays; they know the `public`."""
        # An array `x` is the edge from `(x, "in")` to `(x, "out")`, whose capacity is the cost of its broadcast.
        capacities: Capacities = defaultdict(dict)
        uploaded = graph.find_arrays("uploaded")
        arrays = [x for x in graph.scopes if x not in public]
        for x in arrays:
            capacities[x, "in"][x, "out"] = self._estimate_cost(x.aval, graph.scopes[x], is_mean=x in uploaded)
            for y in graph.successors[x]:
                capacities[x, "out"][y, "in"] = math.inf
            if x in uploaded:
                capacities["server"][x, "in"] = math.inf
            if x in missing:
                capacities[x, "out"]["devices"] = math.inf
        at_server = _find_source_side(capacities, "server", "devices")
        cut = [x for x in arrays if (x, "in") in at_server and (x, "out") not in at_server]
        return [InferredBroadcast(graph.scopes[x] or (("round",),), *self._describe(x.aval)) for x in cut]

    def _describe(self, array: Any) -> tuple[str, int]:
        return describe_message(array.size, array.dtype, self._shape[1])

    def _estimate_cost(self, array: Any, scope: Scope, is_mean: bool) -> float:
        devices, parameters = self._shape
        may_have_device_rows = devices > 1 and devices in array.shape and array.shape != (parameters,)
        if may_have_device_rows and not is_mean:
            return math.inf  # the server lacks such an array
        _, length = self._describe(array)
        return length * math.prod(_FREQUENCIES[label[0]] for label in scope)


def _list_needs(graph: _Graph) -> list[tuple[Var, _Audience, bool]]:
    """List the arrays that devices need, each with its audience and with whether all definitely need it every round."""
    needs = [(x, audience, audience == _EVERYONE) for x, audience in graph.roles["needed"]]
    # Models that depend on the devices only through uploads are the server's model in equal rows. Other models belong
    # to the devices, unless a broadcast hints that the method computes across rows, as in `s.h.mean(0)`.
    local = graph.find_dependents(graph.find_arrays("local"), graph.find_arrays("uploaded"))
    has_broadcast = bool(graph.roles["sent"])
    return needs + [(x, audience, not has_broadcast) for x, audience in graph.roles["returned"] if x in local]


def _find_branch(scope: Scope) -> Scope:
    """Return a scope up to its innermost branch; every loop is assumed to take at least one step."""
    while scope and scope[-1][0] != "branch":
        scope = scope[:-1]
    return scope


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
