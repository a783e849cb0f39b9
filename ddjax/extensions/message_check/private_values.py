"""The check that no device's private value reaches another device or the server without a message."""

import functools
from collections import defaultdict
from typing import Any

import numpy as np

from ddjax.backend.mistakes import locate_equation
from ddjax.backend.unstable import JaxprEqn, Var, is_literal, open_program
from ddjax.extensions.message_check import maps
from ddjax.extensions.message_check.dataflow import Audience, Graph, Mark, blame_equation, count_rows
from ddjax.extensions.message_check.indexing import Value
from ddjax.extensions.message_check.maps import Map
from ddjax.extensions.message_check.readers import Follower, follow_until_stable
from ddjax.extensions.message_check.terms import Term, Terms


def check_private_values(graph: Graph, devices: int, operations: str) -> None:
    """Raise `InputError` if a private value travels without a message, and advise the `operations`.

    What the server can compute from the messages that it has received exactly gets the role `uploaded` in the `graph`.
    """
    analysis = _Analysis(graph, devices)
    analysis.check(operations)
    # The first analysis has assumed that each mask sends all rows, which the server must not rely on.
    for mask in {graph.find_original(mark.array) for mark in graph.roles["selector"]}:
        _Analysis(graph, devices, mask).check(operations)
    graph.roles["uploaded"] += [Mark(x, Audience(), 0, equation) for x, equation in analysis.at_server.items()]
    graph.private = {x for x, value in analysis.values.items() if value.readers is not None}


class _Analysis:
    """The readers of all arrays of a graph after any number of rounds, if a `partial_mask` leaves out some rows.

    Attributes:
      values: array → its `Value`.
      at_server: array that combines several devices' exact messages → its equation.
    """

    def __init__(self, graph: Graph, devices: int, partial_mask: Var | None = None):
        self.values: dict[Var, Value] = {}
        self.at_server: dict[Var, JaxprEqn] = {}
        self._graph = graph
        self._partial_mask = partial_mask
        self._program = open_program(graph.traced)
        examples = [count_rows(mark.array) for mark in graph.roles["examples"]]
        self._follower = Follower(Terms(self._program), devices, examples)
        self._culprits: dict[Var, JaxprEqn] = {}
        self._sources = _list_sources(graph, devices)
        self._sent = graph.find_public()
        self._told = graph.find_personal(devices)
        self._masks: dict[Any, Any] = {mark.audience.mask: mark.array for mark in graph.roles["selector"]}
        self._received: dict[Var, list[Mark]] = defaultdict(list)
        for mark in graph.list_with_originals("known"):
            self._received[mark.array].append(mark)
        # A mask may follow a use of its message in the program, so there are at least two passes.
        follow_until_stable(self._run_round, self._run_round(len(graph.list_loops()) * [None]))

    def check(self, operations: str) -> None:
        """Raise `InputError` if a device or the server uses what it may not read."""
        roles = self._graph.roles
        to_device = f"this gives a device the values of others without a message; use {operations}"
        to_server = f"this gives the server values that the devices have not sent; use the result of {operations}"
        for mark in roles["served"]:
            if _is_secret(self._reveal(mark.array, mark.audience)):
                raise blame_equation(self._find_culprit(mark), to_server)
        for mark in (*roles["needed"], *roles["kept"]):
            rows = mark.first + np.arange(count_rows(mark.array))
            if not self._may_read(mark.array, rows, rows):
                is_answer = not _is_secret(self.values[mark.array].readers)
                advice = ", and let each device read only its own row of a message" if is_answer else ""
                raise blame_equation(self._find_culprit(mark), to_device + advice)
        for mark in roles["consulted"]:
            if not self._may_read(mark.array, 0, self._follower.devices - 1):
                advice = "pass stacked arrays to a function in `arrays` or `corrections`, and not through its closure"
                raise blame_equation(self._find_culprit(mark), f"{to_device}, and {advice}")
        for x, marks in self._received.items():
            masks = {self._masks.get(mark.audience.mask) for mark in marks}
            if None not in masks:  # a mask must not depend on what the server computes from its own message
                for y in self._graph.find_dependents([x], later=False) & self.at_server.keys():
                    if masks <= self._graph.find_dependents([y], later=False):
                        raise blame_equation(self.at_server[y], to_server)

    def _may_read(self, x: Any, lowest: Any, highest: Any) -> bool:
        if (readers := self.values[x].readers) is None:
            return True
        readers, needed = maps.align(readers, maps.make_map(lowest, highest, readers.ndim - 1))
        return bool((readers[..., :2] <= needed[..., :2]).all())

    def _reveal(self, x: Any, audience: Audience) -> Map:
        """Return the map of an array, whose sent rows are no secret in the rounds of an `audience` that sends them."""
        readers = self.values[x].readers
        for mark in self._received.get(x, ()):
            if readers is not None and Audience(mark.audience.branch).includes(audience):
                readers, is_sent = maps.align(readers, self._mark_sent(mark, x.aval.shape))
                is_revealed = is_sent & ~maps.mark_mixed(readers)[..., None]
                readers = maps.compact(np.where(is_revealed, np.minimum(readers, [np.inf, np.inf, 0, 1]), readers))
        return readers

    def _mark_sent(self, message: Mark, shape: tuple[int, ...]) -> Map:
        """Return which entries of a message its mask may send; all if the message is a copy of another shape."""
        if message.audience.mask and (mask := self.values.get(self._masks[message.audience.mask])):
            is_sent = self._follower.terms.find_zeros(mask.term)[..., 1:]
            if len(is_sent) > 1 and shape:
                is_sent = is_sent[message.first :][: shape[0]]
            axes = {axis: axis for axis in maps.list_varying_axes(is_sent)}
            if all(shape[axis : axis + 1] == (is_sent.shape[axis],) for axis in axes):
                return maps.move(is_sent, axes, len(shape))
        return np.ones(1, bool)

    def _find_culprit(self, mark: Mark) -> JaxprEqn:
        """Return the user's equation at which the leak of a marked array begins."""
        producers = [equation for equation in self._graph.equations if mark.array in equation.outvars]
        candidates = [*filter(None, [self._culprits.get(mark.array)]), mark.equation, *producers]
        return next(filter(locate_equation, candidates), mark.equation)

    def _run_round(self, fed: list[Map]) -> list[Map]:
        graph = self._graph
        follower = self._follower
        follower.terms.forget_shared()
        self.at_server.clear()
        loops = graph.list_loops()
        earlier = {x: (result, readers) for (result, x), readers in zip(loops, fed, strict=True)}
        inputs: Any = self._program.invars
        self.values |= follower.read_constants(self._program) | {x: Value(Term(x.aval.shape)) for x in inputs}
        for x in self._sources.keys() & {*inputs}:
            self.values[x] = self.values[x]._replace(readers=self._sources[x])
        for equation in filter(lambda equation: equation.outvars, graph.equations):
            audience = graph.find_audience(equation.outvars[0])
            operands = [follower.read(x, self.values) for x in equation.invars]
            causes: list[Any] = []
            variables: Any = equation.invars
            for place, x in enumerate(variables):
                if not is_literal(x):
                    operands[place] = operands[place]._replace(readers=self._reveal(x, audience))
                    causes.append(x)
            for x, value in zip(equation.outvars, follower.follow(equation, operands), strict=True):
                result, readers = earlier.get(x, (None, None))
                if result is not None:
                    value = Value(Term(value.term.shape), maps.merge(value.readers, readers))
                self._store(x, value, equation, [*causes, result])
        return [self._reveal(result, graph.find_audience(result)) for result, _ in loops]

    def _store(self, x: Var, value: Value, equation: JaxprEqn, causes: list[Var]) -> None:
        term, readers = value
        if x is self._partial_mask:
            term.assume(_make_partial_mask(term.shape))
        self.values[x] = Value(term, readers := self._sources.get(x, readers))
        is_known = not _is_secret(self._reveal(x, self._graph.find_audience(x)))
        if is_known and x in self._told:
            rows = np.arange(count_rows(x))
            self.values[x] = Value(term, maps.make_map(rows, rows, len(term.shape), is_secret=False))
        elif is_known and x in self._sent:
            self.values[x] = Value(term)
        elif readers is not None and not _is_secret(readers) and maps.mark_mixed(readers).all():
            self.at_server[x] = equation
            self.values[x] = Value(term)
        elif readers is not None and maps.mark_unplaced(readers).any():
            self._culprits.setdefault(x, next((self._culprits[y] for y in causes if y in self._culprits), equation))


def _list_sources(graph: Graph, devices: int) -> dict[Var, Map]:
    """Return the maps of the arrays whose readers the operations have marked."""

    @functools.cache
    def make_map(role: str, first: int, count: int, rank: int) -> Map:
        rows = first + np.arange(count)
        if role == "shared":
            return maps.make_map(rows[0], rows[-1], rank, is_secret=False)
        rows = rows % devices if role == "examples" else rows
        return maps.make_map(rows, rows, rank, is_secret=role != "delivered", is_index=role == "indices")

    marks: Any = [
        (role, mark) for role in ("local", "examples", "indices", "delivered", "shared") for mark in graph.roles[role]
    ]
    return {x: make_map(role, first, count_rows(x), x.aval.ndim) for role, (x, _, first, _) in marks if x.aval.size}


def _is_secret(readers: Map) -> bool:
    return readers is not None and bool(readers[..., maps.SECRET].any())


def _make_partial_mask(shape: tuple[int, ...]) -> np.ndarray:
    """Return a mask that leaves out its first entry, and has its last unless that is the first."""
    mask = np.random.default_rng(0).random(shape or 1) < 0.5
    mask.flat[-1] = True
    mask.flat[0] = False
    return mask.reshape(shape)
