"""What a user's model does, as one trace in each mode reveals it."""

import functools
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
from flax import linen, nnx
from jax.extend.core import Jaxpr, JaxprEqn, jaxprs_in_params

from ddjax.errors import InputError
from ddjax.models.flax.conventions import FLAGS, find_prediction
from ddjax.models.flax.functional import FunctionalModule
from ddjax.models.flax.split import SplitModule, leaves_by_path, list_conventions, make_abstract_module, widen_types
from ddjax.models.kernels.operations import allow_kernels
from ddjax.models.normalization import weighted_examples
from ddjax.models.parameters import by_name
from ddjax.types import PyTree, working_dtype

TRACED_BATCH = 7  # a prime, which the size of another axis is unlikely to equal


class Behavior(NamedTuple):
    """What a model does with inputs of one shape.

    Attributes:
      layout: shape in which the model takes an example.
      outputs: number `K` of outputs.
      causal: whether the model returns `[B, L, K]` for token ids `[B, L]`.
      has_statistics: whether training changes a variable that is no parameter.
      pools_examples: whether such a variable depends on the examples.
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
    has_statistics: bool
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
    """

    program: Jaxpr
    returned: PyTree
    prediction: str
    module: nnx.Module
    overwritten: list[str]
    layers: dict[tuple[str, ...], tuple[str, ...]]
    uses_batch_statistics: bool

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
    failures: list[tuple[str, Exception]] = []
    for layout in layouts:
        x = describe_batch(TRACED_BATCH, layout)
        try:
            behavior = _examine(functools.partial(make, layout), x, layout, expected, len(layouts) > 1)
            note = f"gets the inputs in the shape {_format_shape(layout)}"
            return behavior._replace(notes=(*[note] * bool(failures), *behavior.notes))
        except InputError as error:
            failures.append((f"model {name!r}: {error}", error))
        except Exception as error:  # of any type, from the user's code
            inputs = format_arrays(x) if expected.keeps_outputs or isinstance(x, dict) else _format_shape(layout)
            failures.append((f"model {name!r} fails for inputs {inputs}: {_explain(error)}", error))
    # A wrong layout causes errors of its own, which would hide the real one.
    message, cause = next((failure for failure in failures if not isinstance(failure[1], _LayoutError)), failures[0])
    raise InputError(message) from cause


def _explain(error: Exception) -> str:
    if sizes := re.search(r"lhs feature dimension size divided .* but (\d+) // (\d+) != (\d+)", str(error)):
        return f"a convolution expects {int(sizes[2]) * int(sizes[3])} channels, but its input has {sizes[1]}"
    return f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"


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
    outputs = expected.outputs
    module = make_abstract_module(make)
    split = SplitModule(module)
    params = jax.eval_shape(widen_types, nnx.to_pure_dict(nnx.state(module, nnx.Not(nnx.RngState))))
    if len(jax.tree.leaves(params)) == len(split.statistics):
        raise InputError("it has no parameters to train")
    causal = expected.causal and not hasattr(module, "at_each_token")
    evaluation = _trace(split, params, x, expected, False)
    if not evaluation.program.outvars:
        raise InputError("it returns no array")
    shape = evaluation.program.outvars[0].aval.shape  # type: ignore[attr-defined]
    equations = [*_list_equations(evaluation.program)]
    convolutions = [step for step in equations if step.primitive.name == "conv_general_dilated"]
    if causal and shape[:-1] != x.shape:
        raise InputError(f"to predict next tokens, it must map token ids [B, L] to logits [B, L, K], not {[*shape]}")
    if checks_layout and not causal:
        if shape[:1] != (TRACED_BATCH,) or len(shape) > 2:
            raise _LayoutError(f"it maps inputs {[*x.shape]} to {[*shape]}, but {[TRACED_BATCH, outputs]} is needed")
        if any(_slides_over_examples(step) for step in convolutions):
            raise _LayoutError(f"its convolutions take the inputs {[*x.shape]} for a single image")
    training = _trace(split, params, x, expected, True)
    inputs = training.program.invars[-1 - len(jax.tree.leaves(x)) : -1]
    return Behavior(
        layout,
        outputs,
        causal,
        has_statistics=bool(training.changes),
        pools_examples=_depends(training.program, inputs, training.changes),
        ignores_padding=training.uses_batch_statistics,
        is_random=_is_random(training.program),
        kernels=tuple(
            tuple(step.invars[1].aval.shape[axis] for axis in step.params["dimension_numbers"].rhs_spec[2:])  # type: ignore[attr-defined]
            for step in convolutions
        ),
        slides=bool(convolutions) or any(step.primitive.name.startswith("reduce_window") for step in equations),
        embedding_rows=max(map(_count_embedding_rows, equations), default=0),
        layers=None if _is_pair(module) else _name_layers(training.layers, [*by_name(params)]),
        notes=tuple(_describe(module, split, evaluation, training)),
        returned=(evaluation.returned, training.returned),
        programs=(evaluation.program, training.program),
    )


def _trace(split: SplitModule, params: Any, x: Any, expected: Expectation, training: bool) -> _Trace:
    details: list[Any] = []
    layers = {}

    def record(call: Callable, arguments: Any, keywords: Any, context: Any) -> Any:
        if context.module.scope is not None:
            layers[context.module.path] = tuple(kind.__name__ for kind in type(context.module).__mro__)
        return call(*arguments, **keywords)

    def forward(params: Any, x: jax.Array, key: jax.Array) -> tuple[PyTree, list[jax.Array]]:
        params = split.restore_types(params)
        results, (statistics, module) = split.call(params, x, training, key)
        prediction = ""
        if not (expected.keeps_outputs or isinstance(results, jax.Array)):
            prediction = find_prediction(results, TRACED_BATCH, expected.outputs)
            results = by_name(results)[prediction]
        before = by_name(params)
        after = by_name(nnx.to_pure_dict(nnx.state(module, nnx.Param)))
        details.extend((prediction, module, [name for name in after if after[name] is not before.get(name)]))
        for path, leaf in leaves_by_path(statistics).items():
            if leaf.shape != split.statistics[path].shape:
                raise InputError(
                    f"training changes the shape of {jax.tree_util.keystr(path, simple=True, separator='.')}"
                )
        return results, jax.tree.leaves(statistics)

    with weighted_examples(None) as readers, allow_kernels(False), linen.intercept_methods(record):
        traced, (returned, _) = jax.make_jaxpr(forward, return_shape=True)(params, x, jax.eval_shape(jax.random.key, 0))
    return _Trace(traced.jaxpr, returned, *details, layers, bool(readers))  # type: ignore[call-arg]


def _describe(module: nnx.Module, split: SplitModule, evaluation: _Trace, training: _Trace) -> Iterator[str]:
    if flags := ", ".join(f"{name}={FLAGS[name.rpartition('.')[2]]}" for name in sorted(split.flags)):
        yield f"gets {flags} in training, and the opposite in evaluation"
    if switches := [text for convention in list_conventions(module) for text in convention.list_other_switches()]:
        yield f"keeps {', '.join(dict.fromkeys(switches))} in both modes, because ddjax knows no such flag"
    if _is_pair(module) and not any(convention.inputs for convention in list_conventions(module)):
        yield "gets no flag for its mode, because apply hides its arguments in *args"
    elif not split.flags and any(convention.has_more_keywords for convention in list_conventions(module)):
        yield "gets no flag for its mode through **kwargs; if it has one, give it an argument such as train"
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
    if split.statistics and not training.changes:
        first = jax.tree_util.keystr(next(iter(split.statistics)), simple=True, separator=".")
        yield f"has variables that are no parameters and that training never changes, such as {first}"
    if training.overwritten:
        yield f"overwrites the parameter {training.overwritten[0]} in its call, which holds only for that call"
    kinds = nnx.All(nnx.Variable, nnx.Not(nnx.Any(nnx.Intermediate, nnx.Perturbation, nnx.RngState)))
    before, after = ({*by_name(nnx.to_pure_dict(nnx.state(state, kinds)))} for state in (module, training.module))
    if sown := sorted(name.removeprefix("sown_").removesuffix(".0") for name in after - before):
        yield f"sows {sown[0]}, which is not added to the loss"


def _is_pair(module: nnx.Module) -> bool:
    return isinstance(module, FunctionalModule) and not module._functions().is_linen


def _list_equations(program: Jaxpr) -> Iterator[JaxprEqn]:
    for step in program.eqns:
        yield step
        for inner in jaxprs_in_params(step.params):
            yield from _list_equations(inner)


def _depends(program: Jaxpr, inputs: Sequence[Any], results: Sequence[Any]) -> bool:
    """Return whether any of the `results` is computed from any of the `inputs`."""
    reached = {*map(id, inputs)}
    for step in program.eqns:
        if not reached.isdisjoint(map(id, step.invars)):
            reached.update(map(id, step.outvars))
    return not reached.isdisjoint(map(id, results))


def _is_random(program: Jaxpr) -> bool:
    draws = any(step.primitive.name.startswith(("random_bits", "random_gamma")) for step in _list_equations(program))
    return draws and _depends(program, program.invars[-1:], program.outvars)


def _slides_over_examples(convolution: Any) -> bool:
    """Return whether Flax has taken a batch `[B, H, W]` for one image with `B` rows."""
    shape, (batch, _, *axes) = convolution.invars[0].aval.shape, convolution.params["dimension_numbers"].lhs_spec
    return shape[batch] == 1 and shape[axes[0]] == TRACED_BATCH


def _count_embedding_rows(step: Any) -> int:
    shape: Any = step.invars[0].aval.shape if step.primitive.name == "gather" else ()
    looks_up = len(shape) == 2 and shape[0] != TRACED_BATCH and step.params["slice_sizes"] == (1, shape[1])
    return shape[0] if looks_up and step.invars[1].aval.size % TRACED_BATCH == 0 else 0


def _name_layers(layers: dict[tuple[str, ...], tuple[str, ...]], names: list[str]) -> tuple:
    """Pair the names of Linen's layers with their classes; inside NNX, a name has more parts than Linen's path."""
    owners = sorted({name.rpartition(".")[0] for name in names})
    paths = sorted(filter(None, layers), key=len)
    return tuple({o: layers[path] for path in paths for o in owners if f".{o}".endswith(f".{'.'.join(path)}")}.items())
