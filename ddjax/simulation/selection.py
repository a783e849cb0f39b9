"""Client selection: rules by which a server draws the devices of a round."""

import collections
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.errors import InputError
from ddjax.learning import round_keys
from ddjax.learning.draws import count_from_fraction
from ddjax.registry import Argument, Entry, Registry, number_in_range
from ddjax.types import Algorithm, Info, Problem, Traffic, working_dtype


class Candidates(NamedTuple):
    """What a server knows about the devices when it selects some of them.

    Attributes:
      num_clients: `m`, the number of devices to select.
      round: `[]` number of rounds done.
      examples: `[N]` number of private examples.
      last_round: `[N]` the last round in which a device sent an update to the server, counted from 0; −1 if it never
        did.
      loss: `[N]` the mean training loss that a device reported in that round; infinite if it has reported none.
    """

    num_clients: int
    round: jax.Array
    examples: jax.Array
    last_round: jax.Array
    loss: jax.Array


class SelectionRule(NamedTuple):
    """Rule for client selection.

    Attributes:
      priority: `(key, Candidates) → [N]`; the server selects the `m` devices with the highest priorities.
      reads_loss: whether devices report their training loss, which adds one number to each upload.
      equal_weights: whether the server gives the selected devices equal weights, instead of weights proportional to
        their numbers of examples.
    """

    priority: Callable[[jax.Array, Candidates], jax.Array]
    reads_loss: bool = False
    equal_weights: bool = False


# `build` takes the arguments of the specification, and returns a `SelectionRule`, or `None` for uniform draws.
SELECTIONS: Registry[Entry] = Registry("client selection")


def _draw_by_examples(key: jax.Array, devices: Candidates) -> jax.Array:
    """Draw Gumbel priorities; taking the highest ones samples devices without replacement, weighted by data size."""
    return jnp.log(devices.examples) + jax.random.gumbel(key, devices.examples.shape)


def select_by_loss(factor: float = 2) -> SelectionRule:
    """Make the Power-of-Choice selection rule with reported losses (`rpow-d` of Cho, Wang, Joshi, AISTATS 2022).

    To select `m` devices, the server draws `factor · m` candidates with probabilities proportional to their numbers of
    examples, and keeps the `m` whose last reported loss is highest. Candidates that have never reported a loss are
    preferred to all others.
    """

    def priority(key: jax.Array, devices: Candidates) -> jax.Array:
        size = len(devices.examples)
        _, drawn = jax.lax.top_k(_draw_by_examples(key, devices), min(round(factor * devices.num_clients), size))
        order = drawn[jnp.argsort(-devices.loss[drawn], stable=True)]  # ties keep the random order of the draw
        return jnp.zeros(size).at[order].set(jnp.arange(len(order), 0, -1.0))

    return SelectionRule(priority, reads_loss=True, equal_weights=True)


def with_client_selection(algorithm: Algorithm, rule: SelectionRule, fraction: float) -> Algorithm:
    """Wrap an algorithm so that `rule` selects its clients, in place of uniform sampling.

    Args:
      algorithm: must draw its clients with `fedavg.draw_clients`. Its state gets the additional field `reports`, with
        the round and the loss of each device's last upload.
      rule: the client selection rule.
      fraction: the participation rate with which `algorithm` was built.

    Raises:
      InputError: if `fraction` is not below 1. The returned algorithm's `check` also raises this error if the rule
        needs reported losses and the devices use DP-SGD, whose privacy guarantee does not cover those losses.

    Examples:
      >>> fedavg = ddjax.fedavg(ddjax.Population([ddjax.Group(learner, 4)], batch_size=16), fraction=0.5)
      >>> rule = ddjax.simulation.SELECTIONS.parse("loss").build()
      >>> ddjax.simulation.with_client_selection(fedavg, rule, 0.5).message_bytes(problem).up
      {'parameters': 72, 'training loss': 4}
    """
    if fraction >= 1:
        raise InputError("client_selection chooses among the devices, so it needs --participation below 1")

    def init(key: jax.Array, problem: Problem) -> Any:
        size = len(problem.private_counts)
        reports = jnp.full(size, -1, jnp.int32), jnp.full(size, jnp.inf, float)
        return extend_state(algorithm.init(key, problem), reports=reports)

    def round(key: jax.Array, state: Any, problem: Problem) -> tuple[Any, Info]:
        examples, (last_round, loss) = problem.private_counts, state.reports
        count = count_from_fraction(fraction, len(examples))
        priority = rule.priority(round_keys(key).mix, Candidates(count, state.round, examples, last_round, loss))
        if jnp.shape(priority) != examples.shape:
            raise InputError(f"a selection rule must return {len(examples)} priorities, got the shape {priority.shape}")
        ids = jnp.sort(jax.lax.top_k(priority, count)[1])
        weights = jnp.ones_like(examples) if rule.equal_weights else examples
        after, info = algorithm.round(key, state, problem._replace(selected=(ids, weights)))
        answered = info.steps > 0
        if rule.reads_loss:
            loss = jnp.where(answered, info.loss / jnp.maximum(info.steps, 1), loss)
            up = info.messages.up | {"training loss": answered.astype(jnp.int32)}
            info = info._replace(messages=info.messages._replace(up=up))
        return extend_state(after, reports=(jnp.where(answered, state.round, last_round), loss)), info

    def message_bytes(problem: Problem) -> Traffic:
        sizes = algorithm.message_bytes(problem)
        return sizes._replace(up=sizes.up | {"training loss": working_dtype().itemsize}) if rule.reads_loss else sizes

    def check(problem: Problem) -> None:
        algorithm.check(problem)
        if rule.reads_loss and problem.timing is not None:
            raise InputError("with a deadline or over-selection, client_selection cannot depend on the losses")
        if rule.reads_loss and problem.protection is not None:
            raise InputError(
                "the privacy guarantee epsilon does not cover the losses that devices report; choose another "
                "client_selection"
            )

    extras = {**algorithm.extras, "shared": (*algorithm.extras.get("shared", ()), "reports")}
    return algorithm._replace(init=init, round=round, message_bytes=message_bytes, check=check, extras=extras)


def extend_state(state: Any, **added: Any) -> Any:
    """Return a copy of `state` with additional fields.

    The state is extended rather than wrapped, because fault simulation and model saving expect its fields at the top
    level.
    """
    fields = state._asdict() | added
    return _state_type(tuple(fields))(**fields)


_state_type = functools.cache(lambda fields: collections.namedtuple("State", fields))

SELECTIONS.add(Entry("uniform", lambda: None))
SELECTIONS.add(Entry("examples", lambda: SelectionRule(_draw_by_examples, equal_weights=True)))
SELECTIONS.add(Entry("loss", select_by_loss, (Argument("FACTOR", number_in_range(1), optional=True),)))
