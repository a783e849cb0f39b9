"""Search for the hyperparameters with which a run's error reaches a target, and stays there, at the least cost."""

import itertools
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from ddjax.experiments.construction.experiment import Experiment
from ddjax.simulation.memory import estimate_run_memory
from ddjax.studies.trials import Trials

_FIRST_GRID, _FURTHER_GRID = 16, 5  # values of the first tuned setting, and of each further one
_BATCH_BYTES = 2**32
_RESOLUTION = 1.1  # ratio of neighbouring values at which a search ends

Point = tuple[float, ...]  # a value of each tuned setting


class TrialResult(NamedTuple):
    """Result of a trial: the cost up to the round `since`, and the results of `Trials.read_scores`."""

    cost: float
    since: float
    error: float


Scores = dict[Point, TrialResult]


def choose_width(experiment: Experiment, requested: int) -> int:
    """Return how many trials to train at a time: `requested`, or as many as pay and take a few gigabytes."""
    fitting = max(1, _BATCH_BYTES // estimate_run_memory(experiment.simulation)[1])
    hardware = experiment.simulation.plan.hardware
    parameters = experiment.population.size * max(experiment.population.parameter_counts())
    useful = hardware.trials if parameters <= (hardware.trial_parameters or math.inf) else 1
    return min(requested or min(fitting, useful), _FIRST_GRID)


def search_hyperparameters(
    start: Callable[[Sequence[dict[str, float]]], Trials],
    ranges: dict[str, tuple[float, float]],
    rounds: int,
    width: int,
    stops_early: bool,
) -> tuple[Point, Scores]:
    """Try a geometric grid, and then finer grids between the neighbours of the best point.

    The best point has the lowest cost, and among equal costs the fewest rounds. If no point reaches the target, the
    best is the one with the smallest final error.

    Args:
      start: function that starts trials with the given hyperparameters.
      ranges: setting → its smallest and its largest value.
      rounds: number of rounds of a run.
      width: number of trials at a time.
      stops_early: whether trials end soon after one has reached the target, or all have come to rest above it. The
        caller must then verify that the error of the best stays below the target.

    Returns:
      The best point, and the scores of all.
    """
    scores: Scores = {}
    counts = itertools.chain([_FIRST_GRID], itertools.repeat(_FURTHER_GRID))
    axes = [np.geomspace(high, low, next(counts)).tolist() for low, high in ranges.values()]
    ratios = [axis[0] / axis[1] for axis in axes]
    while True:
        grid = [point for point in itertools.product(*axes) if point not in scores]
        for first in range(0, len(grid), width):
            points = [grid[number % len(grid)] for number in range(first, first + width)]
            record = min((score[:2] for score in scores.values()), default=(math.inf, math.inf))
            trials = start([dict(zip(ranges, point, strict=True)) for point in points])
            scores |= zip(points, _score_trials(trials, rounds, record, stops_early), strict=True)
        # Among equally fast step sizes, the smallest is the safest.
        best = min(
            sorted(scores),
            key=lambda point: (*scores[point][:2], math.isinf(scores[point].since) and scores[point].error),
        )
        if max(ratios) <= _RESOLUTION or math.isinf(scores[best].error):
            return best, scores
        ratios = [ratio ** (1 / 3) for ratio in ratios]
        axes = [
            [value for power in (2, 1, 0, -1, -2) if low <= (value := center * ratio**power) <= high]
            for center, ratio, (low, high) in zip(best, ratios, ranges.values(), strict=True)
        ]


def _score_trials(trials: Trials, rounds: int, record: tuple[float, ...], stops_early: bool) -> list[TrialResult]:
    """Train until the last round, or until no trial can equal the `record` of cost and rounds; return the scores.

    A cost is interpolated between the rounds at which the training pauses.
    """
    pauses = [0]
    spent = [trials.read_costs()]
    scores = list[TrialResult]()
    while trials.round < rounds:
        before = [error for _, error in trials.read_scores()]
        trials.advance(min(rounds, trials.round + 10 + trials.round // 20))
        pauses.append(trials.round)
        spent.append(trials.read_costs())
        scores = [
            TrialResult(float(np.interp(since, pauses, costs, right=math.inf)), since, error)
            for (since, error), costs in zip(trials.read_scores(), np.transpose(spent), strict=True)
        ]
        settled = [score[:2] for score in scores if stops_early and trials.round > 1.1 * score.since + 20]
        bounds = [
            min(score[:2], (cost, trials.round))
            for score, cost in zip(scores, spent[-1], strict=True)
            if math.isfinite(score.error) and score[:2] not in settled
        ]
        at_rest = trials.round > 100 and np.allclose([score.error for score in scores], before, rtol=1e-6, atol=0)
        if all(bound > min([record, *settled]) for bound in bounds) or (stops_early and at_rest):
            break
    return scores


def describe_search(best: Point, scores: Scores, names: Sequence[str] = ("learning_rate",)) -> str:
    """Say why the result of a search for the settings `names` needs attention; the text is empty if it needs none."""
    ends = [
        (name.replace("learning_rate", "step size"), min(axis), max(axis))
        for name, *axis in zip(names, *scores, strict=True)
    ]
    if math.isinf(scores[best].since):
        error = scores[best].error
        end = "all diverge" if math.isinf(error) else f"the best ends with an error of {error:.2g}"
        tried = " with any ".join(f"{name} from {low:.3g} to {high:.3g}" for name, low, high in ends)
        return f"no {tried} reaches the target; {end}"
    ties = [point for point, score in scores.items() if score[:2] == scores[best][:2] and score.since > 0]
    for number, (name, *edges) in enumerate(ends):
        for edge, value in zip(("lower", "upper"), edges, strict=True):
            if any(point[number] == value for point in ties):
                return f"the best {name} lies at the {edge} edge of the search"
    return "the start is already below the target" if scores[best].since == 0 else ""
