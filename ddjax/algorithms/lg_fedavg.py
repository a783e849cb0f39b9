"""LG-FedAvg: devices of any architectures average their last layers."""

import jax

from ddjax.algorithms.fedavg import aggregate_at_server
from ddjax.algorithms.heterogeneous import HETEROGENEOUS, Devices, Turn, build_heterogeneous
from ddjax.algorithms.registry import ALGORITHMS, WITH_SERVER
from ddjax.algorithms.server_link import init_residuals, server_link
from ddjax.learning import Phase, Population
from ddjax.learning.heads import Heads
from ddjax.mixing import Compressor
from ddjax.types import Algorithm, Problem, PyTree, Traffic


def lg_fedavg(population: Population, *, compressor: Compressor | None = None) -> Algorithm:
    """LG-FedAvg (Liang et al. 2020, algorithm 1): local representations, and a global last layer.

    A device receives the last layer from the server, trains its whole model, and sends the last layer, which the server
    averages as in `fedavg`. A device predicts with the averaged last layer. To give all last layers the same shape, the
    inputs of each last layer are average-pooled to the feature width of the narrowest model.

    This is the model-heterogeneous variant that the benchmark library HtFLlib implements. In the authors' experiments,
    all devices have one architecture and share its last two or three layers. The authors first train the whole model by
    `fedavg`. To pretrain in the same way, pass the model from a `fedavg` run to `--weights`.

    Args:
      population: the devices; their architectures may differ.
      compressor: compression of messages, as in `ServerLink`.

    Raises:
      InputError: the last layer of a model is not a plain dense layer, or it has as many inputs as outputs. The
        error is raised by the simulation, not by this call.

    Examples:
      >>> ddjax.lg_fedavg(population).message_bytes(problem).up
      {'last layer': 2600}
    """
    size = population.size

    def init(key: jax.Array, devices: Devices, problem: Problem) -> tuple[Devices, PyTree]:
        heads = Heads(population, problem, "lg_fedavg")
        head = jax.tree.map(lambda leaf: leaf[0], heads.read(devices))
        return heads.write(devices, head), (head, init_residuals(compressor, head, size))

    def step(turn: Turn, devices: Devices, server: PyTree) -> tuple[Devices, PyTree, Phase, Traffic]:
        head, residuals = server
        heads = Heads(population, turn.problem, "lg_fedavg")
        devices, phase = turn.train(heads.population, devices)
        link = server_link(compressor, turn.problem, size)
        sent = heads.read(devices)
        average, residuals = aggregate_at_server(population, link, *turn, head, sent, residuals)
        head, residuals = link.down(turn.keys.mix, head, average, residuals)
        counts = {"last layer": turn.answers}
        return heads.write(devices, head), (head, residuals), phase, Traffic(up=counts, down=counts)

    def message_bytes(problem: Problem) -> Traffic:
        heads = jax.eval_shape(Heads(population, problem, "lg_fedavg").read, population.shapes)
        return server_link(compressor, problem, size).message_bytes("last layer", heads)

    return build_heterogeneous(population, init, step, message_bytes)


ALGORITHMS.add(
    HETEROGENEOUS(
        "lg_fedavg",
        lg_fedavg,
        traits={"personal", "head"},
        settings={"compressor": "compressor"},
        uses=WITH_SERVER,
        sends="parameters",
        contents={"last layer": "parameters of the last layer"},
        title="LG-FedAvg",
        recommended={"local_epochs": 1},
    )
)
