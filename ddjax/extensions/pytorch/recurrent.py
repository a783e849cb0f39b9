"""PyTorch's recurrent layers, in JAX."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from ddjax.extensions.pytorch.layers import Tools, dropout, with_tools
from ddjax.extensions.pytorch.values import register_operation, to_torch_order


def _lstm_cell(state: tuple, inputs: jax.Array, outputs: jax.Array) -> tuple[jax.Array, ...]:
    input_gate, forget_gate, new, output_gate = jnp.split(inputs + outputs, 4, axis=-1)
    cell = jax.nn.sigmoid(forget_gate) * state[1] + jax.nn.sigmoid(input_gate) * jnp.tanh(new)
    return jax.nn.sigmoid(output_gate) * jnp.tanh(cell), cell


def _gru_cell(state: tuple, inputs: jax.Array, outputs: jax.Array) -> tuple[jax.Array, ...]:
    (reset, keep, new), (old_reset, old_keep, old_new) = (jnp.split(part, 3, axis=-1) for part in (inputs, outputs))
    keep = jax.nn.sigmoid(keep + old_keep)
    return ((1 - keep) * jnp.tanh(new + jax.nn.sigmoid(reset + old_reset) * old_new) + keep * state[0],)


def _elman_cell(activation: Callable, state: tuple, inputs: jax.Array, outputs: jax.Array) -> tuple[jax.Array, ...]:
    return (activation(inputs + outputs),)


def _run_layers(
    cell: Callable,
    tools: Tools,
    x: Any,
    start: Any,
    weights: Sequence[jax.Array],
    biased: bool,
    layers: int,
    rate: float,
    train: bool,
    bidirectional: bool,
    batch_first: bool,
    present: jax.Array | None = None,
) -> tuple[jax.Array, ...]:
    """Run all stacked layers of an RNN, GRU or LSTM over the sequences `x`.

    `present` `[L, B]` is false at padded positions. There, the hidden state is unchanged and the output is 0.
    """
    x = jnp.swapaxes(to_torch_order(x), 0, 1) if batch_first else to_torch_order(x)
    starts = to_torch_order(start if isinstance(start, list) else [start])
    directions = 2 if bidirectional else 1
    size = 4 if biased else 2
    if len(weights) != layers * directions * size:
        raise NotImplementedError("a recurrent layer with a projection (proj_size)")
    parts = iter([weights[at : at + size] for at in range(0, len(weights), size)])
    ends = []
    for layer in range(layers):
        results: list[jax.Array] = []
        for direction in range(directions):
            input_weight, hidden_weight, *biases = next(parts)
            first = tuple(state[layer * directions + direction] for state in starts)

            def step(
                state: tuple, position: tuple, hidden_weight=hidden_weight, shift=biases[1] if biased else 0
            ) -> tuple:
                inputs, mask = position
                new = cell(state, inputs, state[0] @ hidden_weight.T + shift)
                if mask is None:
                    return new, new[0]
                return jax.tree.map(partial(jnp.where, mask[:, None]), new, state), jnp.where(mask[:, None], new[0], 0)

            inputs = x @ input_weight.T + (biases[0] if biased else 0)
            scanned: Any = lax.scan(step, first, (inputs, present), reverse=direction == 1)
            ends.append(scanned[0])
            results.append(scanned[1])
        x = jnp.concatenate(results, -1)
        x = x if layer == layers - 1 else dropout(tools, x, rate, train)
    return jnp.swapaxes(x, 0, 1) if batch_first else x, *map(jnp.stack, zip(*ends, strict=True))


_CELLS: dict[str, Callable] = {
    "lstm": _lstm_cell,
    "gru": _gru_cell,
    "rnn_tanh": partial(_elman_cell, jnp.tanh),
    "rnn_relu": partial(_elman_cell, jax.nn.relu),
}
for _name, _cell in _CELLS.items():
    register_operation(f"{_name}.input")(with_tools(partial(_run_layers, _cell)))


@register_operation("ddjax.recurrent.default")
@with_tools
def _layers_of_kind(tools: Tools, kind: str, *arguments: Any) -> tuple[jax.Array, ...]:
    return _run_layers(_CELLS[kind], tools, *arguments)
