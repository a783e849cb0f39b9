"""Several runs of one compiled simulation, whose rounds are computed together under `vmap`.

Only the rounds of a batch run under `vmap`; its runs are initialized and evaluated one at a time. An evaluation is
already a large computation, whose blocks are sized for the memory of one run.
"""

import operator
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import sharding, strategies
from ddjax.errors import DivergedError
from ddjax.simulation.programs import Program
from ddjax.simulation.runner import Evaluation, Progress, adapt_pace, close_interval, iterate
from ddjax.simulation.simulation import Simulation, Snapshot, Totals, open_core
from ddjax.stacked import tree_shapes

RUNS = "runs"


class _Programs(NamedTuple):
    advance: Program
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
        self._first = simulations[0]
        self._size = len(simulations)
        inputs = [
            (np.asarray(jax.random.key_data(key)), run.problem, run.hyperparameters, run.timing)
            for run, key in zip(simulations, keys, strict=True)
        ]
        structure = jax.tree.structure(inputs[0])
        self._columns = [*zip(*map(jax.tree.leaves, inputs), strict=True)]
        self._axes = axes = tuple(map(_find_axis_of_runs, self._columns))
        self._constants = jax.device_put(constants)
        programs = open_core(self._first).derived
        if (axes, observe) not in programs:
            programs[axes, observe] = _compile_batch(self._first, structure, axes, observe)
        self._programs: _Programs = programs[axes, observe]

    @cached_property
    def _inputs(self) -> tuple[tuple, Any]:
        pairs = zip(self._columns, self._axes, strict=True)
        leaves = tuple(column[0] if axis is None else _stack_column(column) for column, axis in pairs)
        return self._replicate(leaves), self._constants

    def _replicate(self, tree: Any) -> Any:
        return sharding.place_on_mesh(tree, sharding.replicated_sharding(self._first.mesh))

    def stack(self, states: Sequence[Any]) -> Any:
        """Stack the states of all runs."""
        with jax.set_mesh(self._first.mesh):
            return self._programs.stack(states)

    def take(self, states: Any, run: int) -> Any:
        """Copy the state of one run."""
        with jax.set_mesh(self._first.mesh):
            return self._programs.take(states, np.int32(run))

    def advance(self, states: Any, totals: Totals, start: int, until: int) -> tuple[Any, Totals, np.ndarray]:
        """Run the rounds from `start` to `until`, or until all runs have diverged; `states` is donated.

        Returns:
          The states, the totals on the host, and the round `[R]` that each run has reached. The totals of a run that
          diverged stay as they were after that round, and its state has no meaning.
        """
        with jax.set_mesh(self._first.mesh):
            states, *results = self._programs.advance(states, totals, np.int32(start), np.int32(until), self._inputs)
        return states, *jax.tree.map(np.array, results)

    def lower(self) -> jax.stages.Lowered:
        """Lower the loop over rounds from shapes alone, as `Simulation.lower` does."""
        with jax.set_mesh(self._first.mesh):
            return self._programs.advance.lower(*self._describe_arguments(self._first.shapes.totals))

    def precompile(self, totals: Totals) -> None:
        """Prepare the programs (see `Program.precompile`), given the totals of one run or their shapes."""
        state = self._replicate(self._first.shapes.state)
        arguments = self._describe_arguments(totals)
        with jax.set_mesh(self._first.mesh):
            self._programs.advance.precompile(*arguments)
            self._programs.stack.precompile([state] * self._size)
            self._programs.take.precompile(arguments[0], np.int32(0))

    def _describe_arguments(self, totals: Totals) -> tuple:
        """Return the shapes of the arguments of the loop."""

        def describe_stack(leaf: Any) -> jax.ShapeDtypeStruct:
            dtype = getattr(leaf, "dtype", type(leaf))
            dtype = jax.dtypes.canonicalize_dtype(dtype, allow_extended_dtype=True)  # a state may hold random keys
            return jax.ShapeDtypeStruct((self._size, *np.shape(leaf)), dtype)

        states = self._replicate(jax.tree.map(describe_stack, self._first.shapes.state))
        pairs = zip(self._columns, self._axes, strict=True)
        leaves = tuple(tree_shapes(column[0]) if axis is None else describe_stack(column[0]) for column, axis in pairs)
        number = jax.ShapeDtypeStruct((), np.int32)
        return states, jax.tree.map(describe_stack, totals), number, number, (self._replicate(leaves), self._constants)


def _find_axis_of_runs(column: Sequence[Any]) -> int | None:
    """Return `None` if all runs have the same input. Python's numbers are stacked, so that batches share a program."""
    first = column[0]
    is_shared = hasattr(first, "shape") and all(leaf is first or np.array_equal(leaf, first) for leaf in column)
    return None if is_shared else 0


def _stack_column(column: Sequence[Any]) -> np.ndarray:
    stacked = np.stack(column)
    return stacked.astype(jax.dtypes.canonicalize_dtype(stacked.dtype), copy=False)


def _compile_batch(
    simulation: Simulation, structure: Any, axes: tuple[int | None, ...], observe: Callable | None
) -> _Programs:
    step = open_core(simulation).step
    shapes, layout = jax.tree.flatten(simulation.shapes.state)
    counter = jax.tree.unflatten(layout, range(len(shapes))).round

    def step_run(round: jax.Array, state: Any, totals: Totals, end: jax.Array, inputs: tuple) -> tuple:
        bits, *arguments = jax.tree.unflatten(structure, inputs[0])
        leaves = jax.tree.leaves(state)
        # With a batched round, `lax.cond` would compute both of its branches.
        leaves[counter] = round.astype(leaves[counter].dtype)
        key = jax.random.fold_in(jax.random.wrap_key_data(bits), 1)
        state, added = step(key, jax.tree.unflatten(layout, leaves), totals, *arguments)
        if observe:
            added = observe(round + 1, state, added, inputs[1])
        return state, *jax.tree.map(partial(jnp.where, totals.failed.any()), (totals, end), (added, round + 1))

    step_runs: Callable[..., tuple] = jax.vmap(step_run, (None, 0, 0, 0, (axes, None)), axis_name=RUNS)

    def advance(states: Any, totals: Totals, start: jax.Array, until: jax.Array, inputs: tuple) -> tuple:
        initial: tuple = start, states, totals, jnp.full(len(totals.failed), start)
        return jax.lax.while_loop(
            lambda carry: (carry[0] < until) & ~carry[2].failed.any(1).all(),
            lambda carry: (carry[0] + 1, *step_runs(*carry, inputs)),
            initial,
        )[1:]

    mesh = simulation.mesh
    once = strategies.one_shot_compiler_options(sharding.mesh_platform(mesh), level=0)
    compiled = partial(Program, mesh=mesh, out_shardings=sharding.replicated_sharding(mesh))
    return _Programs(
        compiled(advance, donate_argnums=(0,), compiler_options=open_core(simulation).loop_options),
        compiled(lambda states: jax.tree.map(lambda *leaves: jnp.stack(leaves), *states), compiler_options=once),
        compiled(lambda states, run: jax.tree.map(operator.itemgetter(run), states), out_shardings=simulation.layout),
    )


def stack_totals(totals: Sequence[Totals]) -> Totals:
    """Stack the totals of all runs on the host."""
    return jax.tree.map(lambda *leaves: np.stack(leaves), *totals)


def fill_batch(simulations: Sequence[Simulation], keys: Sequence[jax.Array], width: int) -> Batch:
    """Return a batch that copies of the first run fill up to `width`, and begin to compile its programs."""
    padding = width - len(simulations)
    batch = Batch([*simulations, *[simulations[0]] * padding], [*keys, *[keys[0]] * padding])
    batch.precompile(simulations[0].shapes.totals)
    return batch


def iterate_batch(
    simulations: Sequence[Simulation],
    keys: Sequence[jax.Array],
    *,
    rounds: int,
    eval_every: int,
    width: int = 0,
    resume: Mapping[int, tuple[Snapshot, Evaluation]] | None = None,
    has_ended: Callable[[int], bool] = lambda run: False,
    progress: Callable[[Progress], None] = lambda progress: None,
    interrupted: Callable[[], bool] = lambda: False,
) -> Iterator[tuple[int, tuple[Snapshot, Evaluation] | DivergedError]]:
    """Train the runs of a `Batch` together; yield a run's number with what `iterate` would yield or raise for it.

    Each run is charged an equal share of the training time, whereas `progress` gets the times of the whole batch.

    Args:
      simulations: one simulation per run.
      keys: the key of each run.
      rounds: number of rounds of each run.
      eval_every: number of rounds between two evaluations.
      width: a batch with fewer runs is filled with copies, so that it needs no program of its own.
      resume: for each run that continues, its snapshot and last evaluation; all are of the same round.
      has_ended: function that says whether a run needs no further results.
      progress: as in `iterate`.
      interrupted: as in `iterate`.
    """
    count = len(simulations)
    start = time.perf_counter()
    batch = fill_batch(simulations, keys, width)
    latest = dict(resume or {})
    for run in () if resume else range(count):
        latest[run] = next(iterate(simulations[run], key=keys[run], rounds=0, eval_every=eval_every))
    yield from [*latest.items()]
    first = next(iter(latest.values()))
    done = int(first[0].state.round)
    seconds = first[0].seconds_train * count
    pace = 1
    # The places of ended runs stay in the batch, because its program must not change.
    places = [*range(count), *[0] * (width - count)]

    def list_snapshots() -> list[Snapshot]:
        return [latest.get(run, first)[0] for run in places]

    def list_active() -> list[int]:
        return [run for run in latest if not has_ended(run)]

    def take_snapshot(run: int) -> Snapshot:
        sums = jax.tree.map(operator.itemgetter(run), totals)
        sums.check(ends[run])
        return Snapshot(batch.take(states, run), latest[run][0].messages, sums, seconds / count)

    states = batch.stack([snapshot.state for snapshot in list_snapshots()])
    totals = stack_totals([snapshot.totals for snapshot in list_snapshots()])
    states, totals, ends = batch.advance(states, totals, done, done)  # compiles, and runs no round
    compiling = time.perf_counter() - start
    progress(Progress(done, seconds, compiling))
    while done < rounds and list_active():
        if interrupted():
            yield from [(run, (take_snapshot(run), latest[run][1])) for run in list_active()]
            return
        stop = min((done // eval_every + 1) * eval_every, rounds)
        start = time.perf_counter()
        until = min(done + pace, stop)
        states, totals, ends = batch.advance(states, totals, done, until)
        elapsed = time.perf_counter() - start
        seconds = seconds + elapsed
        pace = adapt_pace(until - done, elapsed)
        done = until
        progress(Progress(done, seconds, compiling))
        for run in [run for run in list_active() if done == stop or totals.failed[run].any()]:
            try:
                latest[run] = close_interval(simulations[run], take_snapshot(run), done, latest[run][1])
            except DivergedError as error:
                del latest[run]
                yield run, error.with_traceback(None)
            else:
                yield run, latest[run]
        if done == stop:
            first = next(iter(latest.values()), first)
            totals = stack_totals([snapshot.totals for snapshot in list_snapshots()])
