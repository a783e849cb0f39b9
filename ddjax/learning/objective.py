"""The loss `L_n = private loss + ρ D(s_n, z_n)` of one device, its weight `ρ`, and its gradient.

Only this module defines the loss of a learner. Private and reference examples share one pass of BatchNorm. It is
cheaper than two passes, and as accurate.
"""

import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ddjax.errors import InputError
from ddjax.learning import losses
from ddjax.learning.batch_axes import crop_outputs
from ddjax.learning.features import call_with_features
from ddjax.learning.micro_batches import accumulate_gradients, differentiate_in_parts
from ddjax.learning.own_loss import NEEDS_EXAMPLE_LOSSES
from ddjax.learning.pure_model import PureModel
from ddjax.learning.replay import call_with_activations
from ddjax.learning.tasks import Task, infer_task
from ddjax.types import Activations, PyTree, StepInfo

# Lower bound on a class frequency in logit adjustment, because a device may hold no example of that class.
MIN_CLASS_FREQUENCY = 1e-3
# That bound makes a missing class almost free, so devices can agree on one class for all inputs. A divergence whose
# gradient vanishes for confident errors never corrects this. It gets this bound, as a multiple of `1 / K`.
# With fewer than ten classes, it gets the bound for ten, because a higher one would hide a class that is really rare.
_MIN_RELATIVE_FREQUENCY = 0.3
_SMALLEST_TARGET = 1e-18
_NEGLIGIBLE = 1e-15  # a decrease whose reciprocal can still be squared in float32, as derivatives of a run need


class DistillationWeight(NamedTuple):
    """The weight of the distillation loss in step `t`, `min(f(t) ρ, D / (η(t) ‖∇D‖²))`.

    Attributes:
      rho: `ρ`, the paper's constant weight.
      factors: `f`, the warm-up; `None` for the factor 1. It becomes `Learner.weight_factors`.
      step_sizes: `η`, for Polyak's limit; `None` for no limit. It becomes `Learner.step_sizes`.
    """

    rho: Any
    factors: Callable[[jax.Array], jax.Array] | None = None
    step_sizes: Callable[[jax.Array], jax.Array] | None = None

    def warm_up(self, factor: Any) -> Any:
        """Return `f(t) ρ`, given `f(t)` or `None`."""
        return self.rho if factor is None else factor * self.rho


def warm_up_weight(steps: int, rounds: Any, count: jax.Array) -> jax.Array:
    """Return `f(t)` after `count` steps, in a linear warm-up of `rounds` that have these `steps`."""
    round = count // steps
    return jnp.where(round < rounds, 0.1 + 0.9 * round / jnp.maximum(rounds, 1), 1)


def limit_weight(weight: Any, excess: jax.Array, gradient: PyTree, step_size: Any) -> jax.Array:
    """Return `min(ρ, D / (η ‖∇D‖²))`; to first order, a step with this weight lowers `D` at most to its minimum.

    Args:
      weight: `ρ`.
      excess: `[]` the divergence `D` minus its minimum.
      gradient: `∇D`.
      step_size: `η`; at 0, there is no limit.
    """
    decrease = step_size * optax.tree.norm(gradient, squared=True)
    overshoots = (weight * decrease > excess) & (decrease > _NEGLIGIBLE)
    limit = jnp.maximum(excess, 0) / jnp.where(overshoots, decrease, 1)
    return jnp.where(overshoots, limit, weight)


def scale_step_size(learning_rate: Any, momentum: Any, factor: Any) -> jax.Array:
    """Return the `η` for `limit_weight` that multiplies the limit by `factor`, or removes it at 0.

    With the momentum `β`, a gradient moves the parameters `1 / (1 − β)` times as far, summed over all later steps,
    but the largest stable step size also grows by the factor `1 + β`. This rule of thumb combines both.
    """
    divisor = jnp.where(factor > 0, factor * (1 - momentum**2), jnp.inf)
    return learning_rate / divisor


class _JointActivations(Activations):
    """The activations under a loss that has no value for a single example."""

    @property
    def loss(self) -> jax.Array:
        raise InputError(NEEDS_EXAMPLE_LOSSES)


@dataclasses.dataclass(frozen=True, eq=False)
class DeviceObjective:
    """The loss `L_n` of `supervised_learner`, which documents the attributes; `Learner` documents the arguments."""

    model: PureModel
    task: Task
    weight: DistillationWeight
    divergence: losses.Divergence
    temperature: Any
    logit_adjustment: float
    micro_batch: int
    protected: bool

    @property
    def shares_pass(self) -> bool:
        """Whether the private and the reference minibatch take one forward pass, unless a caller separates them."""
        # A language model needs outputs at every token of a private example, but only at the last of a reference one.
        return self.model.pools_examples and not self.model.is_causal

    def compute_example_losses(self, outputs: PyTree, y: jax.Array) -> jax.Array:
        """Compute the private loss `[B]` of each example, without logit adjustment."""
        return (self.model.loss or self.task.loss)(outputs, y)

    def evaluate(
        self, params: PyTree, batch: Any, reference: Any = None, targets: Any = None, *, separate_passes: bool = False
    ) -> jax.Array:
        """Compute `L_n`; this is `Learner.objective`."""
        distills = targets is not None
        if distills and self.shares_pass and not separate_passes:
            loss, _ = self._evaluate_in_one_pass(self.weight.rho, params, None, batch, reference, targets, mask=None)
            return loss
        loss, _ = self._make_private_loss(batch, distills)(params, *self._weigh_examples(batch))
        if not distills:
            return loss
        distance, _ = self._measure_divergence(None, None, params, reference, targets, self._weigh_reference(reference))
        return loss + self.weight.rho * distance

    def differentiate(
        self,
        key: jax.Array,
        params: PyTree,
        batch: Any,
        reference: Any = None,
        targets: Any = None,
        mask: Any = None,
        *,
        term: Callable | None = None,
        separate_passes: bool = False,
        step_size: Any = None,
        target_weights: jax.Array | None = None,
        recorded: list[jax.Array] | None = None,
        weight_factor: Any = None,
    ) -> tuple[PyTree, StepInfo]:
        """Compute the gradient of `L_n`; this is `Learner.gradient`."""
        rho = self.weight.warm_up(weight_factor)
        if term and (self.protected or self.model.is_causal):
            name = "epsilon" if self.protected else "next-token prediction"
            raise InputError(f"this algorithm adds a term to the private loss, which does not work with {name}")
        distills = targets is not None
        if distills and self.shares_pass and not (term or separate_passes):
            differentiate = jax.grad(partial(self._evaluate_in_one_pass, rho), has_aux=True)
            gradients, (info, statistics) = differentiate(params, key, batch, reference, targets, mask, target_weights)
            return self.model.with_change(gradients, params, statistics), info
        gradients, statistics, info = self._differentiate_private_loss(key, params, batch, distills, term)
        if not distills:
            return self.model.with_change(gradients, params, statistics), info
        # The reference minibatch has a separate pass. All devices share this minibatch, so under `vmap` one matrix
        # multiplication serves all devices.
        share = self._weigh_reference(reference, mask, target_weights)
        start = self.model.with_statistics(params, statistics)
        measure = partial(self._measure_divergence, key, mask, recorded=recorded)
        differentiate = differentiate_in_parts(measure, self.micro_batch, len(share))
        (distance, (s, statistics)), distillation_gradient = differentiate(start, reference, targets, share)
        if step_size is not None:  # reads no private example, so DP-SGD keeps its guarantee
            excess = distance - self._measure_least_divergence(targets, share)
            rho = limit_weight(rho, excess, self.model.trained(distillation_gradient), step_size)
        gradients = jax.tree.map(lambda private, public: private + rho * public, gradients, distillation_gradient)
        info = info._replace(distillation_loss=distance, soft_decisions=s)
        return self.model.with_change(gradients, params, statistics), info

    def record_pass(self, params: PyTree, x: jax.Array) -> tuple[jax.Array, list[jax.Array]]:
        """Return the soft decisions on `x`, and the argument `recorded` of `differentiate` for the same `x`."""
        (out, _), activations = call_with_activations(self.model.trained_outputs, params, x)
        return self.task.decision(out, self.temperature), activations

    def follow(
        self,
        compare: losses.Divergence,
        params: PyTree,
        x: jax.Array,
        targets: jax.Array,
        share: jax.Array | None = None,
        key: jax.Array | None = None,
    ) -> tuple[PyTree, jax.Array]:
        """Compute the gradient and the value of the loss `compare` in place of `L_n`; this is `Learner.follow`."""
        if self.model.is_random and key is None:
            raise ValueError("a learner whose model has Dropout needs the key of the step")
        weight = None if share is None else share / share.max()
        if share is None:
            share = _uniform_weights(x)
        share = self.model.discount_masked_positions(share, x)

        def loss(params: PyTree, x: jax.Array, targets: jax.Array, share: jax.Array) -> tuple[jax.Array, PyTree]:
            out, statistics = self.model.trained_outputs(params, x, key, weight)
            return (compare(out, targets) * share).sum(), statistics

        (value, statistics), gradients = accumulate_gradients(loss, self.micro_batch, params, x, targets, share)
        return self.model.with_change(gradients, params, statistics), value

    def _differentiate_private_loss(
        self, key: jax.Array, params: PyTree, batch: Any, distills: bool, term: Callable | None
    ) -> tuple[PyTree, PyTree, StepInfo]:
        """Return the gradient of the private loss plus `term`, the new running statistics, and the step's metrics."""
        if self.protected:
            loss, gradients = batch.differentiate(
                self.compute_example_losses, self.model.definition, params, self.micro_batch
            )
            return gradients, {}, StepInfo(loss, jnp.zeros_like(loss), None)
        x, y, share = self._weigh_examples(batch)
        private = self._make_private_loss(batch, distills, key, term)
        examples = (x, y, jnp.arange(len(share)), share) if term else (x, y, share)
        (total, (statistics, example_losses, seen)), gradients = accumulate_gradients(
            private, self.micro_batch, params, *examples
        )
        if not term:
            return gradients, statistics, StepInfo(total, jnp.zeros_like(total), None)
        loss = (example_losses * share).sum()
        return gradients, statistics, StepInfo(loss, total - loss, None, seen)

    def _make_adjusted_loss(self, batch: tuple, distills: bool) -> Callable[[PyTree, jax.Array], jax.Array]:
        """Make the function `(outputs, y) → [B]` that gives each private example's loss, with logit adjustment."""
        if self.model.has_joint_loss:
            return partial(self.model.loss, mask=self.model.loss.make_mask(batch[2]))
        if not self.logit_adjustment:
            return self.compute_example_losses
        if len(batch) < 4:
            raise ValueError("a learner with logit adjustment needs the class frequencies of its device")
        frequencies = batch[3]
        least: Any = MIN_CLASS_FREQUENCY
        if distills and self.divergence not in (losses.kl, losses.cross_entropy):
            least = jnp.where(self.weight.rho > 0, _MIN_RELATIVE_FREQUENCY / max(len(frequencies), 10), least)
        shift = self.logit_adjustment * jnp.log(jnp.maximum(frequencies, least))
        return lambda out, y: self.compute_example_losses(out + shift, y)

    def _make_private_loss(
        self, batch: tuple, distills: bool, key: jax.Array | None = None, term: Callable | None = None
    ) -> Callable:
        """Make the loss function of a private minibatch, for `accumulate_gradients`; add `term` to it if given."""
        model = self.model
        adjusted_loss = self._make_adjusted_loss(batch, distills)

        def private(params: PyTree, x: jax.Array, y: jax.Array, share: jax.Array) -> tuple[jax.Array, PyTree]:
            out, statistics = model.train(params, x, key, batch[2], at_each_token=model.is_causal)
            loss = losses.next_token_loss(out, x, y) if model.is_causal else adjusted_loss(out, y)
            return (loss * share).sum(), (statistics, None, None)

        def compute_rows(params: PyTree, x: jax.Array) -> tuple[jax.Array, PyTree]:
            out, statistics = model.train(params, x, key, batch[2])
            return model.as_rows(out, x, training=True), (out, statistics)

        def with_term(params: PyTree, x: jax.Array, y: jax.Array, places: jax.Array, share: jax.Array) -> tuple:
            """Give the term the `places` of the examples in the minibatch as their indices."""
            assert term
            (rows, (out, statistics)), features = call_with_features(compute_rows, params, x)
            loss = adjusted_loss(out, y)
            seen = (_JointActivations if model.has_joint_loss else Activations)(
                x, y, rows, features, loss, indices=places
            )
            total = ((loss + term(seen)) * share).sum()
            return total, (statistics, loss, seen._replace(inputs=None))

        return with_term if term else private

    def _measure_divergence(
        self,
        key: jax.Array | None,
        mask: Any,
        params: PyTree,
        x: jax.Array,
        z: jax.Array,
        share: jax.Array,
        recorded: list[jax.Array] | None = None,
    ) -> tuple[jax.Array, PyTree]:
        """Return the divergence from the targets `z`, with the soft decisions and the new running statistics."""
        if recorded:
            (out, statistics), _ = call_with_activations(self.model.trained_outputs, params, x, recorded)
        else:
            out, statistics = self.model.trained_outputs(params, x, key, mask, stream=1)
        compared, s = self.task.compared(out, self.temperature)
        return (self.divergence(compared, z) * share).sum(), (s, statistics)

    def _measure_least_divergence(self, z: jax.Array, share: jax.Array) -> Any:
        """Return the divergence of soft decisions that match the targets `z`; for cross-entropy, it is not 0."""
        if not self.task.has_logits or self.divergence is losses.squared_euclidean:
            return 0.0
        log_z = jnp.log(jnp.maximum(z, _SMALLEST_TARGET))
        compared, _ = self.task.compared(log_z, 1.0)
        return (self.divergence(compared, z) * share).sum()

    def _weigh_examples(self, batch: tuple) -> tuple[jax.Array, jax.Array, jax.Array]:
        """Return the inputs and the targets of a private minibatch, and each example's share `[B]` of the loss."""
        x, y, weight = batch[:3]
        if infer_task(y).metric != self.task.metric:
            raise ValueError(f"a learner whose metric is {self.task.metric} was given targets of dtype {y.dtype}")
        share = jnp.ones(x.shape[0]) if weight is None else weight
        total = (share * (x > 0).sum(1)).sum() if self.model.is_causal else share.sum()  # one loss for each token
        return x, y, share / total

    def _weigh_reference(self, reference: jax.Array, mask: Any = None, weights: Any = None) -> jax.Array:
        if weights is not None:
            mask = weights if mask is None else mask * weights
        return self.model.discount_masked_positions(_uniform_weights(reference, mask), reference)

    def _evaluate_in_one_pass(
        self,
        rho: Any,
        params: PyTree,
        key: jax.Array | None,
        batch: tuple,
        reference: jax.Array,
        targets: jax.Array,
        mask: Any,
        target_weights: Any = None,
    ) -> tuple[jax.Array, tuple[StepInfo, PyTree]]:
        """Compute `L_n` with common batch statistics; also return the `StepInfo` and the new running statistics."""
        x, y, share = self._weigh_examples(batch)
        weight = _join_weights((x, batch[2]), (reference, mask))
        inputs = jnp.concatenate([x, reference])
        out, statistics = self.model.train(params, inputs, key, weight)
        reference_out = self.model.as_rows(out, inputs, training=True)[len(x) :]
        if isinstance(out, jax.Array):
            private_out = out[: len(x)]
        else:
            private_out = crop_outputs(out, jax.eval_shape(self.model.train, params, x, key)[0])
        loss = (self._make_adjusted_loss(batch, distills=True)(private_out, y) * share).sum()
        compared, s = self.task.compared(reference_out, self.temperature)
        distance = (self.divergence(compared, targets) * self._weigh_reference(reference, mask, target_weights)).sum()
        return loss + rho * distance, (StepInfo(loss, distance, s), statistics)


def _uniform_weights(reference: jax.Array, mask: jax.Array | None = None) -> jax.Array:
    if mask is None:
        return jnp.full(reference.shape[0], 1 / reference.shape[0])
    return mask / jnp.maximum(mask.sum(), 1)


def _join_weights(*minibatches: tuple[jax.Array, jax.Array | None]) -> jax.Array | None:
    """Concatenate the weights of pairs `(inputs [B, …], weights [B])`, where `None` means that all weights are 1."""
    if all(weight is None for _, weight in minibatches):
        return None
    return jnp.concatenate([jnp.ones(len(x)) if weight is None else weight for x, weight in minibatches])
