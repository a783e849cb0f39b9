"""What all rounds of a protocol have in common."""

import dataclasses

import jax

from ddjax.learning import Population
from ddjax.mixing.compression import Compressor, apply_per_position, restrict_to_classes
from ddjax.types import Mixer, Problem, PyTree


@dataclasses.dataclass(frozen=True)
class Setup:
    """The devices of a protocol, and the settings of its operations.

    Attributes:
      population: the devices.
      compressor: compression of the messages, or `None`.
      reference_batch_size: number of reference examples in a round; 0 if there is no reference set.
      has_graph: whether the devices have neighbours.
      server: a population with the server's model as its only device, or `None`.
      is_reference_at_server: whether only the server has the reference set.
      shares_key: whether all messages of a round are compressed with one random key.
      mixer: the run's mixer, with its compressor and its attack; `None` without a graph.
      common_start: whether the models of one architecture start equal.
      needs_checks: whether the protocol is a user's, whose messages and targets are checked.
      second: a population with one group, which has each device's second model, or `None`.
      is_server_on_features: whether the inputs of the server's model are the features of the devices' models.
    """

    population: Population
    compressor: Compressor | None = None
    reference_batch_size: int = 0
    has_graph: bool = False
    server: Population | None = None
    is_reference_at_server: bool = False
    shares_key: bool = False
    mixer: Mixer | None = None
    common_start: bool = False
    needs_checks: bool = False
    second: Population | None = None
    is_server_on_features: bool = False

    def is_model(self, x: PyTree) -> bool:
        """Return whether a pytree has the structure of the parameters of a device or of the server."""
        groups = [group for models in (self.population, self.server, self.second) if models for group in models.shapes]
        return jax.tree.structure(x) in [jax.tree.structure(group.params) for group in groups]

    def fit_to_outputs(self, compressor: Compressor, problem: Problem) -> Compressor:
        """Let a compressor for classes treat each position on its own, and leave other arrays as they are."""
        if not compressor.is_for_classes:
            return compressor
        by_position = apply_per_position(compressor, self.population.groups[0].learner.task.width)
        return restrict_to_classes(by_position, self.population.outputs_count(problem))
