"""Estimates of the time and memory that the runs of a sweep need."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.backend.accelerators import accelerator_memory_limit, has_unknown_memory
from ddjax.backend.footprint import KERNEL_PRIMITIVE, matmul_flops, operation_count, outline_program, unpadded_bytes
from ddjax.backend.plan import ExecutionPlan
from ddjax.backend.unstable import open_program
from ddjax.errors import InputError
from ddjax.experiments.construction import capacity, meshes
from ddjax.experiments.construction.autotuning import Tuning, TuningOptions
from ddjax.experiments.construction.experiment import Experiment, build_experiment
from ddjax.experiments.weaknesses import describe_weaknesses
from ddjax.runs.descriptions.overview import data_lines, describe_graph_notes
from ddjax.settings.record import Decision
from ddjax.simulation import Simulation, memory
from ddjax.simulation.simulation import open_core
from ddjax.storage.changes.traces import trace_users_code
from ddjax.sweeps.allocation import Workload
from ddjax.sweeps.plan import SweepRun

# These rough constants matter only in their ratios, because a sweep scales them by the times that it measures.
_COMPILE, _EQUATION = 0.005, 5e-7  # seconds to compile and to run an equation of the traced round
_FURTHER_EQUATIONS = 600  # of the initialization and the evaluation
_BASIC_MAPS = 500  # on a CPU, each equation of the round adds less than one memory map
_EVALUATION, _PREPARATION = 0.002, 10  # seconds of an evaluation on the host; a run's preparation in such evaluations
_ROUND, _SHARE = 3e-4, 0.25  # overhead of a round in seconds; fraction of peak FLOP/s that a round reaches


class Estimate(NamedTuple):
    """Estimated computing costs of one run, and information on its data.

    Attributes:
      operations: floating-point operations of all rounds of the run.
      compiling: seconds that JAX takes to compile the run.
      memory: peak memory use during a round, in bytes.
      files: path → digest, for each file from which the run's data or graph is read.
      lines: description of the data, for the console.
      plan: the execution plan.
      tuning: execution strategies that `autotune` picked; `None` if `autotune` is off.
      warnings: warnings about settings that handicap the algorithm.
      details: further lines for the console, which concern only this run.
      decisions: the value, the origin and the reason of each setting that the run uses.
      round_memory: bytes of the state and of the arrays that a round creates.
      parameters: number of parameters of the largest model.
      free_memory: bytes that are free for runs; infinite if that is unknown.
      accelerator_memory: bytes of memory of the GPU or TPU; 0 on a CPU.
      takes_hyperparameters: whether the program serves other values of the hyperparameters.
      overhead: seconds that the run takes besides its arithmetic and its compilation.
      width: number of runs that a `worker.Job` may train at a time.
      accelerators: number of accelerators that the run needs.
      work: seconds of the run at a nominal speed. They follow from the settings and the kind of hardware alone, never
        from timings, free memory or execution strategies, so that all shards of a sweep agree on them.
      maps: memory maps that the run's compiled programs need, with a margin.
      traces: the fingerprints of the user's code; see `CodeTracer.record`.
      workload: how the nominal time depends on the number of accelerators.
      replicated: bytes of the data that each further accelerator of the run holds too.
      state_bytes: bytes of the algorithm's state, which a checkpoint holds.
      dataset_bytes: bytes of the dataset on the host; only a dry run determines them.
      compiled_share: the fraction of a round's temporary arrays that remains after the compiler has fused operations
        and reused buffers; `None` unless a dry run has compiled the round.
      calls_kernels: whether the round calls ddjax's C++ kernels.
      examples: number of private examples of all devices; one that several devices hold counts for each.
      local_tests: number of examples in the local test sets of all devices.
    """

    operations: float
    compiling: float
    memory: int
    files: Mapping[str, str]
    lines: list[str]
    plan: ExecutionPlan
    tuning: Tuning | None = None
    warnings: tuple[str, ...] = ()
    details: Sequence[str] = ()
    decisions: Mapping[str, Decision] = {}
    round_memory: int = 1
    parameters: int = 0
    free_memory: float = 0
    accelerator_memory: int = 0
    takes_hyperparameters: bool = True
    overhead: float = 0.0
    width: int = 1
    accelerators: int = 1
    work: float = 0.0
    maps: int = 0
    traces: Mapping[str, Any] = {}
    workload: Workload = Workload(0.0, 0.0, 1)
    replicated: int = 0
    state_bytes: int = 0
    dataset_bytes: int = 0
    compiled_share: float | None = None
    calls_kernels: bool = False
    examples: int = 0
    local_tests: int = 0

    @property
    def temporary_bytes(self) -> int:
        """Bytes of the arrays that a round creates, as estimated from their shapes."""
        return self.round_memory - self.state_bytes

    @property
    def is_spread(self) -> bool:
        """Whether the run uses several accelerators, and so has its process to itself."""
        return self.accelerators > 1


def build_first_run(
    cell: SweepRun, mesh: jax.sharding.Mesh, say: Callable[[str], None], like: Simulation | None = None
) -> Experiment:
    """Build and check the experiment whose costs are estimated; `say` gets the progress of `autotune`."""
    try:
        experiment = build_experiment(cell.settings, mesh, like, tuning_options=TuningOptions(say))
        capacity.check_and_describe_memory(experiment.simulation)
    except InputError as error:
        message = f"run {cell.label}: {error}"
        if cell.grid.name:
            message = f"{cell.grid.name}: {message}"
        error.args = (message,)
        raise
    return experiment


def estimate_experiment(experiment: Experiment) -> Estimate:
    """Estimate the costs of a built experiment."""
    simulation, rounds = experiment.simulation, experiment.record.rounds
    least, peak = memory.estimate_run_memory(simulation)
    program = open_program(simulation.traced)
    state = sum(map(unpadded_bytes, jax.tree.leaves(simulation.shapes.state)))
    accelerator = simulation.mesh.devices.flat[0]
    capacity = accelerator_memory_limit(accelerator)
    hardware = simulation.plan.hardware
    per_round = _EQUATION * operation_count(program) + state / hardware.bandwidth
    flops = estimate_flops(experiment)
    population = experiment.population
    private_test = experiment.problem.private_test
    arithmetic, latency = estimate_time_components(flops, rounds, hardware.flops)
    updating = rounds * sum(map(unpadded_bytes, jax.tree.leaves(population.shapes))) / hardware.bandwidth
    return Estimate(
        max(flops, rounds * sum(matmul_flops(program))),
        estimate_compile_seconds(experiment),
        peak,
        experiment.facts["files"],
        data_lines(experiment),
        simulation.plan,
        experiment.tuning,
        tuple(describe_weaknesses(experiment)),
        describe_graph_notes(experiment),
        decisions=experiment.record.list_used().decisions,
        round_memory=peak - least + state,
        parameters=max(population.parameter_counts()),
        free_memory=math.inf if has_unknown_memory(accelerator) else memory.available_run_memory(),
        accelerator_memory=capacity,
        takes_hyperparameters=not open_core(simulation).compiles_values,
        overhead=rounds * per_round + _EVALUATION * (rounds // experiment.record.eval_every + _PREPARATION),
        accelerators=simulation.mesh.size,
        work=arithmetic + latency + updating,
        maps=_BASIC_MAPS + (0 if capacity else operation_count(program)),
        traces=trace_users_code(experiment),
        workload=_estimate_workload(experiment, arithmetic + updating, latency),
        replicated=sum(map(unpadded_bytes, jax.tree.leaves((experiment.problem.reference, experiment.problem.x_test)))),
        state_bytes=state,
        calls_kernels=any(name == KERNEL_PRIMITIVE for name, *_ in outline_program(program)),
        examples=int(np.asarray(experiment.problem.private_counts).sum()),
        local_tests=len(private_test[2]) if private_test else 0,
    )


def _estimate_workload(experiment: Experiment, divisible: float, latency: float) -> Workload:
    """Return the workload of a run, given its nominal seconds if no clients are sampled."""
    settings = experiment.record
    population = experiment.population
    parts = min(meshes.count_training_devices(settings), max(group.size for group in population.groups))
    if settings.debug:
        parts = 1
    elif not experiment.simulation.plan.hardware.memory:  # the cores of a CPU
        parts = min(parts, meshes.count_useful_cores(settings, experiment.problem, lambda: population))
    return Workload(divisible * settings.sampled_fraction, latency, parts)


def estimate_time_components(operations: float, rounds: int, peak: float) -> tuple[float, float]:
    """Estimate the two parts of a run's training time in seconds: its arithmetic, and the overhead of its rounds.

    Args:
      operations: floating-point operations of all rounds.
      rounds: number of rounds.
      peak: floating-point operations per second that the accelerator reaches in a matrix multiplication.
    """
    return operations / (_SHARE * peak), _ROUND * rounds


def estimate_flops(experiment: Experiment) -> float:
    """Estimate the floating-point operations of a whole run, summed over devices.

    Training on an example counts as three forward passes, and evaluating an example counts as one.
    """
    population = experiment.population
    problem = experiment.problem
    settings = experiment.record
    example = jax.ShapeDtypeStruct((1, *problem.x.shape[1:]), problem.x.dtype)
    forward = sum(matmul_flops(jax.make_jaxpr(population.predict)(population.shapes, example)))
    max_examples = int(np.asarray(problem.private_counts).max())
    examples = population.steps_per_round(max_examples) * (population.batch_size or max_examples)
    if "reference_batch_size" in experiment.record.used:
        examples += settings.reference_batch_size or problem.reference.shape[0]
    if "concurrency" in experiment.record.used:  # a round trains only the devices whose updates it takes
        examples *= (settings.buffer_size if "buffer_size" in experiment.record.used else 1) / settings.devices
    evaluated = len(problem.x_test) + len(problem.reference)
    return forward * (3 * examples * settings.rounds + evaluated * (settings.rounds // settings.eval_every + 1))


def estimate_compile_seconds(experiment: Experiment) -> float:
    """Estimate an experiment's compilation time in seconds, from the number of equations in its jaxpr."""
    return _COMPILE * (_FURTHER_EQUATIONS + operation_count(open_program(experiment.simulation.traced)))
