"""Conversion of PyTorch models into Flax modules.

The submodules `export`, `tracing` and `recorder` turn a PyTorch module into graphs of JAX operations, and
`verification` checks that the graphs compute the same results as the module. `fingerprint` hashes the module's
computation, and `cache` stores the graphs under that hash. `graph` runs the graphs in JAX, and does not import PyTorch.
"""

from ddjax.extensions.pytorch import operations, pooling, recurrent, resizing
from ddjax.extensions.pytorch.graph import CausalTorchModule, Network, TorchModule

__all__ = ["CausalTorchModule", "Network", "TorchModule", "operations", "pooling", "recurrent", "resizing"]
