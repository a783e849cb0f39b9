"""Several runs of one compiled simulation, which are initialized, trained and evaluated by one program each.

Only the rounds of a batch run under `vmap`. Its initialization and its evaluation loop over the runs on the
accelerator, because an evaluation is already a large computation, whose blocks are sized for the memory of one run.
"""

import operator
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import sharding
from ddjax.simulation.divergence import DivergenceMonitor
from ddjax.simulation.evaluation import EvaluationInputs
from ddjax.simulation.loop import Course, repeat_rounds, replace_round
from ddjax.simulation.metrics import Measures
from ddjax.simulation.programs import Program
from ddjax.simulation.simulation import Simulation, get_evaluation_inputs, judge_suspects, open_core
from ddjax.simulation.timing import Timing
from ddjax.simulation.totals import Totals
from ddjax.stacked import tree_shapes
from ddjax.types import Problem

RUNS = "runs"


class _RunInputs(NamedTuple):
    """What may differ between the runs of a batch, besides their states."""

    key_bits: Any
    problem: Problem
    hyperparameters: Any
    timing: Timing | None
    evaluation: EvaluationInputs


class _Programs(NamedTuple):
    init: Program | None
    advance: Program
    measure: Program
    stack: Program
    take: Program


class Batch:
    """Runs on one accelerator that may differ in their keys, problems and hyperparameters.

    States and totals have a leading axis of `R` runs. Inputs that are equal in all runs are not stacked, so runs with
    one seed draw and gather their minibatches only once.

    Args:
      simulations: one simulation per run, all made from the same one by `Simulation.with_problem`.
      keys: the key of each run.
      observer: a function `(round, state, totals, constants) → totals` that is called after each round, under `vmap`
        over the axis `RUNS`, and its constants.
    """

    def __init__(
        self, simulations: Sequence[Simulation], keys: Sequence[jax.Array], observer: tuple[Callable, Any] | None = None
    ):
        observe, constants = observer or (None, None)
        self._simulations = simulations
        self._keys = keys
        self._first = simulations[0]
        self._size = len(simulations)
        inputs = [
            _RunInputs(
                np.asarray(jax.random.key_data(key)),
                run.problem,
                run.hyperparameters,
                run.timing,
                get_evaluation_inputs(run),
            )
            for run, key in zip(simulations, keys, strict=True)
        ]
        structure = jax.tree.structure(inputs[0])
        self._columns = [*zip(*map(jax.tree.leaves, inputs), strict=True)]
        self._axes = axes = tuple(map(_find_axis_of_runs, self._columns))
        self._constants = jax.device_put(constants)
        programs = open_core(self._first).derived
        variant = self._size, axes, observe
        if variant not in programs:
            programs[variant] = _compile_batch(self._first, structure, *variant)
        self._programs: _Programs = programs[variant]

    @cached_property
    def _inputs(self) -> tuple:
        leaves = [column[0] for column in self._columns]
        differing = [number for number, axis in enumerate(self._axes) if axis is not None]
        # The data of a batch can fill an accelerator's memory, which may be larger than that of the host.
        placed = [number for number in differing if self._first.plan.memory and isinstance(leaves[number], jax.Array)]
        stacks = self.stack([*zip(*(self._columns[number] for number in placed), strict=True)]) if placed else ()
        for number, stack in zip(placed, stacks, strict=True):
            leaves[number] = stack
        for number in {*differing} - {*placed}:
            leaves[number] = _stack_column(self._columns[number])
        return self.place(tuple(leaves))

    def place(self, tree: Any) -> Any:
        """Put arrays on the accelerator of the batch."""
        return sharding.place_on_mesh(tree, sharding.replicated_sharding(self._first.mesh))

    def _call(self, program: Program, *arguments: Any) -> Any:
        with jax.set_mesh(self._first.mesh):
            return program(*arguments)

    def init(self) -> Any:
        """Compute the states of all runs before the first round."""
        if self._programs.init:
            return self._call(self._programs.init, self._inputs)
        return self.stack([run.init(key) for run, key in zip(self._simulations, self._keys, strict=True)])

    def stack(self, states: Sequence[Any]) -> Any:
        """Stack the states of all runs, or other pytrees."""
        return self._call(self._programs.stack, states)

    def take(self, states: Any, run: int) -> Any:
        """Copy the state of one run."""
        return self._call(self._programs.take, states, np.int32(run))

    def advance(self, states: Any, totals: Totals, start: int, until: int) -> tuple[Any, Totals, np.ndarray]:
        """Run the rounds from `start` to `until`, or until all runs have diverged; `states` is donated.

        Returns:
          The states, the totals, and the round `[R]` that each run has reached. The totals of a run that diverged stay
          as they were after that round, and its state has no meaning.
        """
        ends = np.full(self._size, start)
        while True:
            is_running = ~np.asarray(totals.failed).any(-1)
            states, totals, reached = self._run_loop(states, totals, start, until)
            ends = np.where(is_running, reached, ends)
            is_suspected = jax.device_get(totals.watch).suspects.any(-1) & is_running
            if not is_suspected.any():
                return states, totals, ends
            totals = self._judge(states, totals, np.flatnonzero(is_suspected))
            start = int(ends.max())

    def _judge(self, states: Any, totals: Totals, runs: np.ndarray) -> Totals:
        """Decide which suspects of these runs have diverged."""
        totals = jax.device_get(totals)
        by_run = [jax.tree.map(operator.itemgetter(run), totals) for run in range(self._size)]
        for run in runs:
            by_run[run] = judge_suspects(self._simulations[run], self.take(states, run), by_run[run])
        return stack_totals(by_run)

    def _run_loop(self, states: Any, totals: Totals, start: int, until: int) -> tuple[Any, Totals, jax.Array]:
        bounds = np.int32(start), np.int32(until)
        inputs = self._inputs, self._constants, self._first.plan.choose_loops(until - start)
        return self._call(self._programs.advance, states, self.place(totals), *bounds, *inputs)

    def measure(self, states: Any) -> tuple[Measures, DivergenceMonitor | None]:
        """Do what `launch_evaluation` does for all runs; the results have a leading axis of runs."""
        return self._call(self._programs.measure, states, self._inputs)

    def lower(self) -> jax.stages.Lowered:
        """Lower the loop over rounds from shapes alone, as `Simulation.lower` does."""
        with jax.set_mesh(self._first.mesh):
            return self._programs.advance.lower(*self._describe_loop(self._first.shapes.totals))

    def precompile(self, *programs: str, totals: Totals | None = None) -> None:
        """Prepare the programs behind these methods (see `Program.precompile`), if need be for other `totals`."""
        states, *_, inputs, _, _ = loop = self._describe_loop(totals or self._first.shapes.totals)
        arguments = {
            "init": (inputs,),
            "advance": loop,
            "measure": (states, inputs),
            "stack": ([self.place(self._first.shapes.state)] * self._size,),
            "take": (states, np.int32(0)),
        }
        with jax.set_mesh(self._first.mesh):
            for name in programs:
                if program := getattr(self._programs, name):
                    program.precompile(*arguments[name])

    def _describe_loop(self, totals: Totals) -> tuple:
        """Return the shapes of the arguments of the loop, given the totals of one run."""

        def describe_stack(leaf: Any) -> jax.ShapeDtypeStruct:
            dtype = getattr(leaf, "dtype", type(leaf))
            dtype = jax.dtypes.canonicalize_dtype(dtype, allow_extended_dtype=True)  # a state may hold random keys
            return jax.ShapeDtypeStruct((self._size, *np.shape(leaf)), dtype)

        stacked = self.place(jax.tree.map(describe_stack, (self._first.shapes.state, totals)))
        pairs = zip(self._columns, self._axes, strict=True)
        leaves = tuple(tree_shapes(column[0]) if axis is None else describe_stack(column[0]) for column, axis in pairs)
        number = jax.ShapeDtypeStruct((), np.int32)
        return *stacked, number, number, self.place(leaves), self._constants, self._first.plan.choose_loops()


def _find_axis_of_runs(column: Sequence[Any]) -> int | None:
    """Return `None` if all runs have the same input. Python's numbers are stacked, so that batches share a program."""
    first = column[0]
    is_shared = hasattr(first, "shape") and all(leaf is first or np.array_equal(leaf, first) for leaf in column)
    return None if is_shared else 0


def _stack_column(column: Sequence[Any]) -> np.ndarray:
    stacked = np.stack(column)
    return stacked.astype(jax.dtypes.canonicalize_dtype(stacked.dtype), copy=False)


def _compile_batch(
    simulation: Simulation, structure: Any, size: int, axes: tuple[int | None, ...], observe: Callable | None
) -> _Programs:
    core = open_core(simulation)
    init_run, step, measure_run = core.init, core.step, core.measure
    plan = simulation.plan

    def map_runs(function: Callable[[_RunInputs, Any], Any], leaves: tuple, states: Any = None) -> Any:
        stacked = [None if axis is None else leaf for leaf, axis in zip(leaves, axes, strict=True)]

        def apply(_: None, rows: tuple[list, Any]) -> tuple[None, Any]:
            own_leaves = [leaf if row is None else row for leaf, row in zip(leaves, rows[0], strict=True)]
            return None, function(jax.tree.unflatten(structure, own_leaves), rows[1])

        return jax.lax.scan(apply, None, (stacked, states), length=size)[1]

    def init(leaves: tuple) -> Any:
        def start(run: _RunInputs, _: None) -> Any:
            assert init_run
            return init_run(jax.random.wrap_key_data(run.key_bits), run.problem, run.hyperparameters)

        return map_runs(start, leaves)

    def measure(states: Any, leaves: tuple) -> tuple[Measures, DivergenceMonitor | None]:
        def evaluate(run: _RunInputs, state: Any) -> tuple[Measures, DivergenceMonitor | None]:
            return measure_run(state, run.problem, run.hyperparameters, run.evaluation)

        return map_runs(evaluate, leaves, states)

    def step_run(course: Course, leaves: tuple, constants: Any) -> Course:
        run = jax.tree.unflatten(structure, leaves)
        key = jax.random.fold_in(jax.random.wrap_key_data(run.key_bits), 1)
        # With a batched round, `lax.cond` would compute both of its branches.
        state = replace_round(course.state, course.round)
        state, totals = step(key, state, course.totals, run.problem, run.hyperparameters, run.timing)
        if observe:
            totals = observe(course.round + 1, state, totals, constants)
        return course.after(state, totals)

    by_run: Any = Course(None, 0, 0, 0)  # type: ignore[arg-type]
    step_runs = jax.vmap(step_run, (by_run, axes, None), by_run, axis_name=RUNS)

    def advance(
        states: Any, totals: Totals, start: jax.Array, until: jax.Array, leaves: tuple, constants: Any, loops: tuple
    ) -> tuple:
        course = Course(start, states, totals, jnp.full(size, start))
        return repeat_rounds(lambda course: step_runs(course, leaves, constants), course, until, loops)[1:]

    def stack(states: Sequence[Any]) -> Any:
        return jax.tree.map(lambda *leaves: jnp.stack(leaves), *states)

    def take(states: Any, run: jax.Array) -> Any:
        return jax.tree.map(operator.itemgetter(run), states)

    mesh = simulation.mesh
    compiled = partial(Program, mesh=mesh, plan=plan, out_shardings=sharding.replicated_sharding(mesh))
    return _Programs(
        compiled(init, compiler_options=plan.once_options) if init_run else None,
        compiled(advance, static_argnums=(6,), donate_argnums=(0,), compiler_options=plan.loop_options),
        compiled(measure, compiler_options=plan.evaluation_options),
        compiled(stack, compiler_options=plan.trivial_options),
        compiled(take, out_shardings=simulation.layout),
    )


def stack_totals(totals: Sequence[Totals]) -> Totals:
    """Stack the totals of all runs on the host."""
    return jax.tree.map(lambda *leaves: np.stack(leaves), *totals)
