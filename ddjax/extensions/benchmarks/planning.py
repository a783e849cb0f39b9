"""Prediction of a workload's costs by compiling it from array shapes, for accelerators that need not be present."""

import dataclasses
import os
import tempfile
import time
from importlib.metadata import version
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.backend import sharding
from ddjax.backend.plan import ExecutionPlan, current_plan, follow_plan, make_plan
from ddjax.backend.precision import matmul_precision
from ddjax.experiments.construction import execution
from ddjax.extensions.benchmarks import workloads
from ddjax.extensions.benchmarks.compiled import HloModule
from ddjax.extensions.benchmarks.launches import parse_launches
from ddjax.extensions.benchmarks.targets import Target, compile_only_devices, compiler_environment
from ddjax.extensions.benchmarks.workloads import Case
from ddjax.networks import Dense, Network, as_network
from ddjax.networks.topology import is_sparse
from ddjax.simulation import Simulation, memory
from ddjax.types import Problem

# Entries of a row that need a compiled program.
_READ = (
    *("held_bytes", "temporary_bytes", "estimate_ms", "unestimated_bytes", "traffic_bytes", "floor_ms"),
    *("collectives", "collective_bytes", "collective_kinds", "kernels", "sorts"),
    *("different_kernels", "kernels_in_graphs", "graphs", "host_in_loop"),
)


def problem_shapes(case: Case, network: Network) -> Problem:
    """Return a problem like `workloads.random_problem`, with shapes instead of data and with the graph `network`."""

    def shape(*dimensions: int, dtype: Any = jnp.float32) -> Any:
        return jax.ShapeDtypeStruct(dimensions, dtype)

    total = case.devices * case.examples_per_device
    tests = case.test_examples or 1
    return Problem(
        x=shape(total, *case.input_shape),
        y=shape(total, dtype=jnp.int32),
        private_indices=shape(case.devices, case.examples_per_device, dtype=jnp.int32),
        private_counts=shape(case.devices, dtype=jnp.int32),
        reference=shape(workloads.REFERENCE_SIZE, *case.input_shape),
        network=network,
        x_test=shape(tests, *case.input_shape),
        y_test=shape(tests, dtype=jnp.int32),
    )


def build_simulation(case: Case, mesh: jax.sharding.Mesh) -> Simulation:
    """Build the simulation of a benchmark workload on a mesh of accelerators that need not be present.

    Raises:
      InputError: the algorithm does not support the graph.
    """
    graph = case.graph()
    with jax.set_mesh(mesh):
        algorithm = workloads.build_algorithm(case.work, case)
    links: Any = as_network(graph.network)
    algorithm.check(problem_shapes(case, links))
    network = dataclasses.replace(links, form=case.mixing_product)
    if case.mixing_product == "dense" or not (case.mixing_product or is_sparse(graph.matrices[0])):
        network = Dense(jax.ShapeDtypeStruct((case.devices, case.devices), jnp.float32))
    problem = problem_shapes(case, network)
    with follow_plan(_plan_single_rounds(mesh)):
        return Simulation(algorithm._replace(check=lambda problem: None), problem, mesh)


def _plan_single_rounds(mesh: jax.sharding.Mesh) -> ExecutionPlan:
    """Return the plan for a mesh without its blocks of rounds, because the costs are those of the loop's body."""
    plan = current_plan(mesh)
    return make_plan(dataclasses.replace(plan.hardware, block=1), plan.memory)


def plan_row(target: Target, case: Case) -> dict:
    """Compile a workload without running it, and return its predicted costs as one row of the JSON output.

    This function runs in a fresh process.

    Args:
      target: accelerators for which to compile.
      case: workload to compile.

    Raises:
      InputError: the algorithm does not support the graph.
    """
    with tempfile.TemporaryDirectory() as folder:
        _configure_compiler(target, folder)
        mesh = sharding.make_device_mesh(compile_only_devices(target))
        jax.config.update("jax_default_matmul_precision", matmul_precision(case.precision, mesh))
        planned = build_simulation(case, mesh)
        start = time.perf_counter()
        compiled = None
        refusal = None
        try:
            if case.runs_at_once:
                with follow_plan(planned.plan):
                    compiled = workloads.build_batch(case, planned.problem, planned.mesh)[1].lower().compile()
            else:
                compiled = planned.lower("measure" if case.work == "evaluation" else "advance").compile()
        except jax.errors.JaxRuntimeError as error:
            if "RESOURCE_EXHAUSTED" not in str(error):
                raise
            refusal = str(error).splitlines()[0]
        seconds = time.perf_counter() - start
        row: dict[str, Any] = read_costs(target, case, compiled, Path(folder)) if compiled else dict.fromkeys(_READ)
    held = row["held_bytes"]
    temporary = row["temporary_bytes"]
    return {
        "target": target.name,
        "chips": target.chips,
        **case._asdict(),
        "fits": refusal is None and held + temporary <= target.available_bytes,
        "refusal": refusal,
        "available_bytes": target.available_bytes,
        "ddjax_estimate_bytes": memory.estimate_run_memory(planned)[1] * (case.runs_at_once or 1),
        **row,
        **workloads.describe_strategies(planned, case),
        "seconds_compile": seconds,
        "versions": {name: version(name) for name in ("jax", target.package)},
    }


def _configure_compiler(target: Target, folder: str) -> None:
    """Configure JAX to compile for `target` on a machine without such accelerators, and silence the compiler."""
    os.environ.update(compiler_environment(target, folder))
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_enable_compilation_cache", False)
    execution.silence_stdout()


def read_costs(target: Target, case: Case, compiled: jax.stages.Compiled, folder: Path) -> dict[str, Any]:
    """Read the costs of a compiled program; costs that are unknown for this target are `None`.

    Args:
      target: accelerators for which the program was compiled.
      case: workload that was compiled.
      compiled: compiled program.
      folder: folder into which the GPU compiler dumped the program's sequence of kernel launches.
    """
    sizes: Any = compiled.memory_analysis()
    evaluation = case.work == "evaluation"
    program = HloModule(compiled.as_text() or "", evaluation)
    row: dict[str, Any] = dict.fromkeys(_READ)
    row |= {
        "held_bytes": sizes.argument_size_in_bytes + sizes.output_size_in_bytes - sizes.alias_size_in_bytes,
        "temporary_bytes": sizes.temp_size_in_bytes,
        "collectives": sum(program.collectives().values()),
        "collective_bytes": program.collective_bytes(),
        "collective_kinds": program.collectives(),
        "kernels": program.kernels(),
        "sorts": program.sorts(),
    }
    if target.clock:
        estimate = 1e3 * program.cycles() / target.clock
        return row | {"estimate_ms": estimate, "unestimated_bytes": program.unestimated_bytes()}
    traffic = program.traffic_bytes()
    dumped = sorted(folder.glob("*.thunk_sequence_after_thunk_passes.txt"))
    launched = parse_launches(dumped[-1].read_text("utf-8"), evaluation)
    return row | {
        "traffic_bytes": traffic,
        "floor_ms": 1e3 * traffic / target.bytes_per_second,
        "different_kernels": launched.different,
        "kernels_in_graphs": launched.in_graphs,
        "graphs": launched.graphs,
        "host_in_loop": launched.host_in_loop,
    }
