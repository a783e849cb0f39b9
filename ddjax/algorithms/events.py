"""Event queue of all asynchronous algorithms: the order in which devices finish their jobs in simulated time.

In a job, a device receives a message, takes its local steps, and sends a message. The order in which jobs end does not
depend on the results of training. A round therefore first takes the next jobs from the queue, and then runs the local
steps of all these jobs in one vectorized call.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.backend.sharding import replicate_stacked
from ddjax.errors import InputError
from ddjax.learning import Population
from ddjax.learning.accountant import check_no_dp_sgd
from ddjax.networks import Faulty
from ddjax.types import Problem

LOGGED_JOBS = 512
# For `AlgorithmEntry.refuses`: what no asynchronous algorithm supports.
REFUSED = {
    **dict.fromkeys(
        ("churn", "message_loss", "training_rates", "link_rates"), "faults are drawn per round, not in time"
    ),
    "epsilon": "the accountant assumes one job of each device per round",
}


class Jobs(NamedTuple):
    """Jobs in progress, or jobs that have just ended. Times are seconds from the beginning of the current round.

    Attributes:
      device: `[C]` the device that does each job.
      start: `[C]` when the job began.
      end: `[C]` when the job's outgoing message arrives.
      stages: `[C, 3]` seconds of receiving, computing and sending.
      version: `[C]` number of updates that had been made when the job began.
    """

    device: jax.Array
    start: jax.Array
    end: jax.Array
    stages: jax.Array
    version: jax.Array


class Activity(NamedTuple):
    """Record of the jobs that have ended since round 0.

    Attributes:
      sums: `[2, 2]` the first row holds the total simulated seconds and the total staleness; the second row holds the
        rounding errors of these two sums.
      largest_staleness: `[]` the largest staleness of any job. A job's staleness is the number of updates that were
        made while the job ran.
      updates: `[N]` for each device, the number of jobs whose results were used.
      computing: `[N]` seconds that each device has computed.
      jobs: `[]` number of jobs.
      log: `[LOGGED_JOBS, 6]` one row for each of the first jobs. The columns are the device, the start time, the
        durations of the three stages, and a flag that is 1 if the result was used, else 0.
    """

    sums: jax.Array
    largest_staleness: jax.Array
    updates: jax.Array
    computing: jax.Array
    jobs: jax.Array
    log: jax.Array

    def record(
        self, jobs: Jobs, seconds: jax.Array, staleness: jax.Array, ended: Any = True, used: Any = True
    ) -> Activity:
        """Record a round that lasted `seconds`.

        Only the `jobs` in the mask `ended` are recorded. The mask `used` marks the jobs whose results were used.
        """
        ended = jnp.broadcast_to(ended, jobs.device.shape)
        used = ended & used
        staleness = jnp.where(ended, staleness, 0)
        total, error = self.sums
        addend = jnp.stack([seconds, staleness.sum().astype(total.dtype)]) + error
        rows = jnp.column_stack([jobs.device, total[0] + jobs.start, jobs.stages, used]).astype(total.dtype)
        places = jnp.where(ended, self.jobs + ended.cumsum() - 1, LOGGED_JOBS)
        return Activity(
            jnp.stack([total + addend, addend - (total + addend - total)]),  # Kahan's sum, for millions of rounds
            jnp.maximum(self.largest_staleness, staleness.max()),
            self.updates.at[jobs.device].add(used),
            self.computing.at[jobs.device].add(ended * jobs.stages[:, 1]),
            self.jobs + ended.sum(dtype=jnp.int32),
            self.log.at[places].set(rows, mode="drop"),
        )


def start_activity(devices: int) -> Activity:
    """Return the record before the first round."""
    zero = jnp.zeros((), jnp.int32)
    counts = jnp.zeros(devices, jnp.int32)
    return Activity(jnp.zeros((2, 2)), zero, counts, jnp.zeros(devices), zero, jnp.zeros((LOGGED_JOBS, 6)))


class Pace(NamedTuple):
    """Durations of an algorithm's jobs, from `problem.timing`; if that is `None`, a local step takes one second.

    Attributes:
      population: the devices.
      problem: the problem.
      received: bytes that a device receives before it computes, a number or `[N]`.
      sent: bytes that it sends afterwards, a number or `[N]`.
    """

    population: Population
    problem: Problem
    received: Any
    sent: Any

    def draw_jitter(self, key: jax.Array, count: int) -> jax.Array:
        """Draw standard normal noise `[count]` for the computing times of `count` jobs."""
        timing = self.problem.timing
        return jnp.zeros(count) if timing is None or timing.jitter is None else jax.random.normal(key, (count,))

    def begin(self, device: jax.Array, noise: jax.Array, start: Any, version: Any) -> Jobs:
        """Start a job at the time `start` for each device index in `device`, an array of any shape."""
        steps = self.population.steps_per_round(self.problem.private_counts[device]) * jnp.ones(device.shape)
        if self.problem.timing is None:
            stages = jnp.stack([0 * steps, steps, 0 * steps], -1)
        else:
            sizes = (jnp.asarray(size, float)[device] if jnp.ndim(size) else float(size) for size in self[2:])
            stages = self.problem.timing.time_job(device, steps, noise, *sizes)
        start = jnp.zeros(device.shape) + start
        version = jnp.zeros(device.shape, jnp.int32) + version
        return Jobs(device, start, start + stages.sum(-1), stages, version)

    def begin_first(self, key: jax.Array, device: jax.Array) -> Jobs:
        """Start the first jobs of a run, one for each device index in `device` `[C]`."""
        return self.begin(device, self.draw_jitter(key, len(device)), 0, 0)


def take_next_jobs(
    key: jax.Array, pace: Pace, queue: Jobs, idle: jax.Array, version: jax.Array, count: int
) -> tuple[Jobs, jax.Array, Jobs]:
    """Take the `count` jobs that end next; after each one, start a new job on a uniformly drawn idle device.

    The device that has just finished counts as idle. A job that begins exactly when the round's last message arrives
    gets `version + 1`. In effect, messages that arrive at the same time are processed before new jobs begin.

    Args:
      key: random key.
      pace: durations of jobs.
      queue: the `C` jobs in progress.
      idle: `[N − C + 1]` the devices without a job, followed by one spare slot.
      version: `[]` number of updates so far.
      count: number `K` of jobs to take.

    Returns:
      The new `queue` and `idle`, and the `K` jobs that have ended, in the order of their ends.
    """
    pick_key, jitter_key = jax.random.split(key)

    def take(carry: tuple[Jobs, jax.Array], drawn: tuple[jax.Array, jax.Array]) -> tuple[tuple, Jobs]:
        (queue, idle), (pick, noise) = carry, drawn
        place = queue.end.argmin()
        ended = jax.tree.map(lambda leaf: leaf[place], queue)
        idle = idle.at[-1].set(ended.device)
        job = pace.begin(idle[pick], noise, ended.end, version)
        queue = jax.tree.map(lambda leaf, new: leaf.at[place].set(new), queue, job)
        return (queue, idle.at[pick].set(ended.device)), ended

    drawn = jax.random.randint(pick_key, (count,), 0, len(idle)), pace.draw_jitter(jitter_key, count)
    (queue, idle), ended = jax.lax.scan(take, (queue, idle), drawn)
    queue = _pass_time(queue, ended.end[-1])
    return queue._replace(version=jnp.where(queue.start == 0, version + 1, queue.version)), idle, ended


def take_until_repeat(key: jax.Array, pace: Pace, queue: Jobs, activity: Activity) -> tuple[Jobs, Activity, jax.Array]:
    """Take all jobs that end before any device finishes a second job.

    A device that finishes a job begins its next job at once. `queue` has one job per device, in the order of the
    devices. Every job that ends counts as an update.

    Returns:
      The new `queue` and `activity`, and the mask `[N]` of the devices whose jobs have ended.
    """
    queue = replicate_stacked(queue)  # dividing these few numbers would cost an exchange in each of the steps below
    order = jnp.argsort(queue.end, stable=True)
    before = activity.jobs + jnp.argsort(order).astype(jnp.int32)
    through = activity.jobs + jnp.searchsorted(queue.end[order], queue.end, side="right")
    following = pace.begin(queue.device, pace.draw_jitter(key, len(order)), queue.end, through)
    ended = (queue.end < following.end.min()) | (queue.end == queue.end.min())
    seconds = jnp.where(ended, queue.end, 0).max()
    activity = activity.record(queue, seconds, before - queue.version, ended)
    queue = jax.tree.map(lambda new, old: jnp.where(ended, new.T, old.T).T, following, queue)
    return replicate_stacked((_pass_time(queue, seconds), activity, ended))


def _pass_time(queue: Jobs, seconds: jax.Array) -> Jobs:
    return queue._replace(start=queue.start - seconds, end=queue.end - seconds)


def check_asynchronous(population: Population, problem: Problem, name: str, on_graph: bool = False) -> None:
    """Raise `InputError` if an asynchronous algorithm is given faults, DP-SGD or (if `on_graph`) a changing graph."""
    population.check(problem)
    check_no_dp_sgd(population, name, REFUSED["epsilon"])
    if isinstance(problem.network, Faulty):
        raise InputError(f"{name} does not work with faults, because {REFUSED['churn']}")
    if on_graph and problem.network.changes:
        raise InputError(f"{name} needs a fixed graph, because its rounds are not periods of time")
