"""Compilation of an algorithm for a problem; all rounds between two evaluations run in one jitted loop."""

import contextlib
import copy
import dataclasses
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import sharding, unstable
from ddjax.backend.accelerators import runs_on_host
from ddjax.backend.cores import has_idle_cores
from ddjax.backend.eager import abstract_key, infer_shapes, is_eager, mute_debugging
from ddjax.backend.footprint import matmul_flops, operation_count, unpadded_bytes
from ddjax.backend.keys import convert_to_threefry, place_key
from ddjax.backend.memo import is_sharing
from ddjax.backend.mistakes import allow_rank_promotion, check_repeatable, explain_mistakes
from ddjax.backend.placement import group_sizes, place_problem
from ddjax.backend.plan import RoundShapes, current_plan, follow_plan, make_plan
from ddjax.backend.state_layout import StateLayout
from ddjax.backend.unstable import (
    list_constants,
    open_program,
)
from ddjax.backend.waits import waiting_for
from ddjax.errors import DivergedError
from ddjax.learning.sealing import seal_problem
from ddjax.networks import Faulty
from ddjax.simulation.accounting import check_message_kinds, tally_messages
from ddjax.simulation.divergence import DivergenceMonitor, init_divergence_monitor, measure_typical_losses
from ddjax.simulation.evaluation import EvaluationInputs, evaluate_models, expand_results, prepare_evaluation
from ddjax.simulation.faults import with_faults
from ddjax.simulation.loop import Course, call_init, call_round, make_step, repeat_rounds, replace_round
from ddjax.simulation.metrics import Measures
from ddjax.simulation.programs import Program
from ddjax.simulation.set_scores import add_set_scores
from ddjax.simulation.timing import Timing
from ddjax.simulation.totals import Snapshot, Totals, infer_totals_shapes, make_zero_totals
from ddjax.stacked import tree_shapes
from ddjax.types import Algorithm, Info, Problem

ProgramName = Literal["init", "begin", "advance", "measure"]
_VARIANTS = 3
_VARIANT_BYTES = 2**20
_EXPANDED_ON_HOST = 2**26  # bytes of a state that the host builds faster than XLA compiles a program for it


class Core(NamedTuple):
    """Parts of a `Simulation` from which ddjax builds further programs; they are not public.

    Attributes:
      source: the argument `algorithm` of the simulation.
      make: function that builds the algorithm from hyperparameters, which may be traced.
      compiles_values: whether the hyperparameters are constants of the programs.
      init: function `(key, problem, hyperparameters) → state`; `None` if a part of the initialization cannot be traced.
      step: one round; see `make_step`.
      measure: function `(state, problem, hyperparameters, inputs)`; see `evaluate_models`.
      derived: cache for the further programs, shared by all simulations with the same compiled code.
    """

    source: Any
    make: Callable[[Any], Algorithm]
    compiles_values: bool
    init: Callable[..., Any] | None
    step: Callable[..., tuple[Any, Totals]]
    measure: Callable[..., tuple[Measures, DivergenceMonitor | None]]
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
            is_on_cpu = runs_on_host(self.mesh) and runs_on_host()
            if self.compiles_values and self.mesh.size > 1 and is_on_cpu:
                self.built = algorithm
        return with_faults(algorithm) if self.is_faulty else algorithm

    def round(self, key: jax.Array, state: Any, problem: Problem, values: Any, noise_key: Any) -> tuple[Any, Info]:
        """Run one round with the hyperparameters `values`."""
        return call_round(self(values), key, state, problem, noise_key)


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

    Attributes:
      plan: how the programs use the hardware; see `backend.plan`.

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
        self.reference_bytes = 0  # which all devices together receive if they get the whole reference set
        self.reference_share: Callable[[Any], float] | None = None  # evaluation → the share that they have by then
        compiles_values = compiles_values or self.mesh.is_multi_process
        is_faulty = isinstance(problem.network, Faulty)
        self._make = _AlgorithmMaker(algorithm, hyperparameters, self.mesh, compiles_values, is_faulty)
        self._variants: tuple[Simulation, ...] = ()
        self.plan = current_plan(self.mesh)
        self._is_in_sweep = is_sharing() and self.mesh.size == 1
        self._always_averages = self._is_in_sweep and not inspects
        with explain_mistakes(), follow_plan(self.plan):
            algorithm = self._current = self._make(hyperparameters)
            algorithm.check(problem)
            noise_key = None if problem.protection is None else jax.random.key(0)
            self.message_bytes = algorithm.message_bytes(seal_problem(problem, noise_key))
            key = jax.random.key(0) if is_eager() else abstract_key()
            with jax.set_mesh(self.mesh):
                state = infer_shapes(partial(call_init, algorithm), key, problem)
            self._groups = group_sizes(state, problem)
            self.problem = place_problem(problem, self.mesh, self._groups)
            # The runs of a sweep share arrays, which `with_problem` recognizes here and does not place again.
            self._unplaced = problem if self._is_in_sweep else ()
            self.traced = self._trace_with_fallback(state, inspects)
        self._evaluation_inputs = self._place(prepare_evaluation(self.problem))
        info = self.traced.out_info[1]
        check_message_kinds(info.messages, self.message_bytes)
        messages = jax.eval_shape(tally_messages, info.messages, tree_shapes(self.problem.network), key, state.round)
        info = info._replace(messages=messages)
        self.timing = timing and self._place(timing)
        self.shapes = Snapshot(state, info.messages, infer_totals_shapes(info, timing), 0.0)
        self._compile(self.traced)

    def count_reference_bytes(self, evaluation: Any) -> int:
        """Return the bytes of the reference set that all devices together have received up to an `Evaluation`."""
        share = self.reference_share(evaluation) if self.reference_share else 1
        return round(share * self.reference_bytes)

    def reads_reference(self) -> bool:
        """Return whether the computation of a training round reads the reference set."""
        state, problem = jax.tree.map(lambda leaf: False, (self.shapes.state, self.problem))
        reference = jax.tree.map(lambda leaf: True, problem.reference)
        marks = [False, *jax.tree.leaves((state, problem._replace(reference=reference)))]  # the first is the key
        program = open_program(self.traced)
        read = {id(variable) for equation in program.eqns for variable in equation.invars}
        return any(mark and id(variable) in read for mark, variable in zip(marks, program.invars, strict=False))

    @property
    def algorithm(self) -> Algorithm:
        """Algorithm with the current hyperparameters."""
        return self._current

    def _trace_with_fallback(self, state: Any, inspects: bool) -> jax.stages.Traced:
        """Trace a round; if the algorithm needs the values of the hyperparameters, trace it again with these."""

        def start_and_predict(key: jax.Array, problem: Problem, values: Any) -> jax.Array:
            algorithm = self._make(values)
            return algorithm.predict(call_init(algorithm, key, problem), problem.x_test[:1])

        try:
            with self._tracing(state) as trace:
                traced = trace()
            if inspects:
                with mute_debugging(), jax.set_mesh(self.mesh):
                    with self._tracing(state) as trace:
                        repeated = trace()
                    check_repeatable(traced, repeated)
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

    @contextlib.contextmanager
    def _tracing(self, state: Any) -> Iterator[Callable[[], jax.stages.Traced]]:
        """Yield a function that traces one round of the algorithm; only the shapes and dtypes of `state` are used."""
        round = jax.jit(partial(self._make.round))  # a new function, for which JAX has no earlier trace
        key = abstract_key()
        noise_key = None if self.problem.protection is None else jax.eval_shape(convert_to_threefry, key)
        with waiting_for("tracing a round"), jax.set_mesh(self.mesh), follow_plan(self.plan):
            yield partial(round.trace, key, state, tree_shapes(self.problem), self.hyperparameters, noise_key)

    def _describe_round(self, traced: jax.stages.Traced) -> RoundShapes:
        program = open_program(traced)
        return RoundShapes(
            operations=operation_count(program),
            devices=traced.out_info[1].loss.size,
            has_idle_cores=has_idle_cores(len(self.mesh.local_devices)),
            flops=sum(matmul_flops(program)),
            state_bytes=sum(map(unpadded_bytes, jax.tree.leaves(self.shapes.state))),
        )

    def _compile(self, traced: jax.stages.Traced) -> None:
        """Set up the jitted programs around the `traced` round; each is compiled when it is first called."""
        make = self._make
        always_averages = self._always_averages
        shapes = self._describe_round(traced)
        plan = self.plan = make_plan(self.plan.hardware, self.plan.memory, self.plan.period, shapes)
        rules = StateLayout(self.mesh, {sum(self._groups), *self._groups}, self._current.extras.get("shared", ()))
        layout = self.layout = rules.between_calls(self.shapes.state)
        replicated = sharding.replicated_sharding(self.mesh)
        # Tracing a round again would take as long as the first time.
        round = _reuse_trace(traced) if unstable.jaxpr_as_fun.find() else make.round

        def init(key, problem, hyperparameters):
            return rules.constrain(call_init(make(hyperparameters), key, problem))

        def measure(state, problem, hyperparameters, inputs):
            return evaluate_models(make(hyperparameters), rules.constrain(state), problem, inputs, always_averages)

        def apply(function, state, problem, hyperparameters, *arguments):
            return function(make(hyperparameters), rules.constrain(state), problem, *arguments)

        step = make_step(round, self.message_bytes)

        def advance(key, state, totals, problem, hyperparameters, until, timing, loops):
            key = jax.random.fold_in(key, 1)  # `init` uses the key 0

            def run_round(course: Course) -> Course:
                state = rules.constrain(course.state)
                state, totals = step(key, state, course.totals, problem, hyperparameters, timing)
                state = rules.constrain(state)
                if loops == (1,):  # no round follows the one in which the run diverges
                    return Course(state.round, state, totals, state.round)
                return course.after(state, totals)

            start = Course(state.round, rules.constrain(state), totals, state.round)
            course = repeat_rounds(run_round, start, until, loops)
            return rules.constrain(replace_round(course.state, course.end)), course.totals

        traceable_init = None if "start" in self._current.extras else init
        self._core = Core(make.source, make, make.compiles_values, traceable_init, step, measure, {})
        compiled = partial(Program, mesh=self.mesh, plan=plan, out_shardings=replicated)
        if self._is_in_sweep and shapes.state_bytes <= _EXPANDED_ON_HOST:
            self._init = compiled(init, defers_broadcasts=True, compiler_options=plan.once_options)
        else:
            self._init = compiled(init, out_shardings=layout, compiler_options=plan.once_options)
        self._watch = compiled(partial(apply, init_divergence_monitor), compiler_options=plan.trivial_options)
        self._measure = compiled(measure, compiler_options=plan.evaluation_options)
        self._apply = compiled(apply, static_argnums=(0,))
        # The state is donated, so it is updated in place. The totals are not, so that `renew` can reuse its zeros.
        self._advance = compiled(
            advance,
            static_argnums=(7,),
            donate_argnums=(1,),
            out_shardings=(layout, replicated),
            compiler_options=plan.loop_options,
        )
        self._record = Program(
            lambda state, problem, measure: measure(state, problem), self.mesh, static_argnums=(2,), plan=plan
        )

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
        with follow_plan(self.plan):
            clone._current = self._make(hyperparameters)
        clone._evaluation_inputs = self._place(prepare_evaluation(placed))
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
        with clone._tracing(state) as trace:
            traced = trace()
        clone._compile(traced)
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
            return self._watch, (state, *inputs, self._evaluation_inputs.rows)
        if program == "measure":
            return self._measure, (state, *inputs, self._evaluation_inputs)
        key = self._place(abstract_key())
        if program == "init":
            return self._init, (key, *inputs)
        totals, until = self._place((self.shapes.totals, jax.ShapeDtypeStruct((), np.int32)))
        return self._advance, (key, state, totals, *inputs, until, self.timing, self.plan.choose_loops())

    def init(self, key: jax.Array) -> Any:
        """Compute the state before the first round."""
        with jax.set_mesh(self.mesh):
            state = self._init(place_key(key, self.mesh), self.problem, self.hyperparameters)
        if start := self.algorithm.extras.get("start"):
            state = start(state, seal_problem(self.problem, None))
        return self._place(state, self.layout)

    def measure(self, state: Any) -> Measures:
        """Evaluate a state on the test set and the reference set.

        Raises:
          DivergedError: if soft decisions are NaN or infinite although the last loss was finite.
        """
        results = jax.device_get(launch_evaluation(self, state))
        return complete_measures(self, results, lambda: state)[0]

    @cached_property
    def _zeros(self) -> Totals:
        return self._place(make_zero_totals(self.shapes.totals))

    def zeros(self) -> Totals:
        """Return `Totals` whose sums are zero, and whose divergence monitor accepts any finite loss."""
        return self._zeros

    def renew(self, totals: Totals) -> Totals:
        """Reset the sums in `totals` after an evaluation, but keep the divergence monitor and the simulated times."""
        return self._place(totals.restart(self._zeros))

    def begin(self, state: Any) -> Totals:
        """Return the initial `Totals` of a run; the losses of `state` become the baseline for detecting divergence."""
        state = self._place(state, self.layout)
        with jax.set_mesh(self.mesh):
            monitor = self._watch(state, self.problem, self.hyperparameters, self._evaluation_inputs.rows)
        return self._zeros._replace(watch=monitor)

    def apply(self, function: Callable[..., Any], state: Any, *arguments: Any) -> Any:
        """Compute `function(algorithm, state, problem, *arguments)`; each function is compiled once."""
        with jax.set_mesh(self.mesh):
            placed = self._place(state, self.layout)
            return self._apply(function, placed, self.problem, self.hyperparameters, *arguments)

    def advance(self, key: jax.Array, state: Any, totals: Totals, until: int) -> tuple[Any, Totals]:
        """Run until `until` rounds are done in total; the buffers of `state` are donated.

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
        while True:
            state, totals = self._run_loop(key, state, totals, until)
            if not jax.device_get(totals.watch).suspects.any():
                return state, totals
            totals = judge_suspects(self, state, totals)
            if np.asarray(totals.failed).any():
                return state, totals

    def _run_loop(self, key: jax.Array, state: Any, totals: Totals, until: int) -> tuple[Any, Totals]:
        state = self._place(state, self.layout)
        rounds = int(until) - int(state.round) if self.plan.block > 1 else 0
        with jax.set_mesh(self.mesh):
            key = place_key(key, self.mesh)
            inputs = self.problem, self.hyperparameters, self._place(np.int32(until)), self.timing
            return self._advance(key, state, totals, *inputs, self.plan.choose_loops(rounds))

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


def judge_suspects(simulation: Simulation, state: Any, totals: Totals) -> Totals:
    """Decide by their models which suspects of the divergence monitor have diverged."""
    return simulation.apply(_judge, state, simulation._evaluation_inputs.rows, simulation._place(totals))


def _judge(algorithm: Algorithm, state: Any, problem: Problem, rows: jax.Array, totals: Totals) -> Totals:
    return totals.judge(measure_typical_losses(algorithm, state, problem, rows))


def precompile(simulation: Simulation, *programs: ProgramName) -> None:
    """Prepare the programs behind these methods of a simulation; see `Program.precompile`."""
    for program in programs:
        function, arguments = simulation._describe_call(program)
        if isinstance(function, Program):  # a simulation for debugging has plain functions
            with jax.set_mesh(simulation.mesh):
                function.precompile(*arguments)


def get_evaluation_inputs(simulation: Simulation) -> EvaluationInputs:
    """Return the last argument of the simulation's `Core.measure`."""
    return simulation._evaluation_inputs


def launch_evaluation(simulation: Simulation, state: Any) -> tuple[Measures, DivergenceMonitor | None]:
    """Call the compiled evaluation, without waiting for its results; `complete_measures` takes them on the host."""
    placed = simulation._place(state, simulation.layout)
    with jax.set_mesh(simulation.mesh):
        return simulation._measure(
            placed, simulation.problem, simulation.hyperparameters, simulation._evaluation_inputs
        )


def complete_measures(
    simulation: Simulation, results: tuple[Measures, DivergenceMonitor | None], get_state: Callable[[], Any]
) -> tuple[Measures, DivergenceMonitor | None]:
    """Turn the fetched results of an evaluation into those of `Simulation.measure`; few runs need their state for this.

    Raises:
      DivergedError: as in `Simulation.measure`.
    """
    measures, monitor = expand_results(*results, simulation.algorithm, len(simulation.problem.private_counts))
    if not measures.finite.all():
        raise DivergedError(int(get_state().round), int(measures.finite.argmin()))
    return add_set_scores(measures, simulation, get_state), monitor


def count_constant_bytes(simulation: Simulation) -> int:
    """Count the bytes that a simulation holds besides its data, such as frozen parameters and initial weights."""
    arrays = jax.tree.leaves((list_constants(simulation.traced), simulation.hyperparameters))
    return sum(getattr(array, "nbytes", 0) for array in arrays)


def drop_data(simulation: Simulation) -> Simulation:
    """Return a simulation that has the programs but only the shapes of the data, which `with_problem` replaces."""
    clone = copy.copy(simulation)
    clone.problem, clone._evaluation_inputs = tree_shapes((simulation.problem, simulation._evaluation_inputs))
    vars(clone).pop("_zeros", None)
    clone._unplaced = ()
    return clone


def keep_variants(simulation: Simulation, earlier: Sequence[Simulation]) -> None:
    """Let a simulation hold the programs of a few `earlier` ones, for other shapes, if their constants are small."""
    variants = [x for x in earlier if x.traced is not simulation.traced and count_constant_bytes(x) <= _VARIANT_BYTES]
    simulation._variants = tuple(map(drop_data, variants[:_VARIANTS]))
    for variant in simulation._variants:
        variant._variants = ()


def list_variants(simulation: Simulation) -> list[Simulation]:
    """Return a simulation, followed by those that `keep_variants` has attached to it."""
    return [simulation, *simulation._variants]


def has_data(simulation: Simulation) -> bool:
    """Return whether a simulation has arrays, as opposed to only their shapes."""
    return not isinstance(simulation.problem.private_counts, jax.ShapeDtypeStruct)


def vary_hyperparameters(simulation: Simulation, hyperparameters: Any) -> Simulation:
    """Return a simulation whose programs get other hyperparameters, without the checks of `with_problem`."""
    clone = copy.copy(simulation)
    clone.hyperparameters = hyperparameters
    return clone
