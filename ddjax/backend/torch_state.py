"""Recognition of PyTorch's modules, and exclusive access to its global state; neither imports PyTorch."""

import contextlib
import sys
from collections.abc import Iterator
from typing import Any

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


def is_torch(source: Any) -> bool:
    """Return whether `source` is a PyTorch module or a class of such modules; PyTorch need not be installed."""
    torch = sys.modules.get("torch")
    kind = source if isinstance(source, type) else type(source)
    return torch is not None and issubclass(kind, torch.nn.Module)
