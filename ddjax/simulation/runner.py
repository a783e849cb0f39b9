"""Runs of a simulation, with evaluations along the way."""

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.algorithms.events import Activity
from ddjax.backend import host, unstable
from ddjax.backend.keys import place_key
from ddjax.backend.waits import waiting_for
from ddjax.errors import InputError
from ddjax.learning import infer_task
from ddjax.simulation import accounting
from ddjax.simulation.accounting import Bytes
from ddjax.simulation.device_sample import estimate_sampling_error
from ddjax.simulation.evaluation import evaluate_without_sample
from ddjax.simulation.metrics import Measures, additional_scores
from ddjax.simulation.simulation import (
    Simulation,
    complete_measures,
    get_evaluation_inputs,
    launch_evaluation,
    precompile,
)
from ddjax.simulation.timing import add_activity
from ddjax.simulation.totals import Snapshot, Totals
from ddjax.types import Algorithm, Problem, Traffic

# Seconds after which a live display should be updated; stopping the loop over rounds for an update costs next to
# nothing and changes no number.
_PACE = 0.5


class Evaluation(NamedTuple):
    """Metrics of a run at one round.

    Attributes:
      round: number of rounds done.
      metric: name of the metric: `accuracy`; `mse`, the mean of `‖f(x) − y‖²`; or `test_loss`, a user's loss.
      score: `[N]` metric of each device on the test set; NaN for a Byzantine device.
      ensemble_score: metric of the mean soft decision of the honest devices.
      disagreement: squared distance `‖s_n(x) − s̄(x)‖²` between a device's soft decision and the mean soft decision,
        averaged over honest devices and reference examples (test examples if there is no reference set).
      loss: private loss, averaged over the optimizer steps since the last evaluation; NaN without such steps.
      distillation_loss: divergence of the soft decisions from the distillation targets, averaged like `loss`.
      steps: number of optimizer steps of all devices since round 0. Separate epochs on the reference set, as in
        `ds_fl`, are not counted.
      bytes: exact traffic since round 0.
      seconds_train: seconds spent on training rounds since the run began, without compilation and evaluation.
      seconds: for each hardware profile, the simulated seconds until the last device finished the round; empty if the
        simulation has no `Timing`.
      joules: for each hardware profile, the simulated energy since round 0, averaged over devices.
      private_score: `[N]` metric of each device on its local test set, NaN for a Byzantine device and for a device
        without a local test set; `None` without `Problem.private_test`.
      average_score: test metric of the model with the devices' averaged parameters; `None` if devices do not average
        their parameters.
      measured: results, by name, of the measurements that an `Experiment` takes after its last round (see
        `settings.measurements`).
      further_scores: additional scores `[N]` of the devices by name, such as `balanced_accuracy` or `r2` (see
        `metrics.additional_scores`).
      activity: statistics of the devices' local training jobs since round 0; empty unless the run is asynchronous or
        has a deadline or over-selection. `staleness_mean` and `staleness_max` cover all jobs. The list `updates` gives,
        for each device, the number of jobs whose results were used.
      attack_success_rate: fraction of the triggered test examples that the honest devices assign to the attacker's
        target class; `None` without a backdoor attack.
      undefined: name → fraction of the values that are NaN, for each of a user's metrics that has such values.
      sampling_error: standard error of the mean `score` if only a sample of the devices has scores, and otherwise
        `None`. The ensemble and the disagreement are then those of the sample, too.
    """

    round: int
    metric: str
    score: np.ndarray
    ensemble_score: float
    disagreement: float
    loss: float
    distillation_loss: float
    steps: int
    bytes: Bytes
    seconds_train: float
    seconds: dict[str, float] = {}  # noqa: RUF012 (never written to)
    joules: dict[str, float] = {}  # noqa: RUF012
    private_score: np.ndarray | None = None
    average_score: float | None = None
    measured: Mapping[str, Any] = {}
    further_scores: Mapping[str, np.ndarray] = {}
    activity: Mapping[str, Any] = {}
    attack_success_rate: float | None = None
    undefined: Mapping[str, float] = {}
    sampling_error: float | None = None


class Progress(NamedTuple):
    """Progress of a run, which `iterate` reports to its callback for a live display.

    Attributes:
      round: number of rounds done.
      seconds_train: seconds spent on training rounds, as in `Evaluation`.
      seconds_compile: seconds spent on compiling the initialization, the evaluation and the loop over rounds.
      seconds_evaluate: seconds spent on the initial evaluation, without compilation; 0 if the run was resumed.
    """

    round: int
    seconds_train: float
    seconds_compile: float
    seconds_evaluate: float = 0.0


def iterate(
    simulation: Simulation,
    *,
    key: jax.Array,
    rounds: int,
    eval_every: int,
    resume: tuple[Snapshot, Evaluation] | None = None,
    progress: Callable[[Progress], None] = lambda progress: None,
    interrupted: Callable[[], bool] = lambda: False,
) -> Iterator[tuple[Snapshot, Evaluation]]:
    """Run a simulation; yield a snapshot and an evaluation at the start, every `eval_every` rounds, and at the end.

    Use or copy the arrays of a snapshot before the iteration continues, because the next rounds overwrite them (JAX
    buffer donation).

    Args:
      simulation: simulation to run.
      key: PRNG key of the run; see `Simulation.advance`.
      rounds: number of rounds of the whole run.
      eval_every: number of rounds between two evaluations.
      resume: snapshot and last evaluation of a run to resume; this pair is yielded first.
      progress: function that receives the `Progress` about every half second of training.
      interrupted: function that is called as often as `progress`. If it returns true in any process, the iteration
        yields one more snapshot, with the latest evaluation, and ends.

    Raises:
      InputError: if `rounds` is negative or `eval_every` is below 1.
      DivergedError: if a loss or a soft decision is not finite, or a private loss is far above its value at the start;
        see `divergence.DivergenceMonitor`.

    Examples:
      >>> simulation = ddjax.Simulation(algorithm, problem)
      >>> for snapshot, evaluation in ddjax.iterate(simulation, key=jax.random.key(0), rounds=20, eval_every=10):
      ...     print(evaluation.round, evaluation.score.shape, evaluation.bytes.total)
      0 (4,) 0
      10 (4,) 5760
      20 (4,) 11520
    """
    if rounds < 0 or eval_every < 1:
        raise InputError(f"rounds must be at least 0 and eval_every at least 1, got {rounds} and {eval_every}")
    key = place_key(key, simulation.mesh)
    seconds_evaluate = 0.0
    seconds_compile = 0.0
    start = time.perf_counter()
    with waiting_for("starting the compilations"):
        if rounds > (int(resume[0].state.round) if resume else 0):
            precompile(simulation, "advance")
        precompile(simulation, "measure")
    if resume is None:
        with waiting_for("initializing the devices"):
            precompile(simulation, "init")
            if simulation.mesh.size > 1:
                precompile(simulation, "begin")
            state = simulation.init(key)
        with waiting_for("compiling the evaluation"):
            simulation.lower("measure").compile()
        seconds_compile = time.perf_counter() - start
        start = time.perf_counter()
        snapshot, last = _evaluate_start(simulation, state)
        seconds_evaluate = time.perf_counter() - start
    else:
        snapshot, last = resume
    yield snapshot, last
    state, messages, totals, seconds = snapshot
    rounds_done = int(state.round)
    if rounds_done >= rounds:
        return
    host.release_freed_memory()  # of earlier compilations, which would add to the peak of this one
    start = time.perf_counter()
    with waiting_for("compiling the rounds"):
        state, totals = simulation.advance(key, state, totals, rounds_done)  # runs no round
    host.release_freed_memory()
    seconds_compile += time.perf_counter() - start
    progress(Progress(rounds_done, seconds, seconds_compile, seconds_evaluate))
    pauses = Pauses(rounds_done, last.round, rounds, eval_every, simulation.plan.block)
    for proposal in pauses:
        until, ended = _synchronize_stop(proposal, interrupted(), simulation.mesh)
        if ended:
            yield Snapshot(state, messages, totals, seconds), last
            return
        with pauses.training(until):
            state, totals = simulation.advance(key, state, totals, until)
        seconds += pauses.seconds
        progress(Progress(until, seconds, seconds_compile, seconds_evaluate))
        if pauses.is_evaluation_due:
            snapshot, last = close_interval(simulation, Snapshot(state, messages, totals, seconds), until, last)
            _, messages, totals, _ = snapshot
            yield snapshot, last


class Pauses:
    """The rounds at which a run or a batch pauses: for each evaluation, and about every half second in between.

    Args:
      round: number of rounds done.
      evaluated: round of the last evaluation.
      rounds: number of rounds of the whole run.
      eval_every: number of rounds between two evaluations.
      block: number of rounds in one iteration of the compiled loop.

    Attributes:
      seconds: duration of the last `training`.
      is_evaluation_due: whether that training has ended at a round that is evaluated.
    """

    def __init__(self, round: int, evaluated: int, rounds: int, eval_every: int, block: int):
        self._round = round
        self._evaluated = evaluated
        self._rounds = rounds
        self._eval_every = eval_every
        self._block = block
        self._pace = block
        self.seconds = 0.0
        self.is_evaluation_due = False

    @property
    def _next_evaluation(self) -> int:
        scheduled = (self._evaluated // self._eval_every + 1) * self._eval_every
        return max(self._round, min(scheduled, self._rounds))  # a resumed run may have another `eval_every`

    def __iter__(self) -> Iterator[int]:
        """Yield the round of the next pause, until `training` has reached the last round."""
        while self._round < self._rounds:
            yield min(self._round + self._pace, self._next_evaluation)

    @contextlib.contextmanager
    def training(self, until: int) -> Iterator[None]:
        """Time the `with` block, which trains up to the round `until`."""
        start = time.perf_counter()
        with waiting_for(f"training round {self._round + 1:,}"):
            yield
        self.seconds = time.perf_counter() - start
        self._pace = adapt_pace(until - self._round, self.seconds, self._block)
        self.is_evaluation_due = until == self._next_evaluation
        self._round = until
        if self.is_evaluation_due:
            self._evaluated = until


def adapt_pace(rounds: int, seconds: float, block: int) -> int:
    """Return how many rounds to run before the next pause, given the time that the last `rounds` took.

    Pauses lie between whole blocks, so that timing never decides which of the two loops computes a round.
    """
    pace = min(8 * rounds, int(rounds * _PACE / max(seconds, 1e-9)))
    return max(1, pace // block) * block


def _evaluate_start(simulation: Simulation, state: Any) -> tuple[Snapshot, Evaluation]:
    with waiting_for("evaluating round 0"):
        results = jax.device_get(launch_evaluation(simulation, state))
        measures, monitor = complete_measures(simulation, results, lambda: state)
    messages, evaluation = summarize_start(simulation, measures, lambda: state)
    totals = simulation.renew(simulation.zeros()._replace(watch=monitor)) if monitor else simulation.begin(state)
    return Snapshot(state, messages, totals, 0.0), evaluation


def close_interval(
    simulation: Simulation, snapshot: Snapshot, round: int, last: Evaluation
) -> tuple[Snapshot, Evaluation]:
    """Evaluate a run after `round` rounds, and return a snapshot whose totals start again, with that evaluation."""
    state, messages, totals, seconds = snapshot
    with waiting_for(f"evaluating round {round:,}"):
        results, sums = jax.device_get((launch_evaluation(simulation, state), totals))
        measures, _ = complete_measures(simulation, results, lambda: state)
    interval = Interval(round, sums, seconds, messages, last)
    messages, evaluation = summarize_interval(simulation, measures, lambda: state, interval)
    return Snapshot(state, messages, simulation.renew(totals), seconds), evaluation


def evaluate_snapshot(simulation: Simulation, snapshot: Snapshot, last: Evaluation) -> Evaluation:
    """Evaluate the final snapshot of an interrupted run.

    `last` is the evaluation that `iterate` yielded together with this snapshot; it may be from an earlier round.
    """
    round = int(snapshot.state.round)
    return last if round == last.round else close_interval(simulation, snapshot, round, last)[1]


def evaluate_all_devices(simulation: Simulation, state: Any, last: Evaluation) -> Evaluation:
    """Replace the scores of a sample of devices in `last`, the evaluation of `state`, by those of all devices."""
    with waiting_for("evaluating all devices"):
        results = simulation.apply(evaluate_without_sample, state, get_evaluation_inputs(simulation).weights)
        measures, _ = complete_measures(simulation, (jax.device_get(results), None), lambda: state)
    return last._replace(**_collect_scores(simulation, measures))


def _synchronize_stop(until: int, ended: bool, mesh: jax.sharding.Mesh) -> tuple[int, bool]:
    """Make all processes agree on the round `until` at which to pause next, and on whether the run was interrupted.

    The processes could otherwise disagree, because each has its own clock and receives its own signals.
    """
    if not mesh.is_multi_process:
        return until, ended
    proposals = unstable.process_allgather(np.array([until, ended], np.int32))
    return int(proposals[0, 0]), bool(proposals[:, 1].any())


class Interval(NamedTuple):
    """The rounds between two evaluations, on the host.

    Attributes:
      round: number of rounds done at its end.
      totals: the totals of these rounds; `None` for the empty interval before the first round.
      seconds: seconds of training up to its end.
      messages: message counts up to its beginning.
      last: evaluation at its beginning; `None` before the first round.
    """

    round: int
    totals: Totals | None
    seconds: float
    messages: Traffic
    last: Evaluation | None


def _mean_per_step(steps: int, total: Any) -> float:
    return float(np.asarray(total).sum()) / steps if steps else float("nan")


def summarize_start(
    simulation: Simulation, measures: Measures, get_state: Callable[[], Any]
) -> tuple[Traffic, Evaluation]:
    """Do what `summarize_interval` does, before the first round."""
    messages = jax.tree.map(lambda leaf: np.zeros(leaf.shape, np.int64), simulation.shapes.messages)
    return summarize_interval(simulation, measures, get_state, Interval(0, None, 0.0, messages, None))


def summarize_interval(
    simulation: Simulation, measures: Measures, get_state: Callable[[], Any], interval: Interval
) -> tuple[Traffic, Evaluation]:
    """Return the message counts and the evaluation at the end of an interval; few runs need their state for this."""
    round, totals, seconds, messages, last = interval
    info = totals and totals.info
    steps = 0
    if totals:
        messages = jax.tree.map(np.add, messages, accounting.as_counts(totals.info.messages, totals.carried))
        steps = int(np.asarray(totals.info.steps, np.int64).sum())
    evaluation = Evaluation(
        round=round,
        metric=infer_task(simulation.problem.y).metric,
        loss=_mean_per_step(steps, info and info.loss),
        distillation_loss=_mean_per_step(steps, info and info.distillation_loss),
        steps=steps + (last.steps if last else 0),
        bytes=accounting.count_bytes(messages, simulation.message_bytes, simulation.problem.network),
        seconds_train=seconds,
        **_collect_scores(simulation, measures),
    )
    if evaluation.metric in evaluation.undefined and np.isnan(evaluation.score).all():
        raise InputError(f"your metric {evaluation.metric} is the main score, but it is NaN for every device")
    return messages, add_simulated_time(simulation, get_state, evaluation, last, totals)


def _collect_scores(simulation: Simulation, measures: Measures) -> dict[str, Any]:
    """Return the attributes of an `Evaluation` that follow from the models alone."""
    score = np.asarray(measures.score, np.float64)
    error = None
    if measures.sampled is not None:
        scored = simulation.algorithm.extras.get("scored")
        error = estimate_sampling_error(score[~np.isnan(score)], len(score) if scored is None else int(scored.sum()))
    return {
        "score": score,
        "ensemble_score": float(measures.ensemble_score),
        "disagreement": float(measures.disagreement),
        "private_score": None if measures.private_score is None else np.asarray(measures.private_score, np.float64),
        "average_score": None if measures.average_score is None else float(measures.average_score),
        "further_scores": additional_scores(measures, simulation.problem),
        "attack_success_rate": None if measures.attack_success is None else float(np.nanmean(measures.attack_success)),
        "undefined": {name: float(fraction) for name, fraction in measures.undefined.items() if float(fraction) > 0},
        "sampling_error": error,
    }


def add_simulated_time(
    simulation: Simulation,
    get_state: Callable[[], Any],
    evaluation: Evaluation,
    last: Evaluation | None,
    totals: Totals | None,
) -> Evaluation:
    """Return `evaluation` with its simulated time and energy, if the simulation has a clock."""
    count_reference = simulation.count_reference_bytes
    if isinstance(getattr(simulation.shapes.state, "activity", None), Activity):
        return add_activity(evaluation, get_state().activity, simulation.problem.timing, count_reference)
    timing = simulation.timing
    return timing.timed(evaluation, last, totals, count_reference) if timing else evaluation


def run(
    algorithm: Algorithm, problem: Problem, *, key: jax.Array, rounds: int, eval_every: int
) -> tuple[Any, list[Evaluation]]:
    """Run an algorithm on a problem to the end.

    Args:
      algorithm: algorithm to run.
      problem: problem on which to run the algorithm.
      key: PRNG key of the run.
      rounds: number of rounds.
      eval_every: number of rounds between two evaluations.

    Returns:
      The last state, and the evaluations: one before training, one every `eval_every` rounds, and one at the end.

    Raises:
      InputError: if a number is out of bounds, as in `iterate`, or if the algorithm rejects the problem.
      DivergedError: if the run diverges, as in `iterate`.

    Examples:
      >>> state, history = ddjax.run(algorithm, problem, key=jax.random.key(0), rounds=20, eval_every=10)
      >>> [(evaluation.round, evaluation.bytes.total) for evaluation in history]  # 18 floats over 8 links per round
      [(0, 0), (10, 5760), (20, 11520)]
    """
    history = []
    for snapshot, evaluation in iterate(Simulation(algorithm, problem), key=key, rounds=rounds, eval_every=eval_every):
        state = snapshot.state
        history.append(evaluation)
    return state, history
