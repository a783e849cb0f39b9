"""Training of one run of a study with several step sizes at once, while its error is compared with a target."""

import math
import operator
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.descriptions.messages import reference_bytes
from ddjax.experiments.studies.device_loss import CONVEX_LOSS, LOSS
from ddjax.experiments.studies.objectives import SolvedObjective, extract_model
from ddjax.experiments.studies.optimum import compute_errors
from ddjax.experiments.studies.settings import StudySettings
from ddjax.simulation import Evaluation, accounting
from ddjax.simulation.batch import Batch, stack_totals
from ddjax.simulation.runner import adapt_pace, add_simulated_time
from ddjax.simulation.simulation import Totals, open_core, vary_hyperparameters
from ddjax.types import Info, Learner, working_dtype

_DIVERGED = 1e6  # factor by which the error must grow for a run to count as diverged


class _TargetMonitor(NamedTuple):
    """Monitor of a run's error, which takes the place of the `DivergenceMonitor`.

    Attributes:
      error: the error at the latest check.
      start: the error before the first round.
      since: the round from which all checks found the error below the target; −1 if the latest did not.
    """

    error: Any
    start: Any
    since: Any

    def follow(self, info: Info) -> "_TargetMonitor":
        return self

    @property
    def diverged(self) -> Any:
        return ~(self.error <= _DIVERGED * self.start)


def _check_error(learner: Learner, name: str, round: jax.Array, state: Any, watch: Any, constants: tuple) -> Any:
    objective, target, every, last = constants

    def check() -> _TargetMonitor:
        error = compute_errors(learner, objective, extract_model(state))[name].astype(watch.error.dtype)
        since = jnp.where(error < target, jnp.where(watch.since < 0, round, watch.since), -1)
        return watch._replace(error=error, since=since)

    return jax.lax.cond((round % every == 0) | (round == last), check, lambda: watch)


def count_rounds_between_checks(experiment: Experiment) -> int:
    """Return the rounds of an epoch, or fewer in a short run; a check of the error passes over all examples."""
    population, counts = experiment.population, np.asarray(experiment.problem.private_counts)
    if population.local_epochs or not population.batch_size:
        return 1
    epoch = counts.mean() / (population.batch_size * population.local_steps)
    return max(1, int(min(epoch, experiment.settings.rounds / 1000)))


class Trials:
    """Copies of one run with the step sizes `rates`, which are trained as a batch.

    Args:
      experiment: the run.
      study: settings of the study.
      solved: the objective of the run, if it has one.
      initial_error: the error before the first round, if the study has a target.
      progress: function that receives the number of finished rounds about every half second.
      rates: the step sizes.

    Attributes:
      round: number of finished rounds.
    """

    def __init__(
        self,
        experiment: Experiment,
        study: StudySettings,
        solved: SolvedObjective | None,
        initial_error: float,
        progress: Callable[[int], None],
        rates: Sequence[float],
    ):
        first, key, rounds = experiment.simulation, jax.random.key(experiment.settings.seed), experiment.settings.rounds
        runs = [vary_hyperparameters(first, first.hyperparameters | {"learning_rate": float(rate)}) for rate in rates]
        states, observer = [run.init(key) for run in runs], None
        totals: Totals = jax.device_get(first.zeros())
        if solved and (target := study.target_error):
            errors = np.array([initial_error, max(initial_error, target)], working_dtype())
            watch: Any = _TargetMonitor(errors[0], errors[1], np.int32(0 if initial_error < target else -1))
            check = partial(_check_error, experiment.population.groups[0].learner, study.error)
            constants = solved.objective, target, count_rounds_between_checks(experiment), rounds
            observer = open_core(first).derived.setdefault((_check_error, study.error), check), constants
            totals = totals._replace(watch=watch)
        elif experiment.settings.models not in (LOSS, CONVEX_LOSS):  # which may be negative
            totals = first.begin(states[0])
        self._experiment, self._progress, self._batch = experiment, progress, Batch(runs, [key] * len(runs), observer)
        self._states, self._totals = self._batch.stack(states), stack_totals([totals] * len(runs))
        self.round, self._pace = 0, 1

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
            start, stop = time.perf_counter(), min(self.round + self._pace, until)
            self._states, self._totals, _ = self._batch.advance(self._states, self._totals, self.round, stop)
            self._pace, self.round = adapt_pace(stop - self.round, time.perf_counter() - start), stop
            self._progress(stop)
        self.round = until

    def trace_costs(self, rounds: Sequence[int]) -> Iterator[tuple[Any, dict[str, float]]]:
        """Yield the state of the first trial and its costs so far after each of the `rounds`."""
        simulation, reference = self._experiment.simulation, reference_bytes(self._experiment)
        gradients_per_step = 2 if self._experiment.resolved.settings.sam_radius else 1
        gradients_per_step *= (
            self._experiment.settings.devices // self._experiment.population.size
        )  # if data are pooled
        messages, steps, last = None, 0, None
        for number, round in enumerate((0, *rounds)):
            self.advance(int(round))
            state, totals = self._batch.take(self._states, 0), jax.tree.map(operator.itemgetter(0), self._totals)
            counts = accounting.as_counts(totals.info.messages)
            messages = counts if messages is None else jax.tree.map(np.add, messages, counts)
            traffic = accounting.count_bytes(messages, simulation.message_bytes, simulation.problem.network)
            steps += int(totals.info.steps.sum(dtype=np.int64))
            unscored = Evaluation(round, "", np.zeros(0), 0.0, 0.0, 0.0, 0.0, steps, traffic, 0.0)
            last = add_simulated_time(simulation, state, unscored, last, totals)
            self._totals = stack_totals([simulation.renew(totals)._replace(failed=totals.failed)] * len(self.diverged))
            if number:  # a clock must start with round 0
                costs = {"gradient_evaluations": gradients_per_step * steps, "bytes": traffic.total + reference}
                yield state, costs | {"seconds": next(iter(last.seconds.values()), math.nan)}
