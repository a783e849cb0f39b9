"""Search for the step size with which a run's error stays below a target from the earliest round."""

import math
from collections.abc import Callable, Sequence

import numpy as np

from ddjax.backend import sharding
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.studies.trials import Trials
from ddjax.simulation.memory import estimate_run_memory

_FIRST_GRID = 16  # step sizes
_CPU_WIDTH = 4  # more trials at a time are no faster on a CPU, and the slowest keeps all others running
_BATCH_BYTES = 2**32
_RESOLUTION = 1.1  # ratio of neighbouring step sizes at which a search ends

Scores = dict[float, tuple[float, float]]  # step size → its entry in `Trials.read_scores`


def choose_width(experiment: Experiment, requested: int) -> int:
    """Return how many trials to train at a time: `requested`, or as many as pay and take a few gigabytes."""
    fitting = max(1, _BATCH_BYTES // estimate_run_memory(experiment.simulation)[1])
    useful = _CPU_WIDTH if sharding.mesh_platform(experiment.simulation.mesh) == "cpu" else _FIRST_GRID
    return min(requested or min(fitting, useful), _FIRST_GRID)


def search_step_size(
    start: Callable[[Sequence[float]], Trials], bounds: tuple[float, float], rounds: int, width: int, stops_early: bool
) -> tuple[float, Scores]:
    """Try a geometric grid of step sizes, and then finer grids between the neighbours of the best one.

    If no step size reaches the target, the best is the one with the smallest final error.

    Args:
      start: function that starts trials with the given step sizes.
      bounds: smallest and largest step size.
      rounds: number of rounds of a run.
      width: number of trials at a time.
      stops_early: whether trials end soon after one has reached the target, or all have come to rest above it. The
        caller must then verify that the error of the best stays below the target.

    Returns:
      The best step size, and the scores of all.
    """
    scores: Scores = {}
    grid = np.geomspace(bounds[1], bounds[0], _FIRST_GRID)
    ratio = grid[0] / grid[1]
    while True:
        for rates in np.resize(grid, (math.ceil(len(grid) / width), width)).tolist():
            record = min((since for since, _ in scores.values()), default=math.inf)
            scores |= zip(rates, _score_trials(start(rates), rounds, record, stops_early), strict=True)
        # Among equally fast step sizes, the smallest is the safest.
        best = min(sorted(scores), key=lambda rate: (scores[rate][0], math.isinf(scores[rate][0]) and scores[rate][1]))
        if ratio <= _RESOLUTION or math.isinf(scores[best][1]):
            return best, scores
        ratio **= 1 / 3
        grid = np.array([rate for rate in best * ratio ** np.array([2, 1, -1, -2]) if bounds[0] < rate < bounds[1]])


def _score_trials(trials: Trials, rounds: int, record: float, stops_early: bool) -> list[tuple[float, float]]:
    """Train until the last round, or until no trial can equal the `record` of earlier trials; return the scores."""
    while trials.round < rounds:
        _, before = np.transpose(trials.read_scores())
        trials.advance(min(rounds, trials.round + 10 + trials.round // 20))
        since, errors = np.transpose(trials.read_scores())
        at_rest = trials.round > 100 and np.allclose(errors, before, rtol=1e-6, atol=0)
        if min(trials.round, *since) > record or (stops_early and (at_rest or trials.round > 1.1 * since.min() + 20)):
            break
    return trials.read_scores()


def describe_search(best: float, scores: Scores) -> str:
    """Say why the result of a search needs attention; the text is empty if it needs none."""
    rates = sorted(scores)
    if math.isinf(scores[best][0]):
        end = "all diverge" if math.isinf(error := scores[best][1]) else f"the best ends with an error of {error:.2g}"
        return f"no step size from {rates[0]:.3g} to {rates[-1]:.3g} reaches the target; {end}"
    for edge, rate in (("lower", rates[0]), ("upper", rates[-1])):
        if scores[rate][0] == scores[best][0] > 0:
            return f"the best step size lies at the {edge} edge of the search"
    return "the start is already below the target" if scores[best][0] == 0 else ""
