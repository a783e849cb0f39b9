"""Helpers to call PyTorch modules without side effects, and to trace constructs that `torch.export` would lose.

`torch.export` records only the forward pass. It drops `torch.no_grad()` and the `backward` of an `autograd.Function`,
and it cannot trace packed sequences, whose shapes depend on the data. `make_traceable` turns these three constructs
into operations of the graph.
"""

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import torch
from torch.nn.utils.rnn import PackedSequence
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only

# Before PyTorch 2.14, `Function.apply` calls `apply` of this class, even if it was kept under another name.
_FUNCTION_BASE: Any = torch.autograd.Function.__mro__[1]


@contextlib.contextmanager
def in_mode(module: torch.nn.Module, training: bool) -> Iterator[None]:
    """Put a module into training or evaluation mode for the duration of a `with` block.

    The module's attributes are restored afterwards, because the user may still need the module.
    """
    attributes = {part: dict(vars(part)) for part in module.modules()}
    try:
        module.train(training)
        yield
    finally:
        module.train(attributes[module]["training"])  # some modules change their weights with the mode
        for part, before in attributes.items():
            vars(part).clear()
            vars(part).update(before)


def changes_first_argument(function: Callable, options: dict[str, Any]) -> bool:
    """Return whether a function of PyTorch works in place."""
    name = getattr(function, "__name__", "")
    special = name in ("__setitem__", "__set__", "__iadd__", "__isub__", "__imul__", "__itruediv__", "__ipow__")
    return special or (name.endswith("_") and not name.endswith("__")) or bool(options.get("inplace"))


@torch.library.custom_op("ddjax::cotangent", mutates_args=())
def _cotangent(output: torch.Tensor) -> torch.Tensor:
    """Return a placeholder that stands for the gradient with respect to `output` in the traced graph."""
    return torch.zeros_like(output)


@torch.library.custom_op("ddjax::custom_gradient", mutates_args=())
def _custom_gradient(
    outputs: list[torch.Tensor],
    cotangents: list[torch.Tensor],
    inputs: list[torch.Tensor],
    gradients: list[torch.Tensor],
) -> list[torch.Tensor]:
    """Record a custom backward pass as a node of the traced graph, and return copies of `outputs`.

    `cotangents` stand for the gradients with respect to `outputs`. From them, the backward pass has computed
    `gradients`, the gradients with respect to `inputs`.
    """
    return [output.clone() for output in outputs]


_cotangent.register_fake(torch.empty_like)
_custom_gradient.register_fake(lambda outputs, *arguments: [torch.empty_like(output) for output in outputs])
COTANGENT, CUSTOM_GRADIENT = torch.ops.ddjax.cotangent.default, torch.ops.ddjax.custom_gradient.default


class _Context(torch.autograd.function.FunctionCtx):
    """Stand-in for the `ctx` argument that `forward` and `backward` of an `autograd.Function` receive."""

    def __init__(self, arguments: tuple):
        self.needs_input_grad = tuple(getattr(argument, "requires_grad", False) for argument in arguments)
        self.to_save = ()

    @property
    def saved_tensors(self) -> tuple:
        """The tensors that were passed to `save_for_backward`."""
        return self.to_save

    saved_variables = saved_tensors


def _trace_function(function: Any, *arguments: Any) -> Any:
    """Stand in for `apply` of an `autograd.Function`, calling `forward` and `backward` so that both are traced."""
    if function.__module__.startswith("torch._library"):  # wraps an operation such as `_custom_gradient`
        return super(_FUNCTION_BASE, function).apply(*arguments)
    context = _Context(arguments)
    if function.__name__ == "CheckpointFunction":  # only saves memory, and its `backward` calls autograd
        return arguments[0](*arguments[2:])
    with torch.no_grad():
        setup_context = vars(function).get("_ddjax_setup_context", function.setup_context)
        if setup_context is torch.autograd.Function.setup_context:
            result = function.forward(context, *arguments)
        else:
            result = function.forward(*arguments)
            setup_context(context, arguments, result)
    if not (torch.is_grad_enabled() and any(context.needs_input_grad)):
        return tree_map_only(torch.Tensor, torch.detach, result)
    results = [*result] if isinstance(result, tuple) else [result]
    positions = [n for n, part in enumerate(results) if isinstance(part, torch.Tensor) and part.is_floating_point()]
    with torch.no_grad():
        cotangents = {position: _cotangent(results[position]) for position in positions}
        # Copies, because `backward` may change its arguments in place.
        gradients = function.backward(
            context, *(cotangents[n].clone() if n in positions else None for n in range(len(results)))
        )
    pairs = zip(arguments, gradients if isinstance(gradients, tuple) else [gradients], strict=False)
    trained = [(x, g.sum_to_size(x.shape)) for x, g in pairs if getattr(x, "requires_grad", False) and g is not None]
    outputs = _custom_gradient(
        [results[n] for n in positions], [*cotangents.values()], [x for x, _ in trained], [g for _, g in trained]
    )
    for position, output in zip(positions, outputs, strict=True):
        results[position] = output
    return tuple(results) if isinstance(result, tuple) else results[0]


def _list_subclasses(kind: Any) -> set[Any]:
    return {subclass for child in kind.__subclasses__() for subclass in (child, *_list_subclasses(child))}


def _redirect_forward(function: Any, forward: Callable, *arguments: Any) -> Any:
    """Stand in for `forward`, and trace the whole function if PyTorch's own `apply` is the caller."""
    context = arguments[0]
    if not isinstance(context, torch.autograd.function.BackwardCFunction):
        return forward(*arguments)
    with torch.set_grad_enabled(bool(context.next_functions)):
        return _trace_function(function, *arguments[1:])


@contextlib.contextmanager
def _tracing_functions() -> Iterator[None]:
    """Send the calls of every `autograd.Function` to `_trace_function`.

    Since PyTorch 2.14, `apply` is compiled code, and a reference such as `binarize = Sign.apply` cannot be redirected.
    Such a call is therefore caught when it reaches `forward`.
    """
    base = torch.autograd.Function
    compiled = inspect.isbuiltin(base.apply)
    patches: list[Any] = [
        mock.patch.object(base if compiled else _FUNCTION_BASE, "apply", classmethod(_trace_function))
    ]
    patches += [
        mock.patch.multiple(
            function,
            create=True,
            forward=staticmethod(functools.partial(_redirect_forward, function, function.forward)),
            setup_context=staticmethod(base.setup_context),  # so that `forward` always gets the context
            _ddjax_setup_context=function.setup_context,
        )
        for function in _list_subclasses(base)
        if compiled and not function.__module__.startswith("torch.")
    ]
    with contextlib.ExitStack() as stack:
        for patch in patches:
            stack.enter_context(patch)
        yield


class _DetachWithoutGradients(TorchFunctionMode):
    """Detaches the tensors that are read under `torch.no_grad()` or through `Tensor.data`."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run a PyTorch function, detaching the tensors through which no gradient may flow."""
        kwargs = kwargs or {}
        if function == torch.Tensor.data.__get__:  # type: ignore[attr-defined]
            return args[0].detach()
        if function == torch.Tensor.data.__set__:  # type: ignore[attr-defined]
            raise NotImplementedError("an assignment to .data cannot be converted; compute a new tensor instead")
        if not torch.is_grad_enabled() and getattr(function, "__name__", "") != "__get__":
            written = int(changes_first_argument(function, kwargs))
            read, kwargs = tree_map_only(
                torch.Tensor, lambda x: x.detach() if x.requires_grad else x, (args[written:], kwargs)
            )
            args = (*args[:written], *read)
        return function(*args, **kwargs)


@torch.library.custom_op("ddjax::recurrent", mutates_args=())
def _recurrent(
    kind: str,
    x: torch.Tensor,
    start: list[torch.Tensor],
    weights: list[torch.Tensor],
    biased: bool,
    layers: int,
    rate: float,
    training: bool,
    bidirectional: bool,
    batch_first: bool,
    present: torch.Tensor | None,
) -> list[torch.Tensor]:
    """Stand for a whole recurrent layer as one node of the traced graph, which PyTorch would otherwise unroll.

    The node returns the layer's outputs and its final hidden states.
    """
    raise NotImplementedError


@_recurrent.register_fake
def _recurrent_shapes(kind: str, x: torch.Tensor, start: list[torch.Tensor], *arguments: Any) -> list[torch.Tensor]:
    *_, bidirectional, _, _ = arguments
    return [x.new_empty(*x.shape[:2], start[0].shape[2] * (1 + bidirectional)), *map(torch.empty_like, start)]


class _KeepPadding(TorchFunctionMode):
    """Keeps sequences padded when a module packs them, so that tensor shapes do not depend on the data.

    The resulting `PackedSequence` holds the padded batch `[L, B, …]` as its data, and a mask `[L, B]` in place of its
    `batch_sizes`.
    """

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run a PyTorch function, but keep sequences padded if the function would pack them."""
        if function is torch._pack_padded_sequence:
            x, lengths, batch_first = args
            x = x.transpose(0, 1) if batch_first else x
            return x, torch.arange(x.shape[0])[:, None] < lengths
        if function is torch._pad_packed_sequence:
            x, present, batch_first, fill, length = args
            x = torch.where(present.reshape(*present.shape, *[1] * (x.ndim - 2)), x, fill)
            x = torch.cat([x, x.new_full((length - x.shape[0], *x.shape[1:]), fill)])
            return x.transpose(0, 1) if batch_first else x, present.sum(0)
        return function(*args, **(kwargs or {}))


def _recurrent_forward(layer: Any, input: Any, hx: Any = None) -> tuple:
    """Stand in for `forward` of an RNN, GRU or LSTM, so that the layer is traced as a single node.

    `input` may be a `PackedSequence` that holds a padded batch and a mask (see `_KeepPadding`).
    """
    packed = isinstance(input, PackedSequence)
    x, present, order, inverse = input if packed else (input, None, None, None)
    if x.ndim != 3 or layer.proj_size:
        return type(layer).forward(layer, input, hx)
    kind = layer.mode.lower()
    batch_first = layer.batch_first and not packed
    if hx is None:
        directions = 2 if layer.bidirectional else 1
        batch_size = x.shape[0 if batch_first else 1]
        zeros = x.new_zeros((layer.num_layers * directions, batch_size, layer.hidden_size))
        start = [zeros, zeros] if kind == "lstm" else [zeros]
    else:
        start = tree_leaves(layer.permute_hidden(hx, order))
    weights = [weight for part in layer.all_weights for weight in part]
    options = layer.bias, layer.num_layers, layer.dropout, layer.training, layer.bidirectional, batch_first
    outputs, *last = _recurrent(kind, x, start, weights, *options, present)
    states = layer.permute_hidden(tuple(last) if kind == "lstm" else last[0], inverse)
    return PackedSequence(outputs, present, order, inverse) if packed else outputs, states


def make_traceable(module: torch.nn.Module) -> None:
    """Replace `forward` of a module and of its recurrent layers with versions that `torch.export` can trace.

    Call this inside a `with in_mode(…)` block, which restores the original methods at its end.
    """
    for part in module.modules():
        if type(part).forward in (torch.nn.RNN.forward, torch.nn.GRU.forward, torch.nn.LSTM.forward):
            part.forward = functools.partial(_recurrent_forward, part)
    forward = module.forward

    def traced(x: torch.Tensor) -> Any:
        with _tracing_functions(), torch.enable_grad(), _DetachWithoutGradients(), _KeepPadding():
            return forward(x)

    module.forward = traced
