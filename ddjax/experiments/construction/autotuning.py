"""Autotuning: times a run with several execution strategies, and keeps the fastest.

Each candidate of the search is a choice of values for the settings listed in `STRATEGIES`, so flags can reproduce the
winner. The search changes one setting at a time. Each candidate competes with the fastest so far: the two take turns
running the first rounds, from copies of the same initial state, so that a changing load on the machine affects both
equally.
"""

import contextlib
import hashlib
import json
import math
import statistics
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import jaxlib

from ddjax.backend import host
from ddjax.backend.accelerators import cuda_compute_capability
from ddjax.backend.footprint import outline_program
from ddjax.backend.processes import broadcast_from_first_process, max_over_processes
from ddjax.backend.unstable import open_program
from ddjax.errors import DivergedError, InputError
from ddjax.experiments.construction.capacity import check_and_describe_memory
from ddjax.experiments.construction.inputs import device_groups
from ddjax.learning import Population
from ddjax.learning.population import find_training_chunk
from ddjax.models import MODELS
from ddjax.models.build import resolve_convolution
from ddjax.networks import Cycle, Dense, Faulty, Links
from ddjax.settings.record import Record
from ddjax.settings.settings import select_fields
from ddjax.simulation import Simulation
from ddjax.text import format_count, format_duration, format_number
from ddjax.version import __version__

STRATEGIES = select_fields(lambda field: field.is_strategy).keys()

LONG_RUN = 1800.0  # seconds of training from which autotuning is suggested

_TIME_LIMIT = 600.0  # seconds after which no further timing begins
_CONTEST_LIMIT = 20.0  # the same for one candidate, counted from the end of its compilation
_SAMPLE = 0.1  # seconds that one timing takes at least
_PAIRS = range(3, 10)  # numbers of pairs of timings for a candidate; a clear result needs only the fewest
_CLEAR, _BETTER = 1.15, 1.02  # speedups that are clear in a single pair, and that are worth a change
_DENSE_DEVICES = 4096  # more devices are not tried with a dense mixing matrix
_FAILURES = (InputError, DivergedError, NotImplementedError, MemoryError, jax.errors.JaxRuntimeError)

Strategies = Mapping[str, Any]


class Tuning(NamedTuple):
    """Result of autotuning.

    Attributes:
      strategies: setting → value, for each setting whose default was not the fastest.
      note: sentence for the user that says which strategies were picked, and whether they were timed or reused.
    """

    strategies: Strategies
    note: str


class TuningOptions(NamedTuple):
    """Options of autotuning.

    Attributes:
      say: function that is called with a line of progress before each candidate.
      interrupted: function that is polled during the search. The search ends if it returns true in any process.
      recorded: earlier strategies of a resumed run, which are reused without any timing; `None` for other runs.
    """

    say: Callable[[str], None] = lambda text: None
    interrupted: Callable[[], bool] = lambda: False
    recorded: Strategies | None = None


class _Experiment(Protocol):
    """The parts of an experiment that autotuning reads."""

    @property
    def simulation(self) -> Simulation: ...
    @property
    def population(self) -> Population: ...
    @property
    def record(self) -> Record: ...


def autotune[E: _Experiment](
    default: E, rebuild: Callable[[Strategies], E], options: TuningOptions
) -> tuple[E, Tuning]:
    """Find the fastest execution strategies for an experiment, or read them from the user's cache.

    A setting that the user gave is not changed.

    Args:
      default: experiment with the default strategies.
      rebuild: function that builds the same experiment with other strategies.
      options: how to report progress, when to stop, and which strategies a resumed run reuses.

    Returns:
      The fastest experiment, and its strategies.

    Raises:
      InputError: the experiment does not fit into memory with the default strategies.
    """
    settings = default.record
    names = [name for name in STRATEGIES if name in settings.used and not getattr(settings, name)]
    if settings.resume:  # a checkpoint counts messages by link or in a matrix, as the mixing strategy stores the graph
        names = [name for name in names if name != "mixing_product"]

    def reuse(stored: Strategies, source: str) -> tuple[E, Tuning]:
        strategies = {name: value for name, value in stored.items() if name in names}
        experiment = rebuild(strategies) if strategies else default
        return experiment, Tuning(strategies, f"{_format_strategies(strategies)}, {source}")

    if options.recorded is not None:
        return reuse(options.recorded, "as before the resume")
    path = _cache_path(default, names)
    if text := broadcast_from_first_process(lambda: _read_cache(path), default.simulation.mesh):
        with contextlib.suppress(InputError):  # the strategies may need memory that is no longer free
            experiment, tuning = reuse(json.loads(text), f"as timed before ({path})")
            check_and_describe_memory(experiment.simulation)
            return experiment, tuning
    check_and_describe_memory(default.simulation)
    options.say(f"autotune: timing execution strategies for up to {format_duration(_TIME_LIMIT)}")
    try:
        search = _Search(default, rebuild, names, options)
    except _FAILURES as error:  # if the run itself fails in the same way, it says so in full
        return default, Tuning({}, f"the defaults, because they could not be timed: {_summarize_error(error)}")
    _try_strategies(search)
    if _offers_cuda_graph(default.simulation):
        search.store(path)  # if a graph crashes the process, the same command goes on without one
        search.challenge(cuda_graph=True)
    search.store(path)
    return search.best, Tuning(search.strategies, search.describe())


class _Search[E: _Experiment]:
    """State of the search, which compares each candidate with the fastest experiment so far.

    Attributes:
      best: the fastest experiment.
      strategies: its strategies.
    """

    def __init__(self, default: E, rebuild: Callable[[Strategies], E], names: list[str], options: TuningOptions):
        self.best: E = default
        self.strategies: Strategies = {}
        self._rebuild, self._names, self._options = rebuild, names, options
        self._start = time.monotonic()
        self._speedup = 1.0
        self._timed = 0
        self._cut_short = False
        self._tried: list[Strategies] = []
        self._mesh = default.simulation.mesh
        self._programs = {_identify_program(default)}
        self._state = default.simulation.init(jax.random.key(default.record.seed))
        self._copy = jax.jit(lambda state: jax.tree.map(jnp.copy, state), out_shardings=default.simulation.layout)
        self._prepare(default)
        self._rounds = 1
        while (seconds := self._time(default, self._rounds)) < _SAMPLE:
            self._rounds *= 2
        self._round_seconds = seconds / self._rounds

    def _prepare(self, experiment: E) -> None:
        """Check that an experiment fits into memory in addition to the initial state, compile it, and warm it up."""
        check_and_describe_memory(experiment.simulation)
        self._time(experiment, 1)  # the first round is slow, because it touches new memory

    def _time(self, experiment: E, rounds: int) -> float:
        """Run the experiment's first `rounds` rounds, and return the seconds that the slowest process takes."""
        simulation = experiment.simulation
        key = jax.random.key(experiment.record.seed)
        state, totals = jax.block_until_ready((self._copy(self._state), simulation.zeros()))
        start = time.perf_counter()
        jax.block_until_ready(simulation.advance(key, state, totals, rounds))
        return max_over_processes(time.perf_counter() - start, simulation.mesh)

    def _elapsed(self) -> float:
        """Return the seconds since the search began, equal in all processes; infinite after an interrupt."""
        seconds = math.inf if self._options.interrupted() else time.monotonic() - self._start
        return max_over_processes(seconds, self._mesh)

    def challenge(self, **changes: Any) -> bool:
        """Apply `changes` to the best strategies so far; if that is at least 2 % faster, keep them and return true."""
        changes = {name: value for name, value in changes.items() if name in self._names}
        strategies = {**self.strategies, **changes}
        if not changes or strategies in self._tried:
            return False
        if (elapsed := self._elapsed()) > _TIME_LIMIT:
            self._cut_short = True
            return False
        self._tried.append(strategies)
        try:
            candidate = self._rebuild(strategies)
            program = _identify_program(candidate)
            if program in self._programs:  # for example, a model with BatchNorm has no micro-batches
                return False
            self._programs.add(program)
            self._options.say(
                f"autotune: after {format_duration(elapsed)}, the fastest round so far takes "
                f"{format_number(1e3 * self._round_seconds)} ms; trying {_format_strategies(strategies)}"
            )
            if candidate.simulation.shapes.state != self.best.simulation.shapes.state:
                raise InputError("the algorithm would have another state")
            self._prepare(candidate)
            speedup = self._compare(candidate)
        except _FAILURES as error:
            self._options.say(f"autotune: skipped {_format_strategies(changes)}: {_summarize_error(error)}")
            return False
        self._timed += 1
        if speedup < _BETTER:
            return False
        self.best, self.strategies = candidate, strategies
        self._speedup = self._speedup * speedup
        self._round_seconds = self._round_seconds / speedup
        return True

    def _compare(self, candidate: E) -> float:
        """Return the speedup of a candidate over the fastest experiment: the median over pairs of timings."""
        speedups: list[float] = []
        end = min(self._elapsed() + _CONTEST_LIMIT, _TIME_LIMIT)
        for count in range(1, _PAIRS.stop):
            # The order alternates, so that neither experiment gains from always being timed first.
            if count % 2:
                old = self._time(self.best, self._rounds)
                new = self._time(candidate, self._rounds)
            else:
                new = self._time(candidate, self._rounds)
                old = self._time(self.best, self._rounds)
            speedups.append(old / new)
            clear = count in _PAIRS and (min(speedups) > _CLEAR or max(speedups) < 1 / _CLEAR)
            if clear or self._elapsed() > end:
                break
        return statistics.median(speedups)

    def climb(self, name: str, value: int, smallest: int, largest: int) -> None:
        """Tune the setting `name`: multiply or divide `value` by 4, then by 2, as long as rounds get faster."""
        for factor in (4, 2):
            start = value
            while value < largest and self.challenge(**{name: (larger := min(value * factor, largest))}):
                value = larger
            while smallest < value <= start and self.challenge(**{name: (smaller := max(value // factor, smallest))}):
                value = smaller

    def store(self, path: Path | None) -> None:
        """Write the strategies into the cache, unless the search was interrupted; ignore write errors."""
        if math.isfinite(self._elapsed()) and path and not (self._mesh.is_multi_process and jax.process_index()):
            with contextlib.suppress(OSError):
                path.write_text(json.dumps(self.strategies) + "\n", "utf-8")

    def describe(self) -> str:
        """Return a sentence with the chosen strategies, their speedup, and the number of candidates timed."""
        gain = f", {self._speedup:.2f} times as fast as the defaults" if self.strategies else ""
        effort = (
            f"{format_count(self._timed, 'alternative')} timed in {format_duration(time.monotonic() - self._start)}"
        )
        if self._cut_short:
            effort += ", with no time for more"
        return f"{_format_strategies(self.strategies)}{gain}; {effort}"


def _try_strategies(search: _Search) -> None:
    """Time plausible alternatives to the default strategies, beginning with the settings that matter most."""
    simulation = search.best.simulation
    settings = search.best.record
    used = settings.used
    convolutional = any(MODELS[group.model].convolutional for group in device_groups(settings))
    devices = math.ceil(max(group.size for group in search.best.population.groups) / simulation.mesh.size)
    if convolutional and not simulation.plan.hardware.has_kernels:
        for convolution in ("native", "products"):  # which one is faster depends on the chunk
            for chunk in (1, min(devices, 16)):
                search.challenge(convolution=convolution, device_chunk=chunk)
    elif convolutional and resolve_convolution() == "kernels":  # `native` would take 10 to 60 times as long
        search.challenge(convolution="products")

    population = search.best.population
    with jax.set_mesh(simulation.mesh):
        chunks = [find_training_chunk(population, group) or devices for group in population.groups]
    search.climb("device_chunk", min(devices, *chunks), 1, devices)
    if not convolutional:  # without a loop over chunks, a round can be faster than with any smaller chunk
        search.challenge(device_chunk=devices)

    batch = search.best.population.batch_size or simulation.problem.private_indices.shape[1]
    if "reference_batch_size" in used:
        references = len(simulation.problem.reference)
        batch = max(batch, min(settings.reference_batch_size or references, references))
    micro_batch = min(batch, *(group.learner.micro_batch or batch for group in population.groups))
    search.climb("micro_batch", micro_batch, 4 if convolutional else 32, batch)

    for product in _mixing_products(simulation):
        search.challenge(mixing_product=product)


def _mixing_products(simulation: Simulation) -> list[str]:
    """List the strategies for multiplying by the mixing matrix; the list is empty if each round draws a new graph."""
    network: Any = simulation.problem.network
    network = network.inner if isinstance(network, Faulty) else network
    network = network.matrices if isinstance(network, Cycle) else network
    if not (simulation.message_bytes.peer and isinstance(network, Dense | Links)):
        return []
    products = ["gather"]
    if network.hops:
        products.append("shift")
    if network.devices <= _DENSE_DEVICES:
        products.append("dense")
    return products


def _offers_cuda_graph(simulation: Simulation) -> bool:
    """Return whether to try one CUDA graph for all rounds: on NVIDIA GPUs, unless `XLA_FLAGS` configures graphs."""
    configured = "xla_gpu_enable_command_buffer" in host.read_xla_flags()
    return bool(cuda_compute_capability(simulation.mesh.local_devices[0])) and not configured


def _identify_program(experiment: _Experiment) -> str:
    """Return a hash of a round's operations and array shapes; hyperparameters and data values do not affect it."""
    simulation, settings = experiment.simulation, experiment.record
    outline = [*outline_program(open_program(simulation.traced))]
    shapes = [(leaf.shape, str(leaf.dtype)) for leaf in jax.tree.leaves(simulation.shapes.state)]
    work = outline, shapes, settings.topology, settings.precision, settings.cuda_graph
    return hashlib.sha256(repr(work).encode()).hexdigest()


def _cache_path(default: _Experiment, names: list[str]) -> Path | None:
    """Return the path of the file that caches this experiment's fastest strategies; `None` without a cache folder.

    The file's name depends on the round's computation, the tuned settings `names`, the hardware and software versions.
    """
    mesh = default.simulation.mesh
    accelerator = mesh.local_devices[0]
    hardware = accelerator.device_kind, mesh.size, len(mesh.local_devices), host.cpu_name(), host.available_cores()
    software = __version__, jaxlib.__version__, accelerator.client.platform_version, host.read_xla_flags() or None
    digest = hashlib.sha256(repr((_identify_program(default), names, hardware, software)).encode()).hexdigest()
    folder = host.cache_folder()
    return folder / f"autotune-{digest[:16]}.json" if folder else None


def _read_cache(path: Path | None) -> str:
    """Return the strategies in a cache file as a JSON string; an empty string if the file is missing or incomplete."""
    try:
        return json.dumps(dict(json.loads(path.read_text("utf-8")))) if path else ""
    except OSError, ValueError, TypeError:
        return ""


def _format_strategies(strategies: Strategies) -> str:
    flags = (f"--{name}" if value is True else f"--{name}={value}" for name, value in strategies.items())
    return " ".join(flags) or "the defaults"


def _summarize_error(error: Exception) -> str:
    return (str(error).strip() or type(error).__name__).splitlines()[0].partition("; ")[0][:200]
