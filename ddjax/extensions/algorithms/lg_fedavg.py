"""LG-FedAvg: devices of any architectures average their last layers."""

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import ALGORITHMS, WITH_SERVER
from ddjax.algorithms.server_link import init_residuals
from ddjax.extensions.algorithms.heterogeneous import HETEROGENEOUS, SHARED, State, average_changes, train_participants
from ddjax.extensions.protocols.algorithm import build_protocol
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import Population
from ddjax.learning.heads import Heads
from ddjax.mixing import Compressor
from ddjax.types import Algorithm, PyTree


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

    def start(net: ProtocolOperations) -> State:
        heads = Heads(population, net.problem, "lg_fedavg")
        head = jax.tree.map(lambda leaf: leaf[0], heads.read(net.devices))
        residuals = init_residuals(compressor, head, population.size)
        return State(jnp.int32(0), heads.write(net.devices, head), (head, residuals))

    def step(state: State, net: ProtocolOperations) -> dict[str, PyTree]:
        head, residuals = state.server
        heads = Heads(population, net.problem, "lg_fedavg")
        train_participants(net, heads.population)
        head, residuals = average_changes(net, "last layer", head, heads.read(net.devices), residuals)
        net.devices = heads.write(net.devices, head)
        return {"server": (head, residuals)}

    return build_protocol(Setup(population, compressor, common_start=True), step, start, SHARED)


ALGORITHMS.add(
    HETEROGENEOUS(
        "lg_fedavg",
        lg_fedavg,
        traits={"personal", "head", "staged"},
        settings={"compressor": "compressor"},
        uses=WITH_SERVER,
        sends="parameters",
        contents={"last layer": "parameters of the last layer"},
        title="LG-FedAvg",
        recommended={"local_epochs": 1},
    )
)
