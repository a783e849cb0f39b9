"""Federated mutual learning: each device's model learns together with a common model that a server averages."""

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms.fedavg import replicate_tree
from ddjax.algorithms.registry import ALGORITHMS, WITH_SERVER
from ddjax.algorithms.server_link import init_residuals
from ddjax.errors import InputError, check_number
from ddjax.extensions.algorithms.heterogeneous import (
    HETEROGENEOUS,
    SHARED,
    Devices,
    State,
    average_changes,
    train_participants,
)
from ddjax.extensions.protocols.algorithm import build_protocol
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import LossTerm, Population
from ddjax.learning.tasks import require_classification
from ddjax.mixing import Compressor
from ddjax.registry import partition_spec
from ddjax.settings.fields import weight_setting
from ddjax.types import Activations, Algorithm, PyTree


def fml(population: Population, *, mutual_weight: float = 0.5, compressor: Compressor | None = None) -> Algorithm:
    """Federated mutual learning (FML; Shen et al. 2020, algorithm 1).

    Besides its own model, each device trains a proxy: a copy of the server's model, which the paper calls the "meme"
    model. On each minibatch, each of the two models minimizes `(1 − w) · CE + w · KL(q ‖ p)`. Here, `CE` is the private
    cross-entropy loss, `p` is the model's own prediction, and `q` is the other model's prediction. The paper's weights
    `α` and `β` both equal `1 − w`. The server averages the proxies with equal weights. A device predicts with its own
    model.

    The targets of the KL term are the other model's predictions in evaluation mode, and no gradient flows through them.
    The benchmark library HtFLlib divides the divergence by the number of classes, lets gradients flow through the
    targets, and clips the gradients of both models to the norm 10.

    Args:
      population: the devices, which must all have the same proxy model (see `learning.with_proxy`).
      mutual_weight: `w` in [0, 1], the weight of the KL term; with 0, the devices' own models learn alone.
      compressor: compression of messages, as in `ServerLink`.

    Raises:
      InputError: the devices lack a common proxy, the task is regression, or `w` is out of bounds.

    Examples:
      >>> paired = ddjax.learning.with_proxy(learner, learner)
      >>> ddjax.fml(ddjax.Population([ddjax.Group(paired, 8)], batch_size=16)).message_bytes(problem).up
      {'parameters': 2600}
    """
    check_number("mutual_weight", mutual_weight, 0, 1)
    proxy, size = population.groups[0].learner.proxy, population.size
    if proxy is None or any(group.learner.proxy is not proxy for group in population.groups):
        raise InputError(
            "fml needs the same proxy on all devices, so it does not work with feature views or several encoders"
        )
    require_classification(proxy.task, "fml")

    def imitate(seen: Activations, arrays: None) -> jax.Array:
        log_s = jax.nn.log_softmax(seen.outputs)
        log_target = jax.nn.log_softmax(seen.partner)
        return mutual_weight * (optax.losses.kl_divergence_with_log_targets(log_s, log_target) - seen.loss)

    def install(devices: Devices, params: PyTree) -> Devices:
        return tuple(
            stacked._replace(params=stacked.params._replace(proxy=replicate_tree(params, group.size)))
            for group, stacked in zip(population.groups, devices, strict=True)
        )

    def start(net: ProtocolOperations) -> State:
        params = proxy.init(net._keys.mix).params
        return State(jnp.int32(0), install(net.devices, params), (params, init_residuals(compressor, params, size)))

    def step(state: State, net: ProtocolOperations) -> dict[str, PyTree]:
        params, residuals = state.server
        train_participants(net, population, term=LossTerm(imitate))
        sent = jax.tree.map(lambda *parts: jnp.concatenate(parts), *(stacked.params.proxy for stacked in net.devices))
        params, residuals = average_changes(net, "parameters", params, sent, residuals, equal_weights=True)
        net.devices = install(net.devices, params)
        return {"server": (params, residuals)}

    return build_protocol(Setup(population, compressor, common_start=True), step, start, SHARED)


SETTINGS = {
    "mutual_weight": weight_setting(
        0.5,
        "w: weight of the KL divergence between a device's model and its proxy model; the private loss has the weight "
        "1 - w.",
        maximum=1,
    ),
}
ALGORITHMS.add(
    HETEROGENEOUS(
        "fml",
        fml,
        settings={name: name for name in ("mutual_weight", "compressor")},
        uses=(*WITH_SERVER, "proxy"),
        sends="parameters",
        contents={"parameters": "parameters of the proxy"},
        defaults={"proxy": lambda settings: partition_spec(settings.models.split("+")[0])[0]},
        title="FML",
        recommended={"local_epochs": 5, "optimizer": "momentum", "learning_rate": 0.01, "weight_decay": 0.0005},
    )
)
