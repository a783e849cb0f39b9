"""Measurement of the time and memory of one benchmark workload on this machine."""

import re
import time
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from statistics import median
from typing import Any

import jax
import numpy as np
import psutil
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from ddjax.backend.sharding import make_device_mesh
from ddjax.errors import InputError
from ddjax.experiments.construction import execution
from ddjax.extensions.benchmarks import workloads
from ddjax.extensions.benchmarks.settings import BenchmarkSettings
from ddjax.extensions.benchmarks.workloads import Case
from ddjax.settings.record import Record
from ddjax.simulation import Simulation
from ddjax.simulation.batch import stack_totals
from ddjax.types import Algorithm, Problem

_PAUSE = 0.3  # seconds before each run, because idle threads of PyTorch spin for a while
PARTS = ("local_sgd", "reference_pass")  # the parts of a distillation round


class TimedSimulation:
    """Compiled simulation whose function `run(n)` runs `n` rounds and returns the seconds that they take.

    Args:
      algorithm: algorithm to simulate.
      problem: problem on which the algorithm is simulated.
      evaluates: whether `run(n)` times `n` evaluations instead of `n` training rounds.
    """

    def __init__(self, algorithm: Algorithm, problem: Problem, evaluates: bool = False):
        # As in a run, cores beyond one per simulated device are left to the kernels.
        is_local_cpu = jax.default_backend() == "cpu" and jax.process_count() == 1
        mesh = make_device_mesh(jax.devices()[: len(problem.private_counts)] if is_local_cpu else None)
        self.simulation = Simulation(algorithm, problem, mesh)
        self._key = jax.random.key(0)
        self._done = 0
        self._state = self.simulation.init(self._key)
        self.run = self._evaluate if evaluates else self._advance
        self.seconds_compile = self.run(1 if evaluates else 0)

    def _evaluate(self, times: int) -> float:
        """Run `times` evaluations, and return the seconds that they take."""
        jax.block_until_ready(self._state)
        start = time.perf_counter()
        for _ in range(times):
            self.simulation.measure(self._state)  # waits for the result, because `measure` reads it
        return time.perf_counter() - start

    def _advance(self, rounds: int) -> float:
        """Run this many rounds, and return the seconds that they take."""
        self._done += rounds
        state, totals = jax.block_until_ready((self._state, self.simulation.zeros()))
        start = time.perf_counter()
        self._state, _ = jax.block_until_ready(self.simulation.advance(self._key, state, totals, self._done))
        return time.perf_counter() - start


class _TimedBatch:
    """Batch of runs on one accelerator, with the attributes of `TimedSimulation`."""

    def __init__(self, case: Case, problem: Problem):
        self.simulation, self._batch = workloads.build_batch(case, problem, make_device_mesh(jax.local_devices()[:1]))
        size = case.runs_at_once or 1
        self._done = 0
        self._states = self._batch.stack([self.simulation.init(jax.random.key(0))] * size)
        self._totals = stack_totals([self.simulation.zeros()] * size)
        self.seconds_compile = self.run(0)

    def run(self, rounds: int) -> float:
        start = time.perf_counter()
        self._done = self._done + rounds
        self._states, totals, ends = self._batch.advance(self._states, self._totals, self._done - rounds, self._done)
        totals, ends = jax.device_get((totals, ends))
        jax.tree.map(lambda leaf: leaf[0], totals).check(ends[0])  # the run with the largest learning rate
        return time.perf_counter() - start


def build_baseline(name: str, case: Case, problem: Problem) -> Callable[[int], float]:
    """Build the baseline simulator `name`, which runs the workload `case` on the same hardware as ddjax.

    The returned function runs `n` rounds, and returns the seconds that they take.
    """
    if name == "naive_jax":
        from ddjax.extensions.benchmarks import naive_jax

        return naive_jax.Network(case, problem).run
    if name != "torch":
        if jax.default_backend() != "cpu":
            raise InputError(f"the baseline {name} runs only on a CPU; use torch or naive_jax")
        from ddjax.extensions.benchmarks import torch_batched  # needs an optional extra

        return torch_batched.Network(case, problem, compiled=name == "torch_compile").run
    import torch

    from ddjax.extensions.benchmarks import torch_baseline

    device = "cuda" if jax.default_backend() == "gpu" else "cpu"
    if device == "cuda" and not torch.cuda.is_available():
        raise InputError("JAX runs on a GPU that this PyTorch cannot use; install PyTorch with CUDA")
    simulator = torch_baseline.Network(
        case.work,
        [name for name, size in case.groups for _ in range(size)],
        problem,
        case.network().matrices[0],
        workloads.CLASSES,
        batch_size=case.batch_size,
        reference_batch_size=case.reference_batch_size or 0,
        learning_rate=workloads.LEARNING_RATE,
        distillation_weight=workloads.DISTILLATION_WEIGHT,
        consensus_step_size=workloads.CONSENSUS_STEP_SIZE,
        device=device,
    )
    return simulator.run


def _compare_with_baseline(
    name: str, times: dict[str, list[float]], cpu_times: dict[str, list[float]]
) -> dict[str, Any]:
    """Compare the paired timings of a baseline and of ddjax, in elapsed time and in CPU time."""
    ratios, cpu_ratios = (
        [theirs / ours for ours, theirs in zip(measured["ddjax"], measured[name], strict=True)]
        for measured in (times, cpu_times)
    )
    return {
        f"{name}_us_per_device_step": median(times[name]),
        f"{name}_processor_us_per_device_step": median(cpu_times[name]),
        f"ratio_to_{name}": median(ratios),
        f"ratios_to_{name}": ratios,
        f"processor_ratio_to_{name}": median(cpu_ratios),
    }


def calibrate_rounds(run: Callable[[int], float], seconds: float) -> int:
    """Find how many rounds take about `seconds`; the trial calls of `run` also serve as a warm-up."""
    run(1)
    rounds = 1
    while (elapsed := run(rounds)) < seconds / 4:
        rounds *= 2
    return max(1, round(rounds * seconds / elapsed))


def measure_peak_rates() -> tuple[float, float]:
    """Measure the FLOP/s of a large matrix multiplication and the bytes per second of a large copy, on all chips."""
    devices = jax.devices()
    side, length = (2048, 2**26) if devices[0].platform == "cpu" else (8192, 2**28)
    layout = NamedSharding(Mesh(devices, ("devices",)), PartitionSpec("devices"))
    matrices = jax.device_put(np.random.default_rng(0).random((len(devices), side, side), np.float32), layout)
    multiply = jax.jit(lambda a: a @ a)
    # Copy into memory that is allocated already: fresh pages cost several times as much as the copy.
    source = jax.device_put(np.ones((len(devices), length // len(devices)), np.float32), layout)
    target = jax.device_put(np.zeros_like(source), layout)
    copy = jax.jit(lambda source, target: source.copy(), donate_argnums=1, keep_unused=True)

    def median_seconds(call: Callable[[], Any]) -> float:
        jax.block_until_ready(call())
        times = []
        for _ in range(5):
            start = time.perf_counter()
            jax.block_until_ready(call())
            times.append(time.perf_counter() - start)
        return median(times)

    def copy_once() -> jax.Array:
        nonlocal target
        target = copy(source, target)
        return target

    flops = 2 * len(devices) * side**3 / median_seconds(lambda: multiply(matrices))
    return flops, 2 * source.nbytes / median_seconds(copy_once)


def peak_memory() -> int:
    """Return the accelerators' peak memory use so far in bytes; on a CPU backend, return that of this process."""
    on_accelerators = [device.memory_stats() for device in jax.local_devices()]
    if all(on_accelerators):
        return sum(stats["peak_bytes_in_use"] for stats in on_accelerators)
    if (status := Path("/proc/self/status")).exists():  # getrusage also counts the parent process
        return 1024 * int(re.findall(r"VmHWM:\s+(\d+)", status.read_text("utf-8"))[0])
    if psutil.WINDOWS:
        return psutil.Process().memory_info().peak_wset
    import resource

    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss  # bytes on macOS


def measure_row(settings: BenchmarkSettings, execution_settings: Record, case: Case) -> dict:
    """Measure one workload, and return its row of the JSON output; this function runs in a fresh process.

    Args:
      settings: settings of the benchmark.
      execution_settings: settings that configure JAX in this process, such as the precision.
      case: workload to measure.
    """
    execution.configure_jax(execution_settings)
    data = workloads.random_problem(case)
    simulated = (
        _TimedBatch(case, data)
        if case.runs_at_once
        else TimedSimulation(workloads.build_algorithm(case.work, case), data, case.work == "evaluation")
    )
    runs: dict[str, tuple[Callable, int]] = {
        "ddjax": (simulated.run, calibrate_rounds(simulated.run, settings.seconds))
    }
    memory = peak_memory()
    baselines = [name for name in settings.baseline.split(",") if name]
    comparisons = {name: build_baseline(name, case, data) for name in baselines}
    if case.work == "distillation":
        comparisons |= {part: TimedSimulation(workloads.build_algorithm(part, case), data).run for part in PARTS}
    runs |= {name: (run, calibrate_rounds(run, settings.seconds)) for name, run in comparisons.items()}
    times: dict[str, list[float]] = {name: [] for name in runs}
    cpu_times: dict[str, list[float]] = {name: [] for name in runs}
    for _ in range(settings.repeats):
        for name, (run, rounds) in runs.items():
            time.sleep(_PAUSE)
            steps = rounds * case.devices * ((case.runs_at_once or 1) if name == "ddjax" else 1)
            before = time.process_time()
            scale = 1e6 / steps
            times[name].append(scale * run(rounds))
            cpu_times[name].append(scale * (time.process_time() - before))
    us_per_step = median(times["ddjax"])
    to_parts = []
    if case.work == "distillation":
        parts = [sum(pair) for pair in zip(*(times[part] for part in PARTS), strict=True)]
        to_parts = [us_ddjax / part for us_ddjax, part in zip(times["ddjax"], parts, strict=True)]
    flops, traffic = workloads.device_step_costs(case)
    peak_flops, peak_traffic = measure_peak_rates()
    return {
        **case._asdict(),
        **workloads.describe_strategies(simulated.simulation, case),
        "seconds_compile": simulated.seconds_compile,
        "us_per_device_step": us_per_step,
        "us_per_device_step_repeats": times["ddjax"],
        "rounds_per_repeat": runs["ddjax"][1],
        "examples_per_second": 1e6 * case.examples / us_per_step,
        "flops_per_second": 1e6 * flops / us_per_step,
        "peak_flops_per_second": peak_flops,
        "bytes_per_second": 1e6 * traffic / us_per_step,
        "peak_bytes_per_second": peak_traffic,
        "peak_memory_bytes": memory,
        "ratio_to_parts": median(to_parts) if to_parts else None,
        "ratios_to_parts": to_parts,
        "processor_us_per_device_step": median(cpu_times["ddjax"]),
        "baselines": baselines,
        **{"torch_us_per_device_step": None, "ratio_to_torch": None, "ratios_to_torch": []},
        **{key: value for name in baselines for key, value in _compare_with_baseline(name, times, cpu_times).items()},
        "accelerators": [device.device_kind for device in jax.devices()],
        "versions": {
            name: version(name) for name in ("jax", *(["torch"] if any("torch" in name for name in baselines) else []))
        },
    }
