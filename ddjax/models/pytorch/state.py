"""Exclusive access to PyTorch's global state, which the conversion of a module changes."""

import contextlib
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

_LOCK = threading.RLock()
_THREAD = threading.local()


@contextlib.contextmanager
def torch_state() -> Iterator[None]:
    """Give this thread exclusive access to PyTorch for the duration of a `with` block.

    Gradients are enabled inside the block, and the state of PyTorch's random generator is restored afterwards. The
    context manager does not import PyTorch.
    """
    with getattr(_THREAD, "lock", _LOCK), contextlib.ExitStack() as stack:
        if torch := sys.modules.get("torch"):
            stack.enter_context(torch.inference_mode(False))
            stack.enter_context(torch.enable_grad())
            stack.enter_context(torch.random.fork_rng(devices=[]))
        yield


def call_in_new_thread(function: Callable[[], None]) -> None:
    """Call a function in a new thread and wait for it; meanwhile, the new thread has exclusive access to PyTorch."""
    with (
        torch_state(),
        ThreadPoolExecutor(1, initializer=setattr, initargs=(_THREAD, "lock", threading.RLock())) as pool,
    ):
        pool.submit(function).result()
