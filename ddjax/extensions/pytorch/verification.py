"""Comparison of a converted model with the PyTorch module from which it came.

Both models run on one small batch. They run in float64, so that rounding errors, whether accumulated in a deep model or
amplified at the kink of a ReLU, are not mistaken for conversion errors. Both models get the same constants in place of
random numbers.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import torch
from torch.nn.utils.rnn import PackedSequence
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

from ddjax.backend.exclusive import call_in_new_thread
from ddjax.backend.mistakes import allow_rank_promotion
from ddjax.backend.torch_state import torch_state
from ddjax.errors import InputError
from ddjax.extensions.pytorch.graph import Network
from ddjax.extensions.pytorch.layers import Tools, with_channels_last
from ddjax.extensions.pytorch.steps import Value
from ddjax.extensions.pytorch.tracing import changes_first_argument, in_mode
from ddjax.extensions.pytorch.translation import name_of
from ddjax.extensions.pytorch.values import to_torch_order
from ddjax.models.convolution import conv_general_dilated

# Relative error of a tensor in the Euclidean norm. Float32 is only for modules that fail in float64.
_TOLERANCES = {torch.float64: 1e-5, torch.float32: 2e-2}
_DRAW = 0.75  # stands for each uniform or normal random number; dropout and stochastic depth keep everything
_LARGE = 10**7  # models with at least this many parameters get a batch of two, not four


class _Results(NamedTuple):
    """Results to compare: the outputs in evaluation and training mode, the running statistics and the gradients."""

    evaluation: Any
    training: Any
    statistics: dict[str, Any]
    gradients: dict[str, Any]


class _FixedTools(Tools):
    """`Tools` that return constants in place of random numbers, matching those that `_FixedDraws` gives PyTorch."""

    def uniform(self, shape: Sequence[int], low: float = 0, high: float = 1) -> jax.Array:
        return jnp.full(shape, low + _DRAW * (high - low))

    def normal(self, shape: Sequence[int]) -> jax.Array:
        return jnp.full(shape, _DRAW)

    def bernoulli(self, shape: Sequence[int], rate: Any) -> jax.Array:
        return jnp.broadcast_to(rate > 0, shape)


# On a CPU, XLA's own convolution is 20 times slower in float64 than ddjax's.
_TOOLS = _FixedTools(with_channels_last(conv_general_dilated), lambda: jax.random.key(0))


class _FixedDraws(TorchDispatchMode):
    """Replaces PyTorch's random numbers by constants."""

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run a PyTorch operation, using constants in place of any random numbers that it would draw."""
        result = function(*args, **(kwargs or {}))
        if torch.Tag.nondeterministic_seeded not in function.tags:
            return result
        values = {argument.name: argument.default_value for argument in function._schema.arguments}
        values |= dict(zip(values, args, strict=False)) | (kwargs or {})
        match name_of(function).partition(".")[0]:
            case "rand" | "rand_like" | "randn" | "randn_like":
                result.fill_(_DRAW)
            case "uniform":
                result.fill_(values["from"] + _DRAW * (values["to"] - values["from"]))
            case "normal":
                result.copy_(torch.as_tensor(values["mean"] + _DRAW * values["std"], dtype=result.dtype))
            case "bernoulli":
                result.copy_(torch.as_tensor(values.get("p", args[0]) > 0))
        return result


class _FixedSlopes(TorchFunctionMode):
    """Replaces RReLU's random slopes by a constant.

    RReLU saves a tensor for the backward pass before it writes the slopes into it, so a copy of that tensor is garbage.
    """

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run a PyTorch function; RReLU runs in evaluation mode, where it draws nothing."""

        def fix(
            input: Any, lower: float = 1 / 8, upper: float = 1 / 3, training: bool = False, *more: Any, **named: Any
        ) -> Any:
            slope = lower + (_DRAW if training else 0.5) * (upper - lower)
            return function(input, slope, slope, False, *more, **named)

        is_rrelu = function in (torch.nn.functional.rrelu, torch.rrelu)
        return (fix if is_rrelu else function)(*args, **(kwargs or {}))


class _Precision(TorchFunctionMode):
    """Makes a module compute in one dtype, even where it calls `x.float()` or holds constants of another dtype."""

    def __init__(self, dtype: torch.dtype):
        super().__init__()
        self.dtype = dtype

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run a PyTorch function in the chosen floating-point dtype."""
        if function in (torch.Tensor.float, torch.Tensor.half, torch.Tensor.bfloat16, torch.Tensor.double):
            return args[0].to(self.dtype)
        written = int(changes_first_argument(function, kwargs or {}))
        read, kwargs = tree_map(self.cast, (args[written:], kwargs or {}), is_leaf=lambda x: isinstance(x, torch.Size))
        return function(*args[:written], *read, **kwargs)

    def cast(self, value: Any) -> Any:
        """Cast a floating-point tensor to the chosen dtype, or replace a floating-point dtype by the chosen one."""
        if isinstance(value, torch.Tensor) and value.is_floating_point():
            return value.to(self.dtype)
        return self.dtype if isinstance(value, torch.dtype) and value.is_floating_point else value


class _Comparison:
    """Runs a PyTorch module and its JAX conversion with the same parameters and inputs, to compare their results."""

    def __init__(self, network: Network, module: torch.nn.Module, x: np.ndarray, dtype: torch.dtype):
        self.network, self.module, self.x, self.dtype = network, module, x, dtype
        self.graphs = {training: network.select_graph(training, len(x)) for training in (False, True)}
        rng = np.random.default_rng(0)
        self.state: dict[str, np.ndarray] = {}
        self.trained = network.start.tensors.keys() - network.statistics
        for name, tensor in [*module.named_parameters(), *module.named_buffers()]:
            if name in network.start.tensors or name in network.frozen:
                value = self.state[name] = tensor.detach().to("cpu", torch.float64, copy=True).numpy()
                if name in self.trained and not value.any():  # zeros, as in LoRA, would hide the layers before them
                    value += rng.uniform(0, 0.05, value.shape)

    @staticmethod
    def _loss_weights(shape: Sequence[int]) -> np.ndarray:
        return np.random.default_rng(0).normal(size=shape)

    def _call_module(self, training: bool, dtype: torch.dtype) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Return the module's output, and the tensors that replaced its parameters and buffers in the call."""
        precision = _Precision(dtype)
        default_dtype = torch.get_default_dtype()
        tensors = {name: precision.cast(tensor.detach().clone()) for name, tensor in self.module.named_buffers()}
        for name, value in self.state.items():
            tensor = torch.from_numpy(value).to(dtype, copy=name in tensors)
            tensors[name] = tensor.requires_grad_(training and name in self.trained)
        x = precision.cast(torch.tensor(self.x))
        # Copies of saved tensors allow changes in place that ddjax can differentiate, but PyTorch usually cannot.
        copies = torch.autograd.graph.saved_tensors_hooks(lambda tensor: tensor.detach().clone(), lambda tensor: tensor)
        saving = copies if dtype == torch.float32 else contextlib.nullcontext()
        torch.set_default_dtype(dtype)
        try:
            with (
                in_mode(self.module, training),
                torch.random.fork_rng(devices=[]),
                saving,
                _FixedDraws(),
                _FixedSlopes(),
                precision,
            ):
                outputs = torch.func.functional_call(self.module, tensors, (x,))
        finally:
            torch.set_default_dtype(default_dtype)
        return tree_leaves(outputs)[self.graphs[training].position], tensors

    def run_pytorch(self, dtype: torch.dtype) -> _Results:
        """Compute the outputs, running statistics and gradients with the original PyTorch module."""
        evaluation = self._call_module(False, dtype)[0]
        training, tensors = self._call_module(True, dtype)
        if training.requires_grad:
            training.backward(torch.from_numpy(self._loss_weights(training.shape)).to(training.dtype))
        statistics = {name: tensors[name] for name in self.graphs[True].updates}
        gradients = {
            n: torch.zeros_like(tensors[n]) if tensors[n].grad is None else tensors[n].grad for n in self.trained
        }
        return jax.tree.map(lambda x: x.numpy(force=True), _Results(evaluation, training, statistics, gradients))

    def _inputs(self) -> np.ndarray:
        return np.moveaxis(self.x, 1, -1) if self.network.shape is None else self.x

    def run_jax(self, shape: Sequence[int]) -> _Results:
        """Compute the outputs, running statistics and gradients with the JAX model; `shape` is the output shape."""

        def results(state: dict[str, jax.Array], x: jax.Array, weights: jax.Array) -> _Results:
            def run(trained: dict[str, jax.Array], training: bool = True) -> tuple:
                return self.graphs[training].run(state | trained, self.network.arrange_inputs(x), _TOOLS)

            traced: Any = jax.vjp(run, {name: state[name] for name in self.trained}, has_aux=True)
            outputs, backward, statistics = traced
            return _Results(run({}, False)[0], outputs, statistics, backward(weights)[0])

        return jax.tree.map(
            np.asarray, _compile_quickly(results)(self.state, self._inputs(), self._loss_weights(shape))
        )

    def locate_difference(self, training: bool) -> str:
        """Return a phrase that names the layer at which the JAX conversion first departs from PyTorch.

        That is the first submodule whose input or output in PyTorch matches no intermediate value in JAX.
        """
        graph = self.graphs[training]
        seen = []

        def record(place: str) -> Callable:
            def hook(part: torch.nn.Module, *values: Any) -> None:
                first = next(iter(tree_leaves(values[-1])), None)
                packed = isinstance(values[-1], tuple) and any(isinstance(v, PackedSequence) for v in values[-1])
                if isinstance(first, torch.Tensor) and first.is_floating_point() and not packed:
                    seen.append((place, first.detach().clone()))

            return hook

        with contextlib.ExitStack() as hooks:
            for name, part in self.module.named_modules():
                if name and name in graph.layers:
                    layer = f"layer {name!r} ({type(part).__name__})"
                    hooks.enter_context(part.register_forward_pre_hook(record(f"just before {layer}")))
                    hooks.enter_context(part.register_forward_hook(record(f"in {layer}")))
            self._call_module(training, self.dtype)

        def compute(state: dict[str, jax.Array], x: jax.Array) -> list[jax.Array]:
            values = graph.compute_values(state, self.network.arrange_inputs(x), _TOOLS)
            return [
                value for value in jax.tree.leaves(to_torch_order([*values.values()])) if isinstance(value, jax.Array)
            ]

        values = _compile_quickly(compute)(self.state, self._inputs())
        for place, tensor in seen:
            expected = tensor.numpy()
            candidates = (np.asarray(value) for value in values if value.shape == expected.shape)
            if not any(
                _finite_distance(value, expected) <= _TOLERANCES[self.dtype] * _finite_distance(0, expected)
                for value in candidates
            ):
                return place
        return "after the last layer"


def _compile_quickly(function: Callable) -> Callable:
    """Apply `jax.jit` with compiler optimizations turned off, which saves time for a function that runs only once."""
    options = {"xla_backend_optimization_level": 0, "xla_cpu_parallel_codegen_split_count": 1}
    return jax.jit(function, compiler_options=options)


def _finite_distance(got: Any, expected: np.ndarray) -> float:
    """Return the Euclidean distance over the entries in which `expected` is finite."""
    with np.errstate(invalid="ignore"):
        return float(np.linalg.norm(np.where(np.isfinite(expected), got - expected, 0)))


def _find_differences(
    got: _Results, expected: _Results, tolerance: float, rounded: _Results | None = None
) -> Iterator[tuple[str, str, float]]:
    """Yield `(field of _Results, tensor name, relative error)` for each tensor in `got` that differs from `expected`.

    `rounded` holds PyTorch's results in float32. A module such as `nn.RMSNorm` depends on its dtype, so a difference is
    reported only if it exceeds 10 times the distance between `rounded` and `expected`.
    """
    for field, *results in zip(_Results._fields, got, expected, rounded or expected, strict=True):
        ours, exact, rough = (part if isinstance(part, dict) else {"": part} for part in results)
        sizes = {name: _finite_distance(0, value) for name, value in exact.items()}
        floor = 1e-4 * max(sizes.values(), default=0)  # for gradients that are 0, as of a bias before BatchNorm
        for name, size in sizes.items():
            error = _finite_distance(ours[name], exact[name])
            if not (error <= tolerance * (size + floor) or error <= 10 * _finite_distance(rough[name], exact[name])):
                yield field, name, error / max(size, _finite_distance(0, ours[name]), 1e-300)


def _candidate_inputs(module: torch.nn.Module, shape: tuple[int, ...], tokens: bool) -> Iterator[np.ndarray]:
    """Yield random input batches on which to try a module, each from a narrower range of values than the last.

    The later batches serve modules that accept only some inputs, such as positive numbers or small token ids.
    """
    rng = np.random.default_rng(0)
    shape = (4 if sum(parameter.numel() for parameter in module.parameters()) < _LARGE else 2, *shape)
    if not tokens:
        yield from (rng.normal(size=shape), rng.uniform(0, 1, shape))
        return
    for count in (50, 4, 2):
        ids = rng.integers(1, count, shape)
        # Texts of several lengths, in descending order. In the first batch, none fills its row.
        longest = shape[1] - 1 if count == 50 else shape[1]
        lengths = np.linspace(longest, shape[1] / 2, len(ids)).clip(1)
        ids[np.arange(shape[1]) >= lengths[:, None]] = 0
        yield ids
    yield np.ones(shape, int)


def _run_reference(
    network: Network, module: torch.nn.Module, name: str, shape: tuple[int, ...], tokens: bool
) -> tuple[_Comparison, _Results]:
    """Find a random batch that the PyTorch module accepts, and compute the reference results on that batch.

    The module runs in float64, or in float32 if that fails. A batch that gives finite outputs is preferred.
    """
    reference, failure = None, None
    for dtype in (torch.float64, torch.float32):
        for x in _candidate_inputs(module, shape, tokens):
            comparison = _Comparison(network, module, x, dtype)
            try:
                reference = comparison, comparison.run_pytorch(dtype)
            except Exception as error:  # of any type, from the user's code
                failure = error
                continue
            if np.isfinite(reference[1].training).all():
                break
        if reference:
            return reference
    text = " ".join(str(failure).split())[:300]
    raise InputError(f"model {name!r} fails in a training step in PyTorch: {type(failure).__name__}: {text}")


def _verify_against_torch(
    network: Network, module: torch.nn.Module, name: str, shape: tuple[int, ...], tokens: bool
) -> None:
    comparison, expected = _run_reference(network, module, name, shape, tokens)
    got = comparison.run_jax(expected.training.shape)
    tolerance = _TOLERANCES[comparison.dtype]
    if not any(_find_differences(got, expected, tolerance)):
        return
    differences = [*_find_differences(got, expected, tolerance, comparison.run_pytorch(torch.float32))]
    if not differences:
        return
    field, tensor, size = differences[0]
    advice = "write this part with other operations"
    if field == "gradients":
        order = _order_of_use(comparison)
        _, tensor, size = max(differences, key=lambda difference: (order.get(difference[1], -1), difference[1]))
        finding = f"the backward pass first differs at the gradient of {tensor!r}"
        advice = "look for a hook, or a change in place without gradients, in this layer or after it"
    elif field == "statistics":
        finding = f"a training step gives another {tensor!r}"
    else:
        finding = f"the outputs in {field} mode first differ {comparison.locate_difference(field == 'training')}"
        if any("pad_packed_sequence" in step.line for step in network.training.steps):
            advice = "give pad_packed_sequence the argument total_length=x.size(1)"
    amount = f"relative error {size:.2g}" if np.isfinite(size) else "not finite"
    raise InputError(f"model {name!r} cannot be converted: compared with PyTorch, {finding} ({amount}); {advice}")


def _order_of_use(comparison: _Comparison) -> dict[str, int]:
    """Map each parameter's name to the index of the last operation that reads it in the training-mode forward pass."""
    graph = comparison.graphs[True]
    order = {}
    for position, step in enumerate(graph.steps):
        for place in jax.tree.leaves(step.arguments, is_leaf=lambda part: isinstance(part, Value)):
            if isinstance(place, Value) and place.number in graph.names:
                order[graph.names[place.number]] = position
    return order


def verify_conversion(
    network: Network, module: torch.nn.Module, name: str, shape: tuple[int, ...], tokens: bool
) -> None:
    """Check on one small batch that a model converted to JAX computes the same results as the PyTorch module.

    The check covers the outputs in training and evaluation mode, the running statistics and the gradients.

    Args:
      network: result of the conversion.
      module: the original PyTorch module; it is not modified.
      name: name of the model in error messages.
      shape: shape of one example as PyTorch expects it.
      tokens: whether an example consists of token ids.

    Raises:
      InputError: the module fails in PyTorch, or a result differs; the error names the first layer or tensor affected.
    """

    @allow_rank_promotion()
    def verify() -> None:
        try:
            device = jax.local_devices(backend="cpu")[0]
        except RuntimeError:  # JAX_PLATFORMS leaves out the CPU
            device = None
        with jax.enable_x64(True), jax.default_matmul_precision("highest"), jax.default_device(device):
            _verify_against_torch(network, module, name, shape, tokens)

    # Models are built while JAX traces a program, under a mesh. A new thread is outside of both.
    with torch_state():
        call_in_new_thread(verify)
