"""What the devices of a protocol compute and send in a round, in its order; the simulated time follows this."""

from typing import NamedTuple

from ddjax.learning import Population


class Work(NamedTuple):
    """One computation of the devices.

    Attributes:
      stage: `steps` for the local steps, `phase` for predictions, or `digest` for training on shared examples.
      models: the population whose models compute.
      examples: number of shared examples that each device processes, in all epochs together.
      passes_over_private: how often each device processes all its private examples, besides the local steps.
      group: the only group that computes; `None` for all.
    """

    stage: str
    models: Population
    examples: int = 0
    passes_over_private: int = 0
    group: int | None = None


class Transfer(NamedTuple):
    """One sending of a `kind` of message; `stage` is its direction, which is a field of `Traffic`."""

    stage: str
    kind: str


class Reply(Transfer):
    """A sending of answers to neighbours, which cannot travel together with the messages before it."""
