"""Flax modules as pure functions of their parameters, their running statistics, and a key.

Running statistics, as in BatchNorm, are stored among the parameters, and their "gradient" is their change. Algorithms
that average, send or store parameters need no extra code for statistics. `stacked.mark_statistics` lets compressors
recognize them.

Every Flax variable that is no parameter counts as a running statistic, and integers are stored as floats. Algorithms
then need no further case.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax
from flax import nnx

from ddjax.backend.derivatives import call_with_safe_roots
from ddjax.backend.eager import is_eager
from ddjax.backend.memo import ObjectKey, compute_once
from ddjax.backend.plan import current_plan
from ddjax.backend.purposes import is_tracing_for
from ddjax.backend.unstable import open_program
from ddjax.errors import InputError
from ddjax.learning.dataflow import returns_probabilities
from ddjax.learning.dp_sgd import Clipped
from ddjax.learning.freezing import stop_frozen_gradients
from ddjax.learning.layers import find_normalization_layers
from ddjax.learning.losses import lift_masked_logits
from ddjax.learning.optimizers import CountsRounds, count_accumulated_updates
from ddjax.models.build import Constructor
from ddjax.models.converted import ConvertedModule
from ddjax.models.dense import Dense
from ddjax.models.flax.conventions import find_prediction
from ddjax.models.flax.examination import name_constants
from ddjax.models.flax.functional import FunctionalModule
from ddjax.models.flax.initialization import trace_without_mesh
from ddjax.models.flax.split import (
    SplitModule,
    call_module,
    extract_params,
    is_library_layer,
    is_narrow_float,
    leaves_by_path,
    make_abstract_module,
)
from ddjax.models.flax.substitution import call_with_substitutes
from ddjax.models.kernels.operations import allow_kernels
from ddjax.models.layers import select_last_token
from ddjax.models.normalization import weighted_examples
from ddjax.models.parameters import by_name, drop_empty_entries, name_path
from ddjax.models.views import OnView
from ddjax.stacked import fill_missing
from ddjax.types import Device, PyTree, working_dtype

_SMALLEST_PROBABILITY = 1e-18  # whose reciprocal, the slope of the logarithm, can still be squared in float32
NEEDS_ONE_ARRAY = (
    "this algorithm needs a model that returns one array [B, …, K], or a dictionary with such an entry 'logits'; for "
    "other outputs, use an algorithm that only averages parameters, such as --algorithm=fedavg or dsgd"
)


class PureModel:
    """ONE device's Flax module, wrapped as pure functions of its parameters.

    `params` is a dictionary of the module's parameters and running statistics (see `SplitModule`). The
    statistics are therefore averaged, sent and stored like parameters, but they are not compressed (see
    `stacked.mark_statistics`). In a gradient pytree, the leaf of a running statistic holds its change, `old − new`,
    instead of a derivative. The random keys of layers such as Dropout are not part of `params`, because they are
    derived from the key of a step. Neither are the frozen parameters of a `Constructor`.

    Args:
      build: constructor of an NNX module `[B, …] → [B, K]`.
      classifies: whether the outputs must be logits. If so, a module's probabilities are converted to
        log-probabilities, and a single logit `f` for two classes is converted to the pair `(0, f)`.

    Attributes:
      definition: the module as DP-SGD differentiates it.
      has_statistics: whether training changes running statistics.
      pools_examples: whether these statistics depend on the examples of a minibatch, as those of BatchNorm do.
      is_random: whether the module draws random numbers in training.
      frozen: hash of the module's frozen parameters, which are not part of `params`; empty if there are none.
      loss: the module's replacement for `Task.loss`; usually `None`.
      has_own_loss: whether `loss` is a user's function, which gets whatever the module returns.
      has_joint_loss: whether that function must get a whole minibatch at once.
      num_outputs: number `K` of outputs; `None` if only a trace would show it.
      starts: the module's value of `Learner.starts`; usually `None`.
      normalization: names of the module's normalization layers; `None` if they are not known.
      is_causal: whether the module is a language model that predicts the next token at every position (see
        `models.registry.ModelEntry.causal`).

    Raises:
      InputError: as in `SplitModule`.
    """

    def __init__(self, build: Callable[[nnx.Rngs], nnx.Module], classifies: bool = False):
        module = make_abstract_module(build)
        self._model = build if isinstance(build, Constructor) else Constructor(build)
        self._split = SplitModule(module)
        self._behavior = self._model.behavior
        self.has_statistics = bool(self._behavior.changing if self._behavior else self._split.statistics)
        self.pools_examples = self._behavior.pools_examples if self._behavior else self.has_statistics
        self.is_random = (self._behavior or self._split).is_random
        self._classifies = classifies
        self._probabilities: dict[bool, bool] = {}  # training mode or not → whether the module returns probabilities
        self._interface = self._model.interface
        self._keeps_outputs = bool(self._interface and self._interface.keeps_outputs)
        self._paths = [path for path, _ in nnx.to_flat_state(nnx.state(module, nnx.Not(nnx.RngState)))]
        self._constants = name_constants(self._behavior, module) if self._behavior else frozenset()
        layers = [layer for _, layer in nnx.iter_modules(module)]
        self._may_mask = classifies and any(map(_is_foreign, layers))
        self._may_cache_traces = any(_is_foreign(layer) and not isinstance(layer, ConvertedModule) for layer in layers)
        # Tracing takes time, and the models of ddjax return logits.
        names_logits = self._behavior and isinstance(self._behavior.returned[0], Mapping)
        self._inspected = self._may_mask and not names_logits
        if self._inspected and self._behavior:
            in_evaluation, in_training = map(returns_probabilities, self._behavior.programs)
            self._probabilities = {False: in_evaluation, True: in_training}
        self.is_causal = hasattr(module, "at_each_token") or bool(self._behavior and self._behavior.causal)
        self.has_own_loss = self._model.loss is not None
        self.has_joint_loss = getattr(self._model.loss, "is_joint", False)
        self.loss: Any = self._model.loss or getattr(module, "_ddjax_loss", None)
        self.starts = getattr(module, "_ddjax_starts", None)
        self.normalization = find_normalization_layers(module, self._behavior.layers if self._behavior else ())
        self.frozen = "".join(layer.frozen for layer in layers if isinstance(layer, ConvertedModule))
        if self._model.frozen:
            self.frozen += self._model.frozen.digest
        self.num_outputs = self._count_outputs()
        # Tracing a user's model is slow, and a run needs these programs several times.
        self._draw = trace_without_mesh(self._draw_params) if self._behavior else self._draw_params
        self._call_in_evaluation = jax.jit(lambda params, x: self._call(params, x, False)[0], inline=True)
        # The fast norms would count frozen layers, and a user's loss may couple the examples of a minibatch.
        clips_by_layer = not (self._model.frozen or self._keeps_outputs)
        self.definition = Clipped(self._outputs_for_clipping, module if clips_by_layer else None)

    def _call(
        self,
        params: PyTree,
        x: jax.Array,
        training: bool,
        key: jax.Array | None = None,
        stream: int = 0,
        at_each_token: bool = False,
        squares: jax.Array | None = None,
    ) -> tuple[jax.Array, PyTree]:
        """Return the module's predictions, and the running statistics that it has changed."""

        def method(module: Any, x: jax.Array, training: bool, key: jax.Array | None) -> jax.Array:
            if squares is not None:  # DP-SGD finds the norms of the examples' gradients through the dense layers
                for _, layer in nnx.iter_modules(module):
                    if isinstance(layer, Dense):
                        layer.squares = squares
            if at_each_token and hasattr(module, "at_each_token"):
                return module.at_each_token(x)
            if isinstance(module, OnView):
                x = module.select(x)
                module = module.model
            outputs = call_module(module, self._prepare_inputs(x), training, key)
            return self._select_prediction(outputs, x, at_each_token)

        def forward(params: PyTree, x: jax.Array) -> tuple[jax.Array, PyTree]:
            if self._model.frozen:
                params = self._model.frozen.insert_into(params, self._paths)
            outputs, effects = self._split.call(params, x, training, key, stream, method)
            constants = [path for path in self._split.statistics if name_path(path) in self._constants]
            return outputs, _replace_leaves(dict.fromkeys(constants), effects.statistics)

        # ddjax has faster convolutions and poolings for CPUs. Flax has no hook for pooling, so they are exchanged in
        # the traced program.
        convolves_or_pools = self._behavior and self._behavior.slides
        if convolves_or_pools and not is_eager() and current_plan().hardware.has_kernels:
            return call_with_substitutes(forward, self._model.convolve, params, x)
        return forward(params, x)

    def _select_prediction(self, outputs: PyTree, x: jax.Array, at_each_token: bool) -> PyTree:
        """Return the part of a module's `outputs` that the loss takes."""
        if self._keeps_outputs:
            return outputs
        behavior = self._behavior
        if not isinstance(outputs, jax.Array):
            outputs = by_name(outputs)[find_prediction(outputs, len(x), behavior and behavior.outputs)]
        if self._model.predicts_padding:  # token 0 is padding, and never a target
            outputs = outputs[..., 1:]
        if behavior and behavior.causal and not at_each_token:
            return select_last_token(outputs, x)
        return outputs

    def init(self, key: jax.Array) -> PyTree:
        """Draw initial `params`."""
        return self._draw(key)

    def _draw_params(self, key: jax.Array) -> PyTree:
        params = extract_params(self._model(nnx.Rngs(key)), constant=not self.has_statistics)
        return self._model.frozen.remove_from(params) if self._model.frozen else params

    def _count_outputs(self) -> int | None:
        """Return the number `K` of values in a row of `outputs`, if the examination of a user's model has shown it."""
        shape: Any = getattr(self._behavior.returned[0], "shape", ()) if self._behavior else ()
        if self._keeps_outputs and shape:
            return math.prod(shape[1:])
        return shape[1] if len(shape) == 2 and shape[1] > 1 else None

    def _prepare_inputs(self, x: jax.Array) -> PyTree:
        """Return the inputs `[B, …]` of a problem in the form that the module takes."""
        if self._interface and self._interface.packing:
            return self._interface.packing.unpack(jnp.asarray(x))
        if self._behavior:
            return jnp.asarray(x).reshape(len(x), *self._behavior.layout)
        return x.astype(float) if self._interface and not self._model.takes_tokens else x

    def evaluate(self, params: PyTree, x: jax.Array) -> PyTree:
        """Compute what the loss takes in evaluation mode: with the running statistics, and without randomness."""
        reuses_trace = self._behavior and is_tracing_for("evaluation") and not is_tracing_for("differentiation")
        with allow_kernels(self._model.allows_kernels):
            outputs = self._call_in_evaluation(params, x) if reuses_trace else self._call(params, x, False)[0]
            return self._for_loss(outputs, params, x, training=False)

    def outputs(self, params: PyTree, x: jax.Array) -> jax.Array:
        """Compute the outputs `[B, K]` in evaluation mode."""
        return self.as_rows(self.evaluate(params, x), x, training=False)

    def as_rows(self, outputs: PyTree, x: jax.Array, training: bool) -> jax.Array:
        """Convert what the loss takes into logits or plain values `[B, K]`, with all positions side by side.

        The result is 0 at the positions that the inputs `x` mask, so all models agree there. In training, logits
        such as −∞ are raised by `lift_masked_logits`.

        Raises:
          InputError: the module returns several arrays to a user's loss.
        """
        lift = lift_masked_logits if training and self._may_mask else lambda logits: logits
        if not self._keeps_outputs:
            return lift(outputs)
        outputs = select_logits(outputs)
        if not isinstance(outputs, jax.Array):
            raise InputError(NEEDS_ONE_ARRAY)
        outputs = lift(outputs.astype(float))
        if self._probabilities.get(training):
            outputs = jnp.log(jnp.maximum(outputs, _SMALLEST_PROBABILITY))
        if self._model.position_mask:
            outputs = jnp.where(self._read_position_mask(x)[..., None], outputs, 0)
        return outputs.reshape(len(outputs), -1)

    def discount_masked_positions(self, share: jax.Array, x: jax.Array) -> jax.Array:
        """Scale the weights `[B]` of the inputs `x`, so that a mean over positions counts only unmasked ones."""
        if not self._model.position_mask:
            return share
        mask = self._read_position_mask(x).reshape(len(x), -1)
        return share * mask.shape[1] / jnp.maximum(mask.sum(1), 1)

    def _read_position_mask(self, x: jax.Array) -> jax.Array:
        return by_name(self._prepare_inputs(x))[self._model.position_mask] != 0

    def _outputs_for_clipping(self, params: PyTree, x: jax.Array, squares: jax.Array | None) -> jax.Array:
        if self._split.statistics:  # running statistics must not add to the norm of a gradient
            params = fill_missing(self.trained(params), jax.lax.stop_gradient(params))
        with allow_kernels(self._model.allows_kernels):
            outputs, _ = self._call(stop_frozen_gradients(params), x, True, squares=squares)
        return self._for_loss(outputs, params, x, training=True)

    def returns_probabilities(self) -> bool:
        """Return whether the module ends with a softmax or a sigmoid; false until the module has been called."""
        return any(self._probabilities.values())

    def _for_loss(self, outputs: PyTree, params: PyTree, x: jax.Array, training: bool) -> PyTree:
        """Return the outputs as they are for a user's loss, and otherwise as logits or predicted numbers."""
        if self._inspected and training not in self._probabilities:
            with weighted_examples(None), allow_kernels(False):
                traced = jax.make_jaxpr(lambda params, x: self._call(params, x, training)[0])(params, x)
            self._probabilities[training] = returns_probabilities(open_program(traced))
        if self._keeps_outputs:
            return outputs
        are_probabilities = self._probabilities.get(training, False)
        if outputs.ndim == 1:
            outputs = outputs[:, None]
        if is_narrow_float(outputs):
            outputs = outputs.astype(float)
        if self._classifies and outputs.shape[-1] == 1:  # the one output belongs to the second of two classes
            first_class = 1 - outputs if are_probabilities else jnp.zeros_like(outputs)
            outputs = jnp.concatenate([first_class, outputs], -1)
        if are_probabilities:
            return jnp.log(jnp.maximum(outputs, _SMALLEST_PROBABILITY))
        return outputs

    def trained_outputs(
        self,
        params: PyTree,
        x: jax.Array,
        key: jax.Array | None = None,
        weight: jax.Array | None = None,
        stream: int = 0,
    ) -> tuple[jax.Array, PyTree]:
        """Compute the outputs `[B, K]` in training mode, and the new running statistics; see `train`."""
        outputs, statistics = self.train(params, x, key, weight, stream)
        return self.as_rows(outputs, x, training=True), statistics

    def train(
        self,
        params: PyTree,
        x: jax.Array,
        key: jax.Array | None = None,
        weight: jax.Array | None = None,
        stream: int = 0,
        at_each_token: bool = False,
    ) -> tuple[PyTree, PyTree]:
        """Compute what the loss takes in training mode, and the new running statistics.

        Args:
          params: parameters and running statistics.
          x: `[B, …]` inputs.
          key: key of the step; a fixed key if `None`.
          weight: `[B]` weights of the examples in the batch statistics, as in BatchNorm; `None` if all are equal.
          stream: index of this forward pass within the step, so that each pass gets its own random numbers.
          at_each_token: whether to return the outputs at every token position, `[B, L, K]`. Only for causal language
            models.

        Raises:
          InputError: the model has a BatchNorm layer without running statistics. The error is also raised if `weight`
            is given for a model with running statistics, but no layer uses `weight`.
        """
        retraces = weight is not None and self.pools_examples and self._may_cache_traces
        with weighted_examples(weight, retraces) as readers, allow_kernels(self._model.allows_kernels):
            outputs, statistics = self._call(stop_frozen_gradients(params), x, True, key, stream, at_each_token)
        if readers and not self.has_statistics:
            raise InputError(
                "without running statistics, BatchNorm would let predictions depend on other examples; leave out "
                "track_running_stats=False"
            )
        if self.pools_examples and weight is not None and not readers:
            raise InputError(
                "padding would count as examples in running statistics of the model; use Flax's BatchNorm for them, "
                "or set batch_size, and local_steps instead of local_epochs"
            )
        return self._for_loss(outputs, params, x, training=True), statistics

    def with_statistics(self, params: PyTree, statistics: PyTree) -> PyTree:
        """Replace the running statistics in `params`."""
        return _replace_leaves(leaves_by_path(statistics), params)

    def with_change(self, gradient: PyTree, params: PyTree, statistics: PyTree) -> PyTree:
        """Return `gradient` with the leaf of each running statistic set to that statistic's change, `old − new`.

        The old values come from `params`, and the new values from `statistics`.
        """
        old = leaves_by_path(params)
        new = leaves_by_path(statistics)
        changes = {
            path: old[path] - new[path].astype(old[path].dtype) if path in new else jnp.zeros_like(old[path])
            for path in self._split.statistics
            if path in old  # unlike a frozen constant
        }
        return _replace_leaves(changes, gradient)

    def trained(self, params: PyTree) -> PyTree:
        """Return only the trainable parameters: `params` with each running statistic replaced by `None`."""
        return _replace_leaves(dict.fromkeys(self._split.statistics), params)


def select_logits(outputs: PyTree) -> PyTree:
    """Return the entry `logits` of a dictionary of outputs, and any other outputs as they are."""
    return outputs.get("logits", outputs) if isinstance(outputs, Mapping) else outputs


def make_pure_model(build: Callable[[nnx.Rngs], nnx.Module], classifies: bool) -> PureModel:
    """Return `PureModel(build, classifies)`; a run needs it many times, so that of a user's JAX model is made once."""
    if not (isinstance(build, Constructor) and build.behavior):
        return compute_once((PureModel, ObjectKey(build), classifies), lambda: PureModel(build, classifies))
    key = classifies, working_dtype()
    if key not in build.pure_models:
        build.pure_models[key] = PureModel(build, classifies)
    return build.pure_models[key]


def optimizer_steps(
    optimizer: optax.GradientTransformation, trained: Callable[[PyTree], PyTree]
) -> tuple[Callable[[PyTree], Device], Callable[[Device, PyTree], Device]]:
    """Make the functions `Learner.restart`, which initializes the optimizer, and `Learner.update`, which takes a step.

    The function `trained` removes running statistics, as in BatchNorm, from a pytree, so that `optimizer` never sees
    them.
    """

    def restart(params: PyTree) -> Device:
        return Device(params, optimizer.init(drop_empty_entries(trained(params))))

    def update(device: Device, gradient: PyTree) -> Device:
        state = device.optimizer if isinstance(optimizer, CountsRounds) else count_accumulated_updates(device.optimizer)
        params = drop_empty_entries(trained(device.params))
        updates, state = call_with_safe_roots(optimizer.update, drop_empty_entries(trained(gradient)), state, params)
        pairs = zip(jax.tree.leaves(updates), jax.tree.leaves(params), strict=False)
        if any(jnp.shape(change) != jnp.shape(leaf) for change, leaf in pairs):
            raise InputError(
                "the optimizer's updates do not have the shapes of the parameters; it gets the mean gradient of a "
                "minibatch, so use --epsilon for DP-SGD"
            )
        # The "gradient" of a running statistic is `old − new`, so adding its negative gives the new value.
        changes = _replace_leaves(leaves_by_path(updates), jax.tree.map(jnp.negative, gradient))
        return Device(optax.apply_updates(device.params, changes), state)

    return restart, update


def _is_foreign(layer: nnx.Module) -> bool:
    """Return whether a user has written the computation of a layer."""
    wrappers = ConvertedModule | FunctionalModule | nnx.Sequential | nnx.bridge.ToNNX
    return not is_library_layer(layer) or isinstance(layer, wrappers)


def _replace_leaves(values: dict[Any, Any], tree: PyTree) -> PyTree:
    return jax.tree_util.tree_map_with_path(lambda path, leaf: values.get(path, leaf), tree)
