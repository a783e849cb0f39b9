"""Conversion of PyTorch modules into graphs of operations that JAX can run."""

import contextlib
import dataclasses
import functools
import math
import operator
import re
import traceback
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from ddjax.backend.muting import mute
from ddjax.backend.torch_state import torch_state
from ddjax.backend.waits import waiting_for
from ddjax.errors import InputError
from ddjax.extensions.pytorch.cache import find_cache_file, load_programs, store_programs
from ddjax.extensions.pytorch.fingerprint import fingerprint_module
from ddjax.extensions.pytorch.graph import Graph, Network
from ddjax.extensions.pytorch.layers import standardize_weights
from ddjax.extensions.pytorch.recorder import Recorder
from ddjax.extensions.pytorch.steps import Step, Value, with_custom_gradient
from ddjax.extensions.pytorch.tracing import COTANGENT, CUSTOM_GRADIENT, in_mode, make_traceable
from ddjax.extensions.pytorch.translation import copy_tensor, name_of, options_of, translate_argument
from ddjax.extensions.pytorch.values import OPERATIONS
from ddjax.extensions.pytorch.verification import verify_conversion

TRACED_BATCH = 3  # examples in the input with which a module is traced first
_INPUT_AXES = {torch.nn.functional.linear: 2, torch.conv1d: 3, torch.conv2d: 4, torch.conv3d: 5}
_LIBRARIES = (str(Path(torch.__file__).parent), str(Path(__file__).parent), contextlib.__file__, "<")


class ShapeError(InputError):
    """Error raised if a PyTorch module fails on inputs of a given shape, or returns an output of the wrong shape.

    The module may still work with another input shape.

    Attributes:
      progress: how far the forward pass got, as a pair: whether the input had the right number of axes, and how many
        layers accepted their inputs.
    """

    progress: tuple[bool, float] = (True, math.inf)


def convert_module(
    make: Callable[[], Any],
    name: str,
    shape: tuple[int, ...],
    outputs: int,
    tokens: bool,
    adapt: Callable[..., torch.nn.Module] | None = None,
    causal: bool = False,
    image: bool = True,
) -> Network:
    """Convert the PyTorch module that `make` constructs to JAX, and check that both compute the same results.

    `make` is always called. The export with `torch.export` and the check (`verify_conversion`) are skipped if the disk
    cache holds a verified conversion of a module that computes the same function (see `fingerprint_module`).

    Args:
      make: function without arguments that constructs the module.
      name: name of the model in error messages.
      shape: shape of one example as PyTorch expects it, such as `[C, H, W]`.
      outputs: number `K` of outputs.
      tokens: whether an example consists of token ids.
      adapt: function that adds adapters to the module, as `adapters.with_lora` does; `None` to add no adapters.
      causal: whether the module predicts the next token at each position, with outputs `[B, L, K]` instead of `[B, K]`.
      image: whether examples with several axes are images; ddjax stores images with their channels last.

    Raises:
      ShapeError: the module fails on inputs of this shape, or returns the wrong output shape; the message names the
        failing line of the user's code, if there is one.
      InputError: an operation has no JAX implementation, or the result differs from PyTorch's.
    """
    dtype = torch.int64 if tokens else torch.float32
    recorder = Recorder()
    example = torch.ones((TRACED_BATCH, *shape), dtype=dtype)
    with torch.random.fork_rng(devices=[]), recorder:
        torch.manual_seed(0)
        module = make()
        if not tokens and {parameter.dtype for parameter in module.parameters()} == {torch.float64}:
            dtype = torch.float64
            example = example.double()
        if any(map(torch.nn.parameter.is_lazy, module.parameters())):
            _draw_lazy_parameters(module, example, name)
        if adapt:
            module = adapt(module, recorder.is_drawn)
    returned = call_module(module, example, name)
    _select_output([getattr(part, "shape", None) for part in returned], name, outputs, causal)
    with _without_messages():
        # Varied inputs reveal a tensor that depends on them by a route that PyTorch does not report.
        varied = example if tokens else torch.linspace(0.1, 0.9, example.numel(), dtype=dtype).reshape(example.shape)
        fingerprints = [fingerprint_module(module, training, varied) for training in (True, False)]
    path = find_cache_file(fingerprints, outputs, causal, image) if all(fingerprints) else None
    stored = load_programs(path) if path else None
    one_mode = all(fingerprints) and fingerprints[0] == fingerprints[1]
    training, evaluation = stored or _export_graphs(module, example, name, outputs, causal, one_mode)
    parameters = dict(module.named_parameters())
    statistics = {n: tensor for n, tensor in module.named_buffers() if n in training.updates}
    state = {**parameters, **statistics}
    aliases = _find_aliases(module, statistics)
    evaluated = {*evaluation.names.values()} & parameters.keys()
    start = recorder.start(state)
    untrained = {name for name, tensor in parameters.items() if not tensor.requires_grad}
    frozen = {
        name: value for name, value in start.tensors.items() if name in untrained and isinstance(value, np.ndarray)
    }
    start = dataclasses.replace(start, tensors={n: value for n, value in start.tensors.items() if n not in frozen})
    image = image and len(shape) > 1

    @functools.cache
    def export_again(trains: bool, batch_size: int) -> Graph:
        with torch_state():
            x = torch.ones((batch_size, *shape), dtype=dtype)
            program = _export_program(module, trains, x, name, dynamic=False)
        return _translate_program(program, aliases, name, outputs, causal, evaluated)

    network = Network(
        start,
        frozenset(untrained - frozen.keys() | statistics.keys()),
        training,
        evaluation,
        frozen,
        shape=None if image else shape,
        export_again=export_again,
        check_token_ids=lambda ids: call_module(module, torch.from_numpy(ids), name),
        layers={layer: tuple(kind.__name__ for kind in type(part).__mro__) for layer, part in module.named_modules()},
    )
    if not stored:
        with waiting_for(f"comparing {name} with PyTorch"), _without_messages():
            verify_conversion(network, module, name, shape, tokens)
        if path:
            store_programs(path, training, evaluation)
    return network


def _export_graphs(
    module: torch.nn.Module, example: torch.Tensor, name: str, outputs: int, causal: bool, one_mode: bool
) -> tuple[Graph, Graph]:
    """Export a PyTorch module as two graphs of JAX operations: one for training mode and one for evaluation mode.

    If `one_mode` is true, the module computes the same in both modes, and is exported only once.
    """
    trained = _export_program(module, True, example, name)
    tested = trained if one_mode else _export_program(module, False, example, name)
    updated = {spec.target for spec in trained.graph_signature.output_specs if spec.kind.name == "BUFFER_MUTATION"}
    aliases = _find_aliases(module, [n for n, t in module.named_buffers() if n in updated and t.is_floating_point()])
    evaluation = _translate_program(tested, aliases, name, outputs, causal)
    evaluated = {*evaluation.names.values()} & dict(module.named_parameters()).keys()
    return _translate_program(trained, aliases, name, outputs, causal, evaluated), evaluation


def _find_aliases(module: torch.nn.Module, statistics: Iterable[str]) -> dict[str, str]:
    """Map each name of a parameter or running statistic to the canonical name of its tensor.

    A parameter that several layers share has several names, which all map to the same canonical name.
    """
    names = {id(tensor): name for name, tensor in module.named_parameters()}
    aliases = {alias: names[id(tensor)] for alias, tensor in module.named_parameters(remove_duplicate=False)}
    return aliases | {name: name for name in statistics}


class _Diagnosis(TorchFunctionMode):
    """Records how far a forward pass gets before it fails, and explains errors in embedding lookups.

    For an id that is out of range, PyTorch's own error reports neither the id nor the size of the embedding table.

    Attributes:
      layers: number of linear and convolutional layers that have run without an error.
      axes_fit: whether the first of these layers got as many axes as it needs.
    """

    layers, axes_fit = 0, True

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run a PyTorch function, validate its ids if it is an embedding lookup, and count it if it is a layer."""
        if function is torch.nn.functional.embedding:
            ids = args[0]
            rows = len(args[1])
            advice = "if the integers of a .npz are token ids, add the array vocabulary_size to it"
            if ids.is_floating_point():
                raise InputError(f"an embedding needs token ids, but the inputs are numbers; {advice}")
            if (ids < 0).any():
                raise InputError(f"an embedding gets the negative id {int(ids.min())}; {advice}")
            if (ids >= rows).any():
                largest = int(ids.max())
                raise InputError(
                    f"an embedding has {rows} rows, but gets the id {largest}; it needs {largest + 1} rows"
                )
        if function in _INPUT_AXES and not self.layers:
            self.axes_fit = args[0].ndim == _INPUT_AXES[function]
        result = function(*args, **(kwargs or {}))
        self.layers += function in _INPUT_AXES
        return result


def call_module(module: torch.nn.Module, x: torch.Tensor, name: str) -> list[Any]:
    """Return all outputs of a module in evaluation mode, without modifying it; raise `ShapeError` if the call fails."""
    buffers = {name: buffer.clone() for name, buffer in module.named_buffers()}
    diagnosis = _Diagnosis()
    try:
        with in_mode(module, False), _without_messages(), torch.random.fork_rng(devices=[]), diagnosis:
            return tree_leaves(torch.func.functional_call(module, buffers, (x.clone(),)))
    except Exception as error:  # of any type, from the user's code or from PyTorch
        failure = ShapeError(_explain_failure(error, name, x))
        failure.progress = diagnosis.axes_fit, diagnosis.layers
        raise failure from error


def _draw_lazy_parameters(module: torch.nn.Module, example: torch.Tensor, name: str) -> None:
    """Call a module once, so that lazy layers such as `nn.LazyLinear` infer their shapes."""
    try:
        module.eval()(example.clone())
    except Exception as error:  # of any type, from the user's code or from PyTorch
        raise ShapeError(_explain_failure(error, name, example)) from error


def _export_program(
    module: torch.nn.Module, training: bool, example: torch.Tensor, name: str, dynamic: bool = True
) -> torch.export.ExportedProgram:
    """Export a module with `torch.export`, decomposing unsupported operations into simpler ones where possible."""
    shapes = ({0: torch.export.Dim.AUTO},) if dynamic else None
    replaced = torch.export.default_decompositions()
    for operation in [*replaced]:
        if name_of(operation) in OPERATIONS:
            replaced.pop(operation)
    try:
        with _without_messages(), in_mode(module, training):
            make_traceable(module)
            program = torch.export.export(module, (example,), dynamic_shapes=shapes, strict=False)
            return program.run_decompositions(replaced)
    except Exception as error:  # of any type, from the user's code or from PyTorch
        raise InputError(_explain_failure(error, name, example)) from error


def _without_messages() -> contextlib.AbstractContextManager[None]:
    """Keep PyTorch from printing whole graphs and tracebacks beside the error that it raises."""
    return mute("stderr", "warnings", "logging")


def _explain_failure(error: Exception, name: str, example: torch.Tensor) -> str:
    """Return an error message that says why a module cannot be called or traced, and where in the user's code."""
    stack = traceback.extract_tb(error.__traceback__)
    frames = [frame for frame in stack if not frame.filename.startswith(_LIBRARIES)]
    where = f"{Path(frames[-1].filename).name}, line {frames[-1].lineno}" if frames else f"model {name!r}"
    line = f" ({frames[-1].line})" if frames and frames[-1].line else ""
    text = " ".join(str(error).split("\n\n")[0].split())
    if isinstance(error, InputError):
        reason = text
    elif "pack_padded_sequence" in line and "data-dependent" in text:
        reason = "give pack_padded_sequence the lengths as a tensor, not as a list"
    elif "data-dependent" in text:
        reason = "the program depends on values in the data, and a compiled program cannot; use torch.where"
    else:
        reason = f"fails for inputs {list(example.shape)}: {type(error).__name__}: {text[:300]}"
    return f"{where}{line}: {reason}"


def _select_output(shapes: list[Any], name: str, outputs: int, causal: bool) -> list[int]:
    """Return the indices of those `shapes` that match `[B, outputs]`, or `[B, L, outputs]` if `causal` is true.

    For two classes, a single logit `[B, 1]` or `[B]` will do, too. Raise `ShapeError` if no shape matches.
    """
    if fitting := [n for n, shape in enumerate(shapes) if shape and len(shape) == 2 + causal and shape[-1] == outputs]:
        return fitting
    single = [n for n, shape in enumerate(shapes) if shape and tuple(shape[1:]) in ((), (1,))]
    if single and outputs <= 2 and not causal:
        return single
    returned = ", ".join(str(["B", *shape[1:]]).replace("'", "") for shape in shapes if shape) or "no batch"
    form = f"[B, L, {outputs}] for next tokens" if causal else f"[B, {outputs}] for these data"
    raise ShapeError(f"model {name!r} gives {returned}, but one output must be {form}")


def _find_ancestors(nodes: Iterable[torch.fx.Node]) -> set[torch.fx.Node]:
    """Return `nodes` together with all nodes on which they depend."""
    reached = set()
    waiting = [*nodes]
    while waiting:
        if (node := waiting.pop()) not in reached:
            reached.add(node)
            waiting += node.all_input_nodes
    return reached


def _find_descendants(sources: Iterable[torch.fx.Node], nodes: list[torch.fx.Node]) -> set[torch.fx.Node]:
    """Return `sources` together with all `nodes` that depend on them; `nodes` must be in execution order."""
    reached = {*sources}
    for node in nodes:
        if reached.intersection(node.all_input_nodes):
            reached.add(node)
    return reached


def _translate_program(
    program: torch.export.ExportedProgram,
    aliases: dict[str, str],
    name: str,
    outputs: int,
    causal: bool,
    evaluated: set[str] | None = None,
) -> Graph:
    """Translate a program exported by PyTorch into a `Graph` of JAX operations.

    Several outputs may have the shape of the logits, as in a model with auxiliary heads. `evaluated` names the
    parameters used in evaluation mode, and the graph keeps the output that depends on exactly these parameters.
    """
    signature = program.graph_signature
    nodes = list(program.graph.nodes)
    numbers = {node: Value(number) for number, node in enumerate(nodes)}
    targets = signature.inputs_to_parameters | signature.inputs_to_buffers | signature.inputs_to_lifted_tensor_constants
    tensors = dict(program.state_dict) | program.constants
    returned: Any = nodes[-1].args[0]
    specs = [*zip(signature.output_specs, returned, strict=True)]
    if changed := [spec.target for spec, _ in specs if spec.kind.name == "PARAMETER_MUTATION"]:
        raise InputError(
            f"model {name!r} changes its parameter {changed[0]!r} in forward; compute a new tensor instead"
        )
    results = [node for spec, node in specs if spec.kind.name == "USER_OUTPUT"]
    shapes = [getattr(node.meta["val"], "shape", None) if hasattr(node, "meta") else None for node in results]
    fitting = _select_output(shapes, name, outputs, causal)
    if len(fitting) > 1:  # such as auxiliary heads
        parameters = {
            node: aliases[target] for node in nodes if (target := signature.inputs_to_parameters.get(node.name))
        }
        fitting = [
            n
            for n in fitting
            if {parameters[node] for node in _find_ancestors([results[n]]) & parameters.keys()} == evaluated
        ]
    if len(fitting) != 1:
        mode = "evaluation" if evaluated is None else "training"
        raise InputError(
            f"model {name!r} gives several outputs of size {outputs} in {mode} mode; return only the logits"
        )
    output = results[fitting[0]]
    examples = next(node for node in nodes if node.name in signature.user_inputs)
    updates = {spec.target: node for spec, node in specs if spec.kind.name == "BUFFER_MUTATION"}
    updates = {target: node for target, node in updates.items() if target in aliases}
    live = _find_ancestors([output, *updates.values()])
    calls = [node for node in nodes if node in live and node.op == "call_function"]
    held = {node: targets[node.name] for node in live if node.op == "placeholder" and node.name in targets}
    return Graph(
        {numbers[node].number: aliases[target] for node, target in held.items() if target in aliases},
        {numbers[node].number: copy_tensor(tensors[target]) for node, target in held.items() if target not in aliases},
        numbers[examples].number,
        _translate_nodes(calls, numbers, _find_descendants([examples], calls)),
        numbers[output],
        {aliases[target]: numbers[node] for target, node in updates.items()},
        fitting[0],
        _batch_sizes(program, examples.meta["val"].shape[0]),
        frozenset(path for node in calls for path, _ in node.meta.get("nn_module_stack", {}).values()),
    )


def _batch_sizes(program: torch.export.ExportedProgram, size: Any) -> range:
    """Return the batch sizes for which an exported program is valid.

    The range is restricted if the module called `len(x)` or compared the batch size with a number while it was traced.
    """
    if str(size).isdecimal():
        return range(int(size), int(size) + 1)
    bounds = program.range_constraints[size.node.expr]
    return range(0 if bounds.lower <= 2 else int(bounds.lower), int(min(bounds.upper, 2**31)) + 1)


def _translate_nodes(
    calls: list[torch.fx.Node], numbers: dict[torch.fx.Node, Value], batched: set[torch.fx.Node]
) -> list[Step]:
    """Translate the nodes `calls` of an exported PyTorch graph into a list of `Step`s that JAX can run.

    An `autograd.Function` becomes one `Step`, whose gradient rule runs the operations of the function's `backward`.
    """
    steps: dict[torch.fx.Node, Step] = {}
    deferred: set[torch.fx.Node] = set()
    for node in calls:
        if node.target is CUSTOM_GRADIENT:
            outputs, cotangents, inputs, gradients = cast(list[list[torch.fx.Node]], node.args)
            inner = _find_descendants(cotangents, calls[: calls.index(node)])
            backward = [call for call in calls if call in inner and call not in cotangents]
            saved = sorted(
                {*gradients, *(source for call in backward for source in call.all_input_nodes)} - inner,
                key=numbers.__getitem__,
            )
            places = (translate_argument(part, numbers.__getitem__) for part in (cotangents, gradients, saved))
            function = with_custom_gradient([steps[call] for call in backward], *places)
            arguments = translate_argument([outputs, inputs, saved], numbers.__getitem__)
            steps[node] = Step(function, arguments, {}, numbers[node], _find_source_line(node))
            deferred |= inner
        elif node.target is not COTANGENT:
            steps[node] = _translate_node(node, numbers, node in batched)
    return [step for node, step in steps.items() if node not in deferred]


def _translate_node(node: torch.fx.Node, numbers: dict[torch.fx.Node, Value], batched: bool) -> Step:
    line = _find_source_line(node)
    name = name_of(node.target)
    function: Any = OPERATIONS.get(name)
    if function is None and getattr(node.target, "__module__", "") in ("_operator", "math"):
        function = node.target
    if name == "_native_batch_norm_legit.no_stats" and not batched:
        function = standardize_weights
    if node.target is operator.getitem and node.args[1] and "max_pool" in str(node.all_input_nodes[0].target):
        raise InputError(f"{line}: ddjax does not compute the indices of a max pool; upsample with F.interpolate")
    if function is None:
        raise InputError(
            f"{line}: ddjax does not support PyTorch's operation {str(node.target).removeprefix('aten.')}; write this "
            "line with other operations"
        )
    arguments = [translate_argument(argument, numbers.__getitem__) for argument in node.args]
    if name in ("squeeze.dim", "squeeze.dims"):
        shape = node.all_input_nodes[0].meta["val"].shape
        axes = arguments[1]
        axes = [axes] if isinstance(axes, int) else axes
        arguments[1] = [axis for axis in axes if str(shape[axis]) == "1"]  # never the batch axis, even of size 1
    return Step(function, arguments, options_of(node.kwargs, numbers.__getitem__), numbers[node], line)


def _find_source_line(node: torch.fx.Node) -> str:
    """Return the line of the user's code that led to an operation."""
    places = re.findall(r'File "(.+)", line (\d+), in .*\n\s*(.*)', node.meta.get("stack_trace") or "")
    for file, number, text in reversed(places):
        if not file.startswith(_LIBRARIES):
            return f"{Path(file).name}, line {number} ({text.strip()})"
    return "the model"
