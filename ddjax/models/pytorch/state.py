"""Exclusive access to PyTorch's global state, which the conversion of a module changes."""

import contextlib
import sys
import threading
from collections.abc import Iterator

_LOCK = threading.RLock()


@contextlib.contextmanager
def torch_state() -> Iterator[None]:
    """Use PyTorch in one thread at a time, with gradients enabled, and leave its random generator as it was.

    The context does not import PyTorch.
    """
    with _LOCK, contextlib.ExitStack() as stack:
        if torch := sys.modules.get("torch"):
            stack.enter_context(torch.inference_mode(False))
            stack.enter_context(torch.enable_grad())
            stack.enter_context(torch.random.fork_rng(devices=[]))
        yield
