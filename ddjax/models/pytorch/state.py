"""Exclusive access to PyTorch's global state, which the conversion of a module changes."""

import contextlib
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

_LOCK, _THREAD = threading.RLock(), threading.local()


@contextlib.contextmanager
def torch_state() -> Iterator[None]:
    """Use PyTorch in one thread at a time, with gradients enabled, and leave its random generator as it was.

    The context does not import PyTorch.
    """
    with getattr(_THREAD, "lock", _LOCK), contextlib.ExitStack() as stack:
        if torch := sys.modules.get("torch"):
            stack.enter_context(torch.inference_mode(False))
            stack.enter_context(torch.enable_grad())
            stack.enter_context(torch.random.fork_rng(devices=[]))
        yield


def call_in_new_thread(function: Callable[[], None]) -> None:
    """Call a function in a new thread, and lend that thread the access to PyTorch while this thread waits for it."""
    with (
        torch_state(),
        ThreadPoolExecutor(1, initializer=setattr, initargs=(_THREAD, "lock", threading.RLock())) as pool,
    ):
        pool.submit(function).result()
