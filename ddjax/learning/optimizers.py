"""Construction of optimizers by name, and control of the step count that learning rate schedules read."""

import inspect
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax

from ddjax.calls import read_signature
from ddjax.errors import InputError
from ddjax.registry import Entry, Registry

# Each of these needs function values, gives every device the same noise, or accepts no schedule.
_UNUSABLE = {"lbfgs", "noisy_sgd", "optimistic_adam", "rprop", "sm3"}
# States of the wrappers that discard some steps of an inner optimizer, without counting the others.
SKIPPING = (optax.contrib.SAMState, optax.ConditionallyMaskState, optax.ConditionallyTransformState)
_MOMENTUM = 0.9
_PROBE = (1.0, 0.25, 0.5)  # gradients to which different optimizers respond differently


# Optimizers of Optax whose first argument is a learning rate, under their Optax names; and `momentum` and `nesterov`,
# which are SGD with heavy-ball and Nesterov momentum of 0.9.
OPTIMIZERS: Registry[Entry] = Registry("optimizer")
OPTIMIZERS.add(Entry("momentum", lambda learning_rate: optax.sgd(learning_rate, momentum=_MOMENTUM)))
OPTIMIZERS.add(Entry("nesterov", lambda learning_rate: optax.sgd(learning_rate, momentum=_MOMENTUM, nesterov=True)))

for _name, _factory in vars(optax).items():
    if not inspect.isfunction(_factory) or _name.startswith(("_", "scale_by")) or _name in _UNUSABLE:
        continue
    if next(iter(read_signature(_factory).parameters), None) == "learning_rate":
        OPTIMIZERS.add(Entry(_name, _factory))


class CompleteOptimizer(Entry):
    """Registry entry for an Optax optimizer that a user has already built, including its learning rate."""


class CountsRounds(optax.GradientTransformationExtraArgs):
    """Optimizer whose schedule is a function of the round, so that it counts all steps, even inside `MultiSteps`."""


def has_own_learning_rate(optimizer: str) -> bool:
    """Return whether the optimizer with this name ignores the setting `learning_rate`."""
    return optimizer in OPTIMIZERS and isinstance(OPTIMIZERS[optimizer], CompleteOptimizer)


def find_sgd_momentum(optimizer: str) -> float | None:
    """Return the momentum of the optimizer with this name if it is known to be SGD, and otherwise `None`."""
    if optimizer not in OPTIMIZERS:
        return None
    entry = OPTIMIZERS[optimizer]
    if entry in (OPTIMIZERS.own["momentum"], OPTIMIZERS.own["nesterov"]):
        return _MOMENTUM
    return 0.0 if entry.build is optax.sgd else None


def build_optimizer(name: str, learning_rate: optax.Schedule, weight_decay: Any = None) -> optax.GradientTransformation:
    """Build an optimizer by name.

    As in PyTorch, optimizers with built-in weight decay, such as `adamw`, use decoupled weight decay. For all other
    optimizers, `λ` times the parameters is added to the gradient, before momentum.

    Args:
      name: name in `OPTIMIZERS`.
      learning_rate: learning rate as a function of the optimizer's step count.
      weight_decay: factor `λ`; if `None`, the optimizer's own default (see `default_weight_decay`).

    Raises:
      InputError: the name is unknown, or the optimizer's weight decay is defined differently from PyTorch's.
    """
    choice = OPTIMIZERS.parse(name)
    if weight_decay is None:
        return choice.build(learning_rate)
    if choice.entry.build is optax.adafactor:
        raise InputError("weight_decay does not work with adafactor, where Optax does not scale it by learning_rate")
    if "weight_decay" in read_signature(choice.entry.build).parameters:
        return choice.build(learning_rate, weight_decay=weight_decay)
    return optax.chain(optax.add_decayed_weights(weight_decay), choice.build(learning_rate))


def build_server_optimizer(name: str, learning_rate: Any, momentum: Any, epsilon: Any) -> optax.GradientTransformation:
    """Build a server's optimizer by name, with the conventions of the code of Reddi et al. (ICLR 2021).

    Accumulators start at 0, and `epsilon` is added to their square root. As in Keras, `adam` and `yogi` add `epsilon`
    before they correct the bias of the second moment.

    Args:
      name: name in `OPTIMIZERS`.
      learning_rate: step size.
      momentum: momentum coefficient, used by the optimizers named `momentum` and `nesterov`.
      epsilon: `τ`, which adaptive optimizers add to their denominator.
    """
    choice = OPTIMIZERS.parse(name)
    if choice.entry in (OPTIMIZERS.own.get("momentum"), OPTIMIZERS.own.get("nesterov")):
        return optax.sgd(learning_rate, momentum, nesterov=choice.entry.name == "nesterov")
    options = {"eps": epsilon, "initial_accumulator_value": 0.0, "eps_in_sqrt": False}
    if choice.entry.build is optax.adagrad:
        return optax.chain(_scale_by_adagrad(epsilon), optax.scale(-learning_rate))
    if (scale := {optax.adam: optax.scale_by_adam, optax.yogi: optax.scale_by_yogi}.get(choice.entry.build)) is None:
        bound = getattr(choice.entry.build, "keywords", {})  # by a user's `functools.partial`
        parameters = read_signature(choice.entry.build).parameters.keys() - bound.keys()
        return choice.build(learning_rate, **{name: options[name] for name in options.keys() & parameters})
    options["eps"] = lambda count: epsilon / jnp.sqrt(1 - 0.999 ** (count + 1.0))
    options = {name: options[name] for name in options.keys() & read_signature(scale).parameters}
    return optax.chain(optax.inject_hyperparams(scale)(**options), optax.scale(-learning_rate))


def takes_epsilon(name: str) -> bool:
    """Return whether `build_server_optimizer` passes `epsilon` to an optimizer; true for an unknown name."""
    name = name.partition(":")[0]
    return name not in OPTIMIZERS or "eps" in read_signature(OPTIMIZERS[name].build).parameters


def _scale_by_adagrad(epsilon: Any) -> optax.GradientTransformation:
    """Divide by `√v + epsilon`, where Optax divides by `√(v + epsilon)`."""

    def update(gradient: Any, squares: Any, params: Any = None) -> tuple[Any, Any]:
        squares = jax.tree.map(lambda v, g: v + g**2, squares, gradient)
        return jax.tree.map(lambda g, v: g / (jnp.sqrt(v) + epsilon), gradient, squares), squares

    return optax.GradientTransformation(optax.tree.zeros_like, update)


def infer_learning_rate(optimizer: optax.GradientTransformation) -> optax.Schedule:
    """Measure the learning rate of a complete optimizer, as a function of its step count.

    The rate is the length of the first step for a gradient of 1. For the common optimizers whose first step differs
    from their learning rate, that factor is removed.
    """

    @jax.jit
    def rate(count: Any) -> jax.Array:
        steps = probe_steps(optimizer, _PROBE, count)
        factor = jnp.ones(())
        for build in (OPTIMIZERS.own["nesterov"].build, optax.rmsprop, optax.adagrad):
            unit = probe_steps(build(1.0), _PROBE, count)
            factor = jnp.where(jnp.allclose(steps * unit[0], unit * steps[0], rtol=1e-4, atol=0), unit[0], factor)
        return steps[0] / factor

    return rate


def probe_steps(optimizer: optax.GradientTransformation, gradients: Sequence[Any], count: Any) -> jax.Array:
    """Return how far a new optimizer moves one parameter for each gradient, with its schedule held at `count`."""
    params = jnp.zeros(1)
    state = optimizer.init(params)
    steps = []
    for gradient in gradients:
        update, state = optimizer.update(jnp.full(1, gradient), set_schedule_count(state, count), params)
        steps.append(-update[0])
    return jnp.stack(steps)


def default_weight_decay(name: str) -> float:
    """Return the weight decay that an optimizer has by default."""
    parameter = read_signature(OPTIMIZERS.parse(name).entry.build).parameters.get("weight_decay")
    return (parameter and parameter.default) or 0.0


def set_schedule_count(optimizer: Any, count: jax.Array) -> Any:
    """Set the step count that learning rate schedules read.

    Setting this count in each round keeps the learning rate in step with the round number, even if a device takes fewer
    steps than others or resets its optimizer. Schedules inside the wrappers `SKIPPING` keep their own counts.
    """
    return jax.tree.map(
        lambda node: node._replace(count=jnp.asarray(count, jnp.int32)) if is_schedule_state(node) else node,
        optimizer,
        is_leaf=lambda node: is_schedule_state(node) or isinstance(node, SKIPPING),
    )


def count_accumulated_updates(optimizer: Any) -> Any:
    """Let the schedules inside `optax.MultiSteps` count its updates, as in Optax, and not its minibatches."""

    def recount(node: Any) -> Any:
        if not isinstance(node, optax.MultiStepsState):
            return node
        inner = set_schedule_count(node.inner_opt_state, node.gradient_step)
        return node._replace(inner_opt_state=count_accumulated_updates(inner))

    return jax.tree.map(recount, optimizer, is_leaf=lambda node: isinstance(node, optax.MultiStepsState))


def is_schedule_state(node: Any) -> bool:
    """Return whether a part of an optimizer's state is the count of a schedule, such as `ScaleByScheduleState`."""
    return getattr(node, "_fields", ()) == ("count",) and "Schedule" in type(node).__name__


def find_states(optimizer: Any, *kinds: type) -> list[Any]:
    """List the parts of an optimizer's state that have one of these types, also those within one another."""
    parts: list[Any] = [
        node for node in jax.tree.leaves(optimizer, lambda node: isinstance(node, kinds)) if isinstance(node, kinds)
    ]
    return [state for part in parts for state in (part, *find_states([*part], *kinds))]
