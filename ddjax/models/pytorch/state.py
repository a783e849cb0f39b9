"""Exclusive access to PyTorch's global state, which the conversion of a module changes."""

import contextlib
import sys
from collections.abc import Iterator

from ddjax.backend.exclusive import run_exclusively


@contextlib.contextmanager
def torch_state() -> Iterator[None]:
    """Give this thread exclusive access to PyTorch for the duration of a `with` block.

    Gradients are enabled inside the block, and the state of PyTorch's random generator is restored afterwards. The
    context manager does not import PyTorch.
    """
    with run_exclusively(), contextlib.ExitStack() as stack:
        if torch := sys.modules.get("torch"):
            stack.enter_context(torch.inference_mode(False))
            stack.enter_context(torch.enable_grad())
            stack.enter_context(torch.random.fork_rng(devices=[]))
        yield
