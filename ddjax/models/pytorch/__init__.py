"""Models written in PyTorch, as Flax modules.

`export`, `tracing` and `recorder` turn a PyTorch module into programs, and `verification` compares these with the
module. `cache` stores them under the module's `fingerprint`. `graph` runs the programs in JAX,
and does not import PyTorch.
"""

from ddjax.models.pytorch import operations, pooling, recurrent, resizing
from ddjax.models.pytorch.graph import CausalTorchModule, Network, TorchModule

__all__ = ["CausalTorchModule", "Network", "TorchModule", "operations", "pooling", "recurrent", "resizing"]
