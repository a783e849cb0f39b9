"""Schedules of step sizes over rounds, for the learning rate `η_t` and the consensus step size `ζ_t`."""

import re
from collections.abc import Callable, Sequence
from typing import Annotated, Any, NamedTuple

import jax.numpy as jnp
import optax

from ddjax.calls import record_call
from ddjax.registry import Argument, Entry, Registry, integer_in_range, number_in_range
from ddjax.types import DERIVED

TIME_CONSTANT = 300.0  # rounds


class Schedule(NamedTuple):
    """Schedule of a step size over rounds.

    Attributes:
      step_sizes: `(initial, rounds) → optax.Schedule`. Given the initial step size and the length of the run, it
        returns the function that maps a round `t` (counted from 0) to its step size.
      stretches: whether the schedule depends on the length of the run.
      power: exponent `a` if the step size asymptotically decays like `t^−a`. It is 0 if the step size ends up constant,
        and `None` if the step size reaches zero or decays exponentially.
      tau: the time constant `τ` of the decay `(1 + t/τ)^−a`, in rounds; `None` for other schedules.
      call: as in `Mixer`.
    """

    step_sizes: Callable[[float, int], optax.Schedule]
    stretches: bool
    power: float | None
    tau: float | None = None
    call: Annotated[Any, DERIVED] = None


SCHEDULES: Registry[Entry] = Registry("schedule")


class CompleteSchedule(Entry):
    """Registry entry for a user's Optax schedule, which sets its own initial step size.

    When used for the learning rate, the schedule counts optimizer steps instead of rounds, as in Optax.
    """


def is_complete_schedule(spec: str) -> bool:
    """Return whether `spec` names a user's Optax schedule."""
    return spec in SCHEDULES and isinstance(SCHEDULES[spec], CompleteSchedule)


@record_call
def constant() -> Schedule:
    """Make the schedule that keeps the initial step size in all rounds."""
    return Schedule(lambda initial, rounds: optax.constant_schedule(initial), stretches=False, power=0.0)


@record_call
def inverse_power(power: float, tau: float = TIME_CONSTANT) -> Schedule:
    """Make the schedule whose step size in round `t` is `initial / (1 + t/τ)^a`.

    For `1/2 < a ≤ 1`, the sum of the step sizes diverges and the sum of their squares converges, as the convergence
    result for distributed distillation requires (Bistritz, Mann, Bambos, NeurIPS 2020).

    Args:
      power: the exponent `a > 0`.
      tau: the time constant `τ > 0`, in rounds.
    """
    return Schedule(
        lambda initial, _: lambda t: initial / (1 + t / tau) ** power, stretches=False, power=power, tau=tau
    )


@record_call
def cosine(warmup: int = 0) -> Schedule:
    """Make the schedule whose step size in round `t` is `initial · (1 + cos(π t / rounds)) / 2`.

    Args:
      warmup: number of rounds over which the step size first rises linearly from `initial / (warmup + 1)`. The cosine
        then spans the remaining rounds.
    """

    def step_sizes(initial: float, rounds: int) -> optax.Schedule:
        decay = optax.cosine_decay_schedule(initial, max(rounds - warmup, 1))
        ramp = optax.linear_schedule(initial / (warmup + 1), initial, max(warmup, 1))
        return optax.join_schedules([ramp, decay], [warmup]) if warmup else decay

    return Schedule(step_sizes, stretches=True, power=None)


def with_warmup(step_sizes: optax.Schedule, rounds: int) -> optax.Schedule:
    """Multiply a schedule by a factor that rises linearly from `1 / (rounds + 1)` to 1 in the first `rounds` rounds."""
    return (lambda t: step_sizes(t) * jnp.minimum((t + 1) / (rounds + 1), 1)) if rounds else step_sizes


@record_call
def exponential(factor: float) -> Schedule:
    """Make the schedule whose step size is multiplied by `factor` after each round."""
    return Schedule(lambda initial, _: optax.exponential_decay(initial, 1, factor), stretches=False, power=None)


@record_call
def step_decay(factor: float, rounds: Sequence[int]) -> Schedule:
    """Make the schedule whose step size is multiplied by `factor` at each of the milestones in `rounds`."""
    return Schedule(
        lambda initial, _: optax.piecewise_constant_schedule(initial, dict.fromkeys(rounds, factor)),
        stretches=False,
        power=0.0,
    )


def _parse_boundaries(text: str) -> list[int]:
    """Parse increasing positive integers, as in `800+1200`."""
    try:
        numbers = [integer_in_range(1)(part) for part in text.split("+")]
    except ValueError:
        numbers = []
    if not numbers or numbers != sorted(set(numbers)):
        raise ValueError("must be increasing numbers of rounds, as in 800+1200")
    return numbers


_TAU = Argument("TAU", number_in_range(positive=True), optional=True)
SCHEDULES.add(Entry("constant", constant))
SCHEDULES.add(Entry("inverse_time", lambda tau=TIME_CONSTANT: inverse_power(1.0, tau), (_TAU,)))
SCHEDULES.add(Entry("inverse_power", inverse_power, (Argument("A", number_in_range(positive=True)), _TAU)))
SCHEDULES.add(Entry("cosine", cosine, (Argument("WARMUP", integer_in_range(), optional=True),)))
_FACTOR = Argument("FACTOR", number_in_range(0, 1, positive=True))
SCHEDULES.add(Entry("exponential", exponential, (_FACTOR,)))
SCHEDULES.add(Entry("steps", step_decay, (_FACTOR, Argument("ROUNDS", _parse_boundaries))))


def name_time_constant(spec: str, tau: float = TIME_CONSTANT) -> str:
    """Return a schedule's name with the time constant `tau`, if the name leaves that open."""
    return f"{spec}:{tau:.15g}" if re.fullmatch("inverse_time|inverse_power:[^:]+", spec) else spec


def build_schedule(spec: str) -> Schedule:
    """Make the schedule named by `spec`.

    `spec` is `constant`, `inverse_time[:TAU]`, `inverse_power:A[:TAU]`, `cosine[:WARMUP]`, `exponential:FACTOR`,
    `steps:FACTOR:ROUNDS` or a schedule that you have registered.

    Raises:
      InputError: the name is unknown, or an argument is missing or out of bounds.
    """
    return SCHEDULES.parse(spec).build()
