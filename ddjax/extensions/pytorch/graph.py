"""Graphs of JAX operations converted from PyTorch models, and the Flax module that runs these graphs."""

import dataclasses
import functools
import hashlib
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax import lax

from ddjax.backend.eager import abstract_key
from ddjax.errors import InputError
from ddjax.extensions.pytorch.layers import Tools, with_channels_last
from ddjax.extensions.pytorch.start import Start
from ddjax.extensions.pytorch.steps import Step, Value, to_working_dtype
from ddjax.extensions.pytorch.values import ChannelsLast, to_torch_order
from ddjax.models.converted import ConvertedModule
from ddjax.models.layers import select_last_token
from ddjax.types import working_dtype

_OUTPUTS_FIRST = {"Linear", "_ConvNd", "MultiheadAttention", "RNNBase", "RNNCellBase"}  # PyTorch's base classes


class Graph(NamedTuple):
    """Forward pass of a PyTorch module in either training or evaluation mode, as a list of JAX operations.

    Every value in the computation (input, parameter, constant or intermediate result) is identified by a number.

    Attributes:
      names: name in PyTorch's `state_dict` of each parameter or running statistic, keyed by the number of its value.
      constants: array of each constant, keyed by the number of its value.
      input: number that identifies the input batch.
      steps: the operations, in order.
      output: reference to the value that the graph returns.
      updates: reference to the updated value of each running statistic, keyed by the statistic's name.
      position: index of the graph's output among all the outputs that the PyTorch module returns.
      batch_sizes: the batch sizes for which this graph is valid.
      layers: names of the submodules that the forward pass calls.
    """

    names: dict[int, str]
    constants: dict[int, np.ndarray]
    input: int
    steps: list[Step]
    output: Value
    updates: dict[str, Value]
    position: int = 0
    batch_sizes: range = range(2**31)
    layers: frozenset[str] = frozenset()

    def run(self, state: Mapping[str, jax.Array], x: Any, tools: Tools) -> tuple[jax.Array, dict[str, jax.Array]]:
        """Run the graph on inputs `x`, and return its output and the updated running statistics."""
        values = self.compute_values(state, x, tools)
        return to_torch_order(values[self.output.number]), {
            n: to_torch_order(values[v.number]) for n, v in self.updates.items()
        }

    def compute_values(self, state: Mapping[str, jax.Array], x: Any, tools: Tools) -> dict[int, Any]:
        """Run the graph, and return all inputs and intermediate results in a dict that is keyed by their numbers."""
        values: dict[int, Any] = {number: state[name] for number, name in self.names.items()}
        values |= {number: to_working_dtype(constant) for number, constant in self.constants.items()}
        values[self.input] = x
        for step in self.steps:
            values[step.result.number] = step.run(lambda place: values[place.number], tools)
        return values


@dataclasses.dataclass(frozen=True, eq=False)  # a Flax module compares its static parts
class Network:
    """PyTorch module converted to JAX: its initialization, its graphs of operations and its frozen parameters.

    Attributes:
      start: recorded procedure that initializes the parameters and running statistics at random.
      statistics: names of the tensors that belong to a device's model but get no gradient, such as running statistics.
      training: graph of the forward pass in training mode.
      evaluation: graph of the forward pass in evaluation mode.
      frozen: the parameters that never change, such as pretrained ones, by name. All devices share them.
      draws: whether training draws random numbers, as in Dropout.
      shape: shape to which each example is reshaped for the module, such as `[C, L]`; `None` for images.
      export_again: function `(training, B) → Graph` that exports the module for another batch size `B`. It is needed if
        the graph depends on the batch size, for example because the module calls `len(x)`.
      check_token_ids: function that raises `InputError` if token ids `[B, L]` are out of range for an embedding.
      layers: maps the name of each submodule to the names of its class and base classes.
    """

    start: Start
    statistics: frozenset[str]
    training: Graph
    evaluation: Graph
    frozen: dict[str, np.ndarray]
    draws: bool = False
    shape: tuple[int, ...] | None = None
    export_again: Callable[[bool, int], Graph] | None = None
    check_token_ids: Callable[[np.ndarray], object] = lambda ids: None
    layers: Mapping[str, tuple[str, ...]] = dataclasses.field(default_factory=dict)

    def select_graph(self, trains: bool, batch_size: int) -> Graph:
        """Return a graph that is valid for `batch_size`: for training if `trains` is true, otherwise for evaluation."""
        graph = self.training if trains else self.evaluation
        return (
            graph if batch_size in graph.batch_sizes or not self.export_again else self.export_again(trains, batch_size)
        )

    def arrange_inputs(self, x: jax.Array) -> Any:
        """Give inputs the axes that PyTorch expects: images `[B, H, W]` and `[B, H, W, C]` become `[B, C, H, W]`."""
        if self.shape:
            return x.reshape(len(x), *self.shape)
        if x.ndim < 3:
            return x
        return ChannelsLast(x[..., None] if x.ndim == 3 else x)

    def run(self, trains: bool, state: Mapping[str, jax.Array], x: jax.Array, tools: Tools) -> tuple:
        """Run the model, and return its output and the updated running statistics.

        The model runs in training mode if `trains` is true, and in evaluation mode otherwise.
        """
        graph = self.select_graph(trains, len(x))
        return graph.run({**state, **_shared_frozen_parameters(self, working_dtype())}, self.arrange_inputs(x), tools)

    @functools.cached_property
    def digest(self) -> str:
        """Hash of the frozen parameters, checked when a trained model is loaded; empty if no parameter is frozen."""
        checksum = hashlib.blake2b(digest_size=8)
        for name, array in sorted(self.frozen.items()):
            checksum.update(f"{name} {array.shape} {array.dtype}".encode())
            checksum.update(np.ascontiguousarray(array).data)
        return checksum.hexdigest() if self.frozen else ""

    def examined(self, example: jax.ShapeDtypeStruct) -> Network:
        """Trace the training and evaluation graphs, and return a copy of this object with `draws` set.

        `draws` says whether training uses random numbers. Raise `InputError` if a graph cannot run, or if evaluation
        uses random numbers.
        """
        state = jax.eval_shape(self.start.draw, abstract_key())
        keys: list[jax.Array] = []

        def key() -> jax.Array:
            keys.append(jax.random.key(0))
            return keys[-1]

        tools = Tools(with_channels_last(lax.conv_general_dilated), key)
        jax.eval_shape(lambda state, x: self.run(False, state, x, tools), state, example)
        if keys:
            raise InputError("the model draws random numbers in evaluation mode, so its predictions would be random")
        jax.eval_shape(lambda state, x: self.run(True, state, x, tools), state, example)
        return dataclasses.replace(self, draws=bool(keys))


@functools.lru_cache(maxsize=8)
def _shared_frozen_parameters(network: Network, dtype: np.dtype) -> dict[str, jax.Array]:
    """Return the frozen parameters as JAX arrays; the result is cached, so that memory holds only one copy."""
    with jax.ensure_compile_time_eval():
        return {name: jnp.asarray(array, dtype) for name, array in network.frozen.items()}


class _Part(nnx.Module):
    """Container for the parameters of one PyTorch submodule, so that they keep their PyTorch names in Flax."""


class TorchModule(ConvertedModule):
    """Flax module that runs a model converted from PyTorch. It maps inputs `[B, …]` to outputs `[B, K]`.

    The parameters have the same names and shapes as in PyTorch. Images have channels last, as everywhere in ddjax.
    """

    def __init__(self, network: Network, rngs: nnx.Rngs):
        for name, value in network.start.draw(rngs.params()).items():
            *path, last = name.split(".")
            part: nnx.Module = self
            for step in path:
                if not hasattr(part, step):
                    setattr(part, step, _Part())
                part = getattr(part, step)
            setattr(part, last, (nnx.BatchStat if name in network.statistics else nnx.Param)(value))
        self._network, self.deterministic = network, False
        self.conv_general_dilated = lax.conv_general_dilated
        if network.draws:
            self._chance = rngs.dropout.fork()

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map inputs `[B, …]` to outputs `[B, K]`."""
        variables = {name: self._variable(name) for name in self._network.start.tensors}
        tools = Tools(with_channels_last(self.conv_general_dilated), lambda: self._chance())
        state = {name: variable[...] for name, variable in variables.items()}
        out, updates = self._network.run(not self.deterministic, state, x, tools)
        for name, value in updates.items():
            variables[name][...] = value
        return out

    @property
    def frozen(self) -> str:
        """Hash of the frozen parameters; see `Network.digest`."""
        return self._network.digest

    @property
    def layer_classes(self) -> Mapping[str, tuple[str, ...]]:
        """See `Network.layers`."""
        return self._network.layers

    @property
    def flax_axes(self) -> Mapping[str, tuple[int, ...]]:
        """Flax's kernels end with the axes `[in, out]`, with which PyTorch's begin in one or the other order."""
        axes = {}
        for name in self._network.start.tensors:
            classes = {*self.layer_classes.get(name.rpartition(".")[0], ())}
            rank = len(self._variable(name).shape)
            if "_ConvTransposeNd" in classes and rank > 2:
                axes[name] = *range(2, rank), 0, 1
            elif classes & _OUTPUTS_FIRST and rank >= 2 and "weight" in name.rpartition(".")[2]:
                axes[name] = *range(2, rank), 1, 0
        return axes

    @property
    def example_shape(self) -> tuple[int, ...] | None:
        """See `Network.shape`."""
        return self._network.shape

    def _variable(self, name: str) -> nnx.Variable:
        part: Any = self
        for step in name.split("."):
            part = getattr(part, step)
        return part


class CausalTorchModule(TorchModule):
    """Converted model that maps token ids `[B, L]` to next-token outputs `[B, L, K]`, one per position."""

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map token ids `[B, L]` to logits `[B, K]` that predict the token following the end of each text."""
        return select_last_token(self.at_each_token(x), x)

    def at_each_token(self, x: jax.Array) -> jax.Array:
        """Map token ids `[B, L]` to logits `[B, L, K]` that predict the next token at each position."""
        return super().__call__(x)
