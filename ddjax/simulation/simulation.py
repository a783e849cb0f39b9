"""Compilation of an algorithm for a problem; all rounds between two evaluations run in one jitted loop."""

import copy
import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import sharding, strategies, unstable
from ddjax.backend.eager import abstract_key, infer_shapes, is_eager, mute_debugging
from ddjax.backend.footprint import operation_count
from ddjax.backend.memo import is_sharing
from ddjax.backend.mistakes import allow_rank_promotion, check_repeatable, explain_mistakes
from ddjax.backend.placement import group_sizes, place_problem
from ddjax.backend.state_layout import StateLayout
from ddjax.backend.unstable import (
    list_constants,
    open_program,
)
from ddjax.backend.waits import waiting_for
from ddjax.errors import DivergedError, InputError
from ddjax.networks import Faulty
from ddjax.simulation.accounting import add_counts, check_message_kinds
from ddjax.simulation.divergence import FACTOR, DivergenceMonitor, init_divergence_monitor
from ddjax.simulation.faults import with_faults
from ddjax.simulation.metrics import Measures, class_weights, evaluate_algorithm
from ddjax.simulation.programs import Program
from ddjax.simulation.set_scores import add_set_scores
from ddjax.simulation.timing import Timing
from ddjax.stacked import tree_shapes
from ddjax.types import INVALID_TARGETS, Algorithm, Info, Problem, Traffic

ProgramName = Literal["init", "begin", "advance", "measure"]
_ACCURATE_STEPS = 1000  # up to which plain sums in float32 keep five digits


def _add_with_error(large: jax.Array, small: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Return a sum, and the part of `small` that its rounding has lost, as in Kahan's summation."""
    total = large + small
    return total, small - (total - large)


class Totals(NamedTuple):
    """Statistics that are accumulated over the rounds since the last evaluation.

    Attributes:
      info: losses, optimizer steps and message counts, summed over these rounds.
      watch: divergence monitor, which follows the private losses over the whole run.
      failed: `[N]` whether each device had diverged after the last round.
      times: `[N, P]` simulated times of the devices under `P` hardware profiles, relative to the slowest device's time
        at the last evaluation; `None` if the simulation has no `Timing`.
      trained: `[N]` number of rounds in which each device took optimizer steps; `None` if the simulation has no
        `Timing`.
      loss_errors: name of a loss in `info` → `[N]` what rounding has cut off from its sum.
      time_errors: `[N, P]` what rounding has cut off from `times`; `None` if the simulation has no `Timing`.
      carried: the second word of the message counts in `info`; `accounting.as_counts` joins the two.
    """

    info: Info
    watch: DivergenceMonitor
    failed: jax.Array
    times: Any = None
    trained: Any = None
    loss_errors: Any = None
    time_errors: Any = None
    carried: Any = None

    def after(self, info: Info, timing: Timing | None, message_bytes: Traffic) -> Totals:
        """Return the totals after adding one more round, whose metrics are `info`."""
        watch = self.watch.follow(info)
        failed = ~jnp.isfinite(info.loss + info.distillation_loss) | watch.diverged
        totals = Totals(jax.tree.map(jnp.add, self.info, info), watch, failed)
        if self.carried is not None:
            messages, carried = add_counts(self.info.messages, self.carried, info.messages)
            totals = totals._replace(info=totals.info._replace(messages=messages), carried=carried)
        if self.loss_errors is not None:
            totals = self._add_losses_accurately(totals, info)
        if timing is None:
            return totals
        totals = totals._replace(trained=self.trained + (info.steps > 0))
        if self.time_errors is None:
            return totals._replace(times=timing.after(self.times, info, message_bytes))
        origin = jnp.where(self.trained.max() > _ACCURATE_STEPS, self.times.max(0), 0)
        ends = timing.after(self.times - origin + self.time_errors, info, message_bytes)
        times, errors = _add_with_error(origin, ends)
        return totals._replace(times=times, time_errors=errors)

    def _add_losses_accurately(self, totals: Totals, info: Info) -> Totals:
        sums: dict[str, Any] = {}
        errors = {}
        for name, error in self.loss_errors.items():
            sums[name], error = _add_with_error(getattr(self.info, name), getattr(info, name) + error)
            errors[name] = jnp.where(self.info.steps > _ACCURATE_STEPS, error, 0)
        return totals._replace(info=totals.info._replace(**sums), loss_errors=errors)

    def check(self, round: Any) -> None:
        """Raise `DivergedError` if a device had diverged after the last round, whose number is `round`."""
        if (failed := np.asarray(self.failed)).any():
            device = int(failed.argmax())
            level, start = (float(np.asarray(losses)[device]) for losses in self.watch)
            if np.asarray(self.info.loss)[device] == np.asarray(self.info.distillation_loss)[device] == INVALID_TARGETS:
                raise InputError(
                    f"in round {int(round)}, net.distill got negative targets, but its default loss needs "
                    "probabilities; apply a softmax to logits, or pass your own loss"
                )
            if np.asarray(self.info.distillation_loss)[device] == INVALID_TARGETS:
                raise DivergedError(int(round), device, has_nan_targets=True)
            if not np.isfinite(level):
                is_first_step = int(round) == 1 and np.asarray(self.info.steps)[device] == 1
                raise DivergedError(int(round), device, is_untrained=is_first_step)
            raise DivergedError(int(round), device, level, start, has_exploded=level <= FACTOR * start)


class Snapshot(NamedTuple):
    """State from which a run continues.

    Attributes:
      state: state of the algorithm.
      messages: numbers of messages sent from round 0 to the last evaluation, as int64 arrays on the host.
      totals: losses, steps and message counts accumulated since that evaluation.
      seconds_train: seconds spent on training rounds so far, as in `Evaluation`.
    """

    state: Any
    messages: Traffic
    totals: Totals
    seconds_train: float


def make_step(round: Callable[..., tuple[Any, Info]], message_bytes: Traffic) -> Callable[..., tuple[Any, Totals]]:
    """Make the body of every loop over rounds, from the function `round(key, state, problem, hyperparameters)`."""

    def step(
        key: jax.Array, state: Any, totals: Totals, problem: Problem, values: Any, timing: Timing | None
    ) -> tuple[Any, Totals]:
        # The key follows from the round's number, so results do not depend on where a run is interrupted.
        key = jax.random.fold_in(key, state.round)
        state, info = round(key, state, problem, values)
        if timing:
            timing = timing.with_jitter(key)
        return state, totals.after(info, timing, message_bytes)

    return step


def _infer_totals_shapes(info: Info, timing: Timing | None) -> Totals:
    """Return the shapes of the `Totals` of a run, given the shapes of a round's `info`."""
    failed: Any = jax.ShapeDtypeStruct(info.loss.shape, bool)
    wide = jax.tree.map(lambda x: x.update(dtype=x.dtype if x.dtype.itemsize >= 4 else jnp.int32), info.messages)
    carried = jax.tree.map(lambda x: x.update(dtype=jnp.int32), wide)
    totals = Totals(info._replace(messages=wide), DivergenceMonitor(info.loss, info.loss), failed, carried=carried)
    if info.loss.dtype == info.distillation_loss.dtype == jnp.float32:
        totals = totals._replace(loss_errors={"loss": info.loss, "distillation_loss": info.distillation_loss})
    if timing:
        times = tree_shapes(timing.step)
        totals = totals._replace(times=times, trained=info.steps, time_errors=times)
    return totals


class Core(NamedTuple):
    """Parts of a `Simulation` from which ddjax builds further programs; they are not public.

    Attributes:
      source: the argument `algorithm` of the simulation.
      make: function that builds the algorithm from hyperparameters, which may be traced.
      compiles_values: whether the hyperparameters are constants of the programs.
      step: one round; see `make_step`.
      loop_options: compiler options for a loop over rounds.
      derived: cache for the further programs, shared by all simulations with the same compiled code.
    """

    source: Any
    make: Callable[[Any], Algorithm]
    compiles_values: bool
    step: Callable[..., tuple[Any, Totals]]
    loop_options: dict[str, Any]
    derived: dict[Any, Any]


@dataclasses.dataclass(eq=False)
class _AlgorithmMaker:
    """Function from hyperparameters to the algorithm of a `Simulation`.

    Compiled programs refer to this object instead of the simulation, so that they do not keep its data in memory.

    Attributes:
      source: the argument `algorithm` of the simulation.
      values: its hyperparameters.
      mesh: its mesh.
      compiles_values: whether `values` replace the traced hyperparameters.
      is_faulty: whether the network has faults.
      built: the result of `source`, if building it again would give the same.
    """

    source: Algorithm | Callable[[Any], Algorithm]
    values: Any
    mesh: jax.sharding.Mesh
    compiles_values: bool
    is_faulty: bool
    built: Algorithm | None = None

    def __call__(self, traced: Any) -> Algorithm:
        algorithm = self.built or self.source
        if not isinstance(algorithm, Algorithm):
            algorithm = algorithm(self.values if self.compiles_values else traced)
            is_on_cpu = sharding.mesh_platform(self.mesh) == sharding.mesh_platform() == "cpu"
            if self.compiles_values and self.mesh.size > 1 and is_on_cpu:
                self.built = algorithm
        return with_faults(algorithm) if self.is_faulty else algorithm

    def round(self, key: jax.Array, state: Any, problem: Problem, values: Any) -> tuple[Any, Info]:
        """Run one round with the hyperparameters `values`."""
        return self(values).round(key, state, problem)


def _reuse_trace(traced: jax.stages.Traced) -> Callable:
    """Return the function that was traced, in a form that does not run its Python code again."""
    program = unstable.jaxpr_as_fun(traced.jaxpr)
    structure = jax.tree.structure(traced.out_info)
    return lambda *arguments: jax.tree.unflatten(structure, program(*jax.tree.leaves(arguments)))


class Simulation:
    """Algorithm compiled for a problem; one compilation serves any number of rounds and runs.

    The axis of the simulated devices is sharded over a mesh of accelerators, which may span several hosts. Every
    process must make the same calls with the same arguments.

    Args:
      algorithm: algorithm to run, or a function that makes the algorithm from `hyperparameters`.
      problem: data and graph; the arrays are copied to the accelerators that need them. For calling `lower`, shapes
        (`jax.ShapeDtypeStruct`) can stand in for the data.
      mesh: mesh with the axis `devices`; `None` for all accelerators.
      hyperparameters: pytree of numbers. They are inputs of the compiled code, so `with_problem` can replace them
        without recompiling. If the mesh spans processes, they are compiled in as constants.
      timing: speeds of the devices, to simulate time and energy; `None` to simulate neither.
      compiles_values: whether to compile the hyperparameters in as constants. This also happens automatically if the
        algorithm branches on their values.
      inspects: whether to trace the algorithm twice, to detect impure user code, such as calls of `np.random` or Python
        counters.

    Raises:
      InputError: if the algorithm rejects the problem, or if JAX cannot trace the user's code in the algorithm.

    Examples:
      >>> simulation, key = ddjax.Simulation(algorithm, problem), jax.random.key(0)
      >>> state = simulation.init(key)
      >>> state, totals = simulation.advance(key, state, simulation.begin(state), until=20)
      >>> int(state.round), simulation.measure(state).score.shape
      (20, (4,))
    """

    @allow_rank_promotion()
    def __init__(
        self,
        algorithm: Algorithm | Callable[[Any], Algorithm],
        problem: Problem,
        mesh: jax.sharding.Mesh | None = None,
        hyperparameters: Any = None,
        timing: Timing | None = None,
        *,
        compiles_values: bool = False,
        inspects: bool = False,
    ):
        self.mesh = mesh or sharding.make_device_mesh()
        self.hyperparameters = hyperparameters
        self.reference_bytes = 0  # which all devices together receive before the first round
        compiles_values = compiles_values or self.mesh.is_multi_process
        is_faulty = isinstance(problem.network, Faulty)
        self._make = _AlgorithmMaker(algorithm, hyperparameters, self.mesh, compiles_values, is_faulty)
        with explain_mistakes():
            algorithm = self._current = self._make(hyperparameters)
            algorithm.check(problem)
            self.message_bytes = algorithm.message_bytes(problem)
            key = jax.random.key(0) if is_eager() else abstract_key()
            with jax.set_mesh(self.mesh):
                state = infer_shapes(algorithm.init, key, problem)
            self._groups = group_sizes(state, problem)
            self.problem = place_problem(problem, self.mesh, self._groups)
            # The runs of a sweep share arrays, which `with_problem` recognizes here and does not place again.
            self._unplaced = problem if is_sharing() and self.mesh.size == 1 else ()
            self.traced = self._trace_with_fallback(state, inspects)
        self._weights = self._place(class_weights(self.problem.y_test))
        info = self.traced.out_info[1]
        check_message_kinds(info.messages, self.message_bytes)
        self.timing = timing and self._place(timing)
        self.shapes = Snapshot(state, info.messages, _infer_totals_shapes(info, timing), 0.0)
        self._compile(self.traced)

    def reads_reference(self) -> bool:
        """Return whether the computation of a training round reads the reference set."""
        state, problem = jax.tree.map(lambda leaf: False, (self.shapes.state, self.problem))
        reference = jax.tree.map(lambda leaf: True, problem.reference)
        numbers = jax.tree.map(lambda leaf: False, self.hyperparameters)
        marks = [
            False,
            *jax.tree.leaves((state, problem._replace(reference=reference), numbers)),
        ]  # the first is the key
        program = open_program(self.traced)
        read = {id(variable) for equation in program.eqns for variable in equation.invars}
        return any(mark and id(variable) in read for mark, variable in zip(marks, program.invars, strict=True))

    @property
    def algorithm(self) -> Algorithm:
        """Algorithm with the current hyperparameters."""
        return self._current

    def _trace_with_fallback(self, state: Any, inspects: bool) -> jax.stages.Traced:
        """Trace a round; if the algorithm needs the values of the hyperparameters, trace it again with these."""

        def start_and_predict(key: jax.Array, problem: Problem, values: Any) -> jax.Array:
            algorithm = self._make(values)
            return algorithm.predict(algorithm.init(key, problem), problem.x_test[:1])

        try:
            traced = self._trace(state)
            if inspects:
                with mute_debugging(), jax.set_mesh(self.mesh):
                    check_repeatable(traced, self._trace(state))
                    key = abstract_key()
                    jax.eval_shape(start_and_predict, key, tree_shapes(self.problem), self.hyperparameters)
            return traced
        except Exception as error:
            # A `TypeError` comes from `if` on a traced number. Within a shard, JAX may refuse one with any error.
            may_need_values = isinstance(error, TypeError) or self.mesh.size > 1
            if self._make.compiles_values or self.hyperparameters is None or not may_need_values:
                raise
        self._make.compiles_values = True
        return self._trace_with_fallback(state, inspects)

    def takes(self, hyperparameters: Any) -> bool:
        """Return whether the compiled code can run with these hyperparameters, without recompilation."""
        structure: Any = jax.tree.structure(hyperparameters)
        if structure != jax.tree.structure(self.hyperparameters):
            return False
        agree = np.array_equal if self._make.compiles_values else lambda a, b: np.shape(a) == np.shape(b)
        return jax.tree.all(jax.tree.map(agree, hyperparameters, self.hyperparameters))

    def _trace(self, state: Any) -> jax.stages.Traced:
        """Trace one round of the algorithm; only the shapes and dtypes of `state` are used."""
        round = jax.jit(partial(self._make.round))  # a new function, for which JAX has no earlier trace
        key = abstract_key()
        with waiting_for("tracing a round"), jax.set_mesh(self.mesh):
            return round.trace(key, state, tree_shapes(self.problem), self.hyperparameters)

    def _compile(self, traced: jax.stages.Traced) -> None:
        """Set up the jitted programs around the `traced` round; each is compiled when it is first called."""
        make = self._make
        rules = StateLayout(self.mesh, {sum(self._groups), *self._groups}, self._current.extras.get("shared", ()))
        layout = self.layout = rules.between_calls(self.shapes.state)
        replicated = sharding.replicated_sharding(self.mesh)
        # Tracing a round again would take as long as the first time.
        round = _reuse_trace(traced) if unstable.jaxpr_as_fun.find() else make.round

        def init(key, problem, hyperparameters):
            return rules.constrain(make(hyperparameters).init(jax.random.fold_in(key, 0), problem))

        def measure(state, problem, hyperparameters, weights):
            return evaluate_algorithm(make(hyperparameters), rules.constrain(state), problem, weights)

        def apply(function, state, problem, hyperparameters, *arguments):
            return function(make(hyperparameters), rules.constrain(state), problem, *arguments)

        step = make_step(round, self.message_bytes)

        def advance(key, state, totals, problem, hyperparameters, until, timing):
            key = jax.random.fold_in(key, 1)  # `init` uses the key 0

            def continues(carry):
                state, totals = carry
                return (state.round < until) & ~totals.failed.any()

            def run_round(carry):
                state, totals = carry
                state, totals = step(key, rules.constrain(state), totals, problem, hyperparameters, timing)
                return rules.constrain(state), totals

            state, totals = jax.lax.while_loop(continues, run_round, (rules.constrain(state), totals))
            return rules.constrain(state), totals

        platform = sharding.mesh_platform(self.mesh)
        operations = operation_count(open_program(traced))
        devices = traced.out_info[1].loss.size
        # Optimization costs compile time, which pays off only for a program that runs often.
        init_options = strategies.one_shot_compiler_options(platform)
        measure_options = strategies.evaluation_compiler_options(platform, operations)
        watch_options = measure_options | strategies.one_shot_compiler_options(platform, level=0)
        loop_options = strategies.loop_compiler_options(platform, operations, devices)
        loop_options |= strategies.sharded_compiler_options(platform, len(self.mesh.local_devices))

        self._core = Core(make.source, make, make.compiles_values, step, loop_options, {})
        compiled = partial(Program, mesh=self.mesh)
        self._init = compiled(init, out_shardings=layout, compiler_options=init_options)
        watch = partial(apply, init_divergence_monitor)
        self._watch = compiled(watch, out_shardings=replicated, compiler_options=watch_options)
        self._measure = compiled(measure, out_shardings=replicated, compiler_options=measure_options)
        self._apply = compiled(apply, static_argnums=(0,), out_shardings=replicated)
        # The number of rounds is an input, so a run of another length needs no new compilation. The state is donated,
        # so it is updated in place.
        self._advance = compiled(
            advance,
            donate_argnums=(1, 2),
            out_shardings=(layout, replicated),
            compiler_options=loop_options,
        )
        self._record = compiled(lambda state, problem, measure: measure(state, problem), static_argnums=(2,))

    def fits(self, problem: Problem) -> bool:
        """Decide whether a problem, once placed on the mesh, has the shapes for which this simulation was compiled."""
        described = tree_shapes(problem)
        if self.mesh.size > 1:  # the size of a shard depends on how many examples its devices hold
            described = described._replace(
                private_indices=problem.private_indices, private_counts=problem.private_counts
            )
        return tree_shapes(place_problem(described, self.mesh, self._groups)) == tree_shapes(self.problem)

    def with_problem(self, problem: Problem, hyperparameters: Any = None, timing: Timing | None = None) -> Simulation:
        """Return a simulation that reuses the compiled code for another problem and other hyperparameters.

        Args:
          problem: problem for which `fits` returns true.
          hyperparameters: pytree with the structure of the current hyperparameters.
          timing: speeds of the devices, with the same shapes as the current `timing`.

        Raises:
          ValueError: if the problem has other shapes than the current one, or if the hyperparameters change although
            they are compiled in as constants, as on a mesh that spans processes.
          InputError: if the algorithm rejects the problem.
        """
        fields = zip(Problem._fields, problem, self._unplaced, self.problem, strict=False)
        unchanged: dict[str, Any] = {name: placed for name, new, old, placed in fields if new is old}
        placed = place_problem(problem._replace(**unchanged), self.mesh, self._groups)
        if tree_shapes(placed) != tree_shapes(self.problem) or not self.takes(hyperparameters):
            raise ValueError(
                "a compiled simulation takes only problems with the shapes for which it was compiled, and it takes "
                "other hyperparameters only if they are no constants of its programs"
            )
        clone = copy.copy(self)
        clone._current = self._make(hyperparameters)
        clone._weights = self._place(class_weights(placed.y_test))
        clone._current.check(problem)
        if self._unplaced:
            clone._unplaced = problem
        clone.problem = placed
        clone.hyperparameters = hyperparameters
        clone.timing = timing and self._place(timing)
        return clone

    def with_algorithm(self, algorithm: Algorithm, state: Any) -> Simulation:
        """Return a simulation of another algorithm on the same problem.

        `state` gives the shapes of the new algorithm's state. The new algorithm must send the same types and sizes of
        messages as the current one.
        """
        clone = copy.copy(self)
        clone._current = algorithm
        clone._make = dataclasses.replace(self._make, source=algorithm, is_faulty=False, built=None)
        clone.shapes = self.shapes._replace(state=state)
        clone._compile(clone._trace(state))
        return clone

    def _place(self, tree: Any, layout: Any = None) -> Any:
        """Place arrays on the mesh; every process must pass the same values."""
        return sharding.place_on_mesh(tree, layout or sharding.replicated_sharding(self.mesh))

    def lower(self, program: str = "advance") -> jax.stages.Lowered:
        """Lower the training loop or the evaluation (as `jax.jit(f).lower` does), using only the shapes of the inputs.

        Nothing is computed, so the accelerators need not be present.

        Args:
          program: what to lower: `advance` (the loop over rounds) or `measure` (the evaluation).
        """
        function, arguments = self._describe_call("measure" if program == "measure" else "advance")
        with jax.set_mesh(self.mesh):
            return function.lower(*arguments)

    def _describe_call(self, program: ProgramName) -> tuple[Program, tuple]:
        """Return a program and its arguments, with shapes in place of the key and the state."""
        inputs = self.problem, self.hyperparameters
        state = self._place(self.shapes.state, self.layout)
        if program == "begin":
            return self._watch, (state, *inputs)
        if program == "measure":
            return self._measure, (state, *inputs, self._weights)
        key = self._place(abstract_key())
        if program == "init":
            return self._init, (key, *inputs)
        totals, until = self._place((self.shapes.totals, jax.ShapeDtypeStruct((), np.int32)))
        return self._advance, (key, state, totals, *inputs, until, self.timing)

    def init(self, key: jax.Array) -> Any:
        """Compute the state before the first round."""
        with jax.set_mesh(self.mesh):
            state = self._init(place_key(key, self.mesh), self.problem, self.hyperparameters)
        if start := self.algorithm.extras.get("start"):
            state = start(state, self.problem)
        return self._place(state, self.layout)

    def measure(self, state: Any) -> Measures:
        """Evaluate a state on the test set and the reference set.

        Raises:
          DivergedError: if soft decisions are NaN or infinite although the last loss was finite.
        """
        with jax.set_mesh(self.mesh):
            measures = self._measure(self._place(state, self.layout), self.problem, self.hyperparameters, self._weights)
        if not (finite := np.asarray(measures.finite)).all():
            raise DivergedError(int(state.round), int(finite.argmin()))
        return add_set_scores(measures, self, state)

    def zeros(self) -> Totals:
        """Return `Totals` whose sums are zero, and whose divergence monitor accepts any finite loss."""
        zeros = jax.tree.map(lambda leaf: np.zeros(leaf.shape, leaf.dtype), self.shapes.totals)
        return self._place(zeros._replace(watch=zeros.watch._replace(start=zeros.watch.start + np.inf)))

    def renew(self, totals: Totals) -> Totals:
        """Reset the sums in `totals` after an evaluation, but keep the divergence monitor and the simulated times."""
        renewed = jax.tree.map(lambda leaf: np.zeros(leaf.shape, leaf.dtype), totals)._replace(watch=totals.watch)
        if self.timing:
            times = np.asarray(totals.times)
            renewed = renewed._replace(times=times - times.max(0))  # small values keep their precision in float32
        return renewed if isinstance(totals.failed, np.ndarray) else self._place(renewed)

    def begin(self, state: Any) -> Totals:
        """Return the initial `Totals` of a run; the losses of `state` become the baseline for detecting divergence."""
        state = self._place(state, self.layout)
        with jax.set_mesh(self.mesh):
            return self.zeros()._replace(watch=self._watch(state, self.problem, self.hyperparameters))

    def apply(self, function: Callable[..., Any], state: Any, *arguments: Any) -> Any:
        """Compute `function(algorithm, state, problem, *arguments)`; each function is compiled once."""
        with jax.set_mesh(self.mesh):
            placed = self._place(state, self.layout)
            return self._apply(function, placed, self.problem, self.hyperparameters, *arguments)

    def advance(self, key: jax.Array, state: Any, totals: Totals, until: int) -> tuple[Any, Totals]:
        """Run until `until` rounds are done in total; the buffers of `state` and `totals` are donated.

        Round `t` (from 0) uses `fold_in(fold_in(key, 1), t)`, so no result depends on where a run is interrupted.

        Returns:
          The state, and the totals with these rounds added.

        Raises:
          DivergedError: if a loss is NaN or infinite, or a private loss is far above its value at the start; the error
            is raised after the round in which the run diverges.
        """
        state, totals = self._run_until(key, state, totals, until)
        totals.check(state.round)
        return state, totals

    def _run_until(self, key: jax.Array, state: Any, totals: Totals, until: int) -> tuple[Any, Totals]:
        state = self._place(state, self.layout)
        with jax.set_mesh(self.mesh):
            key = place_key(key, self.mesh)
            inputs = self.problem, self.hyperparameters, self._place(np.int32(until)), self.timing
            return self._advance(key, state, totals, *inputs)

    def record(
        self, key: jax.Array, state: Any, rounds: Any, measure: Callable[[Any, Problem], Any]
    ) -> tuple[Any, Any]:
        """Train, and call `measure` after each of the given `rounds`.

        Each round uses the same PRNG key as in `advance`. If a device diverges, training stops, and all later
        floating-point results are NaN.

        Args:
          key: PRNG key of the run.
          state: state from `init` or `advance`.
          rounds: `[T]` increasing numbers of rounds after which to measure.
          measure: function `(state, problem)` that returns a pytree; each function is compiled once.

        Returns:
          The state in the last round, and the results of `measure` in all `rounds`, stacked `[T, …]`.
        """
        totals = self.begin(state)
        state = jax.tree.map(jnp.copy, state)  # the loop donates its state, but the caller keeps this one
        rows = []
        for until in np.asarray(rounds):
            state, totals = self._run_until(key, state, totals, until)
            with jax.set_mesh(self.mesh):
                row = self._record(state, self.problem, measure)
            if np.asarray(totals.failed).any():
                row = jax.tree.map(lambda x: x * jnp.nan if jnp.issubdtype(x.dtype, jnp.inexact) else x, row)
            rows.append(row)
        return state, jax.tree.map(lambda *leaves: jnp.stack(leaves), *rows)

    def compile_record(self, key: jax.Array, state: Any, rounds: Any, measure: Callable[[Any, Problem], Any]) -> None:
        """Compile the programs of `record` for these arguments, so that `record` itself only runs them."""
        self.record(key, state, np.zeros_like(rounds), measure)


def open_core(simulation: Simulation) -> Core:
    """Return the parts of a simulation that batches, studies and `make_run_function` need."""
    return simulation._core


def precompile(simulation: Simulation, *programs: ProgramName) -> None:
    """Prepare the programs behind these methods of a simulation; see `Program.precompile`."""
    for program in programs:
        function, arguments = simulation._describe_call(program)
        if isinstance(function, Program):  # a simulation for debugging has plain functions
            with jax.set_mesh(simulation.mesh):
                function.precompile(*arguments)


def count_constant_bytes(simulation: Simulation) -> int:
    """Count the bytes that a simulation holds besides its data, such as frozen parameters and initial weights."""
    arrays = jax.tree.leaves((list_constants(simulation.traced), simulation.hyperparameters))
    return sum(getattr(array, "nbytes", 0) for array in arrays)


def drop_data(simulation: Simulation) -> Simulation:
    """Return a simulation that has the programs but only the shapes of the data, which `with_problem` replaces."""
    clone = copy.copy(simulation)
    clone.problem, clone._weights = tree_shapes((simulation.problem, simulation._weights))
    clone._unplaced = ()
    return clone


def has_data(simulation: Simulation) -> bool:
    """Return whether a simulation has arrays, as opposed to only their shapes."""
    return not isinstance(simulation.problem.private_counts, jax.ShapeDtypeStruct)


def vary_hyperparameters(simulation: Simulation, hyperparameters: Any) -> Simulation:
    """Return a simulation whose programs get other hyperparameters, without the checks of `with_problem`."""
    clone = copy.copy(simulation)
    clone.hyperparameters = hyperparameters
    return clone


def place_key(key: jax.Array, mesh: jax.sharding.Mesh) -> jax.Array:
    """Put a PRNG key on every accelerator of a mesh."""
    replicated = sharding.replicated_sharding(mesh)
    if getattr(key, "sharding", None) == replicated and not key.shape:
        return key
    bits = sharding.place_on_mesh(np.asarray(jax.random.key_data(key)), replicated)
    return jax.random.wrap_key_data(bits, impl=jax.random.key_impl(key))
