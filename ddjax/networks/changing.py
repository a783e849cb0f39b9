"""Periodic topologies, and the conversion of mixing matrices into a `Network`."""

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import scipy.sparse

from ddjax.errors import InputError
from ddjax.networks.matrices import Dense
from ddjax.networks.network import MixingMatrix, Network, NetworkRound
from ddjax.types import working_dtype


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Cycle(Network):
    """Topology that repeats a fixed sequence of mixing matrices.

    Attributes:
      matrices: the `T` matrices of the cycle, stacked along the first axis of one `Dense` or `Links` (sparse) mixing
        matrix.
      length: length `T` of the cycle.
    """

    matrices: MixingMatrix
    length: int = dataclasses.field(metadata={"static": True})

    changes = True

    @property
    def devices(self) -> int:
        """Number of devices `N`."""
        return self.matrices.devices

    def at_round(self, key: jax.Array, round: jax.Array) -> NetworkRound:
        """Return the matrix of the cycle that is used in this round."""
        matrix = self.matrices.take(round % self.length)
        return NetworkRound(matrix, matrix)

    def sample_matrices(self) -> Sequence[scipy.sparse.csr_array]:
        """Return the mixing matrices of all rounds of the cycle as SciPy sparse arrays."""
        return self.matrices.sample_matrices()

    def sent_by_device(self, counts: np.ndarray) -> np.ndarray:
        """Sum per-link message counts by sender, `[N]`."""
        return self.matrices.sent_by_device(counts)

    def received_by_device(self, counts: np.ndarray) -> np.ndarray:
        """Sum per-link message counts by receiver, `[N]`."""
        return self.matrices.received_by_device(counts)

    def ends(self, counts: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the receivers and senders of the links that carried messages."""
        return self.matrices.ends(counts)


def as_network(network: Any) -> Network:
    """Convert a topology or mixing matrix to a `Network` whose JAX arrays have the simulation's float precision.

    Args:
      network: a `Network`, a mixing matrix `[N, N]`, or a sequence `[T, N, N]` of mixing matrices that repeats every
        `T` rounds.

    Raises:
      InputError: if `network` has another type or shape.

    Examples:
      >>> from ddjax.networks import as_network
      >>> as_network([[0.5, 0.5], [0.5, 0.5]]).devices
      2
      >>> as_network([[[0, 1], [1, 0]], [[1, 0], [0, 1]]]).length  # two matrices in turn
      2
    """
    if not isinstance(network, Network):
        try:
            stack = jnp.asarray(network, float)
        except TypeError, ValueError:
            raise InputError(
                "a network must be a networks.Network, such as build_topology(…).network, or a mixing matrix; got a "
                f"{type(network).__name__}"
            ) from None
        if stack.ndim not in (2, 3) or stack.shape[-1] != stack.shape[-2]:
            raise InputError(
                f"a mixing matrix must be square: [N, N], or [T, N, N] for a cycle; got shape {list(stack.shape)}"
            )
        network = Cycle(Dense(stack), len(stack)) if stack.ndim == 3 else Dense(stack)

    def cast(leaf: Any) -> jax.Array:
        dtype = jnp.int32 if jnp.issubdtype(jnp.result_type(leaf), jnp.integer) else working_dtype()
        return jnp.asarray(leaf if isinstance(leaf, jax.Array) else np.asarray(leaf, dtype), dtype)

    return jax.tree.map(cast, network)
