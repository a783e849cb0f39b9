"""Estimates of the time and memory that the runs of a sweep need."""

import functools
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import jaxprs_in_params

from ddjax.backend import sharding
from ddjax.backend.footprint import matmul_flops
from ddjax.errors import InputError
from ddjax.experiments.construction import capacity
from ddjax.experiments.construction.autotuning import Tuning, TuningOptions
from ddjax.experiments.construction.experiment import Experiment, build
from ddjax.experiments.descriptions.weaknesses import describe_weaknesses
from ddjax.experiments.overview import data_lines
from ddjax.experiments.sweeps.plan import SweepRun
from ddjax.simulation import memory

_COMPILE = 0.015  # seconds of compilation per equation of the traced program
_ROUND, _SHARE = 3e-4, 0.25  # overhead of a round in seconds; fraction of peak FLOP/s that a round reaches


class Estimate(NamedTuple):
    """Estimated computing costs of one run, and information on its data.

    Attributes:
      operations: floating-point operations of all rounds of the run.
      compiling: seconds that JAX takes to compile the run.
      memory: peak memory use during a round, in bytes.
      files: path → digest, for each file from which the run's data or graph is read.
      lines: description of the data, for the console.
      tuning: execution strategies that `autotune` picked; `None` if `autotune` is off.
      warnings: warnings about settings that handicap the algorithm.
    """

    operations: float
    compiling: float
    memory: int
    files: Mapping[str, str]
    lines: list[str]
    tuning: Tuning | None = None
    warnings: tuple[str, ...] = ()


def estimate_run(cell: SweepRun, accelerator: jax.Device, say: Callable[[str], None] = lambda text: None) -> Estimate:
    """Build a run's experiment on `accelerator`, and estimate the run's FLOPs, compilation time and peak memory.

    With `autotune`, the estimate is for the fastest execution strategies, and `say` gets the progress of the search.

    Raises:
      InputError: the run cannot be built, or it needs more memory than there is.
    """
    try:
        experiment = build(cell.settings, sharding.make_device_mesh([accelerator]), tuning_options=TuningOptions(say))
        capacity.check_and_describe_memory(experiment.simulation)
    except InputError as error:
        raise InputError(f"run {cell.label}: {error}") from None
    peak = memory.estimate_run_memory(experiment.simulation)[1]
    return Estimate(
        estimate_flops(experiment),
        estimate_compile_seconds(experiment),
        peak,
        experiment.facts["files"],
        data_lines(experiment),
        experiment.tuning,
        tuple(describe_weaknesses(experiment)),
    )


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
    population, problem, settings = experiment.population, experiment.problem, experiment.settings
    example = jax.ShapeDtypeStruct((1, *problem.x.shape[1:]), problem.x.dtype)
    forward = sum(matmul_flops(jax.make_jaxpr(population.predict)(population.shapes, example)))
    max_examples = problem.private_indices.shape[1]
    examples = population.steps_per_round(max_examples) * (population.batch_size or max_examples)
    if "reference_batch_size" in experiment.resolved.used:
        examples += settings.reference_batch_size or problem.reference.shape[0]
    if "concurrency" in experiment.resolved.used:  # a round trains only the devices whose updates it takes
        examples *= (settings.buffer_size if "buffer_size" in experiment.resolved.used else 1) / settings.devices
    evaluated = len(problem.x_test) + len(problem.reference)
    return forward * (3 * examples * settings.rounds + evaluated * (settings.rounds // settings.eval_every + 1))


def estimate_compile_seconds(experiment: Experiment) -> float:
    """Estimate an experiment's compilation time in seconds, from the number of equations in its jaxpr."""
    return _COMPILE * _count_equations(experiment.simulation.traced.jaxpr.jaxpr)


def _count_equations(jaxpr: Any) -> int:
    """Count the equations (primitive operations) of a jaxpr, including those of nested jaxprs."""
    inner = [program for equation in jaxpr.eqns for program in jaxprs_in_params(equation.params)]
    return len(jaxpr.eqns) + sum(map(_count_equations, inner))


@functools.cache
def measure_peak_flops(accelerator: jax.Device) -> float:
    """Measure the floating-point operations per second of a matrix multiplication on one accelerator."""
    with jax.default_device(accelerator):
        matrix = jnp.ones((1024, 1024))
        multiply = jax.jit(jnp.matmul)
        jax.block_until_ready(multiply(matrix, matrix))
        start = time.perf_counter()
        jax.block_until_ready(multiply(matrix, matrix))
        return 2 * 1024**3 / (time.perf_counter() - start)
