"""Training of one run of a study with several hyperparameters at once, while its error is compared with a target."""

import math
import operator
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial, reduce
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

from ddjax.backend.keys import make_key
from ddjax.experiments.construction.experiment import Experiment
from ddjax.simulation.batch import RUNS, Batch, stack_totals
from ddjax.simulation.divergence import DivergenceMonitor
from ddjax.simulation.runner import adapt_pace
from ddjax.simulation.simulation import Simulation, open_core, precompile, vary_hyperparameters
from ddjax.simulation.totals import Totals
from ddjax.studies.costs import CostMeter
from ddjax.studies.device_loss import CONVEX_LOSS, LOSS
from ddjax.studies.objectives import SolvedObjective, extract_model, measure_errors
from ddjax.studies.settings import StudySettings
from ddjax.types import Info, working_dtype

_DIVERGED = 1e6  # factor by which the error must grow for a run to count as diverged
_REFRESH = 8  # checks after which the error is computed, even if `_bound_target` decides them
_TRANSIENT = 10  # checks during which any error counts as initial, because a run may start at the optimum


class _Monitor(NamedTuple):
    """Monitor of a run in a study, which takes the place of its `DivergenceMonitor`.

    Attributes:
      losses: that monitor; `None` with a target.
      exchanges: number of rounds in which any message was sent.
      error: the error as last computed; 0 without a target.
      start: the largest error up to the first few checks.
      since: the round from which all checks found the error below the target; −1 if the latest did not.
    """

    losses: DivergenceMonitor | None
    exchanges: Any
    error: Any
    start: Any
    since: Any

    def follow(self, info: Info) -> _Monitor:
        sends = reduce(operator.or_, [jnp.any(counts) for counts in jax.tree.leaves(info.messages)], False)
        return self._replace(losses=self.losses and self.losses.follow(info), exchanges=self.exchanges + sends)

    @property
    def suspects(self) -> Any:
        return self.losses.suspects if self.losses else np.zeros((*self.exchanges.shape, 1), bool)

    def judge(self, losses: jax.Array, failed: jax.Array) -> tuple[_Monitor, jax.Array]:
        assert self.losses
        judged, diverged = self.losses.judge(losses, failed)
        return self._replace(losses=judged), diverged

    @property
    def diverged(self) -> Any:
        return False if self.losses else ~(self.error / _DIVERGED < self.start)


def _check_error(measure: Callable, name: str, round: jax.Array, state: Any, totals: Any, constants: tuple) -> Totals:
    (objective, target, every, last, (inner, outer)), watch = constants, totals.watch

    def check() -> _Monitor:
        distance = jnp.square(ravel_pytree(extract_model(state))[0] - objective.optimum).sum()
        is_clear = jax.lax.pmin(jnp.int32((distance < inner) | (distance > outer) | totals.failed.any()), RUNS) > 0
        is_early = round <= _TRANSIENT * every
        skips = is_clear & ~is_early & (round % (_REFRESH * every) > 0) & (round < last)
        error = jax.lax.cond(
            skips, lambda: watch.error, lambda: measure(objective, state)[name].astype(watch.error.dtype)
        )
        since = jnp.where(
            jnp.where(skips, distance < inner, error < target), jnp.where(watch.since < 0, round, watch.since), -1
        )
        return watch._replace(error=error, start=jnp.maximum(watch.start, jnp.where(is_early, error, 0)), since=since)

    # The error replaces the training loss, which the compiler can then leave out.
    totals = totals._replace(failed=jnp.broadcast_to(watch.diverged, totals.failed.shape))
    watch = jax.lax.cond((round % every == 0) | (round == last), check, lambda: watch)
    return totals._replace(info=totals.info._replace(loss=jnp.zeros_like(totals.info.loss)), watch=watch)


def _bound_target(experiment: Experiment, study: StudySettings, constants: dict[str, float]) -> tuple[float, float]:
    """Return the squared distances to the optimum below which the target is certainly met, and above which it is not.

    They follow from `μ/2 ‖θ − θ*‖² ≤ F(θ) − F(θ*) ≤ L/2 ‖θ − θ*‖²`, with a margin, and spare most passes over the data.
    """
    if (study.error, study.measure_at) != ("suboptimality", "mean") or experiment.record.models == CONVEX_LOSS:
        return 0.0, math.inf
    least = constants["global_strong_convexity"]
    most = constants["global_smoothness"]
    is_smooth = most and not experiment.record.l1_penalty
    return study.target_error / most if is_smooth else 0.0, 4 * study.target_error / least if least > 0 else math.inf


def count_rounds_between_checks(experiment: Experiment) -> int:
    """Return the rounds of an epoch, or fewer in a short run; a check of the error passes over all examples."""
    population = experiment.population
    counts = np.asarray(experiment.problem.private_counts)
    if population.local_epochs or not population.batch_size:
        return 1
    epoch = counts.mean() / (population.batch_size * population.local_steps)
    return max(1, int(min(epoch, experiment.record.rounds / 1000)))


def _pad_experiments(experiments: Sequence[Experiment], count: int) -> list[Experiment]:
    return [*experiments, *[experiments[-1]] * (count - len(experiments))]


def _apply_changes(experiment: Experiment, changes: dict[str, float]) -> Simulation:
    return vary_hyperparameters(experiment.simulation, experiment.simulation.hyperparameters | changes)


def _follows_loss(study: StudySettings, solved: SolvedObjective | None, experiment: Experiment) -> bool:
    """Return whether a growing training loss counts as divergence; a user's loss may be negative."""
    return not (solved and study.target_error) and experiment.record.models not in (LOSS, CONVEX_LOSS)


def prepare_batch(
    study: StudySettings,
    solved: SolvedObjective | None,
    initial_error: float,
    experiments: Sequence[Experiment],
    changes: Sequence[dict[str, float]],
) -> tuple[Batch, Any]:
    """Return the batch of `Trials` and the initial totals of a trial, and begin to compile the programs."""
    experiment = experiments[0]
    first = experiment.simulation
    totals: Any = jax.device_get(first.zeros())
    target = study.target_error
    observer = None
    if solved and target:
        check = partial(_check_error, partial(measure_errors, solved.learner, study.measure_at), study.error)
        radii = _bound_target(experiment, study, solved.constants)
        every = count_rounds_between_checks(experiment)
        constants = solved.objective, target, every, experiment.record.rounds, radii
        observer = open_core(first).derived.setdefault((_check_error, study), check), constants
        totals = totals._replace(watch=None)
    error = initial_error if target else 0.0
    first_error, scale = np.array([error, max(error, target)], working_dtype())
    totals = totals._replace(
        watch=_Monitor(totals.watch, np.int32(0), first_error, scale, np.int32(0 if error < target else -1)),
        loss_errors=None,  # a study reports no training loss
    )
    experiments = _pad_experiments(experiments, len(changes))
    keys = [make_key(run.record.seed) for run in experiments]
    batch = Batch([*map(_apply_changes, experiments, changes, strict=True)], keys, observer)
    batch.precompile("advance", "stack", "take", totals=totals)
    if _follows_loss(study, solved, experiment):
        precompile(first, "begin")
    return batch, totals


class Trials:
    """Runs with one objective, or copies of one run with other hyperparameters, which are trained as a batch.

    Args:
      study: settings of the study.
      solved: the objective of the run, if it has one.
      initial_error: the error before the first round, if the study has a target.
      progress: function that receives the number of finished rounds about every half second.
      experiments: the run of each trial; the last one also stands for any further trials.
      changes: for each trial, name → value of the hyperparameters that differ from those of the run.

    Attributes:
      round: number of finished rounds.
    """

    def __init__(
        self,
        study: StudySettings,
        solved: SolvedObjective | None,
        initial_error: float,
        progress: Callable[[int], None],
        experiments: Sequence[Experiment],
        changes: Sequence[dict[str, float]],
    ):
        self._experiments = _pad_experiments(experiments, len(changes))
        first = experiments[0].simulation
        self._batch, totals = prepare_batch(study, solved, initial_error, experiments, changes)
        pairs = zip(self._experiments, changes, strict=True)
        states = [_apply_changes(run, change).init(make_key(run.record.seed)) for run, change in pairs]
        if _follows_loss(study, solved, experiments[0]):
            totals = totals._replace(watch=totals.watch._replace(losses=first.begin(states[0]).watch))
        self._progress = progress
        self._states = self._batch.stack(states)
        self._totals = stack_totals([totals] * len(states))
        self.round = 0
        self._pace = self._block = first.plan.block
        self._cost = study.cost
        self._meters: list[CostMeter] = []

    @property
    def diverged(self) -> np.ndarray:
        """Whether each trial has diverged, `[R]`."""
        return np.asarray(self._totals.failed.any(1))

    def read_scores(self) -> list[tuple[float, float]]:
        """Return each trial's round from which the error has stayed below the target, and its latest error.

        The round is infinite above the target, and both numbers are infinite after divergence.
        """
        watch: Any = self._totals.watch
        diverged = self.diverged | watch.diverged
        since = np.where(diverged | (watch.since < 0), math.inf, watch.since)
        return [*zip(since.tolist(), np.where(diverged, math.inf, watch.error).tolist(), strict=True)]

    def advance(self, until: int) -> None:
        """Train until `until` rounds are finished, or all trials have diverged."""
        while self.round < until and not self.diverged.all():
            start = time.perf_counter()
            stop = min(self.round + self._pace, until)
            self._states, totals, _ = self._batch.advance(self._states, self._totals, self.round, stop)
            self._totals = jax.device_get(totals)
            self._pace = adapt_pace(stop - self.round, time.perf_counter() - start, self._block)
            self.round = stop
            self._progress(stop)
        self.round = until

    def read_costs(self) -> list[float]:
        """Return each trial's total of the study's `cost`; the first call must be made before any round."""
        if self._cost == "rounds":
            return [self.round] * len(self.diverged)
        return [costs[self._cost] for _, costs in self._count_costs(len(self.diverged))]

    def trace_costs(self, rounds: Sequence[int], count: int) -> Iterator[list[tuple[Any, dict[str, float]]]]:
        """Yield the state and the costs so far of the first `count` trials after each of the `rounds`, from 0."""
        for round in rounds:
            self.advance(round)
            yield self._count_costs(count)

    def _count_costs(self, count: int) -> list[tuple[Any, dict[str, float]]]:
        self._meters = self._meters or [*map(CostMeter, self._experiments[:count])]
        totals = [jax.tree.map(operator.itemgetter(trial), self._totals) for trial in range(len(self.diverged))]
        states = [self._batch.take(self._states, trial) for trial in range(count)]
        zeros = jax.tree.map(np.zeros_like, self._totals)
        self._totals = self._totals.restart(zeros)._replace(failed=self._totals.failed)
        return [
            (state, meter.add(self.round, state, sums, int(sums.watch.exchanges)))
            for state, meter, sums in zip(states, self._meters, totals, strict=False)
        ]
