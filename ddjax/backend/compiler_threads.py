"""Threads that compile programs on the idle cores of the host; XLA releases Python's lock while it compiles.

After a signal, only `ddjax_command.py` abandons active compilations, by `os._exit`. The threads that compile are no
daemons, because XLA can crash if the process shuts down around them.
"""

import contextlib
import itertools
import queue
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar

import jax

from ddjax.backend.accelerators import find_platform
from ddjax.backend.host import available_cores, available_host_memory

_MOST_THREADS = 16  # Python lowers programs too slowly to keep more threads busy
_BYTES_PER_THREAD = 2**30
_THREAD_NAME = "ddjax_compiler"


class CompilerThreads:
    """Threads that compile programs in the order of their submission, except that loops overtake a few others.

    A loop takes the longest to compile, so the last one would otherwise end long after all other programs.

    Attributes:
      pauses: number of active `pause` blocks.
    """

    def __init__(self, count: int):
        self._count = count
        self._executor = ThreadPoolExecutor(count, _THREAD_NAME)
        self._queue: queue.PriorityQueue[tuple[int, int, Future, Callable[[], None]]] = queue.PriorityQueue()
        self._numbers = itertools.count()
        self._changed = threading.Condition()
        self._active = 0
        self.pauses = 0

    def submit(self, compile_program: Callable[[], None], is_loop: bool) -> Future:
        """Queue a compilation, which can be cancelled until it begins."""
        compilation: Future = Future()
        number = next(self._numbers)
        place = number - self._count if is_loop else number
        self._queue.put((place, number, compilation, compile_program))
        self._executor.submit(self._compile_next)
        return compilation

    def _compile_next(self) -> None:
        *_, compilation, compile_program = self._queue.get_nowait()
        with self._changed:
            if self.pauses:
                compilation.cancel()
            if not compilation.set_running_or_notify_cancel():
                return
            self._active += 1
        try:
            compile_program()
        finally:  # an error recurs in the call that needs the program
            compilation.set_result(None)
            with self._changed:
                self._active -= 1
                self._changed.notify_all()

    @contextlib.contextmanager
    def pause(self) -> Iterator[None]:
        """Wait for the active compilations, and cancel all others until the `with` block ends."""
        with self._changed:
            self.pauses += 1
            self._changed.wait_for(lambda: not self._active)
        try:
            yield
        finally:
            with self._changed:
                self.pauses -= 1

    def close(self) -> None:
        """Begin no further compilation, and do not wait for the active ones."""
        self._executor.shutdown(wait=False, cancel_futures=True)


_THREADS: ContextVar[CompilerThreads | None] = ContextVar("compiler_threads", default=None)


def count_compiler_threads() -> int:
    """Return how many programs may be compiled beside the calling thread; 0 on a single core."""
    return min(available_cores() - 1, available_host_memory() // _BYTES_PER_THREAD, _MOST_THREADS)


def use_compiler_threads(threads: CompilerThreads | None) -> contextlib.AbstractContextManager[object]:
    """Let `submit_compilation` queue its programs for these threads, instead of starting a thread for each."""
    return _THREADS.set(threads)


def spans_gpus(mesh: jax.sharding.Mesh) -> bool:
    """Return whether a mesh has several GPUs.

    XLA allocates on a GPU while it compiles, which can deadlock while NCCL kernels run (jax-ml/jax#11637).
    """
    return mesh.size > 1 and find_platform(mesh) == "gpu"


def can_compile_beside(mesh: jax.sharding.Mesh) -> bool:
    """Return whether another thread may compile a program for this mesh.

    Processes that share a run exchange the results of XLA's autotuning, so they must all compile in the same order.
    """
    if mesh.is_multi_process or spans_gpus(mesh):
        return False
    return bool(_THREADS.get() or count_compiler_threads())


def submit_compilation(lowered: jax.stages.Lowered, mesh: jax.sharding.Mesh, is_loop: bool) -> Future:
    """Compile a program in another thread; JAX keeps the result for the first call of the lowered function."""
    device = jax.default_device.value
    precision = jax.default_matmul_precision.value
    has_x64 = jax.enable_x64.value
    rank_promotion = jax.numpy_rank_promotion.value

    def compile_program() -> None:
        # JAX's caches are keyed by these settings, which belong to a thread.
        with (
            jax.set_mesh(mesh),
            jax.default_device(device),
            jax.default_matmul_precision(precision),
            jax.enable_x64(has_x64),
            jax.numpy_rank_promotion(rank_promotion),
        ):
            lowered.compile()

    if threads := _THREADS.get():
        return threads.submit(compile_program, is_loop)
    thread = ThreadPoolExecutor(1, _THREAD_NAME)
    compilation = thread.submit(compile_program)
    thread.shutdown(wait=False)
    return compilation


def await_compiler_threads(seconds: float) -> bool:
    """Wait at most `seconds` for the threads that compile; return whether all have ended."""
    deadline = time.monotonic() + seconds
    threads = [thread for thread in threading.enumerate() if thread.name.startswith(_THREAD_NAME)]
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))
    return not any(thread.is_alive() for thread in threads)
