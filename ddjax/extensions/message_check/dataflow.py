"""The check that a device depends on others only through counted messages.

A dry run traces a user's function without training. Its operations mark the arrays that they get, and return marked
stand-ins. Two analyses of that trace then find the flows that bypass the operations. One follows each device's private
values (see `private_values`), and the other follows what only the server knows.
"""

import dataclasses
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from ddjax.backend.eager import is_eager, mute_debugging
from ddjax.backend.mistakes import locate_equation
from ddjax.backend.unstable import JaxprEqn, Var, is_literal, open_program
from ddjax.errors import InputError
from ddjax.models.kernels.operations import allow_kernels
from ddjax.stacked import traced_shapes, tree_shapes
from ddjax.types import Problem, PyTree

Scope = tuple[tuple, ...]  # the nested branches and loops in which an operation stands
Role = Literal[
    "local",  # each device has obtained its own row, as with gradients
    "examples",  # the pooled private data
    "indices",  # each device's rows of the pooled private data
    "delivered",  # each device has received its own row from the server
    "shared",  # the devices of these rows have all received the same from the server
    "uploaded",  # only the server has the array
    "reference",  # the same, for the reference set
    "known",  # the server has received the devices' array exactly
    "needed",  # each device computes on its row, or sends it
    "consulted",  # all devices compute on the whole array, as on one that a function closes over
    "kept",  # each device keeps its row at the end of the round
    "served",  # the server computes on the array, or sends it
    "sent",  # the devices have received the server's array exactly
    "told",  # each device has received its own row of the server's array exactly
    "reached",  # the array says in advance which messages get lost
    "mask",  # the array decides which messages are counted
]
_TAG = "ddjax dataflow "
_COPYING = {"squeeze", "reshape", "copy", "slice", "dynamic_slice", "broadcast_in_dim"}


class Audience(NamedTuple):
    """The devices that take part in an operation, and the rounds in which they do.

    Attributes:
      branch: the innermost branch around the operation; empty if there is none.
      mask: identity of the operation's mask; `None` for all devices.
    """

    branch: Scope = ()
    mask: int | None = None

    def includes(self, audience: Audience) -> bool:
        """Return whether these devices are certain to take part whenever those of the other audience do."""
        has_same_rounds = audience.branch[: len(self.branch)] == self.branch
        return has_same_rounds and self.mask in (None, audience.mask)


class Mark(NamedTuple):
    """An `array` with a role in an operation; `first` is the device of its first row."""

    array: Var
    audience: Audience
    first: int
    equation: JaxprEqn


class Dataflow:
    """The marks of a dry run."""

    def __init__(self) -> None:
        self._marks: list[tuple[str, Any, int]] = []

    def mark(self, role: Role, arrays: PyTree, mask: jax.Array | None = None, first: int = 0) -> None:
        """Give arrays a role in an operation among the devices of a `mask`; `first` is the device of row 0."""
        for x in jax.tree.leaves(arrays):
            self._add(x, role, mask, first)

    def stand_in(self, role: Role | None, arrays: PyTree, first: int = 0) -> PyTree:
        """Return arrays of the same shapes that depend on nothing, as results of an operation; `None` is for public."""
        results = jax.tree.map(lambda x: checkpoint_name(jnp.zeros_like(x), "stand-in"), arrays)
        if role:
            self.mark(role, results, first=first)
        return results

    def mark_data(self, problem: Problem) -> Problem:
        """Say that the private examples belong to their devices, and return the problem for the dry run.

        There, example `i` belongs to device `i % N`, in the pool as in the local test sets.
        """
        if problem.protection is not None:  # a sealed problem has nothing to mark
            return problem
        devices = len(problem.private_counts)
        tests = problem.private_test or ()

        def give_each_device_a_row(x: jax.Array) -> jax.Array:
            return jnp.resize(x, (devices, *x.shape[1:])) if x.ndim and len(x) < devices else x

        x, y = jax.tree.map(give_each_device_a_row, (problem.x, problem.y))
        problem = problem._replace(x=x, y=y, private_indices=jnp.asarray(problem.private_indices))
        self.mark("examples", [x for x in jax.tree.leaves((problem.x, problem.y, tests[:2])) if x.ndim])
        self.mark("indices", problem.private_indices)
        if not tests:
            return problem
        x, y, holders = tests
        return problem._replace(private_test=(x, y, jnp.arange(len(holders), dtype=holders.dtype) % devices))

    def try_loss(self, loss: Callable, outputs: jax.Array, targets: jax.Array) -> PyTree:
        """Return a user's loss and its gradient on public arrays, which depend on whatever the function closes over."""
        outputs, targets = self.stand_in(None, (outputs, targets))
        return jax.value_and_grad(lambda outputs: jnp.sum(loss(outputs, targets), dtype=float))(outputs)

    def mark_received(self, arrays: PyTree, mask: jax.Array | None, first: int = 0) -> None:
        """Say that the server has received the rows of a `mask` exactly, and so knows this mask."""
        self.mark("known", arrays, mask, first)
        if mask is not None:
            self.mark("known", mask)
            self._add(mask, "selector", mask)

    def mark_scope(self, scope: Scope) -> None:
        """Say in which scope the following arrays are computed."""
        self._add(0, "scope", scope)

    def feed_back(self, results: PyTree, inputs: PyTree) -> None:
        """Say that the `results` of a round or of a loop's body become its next `inputs`."""
        for result, x in zip(jax.tree.leaves(results), jax.tree.leaves(inputs), strict=False):
            self._add(result, "result", None)
            self._add(x, "input", None)

    def _add(self, x: Any, role: str, detail: Any, first: int = 0) -> None:
        # A name is the only way to find an array again in the traced program.
        checkpoint_name(jnp.asarray(x), f"{_TAG}{len(self._marks)}")
        self._marks.append((role, detail, first))

    def read(self, traced: Any, models: tuple[int, ...] = ()) -> Graph:
        """Return the graph of a `traced` dry run; a server's model may fill all rows of the shape `models`."""
        graph = Graph(traced)
        scope: Scope = ()
        result = None  # of `feed_back`, whose next mark is the input that it becomes
        for equation in open_program(traced).eqns:
            inputs: list[Any] = [x for x in equation.invars if not is_literal(x)]
            if equation.primitive.name != "name" or not equation.params["name"].startswith(_TAG):
                graph.add_equation(equation, inputs, scope, models)
                continue
            role, detail, first = self._marks[int(equation.params["name"].removeprefix(_TAG))]
            if role == "scope":
                scope = detail
            elif role == "result":
                result = inputs[0] if inputs else None
            elif role == "input":
                if result is not None and inputs:
                    graph.feedback[result].append(inputs[0])
            elif inputs:
                audience = Audience(_find_branch(scope), None if detail is None else id(detail))
                graph.roles[role].append(Mark(inputs[0], audience, first, equation))
        return graph


@dataclasses.dataclass
class Graph:
    """The arrays of a dry run.

    Attributes:
      traced: the program with its constants.
      equations: the equations of the program, without the marks.
      successors: array → the arrays that are computed from it.
      feedback: array → the inputs that it becomes in the next round or iteration.
      scopes: array → the scope in which it is computed, in the order of the program.
      originals: array → the array of which it is a copy.
      roles: role → its marks.
      comparisons: operator, operands and scope → the first equation with them.
      private: the arrays that depend on a device's values, once `check_private_values` has found them.
    """

    traced: Any
    equations: list[JaxprEqn] = dataclasses.field(default_factory=list)
    successors: dict[Var, list[Var]] = dataclasses.field(default_factory=lambda: defaultdict(list))
    feedback: dict[Var, list[Var]] = dataclasses.field(default_factory=lambda: defaultdict(list))
    scopes: dict[Var, Scope] = dataclasses.field(default_factory=dict)
    originals: dict[Var, Var] = dataclasses.field(default_factory=dict)
    roles: dict[str, list[Mark]] = dataclasses.field(default_factory=lambda: defaultdict(list))
    comparisons: dict[tuple, JaxprEqn] = dataclasses.field(default_factory=dict)
    private: set[Var] = dataclasses.field(default_factory=set)

    def add_equation(self, equation: JaxprEqn, inputs: list[Any], scope: Scope, models: tuple[int, ...]) -> None:
        """Add the results of an equation."""
        self.equations.append(equation)
        if (twin := self._find_twin(equation, scope)) is not equation:
            inputs = [*twin.outvars]
            self.originals[equation.outvars[0]] = inputs[0]
        result: Any
        for result in equation.outvars:
            self.scopes[result] = scope
            for x in inputs:
                self.successors[x].append(result)
            if equation.primitive.name in _COPYING and inputs:
                original = inputs[0].aval
                is_model = bool(models) and original.shape == models and result.aval.size == models[1]
                if is_model or result.aval.size >= original.size:
                    self.originals[result] = inputs[0]

    def _find_twin(self, equation: JaxprEqn, scope: Scope) -> JaxprEqn:
        """Return the first equation that makes the same comparison; users write a mask such as `x > 0` twice."""
        if equation.primitive.name not in ("gt", "ge", "lt", "le", "eq", "ne"):
            return equation
        operands = tuple(str(getattr(x, "val", id(x))) for x in equation.invars)
        return self.comparisons.setdefault((equation.primitive.name, operands, scope), equation)

    def find_arrays(self, role: Role) -> set[Var]:
        """Return the arrays that have a role."""
        return {mark.array for mark in self.roles[role]}

    def list_with_originals(self, role: Role) -> list[Mark]:
        """List the marks of a role; whoever receives a copy of an array also knows its original."""
        marks = []
        for mark in self.roles[role]:
            marks.append(mark)
            while marks[-1].array in self.originals:
                marks.append(mark._replace(array=self.originals[marks[-1].array]))
        return marks

    def find_dependents(self, sources: Iterable[Var], barriers: Collection[Var] = (), later: bool = True) -> set[Var]:
        """Return the arrays to which a path leads from the `sources` past no `barriers`, also in `later` rounds."""
        reached = set()
        pending = list(sources)
        while pending:
            x = pending.pop()
            if x not in reached and x not in barriers:
                reached.add(x)
                pending += self.successors[x] + (self.feedback[x] if later else [])
        return reached

    def find_original(self, x: Var) -> Var:
        """Return the first array of which `x` is a copy, or else `x`."""
        while x in self.originals:
            x = self.originals[x]
        return x

    def find_personal(self, devices: int) -> set[Var]:
        """Return the server's arrays of which each device has been told only its row, and cannot compute the others."""
        sources: tuple[Role, ...] = "uploaded", "local", "examples"
        unknown = self.find_dependents(x for role in sources for x in self.find_arrays(role))
        answers = {mark.array for mark in self.list_with_originals("told")} & unknown
        return {x for x in answers if count_rows(x) == count_rows(self.find_original(x)) == devices}

    def find_public(self) -> set[Var]:
        """Return the server's arrays that all devices receive whenever they are computed."""
        marks = self.list_with_originals("sent")
        return {x for x, audience, *_ in marks if audience.includes(self.find_audience(x))}

    def lacks_broadcast(self, need: Mark, role: Role = "uploaded") -> bool:
        """Return whether some devices may need an array that depends on what they have not received from the server."""
        received = {mark.array for mark in self.list_with_originals("sent") if mark.audience.includes(need.audience)}
        return need.array in self.find_dependents(self.find_arrays(role), self.find_public() | received)

    def check_server_values(self, operations: str) -> None:
        """Raise `InputError` if the devices use what only the server has, and advise the `operations`."""
        texts: dict[Role, str] = {
            "reference": "only the server has the reference set, but the devices use it here; send the examples with "
            'net.broadcast, or declare reference="devices"',
            "uploaded": f"the devices use what only the server knows; send it to them with {operations}, and let each "
            "read only what was sent to it",
        }
        for role, text in texts.items():
            suspects = self.find_dependents(self.find_arrays(role), self.find_public())
            for need in (*self.roles["needed"], *self.roles["consulted"]):
                if need.array in suspects and self.lacks_broadcast(need, role):
                    raise blame_equation(self._find_handover(need, role, suspects), text)

    def _find_handover(self, need: Mark, role: Role, suspects: set[Var]) -> JaxprEqn:
        """Return the equation in which devices begin to compute on, or to keep, the server's array that they `need`."""
        way = suspects & self.find_ancestors([need.array])
        equations = [equation for equation in self.equations if way.intersection(equation.outvars)]
        equations = [*filter(locate_equation, equations)]
        for equation in (equation for equation in equations if self.private.intersection(equation.outvars)):
            return equation
        at_once = self.find_dependents(self.find_arrays(role), self.find_public(), later=False)
        stored = [equation for equation in equations if at_once.intersection(equation.outvars)]
        return stored[-1] if stored and need.array not in at_once else need.equation

    def check_masks(self) -> None:
        """Raise `InputError` if a mask spares the messages that would get lost."""
        informed = self.find_dependents(self.find_arrays("reached"), later=False)
        for mark in self.roles["mask"]:
            if mark.array in informed:
                text = "under --message_loss, no sender knows net.participants in advance; leave it out of this mask"
                raise blame_equation(mark.equation, text)

    def list_loops(self) -> list[tuple[Any, Any]]:
        """List each result with the input of the same shape that it becomes in the next round or iteration."""
        pairs: list[Any] = [(result, x) for result, inputs in self.feedback.items() for x in inputs]
        return [(result, x) for result, x in pairs if result.aval.shape == x.aval.shape]

    def find_ancestors(self, results: Iterable[Var]) -> set[Var]:
        """Return the `results`, and the arrays from which they are computed, also in earlier rounds."""
        backward = Graph(self.traced)
        for x, dependents in (*self.successors.items(), *self.feedback.items()):
            for dependent in dependents:
                backward.successors[dependent].append(x)
        return backward.find_dependents(results)

    def find_audience(self, x: Var) -> Audience:
        """Return the rounds in which an array is computed."""
        return Audience(_find_branch(self.scopes.get(x, ())))


def trace_dry_run(function: Callable, *arguments: Any) -> tuple[Any, Any]:
    """Return the program and the shapes of a function; in a debugger, a function that needs values has no program."""
    # A problem that is still on the host may have arrays of float64.
    shapes = traced_shapes(arguments)
    with mute_debugging():
        is_debugging = is_eager()
        try:
            # The analysis knows only JAX's primitives, on whole arrays.
            no_mesh = jax.sharding.use_abstract_mesh(jax.sharding.AbstractMesh((), ()))
            with jax.disable_jit(False), allow_kernels(False), no_mesh:
                # The lambda is a new function, for which JAX has no cached trace.
                return jax.make_jaxpr(lambda *values: function(*values), return_shape=True)(*shapes)
        except Exception:  # of any type, from the user's code
            if not is_debugging:
                raise
        return None, tree_shapes(function(*arguments))


def blame_equation(equation: JaxprEqn, text: str) -> InputError:
    """Return an error that names the user's line of an equation."""
    return InputError(f"{locate_equation(equation) or 'the result of the function'}: {text}")


def count_rows(x: Any) -> int:
    """Return the length of the first axis of a traced array; a single number has one row."""
    return x.aval.shape[0] if x.aval.shape else 1


def _find_branch(scope: Scope) -> Scope:
    """Return a scope up to its innermost branch; every loop is assumed to take at least one step."""
    while scope and scope[-1][0] != "branch":
        scope = scope[:-1]
    return scope
