"""What a run accumulates between two evaluations, and the snapshot from which it continues."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.errors import DivergedError, InputError
from ddjax.learning import round_keys
from ddjax.simulation.accounting import add_counts, tally_messages
from ddjax.simulation.divergence import FACTOR, DivergenceMonitor
from ddjax.simulation.timing import Timing
from ddjax.stacked import tree_shapes
from ddjax.types import INVALID_TARGETS, Info, Problem, Traffic

_ACCURATE_STEPS = 1000  # up to which plain sums in float32 keep five digits


def _add_with_error(large: jax.Array, small: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Return a sum, and the part of `small` that its rounding has lost, as in Kahan's summation."""
    total = large + small
    return total, small - (total - large)


def _keep_timed_work(info: Info, timing: Timing | None) -> Info:
    """Drop the operations whose sums no energy needs."""
    return info._replace(operations=timing.select_work(info.operations) if timing else ())


class Totals(NamedTuple):
    """Statistics that are accumulated over the rounds since the last evaluation.

    Attributes:
      info: losses, optimizer steps and message counts, summed over these rounds.
      watch: divergence monitor, which follows the private losses over the whole run.
      failed: `[N]` whether each device had diverged after the last round, apart from suspects that await `judge`.
      times: `[N, P]` simulated times of the devices under `P` hardware profiles, relative to the slowest device's time
        at the last evaluation; `None` if the simulation has no `Timing`.
      trained: `[N]` number of rounds in which each device took optimizer steps; `None` if the simulation has no
        `Timing`.
      loss_errors: name of a loss in `info` → `[N]` what rounding has cut off from its sum.
      time_errors: `[N, P]` what rounding has cut off from `times`; `None` if the simulation has no `Timing`.
      carried: the second word of the message counts in `info`; `accounting.as_counts` joins the two.
    """

    info: Info
    watch: DivergenceMonitor
    failed: jax.Array
    times: Any = None
    trained: Any = None
    loss_errors: Any = None
    time_errors: Any = None
    carried: Any = None

    def after(
        self, info: Info, key: jax.Array, round: jax.Array, problem: Problem, timing: Timing | None, sizes: Traffic
    ) -> Totals:
        """Return the totals after adding the round with this `key`, whose metrics are `info`.

        `round` rounds came before it, and `sizes` are the bytes of one message of each kind.
        """
        messages = tally_messages(info.messages, problem.network, key, round)
        totals = self._add_sums(info._replace(messages=messages), timing)
        if timing is None:
            return totals
        timing = timing.with_jitter(key)
        if problem.network.draws and info.messages.peer:
            timing = timing.with_links(problem.network.at_round(round_keys(key).graph, round).sent)
        totals = totals._replace(trained=self.trained + (info.steps > 0))
        if self.time_errors is None:
            return totals._replace(times=timing.after(self.times, info, sizes))
        origin = jnp.where(self.trained.max() > _ACCURATE_STEPS, self.times.max(0), 0)
        ends = timing.after(self.times - origin + self.time_errors, info, sizes)
        times, errors = _add_with_error(origin, ends)
        return totals._replace(times=times, time_errors=errors)

    def _add_sums(self, info: Info, timing: Timing | None) -> Totals:
        watch = self.watch.follow(info)
        failed = ~jnp.isfinite(info.loss + info.distillation_loss)
        totals = Totals(jax.tree.map(jnp.add, self.info, _keep_timed_work(info, timing)), watch, failed)
        if self.carried is not None:
            messages, carried = add_counts(self.info.messages, self.carried, info.messages)
            totals = totals._replace(info=totals.info._replace(messages=messages), carried=carried)
        if self.loss_errors is not None:
            totals = self._add_losses_accurately(totals, info)
        return totals

    def _add_losses_accurately(self, totals: Totals, info: Info) -> Totals:
        sums: dict[str, Any] = {}
        errors = {}
        for name, error in self.loss_errors.items():
            sums[name], error = _add_with_error(getattr(self.info, name), getattr(info, name) + error)
            errors[name] = jnp.where(self.info.steps > _ACCURATE_STEPS, error, 0)
        return totals._replace(info=totals.info._replace(**sums), loss_errors=errors)

    def restart(self, zeros: Totals) -> Totals:
        """Return `zeros` with the divergence monitor and the simulated times of these totals, also of stacked ones."""
        renewed = zeros._replace(watch=self.watch)
        if self.times is None:
            return renewed
        times = np.asarray(self.times)
        return renewed._replace(times=times - times.max(-2, keepdims=True))  # small values keep their precision

    def judge(self, losses: jax.Array) -> Totals:
        """Decide which suspects have diverged; see `DivergenceMonitor.judge`."""
        watch, failed = self.watch.judge(losses, self.failed)
        return self._replace(watch=watch, failed=failed)

    def check(self, round: Any) -> None:
        """Raise `DivergedError` if a device had diverged after the last round, whose number is `round`."""
        if (failed := np.asarray(self.failed)).any():
            device = int(failed.argmax())
            round = int(round) - int(self.watch.delay)
            level, start = (float(np.asarray(losses)[device]) for losses in (self.watch.level, self.watch.start))
            if np.asarray(self.info.loss)[device] == np.asarray(self.info.distillation_loss)[device] == INVALID_TARGETS:
                raise InputError(
                    f"in round {int(round)}, net.distill got negative targets, but its default loss needs "
                    "probabilities; apply a softmax to logits, or pass your own loss"
                )
            if np.asarray(self.info.distillation_loss)[device] == INVALID_TARGETS:
                raise DivergedError(int(round), device, has_nan_targets=True)
            if not np.isfinite(level):
                is_first_step = int(round) == 1 and np.asarray(self.info.steps)[device] == 1
                raise DivergedError(int(round), device, is_untrained=is_first_step)
            raise DivergedError(int(round), device, level, start, has_exploded=level <= FACTOR * start)


class Snapshot(NamedTuple):
    """State from which a run continues.

    Attributes:
      state: state of the algorithm.
      messages: numbers of messages sent from round 0 to the last evaluation, as int64 arrays on the host.
      totals: losses, steps and message counts accumulated since that evaluation.
      seconds_train: seconds spent on training rounds so far, as in `Evaluation`.
    """

    state: Any
    messages: Traffic
    totals: Totals
    seconds_train: float


def infer_totals_shapes(info: Info, timing: Timing | None) -> Totals:
    """Return the shapes of the `Totals` of a run, given the shapes of a round's `info`."""
    info = _keep_timed_work(info, timing)
    failed: Any = jax.ShapeDtypeStruct(info.loss.shape, bool)
    wide = jax.tree.map(lambda x: x.update(dtype=x.dtype if x.dtype.itemsize >= 4 else jnp.int32), info.messages)
    carried = jax.tree.map(lambda x: x.update(dtype=jnp.int32), wide)
    watch = DivergenceMonitor(info.loss, info.loss, jax.ShapeDtypeStruct((), jnp.int32))
    totals = Totals(info._replace(messages=wide), watch, failed, carried=carried)
    if info.loss.dtype == info.distillation_loss.dtype == jnp.float32:
        totals = totals._replace(loss_errors={"loss": info.loss, "distillation_loss": info.distillation_loss})
    if timing:
        times = tree_shapes(timing.step)
        totals = totals._replace(times=times, trained=info.steps, time_errors=times)
    return totals


def make_zero_totals(shapes: Totals) -> Totals:
    """Return totals on the host whose sums are zero, and whose divergence monitor accepts any finite loss."""
    zeros = jax.tree.map(lambda leaf: np.zeros(leaf.shape, leaf.dtype), shapes)
    return zeros._replace(watch=zeros.watch._replace(start=zeros.watch.start + np.inf))
