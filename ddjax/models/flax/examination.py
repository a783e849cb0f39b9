"""What a user's model does, as one trace in each mode reveals it."""

import contextlib
import functools
import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import linen, nnx

from ddjax.backend.mistakes import restore_rank_promotion
from ddjax.backend.unstable import Jaxpr, JaxprEqn, open_program, replace_results, walk_equations
from ddjax.errors import InputError
from ddjax.models.flax.conventions import FLAGS, find_prediction
from ddjax.models.flax.forwarding import find_origins
from ddjax.models.flax.functional import FunctionalModule
from ddjax.models.flax.split import SplitModule, leaves_by_path, list_conventions, make_abstract_module, widen_types
from ddjax.models.kernels.operations import allow_kernels
from ddjax.models.normalization import weighted_examples
from ddjax.models.parameters import by_name, name_path
from ddjax.models.views import OnView
from ddjax.types import PyTree, working_dtype

TRACED_BATCH = 7  # a prime, which the size of another axis is unlikely to equal
_NOT_IN_LOSS = "which is not added to the loss; to train on it, return it to your own --loss"


class Behavior(NamedTuple):
    """What a model does with inputs of one shape.

    Attributes:
      layout: shape in which the model takes an example.
      outputs: number `K` of outputs.
      causal: whether the model returns `[B, L, K]` for token ids `[B, L]`.
      changing: names of the variables that are no parameters, and that training changes.
      constant: names of the other variables that are no parameters.
      pools_examples: whether a changing variable depends on the examples.
      ignores_padding: whether its layers leave the padding of a minibatch out of such variables, as BatchNorm does.
      is_random: whether training draws random numbers.
      kernels: sizes of the windows of its convolutions.
      slides: whether it has convolutions or poolings.
      embedding_rows: rows of the largest table in which it looks up vectors; 0 if there is none.
      layers: name → names of the classes, for the layers of Linen; `None` if the model does not reveal its layers.
      notes: sentences for the user that follow the model's name.
      returned: shapes and dtypes of what the loss gets for `TRACED_BATCH` examples, in evaluation and in training.
      programs: the traced programs of these two modes, whose first result is the prediction.
    """

    layout: tuple[int, ...]
    outputs: int
    causal: bool
    changing: frozenset[str]
    constant: frozenset[str]
    pools_examples: bool
    ignores_padding: bool
    is_random: bool
    kernels: tuple[tuple[int, ...], ...]
    slides: bool
    embedding_rows: int
    layers: tuple[tuple[str, tuple[str, ...]], ...] | None
    notes: tuple[str, ...]
    returned: tuple[PyTree, PyTree]
    programs: tuple[Jaxpr, Jaxpr]


class Expectation(NamedTuple):
    """What a model must return.

    Attributes:
      outputs: number `K` of classes or of numbers to predict.
      causal: whether it must predict the next token at each position.
      keeps_outputs: whether a user's loss takes whatever it returns.
    """

    outputs: int
    causal: bool
    keeps_outputs: bool


class _Trace(NamedTuple):
    """Program of a model in one mode.

    Its inputs end with those of `x` and a key. Its results are the arrays of `returned`, and then the changed
    statistics.

    Attributes:
      program: the traced program.
      returned: shapes and dtypes of what the loss gets.
      prediction: name of the output that the loss takes; empty if it gets all that the model returns.
      module: the module after the call.
      changing: names of the running statistics that the call changes.
      overwritten: names of the parameters that the call changes.
      layers: path → names of the classes, for each Linen layer that was called.
      uses_batch_statistics: whether a layer asked for the weights of the examples, as BatchNorm does.
      sown_scalars: names of the scalars among the intermediates, which may be auxiliary losses.
    """

    program: Jaxpr
    returned: PyTree
    prediction: str
    module: nnx.Module
    changing: frozenset[str]
    overwritten: list[str]
    layers: dict[tuple[str, ...], tuple[str, ...]]
    uses_batch_statistics: bool
    sown_scalars: list[str]

    @property
    def changes(self) -> Sequence[Any]:
        """The results that are new values of running statistics."""
        return self.program.outvars[len(jax.tree.leaves(self.returned)) :]


class _LayoutError(InputError):
    """A model fails for inputs of one shape, and may accept another."""


def examine_model(
    name: str,
    make: Callable[[tuple[int, ...], nnx.Rngs], nnx.Module],
    describe_batch: Callable[[int, tuple[int, ...]], PyTree],
    layouts: Sequence[tuple[int, ...]],
    expected: Expectation,
) -> Behavior:
    """Trace the model `make(layout, rngs)` with the first of the `layouts` that it accepts.

    `describe_batch(size, layout)` returns the shapes and dtypes of the model's inputs.

    Raises:
      InputError: the model fails for all layouts.
    """
    errors: dict[tuple[int, ...], Exception] = {}
    messages: dict[tuple[int, ...], str] = {}
    for layout in layouts:
        x = describe_batch(TRACED_BATCH, layout)
        try:
            behavior = _examine(functools.partial(make, layout), x, layout, expected, checks_layout=len(layouts) > 1)
            if errors:
                note = f"gets the inputs in the shape {_format_shape(layout)}"
                behavior = behavior._replace(notes=(note, *behavior.notes))
            return behavior
        except InputError as error:
            errors[layout] = error
            messages[layout] = f"model {name!r}: {error}"
        except Exception as error:  # of any type, from the user's code
            inputs = format_arrays(x) if expected.keeps_outputs or isinstance(x, dict) else _format_shape(layout)
            errors[layout] = error
            messages[layout] = f"model {name!r} fails for inputs {inputs}: {_explain(error)}"
    # A wrong layout causes errors of its own, which would hide the real one.
    plausible = [layout for layout in layouts if not isinstance(errors[layout], _LayoutError)]
    reported = (plausible or layouts)[0]
    message = messages[reported]
    cause = errors[reported]
    image = (*reported, 1)
    if len(reported) == 2 and image in plausible:  # the model may expect sequences or images
        reason = _explain(errors[image])
        if reason != _explain(cause):
            message += f"; as images {_format_shape(image)}: {reason}"
    raise InputError(message) from cause


def _explain(error: Exception) -> str:
    """Describe an error of the user's model in one line; JAX's text for wrong channels does not mention channels."""
    if sizes := re.search(r"lhs feature dimension size divided .* but (\d+) // (\d+) != (\d+)", str(error)):
        return f"a convolution expects {int(sizes[2]) * int(sizes[3])} channels, but its input has {sizes[1]}"
    return f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"


def name_constants(behavior: Behavior, module: nnx.Module) -> frozenset[str]:
    """Return `Behavior.constant` with the names that the variables have in `module`, which may wrap the model."""
    prefix = "model." if isinstance(module, OnView) else ""
    return frozenset(prefix + name for name in behavior.constant)


def make_example(shape: tuple[int, ...], tokens: bool) -> jax.ShapeDtypeStruct:
    """Return abstract inputs, which are token ids or numbers."""
    return jax.ShapeDtypeStruct(shape, jax.dtypes.canonicalize_dtype(int) if tokens else working_dtype())


def _format_shape(layout: tuple[int, ...]) -> str:
    return f"[B, {', '.join(map(str, layout))}]"


def format_arrays(tree: PyTree) -> str:
    """Describe a pytree of arrays for `TRACED_BATCH` examples, as in `ids int32[B, 12], mask bool[B, 12]`."""
    texts = []
    for name, leaf in by_name(tree).items():
        sizes = [*map(str, leaf.shape)]
        if leaf.shape[:1] == (TRACED_BATCH,):
            sizes[0] = "B"
        texts.append(f"{name} {leaf.dtype}[{', '.join(sizes)}]".strip())
    return ", ".join(texts)


def _examine(
    make: Callable[[nnx.Rngs], nnx.Module], x: Any, layout: tuple[int, ...], expected: Expectation, checks_layout: bool
) -> Behavior:
    """Trace a model in both modes with the abstract inputs `x`, whose examples have the shape `layout`."""
    module = make_abstract_module(make)
    split = SplitModule(module)
    params = jax.eval_shape(widen_types, nnx.to_pure_dict(nnx.state(module, nnx.Not(nnx.RngState))))
    if len(jax.tree.leaves(params)) == len(split.statistics):
        raise InputError("it has no parameters to train")
    causal = expected.causal and not hasattr(module, "at_each_token")

    evaluation = _trace(split, params, x, expected, training=False)
    if not evaluation.program.outvars:
        raise InputError("it returns no array")
    shape = evaluation.program.outvars[0].aval.shape  # type: ignore[attr-defined]
    equations = [*walk_equations(evaluation.program)]
    convolutions = [step for step in equations if step.primitive.name == "conv_general_dilated"]
    has_pooling = any(step.primitive.name.startswith("reduce_window") for step in equations)
    if causal and shape[:-1] != x.shape:
        raise InputError(f"to predict next tokens, it must map token ids [B, L] to logits [B, L, K], not {[*shape]}")
    if checks_layout and not causal:
        _check_layout(x.shape, shape, expected.outputs, convolutions)

    training = _trace(split, params, x, expected, training=True)
    num_inputs = len(jax.tree.leaves(x))
    inputs = training.program.invars[-1 - num_inputs : -1]  # only the key follows them
    return Behavior(
        layout,
        expected.outputs,
        causal,
        changing=training.changing,
        constant=frozenset(map(name_path, split.statistics)) - training.changing,
        pools_examples=_depends(training.program, inputs, training.changes),
        ignores_padding=training.uses_batch_statistics,
        is_random=_is_random(training.program),
        kernels=tuple(map(_read_window_shape, convolutions)),
        slides=bool(convolutions) or has_pooling,
        embedding_rows=max(map(_count_embedding_rows, equations), default=0),
        layers=None if _is_pair(module) else _name_layers(training.layers, [*by_name(params)]),
        notes=(
            *_describe_flags(module, split),
            *_describe_computation(split, evaluation, training),
            *_describe_variables(module, split, training),
        ),
        returned=(evaluation.returned, training.returned),
        programs=(evaluation.program, training.program),
    )


def _check_layout(
    input_shape: tuple[int, ...], output_shape: tuple[int, ...], outputs: int, convolutions: Sequence[JaxprEqn]
) -> None:
    """Refuse a layout that the model misreads; Flax's layers accept further or missing batch axes without an error."""
    if output_shape[:1] != (TRACED_BATCH,) or len(output_shape) > 2:
        raise _LayoutError(
            f"it maps inputs {[*input_shape]} to {[*output_shape]}, but {[TRACED_BATCH, outputs]} is needed"
        )
    if any(_slides_over_examples(step) for step in convolutions):
        raise _LayoutError(f"its convolutions take the inputs {[*input_shape]} for a single image")


@restore_rank_promotion()
def _trace(split: SplitModule, params: Any, x: Any, expected: Expectation, training: bool) -> _Trace:
    """Trace one call of a model, and record what its program does not show."""
    details: dict[str, Any] = {}  # a traced function can return only arrays
    layers = {}
    sown: list[str] = []

    def record_layer(call: Callable, arguments: Any, keywords: Any, context: Any) -> Any:
        if context.module.scope is not None:
            layers[context.module.path] = tuple(kind.__name__ for kind in type(context.module).__mro__)
        with _record_sown_scalars(context.module, sown):
            return call(*arguments, **keywords)

    names: list[str] = []

    def forward(params: Any, x: jax.Array, key: jax.Array) -> tuple[PyTree, list[tuple[jax.Array, jax.Array]]]:
        """Return the outputs, and each variable before and after the call."""
        params = split.restore_types(params)
        before = by_name(params)
        results, (statistics, module) = split.call(params, x, training, key)
        prediction = ""
        if not (expected.keeps_outputs or isinstance(results, jax.Array)):
            prediction = find_prediction(results, TRACED_BATCH, expected.outputs)
            results = by_name(results)[prediction]
        details.update(prediction=prediction, module=module)
        intermediates = by_name(nnx.to_pure_dict(nnx.state(module, nnx.Intermediate)))
        sown.extend(name.removesuffix(".0") for name, value in intermediates.items() if jnp.shape(value) == ())
        _check_shapes_of_statistics(split, statistics)
        after = by_name(nnx.to_pure_dict(nnx.state(module, nnx.Not(nnx.RngState))))
        names.extend(name for name in before if name in after)
        return results, [(before[name], after[name]) for name in names]

    key = jax.eval_shape(jax.random.key, 0)
    weighting = weighted_examples(None, retraces=True)
    with weighting as readers, allow_kernels(False), linen.intercept_methods(record_layer):
        traced, (returned, _) = jax.make_jaxpr(forward, return_shape=True)(params, x, key)
    program = open_program(traced)
    count = len(jax.tree.leaves(returned))
    changes = _find_changes(program, count, names)
    statistics = {*map(name_path, split.statistics)}
    changing = {name: result for name, result in changes.items() if name in statistics and training}
    details.update(changing=frozenset(changing), overwritten=[name for name in changes if name not in statistics])
    program = replace_results(program, [*program.outvars[:count], *changing.values()])
    return _Trace(program, returned, **details, layers=layers, uses_batch_statistics=bool(readers), sown_scalars=sown)


def _find_changes(program: Jaxpr, start: int, names: Sequence[str]) -> dict[str, Any]:
    """Return name → new value for the variables that a program changes; from `start` on, it returns their pairs."""
    origins = itertools.batched(find_origins(program)[start:], 2, strict=True)
    values = program.outvars[start + 1 :: 2]
    return {name: x for name, x, (old, new) in zip(names, values, origins, strict=True) if old is not new}


@contextlib.contextmanager
def _record_sown_scalars(module: linen.Module, names: list[str]) -> Iterator[None]:
    """Add the name of each scalar that a Linen layer sows to `names`; Flax's interceptors do not see `sow`."""

    def sow(col: str, name: str, value: Any, *rest: Any, **keywords: Any) -> bool:
        if getattr(value, "shape", None) == ():
            names.append(name)
        return type(module).sow(module, col, name, value, *rest, **keywords)

    is_outermost = vars(module).setdefault("sow", sow) is sow
    try:
        yield
    finally:
        if is_outermost:
            del vars(module)["sow"]


def _check_shapes_of_statistics(split: SplitModule, statistics: PyTree) -> None:
    """Refuse a variable that grows or shrinks, because the compiled loop over rounds needs fixed shapes."""
    for path, leaf in leaves_by_path(statistics).items():
        if leaf.shape != jax.eval_shape(widen_types, split.statistics[path]).shape:
            raise InputError(f"training changes the shape of {name_path(path)}")


def _describe_flags(module: nnx.Module, split: SplitModule) -> Iterator[str]:
    """Yield notes on how the model learns whether it is being trained or evaluated."""
    conventions = [*list_conventions(module)]
    if split.flags:
        flags = ", ".join(f"{name}={FLAGS[name.rpartition('.')[2]]}" for name in sorted(split.flags))
        yield f"gets {flags} in training, and the opposite in evaluation"
    switches = [text for convention in conventions for text in convention.list_other_switches()]
    if switches:
        yield f"keeps {', '.join(dict.fromkeys(switches))} in both modes, because ddjax knows no such flag"
    if _is_pair(module) and not any(convention.inputs for convention in conventions):
        yield "gets no flag for its mode, because apply hides its arguments in *args"
    elif not split.flags and any(convention.has_more_keywords for convention in conventions):
        yield "gets no flag for its mode through **kwargs; if it has one, give it an argument such as train"


def _describe_computation(split: SplitModule, evaluation: _Trace, training: _Trace) -> Iterator[str]:
    """Yield notes on precision, outputs and evaluation, wherever they may surprise the model's author."""
    if split.narrow_types:
        narrow = next(iter(split.narrow_types.values()))
        yield f"gets its variables in {narrow}, but devices update and send copies of them in {working_dtype()}"
    if training.prediction:
        name = training.prediction
        yield f"returns several outputs, and the loss takes only the output {name}; your own --loss would get all"
    if _is_random(evaluation.program):
        yield "draws random numbers in evaluation, too, where it always gets the same key"
    if evaluation.uses_batch_statistics:
        yield "uses the statistics of the batch in evaluation, too, so a prediction depends on the other examples"


def _describe_variables(module: nnx.Module, split: SplitModule, training: _Trace) -> Iterator[str]:
    """Yield notes on variables that training never changes, and on values that it discards."""
    if split.statistics and not training.changes:
        first = name_path(next(iter(split.statistics)))
        yield f"has variables that are no parameters and that training never changes, such as {first}"
    if training.overwritten:
        yield f"overwrites the parameter {training.overwritten[0]} in its call, which holds only for that call"
    created = _name_variables(training.module) - _name_variables(module)
    if created:
        # `FunctionalModule` adds the prefix, and `sow` stores its values in a tuple.
        first = min(name.removeprefix("sown_").removesuffix(".0") for name in created)
        yield f"sows {first}, {_NOT_IN_LOSS}"
    elif training.sown_scalars:
        yield f"sows {training.sown_scalars[0]}, {_NOT_IN_LOSS}"


def _name_variables(module: nnx.Module) -> set[str]:
    """Name the variables of a module, apart from random keys and those that only serve diagnostics."""
    kinds = nnx.All(nnx.Variable, nnx.Not(nnx.Any(nnx.Intermediate, nnx.Perturbation, nnx.RngState)))
    return set(by_name(nnx.to_pure_dict(nnx.state(module, kinds))))


def _is_pair(module: nnx.Module) -> bool:
    return isinstance(module, FunctionalModule) and not module._functions().is_linen


def _depends(program: Jaxpr, inputs: Sequence[Any], results: Sequence[Any]) -> bool:
    """Return whether any of the `results` is computed from any of the `inputs`."""
    reached = {*map(id, inputs)}  # by identity, because the literals of a program cannot be hashed
    for step in program.eqns:
        if not reached.isdisjoint(map(id, step.invars)):
            reached.update(map(id, step.outvars))
    return not reached.isdisjoint(map(id, results))


def _is_random(program: Jaxpr) -> bool:
    """Return whether a program draws random numbers, and its results depend on its key, which is its last input."""
    draws = any(step.primitive.name.startswith(("random_bits", "random_gamma")) for step in walk_equations(program))
    return draws and _depends(program, program.invars[-1:], program.outvars)


def _read_window_shape(convolution: Any) -> tuple[int, ...]:
    kernel_shape = convolution.invars[1].aval.shape
    _, _, *spatial_axes = convolution.params["dimension_numbers"].rhs_spec
    return tuple(kernel_shape[axis] for axis in spatial_axes)


def _slides_over_examples(convolution: Any) -> bool:
    """Return whether Flax has taken a batch `[B, H, W]` for one image with `B` rows."""
    shape = convolution.invars[0].aval.shape
    batch_axis, _, *spatial_axes = convolution.params["dimension_numbers"].lhs_spec
    return shape[batch_axis] == 1 and shape[spatial_axes[0]] == TRACED_BATCH


def _count_embedding_rows(step: Any) -> int:
    """Return the number of rows of the table in which an operation looks up vectors for each example, or else 0."""
    if step.primitive.name != "gather":
        return 0
    shape = step.invars[0].aval.shape
    is_table = len(shape) == 2 and shape[0] != TRACED_BATCH  # a matrix with a row per example is no table
    if not is_table:
        return 0
    takes_whole_rows = step.params["slice_sizes"] == (1, shape[1])
    has_ids_per_example = step.invars[1].aval.size % TRACED_BATCH == 0
    return shape[0] if takes_whole_rows and has_ids_per_example else 0


def _name_layers(layers: dict[tuple[str, ...], tuple[str, ...]], names: list[str]) -> tuple:
    """Pair the names of Linen's layers with their classes; inside NNX, a name has more parts than Linen's path."""
    owners = sorted({name.rpartition(".")[0] for name in names})
    classes = {}
    for path in sorted(filter(None, layers), key=len):  # so that the longest matching path wins
        suffix = "." + ".".join(path)
        for owner in owners:
            if f".{owner}".endswith(suffix):
                classes[owner] = layers[path]
    return tuple(classes.items())
