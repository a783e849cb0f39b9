"""Fingerprints of what a user's models, losses, metrics, optimizers and schedules compute in a run.

Each object is traced alone, without the algorithm, the mesh and the kernels, so that its fingerprint depends neither on
the hardware nor on ddjax's training code. Stored runs are compared with these fingerprints; after a change to what is
traced or hashed, raise `_FORMAT`.
"""

import contextlib
import dataclasses
import functools
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from ddjax.backend.eager import abstract_key, mute_debugging
from ddjax.backend.hashing.fingerprints import (
    Fingerprint,
    fingerprint_arrays,
    fingerprint_function,
    hash_text,
    join_fingerprints,
)
from ddjax.backend.hashing.libraries import find_version
from ddjax.backend.hashing.read_flags import ReadFlags, find_read_flags
from ddjax.backend.memo import ObjectKey, compute_once
from ddjax.backend.mistakes import allow_rank_promotion
from ddjax.backend.purposes import tracing_for
from ddjax.backend.torch_state import torch_state
from ddjax.calls import read_signature
from ddjax.data import DATASETS
from ddjax.errors import warn_user
from ddjax.experiments.construction import (
    execution,
    factory,
)
from ddjax.experiments.construction.customization import Architecture
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.inputs import DeviceGroup
from ddjax.experiments.construction.own_functions import LARGE_BATCH
from ddjax.experiments.construction.own_task import describe_outputs
from ddjax.learning.optimizers import OPTIMIZERS, build_server_optimizer
from ddjax.learning.own_loss import Score, divide_test_set
from ddjax.learning.parameter_trees import with_parameter_tree
from ddjax.learning.pure_model import make_pure_model
from ddjax.learning.tasks import OWN_TASK
from ddjax.models import MODELS
from ddjax.models.build import Constructor
from ddjax.models.flax.examination import TRACED_BATCH, make_example
from ddjax.models.flax.split import SplitModule, extract_params, make_abstract_module
from ddjax.models.kernels.operations import allow_kernels
from ddjax.models.modules import NetworkEntry
from ddjax.models.parameters import drop_empty_entries
from ddjax.models.views import WHOLE_INPUT, OnView
from ddjax.registry import Registry, bound_objects
from ddjax.schedules import SCHEDULES, build_schedule
from ddjax.settings.extensions import list_included_components
from ddjax.settings.functions import FUNCTIONS, find_metrics, list_filter_names
from ddjax.settings.measurements import MEASUREMENTS
from ddjax.settings.objects import WEIGHTS, list_code
from ddjax.settings.record import Record
from ddjax.storage.changes.round_traces import IN_ROUND, RoundTracer
from ddjax.types import Problem, PyTree

_FORMAT = {"ddjax fingerprints": "1"}
_STAND_IN = 0.375  # for hyperparameters, which are settings, and so are compared elsewhere


class Use(NamedTuple):
    """Use of a user's object in a run: the `setting` that names it, its `registry`, and its `name`."""

    setting: str
    registry: Registry
    name: str

    @property
    def label(self) -> str:
        """Name under which a folder records the object, as in `Code.label`."""
        return f"{self.registry.kind} {self.name}"


class BatchSizes(NamedTuple):
    """Numbers of examples in a `private` and a `reference` minibatch, and in each test set of a run."""

    private: int
    reference: int
    tests: tuple[int, ...]


def list_batch_sizes(settings: Record, problem: Problem) -> BatchSizes:
    """Return the sizes with which a run calls the user's code; of the local test sets, only the largest counts."""
    pooled = settings.devices if "pooled" in settings.entry.traits else 1
    private = pooled * settings.batch_size or problem.private_indices.shape[1]
    reference = len(problem.reference) if "reference_batch_size" in settings.used else 0
    tests = [len(problem.x_test)]
    if problem.extra_test:
        tests.append(len(problem.extra_test[0]))
    if problem.private_test:
        tests.append(int(np.bincount(problem.private_test[2], minlength=1).max()))
    return BatchSizes(private, min(settings.reference_batch_size or reference, reference), tuple(tests))


def list_traced_uses(settings: Record) -> list[Use]:
    """List where a run uses a user's objects of the kinds that have fingerprints, beginning with the models."""
    uses = [
        Use(setting, named.registry, named.entry.name)
        for setting, value in vars(settings).items()
        for named in bound_objects(value)
        if named.registry in _TRACERS.keys() - {FUNCTIONS} and named.entry.name in re.split("[:+]", value)
    ]
    if settings.loss_function:
        uses.append(Use("loss_function", FUNCTIONS, str(settings.loss_function)))
    uses += [Use("metrics", FUNCTIONS, name) for name in find_metrics(settings, MEASUREMENTS)]
    uses += [Use("frozen", FUNCTIONS, name) for name in list_filter_names(settings)]
    return sorted(uses, key=lambda use: use.registry is not MODELS)


def has_only_traced_components(include: Iterable[str]) -> bool:
    """Return whether these included files register only components of the kinds that have fingerprints."""
    return {named.registry for named in list_included_components(include)} <= {*_TRACERS, *IN_ROUND}


def list_versions(packages: Iterable[str]) -> dict[str, str]:
    """Return name → version for these installed packages, and for the format of the fingerprints."""
    return {package: find_version(package) for package in sorted(packages) if package not in _FORMAT} | _FORMAT


@contextlib.contextmanager
def hide_hardware(settings: Record) -> Iterator[None]:
    """Let the `with` block trace the same programs on every machine, with the dtypes of these settings."""
    with (
        execution.precision_scope(settings),
        jax.default_matmul_precision("highest"),
        jax.sharding.use_abstract_mesh(jax.sharding.AbstractMesh((), ())),
        jax.disable_jit(False),
        allow_kernels(False),
        tracing_for("differentiation"),  # for which ddjax's layers are the same on all platforms
        mute_debugging(),
    ):
        yield


@dataclasses.dataclass(frozen=True)
class CodeTracer:
    """Tracer of a user's objects for the shapes of one run; nothing is traced before `record` is read.

    Attributes:
      settings: resolved settings of the run.
      shapes: shapes of its problem.
      outputs: number of outputs of each model.
      groups: its groups of devices.
      sizes: the numbers of examples with which it calls the objects.
      round: tracer of its whole round.
    """

    settings: Record
    shapes: Problem
    outputs: int
    groups: list[DeviceGroup]
    sizes: BatchSizes
    round: RoundTracer

    @functools.cached_property
    def record(self) -> dict[str, Any]:
        """What a folder stores; it is empty if the run has none of a user's objects.

        `objects` maps each label to its `Fingerprint` for a fixed number of examples, and lacks what cannot be traced.
        `sized` has a further fingerprint for each number of examples that the object really gets. `set_metrics` lists
        the metrics of whole test sets. `predictions` has the fingerprints of the models in evaluation mode. If some of
        the user's code cannot be traced alone, `round` is the result of `RoundTracer.record`. `flags` has a digest of
        each absl flag that such code reads, and `unclear_flags` lists the objects that may read further flags which
        the round does not show. Two records are comparable if they have the same `context` and the same `versions` of
        libraries.
        """
        uses = list_traced_uses(self.settings)
        objects = self._trace_objects(uses)
        read_flags = self._find_flags({label for label, fingerprint in objects.items() if fingerprint.is_complete})
        flags = {name: digest for digests, _ in read_flags.values() for name, digest in digests.items()}
        outside_round = {use.label for use in uses if use.setting == "metrics"}
        round = self._trace_round() if read_flags.keys() - outside_round else {}
        is_round_shown = round and round["fingerprint"].is_complete
        hidden = read_flags.keys() & outside_round if is_round_shown else read_flags.keys()
        unclear = sorted(label for label in hidden if not read_flags[label].is_complete)
        for label in unclear:
            warn_user(
                f"ddjax may miss a change of an absl flag that the {label} reads, because its code does not name each "
                "flag as in FLAGS.name; after such a change, use a new folder"
            )
        if not (uses or flags or unclear or round):
            return {}
        traced = [use for use in uses if use.label in objects]
        sized: dict[str, dict[str, Fingerprint]] = {}
        for use in traced:
            sized.setdefault(use.label, {}).update(self._trace_real_sizes(use))
        packages = {package for code in list_code(vars(self.settings)) for package in code.identity.versions}
        packages = (packages | {"jax", "flax", "optax"}) - {"python", "ddjax"}
        return {
            "context": hash_text((self._data_key, [(str(name), view.to_numbers()) for name, view in self._models])),
            "versions": list_versions(packages),
            "objects": objects,
            "sized": sized,
            "set_metrics": [use.label for use in traced if use.setting == "metrics" and self._find_score(use).is_joint],
            "predictions": self._trace_predictions(traced),
            **({"round": round} if round else {}),
            "flags": flags,
            **({"unclear_flags": unclear} if unclear else {}),
        }

    def _trace_round(self) -> dict[str, Any]:
        try:
            with hide_hardware(self.settings), allow_rank_promotion():
                return self.round.record()
        except Exception as error:  # of any type, from the user's code
            reason = " ".join(f"{type(error).__name__}: {error}".split())[:200]
            warn_user(f"ddjax can compare the algorithm only by its source; tracing gave {reason}")
            return {}

    def _trace_predictions(self, traced: list[Use]) -> dict[str, Fingerprint]:
        fingerprints = {}
        for use in (use for use in traced if use.registry is MODELS):
            if (model := self._models.get((use.name, WHOLE_INPUT))) and model.behavior:
                with hide_hardware(self.settings):
                    arguments = model, self.shapes.x.shape[1:]
                    fingerprints[use.label] = self._trace_once(use, "predictions", fingerprint_predictions, *arguments)
        return fingerprints

    def _trace_objects(self, uses: list[Use]) -> dict[str, Fingerprint]:
        objects = {}
        for label in dict.fromkeys(use.label for use in uses):
            try:
                with hide_hardware(self.settings):
                    parts = [part for use in uses if use.label == label for part in _TRACERS[use.registry](self, use)]
            except Exception as error:  # of any type, from the user's code
                reason = " ".join(f"{type(error).__name__}: {error}".split())[:200]
                warn_user(f"ddjax can compare the {label} only by its source; tracing gave {reason}")
                continue
            if parts:
                objects[label] = join_fingerprints(parts)
        return objects

    def _trace_real_sizes(self, use: Use) -> Iterator[tuple[str, Fingerprint]]:
        """Yield a fingerprint for each size, because code such as `x[:500]` shows its meaning only for some sizes."""
        private, reference, tests = self.sizes
        if use.registry is MODELS:
            sizes = {private, reference}
        elif use.setting == "loss_function":
            sizes = {private, *(part.stop - part.start for size in tests for part in divide_test_set(size))}
        else:
            sizes = {*tests} if use.setting == "metrics" else set()
        trace = self._trace_model if use.registry is MODELS else self._trace_function
        for size in sorted(sizes - {0}):
            try:
                with hide_hardware(self.settings):
                    fingerprint = join_fingerprints(trace(use, size))
            except Exception as error:  # as for a metric that rejects a small local test set, and then gives NaN
                fingerprint = Fingerprint(type(error).__name__)
            yield f"{use.setting} {size}", fingerprint

    def _find_flags(self, traced: set[str]) -> dict[str, ReadFlags]:
        """Return label → the absl flags that it reads, for the objects without a label in `traced`."""
        settings = self.settings
        objects: dict[str, Any] = {}
        for value in vars(settings).values():
            for registry, entry, *_ in bound_objects(value):
                if registry not in (DATASETS, WEIGHTS, FUNCTIONS) and entry.name in re.split("[:+]", value):
                    objects[f"{registry.kind} {entry.name}"] = (
                        entry.source.source if isinstance(entry, NetworkEntry) else entry
                    )
        for use in list_traced_uses(settings):
            if use.setting in ("loss_function", "metrics"):
                objects[use.label] = self._find_score(use).function.value
        read_flags = {}
        for label in sorted(objects.keys() - traced):
            with torch_state():
                find = functools.partial(find_read_flags, objects[label])
                read_flags[label] = compute_once((find_read_flags, ObjectKey(objects[label])), find)
        return read_flags

    def _find_score(self, use: Use) -> Score:
        scores = dict(self.groups[0].customization.scores)
        return scores[OWN_TASK.metric if use.setting == "loss_function" else use.name]

    @functools.cached_property
    def _models(self) -> dict[Architecture, Constructor]:
        with hide_hardware(self.settings):
            settings = dataclasses.replace(self.settings, convolution="native")
            return factory.build_models(settings, self.shapes, self.outputs, self.groups)

    @property
    def _data_key(self) -> str:
        """Text of what determines the arguments with which the objects are called."""
        settings = self.settings
        arrays = [(array.shape[1:], str(array.dtype)) for array in (self.shapes.x, self.shapes.y)]
        options = settings.activation, settings.frozen, settings.adapters, bool(settings.loss_function)
        return str([arrays, self.outputs, *map(str, options)])

    def _trace_once(self, use: Use, key: Any, trace: Callable[..., Fingerprint], *arguments: Any) -> Fingerprint:
        """Call `trace` once for all runs of a sweep that have this object, this `key` and the same kind of data."""
        custom = self.groups[0].customization
        objects = bound_objects(getattr(self.settings, use.setting))
        digests = [named.digest for named in objects if named.entry.name == use.name]
        context = digests, self._data_key, custom.interface, custom.loss and custom.loss.targets
        return compute_once((CodeTracer, use.label, str(key), str(context)), lambda: trace(*arguments))

    def _trace_model(self, use: Use, size: int | None = None) -> Iterator[Fingerprint]:
        for (name, view), model in self._models.items():
            # Other models, such as those of PyTorch, are computed by ddjax's code.
            if str(name) == use.name and (model.behavior or hasattr(make_abstract_module(model), "_ddjax_starts")):
                yield self._trace_once(use, (view, size), fingerprint_model, model, self.shapes.x.shape[1:], size)

    def _trace_function(self, use: Use, size: int | None = None) -> Iterator[Fingerprint]:
        custom = self.groups[0].customization
        if use.setting == "frozen":  # a filter counts by the parameters that it selects
            yield Fingerprint(hash_text([sorted(parameters.arrays) for _, parameters in custom.frozen]))
            return
        is_loss = use.setting == "loss_function"
        score = self._find_score(use)
        if score.is_numpy:
            return
        direction = None if is_loss else find_metrics(self.settings, MEASUREMENTS)[use.name].higher_is_better
        if size is None:
            size = LARGE_BATCH if score.is_joint and score.has_separable_outputs else TRACED_BATCH
        y = jax.ShapeDtypeStruct((size, *self.shapes.y.shape[1:]), self.shapes.y.dtype)
        mask = jax.ShapeDtypeStruct((size,), bool)
        function = _with_gradient(score.compute_values) if is_loss else score.compute_values
        trace = functools.partial(fingerprint_function, function, note=direction)
        for model in self._models.values():
            modes = describe_outputs(model, self.shapes, self.outputs, bool(custom.loss))
            for outputs in modes if is_loss else modes[:1]:
                yield self._trace_once(use, (is_loss, outputs, size), trace, outputs.resize(size), y, mask)

    def _trace_optimizer(self, use: Use) -> Iterator[Fingerprint]:
        spec = getattr(self.settings, use.setting)
        trees = dict(self.groups[0].customization.trees)
        choice = OPTIMIZERS.parse(spec)
        takes_decay = self.settings.weight_decay and "weight_decay" in read_signature(choice.entry.build).parameters
        options = {"weight_decay": _STAND_IN} if takes_decay else {}

        def trace(architecture: Architecture) -> Fingerprint:
            if use.setting == "optimizer":
                optimizer = choice.build(lambda count: _STAND_IN / (count + 1), **options)
            else:
                optimizer = build_server_optimizer(spec, _STAND_IN, _STAND_IN / 2, _STAND_IN / 4)
            optimizer = with_parameter_tree(optimizer, trees.get((use.setting, architecture)))
            return _fingerprint_optimizer(optimizer, self._models[architecture])

        for architecture in self._models:
            yield self._trace_once(use, (use.setting, spec, options, architecture), trace, architecture)

    def _trace_schedule(self, use: Use) -> Iterator[Fingerprint]:
        spec = getattr(self.settings, use.setting)
        schedule = build_schedule(spec)
        rounds = self.settings.rounds if schedule.stretches else 1  # with the others, a run can be extended
        trace = functools.partial(fingerprint_function, schedule.step_sizes(_STAND_IN, rounds), note=schedule.power)
        yield self._trace_once(use, (spec, rounds), trace, jax.ShapeDtypeStruct((), jnp.int32))

    def _trace_weights(self, use: Use) -> Iterator[Fingerprint]:
        for named in bound_objects(self.settings.weights):
            if named.entry.name == use.name:
                yield self._trace_once(use, (), fingerprint_arrays, named.entry.build())


_TRACERS: dict[Registry, Callable[[CodeTracer, Use], Iterator[Fingerprint]]] = {
    MODELS: CodeTracer._trace_model,
    FUNCTIONS: CodeTracer._trace_function,
    OPTIMIZERS: CodeTracer._trace_optimizer,
    SCHEDULES: CodeTracer._trace_schedule,
    WEIGHTS: CodeTracer._trace_weights,
}


def fingerprint_model(model: Constructor, input_shape: tuple[int, ...], size: int | None = None) -> Fingerprint:
    """Trace the initialization, the training mode and the evaluation mode; without a batch `size`, also a gradient."""

    def construct(rngs: nnx.Rngs) -> Any:
        module = model(rngs)
        return module.model if isinstance(module, OnView) else module

    split = SplitModule(make_abstract_module(construct))

    def train(params: PyTree, x: PyTree, key: jax.Array) -> PyTree:
        outputs, effects = split.call(params, x, True, key)
        if hasattr(effects.module, "at_each_token"):
            outputs = outputs, effects.module.at_each_token(x)
        return outputs, effects.statistics

    def run(key: jax.Array, x: PyTree) -> PyTree:
        module = construct(nnx.Rngs(key))
        params = extract_params(module, constant=False)
        starts = getattr(module, "_ddjax_starts", None)
        step = train if size else _with_gradient(train)
        return params, starts and starts(), step(params, x, key), split.call(params, x, False)[0]

    x = _make_inputs(model, input_shape, size or TRACED_BATCH)
    return fingerprint_function(run, abstract_key(), x, note=[*map(jax.tree_util.keystr, split.statistics)])


def fingerprint_predictions(model: Constructor, input_shape: tuple[int, ...]) -> Fingerprint:
    """Trace the evaluation mode for any parameters, so that neither the initialization nor dropout counts."""
    split = SplitModule(make_abstract_module(model))
    params = jax.eval_shape(lambda key: extract_params(model(nnx.Rngs(key)), constant=False), abstract_key())
    x = _make_inputs(model, input_shape, TRACED_BATCH)
    return fingerprint_function(lambda params, x: split.call(params, x, False)[0], params, x)


def _make_inputs(model: Constructor, input_shape: tuple[int, ...], size: int) -> PyTree:
    layout = model.behavior.layout if model.behavior else input_shape
    if model.interface:
        return model.interface.make_example(size, layout)
    return make_example((size, *layout), model.takes_tokens)


def _fingerprint_optimizer(optimizer: Any, model: Constructor) -> Fingerprint:
    pure = make_pure_model(model, classifies=False)
    params = drop_empty_entries(pure.trained(jax.eval_shape(pure.init, abstract_key())))

    def step(gradient: PyTree, state: PyTree, params: PyTree) -> PyTree:
        return optimizer.init(params), optimizer.update(gradient, state, params)

    return fingerprint_function(step, params, jax.eval_shape(optimizer.init, params), params)


def _with_gradient(function: Callable) -> Callable:
    """Let a function also return a gradient for its first argument, which shows custom derivatives."""

    def add_up(*arguments: Any) -> tuple[jax.Array, PyTree]:
        results = function(*arguments)
        return sum((jnp.sum(leaf, dtype=float) for leaf in jax.tree.leaves(results)), jnp.zeros(())), results

    return jax.grad(add_up, has_aux=True, allow_int=True)


def trace_users_code(experiment: Experiment) -> dict[str, Any]:
    """Return `CodeTracer.record`; it is empty for an experiment that was not built from settings."""
    if not (recipe := experiment.recipe):
        return {}
    settings = experiment.record
    outputs = experiment.facts["outputs"]
    sizes = list_batch_sizes(settings, experiment.problem)
    round_tracer = RoundTracer(settings, recipe.unplaced, outputs, recipe.groups, recipe.values, recipe.blueprint)
    return CodeTracer(settings, recipe.shapes, outputs, recipe.groups, sizes, round_tracer).record
