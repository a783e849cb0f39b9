"""Compilation of a sweep's next programs on idle host cores, while the accelerators train earlier runs.

A program that was compiled ahead reaches its run through JAX's own caches. The run makes the same call as without
compiling ahead, so it gets the same program, or the compiler's error.

Compiling ahead begins after planning, and builds the runs of a batch a second time. Only then are the shard, the
allocation and the order known, and `--autotune` has ended. Keeping the built runs would keep their data.
"""

import contextlib
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Future
from typing import NamedTuple

import jax
from jax.sharding import Mesh

from ddjax.backend.compiler_threads import CompilerThreads
from ddjax.backend.memory_maps import count_spare_maps
from ddjax.backend.thread_pools import ReusedPool
from ddjax.simulation.simulation import Simulation, count_constant_bytes, drop_data
from ddjax.sweeps.batches import RunBatch

_SHARE_OF_MAPS = 0.25  # of the spare memory maps, which programs may take before their runs begin


class _Entry(NamedTuple):
    mesh: Mesh
    maps: int
    simulation: Future[Simulation | None]


class Lookahead:
    """Programs that are traced and lowered in one thread, and compiled in others, before their runs begin.

    The data of a run are dropped as soon as its programs are lowered. If anything fails, the run does the same work
    again when it begins, and so gets the error itself.

    Args:
      threads: number of programs that are compiled at a time.
      memory: memory limit in bytes. It applies to the data of one batch during tracing and, separately, to the
        constants of all programs.

    Attributes:
      compiler: the threads that compile, also for the active runs; `None` if there are none.
    """

    def __init__(self, threads: int, memory: float):
        self.compiler = CompilerThreads(threads) if threads else None
        self._tracer = ReusedPool(1, "tracer")
        self._memory = memory
        self._entries: dict[tuple, _Entry] = {}
        self._lock = threading.Lock()

    def count_maps(self) -> int:
        """Return the memory maps that the programs need, whether they are compiled already or not."""
        with self._lock:
            return sum(entry.maps for entry in self._entries.values())

    def list_devices(self, program: tuple) -> Collection[jax.Device]:
        """Return the accelerators for which a program is being prepared."""
        entry = self._entries.get(program)
        return [*entry.mesh.devices.flat] if entry else []

    def expect(self, batches: Sequence[RunBatch], mesh: Mesh, precompile: Callable[[RunBatch], Simulation]) -> None:
        """Prepare the batches that come next on a mesh, in this order, and forget those that were expected before."""
        expected = {batch.runs[0].program: batch for batch in batches if batch.data_bytes <= self._memory}
        devices = {*mesh.devices.flat}
        with self._lock:
            if self.compiler and self.compiler.pauses:
                return
            for program, entry in [*self._entries.items()]:
                is_current = program in expected and entry.mesh == mesh
                if not is_current and devices.intersection(entry.mesh.devices.flat):
                    self._entries.pop(program).simulation.cancel()
            new = {program: batch for program, batch in expected.items() if program not in self._entries}
            maps = _SHARE_OF_MAPS * count_spare_maps() if new else 0
            maps -= sum(entry.maps for entry in self._entries.values())
            for program, batch in new.items():
                maps -= batch.maps
                if maps < 0:
                    break
                self._entries[program] = _Entry(mesh, batch.maps, self._tracer.submit(self._prepare, batch, precompile))

    def _prepare(self, batch: RunBatch, precompile: Callable[[RunBatch], Simulation]) -> Simulation | None:
        with self._lock:
            futures = [entry.simulation for entry in self._entries.values()]
        prepared = filter(None, (future.result() for future in futures if future.done() and not future.cancelled()))
        if sum(map(count_constant_bytes, prepared)) <= self._memory:
            with contextlib.suppress(Exception):
                return drop_data(precompile(batch))
        return None

    def claim(self, program: tuple, mesh: Mesh) -> Simulation | None:
        """Return the simulation of a program whose run begins; `None` unless it has been prepared for this mesh."""
        with self._lock:
            entry = self._entries.pop(program, None)
        if not entry or entry.simulation.cancel() or entry.mesh != mesh:
            return None
        return entry.simulation.result()

    def clear(self) -> None:
        """Forget all programs, and wait until no batch holds data."""
        with self._lock:
            entries = [*self._entries.values()]
            self._entries = {}
        begun = [entry.simulation for entry in entries if not entry.simulation.cancel()]
        for simulation in begun:
            simulation.result()

    @contextlib.contextmanager
    def pause(self) -> Iterator[None]:
        """Forget all programs, and let no thread of this object trace or compile during the `with` block."""
        with self.compiler.pause() if self.compiler else contextlib.nullcontext():
            self.clear()
            self._tracer.submit(lambda: None).result()  # the thread may be busy with a program that was forgotten
            yield

    def close(self) -> None:
        """Forget all programs, and cancel the compilations that have not begun."""
        if self.compiler:
            self.compiler.close()
        self.clear()
        self._tracer.shutdown(wait=False)
