"""The costs of a run in a study: gradients, examples, communications, bytes and simulated time."""

import math
from collections import Counter
from typing import Any

import jax
import numpy as np

from ddjax.algorithms.ledger import count_examples
from ddjax.backend.unstable import list_inner_programs, open_program
from ddjax.experiments.construction.experiment import Experiment
from ddjax.learning.population import FIRST_GRADIENT, FURTHER_GRADIENT
from ddjax.simulation import Evaluation, accounting
from ddjax.simulation.runner import add_simulated_time
from ddjax.simulation.totals import Totals


class CostMeter:
    """Running sums of the costs of one run, over all its devices."""

    def __init__(self, experiment: Experiment):
        self._experiment = experiment
        marks = _count_marks(open_program(experiment.simulation.traced))
        self._gradients_per_step = 1 + marks[FURTHER_GRADIENT] / max(marks[FIRST_GRADIENT], 1)
        self._gradients_per_step *= 2 if experiment.record.sam_radius else 1
        self._steps = np.zeros(experiment.population.size, np.int64)
        self._messages: Any = None
        self._last: Evaluation | None = None

    def add(self, round: int, state: Any, totals: Totals, exchanges: int) -> dict[str, float]:
        """Add the `totals` since the last call, which must first be made for round 0; return the costs so far.

        `exchanges` is the number of rounds in which any message was sent.
        """
        simulation, population = self._experiment.simulation, self._experiment.population
        counts = accounting.as_counts(totals.info.messages, totals.carried)
        sizes = np.asarray(simulation.problem.private_counts, int)
        self._messages = counts if self._messages is None else jax.tree.map(np.add, self._messages, counts)
        self._steps += totals.info.steps
        traffic = accounting.count_bytes(self._messages, simulation.message_bytes, simulation.problem.network)
        unscored = Evaluation(round, "", np.zeros(0), 0.0, 0.0, 0.0, 0.0, int(self._steps.sum()), traffic, 0.0)
        self._last = add_simulated_time(simulation, lambda: state, unscored, self._last, totals)
        batch = population.batch_size or sizes
        if population.local_epochs:  # the last minibatch of an epoch is smaller
            batch = sizes / np.ceil(sizes / batch)
        examples = (self._steps * batch).sum()
        if "method" in self._experiment.record.entry.traits:
            examples = count_examples(state)
            exchanges = int(state.counts["communications"])
        reference = simulation.count_reference_bytes(self._last)
        pooled = self._experiment.record.devices // population.size
        return {
            "gradient_evaluations": int(self._gradients_per_step * pooled * self._steps.sum()),
            "bytes": traffic.total + reference,
            "seconds": next(iter(self._last.seconds.values()), math.nan),
            "examples": int(np.rint(self._gradients_per_step * examples)),
            "communications": exchanges,
            "bits_up": 8 * sum(traffic.sent),
            "bits_down": 8 * (traffic.server + reference),
        }


def _count_marks(program: Any, repetitions: int = 1) -> Counter:
    """Count how often a traced round passes each named value; a loop of unknown length counts once."""
    marks: Counter = Counter()
    for equation in program.eqns:
        if equation.primitive.name == "name":
            marks[equation.params["name"]] += repetitions
        for inner in list_inner_programs(equation.params):
            marks += _count_marks(inner, repetitions * equation.params.get("length", 1))
    return marks
