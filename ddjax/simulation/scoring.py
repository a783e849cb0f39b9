"""How an evaluation scores the predictions of devices: by the metric of their task, or by a user's functions.

A user's scores of single examples are computed inside `Learner.predict`, which gets inputs and targets together.
`Algorithm.predict` is the only way to the models of every algorithm.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax

from ddjax.learning.own_loss import Labeled, Score
from ddjax.learning.tasks import OWN_TASK, Task, infer_task
from ddjax.types import Algorithm, Problem


class Scorer(NamedTuple):
    """Scores of single examples.

    Attributes:
      task: the task, whose metric is the main score.
      names: names of the scores that the learners append to their predictions (see `own_loss.with_scores`). One with
        the name of the task's metric replaces that metric.
      num_outputs: number `K` of values in a soft decision; `None` if only a trace would show it.
      joint: name and function of the scores that do not treat each example alone.
    """

    task: Task
    names: tuple[str, ...] = ()
    num_outputs: int | None = None
    joint: tuple[tuple[str, Score], ...] = ()

    @property
    def has_joint_loss(self) -> bool:
        """Whether the examples must come in the minibatches of `own_loss.divide_test_set`."""
        return OWN_TASK.metric in dict(self.joint)

    def assess(
        self, predict: Callable[[Any], jax.Array], x: jax.Array, y: jax.Array
    ) -> tuple[jax.Array, jax.Array, dict[str, jax.Array]]:
        """Return the soft decisions `[…, B, K]` on the inputs `x`, the main score `[…, B]`, and the further scores."""
        if not self.names:
            s = predict(x)
            return s, self.task.measure(s, y), {}
        columns = predict(Labeled(x, y))
        first = columns.shape[-1] - len(self.names)
        s = columns[..., :first]
        scores = {name: columns[..., place] for place, name in enumerate(self.names, first)}
        main = scores.pop(self.task.metric) if self.task.metric in scores else self.task.measure(s, y)
        return s, main, scores


def find_scorer(algorithm: Algorithm, problem: Problem) -> Scorer:
    """Return the scorer for the learners of an algorithm; without known learners, the targets determine the task."""
    population = algorithm.extras.get("population")
    if population is None:
        return Scorer(infer_task(problem.y))
    learner = population.groups[0].learner
    task = learner.task if learner.scores else infer_task(problem.y)
    return Scorer(task, learner.scores, learner.num_outputs, learner.joint_scores)
