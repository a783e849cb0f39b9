"""FedGH: a server trains a common last layer for devices whose architectures may differ."""

import jax
import optax

from ddjax.algorithms.heterogeneous import HETEROGENEOUS, Devices, Turn, build_heterogeneous
from ddjax.algorithms.registry import ALGORITHMS
from ddjax.algorithms.weaknesses import warn_of_common_test_set
from ddjax.errors import check_number
from ddjax.learning import Phase, Population, class_means
from ddjax.learning.heads import Head, Heads
from ddjax.types import Algorithm, Problem, Traffic, working_dtype


def fedgh(population: Population, *, server_learning_rate: float = 0.01, server_epochs: int = 1) -> Algorithm:
    """FedGH (Yi et al., ACM Multimedia 2023, algorithm 1).

    The head is the last layer of a model, and the features are the inputs of that layer. A device replaces its head
    with the server's head, and trains its whole model. It then sends the mean features of each class, computed over all
    its examples. The server trains the head by SGD on these means, with their classes as labels. A device predicts with
    the server's head. Features are average-pooled to the feature width of the narrowest model.

    The server's update follows the paper and the benchmark library HtFLlib. The authors' script for heterogeneous
    models deviates from the paper: it calls the last device's optimizer instead of an optimizer for the head.

    Args:
      population: the devices; their architectures may differ. The server uses their `batch_size`.
      server_learning_rate: step size of the server.
      server_epochs: number of epochs for which the server trains on the class means that it receives in a round.

    Raises:
      InputError: as in `fedproto`.

    Examples:
      >>> sizes = ddjax.fedgh(population).message_bytes(problem)
      >>> sizes.up, sizes.down
      ({'prototype': 260}, {'last layer': 2600})
    """
    check_number("server_epochs", server_epochs, 1)
    class_means.check_class_means(population, "fedgh")

    def init(key: jax.Array, devices: Devices, problem: Problem) -> tuple[Devices, Head]:
        heads = Heads(population, problem, "fedgh")
        head = jax.tree.map(lambda leaf: leaf[0], heads.read(devices))
        return heads.write(devices, head), head

    def step(turn: Turn, devices: Devices, head: Head) -> tuple[Devices, Head, Phase, Traffic]:
        heads = Heads(population, turn.problem, "fedgh")
        devices, phase = turn.train(heads.population, devices)
        sent = class_means.compute_prototypes(population, devices, turn.problem, turn.answers, heads.width)
        schedule = population.batch_size, server_epochs, server_learning_rate
        head = class_means.fit_to_class_means(_head_loss, head, turn.keys.reference, sent, *schedule)
        counts = Traffic(up={"prototype": sent.present.sum(1, turn.answers.dtype)}, down={"last layer": turn.answers})
        return heads.write(devices, head), head, phase, counts

    def message_bytes(problem: Problem) -> Traffic:
        heads = Heads(population, problem, "fedgh")
        values_per_output = heads.width + 1 if heads.has_bias else heads.width
        layer = values_per_output * population.outputs_count(problem) * working_dtype().itemsize
        return Traffic(up={"prototype": class_means.class_mean_bytes(heads.width)}, down={"last layer": layer})

    return build_heterogeneous(population, init, step, message_bytes)


def _head_loss(head: Head, means: jax.Array, labels: jax.Array) -> jax.Array:
    return optax.softmax_cross_entropy_with_integer_labels(
        means @ head.kernel + (0 if head.bias is None else head.bias), labels
    )


ALGORITHMS.add(
    HETEROGENEOUS(
        "fedgh",
        fedgh,
        traits={"personal", "head"},
        settings={name: name for name in ("server_learning_rate", "server_epochs")},
        contents={
            "prototype": "the mean features of one class (one message per class)",
            "last layer": "parameters of the last layer",
        },
        defaults={"server_learning_rate": 0.01},
        title="FedGH",
        recommended={"local_epochs": 1},
        warnings=(warn_of_common_test_set,),
    )
)
