"""Models written in PyTorch, as Flax modules.

`export`, `tracing` and `recorder` turn a PyTorch module into programs (lists of JAX operations), and `verification`
compares the programs with the module. `cache` stores the programs under the module's `fingerprint`. `graph` runs the
programs in JAX, and does not import PyTorch.
"""

from ddjax.models.pytorch import operations, pooling, recurrent, resizing
from ddjax.models.pytorch.graph import CausalTorchModule, Network, TorchModule

__all__ = ["CausalTorchModule", "Network", "TorchModule", "operations", "pooling", "recurrent", "resizing"]
