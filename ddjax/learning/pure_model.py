"""Flax modules as pure functions of their parameters, their running statistics, and a key."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from flax import nnx

from ddjax.backend.derivatives import call_with_safe_roots
from ddjax.errors import InputError
from ddjax.learning.dataflow import returns_probabilities
from ddjax.learning.freezing import stop_frozen_gradients
from ddjax.learning.layers import find_normalization_layers
from ddjax.models.kernels.operations import allow_kernels
from ddjax.models.normalization import BatchNorm, weighted_examples
from ddjax.models.pytorch import TorchModule
from ddjax.stacked import fill_missing, mark_statistics
from ddjax.types import Device, PyTree, working_dtype

# Random layers fold this number, or one just below it, into the key of a step; nothing else uses these numbers.
_RNG_STREAM = 2**31 - 1
_SMALLEST_PROBABILITY = 1e-18  # whose reciprocal, the slope of the logarithm, can still be squared in float32


class PureModel:
    """ONE device's Flax module, wrapped as pure functions of its parameters.

    `params` is a dictionary of the module's parameters and running statistics (`nnx.BatchStat`, as in BatchNorm). The
    statistics are therefore averaged, sent and stored like parameters, but they are not compressed (see
    `stacked.mark_statistics`). In a gradient pytree, the leaf of a running statistic holds its change, `old − new`,
    instead of a derivative. The random keys of layers such as Dropout are not part of `params`, because they are
    derived from the key of a step.

    Args:
      build: constructor of an NNX module `[B, …] → [B, K]`.
      classifies: whether the outputs must be logits. If so, a module's probabilities are converted to
        log-probabilities, and a single logit `f` for two classes is converted to the pair `(0, f)`.

    Attributes:
      definition: graph definition of the module in evaluation mode.
      has_statistics: whether the module has running statistics.
      is_random: whether the module draws random numbers in training.
      frozen: hash of the module's frozen parameters, which are not part of `params`; empty if there are none.
      loss: the module's replacement for `Task.loss`; usually `None`.
      starts: the module's value of `Learner.starts`; usually `None`.
      normalization: names of the module's normalization layers.
      is_causal: whether the module is a language model that predicts the next token at every position (see
        `models.registry.ModelEntry.causal`).

    Raises:
      InputError: a Dropout layer has no key.
    """

    def __init__(self, build: Callable[[nnx.Rngs], nnx.Module], classifies: bool = False):
        module = nnx.eval_shape(lambda: build(nnx.Rngs(0)))
        self._chance: Any = nnx.state(module, nnx.RngState)
        self._statistics = set(_leaves_by_path(_get_statistics(module)))
        self._build, self._allows_kernels = build, not hasattr(module, "without_kernels")
        self.has_statistics, self.is_random = bool(self._statistics), bool(jax.tree.leaves(self._chance))
        self._classifies, self._probabilities = classifies, dict[bool, bool]()
        # Tracing takes time, and the models of ddjax return logits.
        self._inspected = classifies and any(_is_foreign(layer) for _, layer in nnx.iter_modules(module))
        self.is_causal = hasattr(module, "at_each_token")
        self.loss, self.starts = getattr(module, "_ddjax_loss", None), getattr(module, "_ddjax_starts", None)
        self.normalization = find_normalization_layers(module)
        self.frozen = ""
        for _, layer in nnx.iter_modules(module):
            self.frozen += layer.frozen if isinstance(layer, TorchModule) else ""
            if isinstance(layer, nnx.Dropout) and layer.rngs is None and layer.rate > 0 and not layer.deterministic:
                raise InputError("a Dropout layer of the model has no key; construct it with nnx.Dropout(…, rngs=rngs)")
            if isinstance(layer, nnx.BatchNorm) and type(layer).__call__ is nnx.BatchNorm.__call__:
                layer.__class__ = BatchNorm  # which leaves out padding
        self.definition = self._in_mode(module, training=False)
        self._in_training = self._in_mode(module, training=True)

    def _in_mode(self, module: nnx.Module, training: bool) -> nnx.GraphDef:
        module.set_attributes(
            lambda _, layer: not isinstance(layer, nnx.Dropout) or layer.rngs is not None,
            deterministic=not training,
            use_running_average=not training,
            raise_if_not_found=False,
        )
        return nnx.split(module)[0]

    def _module(self, definition: nnx.GraphDef, params: PyTree, key: jax.Array | None, stream: int = 0) -> nnx.Module:
        if not self.is_random:
            return nnx.merge(definition, nnx.State(params))
        key = jax.random.fold_in(jax.random.key(0) if key is None else key, _RNG_STREAM - stream)
        leaves, structure = jax.tree.flatten(self._chance)
        drawn = [
            jax.random.split(jax.random.fold_in(key, number), leaf.shape)
            if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)
            else jnp.zeros(leaf.shape, leaf.dtype)
            for number, leaf in enumerate(leaves)
        ]
        return nnx.merge(definition, jax.tree.unflatten(structure, drawn), nnx.State(params))

    def init(self, key: jax.Array) -> PyTree:
        """Draw initial `params`."""
        module = self._build(nnx.Rngs(key))
        state = mark_statistics(nnx.to_pure_dict(nnx.state(module, nnx.Not(nnx.RngState))), _get_statistics(module))
        # By default, Flax makes parameters and statistics in single precision, even in a run in double precision.
        return jax.tree.map(lambda leaf: leaf.astype(working_dtype()) if leaf.dtype == jnp.float32 else leaf, state)

    def outputs(self, params: PyTree, x: jax.Array) -> jax.Array:
        """Compute the outputs in evaluation mode: with the running statistics, and without randomness."""
        with allow_kernels(self._allows_kernels):
            return self._to_logits(self._module(self.definition, params, None)(x), params, x, training=False)

    def returns_probabilities(self) -> bool:
        """Return whether the module ends with a softmax or a sigmoid; false until the module has been called."""
        return any(self._probabilities.values())

    def _to_logits(self, outputs: jax.Array, params: PyTree, x: jax.Array, training: bool) -> jax.Array:
        if self._inspected and training not in self._probabilities:
            definition = self._in_training if training else self.definition
            with weighted_examples(None), allow_kernels(False):
                traced = jax.make_jaxpr(lambda params, x: self._module(definition, params, None)(x))(params, x)
            self._probabilities[training] = returns_probabilities(traced.jaxpr)
        probabilities = self._probabilities.get(training, False)
        outputs = outputs[:, None] if outputs.ndim == 1 else outputs
        if self._classifies and outputs.shape[-1] == 1:
            outputs = jnp.concatenate([1 - outputs if probabilities else jnp.zeros_like(outputs), outputs], -1)
        return jnp.log(jnp.maximum(outputs, _SMALLEST_PROBABILITY)) if probabilities else outputs

    def trained_outputs(
        self,
        params: PyTree,
        x: jax.Array,
        key: jax.Array | None = None,
        weight: jax.Array | None = None,
        stream: int = 0,
        at_each_token: bool = False,
    ) -> tuple[jax.Array, PyTree]:
        """Compute the outputs in training mode, and the new running statistics.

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
        module: Any = self._module(self._in_training, stop_frozen_gradients(params), key, stream)
        with weighted_examples(weight) as readers, allow_kernels(self._allows_kernels):
            outputs = module.at_each_token(x) if at_each_token else module(x)
        if readers and not self.has_statistics:
            raise InputError(
                "without running statistics, BatchNorm would let predictions depend on other examples; leave out "
                "track_running_stats=False"
            )
        if self.has_statistics and weight is not None and not readers:
            raise InputError(
                "padding would count as examples in running statistics of the model; use nnx.BatchNorm for them, or "
                "set batch_size, and local_steps instead of local_epochs"
            )
        return self._to_logits(outputs, params, x, training=True), _get_statistics(module)

    def with_statistics(self, params: PyTree, statistics: PyTree) -> PyTree:
        """Replace the running statistics in `params`."""
        return _replace_leaves(_leaves_by_path(statistics), params)

    def with_change(self, gradient: PyTree, params: PyTree, statistics: PyTree) -> PyTree:
        """Return `gradient` with the leaf of each running statistic set to that statistic's change, `old − new`.

        The old values come from `params`, and the new values from `statistics`.
        """
        old = _leaves_by_path(params)
        return _replace_leaves(
            {path: old[path] - new.astype(old[path].dtype) for path, new in _leaves_by_path(statistics).items()},
            gradient,
        )

    def trained(self, params: PyTree) -> PyTree:
        """Return only the trainable parameters: `params` with each running statistic replaced by `None`."""
        return _replace_leaves(dict.fromkeys(self._statistics), params)


def optimizer_steps(
    optimizer: optax.GradientTransformation, trained: Callable[[PyTree], PyTree]
) -> tuple[Callable[[PyTree], Device], Callable[[Device, PyTree], Device]]:
    """Make the functions `Learner.restart`, which initializes the optimizer, and `Learner.update`, which takes a step.

    The function `trained` removes running statistics, as in BatchNorm, from a pytree, so that `optimizer` never sees
    them.
    """

    def restart(params: PyTree) -> Device:
        return Device(params, optimizer.init(trained(params)))

    def update(device: Device, gradient: PyTree) -> Device:
        updates, state = call_with_safe_roots(
            optimizer.update, trained(gradient), device.optimizer, trained(device.params)
        )
        changes = fill_missing(updates, jax.tree.map(jnp.negative, gradient))
        return Device(optax.apply_updates(device.params, changes), state)

    return restart, update


def _is_foreign(layer: nnx.Module) -> bool:
    """Return whether a user has written the computation of a layer."""
    library = type(layer).__module__.partition(".")[0] in ("ddjax", "flax")
    return not library or isinstance(layer, TorchModule | nnx.Sequential)


def _get_statistics(module: nnx.Module) -> PyTree:
    return nnx.to_pure_dict(nnx.state(module, nnx.BatchStat))


def _leaves_by_path(tree: PyTree) -> dict[Any, Any]:
    return dict(jax.tree_util.tree_leaves_with_path(tree))


def _replace_leaves(values: dict[Any, Any], tree: PyTree) -> PyTree:
    return jax.tree_util.tree_map_with_path(lambda path, leaf: values.get(path, leaf), tree)
