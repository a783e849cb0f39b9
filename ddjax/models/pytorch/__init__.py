"""Conversion of PyTorch models into Flax modules.

`export`, `tracing` and `recorder` turn a PyTorch module into programs (lists of JAX operations), and `verification`
checks that the programs compute the same results as the module. `cache` stores the programs under a hash of the
module's computation, which `fingerprint` provides. `graph` runs the programs in JAX, and does not import PyTorch.
"""

from ddjax.models.pytorch import operations, pooling, recurrent, resizing
from ddjax.models.pytorch.graph import CausalTorchModule, Network, TorchModule

__all__ = ["CausalTorchModule", "Network", "TorchModule", "operations", "pooling", "recurrent", "resizing"]
