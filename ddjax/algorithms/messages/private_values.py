"""The check that no device's private value reaches another device or the server without a message.

The trace decides where it can follow the `owners`, because that is quick and covers all rounds. Only the arrays of
which it has lost track go to a numeric `trial`.
"""

from collections import defaultdict
from typing import Any

from ddjax.algorithms.messages.dataflow import Audience, Graph, Mark, blame_equation, count_rows
from ddjax.algorithms.messages.owners import Owners, follow_equation, follow_until_stable, merge_owners
from ddjax.algorithms.messages.trial import Trial
from ddjax.backend.unstable import JaxprEqn, Var, is_literal


def check_private_values(graph: Graph, devices: int, operations: str) -> None:
    """Raise `InputError` if a private value travels without a message, and advise the `operations`.

    What the server can compute from the messages that it has received exactly gets the role `uploaded` in the `graph`.
    """
    analysis = _Analysis(graph)
    to_device = f"this gives a device the values of others without a message; use {operations}"
    to_server = f"this gives the server values that the devices have not sent; use the result of {operations}"
    undecided = []
    for mark in (*graph.roles["needed"], *graph.roles["kept"]):
        owners = analysis.owners.get(mark.array)
        if owners and owners.is_foreign(mark.first, count_rows(mark.array)):
            raise blame_equation(analysis.find_culprit(mark), to_device)
        if owners and owners.is_undecided:
            undecided.append(mark)
    for mark in graph.roles["consulted"]:
        if analysis.owners.get(mark.array):
            advice = "pass stacked arrays to a function in `arrays` or `corrections`, and not through its closure"
            raise blame_equation(analysis.find_culprit(mark), f"{to_device}, and {advice}")
    for mark in graph.roles["served"]:
        owners = analysis.reveal(mark.array, mark.audience)
        if owners and owners.is_secret:
            raise blame_equation(analysis.find_culprit(mark), to_server)
    if culprit := _find_use_of_unsent(graph, analysis, devices):
        raise blame_equation(culprit, to_server)
    graph.roles["uploaded"] += [Mark(x, Audience(), 0, equation) for x, equation in analysis.at_server.items()]
    graph.private = {x for x, owners in analysis.owners.items() if owners}
    if not undecided:
        return
    public = graph.find_public()
    of_server = [x for x in graph.scopes if x in public] + [mark.array for mark in graph.roles["uploaded"]]
    trial = Trial(graph, analysis.owners, devices, [mark.array for mark in undecided], of_server)
    if culprit := trial.find_leak(undecided):
        raise blame_equation(culprit, to_device)


def _find_use_of_unsent(graph: Graph, analysis: _Analysis, devices: int) -> JaxprEqn | None:
    """Return the equation in which the server reads rows of an array that its mask has left out, or `None`."""
    masks = {mark.audience.mask: mark.array for mark in graph.roles["selector"]}
    received = [mark for mark in graph.list_with_originals("known") if analysis.owners.get(mark.array)]
    unmasked = {mark.array for mark in received if mark.audience.mask is None}
    partial = [mark for mark in received if mark.array not in unmasked]
    dependents = graph.find_dependents([mark.array for mark in partial], unmasked, later=False)
    for x in (x for x in analysis.at_server if x in dependents):
        if not graph.find_dependents([x], later=False).isdisjoint(masks.values()):  # the mask precedes the message
            return analysis.at_server[x]
    uses = dict(analysis.at_server)
    for mark in graph.roles["served"]:
        uses.setdefault(mark.array, mark.equation)
    if not (results := [x for x in uses if x in dependents]):
        return None
    messages = [(mark, masks[mark.audience.mask]) for mark in partial]
    frozen = [mark.array for mark in received]
    trial = Trial(graph, analysis.owners, devices, [*results, *masks.values()], frozen)
    result = trial.find_use_of_unsent(messages, results)
    return None if result is None else uses[result]


class _Analysis:
    """The owners of all arrays of a graph, after any number of rounds.

    Attributes:
      owners: array → its `Owners`, or `None` if it is public.
      at_server: array that combines several devices' exact messages → its equation.
    """

    def __init__(self, graph: Graph):
        self.owners: dict[Var, Owners | None] = {}
        self.at_server: dict[Var, JaxprEqn] = {}
        self._graph = graph
        self._culprits: dict[Var, JaxprEqn] = {}
        self._sources = {x: Owners.of_rows(first, count_rows(x)) for x, _, first, _ in graph.roles["local"]}
        self._sources |= {x: Owners.of_examples(count_rows(x)) for x in graph.find_arrays("examples")}
        for x in graph.find_arrays("indices"):
            self._sources[x] = Owners.of_rows(0, count_rows(x))._replace(is_index=True)
        self._received: dict[Var, list[Audience]] = defaultdict(list)
        for mark in graph.list_with_originals("known"):
            self._received[mark.array].append(Audience(mark.audience.branch))
        self._run_round(follow_until_stable(self._run_round, len(graph.list_loops()) * [None]))

    def reveal(self, x: Var, audience: Audience) -> Owners | None:
        """Return the owners of an array, which is no secret in the rounds of an `audience` that sends it exactly."""
        owners = self.owners.get(x)
        if owners and not owners.has_leak and any(rounds.includes(audience) for rounds in self._received.get(x, ())):
            return owners._replace(is_secret=False)
        return owners

    def find_culprit(self, mark: Mark) -> JaxprEqn:
        """Return the equation at which the leak of a marked array begins."""
        return self._culprits.get(mark.array, mark.equation)

    def _run_round(self, fed: list[Any]) -> list[Any]:
        loops = self._graph.list_loops()
        self.owners.update(self._sources)
        self.at_server.clear()
        earlier = {x: (result, owners) for (result, x), owners in zip(loops, fed, strict=True) if owners}
        for equation in filter(lambda equation: equation.outvars, self._graph.equations):
            audience = self._graph.find_audience(equation.outvars[0])
            variables: list[Any] = [x for x in equation.invars if not is_literal(x)]
            operands = {x: self.reveal(x, audience) for x in variables}
            for x, owners in zip(equation.outvars, follow_equation(equation, operands), strict=True):
                causes = [*operands]
                if x in earlier:
                    causes.append(earlier[x][0])
                    owners = merge_owners(owners, earlier[x][1])
                self._store(x, self._sources.get(x, owners), equation, causes)
        return [self.reveal(result, self._graph.find_audience(result)) for result, _ in loops]

    def _store(self, x: Var, owners: Owners | None, equation: JaxprEqn, causes: list[Var]) -> None:
        if owners and owners.has_leak and not owners.is_secret:
            self.at_server[x] = equation
            owners = None
        elif owners and owners.has_leak:
            self._culprits.setdefault(x, next((self._culprits[y] for y in causes if y in self._culprits), equation))
        self.owners[x] = owners
