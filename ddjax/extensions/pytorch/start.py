"""Random initialization of parameters, recorded from a PyTorch constructor and repeated in JAX."""

import dataclasses
import functools
import itertools
from collections.abc import Callable
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from ddjax.backend.unstable import is_tracer
from ddjax.extensions.pytorch.layers import Tools
from ddjax.extensions.pytorch.steps import Region, Step, to_working_dtype


@dataclasses.dataclass(frozen=True, eq=False)
class Start:
    """Recorded initialization of a module's parameters.

    Attributes:
      sizes: number of elements in each storage (the memory behind a PyTorch tensor), keyed by the storage's id.
      steps: the operations whose results depend on random numbers, in order.
      tensors: location of each tensor in a storage, as a `Region`, keyed by the tensor's name. A tensor that is not
        random, such as a pretrained weight, is given as an array instead.
    """

    sizes: dict[int, int]
    steps: list[Step]
    tensors: dict[str, Region | np.ndarray]

    def draw(self, key: jax.Array) -> dict[str, jax.Array]:
        """Draw all parameters as the constructor does, but with JAX's random numbers."""
        # A run traces its initialization many times, mostly for the shapes.
        drawn = (self._traced_steps if is_tracer(key) else self._run_steps)(key)
        return {n: drawn[n] if n in drawn else to_working_dtype(cast(np.ndarray, t)) for n, t in self.tensors.items()}

    @functools.cached_property
    def _traced_steps(self) -> Callable[[jax.Array], dict[str, jax.Array]]:
        return jax.jit(self._run_steps)

    def _run_steps(self, key: jax.Array) -> dict[str, jax.Array]:
        memory = {storage: jnp.zeros(size) for storage, size in self.sizes.items()}
        # Each call of `fold_in` is a loop to compile, so one call makes the keys of all steps that may need one.
        keys = jax.vmap(jax.random.fold_in, (None, 0))(key, jnp.arange(len(self.steps)))
        count = itertools.count()
        tools = Tools(lax.conv_general_dilated, lambda: keys[next(count)])

        def find(region: Region) -> jax.Array:
            return memory[region.storage][region.places].reshape(region.shape)

        for step in self.steps:
            results = step.run(find, tools)
            for region, result in zip(step.result, results if len(step.result) > 1 else [results], strict=True):
                values = jnp.broadcast_to(result, region.shape).reshape(-1)
                complete = values.size == self.sizes[region.storage] and isinstance(region.places, slice)
                memory[region.storage] = values if complete else memory[region.storage].at[region.places].set(values)
        # Constant matrices stay outside, where a program can take them as arguments.
        return {
            name: find(tensor) if isinstance(tensor, Region) else to_working_dtype(tensor)
            for name, tensor in self.tensors.items()
            if isinstance(tensor, Region) or tensor.ndim < 2
        }
